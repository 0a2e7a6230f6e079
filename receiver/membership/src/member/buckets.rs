//! Whether the members share one bucket, and who else writes to it.

pub(super) mod bucket;
pub(super) mod writers;
pub(super) mod sharing;
