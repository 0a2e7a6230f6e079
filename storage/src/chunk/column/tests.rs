use super::*;
use crate::{
    chunk::{
        aggregate::{Aggregate, RESOLUTION_1H, RESOLUTION_5M},
        downsampled, encode_floats, encode_samples,
        note::Note,
        windows::{first_raw_time, resolution_of},
    },
    downsample::downsample,
};
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

/// Runs of counters, decimals, sums with rounding errors, constants, special values and arbitrary bits.
fn values() -> impl Strategy<Value = Vec<f64>> {
    let special = [
        f64::NAN,
        f64::from_bits(0x7ff0_0000_0000_0002),
        f64::INFINITY,
        f64::MIN,
        -0.0,
        5e-324,
        2f64.powi(51),
        -(2f64.powi(51)),
    ];
    let sums = |steps: Vec<i32>, unit: f64| {
        let mut sum = 0.0;
        Vec::from_iter(steps.into_iter().map(|step| {
            sum += f64::from(step) * unit;
            sum
        }))
    };
    let run = prop_oneof![
        (
            vec(-3..100, 1..400),
            prop::sample::select(vec![1.0, 0.01, 4096.0, 1e-9, 1e14])
        )
            .prop_map(move |(steps, unit)| sums(steps, unit)),
        vec((0..1000).prop_map(|number| f64::from(number) / 100.0), 1..200),
        (1..200).prop_map(|len: i32| (0..len).map(|step| f64::from(step * step)).collect()),
        (any::<u64>(), 1..300usize).prop_map(|(bits, len)| vec![f64::from_bits(bits); len]),
        vec(prop::sample::select(special.to_vec()), 1..4),
        vec(any::<u64>().prop_map(f64::from_bits), 1..70),
    ];
    vec(run, 1..4).prop_map(|runs| runs.concat())
}

fn series() -> impl Strategy<Value = SampleBuffer> {
    let interval = prop_oneof![50 => Just(15_000i64), 30 => 14_990..15_010i64, 1 => 1..SLICE_MS];
    (values(), vec(interval, 1..90), -1i64 << 42..1 << 42).prop_map(|(values, intervals, mut at)| {
        let mut samples = SampleBuffer::default();
        for (value, interval) in values.into_iter().zip(intervals.into_iter().cycle()) {
            at += interval;
            samples.push_float(at, value);
        }
        samples
    })
}

fn pack(chunks: &[Chunk]) -> Vec<Chunk> {
    let columns = Packer::default().pack(chunks).unwrap();
    assert_eq!(expand_all(&columns, TimeRange::ALL).unwrap(), chunks);
    columns
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, rng_seed: RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn integers_of_every_width_round_trip(
        numbers in vec(prop_oneof![30 => any::<i64>(), 1 => Just(i64::MIN), 1 => Just(0)], 0..700),
        shift in 0..64u32,
        factor in prop::sample::select(vec![1, -1, 1000, i64::MIN]),
    ) {
        let numbers = Vec::from_iter(numbers.iter().map(|number: &i64| (*number >> shift).wrapping_mul(factor)));
        let (mut bytes, mut decoded) = (Vec::new(), Vec::new());
        integers::encode(&mut numbers.clone(), &mut bytes);
        let mut cursor = Cursor::new(&bytes);
        integers::decode(&mut cursor, numbers.len(), &mut decoded).unwrap();
        prop_assert_eq!((decoded, cursor.remaining()), (numbers, 0));
    }

    #[test]
    fn columns_restore_their_chunks_and_decode_any_range_as_those_do(samples in series(), ends in any::<[usize; 2]>()) {
        let chunks = encode_samples(&samples);
        let (columns, windows) = (pack(&chunks), pack(&downsample(&chunks, RESOLUTION_5M).unwrap()));
        prop_assert!(columns.iter().all(|column| column.encoding == ENCODING_COLUMN));
        prop_assert!(windows.iter().all(|column| column.encoding == ENCODING_AGGREGATE_COLUMN));
        let [min, max] = ends.map(|end| samples.timestamps[end % samples.len()]);
        let [expected, found] = [chunks, columns].map(|chunks: Vec<Chunk>| {
            let mut out = SampleBuffer::default();
            for chunk in chunks {
                crate::chunk::decode(chunk.encoding, &chunk.data, TimeRange::new(min, max), &mut out).unwrap();
            }
            Vec::from_iter(out.timestamps.into_iter().zip(out.values.into_iter().map(f64::to_bits)))
        });
        prop_assert_eq!(found, expected);
    }

    #[test]
    fn each_aggregate_decodes_from_its_column_as_from_its_chunk(samples in series(), ends in any::<[usize; 2]>(), is_hourly: bool) {
        let chunks = downsample(&encode_samples(&samples), if is_hourly { RESOLUTION_1H } else { RESOLUTION_5M }).unwrap();
        let [min, max] = ends.map(|end| samples.timestamps[end % samples.len()]);
        let read = |chunk: &Chunk| {
            let (mut out, last_raw) = downsampled::read_counter(chunk).unwrap();
            for part in &Aggregate::ALL[..4] {
                assert!(downsampled::read(chunk, *part, TimeRange::new(min, max), &mut out).unwrap());
            }
            let bits = Vec::from_iter(out.values.into_iter().chain(last_raw).map(f64::to_bits));
            let hourly = downsample(std::slice::from_ref(chunk), RESOLUTION_1H);
            (out.timestamps, bits, resolution_of(chunk), first_raw_time(chunk), hourly)
        };
        for (column, chunk) in pack(&chunks).iter().zip(&chunks) {
            prop_assert_eq!(read(column), read(chunk));
        }
    }

    #[test]
    fn truncated_columns_are_errors_and_damaged_ones_never_panic(samples in series(), at in any::<usize>(), flip in any::<u8>()) {
        let chunks = encode_samples(&samples);
        for column in [pack(&chunks), pack(&downsample(&chunks, RESOLUTION_5M).unwrap())].concat() {
            let (mut data, at) = (column.data.to_vec(), at % column.data.len());
            let truncated = Chunk { data: column.data.slice(..at), ..column };
            prop_assert_eq!(expand_all(&[truncated], TimeRange::ALL), Err(MALFORMED));
            data[at] ^= flip;
            let _ = expand_all(&[Chunk { data: data.into(), ..column }], TimeRange::ALL);
        }
    }
}

#[test]
fn start_timestamps_and_notes_keep_their_chunks_unchanged() {
    let mut samples = SampleBuffer::default();
    (1..50).for_each(|step| samples.push_float_started(step * 60_000, 1.0, 5));
    let chunks = encode_samples(&samples);
    assert_eq!(pack(&chunks), chunks);
    let mut windows = downsample(&chunks, RESOLUTION_5M).unwrap();
    Note {
        added: Vec::new(),
        uncertain: vec![TimeRange::new(0, 600_000)],
    }
    .attach(&mut windows);
    assert_eq!(pack(&windows), windows);
}

#[test]
fn a_column_ends_at_a_gap_and_at_midnight() {
    let chunk = |at: i64| encode_floats(&[at, at + 15_000], &[1.0, 2.0]);
    let columns = pack(&[0, 30_000, SLICE_MS - 30_000, SLICE_MS].map(chunk));
    assert_eq!(Vec::from_iter(columns.iter().map(chunk_count)), [2, 1, 1]);
}
