//! Rewrites a local block without its deleted samples, to free space and because the bucket has no tombstones.
//!
//! The new block names the old one as its parent. If a crash leaves both, start-up removes the old one.

use crate::{
    head::out_of_order::merged,
    state::{
        Core,
        local_blocks::{Local, LocalBlock, UPLOADED_AS_HINT},
        new_ulid,
    },
};
use futures::executor::block_on;
use model::{
    metadata::Families,
    select::{Select as _, SelectRequest, SeriesSet as _},
    time::{TimeRange, Timestamp},
};
use std::{collections::BTreeSet, error::Error, path::Path, sync::Arc};
use storage::{
    block::{Block, BlockMeta, BlockParent, BlockWriter, extras::MetadataSet},
    chunk::encode_samples,
    index::{ChunkRef, Scan},
    merge::{FailAlways, MergedSet},
};
use ulid::Ulid;

/// Maximum number of damaged chunks that are logged individually.
const NAMED_MAX: u64 = 100;

/// Replaces `local` with a rewritten block, or removes it if no sample is left. If it is the only copy, damaged parts
/// are omitted, since the block could otherwise never be uploaded.
pub(crate) fn rewrite(core: &Core, local: &LocalBlock) -> Result<(), String> {
    rewrite_with(core, local, None, &Families::default())
}

/// Like [`rewrite`], but adds a compaction hint to the new block, and omits the metadata of `purged`.
pub(super) fn rewrite_with(
    core: &Core,
    local: &LocalBlock,
    hint: Option<String>,
    purged: &Families,
) -> Result<(), String> {
    let failed = |reason| format!("block {}: {reason}", local.ulid);
    let old = local.block.open().map_err(|error| failed(error.to_string()))?;
    let mut meta = successor(old.meta(), new_ulid(core));
    meta.compaction.hints.extend(hint);
    let ulid = meta.ulid;
    let (folder, mut lost) = (core.blocks.folder(), None);
    let written = match write(core, folder, &[&old], meta.clone(), purged) {
        Err(_) if local.state().is_only_copy() && local.block.is_damaged() => {
            let (summary, spans) = report_lost(local, &old).map_err(failed)?;
            // Record the loss before writing the new block, so that a crash cannot hide it.
            if !spans.is_empty() {
                let marked = core.blocks.quarantine.mark_spans_lost(local.ulid, &spans);
                marked.map_err(|error| failed(format!("cannot record its lost samples: {error}")))?;
            }
            lost = Some(summary);
            write(core, folder, &[&old.tolerating_damage()], meta, purged).map_err(|error| failed(error.to_string()))?
        }
        written => written.map_err(|error| failed(error.to_string()))?,
    };
    let block = match written {
        true => Some(core.blocks.open_block(ulid)?.0),
        false => None,
    };
    let replaced = core.blocks.replace(local, block, lost.as_deref());
    replaced.map_err(|error| format!("replace block {}: {error}", local.ulid))
}

/// Replaces `local` with a block that also contains the `deleted` samples. The new block takes the place of the
/// uploaded one in local reads. Returns `false`, and changes nothing, if `local` is damaged.
pub(super) fn refill(core: &Core, local: &LocalBlock, deleted: &Block) -> Result<bool, String> {
    let ulid = new_ulid(core);
    let replace = || -> Result<bool, Box<dyn Error>> {
        if local.verify()?.is_err() {
            return Ok(false);
        }
        let old = local.block.open()?;
        let mut meta = successor(old.meta(), ulid);
        meta.compaction
            .hints
            .push(format!("{UPLOADED_AS_HINT}{}", local.bucket_id()));
        write(core, core.blocks.folder(), &[&old, deleted], meta, &Families::default())?;
        let replaced = core.blocks.replace(local, Some(core.blocks.open_block(ulid)?.0), None);
        for new in core
            .blocks
            .of(&local.tenant, local.range())
            .iter()
            .filter(|new| new.ulid == ulid)
        {
            new.change(|state| state.change_shipped(|shipped| shipped.local = Local::Rewrite));
        }
        replaced.and(core.blocks.save_shipped())?;
        Ok(true)
    };
    replace().map_err(|error| format!("block {}: {error}", local.ulid))
}

/// Returns the metadata for block `ulid`, which replaces `old`.
pub(super) fn successor(old: &BlockMeta, ulid: Ulid) -> BlockMeta {
    let mut meta = BlockMeta::new(ulid, old.min_time, old.max_time);
    meta.thanos.clone_from(&old.thanos);
    meta.compaction.level = old.compaction.level;
    meta.compaction.hints.clone_from(&old.compaction.hints);
    // Keep all ancestors, because a checkpoint may refer to the samples by any of their ids.
    meta.compaction.parents.clone_from(&old.compaction.parents);
    meta.compaction.parents.push(BlockParent::from(old));
    meta
}

