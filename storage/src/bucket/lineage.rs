//! Keeps the sources of old blocks small in memory and in the index.
//!
//! A block has a source for every upload in it, which is thousands for a ring. Sources are used only in comparisons:
//! whether blocks share a source, whether one block has all sources of another, and which sources a deletion request
//! names. So among blocks that overlap in time, sources that occur in exactly the same blocks can be replaced by one
//! representative. An *abridged* block lists only the representatives, and every such comparison has the same result.
//! It is a [`BlockInfo`] but no [`BlockMeta`], so it cannot be written as a `meta.json` or used to derive one.

use super::{
    BucketError, DeletionRequest,
    index::{read_part, shard_of},
    sources::{digest, form, hash, read_whole, with_sources},
};
use crate::{
    block::{
        ABRIDGED_KEY, BlockInfo, BlockMeta,
        revision::{is_revision, sources_of},
    },
    downsample::Backfill,
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use model::time::Timestamp;
use object_store::ObjectStore;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
};
use ulid::Ulid;
use xxhash_rust::xxh3::xxh3_64;

/// Shorter lists of sources stay whole.
const SOURCES_MIN: usize = 65;

/// Sources stay whole for this long after the last upload, because receivers compare them with their local blocks.
const WHOLE_SOURCES_MS: i64 = 30 * 86_400_000;

const GROUPS_IN_FLIGHT: usize = 16;

/// The form in which a caller needs the sources of a block.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    Comparable,
    Whole,
}

fn is_old(meta: &BlockInfo, now: Timestamp) -> bool {
    let newest = meta.compaction.sources.iter().max().unwrap_or(&meta.ulid);
    now.saturating_sub(newest.timestamp_ms() as i64) > WHOLE_SOURCES_MS
}

/// Whether the block is or may be abridged. A block that Thanos has rewritten lists sources in a second place too, and
/// is never abridged.
fn is_long(meta: &BlockInfo) -> bool {
    let count = meta.compaction.sources.len();
    meta.is_abridged() || (count >= SOURCES_MIN && sources_of(meta).len() == count)
}

/// A hash of everything that determines the representatives of `group`: its distinct source lists, and the `named`
/// sources.
fn context(group: &[&BlockInfo], named: &BTreeSet<Ulid>) -> u64 {
    let digests = BTreeSet::from_iter(group.iter().map(|meta| digest(meta)));
    hash(named, digests.into_iter().fold(0, u64::wrapping_add))
}

/// The sources that the backfill records of `group` and the deletion requests name.
fn named(group: &[&BlockInfo], requests: &[Arc<DeletionRequest>]) -> BTreeSet<Ulid> {
    let backfill = group.iter().flat_map(|meta| Backfill::of(meta));
    let mut named = BTreeSet::from_iter(backfill.flat_map(|record| record.sources));
    for meta in group.iter().filter(|_| !requests.is_empty()) {
        let sources = meta.compaction.sources.iter();
        let Some((first, last)) = sources.clone().min().zip(sources.max()) else {
            continue;
        };
        let is_own = |request: &&Arc<DeletionRequest>| meta.tenant_label().is_none_or(|own| own == request.tenant());
        let requests = requests.iter().filter(is_own);
        named.extend(requests.flat_map(|request| request.named_between(*first, *last)));
    }
    named
}

/// Abridges the long blocks of `group`, which must all be whole.
fn abridge(group: &[&BlockInfo], mut kept: BTreeSet<Ulid>) -> Vec<BlockInfo> {
    let context = context(group, &kept);
    // Sources that occur in exactly the same blocks get the same sum.
    let (mut sums, mut lists) = (HashMap::<Ulid, u64>::new(), HashSet::new());
    for meta in group {
        let (sources, digest) = (&meta.compaction.sources, digest(meta));
        if !is_long(meta) {
            kept.extend(sources_of(meta));
        } else if lists.insert(digest) {
            for id in sources {
                let sum = sums.entry(*id).or_default();
                *sum = sum.wrapping_add(digest);
            }
            kept.extend(sources.iter().filter(|id| is_revision(id)));
            // Gateways recognise a bucket by the smallest hashes of its sources.
            let anchor = sources.iter().min_by_key(|id| xxh3_64(&id.to_bytes()));
            let ends = [sources.first(), sources.iter().min(), sources.iter().max()];
            kept.extend(ends.into_iter().chain([anchor]).flatten());
        }
    }
    let mut representatives = HashMap::new();
    for (id, sum) in sums.into_iter().filter(|(id, _)| !kept.contains(id)) {
        let smallest = representatives.entry(sum).or_insert(id);
        *smallest = id.min(*smallest);
    }
    kept.extend(representatives.into_values());
    let shorten = |whole: &&BlockInfo| {
        let mut meta = BlockInfo::clone(whole);
        meta.compaction.sources.retain(|id| kept.contains(id));
        meta.compaction.sources.shrink_to_fit();
        (meta.compaction.unknown).insert(ABRIDGED_KEY.to_owned(), [digest(whole), context].into());
        meta
    };
    group.iter().filter(|meta| is_long(meta)).map(shorten).collect()
}

/// Abridges a block that was just read as if it overlapped no other, so that the sources of a whole bucket are never in
/// memory together. [`revise`] must follow.
pub(crate) fn abridge_alone(meta: BlockMeta, now: Timestamp) -> BlockInfo {
    match is_old(&meta, now) && is_long(&meta) {
        true => abridge(&[&*meta], named(&[&*meta], &[])).remove(0),
        false => meta.into(),
    }
}

