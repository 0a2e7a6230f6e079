//! Reading old data through real processes: downsampled blocks and deletions.

pub(crate) mod downsampled;
mod deletion;
mod resolutions;
pub(crate) mod site;
mod backup;
mod model;
mod cancellation;
