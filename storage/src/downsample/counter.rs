//! Joins a counter's values from several aggregate chunks and raw samples into one sequence.
//!
//! Each aggregate chunk holds a running total that starts at the chunk's first raw value and is corrected for the
//! resets inside the chunk. The totals of different chunks therefore differ by an offset. Each piece is shifted to
//! continue the one before it, so that `rate` sees neither a false reset nor a false jump.

use super::{
    part::{AggregateChunk, Piece, within},
    run::Run,
};
use crate::chunk::{ChunkError, windows::window_of};
use model::{
    histogram::{Histogram, ResetHint},
    sample::{HistogramSample, SampleBuffer, is_stale},
    time::{TimeRange, Timestamp},
};
use std::{
    collections::{BTreeMap, btree_map::Entry},
    ops::Range,
    sync::Arc,
};

/// Selects which counter samples are kept where two chunks meet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Spacing {
    /// Keeps one sample per downsampling window. `rate` extrapolates by the average sample interval, so an extra sample
    /// would make it dip.
    Even,
    /// Keeps all samples, as Thanos does.
    Stored,
}

/// The last float written: its run, its index in the run, and its value with the offset that was added.
struct LastFloat<'a> {
    run: &'a Run<'a>,
    index: usize,
    written: f64,
}

/// The last histogram written: its run, its index in the run, and the offset that was added to it.
struct LastHistogram<'a> {
    run: &'a Run<'a>,
    index: usize,
    offset: HistogramOffset,
}

/// Appends the samples of `pieces` that lie in `range`.
pub(super) fn read(
    (aggregates, raw): (&[AggregateChunk], &SampleBuffer),
    pieces: &[Piece],
    (range, spacing): (TimeRange, Spacing),
    out: &mut SampleBuffer,
) -> Result<(), ChunkError> {
    let mut runs = BTreeMap::new();
    for chunk in pieces.iter().filter_map(|piece| piece.chunk) {
        if let Entry::Vacant(slot) = runs.entry(chunk) {
            slot.insert(Run::of(&aggregates[chunk])?);
        }
    }
    let (raw, mut last_float, mut last_histogram) = (Run::of_raw(raw), None, None);
    for piece in pieces {
        let run = piece.chunk.map_or(&raw, |chunk| &runs[&chunk]);
        let (floats, histograms) = within(&run.samples, piece.span.intersect(range));
        let (first_float, first_histogram) = (out.timestamps.len(), out.histograms.len());
        append_floats(run, floats, &mut last_float, out)?;
        append_histograms(run, histograms, &mut last_histogram, out)?;
        let Some(chunk) = run.chunk.filter(|_| spacing == Spacing::Even) else {
            continue;
        };
        // Drop the extra samples at a chunk boundary: the first raw sample of this chunk, and the last sample of the
        // previous chunk if that ends inside a window.
        for index in [first_float, first_float.saturating_sub(1)] {
            if is_surplus(index, chunk.resolution, |index| out.timestamps.get(index).copied())
                && out.values[index] >= out.values[index - 1]
            {
                out.timestamps.remove(index);
                out.values.remove(index);
            }
        }
        for index in [first_histogram, first_histogram.saturating_sub(1)] {
            let continues = |index: usize| {
                !out.histograms[index]
                    .histogram
                    .is_reset_since(&out.histograms[index - 1].histogram)
            };
            if is_surplus(index, chunk.resolution, |index| Some(out.histograms.get(index)?.at))
                && continues(index)
                && continues(index + 1)
            {
                out.histograms.remove(index);
            }
        }
    }
    Ok(())
}

/// Whether the sample at `index` can be dropped: the next sample is in the same downsampling window, and the previous
/// one is in that window or the one before.
fn is_surplus(index: usize, resolution: i64, time: impl Fn(usize) -> Option<Timestamp>) -> bool {
    let (Some(before), Some(at), Some(after)) = (index.checked_sub(1).and_then(&time), time(index), time(index + 1))
    else {
        return false;
    };
    let window = window_of(at, resolution);
    after <= window.max && before >= window.min.saturating_sub(resolution)
}

/// Appends the floats of `run` at `indexes`.
fn append_floats<'a>(
    run: &'a Run<'a>,
    indexes: Range<usize>,
    last: &mut Option<LastFloat<'a>>,
    out: &mut SampleBuffer,
) -> Result<(), ChunkError> {
    let (times, values) = (&run.samples.timestamps, &run.samples.values);
    let mut numbers = indexes.clone().filter(|index| !values[*index].is_nan());
    let Some(first) = numbers.next() else { return Ok(()) };
    let mut offset = last.as_ref().map_or(Ok(0.0), |last| float_offset(last, run, first))?;
    let mut previous = values[first];
    for index in indexes.filter(|index| !values[*index].is_nan()) {
        // Keep resets in raw samples visible, so that `resets` counts them.
        if values[index] < previous {
            offset = 0.0;
        }
        previous = values[index];
        out.push_float(times[index], previous + offset);
    }
    let (index, written) = (numbers.next_back().unwrap_or(first), previous + offset);
    *last = Some(LastFloat { run, index, written });
    Ok(())
}

