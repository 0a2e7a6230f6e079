//! Finds the blocks that share uploads. An old bucket names millions of them, so only a batch is in memory at a time.

use super::{inventory::READS_IN_FLIGHT, manifest::Entry};
use anyhow::Result;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectStore;
use std::collections::BTreeMap;
use storage::{
    block::BlockMeta,
    bucket::{BucketError, read_meta},
};
use ulid::Ulid;

/// The number of sources at which a batch is full.
const BATCH_SOURCES: usize = 1 << 18;

/// The rest of a `meta.json` takes about as much memory as this many sources.
const META_SOURCES: usize = 64;

/// Reads a `meta.json`. Returns `None` if it is gone or invalid.
async fn read_valid(store: &dyn ObjectStore, id: Ulid) -> Result<Option<BlockMeta>> {
    match read_meta(store, id).await {
        Err(BucketError::Invalid { .. }) => Ok(None),
        Err(error) if error.is_not_found() => Ok(None),
        meta => Ok(Some(meta?)),
    }
}

/// Reads the valid `meta.json` files of some blocks in batches.
pub(super) struct Batches<'a> {
    store: &'a dyn ObjectStore,
    ids: std::vec::IntoIter<Ulid>,
}

impl<'a> Batches<'a> {
    pub(super) fn new(store: &'a dyn ObjectStore, ids: impl IntoIterator<Item = Ulid>) -> Self {
        let ids = Vec::from_iter(ids).into_iter();
        Self { store, ids }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Vec<BlockMeta>>> {
        let (mut batch, mut sources) = (Vec::new(), 0);
        // No request stays open while the caller works on a batch, since it could time out.
        while sources < BATCH_SOURCES && self.ids.len() > 0 {
            let reads = self.ids.by_ref().take(READS_IN_FLIGHT);
            let reads = futures::future::try_join_all(reads.map(|id| read_valid(self.store, id)));
            for meta in reads.await?.into_iter().flatten() {
                sources += meta.compaction.sources.len() + META_SOURCES;
                batch.push(meta);
            }
        }
        Ok((!batch.is_empty()).then_some(batch))
    }
}

/// Returns the blocks of `among` that may share an upload with some of `blocks`, each with the positions of those
/// blocks.
pub(super) fn candidates<'a>(
    blocks: &[Entry],
    among: impl IntoIterator<Item = (&'a Ulid, &'a Entry)>,
) -> Vec<(Ulid, Vec<usize>)> {
    let mut by_tenant = BTreeMap::<_, Vec<_>>::new();
    for (position, block) in blocks.iter().enumerate() {
        by_tenant.entry(block.tenant.as_deref()).or_default().push(position);
    }
    let mut found = Vec::new();
    for (id, other) in among {
        // A block without a tenant label may be any tenant's.
        let groups = match other.tenant.as_deref() {
            None => Vec::from_iter(by_tenant.values()),
            tenant => Vec::from_iter(by_tenant.get(&tenant).into_iter().chain(by_tenant.get(&None))),
        };
        let overlaps = |position: &usize| {
            let own = &blocks[*position].sources;
            own.first() <= other.sources.last() && other.sources.first() <= own.last()
        };
        let positions = Vec::from_iter(groups.into_iter().flatten().copied().filter(overlaps));
        found.extend((!positions.is_empty()).then_some((*id, positions)));
    }
    found
}

/// A block that may share an upload with blocks of a batch.
pub(super) struct Relative {
    pub(super) id: Ulid,
    /// `None` if the `meta.json` is gone or invalid.
    pub(super) meta: Option<BlockMeta>,
    /// The positions in the batch of the blocks with which it may share an upload.
    pub(super) positions: Vec<usize>,
}

/// Reads the [`candidates`] for `batch`.
pub(super) fn relatives<'a, 'b>(
    store: &'a dyn ObjectStore,
    batch: &[BlockMeta],
    among: impl IntoIterator<Item = (&'b Ulid, &'b Entry)>,
) -> impl Stream<Item = Result<Relative>> + Unpin + 'a {
    let blocks = Vec::from_iter(batch.iter().map(|meta| Entry::new(meta, 0)));
    let read = move |(id, positions)| async move {
        let meta = read_valid(store, id).await?;
        Ok(Relative { id, meta, positions })
    };
    (stream::iter(candidates(&blocks, among))
        .map(read)
        .buffered(READS_IN_FLIGHT))
    .into_stream()
}
