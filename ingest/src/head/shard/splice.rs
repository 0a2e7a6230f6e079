//! Inserts missed samples among the in-order samples of a series. The chunks are encoded again, as if the samples had
//! arrived in time, so they equal those of a replica that missed nothing.

use super::{Shard, known::is_same_histogram};
use crate::head::{
    chunk::{FLAG_CLOSED, FLAG_HISTOGRAM, FLAG_OPEN_HISTOGRAMS, Hot},
    out_of_order::{OooValue, Plain},
};
use model::{
    histogram::{Histogram, ResetHint},
    sample::{STALE_NAN_BITS, SampleBuffer},
    time::{TimeRange, Timestamp},
};
use storage::chunk::{self, ChunkError, HistogramChunk};

/// The offset of the byte in a histogram chunk that records whether the counter was reset before its first sample.
const RESET_HEADER: usize = 2;

/// A sample of either type.
pub(crate) type Sample = (Timestamp, OooValue);

/// Appends the samples of a chunk.
pub(crate) fn decode_samples(encoding: u8, data: &[u8], out: &mut Vec<Sample>) -> Result<(), ChunkError> {
    let mut buffer = SampleBuffer::default();
    chunk::decode(encoding, data, TimeRange::ALL, &mut buffer)?;
    out.extend(OooValue::all_of(&buffer));
    Ok(())
}

/// Returns whether two samples have the same value, whatever their start timestamps.
pub(crate) fn is_same_value(one: &OooValue, other: &OooValue) -> bool {
    match (one.plain(), other.plain()) {
        (Plain::Histogram(one), Plain::Histogram(other)) => is_same_histogram(one, other),
        (one, other) => one == other,
    }
}

impl Shard {
    /// Inserts the ascending samples in `missed` into the series, and leaves only the inserted ones in `missed`. Skips
    /// a sample if its timestamp already exists, is after the series' newest sample, or is not after the last chunk
    /// that was written to a block. From `replaces_from` on, a missed sample replaces an in-order sample that has a
    /// different value. Returns the latest timestamp at which the series kept its own, different value.
    pub(crate) fn splice(
        &mut self,
        row: usize,
        missed: &mut Vec<Sample>,
        replaces_from: Timestamp,
    ) -> Option<Timestamp> {
        let Some(open) = self.open_chunk(row).filter(|_| self.hot[row].flags & FLAG_CLOSED == 0) else {
            missed.clear();
            return None;
        };
        let sealed = &self.cold[row].sealed;
        let uncut = sealed
            .iter()
            .rposition(|chunk| chunk.block != 0)
            .map_or(0, |cut| cut + 1);
        let cut_until = uncut.checked_sub(1).map(|cut| sealed[cut].max_time());
        missed.retain(|(at, _)| {
            Some(*at) > cut_until && *at <= open.max_time && self.ooo.lookup(row, *at, &self.sealed).is_none()
        });
        let oldest = missed.first()?.0;
        // Re-encode the last chunk that starts before the oldest missed sample, and all later chunks. Chunks that were
        // already cut are left alone.
        let begun = sealed.partition_point(|chunk| chunk.min_time < oldest) + usize::from(open.min_time < oldest);
        let first = begun.saturating_sub(1).max(uncut);
        let mut open_data = Vec::new();
        self.copy_open(row, &mut open_data);
        let chunks = sealed[first..].iter();
        let chunks = chunks.map(|chunk| (chunk.encoding, self.sealed.view(chunk)));
        let (mut samples, mut header) = (Vec::new(), None);
        for (encoding, data) in chunks.chain([(open.encoding, &open_data[..])]) {
            header = header.or(data.get(RESET_HEADER).copied());
            if decode_samples(encoding, data, &mut samples).is_err() {
                missed.clear();
                return None;
            }
        }
        let mut kept = None;
        missed.retain(|(at, value)| match samples.binary_search_by_key(at, |(at, _)| *at) {
            Ok(own) if is_same_value(&samples[own].1, value) => false,
            Ok(_) if *at < replaces_from => {
                kept = Some(*at);
                false
            }
            _ => true,
        });
        if missed.is_empty() {
            return kept;
        }
        let header = header.filter(|_| samples.first().is_some_and(|(at, _)| *at < missed[0].0));
        samples.retain(|(at, _)| missed.binary_search_by_key(at, |(at, _)| *at).is_err());
        samples.extend_from_slice(missed);
        samples.sort_by_key(|(at, _)| *at);
        self.encode_again(row, first, &samples, header);
        kept
    }

