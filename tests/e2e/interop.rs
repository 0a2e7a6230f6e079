//! Narthex with real Thanos components (`make interop`), and a replay of their recorded requests that needs no Thanos.
#![expect(clippy::disallowed_methods, reason = "tests use real time, files and processes")]

pub(crate) mod fleet;
mod alternation;
mod data;
mod replay;
mod live;
mod distributed;
mod compaction;
mod inventory;
mod replacement;
mod capnproto;
pub(crate) mod swap;
