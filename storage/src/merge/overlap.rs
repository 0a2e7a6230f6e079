//! The kernel of the sample merge: parts are appended to one buffer, and only the span where they overlap is reordered.
//!
//! At equal timestamps the earlier part wins, unless it has a stale marker and the later part has a value.

use super::vote::histogram_order;
use model::{
    sample::{HistogramSample, SampleBuffer, is_stale},
    time::Timestamp,
};
use std::{cell::RefCell, convert::Infallible};

/// Tracks a merge in progress: the samples of one series that lie, in time order, at the end of a buffer.
pub(crate) struct Run {
    begin: Mark,
    newest: Option<Timestamp>,
}

impl Run {
    /// Starts an empty run at the current end of `out`.
    #[inline]
    pub(crate) fn after(out: &SampleBuffer) -> Self {
        let begin = Mark::end(out);
        Self { begin, newest: None }
    }

    /// Merges `part` with all samples already in `out`.
    pub(super) fn merge_into(part: &SampleBuffer, out: &mut SampleBuffer) {
        let begin = Mark::default();
        let newest = begin.newest(out);
        let Ok(_) = Self { begin, newest }.add(out, |out| {
            Cursor::new(part).append_to(out);
            Ok::<_, Infallible>(())
        });
    }

    /// Merges the samples that `append` adds to `out` with those merged so far. Returns whether a new sample conflicts
    /// with an existing one at the same timestamp.
    #[inline]
    pub(crate) fn add<E>(
        &mut self,
        out: &mut SampleBuffer,
        append: impl FnOnce(&mut SampleBuffer) -> Result<(), E>,
    ) -> Result<bool, E> {
        let added = Mark::end(out);
        append(out)?;
        let mut differ = false;
        if let Some(newest) = self.newest {
            // Clear the new part's first reset hint: it refers to the previous sample of that part, not of the merged
            // run.
            if let Some(first) = out.histograms.get_mut(added.histograms) {
                first.forget_reset();
            }
            differ = added.oldest(out).is_some_and(|oldest| oldest <= newest) && reorder(out, self.begin, added);
        }
        self.newest = self.begin.newest(out);
        Ok(differ)
    }
}

/// A position in a sample buffer: one index into its floats and one into its histograms.
#[derive(Clone, Copy, Default)]
struct Mark {
    floats: usize,
    histograms: usize,
}

impl Mark {
    #[inline]
    fn end(buffer: &SampleBuffer) -> Self {
        let (floats, histograms) = (buffer.timestamps.len(), buffer.histograms.len());
        Self { floats, histograms }
    }

    /// Returns the earliest timestamp in `samples` at or after this position.
    #[inline]
    fn oldest(self, samples: &SampleBuffer) -> Option<Timestamp> {
        let (float, histogram) = (self.floats, self.histograms);
        Cursor {
            samples,
            float,
            histogram,
        }
        .time()
    }

    /// Returns the latest timestamp in `buffer` at or after this position.
    #[inline]
    fn newest(self, buffer: &SampleBuffer) -> Option<Timestamp> {
        let float = buffer.timestamps[self.floats..].last().copied();
        float.max(buffer.histograms[self.histograms..].last().map(|sample| sample.at))
    }
}

