//! Persists when this disk was first used and when the bucket was last listed. The `coverage` module uses both times to
//! decide whether local data can answer a query.

use super::{Shared, cache_file::CacheFile, resolutions::hash_of, root::Root, state::State};
use crate::block::BlockInfo;
use model::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, sync::Arc};
use ulid::Ulid;
use xxhash_rust::xxh3::Xxh3;

/// Name of the history file in the cache directory. If the file is lost, queries rely on local data alone for a shorter
/// time range.
const FILE: &str = "listed.json";

/// Minimum interval between rewrites of the history file while the set of blocks is unchanged.
const REFRESH_MS: i64 = 600_000;

/// Number of hashes in a bucket's fingerprint, which consists of the smallest hashes of its source block IDs. The
/// number is large enough that some hashes stay in the fingerprint when the bucket grows tenfold.
const ANCHORS: usize = 32;

#[derive(Clone)]
pub(super) struct History {
    /// When a process first ran on this disk; the start of this process if that is unknown.
    pub(super) first_start: Timestamp,
    /// When the bucket was last listed and every `meta.json` read, by this process or an earlier one.
    pub(super) listed: Option<Timestamp>,
    /// The block list that an earlier process saved to disk. It is kept until this process has built its own list.
    pub(super) recalled: Option<Arc<State>>,
    saved: Option<Saved>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Saved {
    first_start: Timestamp,
    listed: Timestamp,
    /// A hash of the listed block IDs. It detects cached block metadata that is from another listing, as after a power
    /// loss.
    blocks: u64,
}

impl History {
    pub(super) fn new(now: Timestamp) -> Self {
        Self {
            first_start: now,
            listed: None,
            recalled: None,
            saved: None,
        }
    }
}

/// Returns a fingerprint of the bucket's contents: the smallest hashes of the blocks' source IDs. See
/// [`BucketStatus::anchors`](model::select::BucketStatus::anchors).
pub(super) fn anchors<'a>(blocks: impl Iterator<Item = &'a BlockInfo>) -> Vec<u64> {
    let (mut smallest, mut limit) = (BTreeSet::new(), u64::MAX);
    for meta in blocks {
        let sources = meta
            .compaction
            .sources
            .iter()
            .chain(meta.compaction.sources.is_empty().then_some(&meta.ulid));
        for hash in sources.map(hash_of) {
            if hash < limit && smallest.insert(hash) && smallest.len() > ANCHORS {
                limit = smallest.pop_last().unwrap_or(limit);
            }
        }
    }
    smallest.into_iter().collect()
}

fn hash<'a>(blocks: impl Iterator<Item = &'a Ulid>, root: Option<&Root>) -> u64 {
    let mut hasher = Xxh3::new();
    blocks.for_each(|ulid| hasher.update(&ulid.to_bytes()));
    hasher.digest() ^ root.map_or(0, |root| root.version)
}

impl Shared {
    /// Loads the history file, if it was saved for the same `blocks` and `root`. The callback `state` builds the
    /// gateway state from their cached metadata.
    pub(super) fn recall_history<'a>(
        &self,
        blocks: impl Iterator<Item = &'a Ulid>,
        root: Option<&Root>,
        state: impl FnOnce() -> State,
    ) {
        let bytes = self.env.fs.read(&self.settings.cache_dir.join(FILE)).ok();
        let saved = bytes.and_then(|bytes| serde_json::from_slice::<Saved>(&bytes).ok());
        if let Some(saved) = saved.filter(|saved| saved.blocks == hash(blocks, root)) {
            let recalled = Some(Arc::new(state()));
            let mut history = self.history.lock();
            history.first_start = history.first_start.min(saved.first_start);
            (history.listed, history.recalled, history.saved) = (Some(saved.listed), recalled, Some(saved));
        }
    }

    /// Records a listing that began at `listed`. `blocks` are the blocks that it found or, in a follower, the loaded
    /// ones.
    pub(super) fn record_listing<'a>(
        &self,
        listed: Timestamp,
        blocks: impl Iterator<Item = &'a Ulid>,
        root: Option<&Root>,
    ) {
        let (saved, before) = {
            let mut history = self.history.lock();
            history.listed = Some(listed);
            let saved = Saved {
                first_start: history.first_start,
                listed,
                blocks: hash(blocks, root),
            };
            (saved, history.saved)
        };
        let is_recent = |before: Saved| before.blocks == saved.blocks && listed < before.listed + REFRESH_MS;
        if before.is_some_and(is_recent) {
            return;
        }
        let path = self.settings.cache_dir.join(FILE);
        let written = CacheFile::begin(self, &path).and_then(|mut copy| {
            copy.append(&serde_json::to_vec(&saved)?)?;
            copy.finish()
        });
        match written {
            Ok(()) => self.history.lock().saved = Some(saved),
            Err(error) => tracing::debug!(%error, "cannot record the time of the bucket's listing"),
        }
    }
}
