//! Reading old data through real processes: downsampled blocks and deletions.
#![expect(clippy::disallowed_methods, reason = "tests use real time, files and processes")]

pub(crate) mod downsampled;
mod deletion;
mod resolutions;
pub(crate) mod site;
mod backup;
mod recovery;
mod ownership;
mod export;
mod whole_jobs;
mod memory;
mod model;
mod cancellation;
mod slo;
pub(crate) mod aged;
mod soak;
