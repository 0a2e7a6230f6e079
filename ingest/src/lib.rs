//! From an accepted batch to an uploaded block: WAL, head, cut, ship.
//!
//! A push is committed in memory (head and WAL buffer in one pass), waits for the WAL to be on the disk, and is answered. Every two
//! hours the head's oldest window becomes a Prometheus block, which is uploaded; only then the WAL lets go. Modules are
//! listed in reading order; a module imports only from those above it.

// What tests in this crate share with those beside it names it as they do.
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
pub use holes::Replicas;
pub use ingester::{Ingester, OpenError, ReplayProgress};
pub use labelled::Labelled;
pub use maintenance::CutError;
pub use maintenance::cut::CutBlock;
pub use select::stats::{Cardinality, HeadStats};
pub use settings::{
    IngestSettings, OutOfOrderWindows, SelectorLimit, SeriesLimits, SyncPolicy, TenantLabels, ThanosRole,
};
pub use state::deletions::DeletionRecord;
