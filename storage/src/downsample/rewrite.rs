//! Writes [resolved](super::overlap) windows as chunks that do not overlap.

use super::{
    counter::Spacing,
    floats::FloatWindows,
    histograms::HistogramWindows,
    overlap::Resolved,
    part::{Piece, Projection, Window},
    window::MISSING,
};
use crate::chunk::{ChunkError, windows::window_of};
use model::{sample::SampleBuffer, select::Chunk, time::TimeRange};
use std::collections::{BTreeMap, btree_map::Entry};

impl Resolved {
    /// Encodes the resolved windows as chunks in time order. An input chunk is reused if none of its windows was
    /// changed or removed and all data comes from one HA replica.
    pub(crate) fn to_chunks(&self, resolution: i64) -> Result<Vec<Chunk>, ChunkError> {
        let replica = |piece: &Piece| piece.chunk.map(|chunk| self.all.chunks[chunk].replica);
        // The counters of two HA replicas must be joined even if their chunks do not overlap.
        let is_one_replica = self
            .pieces
            .windows(2)
            .all(|pair| replica(&pair[0]) == replica(&pair[1]));
        let is_kept = |piece: &Piece| is_one_replica && self.is_untouched(piece);
        let mut out = Vec::new();
        for pieces in self.pieces.chunk_by(|a, b| !is_kept(a) && !is_kept(b)) {
            match pieces[0].chunk.filter(|_| is_kept(&pieces[0])) {
                Some(chunk) => out.push(self.all.chunks[chunk].chunk.clone()),
                None => self.rewrite(pieces, resolution, &mut out)?,
            }
        }
        self.note.attach(&mut out);
        Ok(out)
    }

    fn rewrite(&self, pieces: &[Piece], resolution: i64, out: &mut Vec<Chunk>) -> Result<(), ChunkError> {
        let last = pieces[pieces.len() - 1];
        let (span, mut counter) = (
            TimeRange::new(pieces[0].span.min, last.span.max),
            SampleBuffer::default(),
        );
        let how = (Projection::Counter, Spacing::Stored);
        self.read(how, &SampleBuffer::default(), span, &mut counter)?;
        let (mut decoded, mut windows) = (BTreeMap::new(), Vec::<Window>::new());
        for (piece, chunk) in pieces.iter().filter_map(|piece| Some((piece, piece.chunk?))) {
            let stored = match decoded.entry(chunk) {
                Entry::Vacant(slot) => slot.insert(self.all.chunks[chunk].windows()?),
                Entry::Occupied(slot) => slot.into_mut(),
            };
            windows.extend(self.windows(piece, stored));
        }
        let (mut floats, mut histograms) = (FloatWindows::new(resolution), HistogramWindows::new(resolution));
        let (mut next, mut previous) = (0, None);
        for window in &windows {
            let at = window.span.max;
            // End the chunk where the series has a gap, because only a chunk's last window records the time of its last
            // sample.
            let pauses = |previous: i64| {
                let end = window_of(previous, resolution).max;
                previous < end && window_of(at, resolution).min > end.saturating_add(1)
            };
            if previous.replace(at).is_some_and(pauses) {
                floats.finish_chunk(out);
                histograms.finish_chunk(out)?;
            }
            if let Some(sum) = &window.histogram {
                let last = counter.histograms.partition_point(|sample| sample.at <= at);
                let last = counter.histograms[..last].last().ok_or(MISSING)?;
                floats.finish_chunk(out);
                histograms.add(at, window.count, sum, &last.histogram, out)?;
                continue;
            }
            let end = counter.timestamps.partition_point(|time| *time <= at);
            let first = match (counter.timestamps.get(next), counter.values.get(next)) {
                (Some(time), Some(value)) if *time < at => (*time, *value),
                (_, value) => (window.span.min, value.copied().unwrap_or(window.max)),
            };
            histograms.finish_chunk(out)?;
            let aggregates = [window.count, window.sum, window.min, window.max];
            floats.add_window(at, aggregates, first, &counter.values[next..end], out);
            next = end;
        }
        // Store the last raw counter value, because readers compare it with the next chunk's first value to detect a
        // reset.
        let last_raw = last.chunk.map(|chunk| self.all.chunks[chunk].last_raw(last.span.max));
        if let Some(value) = last_raw.transpose()?.flatten() {
            floats.set_last_raw(value);
        }
        floats.finish_chunk(out);
        histograms.finish_chunk(out)
    }
}
