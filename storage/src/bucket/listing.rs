//! Finds the blocks in a bucket with one recursive listing: one request per thousand objects rather than one per block.

use super::{
    BucketError, DELETION_MARK_FILE, NO_COMPACT_MARK_FILE, NO_DOWNSAMPLE_MARK_FILE, NO_QUERY_MARK_FILE, block_object,
    object,
};
use crate::block::{BlockMeta, META_FILE};
use futures::TryStreamExt as _;
use model::time::Timestamp;
use object_store::ObjectStore;
use std::collections::BTreeMap;
use ulid::Ulid;

/// Size limit of `meta.json`. Thanos's largest, for blocks with thousands of sources, are far smaller.
const META_BYTES_MAX: u64 = 16 << 20;

/// The objects under one block's ULID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockListing {
    /// The block's ID.
    pub ulid: Ulid,
    /// Object sizes by path relative to the block.
    pub files: BTreeMap<String, u64>,
    /// Modification time of the newest object.
    pub modified: Timestamp,
}

impl BlockListing {
    /// The names of the block's marks, as the tools and the web UI show them.
    pub fn marks(&self) -> Vec<&'static str> {
        let files = [
            DELETION_MARK_FILE,
            NO_COMPACT_MARK_FILE,
            NO_DOWNSAMPLE_MARK_FILE,
            NO_QUERY_MARK_FILE,
        ];
        let present = files.into_iter().filter(|file| self.files.contains_key(*file));
        present.filter_map(|file| file.strip_suffix("-mark.json")).collect()
    }

    /// Returns whether the directory is a prefix of other blocks, such as a Mimir tenant whose name is a ULID. It must
    /// not be taken for an abandoned upload.
    pub fn contains_blocks(&self) -> bool {
        let mut directories = self.files.keys().flat_map(|path| path.rsplit('/').skip(1));
        directories.any(|name| name.parse::<Ulid>().is_ok())
    }

    /// Returns whether the block has its `meta.json`, which is uploaded last.
    pub fn is_complete(&self) -> bool {
        self.files.contains_key(META_FILE)
    }

    /// Whether the block is to be deleted.
    pub fn is_marked_for_deletion(&self) -> bool {
        self.files.contains_key(DELETION_MARK_FILE)
    }

    /// Whether the block must not be compacted.
    pub fn is_marked_no_compact(&self) -> bool {
        self.files.contains_key(NO_COMPACT_MARK_FILE)
    }

    /// Whether the block must not be downsampled.
    pub fn is_marked_no_downsample(&self) -> bool {
        self.files.contains_key(NO_DOWNSAMPLE_MARK_FILE)
    }

    /// Whether queries must not read the block.
    pub fn is_marked_no_query(&self) -> bool {
        self.files.contains_key(NO_QUERY_MARK_FILE)
    }
}

/// Lists all blocks by ULID, including partial ones. Objects outside a ULID prefix are ignored.
pub async fn list_blocks(store: &dyn ObjectStore) -> Result<BTreeMap<Ulid, BlockListing>, BucketError> {
    let mut blocks: BTreeMap<Ulid, BlockListing> = BTreeMap::new();
    let mut objects = store.list(None);
    while let Some(object) = objects
        .try_next()
        .await
        .map_err(BucketError::store("list the bucket"))?
    {
        let Some((first, rel_path)) = object.location.as_ref().split_once('/') else {
            continue;
        };
        let Ok(ulid) = Ulid::from_string(first) else { continue };
        // Lowercase parses to the same ULID but is a different object name.
        if ulid.to_string() != first {
            continue;
        }
        let block = blocks.entry(ulid).or_insert_with(|| BlockListing {
            ulid,
            files: BTreeMap::new(),
            modified: i64::MIN,
        });
        block.files.insert(rel_path.to_owned(), object.size);
        block.modified = block.modified.max(object.last_modified.timestamp_millis());
    }
    Ok(blocks)
}

pub(crate) async fn read_meta_bytes(store: &dyn ObjectStore, ulid: Ulid) -> Result<bytes::Bytes, BucketError> {
    Ok(object::read(store, &block_object(ulid, META_FILE), META_BYTES_MAX)
        .await?
        .1)
}

/// Reads and validates a block's `meta.json`.
pub async fn read_meta(store: &dyn ObjectStore, ulid: Ulid) -> Result<BlockMeta, BucketError> {
    let path = block_object(ulid, META_FILE);
    let bytes = read_meta_bytes(store, ulid).await?;
    let meta = BlockMeta::from_json(&bytes).map_err(|reason| BucketError::invalid(&path, reason))?;
    if meta.ulid != ulid {
        return Err(BucketError::invalid(
            &path,
            format!("it describes another block, {}", meta.ulid),
        ));
    }
    Ok(meta)
}
