//! The start timestamps of open chunks. They are stored in a separate map, so a series without start timestamps uses no
//! memory for them. A sealed chunk keeps its start timestamps in its trailer.

use super::Shard;
use crate::head::{
    chunk::FLAG_STARTS,
    out_of_order::{OooValue, Plain},
};
use model::{
    histogram::Histogram,
    sample::SampleBuffer,
    time::{TimeRange, Timestamp},
};
use storage::chunk::{self, StartRuns};

impl Shard {
    /// Appends a sample that is newer than the series' newest sample. Returns whether it started a chunk.
    pub(crate) fn append(&mut self, row: usize, at: Timestamp, value: &OooValue) -> bool {
        match value.plain() {
            Plain::Float(bits) => self.append_started_float(row, at, bits, value.start()),
            Plain::Histogram(histogram) => self.append_started_histogram(row, at, histogram, value.start()),
        }
    }

    /// Like [`Self::append_float`], with a start timestamp (0 for none).
    pub(crate) fn append_started_float(&mut self, row: usize, at: Timestamp, bits: u64, start: Timestamp) -> bool {
        let hot = &mut self.hot[row];
        let previous = hot.last_at;
        let begins = hot.flags & !FLAG_STARTS != 0 || hot.open_count() == 0 || hot.must_cut(at);
        if begins {
            self.begin_chunk(row, at, bits);
        } else {
            hot.append(&mut self.blocks, at, bits);
        }
        self.note_start(row, self.hot[row].open_count() - 1, (previous, at), start);
        begins
    }

    /// Records the start timestamp of the sample that was just appended to the open chunk at `index`.
    #[inline]
    pub(super) fn note_start(&mut self, row: usize, index: u16, times: (Timestamp, Timestamp), start: Timestamp) {
        let hot = &mut self.hot[row];
        if start != 0 || hot.flags & FLAG_STARTS != 0 {
            hot.flags |= FLAG_STARTS;
            self.starts.entry(row).or_default().push(index, times, start);
        }
    }

    /// Takes the start timestamps of the open chunk, which is about to end.
    #[inline]
    pub(super) fn take_starts(&mut self, row: usize) -> Option<StartRuns> {
        let hot = &mut self.hot[row];
        if hot.flags & FLAG_STARTS == 0 {
            return None;
        }
        hot.flags &= !FLAG_STARTS;
        self.starts.remove(&row)
    }

    /// Restores the start timestamps of an open histogram chunk that was resumed from `data`.
    pub(super) fn restore_starts(&mut self, row: usize, encoding: u8, data: &[u8]) {
        let mut samples = SampleBuffer::default();
        if chunk::has_trailer(data) && chunk::decode(encoding, data, TimeRange::ALL, &mut samples).is_ok() {
            let runs = StartRuns::of(samples.histograms.iter().map(|sample| (sample.at, sample.start)));
            self.hot[row].flags |= FLAG_STARTS;
            self.starts.insert(row, runs);
        }
    }

    /// Like [`Self::append_started_histogram`], without a start timestamp.
    pub(crate) fn append_histogram(&mut self, row: usize, at: Timestamp, histogram: &Histogram) -> bool {
        self.append_started_histogram(row, at, histogram, 0)
    }

    pub(super) fn starts_memory(&self) -> usize {
        let runs = self.starts.values().map(StartRuns::memory);
        self.starts.capacity() * size_of::<(usize, StartRuns)>() + runs.sum::<usize>()
    }
}
