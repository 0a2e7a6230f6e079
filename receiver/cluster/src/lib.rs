//! Ring membership: the ring document and the Raft group that replicates it.
//!
//! [`document`] is the replicated state, a value with pure transitions. Nothing here is on the write path: placement
//! uses the last document that this node saw, whether or not the group has a leader.
//!
//! Modules are listed in reading order; a module imports only from those above it.
#![warn(missing_docs)]

pub mod member;
pub mod limits;
pub mod document;
pub mod sections;
pub mod disk;
#[cfg(test)]
mod testing;
pub mod store;
pub mod peers;
mod network;
mod voters;
mod metrics;
pub mod group;
pub mod follow;
