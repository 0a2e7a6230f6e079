//! Joins a counter's values from several aggregate chunks and raw samples into one sequence.
//!
//! Each aggregate chunk holds a running total that starts at the chunk's first raw value and is corrected for the
//! resets inside the chunk. The totals of different chunks therefore differ by an offset. Each piece is shifted to
//! continue the one before it, so that `rate` sees neither a false reset nor a false jump.

use super::part::{AggregateChunk, Piece, Projection, within};
use crate::chunk::{
    ChunkError, decode,
    downsampled::{is_downsampled, read_counter},
    windows::window_of,
};
use model::{
    histogram::{Histogram, ResetHint},
    sample::{HistogramSample, SampleBuffer, is_stale},
    select::Chunk,
    time::{TimeRange, Timestamp},
};
use std::{
    borrow::Cow,
    collections::{BTreeMap, btree_map::Entry},
    ops::Range,
    sync::Arc,
};

/// How many times steeper than any step within an HA replica a step between two replicas may be, and still count as an
/// increase. Used where no replica has samples on both sides of the step.
pub(crate) const BURST_FACTOR: f64 = 10.0;

/// Returns whether a step of this `slope` between the counters of two HA replicas is a difference in counter base, not
/// an increase. `steepest` is the highest slope within a replica. Flat counters give nothing to compare with, so their
/// step is an increase.
pub fn is_change_of_base(slope: f64, steepest: f64) -> bool {
    steepest > 0.0 && slope > BURST_FACTOR * steepest
}

/// The raw chunks of each HA replica. They tell whose counter the deduplicated raw samples continue.
#[derive(Default)]
pub(super) struct RawChunks(Vec<Vec<Chunk>>);

impl RawChunks {
    pub(super) fn add(&mut self, replica: usize, chunks: &[Chunk]) {
        self.0.resize(self.0.len().max(replica + 1), Vec::new());
        self.0[replica].extend(chunks.iter().filter(|chunk| !is_downsampled(chunk)).cloned());
    }

    /// Returns the most preferred replica that has this float sample, or else the first replica.
    fn replica_with(&self, at: Timestamp, value: f64) -> Result<usize, ChunkError> {
        if self.0.len() == 1 {
            return Ok(0);
        }
        for (replica, chunks) in self.0.iter().enumerate() {
            for chunk in (chunks.iter()).filter(|chunk| (chunk.min_time..=chunk.max_time).contains(&at)) {
                let mut found = SampleBuffer::default();
                decode(chunk.encoding, &chunk.data, TimeRange::new(at, at), &mut found)?;
                if found.values.contains(&value) {
                    return Ok(replica);
                }
            }
        }
        Ok(0)
    }
}

/// A sequence of counter values: the running totals of one aggregate chunk, or the raw samples if `chunk` is `None`.
struct Run<'a> {
    chunk: Option<&'a AggregateChunk>,
    replica: usize,
    samples: Cow<'a, SampleBuffer>,
    /// The raw value at the end of a float chunk.
    last_raw: Option<f64>,
}

impl<'a> Run<'a> {
    fn of(chunk: &'a AggregateChunk) -> Result<Self, ChunkError> {
        let (samples, last_raw) = read_counter(&chunk.chunk)?;
        Ok(Self {
            chunk: Some(chunk),
            replica: chunk.replica,
            samples: Cow::Owned(samples),
            last_raw,
        })
    }

    /// Returns whether this is a preferred replica that takes over from `other` again. Its previous window was then
    /// incomplete, so that window's total is older than its timestamp.
    fn is_back_after(&self, other: &Self) -> bool {
        self.chunk.is_some() && self.replica < other.replica
    }

    /// Returns the counter's raw value, without reset corrections, at the float sample `index`, if it is known.
    fn raw_value(&self, index: usize) -> Result<Option<f64>, ChunkError> {
        let values = &self.samples.values;
        match self.chunk {
            Some(_) if index + 1 == values.len() => Ok(self.last_raw),
            Some(chunk) if index > 0 && self.last_raw != values.last().copied() => {
                chunk.last_raw(self.samples.timestamps[index])
            }
            // The counter was not reset up to here, so its total is its raw value.
            _ => Ok(Some(values[index])),
        }
    }

    /// Returns the increase from the float sample at `index` to the next one, prorated to `elapsed` milliseconds but
    /// never more than the full increase.
    fn increase_after(&self, index: usize, elapsed: i64) -> Option<f64> {
        let (times, values) = (&self.samples.timestamps, &self.samples.values);
        prorated(
            (times[index], values[index]),
            (*times.get(index + 1)?, values[index + 1]),
            elapsed,
        )
    }