/// Restores a block's full source list from another block in the index that has the same sources, such as a downsampled
/// one.
pub(crate) async fn read_like_twin(
    store: &dyn ObjectStore,
    meta: &BlockInfo,
) -> Result<Option<BlockMeta>, BucketError> {
    let shard = read_part(store, &shard_of(meta.tenant_label())).await?;
    for twin in shard.blocks.iter().filter(|twin| digest(&twin.meta) == digest(meta)) {
        let sources = read_whole(store, &twin.meta)
            .await?
            .map(|twin| BlockInfo::from(twin).compaction.sources);
        if let Some(whole) = sources.and_then(|sources| with_sources(meta, sources)) {
            return Ok(Some(whole));
        }
    }
    Ok(None)
}

/// Divides `blocks` into the groups of one tenant that overlap in time.
fn groups(blocks: Vec<(&BlockInfo, Need)>) -> Vec<Vec<(&BlockInfo, Need)>> {
    let mut by_tenant = BTreeMap::<_, Vec<_>>::new();
    (blocks.into_iter()).for_each(|block| by_tenant.entry(block.0.tenant_label()).or_default().push(block));
    let mut groups = Vec::<Vec<_>>::new();
    for mut blocks in by_tenant.into_values() {
        blocks.sort_unstable_by_key(|(meta, _)| meta.min_time);
        let mut end = Timestamp::MIN;
        for block in blocks {
            match groups.last_mut().filter(|_| block.0.min_time < end) {
                Some(group) => group.push(block),
                None => groups.push(vec![block]),
            }
            end = end.max(block.0.max_time);
        }
    }
    groups
}

/// Returns the blocks whose form must change, so that each group is either whole or abridged together. A block whose
/// sources are lost stays as it is.
pub(crate) async fn revise(
    store: &dyn ObjectStore,
    blocks: Vec<(&BlockInfo, Need)>,
    requests: &[Arc<DeletionRequest>],
    now: Timestamp,
) -> Result<Vec<BlockInfo>, BucketError> {
    let mut work = Vec::new();
    for group in groups(blocks) {
        let is_settled = (group.iter()).all(|(meta, need)| *need == Need::Comparable && is_old(meta, now));
        let group = Vec::from_iter(group.into_iter().map(|(meta, _)| meta));
        let named = is_settled.then(|| named(&group, requests));
        let wanted = named.as_ref().map_or(0, |named| context(&group, named));
        if group.iter().any(|meta| form(meta) != wanted && is_long(meta)) {
            work.push(revise_group(store, group, named));
        }
    }
    stream::iter(work).buffer_unordered(GROUPS_IN_FLIGHT).try_concat().await
}

/// Abridges `group` but keeps the `named` sources, or restores the full source lists if `named` is `None`.
async fn revise_group(
    store: &dyn ObjectStore,
    group: Vec<&BlockInfo>,
    named: Option<BTreeSet<Ulid>>,
) -> Result<Vec<BlockInfo>, BucketError> {
    let (abridged, mut whole): (Vec<_>, Vec<_>) = group.into_iter().partition(|meta| meta.is_abridged());
    let mut read = Vec::new();
    for meta in &abridged {
        match read_whole(store, meta).await? {
            Some(meta) => read.push(BlockInfo::from(meta)),
            None => tracing::warn!(block = %meta.ulid, "neither the block nor the bucket's index lists its sources"),
        }
    }
    let Some(named) = named.filter(|_| read.len() == abridged.len()) else {
        return Ok(read);
    };
    whole.extend(&read);
    let mut revised = abridge(&whole, named);
    revised.extend(read.into_iter().filter(|meta| !is_long(meta)));
    Ok(revised)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn abridged_blocks_compare_as_whole_ones(
            spans in prop::collection::vec(prop::collection::vec((0..400u64, 1..300u64), 1..3), 1..6),
            named in prop::collection::btree_set(0..700u64, 0..3),
        ) {
            let id = |number: u64| Ulid::from_parts(number, 7);
            let block = |(number, spans): (usize, &Vec<(u64, u64)>)| {
                let mut meta = BlockInfo::from(BlockMeta::new(Ulid::from_parts(1000, number as u128), 0, 1));
                let sources = BTreeSet::from_iter(spans.iter().flat_map(|(first, count)| *first..first + count));
                meta.compaction.sources = sources.into_iter().map(id).collect();
                meta
            };
            let (whole, named) = (Vec::from_iter(spans.iter().enumerate().map(block)), named.into_iter().map(id));
            let named = BTreeSet::from_iter(named);
            let mut short = whole.clone();
            for meta in abridge(&Vec::from_iter(&whole), named.clone()) {
                let number = meta.ulid.random() as usize;
                prop_assert_eq!(digest(&meta), digest(&whole[number]));
                prop_assert!(whole.iter().any(|meta| !is_long(meta)) || meta.compaction.sources.len() < 45);
                short[number] = meta;
            }
            // The sets of blocks that have a source in common, the blocks of each named source, and each block's ends.
            let relations = |blocks: &[BlockInfo]| {
                let holders = |id| Vec::from_iter(blocks.iter().map(|meta| meta.compaction.sources.contains(id)));
                let all = blocks.iter().map(|meta| &meta.compaction.sources);
                let ends = Vec::from_iter(all.clone().map(|sources| (sources[0], sources[sources.len() - 1])));
                (BTreeSet::from_iter(all.flatten().map(holders)), Vec::from_iter(named.iter().map(holders)), ends)
            };
            prop_assert_eq!(relations(&short), relations(&whole));
        }
    }
}
