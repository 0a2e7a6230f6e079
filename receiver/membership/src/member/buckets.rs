//! Whether the members share one bucket, who else writes to it, and when readers see its new blocks.

pub(super) mod bucket;
pub(super) mod writers;
pub(super) mod sharing;
mod listing;
