//! Chooses the blocks that a query reads, so that it sees the data of each uploaded block once, at the best resolution.

use super::{
    remote::RemoteBlock,
    resolutions::{candidates, choose_resolutions},
};
use crate::{
    block::revision::is_revision,
    chunk::{aggregate::RESOLUTION_1H, windows::with_neighbours},
};
use model::{select::Resolution, time::TimeRange};
use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};
use ulid::Ulid;

/// Finds one tenant's blocks whose samples are all in other blocks of the same resolution. These are inputs of a
/// compaction or rewrite, which stay in the bucket for a while, and discarded results whose inputs were restored.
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
    let is_marked = |block: &RemoteBlock| block.known.deletion_time.is_some();
    let mut unmarked = HashSet::new();
    if blocks.iter().any(|block| is_marked(block)) {
        for block in blocks.iter().filter(|block| !is_marked(block)) {
            unmarked.extend(block.sources.iter().map(|source| (block.meta().resolution(), *source)));
        }
    }
    let is_given_up = |block: &RemoteBlock| {
        let mut uploads = block.sources.iter().filter(|source| !is_revision(source)).peekable();
        let is_held = |source: &Ulid| unmarked.contains(&(block.meta().resolution(), *source));
        is_marked(block) && uploads.peek().is_some() && uploads.all(is_held)
    };
    let replaces = |new: &RemoteBlock, old: &RemoteBlock| {
        let is_parent_of = |parent: &RemoteBlock, child: &RemoteBlock| {
            let mut parents = child.meta().compaction.parents.iter();
            parents.any(|listed| listed.ulid == parent.ulid())
        };
        let is_later = new.sources.len() > old.sources.len() || (is_parent_of(old, new) && !is_parent_of(new, old));
        is_later && (is_marked(old) || !is_marked(new)) && old.sources.iter().all(|source| new.has_source(source))
    };
    let is_replaced = |old: &&Arc<RemoteBlock>| {
        let candidates = derived.get(&(old.meta().resolution(), old.sources[0]));
        is_given_up(old) || candidates.is_some_and(|candidates| candidates.iter().any(|new| replaces(new, old)))
    };
    blocks.iter().filter(is_replaced).map(|old| old.ulid()).collect()
}

/// The blocks that a query reads, sorted by start time.
#[derive(Default)]
pub(super) struct Chosen {
    pub(super) blocks: Vec<Arc<RemoteBlock>>,
    /// For each block that is only partly read, the time ranges to skip because another resolution supplies them.
    pub(super) skipped: HashMap<Ulid, Vec<TimeRange>>,
}

/// Returns the blocks in or near `range`, plus any that overlap those and so may hold the same samples. Blocks in
/// `replaced` are left out.
pub(super) fn around<'a>(
    blocks: &'a [Arc<RemoteBlock>],
    replaced: &HashSet<Ulid>,
    range: TimeRange,
) -> Vec<&'a Arc<RemoteBlock>> {
    let near = with_neighbours(range, RESOLUTION_1H);
    let spans = blocks.iter().map(|block| block.meta().range());
    let reach = spans.filter(|span| span.overlaps(near)).fold(near, |reach, span| {
        TimeRange::new(reach.min.min(span.min), reach.max.max(span.max))
    });
    let is_current =
        |block: &&Arc<RemoteBlock>| block.meta().range().overlaps(reach) && !replaced.contains(&block.ulid());
    blocks.iter().filter(is_current).collect()
}

/// Chooses which of `blocks` to read. Used when the request does not come with a querier's choice of blocks.
pub(super) fn choose(blocks: &[&Arc<RemoteBlock>], range: TimeRange, resolution: Resolution) -> Chosen {
    let mut chosen = Chosen::default();
    let lineage = Vec::from_iter(blocks.iter().map(|block| &block.lineage));
    for choice in choose_resolutions(&lineage, range, resolution) {
        let block = blocks[choice.index];
        chosen.blocks.push(Arc::clone(block));
        if !choice.skipped.is_empty() {
            chosen.skipped.insert(block.ulid(), choice.skipped);
        }
    }
    chosen.blocks.sort_by_key(|block| (block.meta().min_time, block.ulid()));
    chosen
}

/// Returns those of `blocks` that a querier could use for `range`. The querier makes the final choice, based on what
/// its other endpoints have.
pub(super) fn offer(blocks: &[&Arc<RemoteBlock>], range: TimeRange, resolution: Resolution) -> Vec<Arc<RemoteBlock>> {
    let lineage = Vec::from_iter(blocks.iter().map(|block| &block.lineage));
    let near = candidates(&lineage, with_neighbours(range, RESOLUTION_1H), resolution);
    near.into_iter().map(|index| Arc::clone(blocks[index])).collect()
}
