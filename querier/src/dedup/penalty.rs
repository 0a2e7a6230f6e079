//! Thanos's penalty deduplication, for results identical to Thanos's.
//!
//! It stays with one replica until a gap of two intervals, and skips samples of the other after a switch. Chunks are
//! assigned to virtual replicas without overlap, whatever their origin. For counter functions it first removes resets
//! and NaNs from each replica, so `resets()` is always 0, and then raises the counter at each switch.

use crate::downsampled::ReadChunks;
use model::{
    sample::{HistogramSample, SampleBuffer, is_stale},
    select::{Chunk, Hints, Reading, Samples, SelectError},
    time::{TimeRange, Timestamp},
};
use storage::chunk::ChunkSamples;

/// The penalty of the replica that was not chosen first, before the scrape interval is known.
const FIRST_PENALTY_MS: i64 = 5000;

/// Returns whether the counters of a selector inside `function` are adjusted.
pub(super) fn adjusts_counters(function: &str) -> bool {
    Reading::of(function) == Reading::Counter
}

/// Merges replicas for the compactor.
pub fn by_penalty(replicas: Vec<Box<dyn Samples>>) -> Box<dyn Samples> {
    Box::new(PenaltySamples::new(replicas, false, 0))
}

/// The replicas of a series, deduplicated by Thanos's penalty algorithm.
pub(crate) struct PenaltySamples {
    replicas: Vec<Box<dyn Samples>>,
    counter: bool,
    /// How long before the read range the choice between replicas starts.
    lead_ms: i64,
    /// For a downsampled series, the callback that turns a run of non-overlapping chunks into samples.
    read_chunks: Option<ReadChunks>,
}

impl PenaltySamples {
    /// Joins the replicas of a series. With `counter`, values are raised where the replica changes so that they never
    /// decrease. The choice between replicas starts `lead_ms` before the read range.
    pub(crate) fn new(replicas: Vec<Box<dyn Samples>>, counter: bool, lead_ms: i64) -> Self {
        Self {
            replicas,
            counter,
            lead_ms,
            read_chunks: None,
        }
    }

    /// Joins the chunks of all replicas of a downsampled series.
    pub(crate) fn of_chunks(chunks: Vec<Chunk>, read_chunks: ReadChunks, hints: &Hints) -> Self {
        let all = Box::new(ChunkSamples::new(chunks, "replica".into()));
        Self {
            read_chunks: Some(read_chunks),
            ..Self::new(vec![all], adjusts_counters(&hints.function), hints.lead_ms)
        }
    }

    /// Distributes the chunks that overlap `range` over virtual replicas, within each of which chunks do not overlap.
    fn virtual_replicas(&self, range: TimeRange) -> Result<Vec<Vec<Chunk>>, SelectError> {
        let mut chunks = self.chunks()?;
        chunks.retain(|chunk| range.overlaps(TimeRange::new(chunk.min_time, chunk.max_time)));
        chunks.dedup();
        let mut virtual_replicas: Vec<Vec<Chunk>> = Vec::new();
        for chunk in chunks {
            let fits = |virtual_replica: &&mut Vec<Chunk>| {
                virtual_replica.last().is_none_or(|last| last.max_time < chunk.min_time)
            };
            match virtual_replicas.iter_mut().find(fits) {
                Some(virtual_replica) => virtual_replica.push(chunk),
                None => virtual_replicas.push(vec![chunk]),
            }
        }
        Ok(virtual_replicas)
    }
}

impl Samples for PenaltySamples {
    fn read(&self, range: TimeRange, buffer: &mut SampleBuffer) -> Result<(), SelectError> {
        let mut joined: Option<Vec<Sample>> = None;
        let requested = range;
        let range = TimeRange::new(requested.min.saturating_sub(self.lead_ms), requested.max);
        for virtual_replica in self.virtual_replicas(range)? {
            let mut samples = SampleBuffer::default();
            // Read a counter's chunks in full, because its increase is accumulated from the start of its first chunk.
            let span = if self.counter { TimeRange::ALL } else { range };
            match &self.read_chunks {
                Some(read_chunks) => read_chunks(virtual_replica).read(span, &mut samples)?,
                None => ChunkSamples::new(virtual_replica, "replica".into()).read(span, &mut samples)?,
            }
            let mut samples = in_order(samples);
            if self.counter {
                samples = without_resets(samples);
                samples.retain(|sample| range.contains(sample.at));
            }
            joined = Some(match joined {
                None => samples,
                Some(before) => join(before, samples, self.counter),
            });
        }
        let joined = joined.unwrap_or_default().into_iter();
        for sample in joined.filter(|sample| requested.contains(sample.at)) {
            match sample.value {
                Value::Float { value, start } => buffer.push_float_started(sample.at, value, start),
                Value::Histogram(mut histogram) => {
                    // The previous sample may come from another replica, so the reset hint is invalid.
                    histogram.forget_reset();
                    buffer.histograms.push(histogram);
                }
            }
        }
        Ok(())
    }

    fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
        let mut chunks = Vec::new();
        for replica in &self.replicas {
            chunks.extend(replica.chunks()?);
        }
        chunks.sort_by_key(|chunk| (chunk.min_time, chunk.max_time));
        Ok(chunks)
    }

    /// The choice of replica depends on where a read starts, and each sample is copied twice.
    fn for_each_size(&self, visit: &mut dyn FnMut(TimeRange, usize)) {
        for replica in &self.replicas {
            replica.for_each_size(&mut |_, bytes| visit(TimeRange::ALL, 2 * bytes));
        }
    }

    fn held_bytes(&self) -> usize {
        self.replicas.iter().map(|part| part.held_bytes()).sum()
    }
}

/// A float or histogram sample.
struct Sample {
    at: Timestamp,
    value: Value,
}

enum Value {
    Float { value: f64, start: Timestamp },
    Histogram(HistogramSample),
}

/// Merges the floats and histograms of a buffer in time order.
fn in_order(samples: SampleBuffer) -> Vec<Sample> {
    let SampleBuffer {
        timestamps,
        values,
        starts,
        histograms,
        ..
    } = samples;
    let floats = timestamps.into_iter().zip(values).enumerate();
    let floats = floats.map(|(index, (at, value))| Sample {
        at,
        value: Value::Float {
            value,
            start: starts.get(index).copied().unwrap_or(0),
        },
    });
    let histograms = histograms.into_iter().map(|histogram| Sample {
        at: histogram.at,
        value: Value::Histogram(histogram),
    });
    let mut all: Vec<Sample> = floats.chain(histograms).collect();
    all.sort_by_key(|sample| sample.at);
    all
}

/// Removes counter resets by accumulating increases, and drops NaNs. Histograms are unchanged.
fn without_resets(samples: Vec<Sample>) -> Vec<Sample> {
    let (mut total, mut last) = (0.0, None);
    let mut steady = Vec::with_capacity(samples.len());
    for mut sample in samples {
        if let Value::Float { value, .. } = &mut sample.value {
            if value.is_nan() {
                continue;
            }
            total += match last {
                Some(last) if *value >= last => *value - last,
                _ => *value,
            };
            last = Some(*value);
            *value = total;
        }
        steady.push(sample);
    }
    steady
}

/// One of the two replicas being merged.
struct Side {
    samples: std::iter::Peekable<std::vec::IntoIter<Sample>>,
    /// The minimum time, in milliseconds, between the last emitted sample and the next sample taken from this replica.
    penalty: i64,
    /// The offset added to this replica's counter values.
    offset: f64,
}

impl Side {
    fn new(samples: Vec<Sample>) -> Self {
        Self {
            samples: samples.into_iter().peekable(),
            penalty: 0,
            offset: 0.0,
        }
    }

    /// Skips the samples within the penalty after `last`, and returns the next timestamp.
    fn seek(&mut self, last: Option<Timestamp>) -> Option<Timestamp> {
        if let Some(last) = last {
            let earliest = last.saturating_add(1).saturating_add(self.penalty);
            while self.samples.next_if(|sample| sample.at < earliest).is_some() {}
        }
        self.samples.peek().map(|sample| sample.at)
    }

    /// Returns the next value with its offset, if it is a float.
    fn next_value(&mut self) -> Option<f64> {
        match self.samples.peek()?.value {
            Value::Float { value, .. } => Some(value + self.offset),
            Value::Histogram(_) => None,
        }
    }

    /// Raises the offset so that the next value is at least `last_value`.
    fn raise_to(&mut self, last_value: f64) {
        if let Some(value) = self.next_value()
            && last_value > value
        {
            self.offset += last_value - value;
        }
    }

    fn take(&mut self) -> Option<Sample> {
        self.samples.next().map(|mut sample| {
            // Adding anything, even 0, would turn a stale marker into an ordinary NaN.
            if let Value::Float { value, .. } = &mut sample.value
                && !is_stale(*value)
            {
                *value += self.offset;
            }
            sample
        })
    }
}

