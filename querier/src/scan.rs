//! Scans: the part of a distributed read that runs where the data is.
//!
//! A process selects series and holds them. It lists an identity and a digest of each, and the querier then names those
//! that it should send or aggregate. `fanout::distributed` is the querier's side.

pub(crate) mod packed;
mod held;
mod service;

pub(crate) use held::{HeldScan, Replicas};
pub use service::Scans;
