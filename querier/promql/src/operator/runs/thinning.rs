//! Frees the histograms of a long window that a function does not look at.
//!
//! Most functions use the first and the last two histograms of a window, those next to a reset, and the timestamps of
//! all. Each other sample keeps its times and shares the histogram of the sample before it. The functions then see a
//! counter that pauses, and return the same result.

use super::Reach;
use crate::{operator::column::histogram_samples, plan::Grid, query::SAMPLE_BYTES};
use model::{
    histogram::{Histogram, ResetHint},
    sample::{HistogramSample, SampleBuffer, is_start_timestamp_reset},
    select::WindowUse,
    time::Timestamp,
};
use std::sync::Arc;

/// The number of samples that stay whole on each side of an edge or a discontinuity.
const KEPT: usize = 2;

/// The memory of a float with its times, and of a sample without its histogram, with room for the list to grow.
const ENTRY_BYTES: usize = 32;

/// The state of thinning a growing list of histograms.
pub(super) struct Thinning<'a> {
    reach: &'a Reach,
    grid: Grid,
    /// The first steps whose window does not start, and does not end, before the samples seen last.
    steps: [usize; 2],
    /// The number of samples seen.
    seen: usize,
    /// How many of the last samples continue their predecessor within the same windows.
    continued: usize,
    /// The memory of the distinct histograms among the samples seen.
    histogram_bytes: usize,
}

fn bytes_of(histogram: &Histogram) -> usize {
    histogram_samples(histogram) * SAMPLE_BYTES
}

impl<'a> Thinning<'a> {
    pub(super) fn new(reach: &'a Reach, grid: Grid) -> Self {
        Self {
            reach,
            grid,
            steps: [0; 2],
            seen: 0,
            continued: 0,
            histogram_bytes: 0,
        }
    }

    /// Returns the memory of `buffer`, whose histograms have all been seen.
    pub(super) fn bytes(&self, buffer: &SampleBuffer) -> usize {
        buffer.len() * ENTRY_BYTES + self.histogram_bytes
    }

    /// Thins the `samples` that were appended since the last call.
    pub(super) fn apply(&mut self, samples: &mut [HistogramSample]) {
        for index in std::mem::replace(&mut self.seen, samples.len())..samples.len() {
            self.histogram_bytes += bytes_of(&samples[index].histogram);
            let continues = samples[..=index].last_chunk().is_some_and(|[before, after]| {
                !self.has_edge_between(before.at, after.at) && self.continues(before, after)
            });
            self.continued = if continues { self.continued + 1 } else { 0 };
            if self.continued < 2 * KEPT {
                continue;
            }
            let thinned = index - KEPT;
            // Neither sample may be compared with an earlier histogram than the one that it has followed.
            for sample in &mut samples[thinned..=thinned + 1] {
                if sample.histogram.reset_hint == ResetHint::Unknown {
                    Arc::make_mut(&mut sample.histogram).reset_hint = ResetHint::NotReset;
                }
            }
            if self.continued > 2 * KEPT {
                self.histogram_bytes -= bytes_of(&samples[thinned].histogram);
                samples[thinned].histogram = samples[thinned - 1].histogram.clone();
            }
        }
    }

    /// Returns whether a window has only one of the samples at `before` and `after`.
    fn has_edge_between(&mut self, before: Timestamp, after: Timestamp) -> bool {
        let (
            Reach {
                shift, before: width, ..
            },
            grid,
        ) = (self.reach, self.grid);
        self.steps.iter_mut().zip([*width, 0]).any(|(step, width)| {
            let edge = |step| shift.apply(grid.at(step)).saturating_sub(width);
            while *step < grid.count && edge(*step) < before {
                *step += 1;
            }
            *step < grid.count && edge(*step) < after
        })
    }

    /// Returns whether the function treats the step from one sample to the next like no change at all.
    fn continues(&self, before: &HistogramSample, after: &HistogramSample) -> bool {
        let (old, new) = (&*before.histogram, &*after.histogram);
        let is_steady = match [old, new].map(|histogram| histogram.reset_hint == ResetHint::Gauge) {
            [false, false] => !new.is_reset_since(old),
            [true, true] => self.reach.usage != WindowUse::Counter,
            _ => false,
        };
        is_steady
            && !old.is_stale()
            && !new.is_stale()
            && new.has_layout_of(old)
            && bytes_of(old) == bytes_of(new)
            && !is_start_timestamp_reset((before.at, before.start), (after.at, after.start))
    }
}
