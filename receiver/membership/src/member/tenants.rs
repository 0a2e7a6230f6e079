//! What members share about tenants: limits, sample rates and the recipients of deletions.

pub(super) mod limits;
pub(super) mod usage;
pub(super) mod deletion_names;
