use super::*;
use crate::chunk::{
    aggregate::{RESOLUTION_1H, RESOLUTION_5M},
    encode_samples,
};
use model::{
    histogram::{CUSTOM_BUCKETS_SCHEMA, Histogram, ResetHint, Span},
    sample::{HistogramSample, STALE_NAN},
};
use proptest::prelude::*;
use std::{collections::BTreeMap, sync::Arc};
use window::{read_column, window_end};

fn floats(samples: impl IntoIterator<Item = (i64, f64)>) -> Vec<Chunk> {
    let mut buffer = SampleBuffer::default();
    samples.into_iter().for_each(|(at, value)| buffer.push_float(at, value));
    encode_samples(&buffer)
}

fn histograms(samples: impl IntoIterator<Item = (i64, Histogram)>) -> Vec<Chunk> {
    let sample = |(at, histogram)| HistogramSample {
        at,
        start: 0,
        histogram: Arc::new(histogram),
    };
    encode_samples(&SampleBuffer {
        histograms: samples.into_iter().map(sample).collect(),
        ..SampleBuffer::default()
    })
}

fn histogram(schema: i32, count: f64) -> Histogram {
    Histogram {
        integer: true,
        schema,
        count,
        sum: count,
        positive_spans: vec![Span { offset: 0, length: 1 }],
        positive_buckets: vec![count],
        custom_values: if schema == CUSTOM_BUCKETS_SCHEMA {
            vec![1.0]
        } else {
            Vec::new()
        },
        ..Histogram::default()
    }
}

/// Both levels, as the compactor derives them.
fn levels(raw: &[Chunk]) -> [(i64, Vec<Chunk>); 2] {
    let five_minutes = downsample(raw, RESOLUTION_5M).unwrap();
    let one_hour = downsample(&five_minutes, RESOLUTION_1H).unwrap();
    for chunks in [&five_minutes, &one_hour] {
        assert!(chunks.is_sorted_by(|a, b| a.max_time < b.min_time));
    }
    [(RESOLUTION_5M, five_minutes), (RESOLUTION_1H, one_hour)]
}

fn column(chunks: &[Chunk], aggregate: Aggregate) -> Vec<(i64, f64)> {
    let columns = chunks.iter().map(|chunk| read_column(chunk, aggregate).unwrap());
    columns
        .flat_map(|column| column.timestamps.into_iter().zip(column.values))
        .collect()
}

fn increase(values: &[f64]) -> f64 {
    values
        .windows(2)
        .map(|pair| if pair[1] < pair[0] { pair[1] } else { pair[1] - pair[0] })
        .sum()
}

