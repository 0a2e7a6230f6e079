//! Joins a counter's values from several aggregate chunks and raw samples into one sequence.
//!
//! Each aggregate chunk holds a running total that starts at the chunk's first raw value and is corrected for the
//! resets inside the chunk. The totals of different chunks therefore differ by an offset. Each piece is shifted to
//! continue the one before it, so that `rate` sees neither a false reset nor a false jump.

use super::{
    histograms::same_layout,
    part::{Piece, within},
    replicas::{Edge, Replicas, Step},
    run::{Run, Sample},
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

/// The last float written from an HA replica.
struct LastFloat<'a> {
    edge: Edge<'a, f64>,
    /// The offset that was added to it, and the result.
    offset: f64,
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
    replicas: &Replicas<'_>,
    pieces: &[Piece],
    (range, spacing): (TimeRange, Spacing),
    out: &mut SampleBuffer,
) -> Result<(), ChunkError> {
    let mut runs = BTreeMap::new();
    for chunk in pieces.iter().filter_map(|piece| piece.chunk) {
        if let Entry::Vacant(slot) = runs.entry(chunk) {
            slot.insert(Run::of(&replicas.aggregates[chunk])?);
        }
    }
    let parts = pieces
        .iter()
        .flat_map(|piece| match (piece.chunk, piece.span.intersect(range)) {
            (Some(chunk), span) => vec![(&runs[&chunk], span)],
            (None, span) => replicas.raw_parts(span),
        });
    let (mut last_floats, mut last_histogram) = (Vec::new(), None);
    for (run, span) in parts {
        let (floats, histograms) = within(&run.samples, span);
        let (first_float, first_histogram) = (out.timestamps.len(), out.histograms.len());
        append_floats(replicas, run, floats, &mut last_floats, out)?;
        append_histograms(replicas, run, histograms, &mut last_histogram, out)?;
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

/// Appends the floats of `run` at `indexes`. `lasts` has the last sample written from each HA replica, oldest first.
fn append_floats<'a>(
    replicas: &'a Replicas<'a>,
    run: &'a Run<'a>,
    indexes: Range<usize>,
    lasts: &mut Vec<LastFloat<'a>>,
    out: &mut SampleBuffer,
) -> Result<(), ChunkError> {
    let (times, values) = (&run.samples.timestamps, &run.samples.values);
    let mut numbers = indexes.clone().filter(|index| !values[*index].is_nan());
    let Some(first) = numbers.next() else { return Ok(()) };
    let mut offset = 0.0;
    if let [earlier @ .., last] = &lasts[..] {
        let edge = replicas.edge(run, first);
        offset = float_offset(replicas, last, &edge)?;
        // Deduplication may have shifted a raw sample away from the value that its replica has.
        if edge.point.1 != values[first] {
            offset += edge.point.1 - values[first];
        }
        // The increase across a switch of replicas is only an estimate. When the series switches back to a preferred
        // replica, that replica's own counter corrects the estimate. A substitute's does not: it was last used in an
        // earlier gap, and may have drifted from the preferred one since.
        if let Some(own) = earlier.iter().find(|own| own.edge.replica == edge.replica)
            && let Some(chunk) = own.edge.run.chunk
            && edge.is_back_after(&last.edge)
        {
            let resumed = match run.chunk {
                Some(current) if std::ptr::eq(current, chunk) => own.offset,
                _ => float_offset(replicas, own, &edge)?,
            };
            // If substitutes cover the whole gap, the estimates miss at most a window at each switch. A larger
            // correction then means that the replicas count at different speeds, and would show as a spike. If all
            // replicas were down for part of the gap, the correction may be a real increase of any size, and is kept.
            let substitute = last.edge.run;
            let window = (substitute.chunk.iter()).fold(chunk.resolution, |widest, other| widest.max(other.resolution));
            let written = &out.timestamps[out.timestamps.partition_point(|at| *at < own.edge.point.0)..];
            let mut intervals = written.iter().zip(written.iter().skip(1).chain([&times[first]]));
            let is_covered = intervals.all(|(from, to)| to.saturating_sub(*from) <= 2 * window);
            let is_spike = is_covered && resumed - offset > substitute.steepest::<f64>() * (2 * window) as f64;
            if !is_spike && values[first] + resumed >= last.written {
                offset = resumed;
            }
        }
    }
    let mut previous = values[first];
    for index in indexes.filter(|index| !values[*index].is_nan()) {
        // Keep resets in raw samples visible, so that `resets` counts them.
        if values[index] < previous {
            offset = 0.0;
        }
        previous = values[index];
        out.push_float(times[index], previous + offset);
    }
    let edge = replicas.edge(run, numbers.next_back().unwrap_or(first));
    lasts.retain(|last| last.edge.replica != edge.replica);
    let written = previous + offset;
    lasts.push(LastFloat { edge, offset, written });
    Ok(())
}

/// Returns the offset to add to the floats from `edge` on.
fn float_offset(replicas: &Replicas<'_>, last: &LastFloat<'_>, edge: &Edge<'_, f64>) -> Result<f64, ChunkError> {
    let (written, total) = (last.written, edge.point.1);
    let unknown = if last.edge.replica == edge.replica {
        let (run, before) = (edge.run, last.edge.raw()?);
        // If this run also has a sample at the last written timestamp, its own totals give the exact increase from
        // there, including any resets.
        if let Some(previous) = edge.index.checked_sub(1)
            && run.samples.timestamps[previous] == last.edge.point.0
            && run.chunk.is_some()
            && f64::raw(run, previous)? == before
        {
            return Ok(written - run.samples.values[previous]);
        }
        if let Some((before, after)) = before.zip(edge.raw()?) {
            return Ok(written + (after - total) - if after >= before { before } else { 0.0 });
        }
        (total - before.unwrap_or(last.edge.point.1)).max(0.0)
    } else {
        0.0
    };
    let step = replicas.estimate(&last.edge, edge)?;
    Ok(written + step.map_or(unknown, |step| step.high - step.low) - total)
}

type HistogramOffset = Option<Histogram>;

fn append_histograms<'a>(
    replicas: &Replicas<'_>,
    run: &'a Run<'a>,
    indexes: Range<usize>,
    last: &mut Option<LastHistogram<'a>>,
    out: &mut SampleBuffer,
) -> Result<(), ChunkError> {
    let samples = &run.samples.histograms;
    let mut previous: Option<usize> = None;
    let mut offset = None;
    for index in indexes.filter(|index| !is_stale(samples[*index].histogram.sum)) {
        let (mut sample, mut hint) = (samples[index].clone(), ResetHint::NotReset);
        match (previous, last.take()) {
            (Some(previous), _) => {
                offset = offset.filter(|_| !sample.histogram.is_reset_since(&samples[previous].histogram))
            }
            (None, None) => sample.forget_reset(),
            (None, Some(last)) => {
                sample.forget_reset();
                let (from, to) = (replicas.edge(last.run, last.index), replicas.edge(run, index));
                if from.replica == to.replica {
                    offset = histogram_offset(last, run, index, &sample)?;
                } else {
                    (offset, hint) = switch_offset(&last, &sample.histogram, replicas.estimate(&from, &to)?);
                }
                // An earlier NaN or infinite observation must not spoil the sum of all later samples.
                if let Some(offset) = offset.as_mut().filter(|offset| !offset.sum.is_finite()) {
                    offset.sum = 0.0;
                }
            }
        }
        if let Some(mut shifted) = offset
            .as_ref()
            .and_then(|offset| combined(&sample.histogram, [(offset, 1.0)]))
        {
            shifted.reset_hint = hint;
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

/// Returns the offset to add to the histograms of another HA replica from `first` on, so that they continue from `last`
/// by `step`, and the reset hint for `first`.
fn switch_offset(
    last: &LastHistogram<'_>,
    first: &Arc<Histogram>,
    step: Option<Step<Arc<Histogram>>>,
) -> (HistogramOffset, ResetHint) {
    let increase = || step.iter().flat_map(|step| [(&*step.high, 1.0), (&*step.low, -1.0)]);
    let before = &*last.run.samples.histograms[last.index].histogram;
    let written = last.offset.iter().chain([before]).map(|term| (term, 1.0));
    let mut start = Histogram::clone(first);
    start.multiply(-1.0);
    // An offset in another bucket layout would make all later samples coarser. The counter then restarts from zero.
    let keeps_layout = |offset: &Histogram| same_layout(offset, first);
    match combined(&start, written.chain(increase())).filter(keeps_layout) {
        Some(offset) => (Some(offset), ResetHint::NotReset),
        None => (
            combined(&start, increase()).filter(keeps_layout).or(Some(start)),
            ResetHint::Reset,
        ),
    }
}

/// Returns the offset to add to the histograms of `run` from `index` on, starting with `first`, so that they continue
/// the previous run of the same replica. `None` means no offset, so a drop in the counter appears as a reset.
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
        let is_carried = run.chunk.is_some() && same_layout(&before.histogram, &first.histogram);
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
