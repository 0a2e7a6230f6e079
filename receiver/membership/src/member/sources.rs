//! Where the list of members comes from: consensus or a ring file.

pub(super) mod current;
pub(super) mod file;
