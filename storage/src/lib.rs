//! How samples lie in files and buckets: chunk codecs, index, block, bucket, gateway.
//!
//! Everything below a block folder is byte-compatible with Prometheus, everything around it with Thanos; docs/block-format.md
//! draws both. Modules are listed in reading order; a module imports only from those above it.

pub mod disk;
pub mod file;
pub mod cursor;
pub mod merge;
pub mod chunk;
mod sink;
pub mod index;
pub mod block;
pub mod prometheus;
pub mod bucket;
pub mod downsample;
pub mod gateway;
pub mod compact;

use merge::warnings;

// Released module paths.
pub use disk::incremental_sync as paced;
pub use merge::external_labels as external;
pub use merge::hash_join as join;
