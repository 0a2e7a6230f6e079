//! What the ring knows about its members' disks, and how that spreads.

pub(super) mod disk_history;
pub(super) mod disks;
pub(super) mod history;
pub(super) mod file_identity;
pub(super) mod gossip;
