//! Scans: the part of a push-down that runs where the data is.
//!
//! A process selects series and lists an identity and a digest of each. The coordinator then names those that it should
//! load, to send or aggregate them.

pub(super) mod packed;
mod loaded;
mod held;
mod service;

pub(super) use held::{HeldScan, is_too_large};
pub(super) use loaded::Replicas;
pub use service::Scans;
