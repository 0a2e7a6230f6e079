//! Scans: the part of a distributed read that runs where the data is.
//!
//! A process selects series and lists an identity and a digest of each. The querier then names those that it should
//! load, to send or aggregate them. `fanout::distributed` is the querier's side.

pub(crate) mod packed;
mod loaded;
mod held;
mod service;

pub(crate) use held::HeldScan;
pub(crate) use loaded::Replicas;
pub use service::Scans;