/// Writes the samples of `blocks` that are not deleted to a block in `folder`. Returns whether there were any.
pub(super) fn write(
    core: &Core,
    folder: &Path,
    blocks: &[&Block],
    meta: BlockMeta,
    purged: &Families,
) -> Result<bool, Box<dyn Error>> {
    let (mut symbols, mut exemplars, mut metadata) = (BTreeSet::new(), Vec::new(), MetadataSet::default());
    let mut sets = Vec::new();
    for block in blocks {
        symbols.append(&mut block.symbols_in_use()?);
        sets.push(Some(block_on(
            block.select(SelectRequest::new(Vec::new(), TimeRange::ALL)),
        )?));
        let mut found = block_on(block.find_exemplars(&[Vec::new()], TimeRange::ALL))?;
        exemplars.append(&mut found.items);
        found.warnings.extend(block.find_metadata(None, &mut metadata)?);
        found.warnings.iter().for_each(|warning| tracing::error!("{warning}"));
    }
    let mut writer = BlockWriter::create(Arc::clone(&core.env.fs), folder, meta, symbols)?;
    // Drop the exemplars of series that are left without chunks. Such series are not in the new index, and tombstones
    // refer to series in the index, so a later deletion would miss their exemplars.
    let mut orphans = BTreeSet::from_iter(exemplars.iter().map(|series| series.labels.clone()));
    let mut set = MergedSet::new(sets, 0, FailAlways);
    while let Some(batch) = block_on(set.next()) {
        for series in batch? {
            let mut chunks = series.samples.chunks()?;
            if !chunks.is_sorted_by(|a, b| a.max_time < b.min_time) {
                chunks = encode_samples(&merged(&mut chunks)?);
            }
            if !chunks.is_empty() {
                orphans.remove(&series.labels);
            }
            writer.add_series(&series.labels, &chunks)?;
        }
    }
    exemplars.retain(|series| !orphans.contains(&series.labels));
    writer.add_exemplars(exemplars)?;
    let mut metadata = metadata.into_entries();
    metadata.retain(|entry| !purged.contains(&entry.family));
    writer.add_metadata(&metadata)?;
    Ok(writer.finish()?.is_some())
}

/// Logs the damaged parts of a block's only copy. Returns a summary and the time ranges of the lost samples, ignoring
/// deleted ones.
fn report_lost(local: &LocalBlock, old: &Block) -> Result<(String, Vec<(Timestamp, Timestamp)>), String> {
    let (block, tenant) = (local.ulid, &local.tenant);
    let (index, tombstones) = (old.index(), old.tombstones());
    let (mut chunks, mut entries, mut spans) = (0, 0, Vec::new());
    let mut damaged_entry = |error| {
        entries += 1;
        tracing::error!(%block, %tenant, %error, "the entry of a series is damaged, and its samples are lost");
        Ok(())
    };
    let mut scan = Scan::new(index, &[], TimeRange::ALL, false).map_err(|error| error.to_string())?;
    loop {
        let batch = scan.next_batch_of(index, index, 1024, &mut damaged_entry);
        let batch = batch.map_err(|error| error.to_string())?;
        if batch.is_empty() {
            break;
        }
        for series in batch {
            let is_lost = |chunk: &&ChunkRef| !tombstones.cover(series.id, chunk.range()) && old.chunk(chunk).is_err();
            for chunk in series.chunks.iter().filter(is_lost) {
                chunks += 1;
                spans.push((chunk.min_time, chunk.max_time));
                if chunks <= NAMED_MAX {
                    let (from, to) = (chunk.min_time, chunk.max_time);
                    tracing::error!(%block, %tenant, series = %series.labels, from, to, "a chunk is damaged, and its samples are lost");
                }
            }
        }
    }
    if entries > 0 {
        spans = vec![(local.range().min, local.range().max)];
    }
    spans.sort_unstable();
    spans.dedup_by(|next, kept| {
        let overlaps = next.0 <= kept.1;
        if overlaps {
            kept.1 = kept.1.max(next.1);
        }
        overlaps
    });
    let summary = format!(
        "{chunks} chunks and {entries} series are damaged and there is no other copy; the block was rewritten \
         without them"
    );
    Ok((summary, spans))
}
