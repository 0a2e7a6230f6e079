//! What members share about tenants: placement, limits, sample rates and the recipients of deletions.

pub(super) mod grouping;
pub(super) mod shards;
pub(super) mod limits;
pub(super) mod usage;
pub(super) mod deletion_names;
