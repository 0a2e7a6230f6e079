//! Stores start timestamps in a trailer after the last sample of an XOR or histogram chunk.
//!
//! Decoders stop after the number of samples in the header, so Thanos and Prometheus read the same samples, and the
//! trailer is copied along with the chunk. docs/internals/block-format.md describes it.

use super::ChunkError;
use crate::cursor::{Cursor, put_uvarint, put_varint};
use model::{
    sample::SampleBuffer,
    select::Chunk,
    time::{TimeRange, Timestamp},
};

const MAGIC: [u8; 4] = *b"\xf5ST1";

/// The run-length encoded start timestamps of one chunk's samples.
#[derive(Debug, Clone, Default)]
pub struct StartRuns {
    encoded: Vec<u8>,
    /// The start timestamp shared by the samples of the current run; `None` if each sample's start is the previous
    /// sample's timestamp.
    fixed: Option<Timestamp>,
}

impl StartRuns {
    /// Records the start of sample `index`, at time `at`, which follows a sample at `previous`. Samples before the first
    /// call have no start; after it, each sample needs a call.
    #[inline]
    pub fn push(&mut self, index: u16, (previous, at): (Timestamp, Timestamp), start: Timestamp) {
        let expected = match self.encoded.is_empty() {
            true => 0,
            false => self.fixed.unwrap_or(previous),
        };
        if start == expected {
            return;
        }
        let follows = index > 0 && start == previous;
        put_uvarint(&mut self.encoded, u64::from(index) << 1 | u64::from(follows));
        self.fixed = (!follows).then_some(start);
        if !follows {
            put_varint(&mut self.encoded, at.wrapping_sub(start));
        }
    }

    /// Encodes the start timestamps of all samples of a chunk. Each item is a sample's timestamp and its start
    /// timestamp.
    pub fn of(samples: impl IntoIterator<Item = (Timestamp, Timestamp)>) -> Self {
        let (mut runs, mut previous) = (Self::default(), 0);
        for (index, (at, start)) in (0..=u16::MAX).zip(samples) {
            runs.push(index, (previous, at), start);
            previous = at;
        }
        runs
    }

    /// Whether no sample has a start timestamp.
    pub fn is_empty(&self) -> bool {
        self.encoded.is_empty()
    }

    /// Returns the allocated bytes.
    pub fn memory(&self) -> usize {
        self.encoded.capacity()
    }

    /// Appends the trailer to the data of its chunk, unless no sample has a start.
    pub fn write(&self, data: &mut Vec<u8>) {
        if self.is_empty() {
            return;
        }
        data.extend_from_slice(&self.encoded);
        data.extend_from_slice(&(self.encoded.len() as u32).to_be_bytes()[1..]);
        data.extend_from_slice(&crc32c::crc32c(&self.encoded).to_be_bytes());
        data.extend_from_slice(&MAGIC);
    }

    pub(crate) fn attach(&self, chunk: &mut Chunk) {
        if !self.is_empty() {
            let mut data = chunk.data.to_vec();
            self.write(&mut data);
            chunk.data = data.into();
        }
    }
}

/// Whether the chunk data ends with the magic bytes of a trailer. If sample data ends that way by chance, the checksum
/// in [`split`] rejects it.
#[inline(always)]
pub(super) fn is_marked(data: &[u8]) -> bool {
    data.last_chunk() == Some(&MAGIC)
}

/// Splits a chunk into its encoded samples and its encoded start timestamps. Returns `None` if it has no valid trailer.
pub(super) fn split(data: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, sum) = data.strip_suffix(&MAGIC)?.split_last_chunk::<4>()?;
    let (rest, &[high, middle, low]) = rest.split_last_chunk::<3>()?;
    let len = u32::from_be_bytes([0, high, middle, low]) as usize;
    let (samples, runs) = rest.split_at(rest.len().checked_sub(len)?);
    (len > 0 && crc32c::crc32c(runs).to_be_bytes() == *sum).then_some((samples, runs))
}

