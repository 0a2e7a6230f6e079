use super::*;
use crate::{
    chunk::{
        aggregate::{Aggregate, RESOLUTION_1H, RESOLUTION_5M},
        downsampled, encode_floats, encode_samples,
        note::Note,
        sample_count,
        windows::{first_raw_time, resolution_of},
    },
    downsample::downsample,
};
use model::{
    histogram::{CUSTOM_BUCKETS_SCHEMA, Histogram, ResetHint, Span},
    sample::HistogramSample,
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

/// Histograms whose buckets grow, with new buckets, resets, stale markers and gaps.
fn histograms() -> impl Strategy<Value = SampleBuffer> {
    let event = prop_oneof![400 => Just(0), 4 => Just(1), 1 => 2..5];
    let steps = vec((vec(0..20u8, 12), 0..1000, event), 1..500);
    (steps, any::<[bool; 3]>()).prop_map(|(steps, [integer, is_gauge, is_custom])| {
        let (mut samples, mut buckets, mut at, mut sum) = (SampleBuffer::default(), vec![0.0; 4], 0, 0.0);
        for (added, observed, event) in steps {
            match event {
                1 if buckets.len() < added.len() => buckets.push(0.0),
                2 => buckets.fill(0.0),
                3 => at += SLICE_MS / 3,
                _ => {}
            }
            let unit = if integer { 1.0 } else { 0.1 };
            buckets
                .iter_mut()
                .zip(added)
                .for_each(|(count, added)| *count += f64::from(added) * unit);
            (at, sum) = (at + 15_000, sum + f64::from(observed) / 7.0);
            let (negative, positive) = buckets.split_at(if is_custom { 0 } else { 2 });
            let spans = |buckets: &[f64]| {
                Vec::from_iter((!buckets.is_empty()).then_some(Span {
                    offset: 0,
                    length: buckets.len() as u32,
                }))
            };
            let histogram = Histogram {
                integer,
                schema: if is_custom { CUSTOM_BUCKETS_SCHEMA } else { 3 },
                custom_values: Vec::from_iter((0..12).filter(|_| is_custom).map(f64::from)),
                reset_hint: if is_gauge { ResetHint::Gauge } else { ResetHint::Unknown },
                count: buckets.iter().sum(),
                sum: if event == 4 {
                    f64::from_bits(0x7ff0_0000_0000_0002)
                } else {
                    sum
                },
                positive_spans: spans(positive),
                positive_buckets: positive.to_vec(),
                negative_spans: spans(negative),
                negative_buckets: negative.to_vec(),
                ..Histogram::default()
            };
            samples.histograms.push(HistogramSample {
                at,
                start: 0,
                histogram: histogram.into(),
            });
        }
        samples
    })
}

fn packings() -> impl Strategy<Value = Packing> {
    prop::sample::select(vec![Packing::Compatible, Packing::Dense])
}

fn pack(chunks: &[Chunk]) -> Vec<Chunk> {
    pack_as(chunks, Packing::Dense)
}

fn pack_as(chunks: &[Chunk], packing: Packing) -> Vec<Chunk> {
    let columns = Packer::new(packing).pack(chunks).unwrap();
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
        prop_assert!(windows.iter().all(is_aggregate_column));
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
    fn each_aggregate_decodes_from_its_column_as_from_its_chunk(samples in series(), ends in any::<[usize; 2]>(), is_hourly: bool, packing in packings()) {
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
        for (column, chunk) in pack_as(&chunks, packing).iter().zip(&chunks) {
            prop_assert_eq!(read(column), read(chunk));
        }
    }

    #[test]
    fn truncated_columns_are_errors_and_damaged_ones_never_panic(samples in series(), at in any::<usize>(), flip in any::<u8>(), packing in packings()) {
        let chunks = encode_samples(&samples);
        for column in [pack(&chunks), pack_as(&downsample(&chunks, RESOLUTION_5M).unwrap(), packing)].concat() {
            let (mut data, at) = (column.data.to_vec(), at % column.data.len());
            let truncated = Chunk { data: column.data.slice(..at), ..column };
            prop_assert_eq!(expand_all(&[truncated], TimeRange::ALL), Err(MALFORMED));
            data[at] ^= flip;
            let _ = expand_all(&[Chunk { data: data.into(), ..column }], TimeRange::ALL);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, rng_seed: RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn histogram_columns_read_as_their_chunks_and_damaged_ones_never_panic(samples in histograms(), picks in any::<[usize; 4]>()) {
        let raw = encode_samples(&samples);
        let windows = downsample(&raw, RESOLUTION_5M).unwrap();
        let [min, max] = [0, 1].map(|end| samples.histograms[picks[end] % samples.len()].at);
        let read = |chunks: &[Chunk]| {
            let mut out = SampleBuffer::default();
            for chunk in chunks.iter().filter(|chunk| !downsampled::is_downsampled(chunk)) {
                crate::chunk::decode(chunk.encoding, &chunk.data, TimeRange::new(min, max), &mut out)?;
            }
            for chunk in chunks.iter().filter(|chunk| downsampled::is_downsampled(chunk)) {
                for part in Aggregate::ALL {
                    downsampled::read(chunk, part, TimeRange::new(min, max), &mut out)?;
                }
            }
            Ok::<_, ChunkError>(format!("{out:?}"))
        };
        for chunks in [raw, windows] {
            let columns = pack(&chunks);
            prop_assert_eq!(&pack_as(&chunks, Packing::Compatible), &chunks);
            prop_assert_eq!(read(&columns).unwrap(), read(&chunks).unwrap());
            prop_assert_eq!(downsample(&columns, RESOLUTION_1H), downsample(&chunks, RESOLUTION_1H));
            let count = |chunks: &[Chunk]| chunks.iter().map(|chunk| sample_count(chunk.encoding, &chunk.data).unwrap()).sum::<u16>();
            prop_assert_eq!(count(&columns), count(&chunks));
            prop_assert!(samples.len() < 400 || columns.iter().any(is_column));
            for column in columns.into_iter().filter(is_column) {
                let mut data = column.data.to_vec();
                data[picks[2] % column.data.len()] ^= picks[3] as u8;
                let _ = expand_all(&[Chunk { data: data.into(), ..column }], TimeRange::ALL);
            }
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