/// Returns the offset to add to the floats of `run` from `index` on.
fn float_offset(last: &LastFloat<'_>, run: &Run<'_>, index: usize) -> Result<f64, ChunkError> {
    let (written, total, before) = (last.written, run.samples.values[index], last.run.raw(last.index)?);
    let last_time = last.run.samples.timestamps[last.index];
    // If this run also has a sample at the last written timestamp, its own totals give the exact increase from there,
    // including any resets.
    if let Some(previous) = index.checked_sub(1)
        && run.samples.timestamps[previous] == last_time
        && run.chunk.is_some()
        && run.raw(previous)? == before
    {
        return Ok(written - run.samples.values[previous]);
    }
    if let Some((before, after)) = before.zip(run.raw(index)?) {
        return Ok(written + (after - total) - if after >= before { before } else { 0.0 });
    }
    let elapsed = run.samples.timestamps[index].saturating_sub(last_time);
    let estimate = run
        .increase(index, elapsed)
        .or_else(|| last.run.increase(last.index + 1, elapsed));
    let unknown = (total - before.unwrap_or(last.run.samples.values[last.index])).max(0.0);
    Ok(written + estimate.unwrap_or(unknown) - total)
}

type HistogramOffset = Option<Histogram>;

fn append_histograms<'a>(
    run: &'a Run<'a>,
    indexes: Range<usize>,
    last: &mut Option<LastHistogram<'a>>,
    out: &mut SampleBuffer,
) -> Result<(), ChunkError> {
    let samples = &run.samples.histograms;
    let mut previous: Option<usize> = None;
    let mut offset = None;
    for index in indexes.filter(|index| !is_stale(samples[*index].histogram.sum)) {
        let mut sample = samples[index].clone();
        match (previous, last.take()) {
            (Some(previous), _) => {
                offset = offset.filter(|_| !sample.histogram.is_reset_since(&samples[previous].histogram))
            }
            (None, None) => sample.forget_reset(),
            (None, Some(last)) => {
                sample.forget_reset();
                offset = histogram_offset(last, run, index, &sample)?;
                // An earlier NaN or infinite observation must not spoil the sum of all later samples.
                if let Some(offset) = offset.as_mut().filter(|offset| !offset.sum.is_finite()) {
                    offset.sum = 0.0;
                }
            }
        }
        if let Some(shifted) = offset
            .as_ref()
            .and_then(|offset| combined(&sample.histogram, [(offset, 1.0)]))
        {
            sample.histogram = Arc::new(shifted);
        }
        out.histograms.push(sample);
        previous = Some(index);
    }
    if let Some(index) = previous {
        *last = Some(LastHistogram { run, index, offset });
    }
    Ok(())
}

/// Returns the offset to add to the histograms of `run` from `index` on, starting with `first`, so that they continue
/// the previous run. `None` means no offset, so a drop in the counter appears as a reset.
fn histogram_offset(
    last: LastHistogram<'_>,
    run: &Run<'_>,
    index: usize,
    first: &HistogramSample,
) -> Result<HistogramOffset, ChunkError> {
    let before = &last.run.samples.histograms[last.index];
    let carried = || last.offset.iter().map(|offset| (offset, 1.0));
    let shared = run.samples.histograms[..index].last().filter(|own| own.at == before.at);
    if let Some(shared) = shared {
        return Ok(combined(
            &before.histogram,
            carried().chain([(&*shared.histogram, -1.0)]),
        ));
    }
    if !first.histogram.is_reset_since(&before.histogram) {
        return Ok(last.offset);
    }
    // The drop may not be a real reset. Histogram counter aggregates do not record the last raw value, and after a
    // reset inside the earlier chunk, that chunk's running total is too high to compare. So compare the averages of the
    // two windows to see whether the counter kept growing.
    let (earlier, later) = (last.run.average(before)?, run.average(first)?);
    if last.run.chunk.is_none() || later.count < earlier.count {
        // The counter was really reset. For downsampled data with an unchanged bucket layout, carry the previous total
        // over as the offset; otherwise leave the reset visible.
        let is_carried = run.chunk.is_some() && before.histogram.has_layout_of(&first.histogram);
        return Ok(combined(&before.histogram, carried()).filter(|_| is_carried));
    }
    let increase = [(&*later, 1.0), (&*earlier, -1.0), (&*first.histogram, -1.0)];
    Ok(combined(&before.histogram, carried().chain(increase)))
}

/// Adds each term to `base`, or subtracts it if its sign is negative, and sets the reset hint to `NotReset`. Returns
/// `None` if the buckets are incompatible.
fn combined<'a>(base: &Histogram, terms: impl IntoIterator<Item = (&'a Histogram, f64)>) -> Option<Histogram> {
    let mut sum = base.clone();
    for (term, sign) in terms {
        if sign > 0.0 { sum.add(term) } else { sum.subtract(term) }.ok()?;
    }
    sum.reset_hint = ResetHint::NotReset;
    Some(sum)
}