/// Merges two replicas. The active one continues, and the other takes over only after a gap of two intervals.
fn join(a: Vec<Sample>, b: Vec<Sample>, counter: bool) -> Vec<Sample> {
    let mut out: Vec<Sample> = Vec::with_capacity(a.len().max(b.len()));
    let (mut a, mut b) = (Side::new(a), Side::new(b));
    let mut a_is_active = true;
    loop {
        let last = out.last().map(|sample| sample.at);
        let (at_a, at_b) = (a.seek(last), b.seek(last));
        let a_was_active = a_is_active;
        match (at_a, at_b) {
            (None, None) => return out,
            (Some(_), None) => a_is_active = true,
            (None, Some(_)) => a_is_active = false,
            (Some(at_a), Some(at_b)) => {
                a_is_active = at_a <= at_b;
                let (at, other) = if a_is_active { (at_a, &mut b) } else { (at_b, &mut a) };
                other.penalty = last.map_or(FIRST_PENALTY_MS, |last| at.saturating_sub(last).saturating_mul(2));
            }
        }
        let last_value = match out.last().map(|sample| &sample.value) {
            Some(Value::Float { value, .. }) => Some(*value),
            Some(Value::Histogram(_)) | None => None,
        };
        let active = if a_is_active { &mut a } else { &mut b };
        active.penalty = 0;
        if let Some(last_value) = last_value.filter(|_| counter && a_was_active != a_is_active) {
            active.raise_to(last_value);
        }
        out.extend(active.take());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn floats(samples: &[(i64, f64)]) -> Vec<Sample> {
        let sample = |&(at, value): &(i64, f64)| Sample {
            at,
            value: Value::Float { value, start: 0 },
        };
        samples.iter().map(sample).collect()
    }

    fn joined(a: &[(i64, f64)], b: &[(i64, f64)], counter: bool) -> Vec<(i64, f64)> {
        let read = |sample: Sample| match sample.value {
            Value::Float { value, .. } => (sample.at, value),
            Value::Histogram(_) => panic!("no histogram was given"),
        };
        join(floats(a), floats(b), counter).into_iter().map(read).collect()
    }

    #[test]
    fn first_replica_is_used_until_a_gap_of_two_intervals() {
        let a = [
            (10_000, 1.0),
            (20_000, 2.0),
            (30_000, 3.0),
            (80_000, 8.0),
            (90_000, 9.0),
        ];
        let b: Vec<(i64, f64)> = (1..10).map(|i| (i * 10_000 + 3000, i as f64 + 0.5)).collect();
        let expected = [
            (10_000, 1.0),
            (20_000, 2.0),
            (30_000, 3.0),
            (53_000, 5.5),
            (63_000, 6.5),
            (73_000, 7.5),
            (83_000, 8.5),
            (93_000, 9.5),
        ];
        assert_eq!(joined(&a, &b, false), expected);
    }

    #[test]
    fn penalty_replica_choice_depends_on_how_far_before_the_range_reading_starts() {
        let replica = |phase: i64| -> Box<dyn Samples> {
            let times: Vec<i64> = (0..20).map(|scrape| phase + scrape * 60_000).collect();
            let chunk = storage::chunk::encode_floats(&times, &[1.0; 20]);
            Box::new(ChunkSamples::new(vec![chunk], "replica".into()))
        };
        let read = |lead_ms| {
            let both = PenaltySamples::new(vec![replica(10_000), replica(42_000)], false, lead_ms);
            let mut buffer = SampleBuffer::default();
            both.read(TimeRange::new(300_000, 500_000), &mut buffer).unwrap();
            buffer.timestamps
        };
        // The first replica is dropped at once, because the initial penalty is short.
        assert_eq!(read(0), [310_000, 342_000, 402_000, 462_000]);
        assert_eq!(read(300_000), [342_000, 402_000, 462_000]);
    }

    #[test]
    fn counter_adjustment_preserves_stale_markers() {
        let a = [(10_000, 1.0), (20_000, model::sample::STALE_NAN)];
        assert!(is_stale(joined(&a, &[(13_000, 1.0)], true)[1].1));
    }

    #[test]
    fn counter_resets_are_accumulated_and_nans_are_dropped() {
        let samples = [(1, 5.0), (2, 7.0), (3, f64::NAN), (4, 1.0), (5, 4.0)];
        let steady: Vec<(i64, f64)> = without_resets(floats(&samples))
            .iter_mut()
            .map(|sample| match sample.value {
                Value::Float { value, .. } => (sample.at, value),
                Value::Histogram(_) => panic!("no histogram was given"),
            })
            .collect();
        assert_eq!(steady, [(1, 5.0), (2, 7.0), (4, 8.0), (5, 11.0)]);
    }

    #[test]
    fn counter_does_not_decrease_at_a_replica_switch() {
        let a = [(10_000, 100.0), (20_000, 200.0)];
        let b = [
            (13_000, 5.0),
            (23_000, 6.0),
            (33_000, 7.0),
            (43_000, 8.0),
            (53_000, 9.0),
        ];
        let expected = [(10_000, 100.0), (20_000, 200.0), (43_000, 200.0), (53_000, 201.0)];
        assert_eq!(joined(&a, &b, true), expected);
    }
}
