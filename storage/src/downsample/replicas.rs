//! Reads a downsampled counter from several HA replicas.

use super::{
    counter::Spacing,
    overlap::Resolved,
    part::{AggregateChunk, Piece, Projection, Window},
    substitutes::{COUNT_TOLERANCE, usual_count},
};
use crate::{
    chunk::{ChunkError, aggregate::RESOLUTION_5M, decode},
    merge::{Conflict, read_merged},
    replicas::{MARGIN_MS, Run, merge_downsampled},
};
use model::{sample::SampleBuffer, select::Chunk, time::TimeRange};

impl Resolved {
    fn raw_of(&self, replica: usize, range: TimeRange) -> Result<SampleBuffer, ChunkError> {
        let chunks = self.all.raw_chunks[replica].iter();
        let chunks = chunks.filter(|chunk| range.overlaps(TimeRange::new(chunk.min_time, chunk.max_time)));
        let (read, mut samples) = (
            |chunk: &Chunk, out: &mut _| decode(chunk.encoding, &chunk.data, range, out),
            SampleBuffer::default(),
        );
        read_merged(chunks, read, Conflict::Majority, &mut samples).map(|()| samples)
    }

    /// Returns whether the replica changes, or a counter is shifted, where two of `pieces` meet.
    pub(super) fn switches(&self, pieces: &[Piece], raw: &SampleBuffer) -> Result<bool, ChunkError> {
        let mut replicas = pieces
            .iter()
            .filter_map(|piece| Some(self.all.chunks[piece.chunk?].replica));
        let Some(replica) = replicas.next().filter(|_| self.all.raw_chunks.len() > 1) else {
            return Ok(false);
        };
        for (index, piece) in pieces.iter().enumerate().filter(|(_, piece)| piece.chunk.is_none()) {
            let Some(span) = raw.span_within(piece.span) else {
                continue;
            };
            let ends = [(span.min, index > 0), (span.max, index + 1 < pieces.len())];
            for (at, _) in ends.into_iter().filter(|(_, meets_windows)| *meets_windows) {
                let at = TimeRange::new(at, at);
                let sums = |samples: &SampleBuffer| {
                    let mut own = SampleBuffer::default();
                    super::part::read_raw(samples, Projection::Sum, at, &mut own);
                    Window::of_samples(&own).first().map(|window| window.sum)
                };
                if sums(raw).is_none() || sums(raw) != sums(&self.raw_of(replica, at)?) {
                    return Ok(true);
                }
            }
        }
        Ok(replicas.any(|other| other != replica))
    }

    /// Appends a counter whose `pieces` come from several replicas. Each replica is read alone, and then merged.
    pub(super) fn read_replicas(
        &self,
        how: (Projection, Spacing),
        (pieces, raw): (&[Piece], &SampleBuffer),
        range: TimeRange,
        out: &mut SampleBuffer,
    ) -> Result<(), ChunkError> {
        let mut assigned = Vec::<Run>::new();
        for piece in pieces {
            match (piece.chunk, assigned.last_mut()) {
                (Some(chunk), _) => assigned.push(Run {
                    replica: self.all.chunks[chunk].replica,
                    span: piece.span,
                }),
                (None, Some(run)) if raw.span_within(piece.span).is_none() => run.span.max = piece.span.max,
                (None, _) => {}
            }
        }
        // A chunk begins with a raw sample, which is one too many right after the window of another replica.
        let stored = Vec::from_iter(
            pieces
                .iter()
                .filter_map(|piece| Some((piece.span, &self.all.chunks[piece.chunk?]))),
        );
        let resumes = |pair: &[(TimeRange, &AggregateChunk)]| {
            let [(before, earlier), (after, later)] = pair else {
                return None;
            };
            let is_adjacent = after.min.saturating_sub(before.max) < later.resolution / 2;
            (earlier.replica != later.replica && is_adjacent && after.min < after.max).then_some(after.min)
        };
        let surplus = Vec::from_iter(stored.windows(2).filter_map(resumes));
        let alone = |replica: usize| {
            let raw = self.raw_of(replica, range.widened(MARGIN_MS))?;
            let (resolved, [mut samples, mut counts, none]) = (
                self.all.only(replica).resolve(self.range)?,
                <[SampleBuffer; 3]>::default(),
            );
            resolved.read(how, &raw, TimeRange::ALL, &mut samples)?;
            resolved.read((Projection::Count, how.1), &none, TimeRange::ALL, &mut counts)?;
            // The value of a short window can be older than its timestamp, which would mislead a handover.
            let is_missing = |at| {
                let run = assigned.get(assigned.partition_point(|run| run.span.max < at));
                let is_short = |index: usize| {
                    let usual = usual_count(&counts.values, index, |count| *count);
                    counts.values[index] + COUNT_TOLERANCE < usual
                };
                run.is_some_and(|run| run.replica != replica && run.span.min <= at)
                    && (at + 1) % RESOLUTION_5M == 0
                    && counts.timestamps.binary_search(&at).is_ok_and(is_short)
            };
            Ok::<_, ChunkError>(samples.without(|at| is_missing(at) || surplus.binary_search(&at).is_ok()))
        };
        let replicas = (0..self.all.raw_chunks.len()).map(alone).collect::<Result<_, _>>()?;
        merge_downsampled(replicas, &assigned, range, out);
        Ok(())
    }
}
