//! Tests of XOR chunks: encoding against a reference, decoding, resuming, and corrupt input.

use super::{bits::BitWriter, xor_column::decode, *};
use proptest::prelude::*;

/// A reference encoder that writes bit by bit, independent of the word-based writer.
fn encode_reference(samples: &[(i64, u64)]) -> Vec<u8> {
    let mut out = BitWriter::new((samples.len() as u16).to_be_bytes().to_vec());
    let mut window: Option<(u32, u32)> = None;
    for (index, &(at, value)) in samples.iter().enumerate() {
        let delta = |i: usize| samples[i].0.wrapping_sub(samples[i - 1].0);
        match index {
            0 => {
                let mut bytes = Vec::new();
                put_varint(&mut bytes, at);
                bytes.iter().for_each(|&byte| out.write(u64::from(byte), 8));
                out.write(value, 64);
                continue;
            }
            1 => {
                let mut bytes = Vec::new();
                put_uvarint(&mut bytes, delta(1) as u64);
                bytes.iter().for_each(|&byte| out.write(u64::from(byte), 8));
            }
            _ => match delta(index).wrapping_sub(delta(index - 1)) {
                0 => out.write(0, 1),
                dod @ -8191..=8192 => (out.write(2, 2), out.write(dod as u64, 14)).1,
                dod @ -65535..=65536 => (out.write(6, 3), out.write(dod as u64, 17)).1,
                dod @ -524287..=524288 => (out.write(14, 4), out.write(dod as u64, 20)).1,
                dod => (out.write(15, 4), out.write(dod as u64, 64)).1,
            },
        }
        let xor = value ^ samples[index - 1].1;
        if xor == 0 {
            out.write(0, 1);
            continue;
        }
        let (leading, trailing) = (xor.leading_zeros().min(31), xor.trailing_zeros());
        match window {
            Some((l, t)) if leading >= l && trailing >= t => {
                out.write(2, 2);
                out.write(xor >> t, 64 - l - t);
            }
            _ => {
                window = Some((leading, trailing));
                let significant = 64 - leading - trailing;
                out.write(3, 2);
                out.write(u64::from(leading), 5);
                out.write(u64::from(significant % 64), 6);
                out.write(xor >> trailing, significant);
            }
        }
    }
    out.into_bytes()
}

fn encode(samples: &[(i64, u64)]) -> Vec<u8> {
    let (mut appender, mut chunk) = (XorAppender::new(), Vec::new());
    for &(at, value) in samples {
        appender.append(&mut chunk, at, f64::from_bits(value));
    }
    chunk
}

fn read_all(chunk: &[u8]) -> Result<Vec<(i64, u64)>, ChunkError> {
    let mut reader = XorReader::new(chunk)?;
    let mut samples = Vec::new();
    while let Some((at, value)) = reader.next()? {
        samples.push((at, value.to_bits()));
    }
    Ok(samples)
}

/// Asserts that the column decoder gives the same samples or error as the sample-by-sample reader.
fn assert_matches_reader(chunk: &[u8], range: TimeRange) {
    let one_by_one = || {
        let mut reader = XorReader::new(chunk)?;
        let (mut samples, mut last) = (Vec::new(), None);
        while let Some((at, value)) = reader.next()? {
            if last.is_some_and(|last| at <= last) {
                return Err(ChunkError::Order);
            }
            last = Some(at);
            if at > range.max {
                break;
            }
            if at >= range.min {
                samples.push((at, value.to_bits()));
            }
        }
        Ok(samples)
    };
    let mut out = SampleBuffer::default();
    out.push_float(7, 7.0);
    let outcome = decode(chunk, range, &mut out).map(|()| {
        let values = out.values.iter().map(|value| value.to_bits());
        out.timestamps.iter().copied().zip(values).skip(1).collect::<Vec<_>>()
    });
    assert_eq!(outcome, one_by_one());
    assert_eq!(out.timestamps.len(), out.values.len());
}

/// Generates samples whose deltas and values cover every form of the encoding.
fn any_samples() -> impl Strategy<Value = Vec<(i64, u64)>> {
    let step = prop_oneof![Just(15_000i64), 1..20_000i64, 1..2_000_000i64, 1..1i64 << 40];
    let value = prop_oneof![
        Just(0u64),
        Just(model::sample::STALE_NAN_BITS),
        (0..1000u32).prop_map(|v| f64::from(v).to_bits()),
        any::<u64>(),
        (any::<u64>(), 0..64u32).prop_map(|(v, shift)| v << shift),
    ];
    (
        -(1i64 << 50)..1i64 << 50,
        proptest::collection::vec((step, value), 0..200),
    )
        .prop_map(|(start, steps)| {
            let mut at = start;
            let mut advance = |(step, value): (i64, u64)| {
                at += step;
                (at, value)
            };
            steps.into_iter().map(&mut advance).collect()
        })
}

