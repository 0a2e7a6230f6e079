//! Reads the head of a Prometheus data directory: its write-ahead logs and head chunks.
//!
//! ```text
//! data/
//!     01J…/                      blocks, read by `crate::block`
//!     wal/checkpoint.00000007/   the records of segments up to 7 that were still needed
//!     wal/00000008 …             segments after the checkpoint
//!     wbl/00000000 …             out-of-order samples, in the same format
//!     chunks_head/000001 …       full chunks of the head
//! ```
//!
//! A migration from Prometheus uses this to import the most recent hours. Corrupt data is skipped and reported.

mod frames;
mod records;
mod head_chunks;
mod summary;
mod series;
mod head;
mod import;

pub use frames::WalCompression;
pub use head::{HeadReport, read_head};
pub use import::{Import, ImportError, Imported};
pub use summary::Summary;
