//! Chooses the blocks that a query reads, so that it sees each source block once, at the best resolution.

use super::remote::RemoteBlock;
use crate::chunk::windows::with_neighbours;
use model::{select::Resolution, time::TimeRange};
use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
    sync::Arc,
};
use ulid::Ulid;

/// The blocks of one tenant whose samples are all in another block of the same resolution: the inputs of a compaction
/// or rewrite, which stay in the bucket for a while.
pub(super) fn replaced(blocks: &[Arc<RemoteBlock>]) -> HashSet<Ulid> {
    let mut derived: HashMap<(i64, Ulid), Vec<&RemoteBlock>> = HashMap::new();
    for block in blocks
        .iter()
        .filter(|block| block.sources.len() > 1 || !block.meta().compaction.parents.is_empty())
    {
        for source in &block.sources {
            let key = (block.meta().resolution(), *source);
            derived.entry(key).or_default().push(block);
        }
    }
    let replaces = |new: &RemoteBlock, old: &RemoteBlock| {
        let is_parent_of = |parent: &RemoteBlock, child: &RemoteBlock| {
            let mut parents = child.meta().compaction.parents.iter();
            parents.any(|listed| listed.ulid == parent.ulid())
        };
        let is_later = new.sources.len() > old.sources.len() || (is_parent_of(old, new) && !is_parent_of(new, old));
        is_later && old.sources.iter().all(|source| new.has_source(source))
    };
    let is_replaced = |old: &&Arc<RemoteBlock>| {
        let candidates = derived.get(&(old.meta().resolution(), old.sources[0]));
        candidates.is_some_and(|candidates| candidates.iter().any(|new| replaces(new, old)))
    };
    blocks.iter().filter(is_replaced).map(|old| old.ulid()).collect()
}

/// The blocks to read for `range`, by time.
///
/// Levels are taken in order of preference. A block is left out if the levels before it already hold its data, so a
/// late raw block is still read beside a downsampled one.
pub(super) fn choose(blocks: &[&Arc<RemoteBlock>], range: TimeRange, resolution: Resolution) -> Vec<Arc<RemoteBlock>> {
    let chosen = choose_within(blocks, range, resolution);
    let coarsest = chosen.iter().map(|block| block.meta().resolution()).max();
    match coarsest {
        None | Some(0) => chosen,
        // The neighbouring windows may lie in the next block.
        Some(coarsest) => {
            let around = choose_within(blocks, with_neighbours(range, coarsest), resolution);
            let is_needed = |block: &Arc<RemoteBlock>| block.meta().range().overlaps(block.reach(range));
            around.into_iter().filter(is_needed).collect()
        }
    }
}

fn choose_within(blocks: &[&Arc<RemoteBlock>], range: TimeRange, resolution: Resolution) -> Vec<Arc<RemoteBlock>> {
    let level = |block: &RemoteBlock| block.meta().resolution();
    let is_fallback = |block: &RemoteBlock| level(block) > resolution.preferred_ms();
    let usable =
        |block: &&Arc<RemoteBlock>| level(block) <= resolution.max_ms() && block.meta().range().overlaps(range);
    let mut candidates: Vec<_> = blocks.iter().copied().filter(usable).collect();
    candidates.sort_by_key(|block| match is_fallback(block) {
        false => (0, Reverse(level(block))),
        true => (level(block), Reverse(0)),
    });
    let mut chosen: Vec<Arc<RemoteBlock>> = Vec::with_capacity(candidates.len());
    for same_level in candidates.chunk_by(|a, b| level(a) == level(b)) {
        let better = chosen.len();
        for block in same_level {
            let span = block.meta().range();
            let others: Vec<_> = chosen[..better]
                .iter()
                .filter(|other| other.meta().range().overlaps(span) && other.visible == block.visible)
                .collect();
            let has_source = |source: &Ulid| others.iter().any(|other| other.has_source(source));
            // Covering the same time is not enough: a late raw block can outlive the raw data beside it.
            if !(others.iter().any(|other| other.sources == block.sources) || block.sources.iter().all(has_source)) {
                chosen.push(Arc::clone(block));
            }
        }
    }
    chosen.sort_by_key(|block| (block.meta().min_time, block.ulid()));
    chosen
}
