//! Sample storage in files and buckets: chunk codecs, the index, blocks, the store gateway and the compactor.
//!
//! Blocks of the default format are byte-compatible with Prometheus, and the bucket layout with Thanos; see
//! docs/internals/block-format.md. Modules are listed in reading order, and each imports only from those above it.

pub mod disk;
pub mod file;
pub mod cursor;
pub mod merge;
pub mod chunk;
mod sink;
pub mod index;
mod columnar;
pub mod block;
pub mod prometheus;
pub mod replicas;
pub mod downsample;
pub mod bucket;
pub mod gateway;
pub mod compact;

use merge::warnings;
