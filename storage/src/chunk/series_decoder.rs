//! Decodes the chunks of a long series, several at once in SIMD [lanes](super::xor_lanes) where that is faster.

use super::{
    ChunkError, ENCODING_XOR, decode, trailer,
    xor_lanes::{LANES, Lanes, lane_samples},
};
use model::{sample::SampleBuffer, select::Chunk, time::TimeRange};
use std::{cell::Cell, ops::Range};

/// Minimum number of chunks for SIMD decoding. Idle lanes cost as much as busy ones, so fewer chunks are decoded one by
/// one.
pub(super) const CHUNKS_MIN: usize = 6;

/// Minimum average bits per sample for SIMD decoding. Chunks with fewer consist of runs of equal samples, which the
/// scalar decoder handles faster.
const SAMPLE_BITS_MIN: usize = 6;

thread_local! {
    static FREE_LANES: Cell<Option<Box<Lanes>>> = const { Cell::new(None) };
}

pub(super) struct SeriesDecoder<'a> {
    chunks: &'a [Chunk],
    range: TimeRange,
    lanes: Option<Box<Lanes>>,
    /// The index range of the current group of chunks, and whether that group was decoded into `lanes`.
    group: (Range<usize>, bool),
}

impl<'a> SeriesDecoder<'a> {
    pub(super) fn new(chunks: &'a [Chunk], range: TimeRange) -> Self {
        Self {
            chunks,
            range,
            lanes: FREE_LANES.take().or_else(Lanes::new),
            group: (0..0, false),
        }
    }

    /// Like [`decode`] for the chunk at `index`. It is fastest if the chunks are asked for in order.
    pub(super) fn decode(&mut self, index: usize, out: &mut SampleBuffer) -> Result<(), ChunkError> {
        if !self.group.0.contains(&index) {
            self.start_group(index);
        }
        let (lanes, chunk) = (self.lanes.as_ref().filter(|_| self.group.1), &self.chunks[index]);
        match lanes.is_some_and(|lanes| lanes.append(index - self.group.0.start, self.range, out)) {
            true => Ok(()),
            false => decode(chunk.encoding, &chunk.data, self.range, out),
        }
    }

    fn start_group(&mut self, first: usize) {
        let (mut count, mut bytes, mut longest) = (0, 0, 0);
        for chunk in self.chunks[first..].iter().take(LANES) {
            let is_wanted = chunk.encoding == ENCODING_XOR && chunk.min_time <= self.range.max;
            let Some(samples) = lane_samples(&chunk.data).filter(|_| is_wanted && !trailer::is_marked(&chunk.data))
            else {
                break;
            };
            (count, bytes, longest) = (count + 1, bytes + chunk.data.len(), longest.max(samples));
        }
        let is_faster = count >= CHUNKS_MIN && 8 * bytes >= SAMPLE_BITS_MIN * LANES * longest;
        self.group = (first..first + count.max(1), is_faster);
        if let Some(lanes) = self.lanes.as_mut().filter(|_| is_faster) {
            lanes.decode(self.chunks[first..][..count].iter().map(|chunk| &chunk.data[..]));
        }
    }
}

impl Drop for SeriesDecoder<'_> {
    fn drop(&mut self) {
        FREE_LANES.set(self.lanes.take());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::encode_floats;
    use proptest::{collection::vec, prelude::*};

    /// Generates a chunk that uses every encoding of timestamps and values.
    fn chunk() -> impl Strategy<Value = Chunk> {
        let interval = prop_oneof![
            300 => Just(15_000i64),
            200 => 14_990i64..15_010,
            20 => prop::sample::select(vec![6_808, 6_809, 23_192, 23_193, 80_536, 80_537, 539_288]),
            10 => 1i64..500_000,
            1 => 1i64..1 << 41,
        ];
        let value = prop_oneof![
            Just(1.0),
            (0..50).prop_map(f64::from),
            any::<u64>().prop_map(f64::from_bits)
        ];
        (-1i64 << 41..1 << 41, vec((interval, value), 1..140)).prop_map(|(mut at, samples)| {
            let advance = |(interval, value): (i64, f64)| {
                at += interval;
                (at, value)
            };
            let (times, values): (Vec<_>, Vec<_>) = samples.into_iter().map(advance).unzip();
            encode_floats(&times, &values)
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]
        #[test]
        fn simd_and_scalar_decoders_return_the_same_samples_and_errors(
            mut chunks in vec(chunk(), 6..20),
            damage in vec(any::<(usize, usize, u8, bool)>(), 0..8),
            cut in prop::option::of((0i64..900_000, 0i64..900_000)),
        ) {
            chunks.sort_by_key(|chunk| std::cmp::Reverse(chunk.min_time));
            let first = chunks[0].min_time;
            let range = cut.map_or(TimeRange::ALL, |(skip, span)| TimeRange::new(first + skip, first + skip + span));
            for (index, at, flip, truncates) in damage {
                let index = index % chunks.len();
                let mut data = chunks[index].data.to_vec();
                let at = at % data.len();
                data[at] ^= flip;
                data.truncate(if truncates { at + 1 } else { usize::MAX });
                chunks[index].data = data.into();
            }
            let mut decoder = SeriesDecoder::new(&chunks, range);
            for (index, chunk) in chunks.iter().enumerate() {
                let (mut found, mut expected) = (SampleBuffer::default(), SampleBuffer::default());
                prop_assert_eq!(decoder.decode(index, &mut found), decode(chunk.encoding, &chunk.data, range, &mut expected));
                prop_assert_eq!(found.timestamps, expected.timestamps);
                prop_assert!(found.values.iter().map(|v| v.to_bits()).eq(expected.values.iter().map(|v| v.to_bits())));
            }
        }
    }

    #[test]
    fn simd_decoder_handles_jitter_and_missed_scrapes_without_fallback() {
        let times = Vec::from_iter((0..120).map(|scrape| (scrape + scrape / 50 * 9) * 15_000 + scrape % 3));
        let chunks = vec![encode_floats(&times, &[1.0; 120]); LANES];
        let (mut decoder, mut out) = (SeriesDecoder::new(&chunks, TimeRange::ALL), SampleBuffer::default());
        decoder.start_group(0);
        let lanes = decoder.lanes.as_ref().filter(|_| decoder.group.1);
        let is_decoded = lanes.is_some_and(|lanes| lanes.append(7, TimeRange::ALL, &mut out));
        assert_eq!(is_decoded, Lanes::new().is_some());
        assert!(!is_decoded || out.timestamps == times);
    }
}
