//! Keeps enough copies of the samples on this node.

mod concern;
mod settled;
pub(super) mod custody;
pub(super) mod repair;
pub(super) mod holes;
pub(super) mod undelivered;
pub(super) mod refusals;