/// The increase that a reader finds in the counter aggregate.
fn counter_increase(chunks: &[Chunk]) -> f64 {
    let (mut total, mut last_raw) = (0.0, None);
    for chunk in chunks {
        let mut counter = SampleBuffer::default();
        let (_, data) = aggregate::find(&chunk.data, Aggregate::Counter).unwrap().unwrap();
        let last = aggregate::decode_counter(data, &mut counter).unwrap();
        total += last_raw.map_or(0.0, |last| increase(&[last, counter.values[0]])) + increase(&counter.values);
        last_raw = last;
    }
    total
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn float_aggregates_equal_those_of_the_raw_samples(
        start in -90_000_000i64..90_000_000,
        steps in proptest::collection::vec((1i64..900_000, 0u8..60), 1..1500),
    ) {
        let (mut at, mut value, mut raw) = (start, 0.0, Vec::new());
        for (gap, step) in steps {
            (at, value) = (at + gap, if step == 0 { 1.0 } else { value + f64::from(step) });
            raw.push((at, if step == 1 { STALE_NAN } else { value }));
        }
        let chunks = floats(raw.clone());
        raw.retain(|(_, value)| !value.is_nan());
        for (resolution, chunks) in levels(&chunks) {
            let mut windows: BTreeMap<i64, Vec<f64>> = BTreeMap::new();
            raw.iter().for_each(|(at, value)| windows.entry(window_end(*at, resolution)).or_default().push(*value));
            let folds: [fn(&[f64]) -> f64; 4] = [
                |values| values.len() as f64,
                |values| values.iter().sum(),
                |values| values.iter().copied().fold(f64::MAX, f64::min),
                |values| values.iter().copied().fold(f64::MIN, f64::max),
            ];
            for (aggregate, fold) in Aggregate::ALL.into_iter().zip(folds) {
                let found = column(&chunks, aggregate).into_iter().map(|(at, value)| (window_end(at, resolution), value));
                let expected = windows.iter().map(|(end, values)| (*end, fold(values)));
                prop_assert_eq!(found.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
            }
            let values: Vec<f64> = raw.iter().map(|(_, value)| *value).collect();
            prop_assert_eq!(counter_increase(&chunks), increase(&values));
        }
    }

    #[test]
    fn histogram_counters_keep_their_increase_and_resets(
        steps in proptest::collection::vec((1i64..200_000, 0u8..100), 2..600),
    ) {
        let (mut at, mut count, mut schema, mut raw) = (0, 0.0, 3, Vec::new());
        for (gap, step) in steps {
            at += gap;
            match step {
                0 => (count, schema) = (1.0, 3),
                1 => (count, schema) = (1.0, CUSTOM_BUCKETS_SCHEMA),
                2 if schema > 0 => schema -= 1,
                _ => count += f64::from(step),
            }
            raw.push((at, histogram(schema, count)));
        }
        let increase = |all: &[&Histogram]| {
            let resets = all.windows(2).filter(|pair| pair[1].is_reset_since(pair[0])).map(|pair| pair[0].count);
            let resets: Vec<f64> = resets.collect();
            (all[all.len() - 1].count + resets.iter().sum::<f64>(), resets.len())
        };
        let expected = increase(&raw.iter().map(|(_, histogram)| histogram).collect::<Vec<_>>());
        for (_, chunks) in levels(&histograms(raw.clone())) {
            let read = |aggregate| chunks.iter().flat_map(move |chunk| read_column(chunk, aggregate).unwrap().histograms);
            let counters: Vec<_> = read(Aggregate::Counter).collect();
            prop_assert_eq!(increase(&counters.iter().map(|sample| &*sample.histogram).collect::<Vec<_>>()), expected);
            let sum: f64 = read(Aggregate::Sum).map(|sample| sample.histogram.count).sum();
            prop_assert_eq!(sum, raw.iter().map(|(_, histogram)| histogram.count).sum::<f64>());
            let count: f64 = column(&chunks, Aggregate::Count).iter().map(|(_, count)| count).sum();
            prop_assert_eq!(count, raw.len() as f64);
        }
    }
}

#[test]
fn readers_recognise_the_resolution_after_a_histogram_reset() {
    let raw = (0..600).map(|minute| (minute * 60_000, histogram(0, ((minute + 800) % 997) as f64)));
    for (resolution, chunks) in levels(&histograms(raw)) {
        let found: Vec<i64> = chunks.iter().map(crate::chunk::windows::resolution_of).collect();
        assert_eq!((found.len(), found[0], found[2]), (3, resolution, resolution));
    }
}

#[test]
fn a_series_that_changes_type_keeps_both_kinds() {
    let gauge = |count| Histogram {
        reset_hint: ResetHint::Gauge,
        ..histogram(0, count)
    };
    let raw = [
        floats([(1, f64::INFINITY)]),
        histograms([(2, gauge(5.0)), (3, gauge(1.0))]),
        floats([(4, STALE_NAN)]),
        histograms([(5, gauge(2.0))]),
        floats([(6, 7.0)]),
    ];
    for (_, chunks) in levels(&raw.concat()) {
        assert_eq!(column(&chunks, Aggregate::Count), [(1, 1.0), (5, 3.0), (6, 1.0)]);
        assert_eq!(column(&chunks[..1], Aggregate::Min), [(1, f64::INFINITY)]);
        assert_eq!(
            read_column(&chunks[1], Aggregate::Sum).unwrap().histograms[0]
                .histogram
                .count,
            8.0
        );
    }
}

#[test]
fn overlapping_copies_yield_each_window_once() {
    let copy = |missing: std::ops::Range<i64>| {
        let minutes = (0..2000).filter(|minute| !missing.contains(minute));
        downsample(
            &floats(minutes.map(|minute| (minute * 60_000, (minute % 350) as f64))),
            RESOLUTION_5M,
        )
        .unwrap()
    };
    let merged = merge_overlapping(&[copy(103..412), copy(901..1303), copy(0..1999)], RESOLUTION_5M).unwrap();
    assert!(merged.is_sorted_by(|a, b| a.max_time < b.min_time));
    let values = |chunks: &[Chunk]| {
        column(chunks, Aggregate::Sum)
            .into_iter()
            .map(|(_, sum)| sum)
            .collect::<Vec<_>>()
    };
    assert_eq!(values(&merged), values(&copy(0..0)));
    assert_eq!(counter_increase(&merged), counter_increase(&copy(0..0)));
}
