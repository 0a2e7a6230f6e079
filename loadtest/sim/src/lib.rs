//! Tests of the whole project: the cluster simulation (`tests/simulation`) and the tidy test (`tests/tidy.rs`), which
//! keeps crates and modules importing in one direction.
