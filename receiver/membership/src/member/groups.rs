//! Replica groups: which table the ring uses, and what lets readers rely on it.

pub(crate) mod fence;
pub(crate) mod readers;
pub(crate) mod table;
pub(crate) mod keeper;
