//! Merges downsampled copies of one series.
//!
//! Aggregates do not tell which samples two copies share, so adding them could count a sample twice. Each window is
//! taken from the copy that has the most samples in it.

use super::window::{Column, MISSING, read_column, window_end};
use crate::{
    bucket::remove_intervals,
    chunk::{
        ChunkError, ENCODING_XOR,
        aggregate::{self, Aggregate},
    },
};
use model::{
    sample::SampleBuffer,
    select::Chunk,
    time::{TimeRange, Timestamp},
};
use std::collections::BTreeMap;

/// Merges the aggregate chunks of several copies into sorted chunks that do not overlap.
pub(crate) fn merge_overlapping(copies: &[Vec<Chunk>], resolution: i64) -> Result<Vec<Chunk>, ChunkError> {
    // Samples per copy, by window end.
    let mut windows: BTreeMap<Timestamp, Vec<f64>> = BTreeMap::new();
    for (copy, chunks) in copies.iter().enumerate() {
        for chunk in chunks {
            let counts = read_column(chunk, Aggregate::Count)?;
            for (at, count) in counts.timestamps.into_iter().zip(counts.values) {
                let window = windows.entry(window_end(at, resolution));
                window.or_insert_with(|| vec![0.0; copies.len()])[copy] += count;
            }
        }
    }
    let mut runs: Vec<(usize, TimeRange)> = Vec::new();
    for (end, counts) in windows {
        let best = (0..counts.len()).max_by(|a, b| counts[*a].total_cmp(&counts[*b]));
        let best = best.unwrap_or(0);
        match runs.last_mut() {
            Some((copy, range)) if counts[*copy] >= counts[best] => range.max = end,
            _ => runs.push((best, TimeRange::new(end.saturating_sub(resolution - 1), end))),
        }
    }
    let mut out = Vec::new();
    for (copy, range) in runs {
        let outside = [
            TimeRange::new(i64::MIN, range.min.saturating_sub(1)),
            TimeRange::new(range.max.saturating_add(1), i64::MAX),
        ];
        let is_inside = |chunk: &&Chunk| range.overlaps(TimeRange::new(chunk.min_time, chunk.max_time));
        for chunk in copies[copy].iter().filter(is_inside) {
            let mut kept = Vec::new();
            remove_intervals(chunk.clone(), &outside, &mut kept)?;
            for slice in kept {
                out.push(restore_raw_ends(slice, chunk)?);
            }
        }
    }
    Ok(out)
}

/// Makes the float counter of a slice of `whole` start and end with raw values, which readers compare with those of
/// the neighbouring chunks. The raw value at the end of a window is its maximum, unless the counter was reset in it.
fn restore_raw_ends(slice: Chunk, whole: &Chunk) -> Result<Chunk, ChunkError> {
    let Some((ENCODING_XOR, data)) = aggregate::find(&slice.data, Aggregate::Counter)? else {
        return Ok(slice);
    };
    if slice == *whole {
        return Ok(slice);
    }
    let mut totals = SampleBuffer::default();
    let last_raw = aggregate::decode_counter(data, &mut totals)?.ok_or(MISSING)?;
    let maxima = read_column(&slice, Aggregate::Max)?.values;
    let (first_max, last_max) = maxima.first().zip(maxima.last()).ok_or(MISSING)?;
    let earlier_resets = if slice.min_time > whole.min_time {
        totals.values[0] - first_max
    } else {
        0.0
    };
    let mut counter = Column::default();
    for (at, total) in totals.timestamps.iter().zip(&totals.values) {
        counter.push(*at, total - earlier_resets);
    }
    counter.push(
        slice.max_time,
        if slice.max_time < whole.max_time {
            *last_max
        } else {
            last_raw
        },
    );
    let mut parts = [Some(counter.part()); 5];
    for (part, aggregate) in parts.iter_mut().zip(Aggregate::ALL).take(Aggregate::Counter as usize) {
        *part = aggregate::find(&slice.data, aggregate)?;
    }
    Ok(aggregate::encode(TimeRange::new(slice.min_time, slice.max_time), parts))
}
