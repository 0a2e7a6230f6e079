//! Connects a process to its ring: membership, handover, cluster-wide limits and deletion, and reads from the members.
//!
//! The `cluster` crate replicates the ring document, and the `receiver` crate uses it to place series. This crate
//! applies both to an ingester and a querier, so it depends on all of them.
//!
//! A module imports only from the modules listed above it.
#![warn(missing_docs)]

pub mod settings;
mod checked_limits;
pub mod member;
mod roster;
pub mod readers;
pub mod deletions;
pub mod limits;
pub mod deltas;
pub mod pushgateway;

pub use member::Membership;
pub use settings::RingSettings;