/// Merges the two sorted spans that begin at `begin` and `added`. Returns whether they conflict.
fn reorder(buffer: &mut SampleBuffer, begin: Mark, added: Mark) -> bool {
    // Move the span that starts later to a scratch buffer. The other span's samples before the overlap then stay in
    // place without being compared.
    let earlier = added.oldest(buffer) < oldest_between(buffer, begin, added);
    let later = match earlier {
        true => take_span(buffer, begin, added),
        false => take_span(buffer, added, Mark::end(buffer)),
    };
    let from = Cursor::new(&later).time().unwrap_or(Timestamp::MAX);
    let overlap = Mark {
        floats: begin.floats + buffer.timestamps[begin.floats..].partition_point(|at| *at < from),
        histograms: begin.histograms + buffer.histograms[begin.histograms..].partition_point(|sample| sample.at < from),
    };
    let differ = if !earlier && same_times(buffer, overlap, &later) {
        fill_stale(buffer, overlap, &later)
    } else {
        let tail = take_span(buffer, overlap, Mark::end(buffer));
        let differ = match earlier {
            true => interleave(buffer, &later, &tail),
            false => interleave(buffer, &tail, &later),
        };
        // If the first histogram of the overlap is unchanged, its predecessor is too, so restore its original reset
        // hint.
        if let (Some(old), Some(new)) = (tail.histograms.first(), buffer.histograms.get_mut(overlap.histograms))
            && old.at == new.at
            && histogram_order(&old.histogram, &new.histogram).is_eq()
        {
            new.histogram = old.histogram.clone();
        }
        give_scratch(tail);
        differ
    };
    give_scratch(later);
    differ
}

fn oldest_between(buffer: &SampleBuffer, from: Mark, to: Mark) -> Option<Timestamp> {
    let float = buffer.timestamps[from.floats..to.floats].first().copied();
    let histogram = buffer.histograms[from.histograms..to.histograms].first();
    float.into_iter().chain(histogram.map(|sample| sample.at)).min()
}

/// Moves the samples between two marks to a scratch buffer.
fn take_span(buffer: &mut SampleBuffer, from: Mark, to: Mark) -> SampleBuffer {
    fn shift<T: Copy>(from: &mut Vec<T>, range: std::ops::Range<usize>, to: &mut Vec<T>) {
        to.extend_from_slice(from.drain(range).as_slice());
    }
    let mut span = SCRATCH.with_borrow_mut(Vec::pop).unwrap_or_default();
    shift(&mut buffer.timestamps, from.floats..to.floats, &mut span.timestamps);
    shift(&mut buffer.values, from.floats..to.floats, &mut span.values);
    if !buffer.starts.is_empty() {
        shift(&mut buffer.starts, from.floats..to.floats, &mut span.starts);
    }
    span.histograms
        .extend(buffer.histograms.drain(from.histograms..to.histograms));
    span
}

/// Whether `buffer` from `mark` on and `theirs` hold samples of the same kinds at the same timestamps, as healthy
/// replicas do.
fn same_times(buffer: &SampleBuffer, mark: Mark, theirs: &SampleBuffer) -> bool {
    let histograms = &buffer.histograms[mark.histograms..];
    buffer.timestamps[mark.floats..] == theirs.timestamps
        && histograms.len() == theirs.histograms.len()
        && histograms
            .iter()
            .zip(&theirs.histograms)
            .all(|(our, their)| our.at == their.at)
}

/// Merges `theirs` into `buffer` from `mark` on when both have the same timestamps: fills in stale markers and missing
/// start timestamps. Returns whether any values conflict.
fn fill_stale(buffer: &mut SampleBuffer, mark: Mark, theirs: &SampleBuffer) -> bool {
    let mut differ = false;
    let pairs = buffer.values[mark.floats..].iter().zip(&theirs.values);
    // No early exit, so that the loop is vectorised.
    if pairs.fold(0, |bits, (our, their)| bits | (our.to_bits() ^ their.to_bits())) != 0 {
        differ = fill_stale_floats(buffer, mark, theirs);
    }
    if !theirs.starts.is_empty() {
        fill_starts(buffer, mark, theirs);
    }
    for (our, their) in buffer.histograms[mark.histograms..].iter_mut().zip(&theirs.histograms) {
        if is_stale(their.histogram.sum) {
            continue;
        }
        if is_stale(our.histogram.sum) {
            *our = their.clone();
        } else if histogram_order(&our.histogram, &their.histogram).is_ne() {
            differ = true;
        } else if our.start == 0 {
            our.start = their.start;
        }
    }
    differ
}

