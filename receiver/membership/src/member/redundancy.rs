//! Keeps enough copies of the samples on this node.

mod concern;
mod notices;
mod settled;
mod undelivered;
pub(super) mod custody;
pub(super) mod repair;
pub(super) mod holes;
pub(super) mod refusals;
