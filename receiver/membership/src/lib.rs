//! Connects a process to its ring: membership, handover, cluster-wide limits and deletion, and reads from the members.
//!
//! `cluster` agrees on the ring document and `receiver` places series by it. This crate applies both to an ingester and
//! a querier, which is why it sits above all of them.
//!
//! A module imports only from those above it.
#![warn(missing_docs)]

pub mod settings;
mod peer;
mod extended_limits;
pub mod deletion;
pub mod member;
mod roster;
pub mod readers;
pub mod admin;
pub mod deletions;
pub mod limits;
pub mod deltas;
pub mod pushgateway;

pub use member::Membership;
pub use settings::{RingSettings, ToRingSettings};
