//! The additions to a merge for a repair or a restore: damaged data is left out and counted, and copies only fill
//! holes.

use super::{input::LocalBlock, series::Part};
use crate::{
    bucket::remove_intervals,
    chunk::{
        ChunkError,
        aggregate::{Aggregate, ENCODING_AGGREGATE},
        decode, sample_count, windows,
    },
};
use model::{
    sample::SampleBuffer,
    select::Chunk,
    time::{TimeRange, Timestamp},
};
use std::{
    collections::{BTreeMap, HashSet},
    path::PathBuf,
};

/// The state of a merge that tolerates damage.
#[derive(Default)]
pub(super) struct Mending {
    /// The inputs from this one on add only samples at times for which the earlier ones have none.
    pub(super) first_fill: usize,
    /// The number of samples or windows that they have added.
    pub(super) added: u64,
    /// The time span of the unreadable data, by the directory of its input.
    pub(super) dropped: BTreeMap<PathBuf, TimeRange>,
    /// Whether a whole series was dropped, or a dropped chunk's first or last sample is in no other input.
    pub(super) has_holes: bool,
    /// The number of samples that are readable in the first input, plus those that other inputs supply for its dropped
    /// chunks.
    pub(super) accounted: u64,
    /// The dropped chunks of the current series.
    gaps: Vec<TimeRange>,
}

impl Mending {
    /// Notes that a `chunk` of the current series is unreadable, or else an unknown part of the block.
    pub(super) fn note_damage(&mut self, block: &LocalBlock, chunk: Option<TimeRange>) {
        let range = chunk.unwrap_or(block.meta.range());
        let span = self.dropped.entry(block.dir.clone()).or_insert(range);
        *span = TimeRange::new(span.min.min(range.min), span.max.max(range.max));
        self.has_holes |= chunk.is_none();
        self.gaps.extend(chunk);
    }

    /// Reduces the filling parts of a series to the samples or windows that the others lack.
    pub(super) fn fill(&mut self, parts: &mut Vec<Part>, resolution: i64) -> Result<(), ChunkError> {
        let (own, mut fills): (Vec<_>, Vec<_>) = parts.iter_mut().partition(|part| part.input < self.first_fill);
        for chunk in own.iter().filter(|part| part.input == 0).flat_map(|part| &part.chunks) {
            self.accounted += sample_count(chunk.encoding, &chunk.data).map_or(0, u64::from);
        }
        if fills.is_empty() && self.gaps.is_empty() {
            return Ok(());
        }
        let slot = |at: &Timestamp| at.div_euclid(resolution.max(1));
        let (mut held, mut added) = (HashSet::new(), HashSet::new());
        for chunk in own.iter().flat_map(|part| &part.chunks) {
            held.extend(times(chunk)?.iter().map(slot));
        }
        let is_held = |at: &Timestamp| held.contains(&slot(at));
        for gap in self.gaps.drain(..) {
            let slots = slot(&gap.min)..=slot(&gap.max);
            self.has_holes |= !(is_held(&gap.min) && is_held(&gap.max));
            if !self.has_holes {
                self.accounted += held.iter().filter(|at| slots.contains(*at)).count() as u64;
            }
        }
        for part in &mut fills {
            for chunk in std::mem::take(&mut part.chunks) {
                let times = times(&chunk)?;
                if times.iter().all(is_held) {
                    continue;
                }
                added.extend(times.iter().filter(|at| !is_held(at)).map(slot));
                let runs = times
                    .chunk_by(|a, b| is_held(a) == is_held(b))
                    .filter(|run| is_held(&run[0]));
                let runs = Vec::from_iter(runs.map(|run| TimeRange::new(run[0], run[run.len() - 1])));
                remove_intervals(chunk, &runs, &mut part.chunks)?;
            }
        }
        self.added += added.len() as u64;
        parts.retain(|part| !part.chunks.is_empty());
        Ok(())
    }
}

/// The timestamps of a chunk's samples or windows, ascending.
fn times(chunk: &Chunk) -> Result<Vec<Timestamp>, ChunkError> {
    if chunk.encoding == ENCODING_AGGREGATE {
        return Ok(windows::times(chunk, Aggregate::Count).collect());
    }
    let mut samples = SampleBuffer::default();
    decode(chunk.encoding, &chunk.data, TimeRange::ALL, &mut samples)?;
    samples
        .timestamps
        .extend(samples.histograms.iter().map(|sample| sample.at));
    Ok(samples.timestamps)
}
