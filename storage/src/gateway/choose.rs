//! Chooses the blocks that a query reads, so that it sees the data of each uploaded block once, at the best resolution.

use super::{
    remote::RemoteBlock,
    resolutions::{candidates, choose_resolutions},
};
use crate::{
    block::{replacement::Rule, revision::is_revision},
    chunk::{aggregate::RESOLUTION_1H, windows::with_neighbours},
};
use model::{select::Resolution, time::TimeRange};
use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
};
use ulid::Ulid;

/// Finds one tenant's blocks whose samples are all in other blocks of the same resolution. These are inputs of a
/// compaction or rewrite, which stay in the bucket for a while, and discarded results whose inputs were restored.
pub(super) fn replaced(blocks: &[Arc<RemoteBlock>]) -> HashSet<Ulid> {
    let is_marked = |block: &RemoteBlock| block.known.deletion_time.is_some();
    // Old blocks have thousands of sources, so look only at those that lie between the first and last of another block.
    let mut firsts = Vec::from_iter(blocks.iter().map(|block| (block.sources()[0], &**block)));
    firsts.sort_by_key(|(source, _)| *source);
    let marked = blocks.iter().filter(|block| is_marked(block));
    let mut unheld = BTreeSet::from_iter(marked.flat_map(|block| uploads(block)));
    for block in blocks.iter().filter(|block| !is_marked(block)) {
        let (resolution, (first, last)) = (block.meta().resolution(), span(block));
        let between = unheld.range((resolution, first)..=(resolution, last));
        for held in Vec::from_iter(between.copied().filter(|(_, source)| block.has_source(source))) {
            unheld.remove(&held);
        }
    }
    let is_given_up = |block: &&Arc<RemoteBlock>| {
        is_marked(block) && uploads(block).next().is_some() && !uploads(block).any(|upload| unheld.contains(&upload))
    };
    let replaces = |new: &RemoteBlock, old: &RemoteBlock| {
        (is_marked(old) || !is_marked(new)) && Rule::Query.replaces(new.ancestry(), old.ancestry())
    };
    let mut replaced = HashSet::from_iter(blocks.iter().filter(is_given_up).map(|block| block.ulid()));
    for new in blocks {
        let (first, last) = span(new);
        let later = &firsts[firsts.partition_point(|(source, _)| *source < first)..];
        let between = later.iter().take_while(|(source, _)| *source <= last);
        replaced.extend(between.filter(|(_, old)| replaces(new, old)).map(|(_, old)| old.ulid()));
    }
    replaced
}

/// The first and the last source of a block.
fn span(block: &RemoteBlock) -> (Ulid, Ulid) {
    let sources = block.sources();
    (sources[0], sources[sources.len() - 1])
}

/// The sources of a block that are not revisions, each with the block's resolution.
fn uploads(block: &RemoteBlock) -> impl Iterator<Item = (i64, Ulid)> {
    let uploads = block.sources().iter().filter(|source| !is_revision(source));
    uploads.map(|source| (block.meta().resolution(), *source))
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
    let lineage = Vec::from_iter(blocks.iter().map(|block| block.lineage()));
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
    let lineage = Vec::from_iter(blocks.iter().map(|block| block.lineage()));
    let near = candidates(&lineage, with_neighbours(range, RESOLUTION_1H), resolution);
    near.into_iter().map(|index| Arc::clone(blocks[index])).collect()
}