/// Copies start timestamps from `theirs` to equal floats that have none, since a replica may not store them.
fn fill_starts(buffer: &mut SampleBuffer, mark: Mark, theirs: &SampleBuffer) {
    buffer.starts.resize(buffer.timestamps.len(), 0);
    let ours = buffer.values[mark.floats..]
        .iter()
        .zip(&mut buffer.starts[mark.floats..]);
    for ((our, start), (their, their_start)) in ours.zip(theirs.values.iter().zip(&theirs.starts)) {
        if *start == 0 && our.to_bits() == their.to_bits() {
            *start = *their_start;
        }
    }
}

fn fill_stale_floats(buffer: &mut SampleBuffer, mark: Mark, theirs: &SampleBuffer) -> bool {
    let mut differ = false;
    for (index, &value) in theirs.values.iter().enumerate() {
        let our_index = mark.floats + index;
        if !is_stale(buffer.values[our_index]) {
            differ |= are_different(buffer.values[our_index], value);
        } else if !is_stale(value) {
            buffer.values[our_index] = value;
            let start = theirs.starts.get(index).copied().unwrap_or(0);
            if start != 0 && buffer.starts.is_empty() {
                buffer.starts.resize(buffer.timestamps.len(), 0);
            }
            if let Some(our_start) = buffer.starts.get_mut(our_index) {
                *our_start = start;
            }
        }
    }
    differ
}

/// Returns whether two values conflict. A stale marker conflicts with nothing.
fn are_different(our: f64, their: f64) -> bool {
    our.to_bits() != their.to_bits() && !is_stale(our) && !is_stale(their)
}

/// Appends both inputs in time order, preferring `ours` at equal timestamps. Returns whether any values conflict.
fn interleave(buffer: &mut SampleBuffer, ours: &SampleBuffer, theirs: &SampleBuffer) -> bool {
    let plain = |samples: &SampleBuffer| samples.histograms.is_empty() && samples.starts.is_empty();
    if plain(ours) && plain(theirs) && buffer.starts.is_empty() {
        interleave_floats(buffer, ours, theirs)
    } else {
        interleave_all(buffer, ours, theirs)
    }
}

/// Interleaves two sample buffers in the usual case: floats without start timestamps.
fn interleave_floats(buffer: &mut SampleBuffer, ours: &SampleBuffer, theirs: &SampleBuffer) -> bool {
    let (mut ours, mut theirs, mut differ) = (Cursor::new(ours), Cursor::new(theirs), false);
    let float = |of: &Cursor<'_>| Some((*of.samples.timestamps.get(of.float)?, *of.samples.values.get(of.float)?));
    while let (Some((our_time, our_value)), Some((their_time, their_value))) = (float(&ours), float(&theirs)) {
        let theirs_counts = their_time < our_time || (their_time == our_time && is_stale(our_value));
        differ |= their_time == our_time && are_different(our_value, their_value);
        buffer.timestamps.push(our_time.min(their_time));
        buffer.values.push(if theirs_counts { their_value } else { our_value });
        ours.float += usize::from(our_time <= their_time);
        theirs.float += usize::from(their_time <= our_time);
    }
    ours.append_to(buffer);
    theirs.append_to(buffer);
    differ
}

/// Interleaves two sample buffers in the general case: floats and histograms, with or without start timestamps.
fn interleave_all(buffer: &mut SampleBuffer, ours: &SampleBuffer, theirs: &SampleBuffer) -> bool {
    let mut differ = false;
    let mut ours = Cursor::new(ours);
    let mut theirs = Cursor::new(theirs);
    while let (Some(our_time), Some(their_time)) = (ours.time(), theirs.time()) {
        if our_time < their_time {
            ours.take(buffer);
        } else if their_time < our_time {
            theirs.take(buffer);
        } else if (ours.is_stale() && !theirs.is_stale())
            || (theirs.has_start() && !ours.has_start() && ours.agrees(&theirs))
        {
            ours.skip();
            theirs.take(buffer);
        } else {
            differ |= ours.is_stale() == theirs.is_stale() && !ours.agrees(&theirs);
            ours.take(buffer);
            theirs.skip();
        }
    }
    ours.append_to(buffer);
    theirs.append_to(buffer);
    differ
}

