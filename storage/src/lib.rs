//! How samples lie in files and buckets: chunk codecs, index, block, bucket, gateway.
//!
//! Everything below a block folder is byte-compatible with Prometheus, everything around it with Thanos; docs/block-format.md
//! draws both. Modules are listed in reading order; a module imports only from those above it.

pub mod disk;
pub mod file;
mod cursor;
pub mod chunk;
mod sink;
pub mod index;
pub mod hash_join;
mod warnings;
pub mod block;
pub mod prometheus;
pub mod external;
pub mod bucket;
pub mod gateway;

// Released module paths.
pub use disk::incremental_sync as paced;
pub use hash_join as join;
