//! Blocks: the samples of one time range, stored in a directory of immutable files.
//!
//! ```text
//! 01J…/                a ULID
//!     chunks/000001    chunk segments
//!     index
//!     exemplars        optional, as is `metadata`
//!     tombstones       intervals deleted later; optional
//!     meta.json        written last: a directory without it is not a block
//! ```
//!
//! The head writes blocks with [`BlockWriter`]; queries read them through [`Block`]. The compactor can also write
//! columnar blocks, which have other files in place of the index and the chunks.

mod checksum;
mod meta;
mod partition;
pub(crate) mod revision;
mod loss;
pub mod replacement;
mod segment;
mod format;
mod tombstones;
pub mod extras;
mod writer;
mod open;
mod select;
mod read_extras;

pub(crate) use checksum::{differ_in_one_bit, file_checksum};
pub use format::BlockFormat;
pub(crate) use format::{PROVENANCE_KEY, is_index_file, is_samples_file};
pub use loss::lost_times;
pub(crate) use loss::{Cause, Loss};
pub(crate) use meta::{ABRIDGED_KEY, KnownMeta};
pub use meta::{
    BlockFile, BlockInfo, BlockMeta, BlockParent, BlockStats, Compaction, Downsample, FileHash, IndexSizes, ThanosMeta,
};
pub use open::{Block, BlockError};
pub use partition::Partition;
pub use segment::{
    ChunkFrame, FrameError, SEGMENT_BYTES_MAX, SEGMENT_HEADER_BYTES, is_segment_name, read_frame, segment_name,
};
pub use tombstones::{Tombstones, TombstonesError};
pub use writer::{
    BlockWriteError, BlockWriter, SummedChunk, UnnamedBlock, name_blocks, remove_block, remove_leftovers, sync_folders,
};

pub(crate) use select::{outside, select_error};
pub use tombstones::add_interval;
pub(crate) use tombstones::is_covered;

/// Name of the index file in a block.
pub const INDEX_FILE: &str = "index";
/// Name of the metadata file in a block.
pub const META_FILE: &str = "meta.json";
/// Name of the tombstones file in a block.
pub const TOMBSTONES_FILE: &str = "tombstones";
/// Name of the folder of chunk segments in a block.
pub const CHUNKS_DIR: &str = "chunks";

#[cfg(test)]
mod tests;