/// Appends the samples in `range` to `out`, with start timestamps from `runs`. `all` must begin at the chunk's first
/// sample.
pub(super) fn apply(
    runs: &[u8],
    all: SampleBuffer,
    range: TimeRange,
    out: &mut SampleBuffer,
) -> Result<(), ChunkError> {
    const MALFORMED: ChunkError = ChunkError::Malformed("invalid start timestamps");
    let mut runs = Cursor::new(runs);
    let (mut next, mut fixed, mut previous) = (runs.uvarint(), Some(0), 0);
    let mut start_of = |index: u64, at: Timestamp| {
        if let Some(run) = next.filter(|run| run >> 1 == index) {
            fixed = match run & 1 {
                0 => Some(at.wrapping_sub(runs.varint().ok_or(MALFORMED)?)),
                _ => None,
            };
            next = runs.uvarint();
        }
        Ok(fixed.unwrap_or(std::mem::replace(&mut previous, at)))
    };
    for (index, (&at, &value)) in (0..).zip(all.timestamps.iter().zip(&all.values)) {
        let start = start_of(index, at)?;
        if range.contains(at) {
            out.push_float_started(at, value, start);
        }
    }
    for (index, mut sample) in (0..).zip(all.histograms) {
        sample.start = start_of(index, sample.at)?;
        if range.contains(sample.at) {
            out.histograms.push(sample);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::chunk::{ChunkSamples, XorReader, encode_samples};
    use model::{
        histogram::Histogram,
        sample::{HistogramSample, SampleBuffer},
        select::Samples,
        time::TimeRange,
    };
    use proptest::prelude::*;

    fn starts(samples: &SampleBuffer) -> Vec<(i64, i64)> {
        let start = |index: usize| samples.starts.get(index).copied().unwrap_or(0);
        let floats = samples
            .timestamps
            .iter()
            .enumerate()
            .map(|(index, at)| (*at, start(index)));
        let mut all = Vec::from_iter(floats.chain(samples.histograms.iter().map(|sample| (sample.at, sample.start))));
        all.sort_unstable();
        all
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 48, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]
        #[test]
        fn start_timestamps_survive_encoding_and_a_merge_with_a_copy_that_has_none(
            runs in proptest::collection::vec((0u8..4, 1i64..400, any::<i64>(), 0u8..5), 1..8),
            (from, span, gap) in (0i64..500_000, 0i64..2_000_000, 2i64..2000),
        ) {
            let (mut samples, mut bare, mut at) = (SampleBuffer::default(), SampleBuffer::default(), 0);
            for (mode, count, fixed, kind) in runs {
                for step in 0..count {
                    let start = [0, fixed, at, at + step % 7][usize::from(mode)];
                    at += 1000 + step % 3;
                    for (buffer, start) in [(&mut samples, start), (&mut bare, 0)].into_iter().take(1 + usize::from(step % gap != 1)) {
                        match kind {
                            0 => buffer.histograms.push(HistogramSample { at, start, histogram: Histogram::default().into() }),
                            _ => buffer.push_float_started(at, at as f64 / 7.0, start),
                        }
                    }
                }
            }
            let (chunks, range) = (encode_samples(&samples), TimeRange::new(from, from + span));
            let mut plain = Vec::new();
            for chunk in chunks.iter().filter(|chunk| chunk.encoding == 1) {
                let mut reader = XorReader::new(&chunk.data).unwrap();
                plain.extend(std::iter::from_fn(|| reader.next().unwrap()).map(|(_, value)| value));
            }
            prop_assert_eq!(&plain, &samples.values);
            let expected = Vec::from_iter(starts(&samples).into_iter().filter(|(at, _)| range.contains(*at)));
            for chunks in [chunks.clone(), [encode_samples(&bare), chunks].concat()] {
                let mut read = SampleBuffer::default();
                ChunkSamples::new(chunks, "test".into()).read(range, &mut read).unwrap();
                prop_assert_eq!(starts(&read), expected.clone());
            }
        }
    }
}
