//! Replica groups: which group table the ring uses, and the promises that let readers rely on the groups.

pub(crate) mod fence;
pub(crate) mod readers;
pub(crate) mod table;
pub(crate) mod keeper;
