//! Chooses among windows and raw samples that cover the same time.
//!
//! Windows cannot be merged, because nothing says which samples they share. The choice is the set of non-overlapping
//! windows and raw samples that stands for the most raw samples (weighted interval scheduling). So the most complete
//! ring copy wins each window, and raw data wins wherever it is complete.

use super::part::{AggregateChunk, Projection, timestamps, within};
use model::{sample::SampleBuffer, time::TimeRange};
use storage::chunk::{ChunkError, windows::window_of};

/// What the samples of an HA replica other than the first count for. Scrape jitter alone must not cause a switch.
const OTHER_REPLICA_WEIGHT: f64 = 0.75;

/// Added for each window or raw sample, so that finer data wins a tie.
const DETAIL_WEIGHT: f64 = 1e-6;

/// A time span that is read from one chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Piece {
    /// The index of the chunk; `None` for the raw samples.
    pub(super) chunk: Option<usize>,
    pub(super) span: TimeRange,
}

/// Ascending, disjoint pieces. `chunks` are ascending by start, and `raw` holds the raw samples in `range`.
pub(super) fn choose(
    chunks: &[&AggregateChunk],
    raw: &SampleBuffer,
    range: TimeRange,
) -> Result<Vec<Piece>, ChunkError> {
    let has_raw = |span: TimeRange| {
        let (floats, histograms) = within(raw, span);
        !floats.is_empty() || !histograms.is_empty()
    };
    let raw_piece = |span| has_raw(span).then_some(Piece { chunk: None, span });
    let (mut pieces, mut next, mut from) = (Vec::with_capacity(chunks.len() + 1), 0, i64::MIN);
    while let Some(first) = chunks.get(next) {
        let (start, mut span) = (next, first.span);
        while let Some(chunk) = chunks
            .get(next)
            .filter(|chunk| next == start || chunk.span.min <= span.max)
        {
            (next, span.max) = (next + 1, span.max.max(chunk.span.max));
        }
        pieces.extend(raw_piece(TimeRange::new(from, span.min.saturating_sub(1))));
        if next == start + 1 && !has_raw(span) {
            let chunk = Some(start);
            pieces.push(Piece { chunk, span });
        } else {
            let mut candidates = Vec::new();
            for (index, chunk) in chunks.iter().enumerate().take(next).skip(start) {
                add_windows(chunk, index, &mut candidates)?;
            }
            // At the edges of the range, a window would win only because the raw samples outside were not read.
            candidates.retain(|(piece, _)| piece.span.intersect(range) == piece.span || !has_raw(piece.span));
            candidates.extend(timestamps(raw, span).into_iter().map(|(at, is_value)| {
                let span = TimeRange::new(at, at);
                (Piece { chunk: None, span }, f64::from(u8::from(is_value)))
            }));
            pieces.extend(schedule(candidates));
        }
        from = span.max.saturating_add(1);
    }
    pieces.extend(raw_piece(TimeRange::new(from, i64::MAX)));
    Ok(pieces)
}

/// Adds each window of a chunk with its weight.
fn add_windows(chunk: &AggregateChunk, index: usize, out: &mut Vec<(Piece, f64)>) -> Result<(), ChunkError> {
    let mut counts = SampleBuffer::default();
    chunk.read(Projection::Count, TimeRange::ALL, &mut counts)?;
    let weight = if chunk.replica == 0 { 1.0 } else { OTHER_REPLICA_WEIGHT };
    let mut from = chunk.span.min;
    for (number, (&at, count)) in counts.timestamps.iter().zip(&counts.values).enumerate() {
        if number > 0 {
            from = from.max(window_of(at, chunk.resolution).min);
        }
        let (chunk, span) = (Some(index), TimeRange::new(from.min(at), at));
        out.push((Piece { chunk, span }, count * weight));
        from = at.saturating_add(1);
    }
    Ok(())
}

/// The heaviest set of disjoint candidates, ascending, with neighbours from the same chunk joined.
fn schedule(mut candidates: Vec<(Piece, f64)>) -> Vec<Piece> {
    candidates.sort_by_key(|(piece, _)| piece.span.max);
    // `best[n]` is the best weight among the first `n` candidates. `before[n]` is `Some` if that takes the last of
    // them, and then says how many end before it starts.
    let (mut best, mut before) = (vec![0.0], vec![None]);
    for (index, (piece, weight)) in candidates.iter().enumerate() {
        let earlier = candidates[..index].partition_point(|(other, _)| other.span.max < piece.span.min);
        let with = best[earlier] + weight + DETAIL_WEIGHT;
        let is_better = with > best[index];
        best.push(if is_better { with } else { best[index] });
        before.push(is_better.then_some(earlier));
    }
    let (mut pieces, mut count) = (Vec::<Piece>::new(), candidates.len());
    while count > 0 {
        let (piece, taken) = (candidates[count - 1].0, before[count]);
        count = taken.unwrap_or(count - 1);
        match pieces.last_mut() {
            _ if taken.is_none() => {}
            Some(later) if later.chunk == piece.chunk => later.span.min = piece.span.min,
            _ => pieces.push(piece),
        }
    }
    pieces.reverse();
    pieces
}