    /// [`Self::increase_after`] for the step from the replica's previous chunk to the first float sample. Another replica
    /// may have been chosen instead of that chunk.
    fn increase_before(&self, chunks: &[AggregateChunk], elapsed: i64) -> Result<Option<f64>, ChunkError> {
        let first = (self.samples.timestamps[0], self.samples.values[0]);
        let earlier = (chunks.iter()).filter(|chunk| chunk.replica == self.replica && chunk.span.max < first.0);
        let previous = earlier.max_by_key(|chunk| chunk.span.max).map(Run::of).transpose()?;
        let last = previous.and_then(|run| run.samples.timestamps.last().copied().zip(run.last_raw));
        Ok(last.and_then(|last| prorated(last, first, elapsed)))
    }

    /// Returns the float counter's highest increase per millisecond.
    fn steepest(&self) -> f64 {
        let slopes = (0..self.samples.values.len()).filter_map(|index| self.increase_after(index, 1));
        slopes.fold(0.0, f64::max)
    }

    /// The average of the histograms in the window that ends at `sample`.
    fn average(&self, sample: &HistogramSample) -> Result<Arc<Histogram>, ChunkError> {
        let mut average = SampleBuffer::default();
        if let Some(chunk) = self.chunk {
            chunk.read(Projection::Average, TimeRange::new(sample.at, sample.at), &mut average)?;
        }
        Ok(Arc::clone(&average.histograms.first().unwrap_or(sample).histogram))
    }
}

/// Returns the share of a counter's increase between two samples that falls into `elapsed` milliseconds.
fn prorated((from, before): (Timestamp, f64), (to, after): (Timestamp, f64), elapsed: i64) -> Option<f64> {
    let share = (elapsed as f64 / to.saturating_sub(from) as f64).min(1.0);
    Some(share * if after >= before { after - before } else { after }).filter(|increase| !increase.is_nan())
}

/// Selects which counter samples are kept where two chunks meet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Spacing {
    /// Keeps one sample per downsampling window. `rate` extrapolates by the average sample interval, so an extra sample
    /// would make it dip.
    Even,
    /// Keeps all samples, as Thanos does.
    Stored,
}

/// The last sample written: its run, its index in the run, and the offset that was added to it.
struct Last<'a, T> {
    run: &'a Run<'a>,
    index: usize,
    offset: T,
}