    /// Replaces the series' chunks from index `first` on with chunks encoded from `samples`. If the first sample is a
    /// histogram, its chunk keeps `header` as its [`RESET_HEADER`].
    fn encode_again(&mut self, row: usize, first: usize, samples: &[Sample], mut header: Option<u8>) {
        self.take_starts(row);
        let (hot, cold) = (&mut self.hot[row], &mut self.cold[row]);
        // Preserve `last_bits`: the WAL encodes the series' next float relative to it.
        let last_bits = hot.last_bits;
        hot.close(&mut self.blocks, cold.first_block);
        hot.flags &= !(FLAG_HISTOGRAM | FLAG_OPEN_HISTOGRAMS);
        self.histograms.remove(&row);
        cold.sealed.drain(first..).for_each(|chunk| self.sealed.remove(&chunk));
        if let Some(hashed) = self.hashed.get_mut(row) {
            *hashed = Default::default();
        }
        for (at, value) in samples {
            self.append(row, *at, value);
            if let (Plain::Histogram(histogram), Some(header)) = (value.plain(), header.take())
                && let Some(chunk) = begin_with_header(*at, histogram, header)
            {
                self.histograms.insert(row, chunk);
            }
        }
        let Hot {
            flags,
            last_bits: newest,
            ..
        } = self.hot[row];
        // The open chunk encodes its next float against `last_bits`, so it must be sealed if the newest float was
        // replaced.
        if flags & FLAG_HISTOGRAM == 0 && newest != last_bits {
            self.seal(row);
            self.hot[row].leave_floats(newest == STALE_NAN_BITS);
        }
        self.hot[row].last_bits = last_bits;
    }
}

