//! Keeps enough copies of the samples on this node.

mod machine;
mod concern;
mod notices;
mod settled;
pub(super) mod custody;
pub(super) mod holes;
pub(super) mod losses;
pub(super) mod repair;
pub(super) mod status;
