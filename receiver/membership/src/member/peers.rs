//! Which process runs as which member, where, and with which release.

pub(super) mod lineage;
pub(super) mod heartbeat;
pub(super) mod identity;
pub(super) mod discovery;
pub(super) mod admission;
mod clock;
pub(super) mod releases;
