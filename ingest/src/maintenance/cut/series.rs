//! The series of a window on their way from the head into a block.
//!
//! A block has them in the order of labels, in which neighbours lie far apart in memory, and waiting for memory is most of what a series
//! costs. So the chunks of some thousand series are taken together in the order of their places, where chunks that were completed
//! one after the other lie side by side, and then written in the order of labels.

use crate::{
    head::{
        late::merged,
        shard::{FETCHED, Shard, place, shard_of},
    },
    lock::Mutex,
    maintenance::symbol_order::{Chosen, Ranks, Sorted},
    state::Core,
};
use model::{cpu::prefetch::prefetch, select::Chunk, time::block_start};
use std::{ops::Range, path::Path, sync::Arc};
use storage::{
    block::{BlockMeta, BlockWriteError, BlockWriter, SummedChunk},
    chunk,
};

/// Series whose chunks are taken together: with four chunks each they fit into the cache of a core.
const STEP: usize = 1024;

/// About so many chunks of a series are decoded together.
const MERGED_CHUNKS: usize = 256;

/// Writes the chunks of `chosen` that bear `mark` into a block in `folder`, which is yet to be finished.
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
    let (shards, mut taken) = (core.head.shards(), Taken::default());
    ranks.visit(&core.head, chosen, |series| {
        for begin in (0..series.len()).step_by(STEP) {
            let step = begin..series.len().min(begin + STEP);
            taken.take(&shards, series, step.clone(), mark);
            for (index, chunks) in step.clone().zip(&taken.series) {
                if (index - begin) % FETCHED == 0 {
                    series.prefetch(index..step.end.min(index + FETCHED));
                    taken.prefetch(index - begin);
                }
                write_one(
                    &mut writer,
                    series.labels(index),
                    &taken.chunks[chunks.range()],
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
    // What came late goes between what came in order; chunks of a block do not overlap.
    let mut chunks: Vec<Chunk> = chunks.iter().map(|summed| summed.chunk.clone()).collect();
    chunks.sort_by_key(|chunk| chunk.min_time);
    let (mut rest, mut encoded) = (&mut chunks[..], Vec::new());
    while !rest.is_empty() {
        // Chunks of different windows never overlap, so a long backfill is decoded a few windows at a time.
        let last = block_start(rest[rest.len().min(MERGED_CHUNKS) - 1].min_time);
        let (part, behind) = rest.split_at_mut(rest.partition_point(|chunk| block_start(chunk.min_time) <= last));
        let samples = merged(part).map_err(|error| writer.unreadable(labels, error))?;
        encoded.extend(chunk::encode_samples(&samples).into_iter().map(SummedChunk::of));
        rest = behind;
    }
    writer.add_numbered_series(labels, &encoded)
}

/// Chunks taken out of the head. Its memory is used again.
#[derive(Default)]
struct Taken {
    chunks: Vec<SummedChunk>,
    /// Which of them each series has, in the order of labels.
    series: Vec<SeriesChunks>,
    /// Slot and position in `series`, by slot.
    by_slot: Vec<(u32, u32)>,
}

#[derive(Debug, Clone, Copy, Default)]
struct SeriesChunks {
    begin: u32,
    end: u32,
    /// Whether there are late samples among them.
    mixed: bool,
}

impl SeriesChunks {
    fn range(&self) -> Range<usize> {
        self.begin as usize..self.end as usize
    }
}

impl Taken {
    /// Takes the marked chunks of the series in `step`.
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
            let shard = shard.lock_behind();
            for near in run.chunks(FETCHED) {
                shard.prefetch_sealed(near.iter().map(|(slot, _)| place(*slot)));
                for &(slot, position) in near {
                    let begin = chunks.len() as u32;
                    let mixed = shard.marked_chunks(place(slot), mark, chunks);
                    found[position as usize] = SeriesChunks {
                        begin,
                        end: chunks.len() as u32,
                        mixed,
                    };
                }
            }
        }
    }

    /// Has the chunks of some series fetched, those from `position` on, which are written next.
    fn prefetch(&self, position: usize) {
        let near = self.series[position..].iter().take(FETCHED);
        let chunks = near.flat_map(|series| &self.chunks[series.range()]);
        chunks.for_each(|summed| prefetch(&*summed.chunk.data));
    }
}
