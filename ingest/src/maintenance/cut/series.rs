//! Copies the series of a window from the head into a block.
//!
//! A block stores series in label order, in which neighbours are far apart in memory, and cache misses dominate the
//! cost. The chunks of about a thousand series are therefore collected in slot order, where chunks sealed in succession
//! are adjacent, and then written in label order.

use crate::{
    head::{
        out_of_order::merged,
        shard::{PREFETCH_SERIES, Shard, row_of, shard_of},
    },
    lock::Mutex,
    maintenance::symbol_order::{Chosen, Ranks, Sorted},
    state::Core,
};
use model::{cpu::prefetch::prefetch_all, select::Chunk, time::block_start};
use std::{ops::Range, path::Path, sync::Arc};
use storage::{
    block::{BlockMeta, BlockWriteError, BlockWriter, SummedChunk},
    chunk,
};

/// Series whose chunks are collected at once. At four chunks each, they fit a core's cache.
const STEP: usize = 1024;

/// How much of a chunk is prefetched. The CPU's hardware prefetcher handles the rest of a longer copy.
const PREFETCH_BYTES: usize = 256;

/// The approximate number of chunks of a series that are decoded together.
const MERGED_CHUNKS: usize = 256;

/// Writes the chunks of `chosen` that are marked with `mark` to an unfinished block in `folder`.
pub(super) fn write_series(
    core: &Core,
    folder: &Path,
    meta: BlockMeta,
    ranks: &Ranks,
    chosen: &mut Chosen,
    mark: u32,
) -> Result<BlockWriter, BlockWriteError> {
    let fs = Arc::clone(&core.env.fs);
    let mut writer = BlockWriter::create(fs, folder, meta, ranks.texts(chosen))?;
    writer.expect(chosen.len(), chosen.labels);
    let (shards, mut collected) = (core.head.shards(), Collected::default());
    ranks.visit(&core.head, chosen, |series| {
        for begin in (0..series.len()).step_by(STEP) {
            let step = begin..series.len().min(begin + STEP);
            collected.take(&shards, series, step.clone(), mark);
            for (index, chunks) in step.clone().zip(&collected.series) {
                if (index - begin) % PREFETCH_SERIES == 0 {
                    series.prefetch(index..step.end.min(index + PREFETCH_SERIES));
                    collected.prefetch(index - begin);
                }
                write_one(
                    &mut writer,
                    series.labels(index),
                    &collected.chunks[chunks.range()],
                    chunks.mixed,
                )?;
            }
        }
        Ok(())
    })?;
    Ok(writer)
}

fn write_one(
    writer: &mut BlockWriter,
    labels: &[(u32, u32)],
    chunks: &[SummedChunk],
    mixed: bool,
) -> Result<(), BlockWriteError> {
    if !mixed {
        return writer.add_numbered_series(labels, chunks);
    }
    // Merge out-of-order with in-order samples, because a block's chunks must not overlap.
    let mut chunks: Vec<Chunk> = chunks.iter().map(|summed| summed.chunk.clone()).collect();
    chunks.sort_by_key(|chunk| chunk.min_time);
    let (mut rest, mut encoded) = (&mut chunks[..], Vec::new());
    while !rest.is_empty() {
        // Chunks of different windows never overlap, so a long backfill is decoded a few windows at a time.
        let last = block_start(rest[rest.len().min(MERGED_CHUNKS) - 1].min_time);
        let (part, tail) = rest.split_at_mut(rest.partition_point(|chunk| block_start(chunk.min_time) <= last));
        let samples = merged(part).map_err(|error| writer.unreadable(labels, error))?;
        encoded.extend(chunk::encode_samples(&samples).into_iter().map(SummedChunk::of));
        rest = tail;
    }
    writer.add_numbered_series(labels, &encoded)
}

/// Reusable buffers for chunks collected from the head.
#[derive(Default)]
struct Collected {
    chunks: Vec<SummedChunk>,
    /// For each series, in label order, the index range of its entries in `chunks`.
    series: Vec<SeriesChunks>,
    /// Pairs of slot and position in `series`, sorted by slot.
    by_slot: Vec<(u32, u32)>,
}

#[derive(Debug, Clone, Copy, Default)]
struct SeriesChunks {
    begin: u32,
    end: u32,
    /// Whether the range includes out-of-order chunks.
    mixed: bool,
}

impl SeriesChunks {
    fn range(&self) -> Range<usize> {
        self.begin as usize..self.end as usize
    }
}

impl Collected {
    /// Collects the marked chunks of the series in `step`.
    fn take(&mut self, shards: &[Arc<Mutex<Shard>>], series: &Sorted<'_>, step: Range<usize>, mark: u32) {
        let Self {
            chunks,
            series: found,
            by_slot,
        } = self;
        chunks.clear();
        found.clear();
        found.resize(step.len(), SeriesChunks::default());
        by_slot.clear();
        by_slot.extend(step.zip(0..).map(|(index, position)| (series.slot(index), position)));
        by_slot.sort_unstable();
        for run in by_slot.chunk_by(|a, b| shard_of(a.0) == shard_of(b.0)) {
            let Some(shard) = shards.get(shard_of(run[0].0)) else {
                continue;
            };
            let shard = shard.lock_fair();
            for group in run.chunks(PREFETCH_SERIES) {
                shard.prefetch_sealed(group.iter().map(|(slot, _)| row_of(*slot)));
                for &(slot, position) in group {
                    let begin = chunks.len() as u32;
                    let mixed = shard.marked_chunks(row_of(slot), mark, chunks);
                    found[position as usize] = SeriesChunks {
                        begin,
                        end: chunks.len() as u32,
                        mixed,
                    };
                }
            }
        }
    }

    /// Prefetches the chunks of the next series to be written, starting at `position`.
    fn prefetch(&self, position: usize) {
        let group = self.series[position..].iter().take(PREFETCH_SERIES);
        let chunks = group.flat_map(|series| &self.chunks[series.range()]);
        chunks.for_each(|summed| prefetch_all(&summed.chunk.data[..summed.chunk.data.len().min(PREFETCH_BYTES)]));
    }
}
