//! Finds the blocks in a bucket with one recursive listing: one request per thousand objects rather than one per block.

use super::{
    BucketError, DELETION_MARK_FILE, NO_COMPACT_MARK_FILE, NO_DOWNSAMPLE_MARK_FILE, NO_QUERY_MARK_FILE, block_object,
    object,
};
use crate::block::{BlockMeta, META_FILE};
use futures::TryStreamExt as _;
use model::time::Timestamp;
use object_store::{ObjectStore, path::Path};
use std::collections::BTreeMap;
use ulid::Ulid;

/// Size limit of `meta.json`. Thanos's largest, for blocks with thousands of sources, are far smaller.
const META_BYTES_MAX: u64 = 16 << 20;

/// After this many objects in a row that belong to no block, a listing checks whether any block is left.
const FOREIGN_RUN: usize = 1000;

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

/// Parses the name of a block's directory. Lowercase parses to the same ULID but is a different object name.
fn block_id(name: &str) -> Option<Ulid> {
    Ulid::from_string(name).ok().filter(|ulid| ulid.to_string() == name)
}

/// Lists all blocks by ULID, including partial ones. Objects outside a ULID prefix are ignored.
///
/// Blocks sort before nearly all other names, so a sorted listing ends early instead of paging through those.
pub async fn list_blocks(store: &dyn ObjectStore) -> Result<BTreeMap<Ulid, BlockListing>, BucketError> {
    let mut blocks: BTreeMap<Ulid, BlockListing> = BTreeMap::new();
    let (mut objects, failed) = (store.list(None), || BucketError::store("list the bucket"));
    let (mut previous, mut is_sorted, mut foreign) = (Path::default(), true, 0);
    while let Some(object) = objects.try_next().await.map_err(failed())? {
        is_sorted &= std::mem::replace(&mut previous, object.location.clone()) <= object.location;
        let parts = object.location.as_ref().split_once('/');
        let Some((ulid, rel_path)) = parts.and_then(|(first, rest)| Some((block_id(first)?, rest))) else {
            foreign += 1;
            // An unsorted store may have returned these objects in order by chance. Stop early only if a listing of the
            // top-level directories shows no further block.
            if is_sorted && foreign == FOREIGN_RUN {
                let top = store.list_with_delimiter(None).await.map_err(failed())?.common_prefixes;
                if (top.iter().filter_map(|dir| block_id(dir.as_ref()))).all(|ulid| blocks.contains_key(&ulid)) {
                    break;
                }
            }
            continue;
        };
        foreign = 0;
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