/// Starts a histogram chunk with the given [`RESET_HEADER`]. The header cannot be recomputed, because it depends on the
/// previous chunk, which may have left the head.
fn begin_with_header(at: Timestamp, histogram: &Histogram, header: u8) -> Option<HistogramChunk> {
    let reset = Histogram {
        reset_hint: ResetHint::Reset,
        ..histogram.clone()
    };
    let same = HistogramChunk::begin(at, histogram, None);
    let candidates = [
        HistogramChunk::begin(at, histogram, Some(&same)),
        HistogramChunk::begin(at, &reset, None),
    ];
    let mut candidates = candidates.into_iter();
    candidates.find(|chunk| chunk.data().get(RESET_HEADER) == Some(&header))
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::histogram::Span;
    use proptest::prelude::*;
    use std::sync::Arc;

    fn shard_of<'a>(samples: impl IntoIterator<Item = &'a Sample>) -> Shard {
        let mut shard = Shard::counting(Arc::default());
        shard.insert(0, Hot::new(1, 0));
        shard.hot[0].marks = crate::head::chunk::MARK_REPLICATED;
        append(&mut shard, samples);
        shard
    }

    fn append<'a>(shard: &mut Shard, samples: impl IntoIterator<Item = &'a Sample>) {
        for (at, value) in samples {
            shard.append(0, *at, value);
        }
    }

    /// Runs of floats and of counter histograms, with resets and staleness markers.
    fn series(runs: &[(bool, usize)], jitter: i64) -> Vec<Sample> {
        let mut samples = Vec::new();
        for &(is_histogram, length) in runs {
            for step in 0..length {
                let (number, count) = (samples.len() as i64, (step % 170 * 1000) as f64);
                let histogram = Histogram {
                    integer: true,
                    count: 2.0 * count,
                    sum: count / 7.0,
                    positive_spans: vec![Span { offset: 0, length: 2 }],
                    positive_buckets: vec![count; 2],
                    ..Histogram::default()
                };
                let value = match (is_histogram, step + 1 == length) {
                    (_, true) => OooValue::Float(STALE_NAN_BITS),
                    (true, _) => OooValue::Histogram(Arc::new(histogram)),
                    (false, _) => OooValue::Float((count / 7.0).to_bits()),
                };
                let start = [0, 5, number * 1000][step / 50 % 3] * jitter;
                samples.push((number * 15_000 + number * number % 7 * jitter, value.starting(start)));
            }
        }
        samples
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]
        #[test]
        fn splicing_missed_samples_gives_the_same_chunks_as_appending_in_order(
            runs in proptest::collection::vec((any::<bool>(), 4usize..400), 1..4),
            holes in proptest::collection::vec((0usize..1200, 1usize..40), 1..4),
            (jitter, later) in (0i64..3, 0usize..100),
        ) {
            let all = series(&runs, jitter);
            let (before, after) = all.split_at(all.len() - later % (all.len() / 2));
            let is_missed = |index: usize| {
                let has = |(from, length): &(usize, usize)| (from % before.len()..).take(*length).any(|at| at == index);
                index + 1 < before.len() && holes.iter().any(has)
            };
            let of = |missed: bool| (0..).zip(before).filter(move |(index, _)| is_missed(*index) == missed);
            let mut shard = shard_of(of(false).map(|(_, sample)| sample));
            shard.contents(0, TimeRange::ALL, 7);
            let mut offered = before.to_vec();
            shard.splice(0, &mut offered, Timestamp::MIN);
            prop_assert_eq!(offered.len(), of(true).count());
            append(&mut shard, after);
            let mut whole = shard_of(&all);
            prop_assert_eq!(shard.all_chunks(0), whole.all_chunks(0));
            prop_assert_eq!(shard.contents(0, TimeRange::ALL, 7), whole.contents(0, TimeRange::ALL, 7));
        }

        #[test]
        fn replaced_values_of_either_type_read_back_and_the_series_continues(
            runs in proptest::collection::vec((any::<bool>(), 4usize..200), 1..4),
            refused in proptest::collection::btree_map(prop_oneof![0usize..2, 0usize..300], any::<bool>(), 1..4),
            (jitter, later) in (0i64..3, 0usize..100),
        ) {
            let all = series(&runs, jitter);
            let (before, after) = all.split_at(all.len() - later % (all.len() / 2));
            let mut kept = before.to_vec();
            for (age, is_histogram) in refused {
                kept[before.len() - 1 - age % before.len()].1 = series(&[(is_histogram, 9)], 0)[7].1.clone();
            }
            let mut shard = shard_of(&kept);
            let logged = shard.hot[0].last_bits;
            shard.splice(0, &mut before.to_vec(), Timestamp::MIN);
            prop_assert_eq!(shard.hot[0].last_bits, logged);
            append(&mut shard, after);
            let mut read = Vec::new();
            for chunk in shard.all_chunks(0) {
                decode_samples(chunk.encoding, &chunk.data, &mut read).unwrap();
            }
            prop_assert_eq!(read.len(), all.len());
            for (read, expected) in read.iter().zip(&all) {
                prop_assert!(read.0 == expected.0 && is_same_value(&read.1, &expected.1), "{read:?} {expected:?}");
            }
        }
    }

    #[test]
    fn splice_skips_samples_that_are_present_already_cut_or_newer_than_the_series() {
        let float = |at: Timestamp, bits| (at, OooValue::Float(bits));
        let mut shard = shard_of(&[float(10, 1), float(30, 1)]);
        shard.mark_window(0, &[0], (0, 100), 7);
        append(&mut shard, &[float(50, 1), float(80, 1)]);
        shard.insert_ooo(0, 60, OooValue::Float(1));
        let mut offered = Vec::from_iter((1..10).map(|step| float(step * 10, 2)));
        shard.splice(0, &mut offered, Timestamp::MAX);
        assert_eq!(offered, [float(40, 2), float(70, 2)]);
        let read = crate::head::out_of_order::merged(&mut shard.all_chunks(0)).unwrap();
        assert_eq!(read.timestamps, [10, 30, 40, 50, 60, 70, 80]);
        assert_eq!(read.values, [1, 1, 2, 1, 1, 2, 1].map(f64::from_bits));
    }
}
