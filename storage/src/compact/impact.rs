//! Computes the data that a filter would remove from a block, for dry runs.

use super::{
    build::Relabel,
    error::CompactError,
    input::{Filter, Input, LocalBlock},
};
use crate::{
    block::BlockInfo,
    bucket::remove_intervals,
    chunk::{ChunkError, aggregate::ENCODING_AGGREGATE, decode, sample_count},
};
use model::{
    env::Fs,
    label::Labels,
    sample::SampleBuffer,
    select::Chunk,
    time::{TimeRange, Timestamp},
};
use std::fmt;

/// Number of series read before the files are remapped, which bounds resident memory.
const BATCH_SERIES: usize = 256;

/// The samples that an operation removes. In a downsampled block they are windows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Impact {
    /// Series that lose samples.
    pub series: u64,
    /// Samples removed.
    pub samples: u64,
    /// A time range that contains all removed samples.
    pub range: Option<TimeRange>,
    /// Series whose labels change.
    pub relabelled: u64,
}

impl Impact {
    /// Returns the impact of removing the whole block.
    pub(super) fn of_block(meta: &BlockInfo) -> Self {
        Self {
            series: meta.stats.num_series,
            samples: meta.stats.num_samples,
            range: Some(meta.range()),
            relabelled: 0,
        }
    }

    /// Adds the impact on another block. Blocks share series, so the larger series count is kept instead of the sum.
    pub(super) fn absorb(&mut self, other: &Self) {
        self.series = self.series.max(other.series);
        other
            .range
            .into_iter()
            .for_each(|range| self.extend(other.samples, range));
    }

    fn extend(&mut self, samples: u64, range: TimeRange) {
        self.samples = self.samples.saturating_add(samples);
        let known = self.range.unwrap_or(range);
        self.range = Some(TimeRange::new(known.min.min(range.min), known.max.max(range.max)));
    }

    /// Adds to this impact the samples of `chunk` that lie in the `removed` intervals.
    fn add(&mut self, chunk: Chunk, removed: &[TimeRange]) -> Result<(), ChunkError> {
        let span = TimeRange::new(chunk.min_time, chunk.max_time);
        let count = |chunk: &Chunk| sample_count(chunk.encoding, &chunk.data).map(u64::from);
        for interval in removed.iter().filter(|interval| interval.overlaps(span)) {
            let part = TimeRange::new(interval.min.max(span.min), interval.max.min(span.max));
            if part == span {
                self.extend(count(&chunk)?, span);
            } else if chunk.encoding == ENCODING_AGGREGATE {
                let mut kept = Vec::new();
                remove_intervals(chunk.clone(), &[part], &mut kept)?;
                let lost = count(&chunk)?.saturating_sub(kept.iter().map(count).sum::<Result<u64, _>>()?);
                if lost > 0 {
                    self.extend(lost, part);
                }
            } else {
                let mut samples = SampleBuffer::default();
                decode(chunk.encoding, &chunk.data, part, &mut samples)?;
                let times = samples
                    .histograms
                    .iter()
                    .map(|sample| sample.at)
                    .chain(samples.timestamps.iter().copied());
                times
                    .filter(|at| part.contains(*at))
                    .for_each(|at| self.extend(1, TimeRange::new(at, at)));
            }
        }
        Ok(())
    }
}

impl fmt::Display for Impact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} samples of {} series", self.samples, self.series)?;
        match self.range {
            Some(range) => write!(f, " from {} to {}", shown(range.min), shown(range.max)),
            None => Ok(()),
        }
    }
}

pub(super) fn shown(at: Timestamp) -> String {
    jiff::Timestamp::from_millisecond(at).map_or_else(|_| at.to_string(), |at| at.to_string())
}

/// The changes applied to each series of a block, in field order: a filter, relabelling, and a second filter.
#[derive(Clone, Default)]
pub(super) struct Edit {
    pub(super) before: Filter,
    pub(super) relabel: Option<Relabel>,
    /// A filter that is applied after relabelling.
    pub(super) after: Filter,
}

impl Edit {
    /// Returns the labels that a series has after the edit, and the time ranges that the edit deletes from it.
    pub(super) fn apply(&self, labels: &Labels) -> (Labels, Vec<TimeRange>) {
        let new = match &self.relabel {
            Some(relabel) => relabel(labels).filter(|labels| !labels.is_empty()),
            None => Some(labels.clone()),
        };
        let Some(new) = new else {
            return (labels.clone(), vec![TimeRange::ALL]);
        };
        let mut removed = self.before.intervals(labels);
        for interval in self.after.intervals(&new) {
            crate::block::add_interval(&mut removed, interval);
        }
        (new, removed)
    }

    /// Computes what the edit removes from `block`, by reading the affected chunks.
    pub(super) fn impact(&self, fs: &dyn Fs, block: &LocalBlock) -> Result<Impact, CompactError> {
        let (input, mut impact) = (Input::open(fs, block)?, Impact::default());
        for ids in input.series_ids()?.chunks(BATCH_SERIES) {
            let entries = input.map_entries()?;
            let mut view = input.view(&entries);
            for id in ids {
                let (labels, chunks) = view.series(*id)?;
                let ((new, removed), before) = (self.apply(&labels), impact.samples);
                for reference in chunks
                    .iter()
                    .filter(|chunk| removed.iter().any(|range| range.overlaps(chunk.range())))
                {
                    impact
                        .add(view.chunk(*id, reference)?, &removed)
                        .map_err(|error| input.damaged(error))?;
                }
                impact.series += u64::from(impact.samples > before);
                impact.relabelled += u64::from(new != labels && removed != [TimeRange::ALL]);
            }
        }
        Ok(impact)
    }

    /// Finds a series from which this edit and `other` remove different intervals. Reads only the index.
    pub(super) fn difference(
        &self,
        other: &Self,
        fs: &dyn Fs,
        block: &LocalBlock,
    ) -> Result<Option<Labels>, CompactError> {
        let input = Input::open(fs, block)?;
        for ids in input.series_ids()?.chunks(BATCH_SERIES) {
            let entries = input.map_entries()?;
            let view = input.view(&entries);
            for id in ids {
                let (labels, _) = view.series(*id)?;
                if self.apply(&labels).1 != other.apply(&labels).1 {
                    return Ok(Some(labels));
                }
            }
        }
        Ok(None)
    }
}
