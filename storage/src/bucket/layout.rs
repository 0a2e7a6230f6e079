//! Object names in a bucket.

use crate::block::{CHUNKS_DIR, segment_name};
use object_store::path::Path;
use ulid::Ulid;

/// Marks a block for deletion; readers stop serving it after a delay.
pub const DELETION_MARK_FILE: &str = "deletion-mark.json";
/// Excludes a block from compaction.
pub const NO_COMPACT_MARK_FILE: &str = "no-compact-mark.json";
/// Excludes a block from downsampling.
pub const NO_DOWNSAMPLE_MARK_FILE: &str = "no-downsample-mark.json";
/// Excludes a block from queries. Specific to Narthex; Thanos ignores it.
pub const NO_QUERY_MARK_FILE: &str = "no-query-mark.json";

/// Marks a compacted block that was copied from another bucket, so that it is not taken as evidence of another
/// compactor working on this bucket.
pub const RESTORED_MARK_FILE: &str = "restored-mark.json";
/// Where compactors stage the portions of a job that they share.
pub(crate) const PORTIONS_DIR: &str = "narthex-compactor/portions";

/// The prefix of a block's objects.
pub fn block_dir(ulid: Ulid) -> Path {
    Path::from(ulid.to_string())
}

/// Returns the object path of a block file, such as `index` or `chunks/000001`.
pub fn block_object(ulid: Ulid, rel_path: &str) -> Path {
    Path::from(format!("{ulid}/{rel_path}"))
}

/// Returns the object path of the zero-based chunk segment `segment`.
pub fn chunks_object(ulid: Ulid, segment: u32) -> Path {
    block_object(ulid, &format!("{CHUNKS_DIR}/{}", segment_name(segment)))
}
