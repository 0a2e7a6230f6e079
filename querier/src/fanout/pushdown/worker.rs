//! Scans: the part of a push-down that runs in the process that has the data.
//!
//! The process selects series, and sends the querier a hash of each one's labels and a digest of its samples. The
//! querier then names the series that the process should load, and whether to send or aggregate them.

pub(super) mod packed;
mod copies;
mod loaded;
mod ordered;
mod held;
mod service;

pub(super) use copies::{Place, merge_copies};
pub(super) use held::HeldScan;
pub(super) use loaded::Replicas;
pub use service::Scans;
