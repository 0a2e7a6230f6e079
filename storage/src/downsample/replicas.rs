//! Reads a downsampled counter from several HA replicas, and skips the chunks of substitutes that cannot be chosen.

use super::{
    counter::Spacing,
    overlap::{Resolved, substitute_weight},
    part::{AggregateChunk, Piece, Projection, Window},
};
use crate::{
    chunk::{ChunkError, decode, windows::window_of},
    merge::{Conflict, read_merged},
    replicas::{MARGIN_MS, Run, merge_downsampled},
};
use model::{sample::SampleBuffer, select::Chunk, time::TimeRange};

/// Takes from `chunks` those of substitutes for whose every window the first replica has one that is as good.
pub(super) fn take_spare(chunks: &mut Vec<AggregateChunk>) -> Result<Vec<AggregateChunk>, ChunkError> {
    if chunks.iter().all(|chunk| chunk.replica == 0) {
        return Ok(Vec::new());
    }
    let counts = |chunk: &AggregateChunk| {
        let (mut counts, resolution) = (SampleBuffer::default(), chunk.resolution);
        chunk.read(Projection::Count, TimeRange::ALL, &mut counts)?;
        let windows = counts
            .timestamps
            .into_iter()
            .map(move |at| (window_of(at, resolution).max, resolution));
        Ok::<_, ChunkError>(windows.zip(counts.values))
    };
    let mut first = Vec::new();
    for chunk in chunks.iter().filter(|chunk| chunk.replica == 0) {
        first.extend(counts(chunk)?);
    }
    first.sort_by(|a, b| a.0.cmp(&b.0).then(b.1.total_cmp(&a.1)));
    let is_spare = |chunk: &mut AggregateChunk| {
        let mut own = first[first.partition_point(|((end, _), _)| *end < chunk.span.min)..].iter();
        let mut is_beaten = |(window, count)| {
            let own = own.find(|(own, _)| *own >= window);
            own.is_some_and(|(own, own_count)| *own == window && *own_count >= count * substitute_weight(count))
        };
        chunk.replica > 0 && counts(chunk).is_ok_and(|mut windows| windows.all(&mut is_beaten))
    };
    Ok(chunks.extract_if(.., is_spare).collect())
}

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
        let alone = |replica: usize| {
            let (raw, mut samples) = (self.raw_of(replica, range.widened(MARGIN_MS))?, SampleBuffer::default());
            let resolved = self.all.only(replica).resolve(self.range)?;
            resolved.read(how, &raw, TimeRange::ALL, &mut samples).map(|()| samples)
        };
        let replicas = (0..self.all.raw_chunks.len()).map(alone).collect::<Result<_, _>>()?;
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
        merge_downsampled(replicas, &assigned, range, out);
        Ok(())
    }
}