#[test]
fn encoding_matches_golden_bytes() {
    // The expected bytes are the sample count 3, then for each sample: timestamp 1000 as a varint and the value 1.0;
    // time delta 15000 as a uvarint and an unchanged value; an unchanged delta and the value 2.0 in a new XOR window of
    // 11 bits after 1 leading zero.
    let chunk = encode(&[
        (1000, 1f64.to_bits()),
        (16_000, 1f64.to_bits()),
        (31_000, 2f64.to_bits()),
    ]);
    let expected = [
        0,
        3,
        0xd0,
        0x0f,
        0x3f,
        0xf0,
        0,
        0,
        0,
        0,
        0,
        0,
        0x98,
        0x75,
        0b0011_0000,
        0b1001_0111,
        0b1111_1111,
        0b1100_0000,
    ];
    assert_eq!(chunk, expected);
}

proptest! {
    #[test]
    fn appender_matches_reference_encoder_and_round_trips(samples in any_samples()) {
        let chunk = encode(&samples);
        if !samples.is_empty() {
            prop_assert_eq!(&chunk, &encode_reference(&samples));
            prop_assert_eq!(read_all(&chunk).unwrap(), samples);
        }
    }

    #[test]
    fn column_decoder_matches_sample_reader(samples in any_samples(), kept in 0..3u64, flip in any::<usize>(), cut in 0..40usize) {
        // Mix runs of equal values and intervals with samples that all differ.
        let mut previous = samples.first().copied().unwrap_or_default();
        let samples = samples.into_iter().enumerate().map(|(index, (at, value))| {
            let stays = index as u64 % 7 < 2 * kept;
            previous = if stays { (previous.0 + 15_000, previous.1) } else { (at.max(previous.0 + 1), value) };
            previous
        });
        let samples: Vec<_> = samples.collect();
        let chunk = encode(&samples);
        let range = TimeRange::new(samples.get(3).map_or(0, |s| s.0), samples.iter().rev().nth(2).map_or(0, |s| s.0));
        for range in [TimeRange::ALL, range] {
            assert_matches_reader(&chunk, range);
            assert_matches_reader(&chunk[..chunk.len().saturating_sub(cut)], range);
            let mut broken = chunk.clone();
            let bit = flip % (chunk.len() * 8).max(1);
            broken.get_mut(bit / 8).into_iter().for_each(|byte| *byte ^= 1 << (bit % 8));
            assert_matches_reader(&broken, range);
            let longer = [chunk.clone(), vec![0xa5; cut * 8]].concat();
            assert_matches_reader(&longer, range);
        }
    }

    #[test]
    fn resumed_appender_produces_identical_bytes(samples in any_samples(), at in 0..200usize) {
        let cut = at.min(samples.len());
        let mut chunk = encode(&samples[..cut]);
        if cut > 0 {
            let mut appender = XorAppender::resume(&chunk).unwrap();
            // Some older chunk writers add a zero byte after a chunk that ends on a byte boundary, so resuming must
            // tolerate it.
            chunk.push(0);
            for &(at, value) in &samples[cut..] {
                appender.append(&mut chunk, at, f64::from_bits(value));
            }
            chunk.truncate(appender.len());
            prop_assert_eq!(chunk, encode(&samples));
        }
    }

    #[test]
    fn truncated_and_flipped_chunks_never_panic(samples in any_samples(), flip in any::<usize>()) {
        let chunk = encode(&samples);
        for end in 0..chunk.len() {
            let _ = read_all(&chunk[..end]);
        }
        if !chunk.is_empty() {
            let mut broken = chunk.clone();
            let bit = flip % (chunk.len() * 8);
            broken[bit / 8] ^= 1 << (bit % 8);
            let _ = read_all(&broken);
            let _ = XorAppender::resume(&broken);
        }
    }
}

#[test]
fn decode_filters_by_range_and_rejects_unordered_timestamps() {
    let chunk = encode(&[(10, 1), (20, 2), (30, 3), (40, 4)]);
    let mut out = SampleBuffer::default();
    decode(&chunk, TimeRange::new(20, 30), &mut out).unwrap();
    assert_eq!(out.timestamps, [20, 30]);
    let backwards = encode(&[(10, 1), (20, 2), (15, 3)]);
    assert_eq!(decode(&backwards, TimeRange::ALL, &mut out), Err(ChunkError::Order));
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        cases: 64,
        ..ProptestConfig::default()
    })]

    /// The generated chunks span several decoder pages. Their intervals may turn negative, and their deltas of deltas
    /// reach the limits of the 14-bit encoding.
    #[test]
    fn column_decoder_matches_sample_reader_on_jittered_timestamps(
        interval in prop_oneof![Just(15_000i64), Just(40_000), 1..20i64],
        steps in proptest::collection::vec(
            (
                prop_oneof![30 => Just(0i64), 20 => 3..9i64, 1 => 4095..4098i64, 1 => 8190..8194i64],
                prop_oneof![4 => Just(0u64), 8 => 0..200u64, 1 => any::<u64>()],
            ),
            2..600,
        ),
        (first, last) in (0..100i64, 0..700i64),
        cut in 0..3usize,
    ) {
        let mut value = 1f64.to_bits();
        let sample = |(index, (delay, change)): (usize, (i64, u64))| {
            value ^= change.rotate_left(30);
            (index as i64 * interval + delay, value)
        };
        let chunk = encode_reference(&Vec::from_iter(steps.into_iter().enumerate().map(sample)));
        assert_matches_reader(&chunk, TimeRange::ALL);
        assert_matches_reader(&chunk[..chunk.len() - cut], TimeRange::new(first * interval, (first + last) * interval));
    }
}