/// Appends the samples of `pieces` that lie in `range`.
pub(super) fn read(
    chunks: &[AggregateChunk],
    (raw, raw_chunks): (&SampleBuffer, &RawChunks),
    pieces: &[Piece],
    (range, spacing): (TimeRange, Spacing),
    out: &mut SampleBuffer,
) -> Result<(), ChunkError> {
    let mut runs = BTreeMap::new();
    for chunk in pieces.iter().filter_map(|piece| piece.chunk) {
        if let Entry::Vacant(slot) = runs.entry(chunk) {
            slot.insert(Run::of(&chunks[chunk])?);
        }
    }
    let raw_runs = Vec::from_iter((0..raw_chunks.0.len().max(1)).map(|replica| Run {
        chunk: None,
        replica,
        samples: Cow::Borrowed(raw),
        last_raw: None,
    }));
    let raw_run = |span: TimeRange| {
        let first = within(raw, span).0.find(|index| !raw.values[*index].is_nan());
        let replica = first.map_or(Ok(0), |index| {
            raw_chunks.replica_with(raw.timestamps[index], raw.values[index])
        });
        replica.map(|replica| &raw_runs[replica])
    };
    let (mut last_floats, mut last_histogram) = (Vec::new(), None);
    for piece in pieces {
        let span = piece.span.intersect(range);
        let run = piece.chunk.map_or_else(|| raw_run(span), |chunk| Ok(&runs[&chunk]))?;
        let (floats, histograms) = within(&run.samples, span);
        let (first_float, first_histogram) = (out.timestamps.len(), out.histograms.len());
        append_floats(chunks, run, floats, &mut last_floats, out)?;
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

/// Appends the floats of `run` at `indexes`. `lasts` has the last sample written from each HA replica, oldest first.
fn append_floats<'a>(
    chunks: &[AggregateChunk],
    run: &'a Run<'a>,
    indexes: Range<usize>,
    lasts: &mut Vec<Last<'a, f64>>,
    out: &mut SampleBuffer,
) -> Result<(), ChunkError> {
    let (times, values) = (&run.samples.timestamps, &run.samples.values);
    let mut numbers = indexes.clone().filter(|index| !values[*index].is_nan());
    let Some(first) = numbers.next() else { return Ok(()) };
    let mut offset = lasts
        .last()
        .map_or(Ok(0.0), |last| float_offset(chunks, last, run, first))?;
    // The increase across a switch of replicas is only an estimate. When the series switches back to a preferred
    // replica, that replica's own counter corrects the estimate. A substitute's does not: it was last used in an earlier
    // gap, and may have drifted from the preferred one since.
    if let [earlier @ .., last] = &lasts[..]
        && let Some(own) = earlier.iter().find(|own| own.run.replica == run.replica)
        && let Some(chunk) = own.run.chunk
        && run.is_back_after(last.run)
    {
        let resumed = match std::ptr::eq(own.run, run) {
            true => own.offset,
            false => float_offset(chunks, own, run, first)?,
        };
        // If substitutes cover the whole gap, the estimates miss at most a window at each switch. A larger correction
        // then means that the replicas count at different speeds, and would show as a spike. If all replicas were down
        // for part of the gap, the correction may be a real increase of any size, and is kept.
        let window = (last.run.chunk.iter()).fold(chunk.resolution, |widest, other| widest.max(other.resolution));
        let since = out
            .timestamps
            .partition_point(|at| *at < own.run.samples.timestamps[own.index]);
        let written = &out.timestamps[since..];
        let mut intervals = written.iter().zip(written.iter().skip(1).chain([&times[first]]));
        let is_covered = intervals.all(|(from, to)| to.saturating_sub(*from) <= 2 * window);
        let is_spike = is_covered && resumed - offset > last.run.steepest() * (2 * window) as f64;
        if !is_spike && values[first] + resumed >= last.run.samples.values[last.index] + last.offset {
            offset = resumed;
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
    let index = numbers.next_back().unwrap_or(first);
    lasts.retain(|last| last.run.replica != run.replica);
    lasts.push(Last { run, index, offset });
    Ok(())
}

/// Returns the offset to add to the floats of `run` from `index` on.
fn float_offset(
    chunks: &[AggregateChunk],
    last: &Last<'_, f64>,
    run: &Run<'_>,
    index: usize,
) -> Result<f64, ChunkError> {
    let (last_at, last_total) = (
        last.run.samples.timestamps[last.index],
        last.run.samples.values[last.index],
    );
    let (at, total) = (run.samples.timestamps[index], run.samples.values[index]);
    let written = last_total + last.offset;
    let (before, after) = (last.run.raw_value(last.index)?, run.raw_value(index)?);
    let after = if index == 0 { Some(total) } else { after };
    let is_same_counter = last.run.replica == run.replica;
    // If this run also has a sample at the last written timestamp, its own totals give the exact increase from there,
    // including any resets.
    if let Some(previous) = index.checked_sub(1)
        && run.samples.timestamps[previous] == last_at
        && run.chunk.is_some()
        && is_same_counter
        && run.raw_value(previous)? == before
    {
        return Ok(written - run.samples.values[previous]);
    }
    if let Some((before, after)) = before.zip(after).filter(|_| is_same_counter) {
        return Ok(written + (after - total) - if after >= before { before } else { 0.0 });
    }
    // The raw counter values before and after the switch of source cannot be compared, so estimate the increase from
    // whichever source has samples on both sides of the switch.
    let elapsed = at.saturating_sub(last_at);
    let ours = match index.checked_sub(1) {
        Some(previous) => run.increase_after(previous, elapsed),
        None if is_same_counter => None,
        None => run.increase_before(chunks, elapsed)?,
    };
    let theirs = last.run.increase_after(last.index, elapsed);
    let increase = match run.is_back_after(last.run) {
        true => theirs.or(ours),
        false => ours.or(theirs),
    };
    let step = || {
        let step = after? - before?;
        let steepest = last.run.steepest().max(run.steepest());
        (step >= 0.0 && !is_change_of_base(step / elapsed as f64, steepest)).then_some(step)
    };
    let guess = || step().or_else(|| run.increase_after(index, elapsed)).unwrap_or(0.0);
    let increase = increase.or_else(|| (!is_same_counter).then(guess));
    Ok(written + increase.unwrap_or_else(|| (total - before.unwrap_or(last_total)).max(0.0)) - total)
}

type HistogramOffset = Option<Histogram>;

fn append_histograms<'a>(
    run: &'a Run<'a>,
    indexes: Range<usize>,
    last: &mut Option<Last<'a, HistogramOffset>>,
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
            (None, last) => {
                sample.forget_reset();
                offset = last
                    .map(|last| histogram_offset(last, run, index, &sample))
                    .transpose()?
                    .flatten();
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
        *last = Some(Last { run, index, offset });
    }
    Ok(())
}

/// Returns the offset to add to the histograms of `run` from `index` on, starting with `first`, so that they continue
/// the previous run's counter. `None` means no offset, so a drop in the counter appears as a reset.
fn histogram_offset(
    last: Last<'_, HistogramOffset>,
    run: &Run<'_>,
    index: usize,
    first: &HistogramSample,
) -> Result<HistogramOffset, ChunkError> {
    let before = &last.run.samples.histograms[last.index];
    let carried = || last.offset.iter().map(|offset| (offset, 1.0));
    let next = last.run.samples.histograms.get(last.index + 1);
    if let Some(next) = next.filter(|next| next.at == first.at && run.is_back_after(last.run))
        && !next.histogram.is_reset_since(&before.histogram)
    {
        return Ok(combined(&next.histogram, carried().chain([(&*first.histogram, -1.0)])));
    }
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
        let (old, new) = (&before.histogram, &first.histogram);
        let is_same_layout = (old.schema, old.zero_threshold, &old.custom_values)
            == (new.schema, new.zero_threshold, &new.custom_values);
        return Ok(combined(old, carried()).filter(|_| is_same_layout && run.chunk.is_some()));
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
