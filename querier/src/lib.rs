//! The querier: fan-out, merging, deduplication and the Prometheus HTTP API.
//!
//! The node passes in its data as a [`model::select::SelectTenants`] and mounts [`http::routes`]. Modules are listed in
//! reading order; a module imports only from those above it.
#![warn(missing_docs)]

pub mod settings;
pub mod metrics;
pub mod status;
mod guards;
mod replica_labels;
pub mod merge;
mod classic;
mod groups;
mod downsampled;
pub mod raw_only;
pub mod dedup;
pub mod fanout;
pub mod narrowed;
pub mod access;
pub mod endpoint;
pub mod tenants;
pub mod limits;

pub mod cluster;
mod activity;
pub mod usage;
pub mod frontend;
pub mod service;
pub mod http;

pub use dedup::ReadOptions;
pub use endpoint::{Endpoint, EndpointSet, EndpointSettings};
pub use fanout::{FailureTolerance, Fanout, Policy, Scans, Source};
pub use promql::engine::SAMPLE_BYTES;
pub use service::{Querier, QuerierParts};
pub use settings::{Dedup, QuerierSettings};
pub use status::StatusProvider;