fn push_float(buffer: &mut SampleBuffer, samples: &SampleBuffer, index: usize) {
    let start = samples.starts.get(index).copied().unwrap_or(0);
    buffer.push_float_started(samples.timestamps[index], samples.values[index], start);
}

/// Iterates over a buffer's floats and histograms in time order.
struct Cursor<'a> {
    samples: &'a SampleBuffer,
    float: usize,
    histogram: usize,
}

impl<'a> Cursor<'a> {
    fn new(samples: &'a SampleBuffer) -> Self {
        Self {
            samples,
            float: 0,
            histogram: 0,
        }
    }

    #[inline]
    fn head(&self) -> (Option<Timestamp>, Option<&'a HistogramSample>) {
        (
            self.samples.timestamps.get(self.float).copied(),
            self.samples.histograms.get(self.histogram),
        )
    }

    #[inline]
    fn time(&self) -> Option<Timestamp> {
        match self.head() {
            (Some(float), Some(histogram)) => Some(float.min(histogram.at)),
            (Some(float), None) => Some(float),
            (None, histogram) => histogram.map(|h| h.at),
        }
    }

    fn at_float(&self) -> bool {
        match self.head() {
            (Some(float), Some(histogram)) => float <= histogram.at,
            (float, _) => float.is_some(),
        }
    }

    fn is_stale(&self) -> bool {
        if self.at_float() {
            is_stale(self.samples.values[self.float])
        } else {
            self.samples
                .histograms
                .get(self.histogram)
                .is_some_and(|h| is_stale(h.histogram.sum))
        }
    }

    fn has_start(&self) -> bool {
        match self.at_float() {
            true => self.samples.starts.get(self.float).is_some_and(|start| *start != 0),
            false => self.head().1.is_some_and(|sample| sample.start != 0),
        }
    }

    /// Whether the current samples of both cursors have the same value.
    fn agrees(&self, other: &Self) -> bool {
        let histogram = |of: &Self| of.head().1.filter(|_| !of.at_float());
        match (histogram(self), histogram(other)) {
            (Some(ours), Some(theirs)) => histogram_order(&ours.histogram, &theirs.histogram).is_eq(),
            (None, None) => self.samples.values[self.float].to_bits() == other.samples.values[other.float].to_bits(),
            _ => false,
        }
    }

    fn skip(&mut self) {
        if self.at_float() {
            self.float += 1
        } else {
            self.histogram += 1
        }
    }

    /// Appends the remaining samples to `buffer`.
    fn append_to(self, buffer: &mut SampleBuffer) {
        let Cursor {
            samples,
            float,
            histogram,
        } = self;
        if buffer.starts.is_empty() && samples.starts.is_empty() {
            buffer.timestamps.extend_from_slice(&samples.timestamps[float..]);
            buffer.values.extend_from_slice(&samples.values[float..]);
        } else {
            for index in float..samples.timestamps.len() {
                push_float(buffer, samples, index);
            }
        }
        buffer.push_histogram_of(&samples.histograms, histogram);
        let rest = samples.histograms.get(histogram + 1..).unwrap_or_default();
        buffer.histograms.extend_from_slice(rest);
    }

    fn take(&mut self, buffer: &mut SampleBuffer) {
        if self.at_float() {
            push_float(buffer, self.samples, self.float);
        } else {
            buffer.push_histogram_of(&self.samples.histograms, self.histogram);
        }
        self.skip();
    }
}

/// Scratch buffers that grew beyond this many samples are not reused (a month at 15 s has 172,800).
const SCRATCH_SAMPLES_MAX: usize = 1 << 16;

thread_local! {
    /// At most two buffers, reused for all series that a thread reads.
    static SCRATCH: RefCell<Vec<SampleBuffer>> = const { RefCell::new(Vec::new()) };
}

fn give_scratch(mut buffer: SampleBuffer) {
    buffer.clear();
    if buffer.timestamps.capacity() <= SCRATCH_SAMPLES_MAX {
        SCRATCH.with_borrow_mut(|kept| kept.push(buffer));
    }
}
