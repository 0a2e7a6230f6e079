//! The exact union of a series' samples from several sources: every timestamp once, and no invented value.
//!
//! A value beats a stale marker. Among the sources of one process the first wins a conflict. Processes vote
//! ([`elect`]), so the result does not depend on which is queried, and a value that the quorum rejected loses. Votes
//! are counted only for series with a conflict.

use model::{
    sample::{HistogramSample, SampleBuffer, is_stale},
    select::{Chunk, Samples, SelectError},
    time::{TimeRange, Timestamp},
};
use std::cell::RefCell;
use storage::chunk::{distinct, elect, histogram_order};

/// Samples of the same labels from several sources.
pub struct UnionSamples {
    parts: Vec<Box<dyn Samples>>,
    /// Whether most parts decide where they differ, and not the first.
    votes: bool,
}

impl UnionSamples {
    /// Joins `parts`, which are in the order of preference; a lone part is handed back as it is.
    pub fn join(parts: Vec<Box<dyn Samples>>) -> Box<dyn Samples> {
        Self::of(parts, false)
    }

    /// Joins what several processes have. The first `near` parts are of one process and have one vote together, each other part has its
    /// own.
    pub fn join_processes(mut parts: Vec<Box<dyn Samples>>, near: usize) -> Box<dyn Samples> {
        if near >= parts.len() {
            return Self::join(parts);
        }
        if near > 1 {
            let far = parts.split_off(near);
            parts = vec![Self::join(parts)];
            parts.extend(far);
        }
        Self::of(parts, true)
    }

    fn of(mut parts: Vec<Box<dyn Samples>>, votes: bool) -> Box<dyn Samples> {
        match parts.pop() {
            Some(lone) if parts.is_empty() => lone,
            last => {
                parts.extend(last);
                Box::new(Self { parts, votes })
            }
        }
    }

    /// Reads once more what lies behind the mark, asking all parts about each timestamp.
    fn count_votes(&self, range: TimeRange, mark: Mark, buffer: &mut SampleBuffer) -> Result<(), SelectError> {
        let held = self.parts.iter().map(|part| {
            let mut samples = SampleBuffer::default();
            part.read(range, &mut samples).map(|()| samples)
        });
        elect(
            &held.collect::<Result<Vec<_>, _>>()?,
            (mark.floats, mark.histograms),
            buffer,
        );
        Ok(())
    }
}

impl Samples for UnionSamples {
    fn read(&self, range: TimeRange, buffer: &mut SampleBuffer) -> Result<(), SelectError> {
        let Some((first, rest)) = self.parts.split_first() else {
            return Ok(());
        };
        // The buffer may hold samples of the caller already; only what lies behind this mark is ours.
        let mark = Mark {
            floats: buffer.timestamps.len(),
            histograms: buffer.histograms.len(),
        };
        first.read(range, buffer)?;
        let mut theirs = take_scratch();
        for part in rest {
            theirs.clear();
            part.read(range, &mut theirs)?;
            if fold(buffer, mark, &theirs) && self.votes {
                give_scratch(theirs);
                return self.count_votes(range, mark, buffer);
            }
        }
        give_scratch(theirs);
        Ok(())
    }

    fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
        let mut chunks = Vec::new();
        for part in &self.parts {
            chunks.extend(part.chunks()?);
        }
        Ok(distinct(chunks))
    }

    fn held_bytes(&self) -> usize {
        self.parts.iter().map(|part| part.held_bytes()).sum()
    }
}

/// Where the samples of this series begin in a shared buffer.
#[derive(Clone, Copy)]
struct Mark {
    floats: usize,
    histograms: usize,
}

/// Folds `theirs` into what `buffer` holds behind `mark`; whether the two have different values somewhere, of which ours were kept.
fn fold(buffer: &mut SampleBuffer, mark: Mark, theirs: &SampleBuffer) -> bool {
    let Some((theirs_first, theirs_last)) = ends(
        theirs,
        Mark {
            floats: 0,
            histograms: 0,
        },
    ) else {
        return false;
    };
    match ends(buffer, mark) {
        Some((_, last)) if last >= theirs_first => {}
        _ => {
            Cursor::new(theirs).append_to(buffer);
            return false;
        }
    }
    if same_times(buffer, mark, theirs) {
        return fill_stale(buffer, mark, theirs);
    }
    let mut ours = take_scratch();
    split_off(buffer, mark, &mut ours);
    let begins_behind = Cursor::new(&ours).time().is_some_and(|first| theirs_last < first);
    let differ = if begins_behind {
        Cursor::new(theirs).append_to(buffer);
        Cursor::new(&ours).append_to(buffer);
        false
    } else {
        interleave(buffer, &ours, theirs)
    };
    give_scratch(ours);
    differ
}

