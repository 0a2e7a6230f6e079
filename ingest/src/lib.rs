//! The write path from an accepted batch to an uploaded block: WAL, head, cut and upload.
//!
//! A push is committed to the head and the WAL buffer in one pass, and acknowledged once the WAL is on disk. Every two
//! hours the head's oldest window is cut into a Prometheus block and uploaded; only then is the WAL truncated. Modules
//! are listed in reading order, and a module imports only from those above it.

// The test support code is shared with the integration tests and refers to this crate as `ingest`.
#[cfg(test)]
extern crate self as ingest;
#[cfg(test)]
#[path = "../tests/support/mod.rs"]
mod support;

pub mod settings;
mod metrics;
mod codec;
mod lock;
mod head;
mod wal;
mod series_admission;
mod state;
mod commit;
mod holes;
mod select;
mod checkpoint;
mod replay;
mod maintenance;
mod ingester;
mod labelled;
#[cfg(test)]
mod any_bytes;
#[cfg(test)]
mod bench;

pub use head::HeadMemory;
pub use holes::{Conflicts, Replicas};
pub use ingester::{Ingester, IngesterParts, OpenError, ReplayProgress, ReplicatedLosses};
pub use labelled::Labelled;
pub use maintenance::CutError;
pub use maintenance::cut::CutBlock;
pub use select::stats::{Cardinality, HeadStats};
pub use settings::{
    IngestSettings, OutOfOrderWindows, Ownership, SelectorLimit, SeriesLimits, SyncPolicy, TenantLabels, ThanosRole,
};
pub use state::deletions::DeletionRecord;
