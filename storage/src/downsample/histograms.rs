//! Aggregates native histograms into windows.
//!
//! The format has no place for the raw first and last value of a histogram counter, so a running total would count
//! observations twice at the next chunk. Instead a chunk ends at every reset and every change of the bucket layout,
//! and the counter aggregate is the last raw histogram of each window. Readers then detect resets as in raw data.

use super::window::{Column, MISALIGNED, ends_chunk, read_column, window_end};
use crate::chunk::{
    ChunkError, HistogramChunk,
    aggregate::{self, Aggregate},
};
use model::{
    histogram::{Histogram, ResetHint},
    select::Chunk,
    time::{TimeRange, Timestamp},
};
use std::sync::Arc;

const LAYOUT_CHANGED: ChunkError = ChunkError::Malformed("the sum of a window does not match its bucket layout");

/// The aggregate chunk that is being written.
pub(super) struct HistogramWindows {
    resolution: i64,
    counts: Column,
    /// The encoded sum and counter aggregates of the completed windows.
    written: Option<(HistogramChunk, HistogramChunk)>,
    open: Option<Window>,
}

struct Window {
    end: Timestamp,
    last_at: Timestamp,
    count: f64,
    sum: Histogram,
    last: Arc<Histogram>,
    /// Whether the window starts with the first sample after a counter reset. That sample gets a chunk of its own, for
    /// two reasons: by the end of a full window the counter could exceed its old value and hide the reset, and readers
    /// infer the resolution from a chunk's first timestamps.
    follows_reset: bool,
}

impl HistogramWindows {
    pub(super) fn new(resolution: i64) -> Self {
        Self {
            resolution,
            counts: Column::default(),
            written: None,
            open: None,
        }
    }

    /// Adds the windows of a finer aggregate chunk.
    pub(super) fn add_aggregates(&mut self, chunk: &Chunk, out: &mut Vec<Chunk>) -> Result<(), ChunkError> {
        let counts = read_column(chunk, Aggregate::Count)?.values;
        let sums = read_column(chunk, Aggregate::Sum)?.histograms;
        let counters = read_column(chunk, Aggregate::Counter)?.histograms;
        if counts.len() != sums.len() || counts.len() != counters.len() {
            return Err(MISALIGNED);
        }
        for ((count, sum), counter) in counts.into_iter().zip(sums).zip(counters) {
            self.add(sum.at, count, &sum.histogram, &counter.histogram, out)?;
        }
        Ok(())
    }

    /// Adds `count` histogram samples at time `at`. `sum` is their sum, and `last` is the newest of them.
    pub(super) fn add(
        &mut self,
        at: Timestamp,
        count: f64,
        sum: &Histogram,
        last: &Arc<Histogram>,
        out: &mut Vec<Chunk>,
    ) -> Result<(), ChunkError> {
        let mut is_reset = false;
        if let Some(open) = &self.open {
            is_reset = !is_gauge(last) && last.is_reset_since(&open.last);
            let is_compatible = last.has_layout_of(&open.last) && sum.has_layout_of(&open.sum);
            let is_full = at > open.end && ends_chunk(self.counts.count(), open.last_at, at);
            if is_reset || open.follows_reset || is_full || !is_compatible || is_gauge(last) != is_gauge(&open.last) {
                self.finish_chunk(out)?;
            }
        }
        if let Some(complete) = self.open.take_if(|open| at > open.end) {
            self.write(complete.end, complete, out)?;
        }
        match &mut self.open {
            Some(open) => {
                open.sum.add(sum).map_err(|_| LAYOUT_CHANGED)?;
                (open.last_at, open.count, open.last) = (at, open.count + count, Arc::clone(last));
            }
            None => {
                self.open = Some(Window {
                    end: window_end(at, self.resolution),
                    last_at: at,
                    count,
                    sum: sum.clone(),
                    last: Arc::clone(last),
                    follows_reset: is_reset,
                });
            }
        }
        Ok(())
    }

    fn write(&mut self, at: Timestamp, window: Window, out: &mut Vec<Chunk>) -> Result<(), ChunkError> {
        let mut sum = window.sum;
        (sum.integer, sum.reset_hint) = (false, ResetHint::Gauge);
        let mut counter = Histogram::clone(&window.last);
        counter.integer = false;
        if !is_gauge(&counter) {
            counter.reset_hint = ResetHint::Unknown;
        }
        if let Some((sums, counters)) = &mut self.written {
            if !counters.append(at, &counter) {
                self.seal(out);
            } else if !sums.append(at, &sum) {
                return Err(LAYOUT_CHANGED);
            }
        }
        let begin = |first| HistogramChunk::begin(at, first, None);
        self.written.get_or_insert_with(|| (begin(&sum), begin(&counter)));
        self.counts.push(at, window.count);
        Ok(())
    }

    /// Completes the open chunk, if there is one.
    pub(super) fn finish_chunk(&mut self, out: &mut Vec<Chunk>) -> Result<(), ChunkError> {
        if let Some(open) = self.open.take() {
            self.write(open.last_at, open, out)?;
            self.seal(out);
        }
        Ok(())
    }

    fn seal(&mut self, out: &mut Vec<Chunk>) {
        let Some((sums, counters)) = self.written.take() else {
            return;
        };
        let [sum, counter] = [&sums, &counters].map(|chunk| Some((chunk.encoding(), chunk.data())));
        let parts = [Some(self.counts.part()), sum, None, None, counter];
        out.push(aggregate::encode(
            TimeRange::new(sums.first_at(), sums.last_at()),
            parts,
        ));
        self.counts.clear();
    }
}

fn is_gauge(histogram: &Histogram) -> bool {
    histogram.reset_hint == ResetHint::Gauge
}
