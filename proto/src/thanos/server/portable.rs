//! Re-encodes chunks from which a querier would read other samples than this process does.
//!
//! StoreAPI defines three encodings, while imported blocks may hold others. Thanos also skips the samples of a chunk
//! that precede the end of the previous one, so overlapping chunks would hide late samples. A Narthex querier merges
//! overlapping chunks, but cannot tell which of two conflicting values this process prefers.

use model::{
    sample::SampleBuffer,
    select::{Chunk, Samples, SelectError},
    time::TimeRange,
};
use std::ops::RangeInclusive;

/// Packs samples into non-overlapping XOR, histogram and float histogram chunks.
pub type EncodeChunks = fn(&SampleBuffer) -> Vec<Chunk>;

/// The chunk encodings that StoreAPI defines (XOR, histogram and float histogram), as encoding bytes of the block
/// format.
const ENCODINGS: RangeInclusive<u8> = 1..=3;

/// Number of chunks that are decoded and re-encoded as one group for Thanos. A group grows beyond this only while its
/// chunks overlap.
const GROUP_CHUNKS: usize = 64;

/// The kind of querier that will read the chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reader {
    Thanos,
    /// A Narthex querier, which reads all encodings.
    Narthex,
}

/// Re-encodes those groups of consecutive `chunks` that the querier `reader` could misread, because they overlap or
/// have an encoding that it does not know. `chunks` must be the chunks of `samples` in `range`.
pub(super) fn portable(
    chunks: Vec<Chunk>,
    samples: &dyn Samples,
    range: TimeRange,
    (encode, reader): (EncodeChunks, Reader),
) -> Result<Vec<Chunk>, SelectError> {
    if is_portable(&chunks) {
        return Ok(chunks);
    }
    let (mut out, mut buffer, mut rest) = (Vec::new(), SampleBuffer::default(), &chunks[..]);
    while let Some(first) = rest.first() {
        let (mut count, mut end) = (1, first.max_time);
        while let Some(next) = rest
            .get(count)
            .filter(|next| (reader == Reader::Thanos && count < GROUP_CHUNKS) || next.min_time <= end)
        {
            (count, end) = (count + 1, end.max(next.max_time));
        }
        if is_portable(&rest[..count]) || (reader == Reader::Narthex && !has_known_encodings(&rest[..count])) {
            out.extend_from_slice(&rest[..count]);
        } else {
            buffer.clear();
            samples.read(
                TimeRange::new(first.min_time.max(range.min), end.min(range.max)),
                &mut buffer,
            )?;
            out.extend(encode(&buffer));
        }
        rest = &rest[count..];
    }
    Ok(out)
}

fn is_portable(chunks: &[Chunk]) -> bool {
    has_known_encodings(chunks) && chunks.windows(2).all(|pair| pair[0].max_time < pair[1].min_time)
}

fn has_known_encodings(chunks: &[Chunk]) -> bool {
    chunks.iter().all(|chunk| ENCODINGS.contains(&chunk.encoding))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
    use std::collections::BTreeSet;

    /// Mock samples whose chunks each hold two samples, one at the chunk's start time and one at its end time.
    struct Ends(Vec<Chunk>);

    fn chunk(min_time: i64, max_time: i64, encoding: u8) -> Chunk {
        Chunk {
            min_time,
            max_time,
            encoding,
            data: Default::default(),
        }
    }

    fn times(chunks: &[Chunk], range: TimeRange) -> BTreeSet<i64> {
        let all = chunks.iter().flat_map(|chunk| [chunk.min_time, chunk.max_time]);
        all.filter(|at| (range.min..=range.max).contains(at)).collect()
    }

    impl Samples for Ends {
        fn read(&self, range: TimeRange, buffer: &mut SampleBuffer) -> Result<(), SelectError> {
            buffer.timestamps.extend(times(&self.0, range));
            Ok(())
        }

        fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
            Ok(self.0.clone())
        }
    }

    #[test]
    fn only_overlapping_chunks_are_reencoded_for_a_narthex_querier() {
        let kept = [chunk(0, 5, 1), chunk(6, 7, 4), chunk(7, 8, 1)];
        let stored = Ends([&kept[..], &[chunk(10, 12, 1), chunk(10, 11, 1)]].concat());
        let encode: EncodeChunks = |buffer| vec![chunk(buffer.timestamps[0], buffer.timestamps[2], 2)];
        let sent = portable(stored.0.clone(), &stored, TimeRange::ALL, (encode, Reader::Narthex)).unwrap();
        assert_eq!(sent, [&kept[..], &[chunk(10, 12, 2)]].concat());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn thanos_querier_gets_every_sample_once_in_non_overlapping_chunks_of_encodings_it_knows(changes in vec((0..200usize, 0..900i64, 1..7u8), 0..4)) {
            let mut stored = Ends((0..200).map(|index| chunk(index * 10, index * 10 + 5, 1)).collect());
            for (index, length, encoding) in changes {
                let start = stored.0[index].min_time;
                stored.0[index] = chunk(start, start + length * (length % 2), encoding);
            }
            let range = TimeRange::new(3, 1992);
            let encode: EncodeChunks = |buffer| buffer.timestamps.iter().map(|at| chunk(*at, *at, 1)).collect();
            let sent = portable(stored.0.clone(), &stored, range, (encode, Reader::Thanos)).unwrap();
            prop_assert!(sent.iter().all(|chunk| chunk.encoding <= 3));
            prop_assert!(sent.is_sorted_by(|a, b| a.max_time < b.min_time));
            prop_assert_eq!(times(&sent, range), times(&stored.0, range));
        }
    }
}
