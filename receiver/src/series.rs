//! Turns the labels of a request into a known series: validation, relabelling, and a cache of the results.

pub(crate) mod validate;
pub mod relabel;
pub mod rewrite;
pub(crate) mod cache;
pub(crate) mod access;
