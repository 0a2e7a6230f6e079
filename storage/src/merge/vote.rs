//! The majority vote among replicas that hold different samples at one timestamp.
//!
//! A ring member that was down may have accepted a value that the quorum rejected as a duplicate. A replica without the
//! timestamp has no vote, and a stale marker wins only if no replica has a value. A tie goes to the greater value, so
//! the result does not depend on the order of the replicas.

use model::{
    histogram::Histogram,
    sample::{SampleBuffer, is_stale},
    time::Timestamp,
};
use std::cmp::Ordering;

/// Puts the union of `replicas` in the place of what `out` holds from its float number `floats` and its histogram number `histograms` on.
pub fn elect(replicas: &[SampleBuffer], (floats, histograms): (usize, usize), out: &mut SampleBuffer) {
    out.timestamps.truncate(floats);
    out.values.truncate(floats);
    out.starts.truncate(floats);
    out.histograms.truncate(histograms);
    let mut voices: Vec<Voice<'_>> = replicas.iter().flat_map(voices_of).collect();
    // Stable, so that of equal values that of the first replica is taken, with what else it knows.
    voices.sort_by_key(|voice| voice.at);
    for voices in voices.chunk_by(|a, b| a.at == b.at) {
        if let Some(elected) = elected(voices) {
            elected.push_to(out);
        }
    }
}

/// What a replica says of a moment.
struct Voice<'a> {
    at: Timestamp,
    samples: &'a SampleBuffer,
    index: usize,
    histogram: Option<&'a Histogram>,
}

fn voices_of(samples: &SampleBuffer) -> impl Iterator<Item = Voice<'_>> {
    let floats = samples.timestamps.iter().enumerate().map(|(index, at)| Voice {
        at: *at,
        samples,
        index,
        histogram: None,
    });
    let histograms = samples.histograms.iter().enumerate().map(|(index, sample)| Voice {
        at: sample.at,
        samples,
        index,
        histogram: Some(&sample.histogram),
    });
    floats.chain(histograms)
}

fn elected<'a, 'b>(voices: &'b [Voice<'a>]) -> Option<&'b Voice<'a>> {
    let (first, others) = voices.split_first()?;
    if others.iter().all(|other| first.order(other).is_eq()) {
        return voices.iter().find(|voice| voice.start() != 0).or(Some(first));
    }
    // Those that say the same stand side by side, the first replica before the others.
    let mut sorted: Vec<&Voice<'_>> = voices.iter().collect();
    sorted.sort_by(|a, b| a.order(b));
    let sides = sorted.chunk_by(|a, b| a.order(b).is_eq());
    // Of equally many the last is found, which has the greatest value.
    let winner = sides.max_by_key(|side| (side.first().is_some_and(|voice| !is_stale(voice.number())), side.len()))?;
    winner
        .iter()
        .find(|voice| voice.start() != 0)
        .or(winner.first())
        .copied()
}

impl Voice<'_> {
    /// The value, of a histogram its sum, which also tells whether it is stale.
    fn number(&self) -> f64 {
        self.histogram
            .map_or_else(|| self.samples.values[self.index], |histogram| histogram.sum)
    }

    fn start(&self) -> Timestamp {
        match self.histogram {
            Some(_) => self.samples.histograms[self.index].start,
            None => self.samples.starts.get(self.index).copied().unwrap_or(0),
        }
    }

    fn order(&self, other: &Self) -> Ordering {
        match (self.histogram, other.histogram) {
            (Some(ours), Some(theirs)) => histogram_order(ours, theirs),
            (None, None) => self.number().total_cmp(&other.number()),
            (ours, theirs) => ours.is_some().cmp(&theirs.is_some()),
        }
    }

    fn push_to(&self, out: &mut SampleBuffer) {
        if self.histogram.is_some() {
            return out.push_histogram_of(&self.samples.histograms, self.index);
        }
        out.push_float_started(self.at, self.samples.values[self.index], self.start());
    }
}

/// Some fixed order of histograms, in which those are equal that say the same. Where the buckets lie is passed over, as is what is known of
/// resets: both depend on the neighbours in a chunk.
pub fn histogram_order(a: &Histogram, b: &Histogram) -> Ordering {
    let numbers = |of: &Histogram| [of.count, of.sum, of.zero_count, of.zero_threshold].map(in_order);
    numbers(a)
        .cmp(&numbers(b))
        .then_with(|| a.schema.cmp(&b.schema))
        .then_with(|| filled(&a.positive_buckets).cmp(filled(&b.positive_buckets)))
        .then_with(|| filled(&a.negative_buckets).cmp(filled(&b.negative_buckets)))
}

fn filled(counts: &[f64]) -> impl Iterator<Item = i64> {
    counts
        .iter()
        .filter(|count| **count != 0.0)
        .map(|count| in_order(*count))
}

/// A number for each float, in the order of [`f64::total_cmp`].
fn in_order(value: f64) -> i64 {
    let bits = value.to_bits() as i64;
    bits ^ ((bits >> 63) as u64 >> 1) as i64
}