/// First and last timestamp behind the mark.
fn ends(buffer: &SampleBuffer, mark: Mark) -> Option<(Timestamp, Timestamp)> {
    let floats = &buffer.timestamps[mark.floats..];
    let histograms = &buffer.histograms[mark.histograms..];
    let floats = floats.first().copied().zip(floats.last().copied());
    let histograms = histograms.first().map(|h| h.at).zip(histograms.last().map(|h| h.at));
    match (floats, histograms) {
        (Some(f), Some(h)) => Some((f.0.min(h.0), f.1.max(h.1))),
        (one, other) => one.or(other),
    }
}

/// Whether both hold samples of the same kinds at the same times: the rule among healthy replicas.
fn same_times(buffer: &SampleBuffer, mark: Mark, theirs: &SampleBuffer) -> bool {
    let histograms = &buffer.histograms[mark.histograms..];
    buffer.timestamps[mark.floats..] == theirs.timestamps
        && histograms.len() == theirs.histograms.len()
        && histograms
            .iter()
            .zip(&theirs.histograms)
            .all(|(our, their)| our.at == their.at)
}

/// Both have the same times: only stale markers give way. Whether values differ.
fn fill_stale(buffer: &mut SampleBuffer, mark: Mark, theirs: &SampleBuffer) -> bool {
    let mut differ = false;
    let pairs = buffer.values[mark.floats..].iter().zip(&theirs.values);
    // Without a way out of the loop, so that many are compared at once.
    if pairs.fold(0, |bits, (our, their)| bits | (our.to_bits() ^ their.to_bits())) != 0 {
        differ = fill_stale_floats(buffer, mark, theirs);
    }
    for (our, their) in buffer.histograms[mark.histograms..].iter_mut().zip(&theirs.histograms) {
        if is_stale(their.histogram.sum) {
            continue;
        }
        if is_stale(our.histogram.sum) {
            *our = their.clone();
        } else {
            differ |= histogram_order(&our.histogram, &their.histogram).is_ne();
        }
    }
    differ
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

/// Whether these are two values; a stale marker is none.
fn are_different(our: f64, their: f64) -> bool {
    our.to_bits() != their.to_bits() && !is_stale(our) && !is_stale(their)
}

/// Moves what lies behind the mark to `tail`, which is empty.
fn split_off(buffer: &mut SampleBuffer, mark: Mark, tail: &mut SampleBuffer) {
    tail.timestamps.extend_from_slice(&buffer.timestamps[mark.floats..]);
    tail.values.extend_from_slice(&buffer.values[mark.floats..]);
    if !buffer.starts.is_empty() {
        tail.starts.extend_from_slice(&buffer.starts[mark.floats..]);
        buffer.starts.truncate(mark.floats);
    }
    tail.histograms.extend(buffer.histograms.drain(mark.histograms..));
    buffer.timestamps.truncate(mark.floats);
    buffer.values.truncate(mark.floats);
}

/// Appends the two in the order of time; `ours` is preferred. Whether values differ.
fn interleave(buffer: &mut SampleBuffer, ours: &SampleBuffer, theirs: &SampleBuffer) -> bool {
    let plain = |samples: &SampleBuffer| samples.histograms.is_empty() && samples.starts.is_empty();
    if plain(ours) && plain(theirs) && buffer.starts.is_empty() {
        interleave_floats(buffer, ours, theirs)
    } else {
        interleave_all(buffer, ours, theirs)
    }
}

/// The usual case: floats without start timestamps.
fn interleave_floats(buffer: &mut SampleBuffer, ours: &SampleBuffer, theirs: &SampleBuffer) -> bool {
    let mut differ = false;
    let most = ours.timestamps.len() + theirs.timestamps.len();
    buffer.timestamps.reserve(most);
    buffer.values.reserve(most);
    let mut our = ours
        .timestamps
        .iter()
        .copied()
        .zip(ours.values.iter().copied())
        .peekable();
    let mut their = theirs
        .timestamps
        .iter()
        .copied()
        .zip(theirs.values.iter().copied())
        .peekable();
    while let (Some(&(our_time, our_value)), Some(&(their_time, their_value))) = (our.peek(), their.peek()) {
        let theirs_counts = their_time < our_time || (their_time == our_time && is_stale(our_value));
        differ |= their_time == our_time && are_different(our_value, their_value);
        buffer.timestamps.push(our_time.min(their_time));
        buffer.values.push(if theirs_counts { their_value } else { our_value });
        if our_time <= their_time {
            our.next();
        }
        if their_time <= our_time {
            their.next();
        }
    }
    for (at, value) in our.chain(their) {
        buffer.timestamps.push(at);
        buffer.values.push(value);
    }
    differ
}

/// Floats and histograms, with or without start timestamps.
fn interleave_all(buffer: &mut SampleBuffer, ours: &SampleBuffer, theirs: &SampleBuffer) -> bool {
    let mut differ = false;
    let mut ours = Cursor::new(ours);
    let mut theirs = Cursor::new(theirs);
    while let (Some(our_time), Some(their_time)) = (ours.time(), theirs.time()) {
        if our_time < their_time {
            ours.take(buffer);
        } else if their_time < our_time {
            theirs.take(buffer);
        } else if ours.is_stale() && !theirs.is_stale() {
            ours.skip();
            theirs.take(buffer);
        } else {
            differ |= !theirs.is_stale() && !ours.agrees(&theirs);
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

/// Walks the two columns of a buffer in the order of time.
pub(crate) struct Cursor<'a> {
    samples: &'a SampleBuffer,
    float: usize,
    histogram: usize,
}

impl<'a> Cursor<'a> {
    pub(crate) fn new(samples: &'a SampleBuffer) -> Self {
        Self {
            samples,
            float: 0,
            histogram: 0,
        }
    }

    fn head(&self) -> (Option<Timestamp>, Option<&'a HistogramSample>) {
        (
            self.samples.timestamps.get(self.float).copied(),
            self.samples.histograms.get(self.histogram),
        )
    }

    pub(crate) fn time(&self) -> Option<Timestamp> {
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

    pub(crate) fn is_stale(&self) -> bool {
        if self.at_float() {
            is_stale(self.samples.values[self.float])
        } else {
            self.samples
                .histograms
                .get(self.histogram)
                .is_some_and(|h| is_stale(h.histogram.sum))
        }
    }

    /// Whether both have the same value.
    fn agrees(&self, other: &Self) -> bool {
        let histogram = |of: &Self| of.samples.histograms.get(of.histogram).filter(|_| !of.at_float());
        match (histogram(self), histogram(other)) {
            (Some(ours), Some(theirs)) => histogram_order(&ours.histogram, &theirs.histogram).is_eq(),
            (None, None) => self.size().map(f64::to_bits) == other.size().map(f64::to_bits),
            _ => false,
        }
    }

    /// The value, of a histogram its count; what never falls in a counter.
    pub(crate) fn size(&self) -> Option<f64> {
        if self.at_float() {
            self.samples.values.get(self.float).copied()
        } else {
            let histogram = self.samples.histograms.get(self.histogram);
            histogram.map(|sample| sample.histogram.count)
        }
    }

    pub(crate) fn skip(&mut self) {
        if self.at_float() {
            self.float += 1
        } else {
            self.histogram += 1
        }
    }

    /// Appends all that is left.
    pub(crate) fn append_to(self, buffer: &mut SampleBuffer) {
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

    pub(crate) fn take(&mut self, buffer: &mut SampleBuffer) {
        if self.at_float() {
            push_float(buffer, self.samples, self.float);
        } else {
            buffer.push_histogram_of(&self.samples.histograms, self.histogram);
        }
        self.skip();
    }
}

/// A scratch buffer that grew beyond so many samples is not kept (a month at 15 s has 172,800).
const SCRATCH_SAMPLES_MAX: usize = 1 << 16;

/// Scratch buffers that a thread keeps: the deepest nesting in use is a fan-out inside a fan-out.
const SCRATCH_BUFFERS_MAX: usize = 4;

thread_local! {
    /// A query reads thousands of series on few threads; without this each read would allocate anew.
    static SCRATCH: RefCell<Vec<SampleBuffer>> = const { RefCell::new(Vec::new()) };
}

fn take_scratch() -> SampleBuffer {
    SCRATCH.with_borrow_mut(Vec::pop).unwrap_or_default()
}

fn give_scratch(mut buffer: SampleBuffer) {
    buffer.clear();
    SCRATCH.with_borrow_mut(|kept| {
        if kept.len() < SCRATCH_BUFFERS_MAX && buffer.timestamps.capacity() <= SCRATCH_SAMPLES_MAX {
            kept.push(buffer);
        }
    });
}
