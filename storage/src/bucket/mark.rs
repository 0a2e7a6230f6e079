//! Block marks: small JSON objects that schedule a block's deletion or exclude it from compaction, downsampling or
//! queries.

use super::{
    BucketError, DELETION_MARK_FILE, NO_COMPACT_MARK_FILE, NO_DOWNSAMPLE_MARK_FILE, NO_QUERY_MARK_FILE, block_dir,
    block_object, delete_object, object,
};
use crate::block::META_FILE;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::ObjectStore;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use ulid::Ulid;

/// Schedules a block for deletion after a delay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletionMark {
    /// The block's ID.
    pub id: Ulid,
    /// Format version, always 1.
    pub version: u32,
    /// A human-readable explanation.
    #[serde(default)]
    pub details: String,
    /// The time of marking, in Unix seconds.
    pub deletion_time: i64,
}

/// Excludes a block from compaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NoCompactMark {
    /// The block's ID.
    pub id: Ulid,
    /// Format version, always 1.
    pub version: u32,
    /// A human-readable explanation.
    #[serde(default)]
    pub details: String,
    /// The time of marking, in Unix seconds.
    pub no_compact_time: i64,
    /// A reason code, such as `manual` or `index-size-exceeding`.
    pub reason: String,
}

/// Excludes a block from downsampling.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NoDownsampleMark {
    /// The block's ID.
    pub id: Ulid,
    /// Format version, always 1.
    pub version: u32,
    /// A human-readable explanation.
    #[serde(default)]
    pub details: String,
    /// The time of marking, in Unix seconds.
    pub no_downsample_time: i64,
    /// A reason code, such as `manual`.
    pub reason: String,
}

/// Excludes a block from queries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NoQueryMark {
    /// The block's ID.
    pub id: Ulid,
    /// Format version, always 1.
    pub version: u32,
    /// A human-readable explanation.
    #[serde(default)]
    pub details: String,
    /// The time of marking, in Unix seconds.
    pub no_query_time: i64,
    /// A reason code, such as `manual`.
    pub reason: String,
}

/// A kind of mark.
pub trait Mark: Serialize + DeserializeOwned {
    /// The mark's file name within the block.
    const FILE: &'static str;
}

impl Mark for DeletionMark {
    const FILE: &'static str = DELETION_MARK_FILE;
}

impl NoCompactMark {
    /// Creates the mark of block `id`. `now` is in seconds since the Unix epoch.
    pub fn new(id: Ulid, reason: &str, details: &str, now: i64) -> Self {
        Self {
            id,
            version: 1,
            details: details.to_owned(),
            no_compact_time: now,
            reason: reason.to_owned(),
        }
    }
}

impl Mark for NoCompactMark {
    const FILE: &'static str = NO_COMPACT_MARK_FILE;
}

impl NoDownsampleMark {
    /// Creates the mark of block `id`. `now` is in seconds since the Unix epoch.
    pub fn new(id: Ulid, reason: &str, details: &str, now: i64) -> Self {
        Self {
            id,
            version: 1,
            details: details.to_owned(),
            no_downsample_time: now,
            reason: reason.to_owned(),
        }
    }
}

impl Mark for NoDownsampleMark {
    const FILE: &'static str = NO_DOWNSAMPLE_MARK_FILE;
}

impl Mark for NoQueryMark {
    const FILE: &'static str = NO_QUERY_MARK_FILE;
}

/// Size limit for reading a mark.
const MARK_BYTES_MAX: u64 = 1 << 20;

/// Reads a block's mark of type `M`, or returns `None` if it has none.
pub async fn read_mark<M: Mark>(store: &dyn ObjectStore, ulid: Ulid) -> Result<Option<M>, BucketError> {
    object::read_json(store, &block_object(ulid, M::FILE), MARK_BYTES_MAX).await
}

/// Marks a block for deletion unless it is already marked. `now` is in Unix seconds.
pub async fn mark_for_deletion(
    store: &dyn ObjectStore,
    ulid: Ulid,
    details: &str,
    now: i64,
) -> Result<(), BucketError> {
    if read_mark::<DeletionMark>(store, ulid).await?.is_some() {
        return Ok(());
    }
    let mark = DeletionMark {
        id: ulid,
        version: 1,
        details: details.to_owned(),
        deletion_time: now,
    };
    write_mark(store, ulid, &mark).await
}

/// Writes a block's mark, replacing an existing one of the same type.
pub async fn write_mark<M: Mark>(store: &dyn ObjectStore, ulid: Ulid, mark: &M) -> Result<(), BucketError> {
    let path = block_object(ulid, M::FILE);
    object::write(store, &path, object::to_json(&path, mark, u64::MAX)?).await
}

/// Deletes a block. `meta.json` goes first so that readers never see a partial block, and the deletion mark last so
/// that an interrupted deletion is resumed.
pub async fn delete_block(store: &dyn ObjectStore, ulid: Ulid) -> Result<(), BucketError> {
    let (meta, mark) = (block_object(ulid, META_FILE), block_object(ulid, DELETION_MARK_FILE));
    delete_object(store, &meta).await?;
    let objects = store.list(Some(&block_dir(ulid))).map_ok(|object| object.location);
    let objects: Vec<_> = objects
        .try_collect()
        .await
        .map_err(BucketError::store(format!("list block {ulid}")))?;
    let rest = objects.into_iter().filter(|path| *path != mark && *path != meta);
    let deletions = futures::stream::iter(rest.map(|path| async move { delete_object(store, &path).await }));
    deletions.buffer_unordered(8).try_collect::<()>().await?;
    delete_object(store, &mark).await
}
