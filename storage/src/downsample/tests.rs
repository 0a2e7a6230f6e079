use super::*;
use crate::block::{BlockMeta, BlockParent};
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

/// Downsamples to 5m and then to 1h, as the compactor does.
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

/// Computes the total increase from the counter aggregates of `chunks`, as a reader would.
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
fn resolution_is_inferred_from_chunks_on_both_sides_of_a_histogram_reset() {
    let raw = (0..600).map(|minute| (minute * 60_000, histogram(0, ((minute + 800) % 997) as f64)));
    for (resolution, chunks) in levels(&histograms(raw)) {
        let found: Vec<i64> = chunks.iter().map(crate::chunk::windows::resolution_of).collect();
        assert_eq!((found.len(), found[0], found[2]), (3, resolution, resolution));
    }
}

#[test]
fn series_that_alternates_between_floats_and_histograms_keeps_both_when_downsampled() {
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
    let merged = merged(&[copy(103..412), copy(901..1303), copy(0..1999)], RESOLUTION_5M);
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

/// Merges the aggregate chunks that several blocks without common sources have of one series.
fn merged(blocks: &[Vec<Chunk>], resolution: i64) -> Vec<Chunk> {
    let mut all = Overlapping::default();
    for (origin, chunks) in blocks.iter().enumerate() {
        all.add_origin(0, origin, chunks);
    }
    all.set_resolution(resolution);
    let chunks = all.resolve(TimeRange::ALL).unwrap().to_chunks(resolution).unwrap();
    assert!(chunks.is_sorted_by(|a, b| a.max_time < b.min_time));
    chunks
}

/// Count, sum, minimum and maximum of each window.
fn by_window(chunks: &[Chunk], resolution: i64) -> BTreeMap<i64, [f64; 4]> {
    let mut windows = BTreeMap::new();
    let folds: [fn(f64, f64) -> f64; 4] = [|a, b| a + b, |a, b| a + b, f64::min, f64::max];
    for (index, (aggregate, fold)) in Aggregate::ALL.into_iter().zip(folds).enumerate() {
        for (at, value) in column(chunks, aggregate) {
            let window = windows.entry(window_end(at, resolution));
            let window = window.or_insert([0.0, 0.0, f64::NAN, f64::NAN]);
            window[index] = fold(window[index], value);
        }
    }
    windows
}

#[test]
fn backfill_is_added_to_windows_and_repeated_samples_are_counted_once() {
    type Seconds = Vec<i64>;
    let minutes = |range: std::ops::Range<i64>| Seconds::from_iter(range.map(|minute| minute * 60));
    let around = |gap: std::ops::Range<i64>| [minutes(0..gap.start), minutes(gap.end..240)].concat();
    let between = Seconds::from_iter((0..240).map(|minute| minute * 60 + 30));
    let cases: [(&str, Seconds, Seconds); 10] = [
        ("a gap", around(62..100), minutes(62..100)),
        ("a gap inside one window", around(61..63), minutes(61..63)),
        ("a gap with wide margins", around(62..103), minutes(50..130)),
        ("before the first sample", minutes(62..240), minutes(0..62)),
        ("after the last sample", minutes(0..62), minutes(62..240)),
        ("between all samples", minutes(0..240), between),
        ("one more sample", minutes(0..240), vec![3690]),
        ("everything again", minutes(0..240), minutes(0..240)),
        ("a part again", minutes(0..240), minutes(62..100)),
        ("one sample again", minutes(0..240), minutes(62..63)),
    ];
    type Shape = fn(i64) -> f64;
    let shapes: [(&str, Shape); 3] = [
        ("constant", |_| 1.0),
        ("peak", |second| if second == 3660 { 100.0 } else { 1.0 }),
        ("counter", |second| (1000 + second) as f64),
    ];
    for ((name, stored, late), (shape, value)) in cases.iter().flat_map(|case| shapes.map(|shape| (case, shape))) {
        let both = std::collections::BTreeSet::from_iter(stored.iter().chain(late).copied());
        let [stored, late, both] = [stored.clone(), late.clone(), Vec::from_iter(both)]
            .map(|seconds| levels(&floats(seconds.into_iter().map(|at| (at * 1000 + 7000, value(at))))));
        for level in 0..2 {
            let (resolution, expected) = &both[level];
            let found = merged(&[stored[level].1.clone(), late[level].1.clone()], *resolution);
            let context = format!("{name}, {shape}, {resolution}");
            assert_eq!(
                by_window(&found, *resolution),
                by_window(expected, *resolution),
                "{context}"
            );
            if shape == "counter" {
                assert_eq!(counter_increase(&found), counter_increase(expected), "{context}");
            }
        }
    }
}

#[test]
fn partly_duplicated_window_is_reported_as_uncertain() {
    let stored = || (0..62).chain(98..240);
    for (late, expected) in [
        (62..98, &[][..]),
        (50..110, &[]),
        (0..30, &[]),
        (61..99, &[60, 95]),
        (62..110, &[60]),
    ] {
        let mut all = Overlapping::default();
        for (origin, minutes) in [Vec::from_iter(stored()), Vec::from_iter(late.clone())]
            .into_iter()
            .enumerate()
        {
            let raw = floats(
                minutes
                    .into_iter()
                    .map(|minute| (minute * 60_000 + 7000, minute as f64)),
            );
            all.add_origin(0, origin, &downsample(&raw, RESOLUTION_5M).unwrap());
        }
        let resolved = all.resolve(TimeRange::ALL).unwrap();
        let found = Vec::from_iter(resolved.uncertain().iter().map(|window| window.min / 60_000));
        assert_eq!(found, expected, "{late:?}");
    }
}

/// Returns the sample count that a query gets from `chunks` and `raw` together, and whether that count is flagged as
/// uncertain.
fn counted(chunks: &[Chunk], raw: &[(i64, f64)]) -> (f64, bool) {
    let (mut all, mut samples, mut counts) = (Overlapping::default(), SampleBuffer::default(), SampleBuffer::default());
    raw.iter().for_each(|(at, value)| samples.push_float(*at, *value));
    all.add_chunks(0, chunks);
    all.set_raw(0, &samples);
    let (resolved, how) = (all.resolve(TimeRange::ALL).unwrap(), (Projection::Count, Spacing::Even));
    resolved.read(how, &samples, TimeRange::ALL, &mut counts).unwrap();
    (counts.values.iter().sum(), !resolved.uncertain().is_empty())
}

/// Generates one sample of value 1 in each of `minutes`, `second` seconds into the minute.
fn ones(minutes: impl Iterator<Item = i64>, second: i64) -> Vec<(i64, f64)> {
    minutes.map(|minute| (minute * 60_000 + second * 1000, 1.0)).collect()
}

#[test]
fn raw_samples_of_a_constant_series_on_another_scrape_schedule_are_added_to_window_counts() {
    for (resolution, stored) in levels(&floats(ones(0..240, 7))) {
        assert_eq!(counted(&stored, &ones(60..120, 27)).0, 300.0, "{resolution}");
    }
}

#[test]
fn late_sample_equal_to_the_only_sample_of_its_window_is_not_counted_and_causes_a_warning() {
    let stored = ones([0, 7, 21, 33, 58, 71].into_iter(), 7);
    let chunks = downsample(&floats(stored.clone()), RESOLUTION_5M).unwrap();
    assert_eq!(counted(&chunks, &ones([22].into_iter(), 40)), (6.0, true));
    assert_eq!(counted(&chunks, &stored), (6.0, false));
}

#[test]
fn copy_of_already_merged_backfill_is_counted_once_or_causes_a_warning() {
    let stored = floats(ones((0..62).chain(98..131).chain(134..200).chain(210..240), 7));
    let late = ones((62..98).chain(131..134).chain(200..210), 27);
    let [stored, late_windows] = [stored, floats(late.clone())].map(|raw| downsample(&raw, RESOLUTION_5M).unwrap());
    let five_minutes = merged(&[stored, late_windows], RESOLUTION_5M);
    for chunks in [downsample(&five_minutes, RESOLUTION_1H).unwrap(), five_minutes] {
        assert_eq!(counted(&chunks, &late[..36]), (240.0, false));
        // The chunk records only the first and last time of the backfill, so the samples in between may not be
        // recognised as copies.
        let (count, warns) = counted(&chunks, &late);
        assert!(count == 240.0 || warns, "{count}");
    }
}

#[test]
fn uncertain_windows_stay_flagged_through_merges_downsampling_and_deletions() {
    let parts = [ones((0..62).chain(98..240), 7), ones(61..99, 7)];
    let chunks = merged(
        &parts.map(|raw| downsample(&floats(raw), RESOLUTION_5M).unwrap()),
        RESOLUTION_5M,
    );
    let again = merged(&[chunks.clone(), chunks.clone()], RESOLUTION_5M);
    for chunks in [&chunks, &again, &downsample(&chunks, RESOLUTION_1H).unwrap()] {
        assert_eq!(counted(chunks, &[]), (238.0, true));
    }
    for (hour, expected) in [(0, (178.0, true)), (1, (180.0, false))] {
        let (deleted, mut kept) = (
            TimeRange::new(hour * RESOLUTION_1H, (hour + 1) * RESOLUTION_1H - 1),
            Vec::new(),
        );
        for chunk in &chunks {
            crate::bucket::remove_intervals(chunk.clone(), &[deleted], &mut kept).unwrap();
        }
        assert_eq!(counted(&kept, &[]), expected);
    }
}

#[test]
fn new_samples_of_an_irregular_series_are_added_to_its_windows_without_a_warning() {
    let mut seed = 54u64;
    let mut random = |bound: i64| {
        seed = seed.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (seed >> 33) as i64 % bound
    };
    for round in 0..300 {
        let mut write = || {
            let hours = [1, 6, 24][random(3) as usize];
            let (from, count) = (random(30 * RESOLUTION_1H), hours * 3 * (1 + random(3)));
            let sample = |_| {
                let at = from + random(hours * RESOLUTION_1H);
                (at, if round % 2 == 0 { at } else { random(1_000_000) } as f64)
            };
            Vec::from_iter(BTreeMap::from_iter((0..count).map(sample)))
        };
        let (stored, late) = (write(), write());
        let expected = ((stored.len() + late.len()) as f64, false);
        for ((resolution, windows), (_, late_windows)) in
            levels(&floats(stored)).into_iter().zip(levels(&floats(late.clone())))
        {
            let found = [
                counted(&windows, &late),
                counted(&merged(&[windows, late_windows], resolution), &[]),
            ];
            assert_eq!(found, [expected; 2], "round {round} at {resolution}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn late_copy_of_sparse_samples_is_counted_once_or_causes_a_warning(
        samples in proptest::collection::btree_map(0..1000i64, 0..100_000i64, 60..150),
        (first, copied, new) in (0usize..40, 1usize..20, 0usize..3),
    ) {
        // A window has at most three samples, and no two values are equal.
        let sample = |(slot, offset): (i64, i64)| (slot * 100_000 + offset, (offset * 1000 + slot) as f64);
        let all = Vec::from_iter(samples.into_iter().map(sample));
        let (late, mut stored) = (&all[first..first + copied], all.clone());
        if copied > new {
            stored.drain(first..first + new);
        }
        let windows = |raw: &[(i64, f64)]| downsample(&floats(raw.to_vec()), RESOLUTION_5M).unwrap();
        let merged = merged(&[windows(&stored), windows(late)], RESOLUTION_5M);
        for (count, warns) in [counted(&windows(&stored), late), counted(&merged, &[])] {
            prop_assert!(count == all.len() as f64 || warns, "{count} of {}", all.len());
        }
    }
}

#[test]
fn time_gaps_between_inputs_stay_recorded_through_later_merges() {
    let block = |min: i64, max: i64| BlockMeta::new(ulid::Ulid::nil(), min * RESOLUTION_1H, max * RESOLUTION_1H);
    let hours = |meta: &BlockMeta| {
        let gaps = gaps_of(meta).into_iter();
        Vec::from_iter(gaps.map(|gap| (gap.min / RESOLUTION_1H, (gap.max + 1) / RESOLUTION_1H)))
    };
    let (mut first, mut second, mut foreign) = (block(0, 8), block(0, 48), block(0, 8));
    record_gaps(&[&block(0, 2), &block(6, 8)], &mut first);
    record_gaps(&[&first, &block(2, 4), &block(8, 48)], &mut second);
    let parent = |meta: BlockMeta| BlockParent {
        ulid: meta.ulid,
        min_time: meta.min_time,
        max_time: meta.max_time,
    };
    foreign.compaction.parents = [block(0, 2), block(4, 8)].map(parent).into();
    assert_eq!([&first, &second, &foreign].map(hours), [[(2, 6)], [(4, 6)], [(2, 4)]]);
}

#[test]
fn merge_adds_backfilled_histograms_to_window_counts_and_sums() {
    let part = |is_late: bool| {
        let minutes = (0..240).filter(|minute| (62..100).contains(minute) == is_late);
        levels(&histograms(
            minutes.map(|minute| (minute * 60_000, histogram(0, minute as f64))),
        ))
    };
    for ((resolution, stored), (_, late)) in part(false).into_iter().zip(part(true)) {
        let chunks = merged(&[stored.clone(), late, stored], resolution);
        let counts = |aggregate| {
            let columns = chunks
                .iter()
                .flat_map(|chunk| read_column(chunk, aggregate).unwrap().histograms);
            Vec::from_iter(columns.map(|sample| sample.histogram.count))
        };
        let samples: f64 = column(&chunks, Aggregate::Count).iter().map(|(_, count)| count).sum();
        assert_eq!((samples, counts(Aggregate::Sum).iter().sum()), (240.0, 239.0 * 120.0));
        assert!(counts(Aggregate::Counter).is_sorted() && counts(Aggregate::Counter).ends_with(&[239.0]));
    }
}

#[test]
fn removing_windows_also_removes_their_counter_resets() {
    let value = |minute: i64| match minute {
        302 => 1e9,
        ..122 => 500.0 + minute as f64,
        _ => (minute - 121) as f64,
    };
    let raw = |keep: &dyn Fn(i64) -> bool| floats((0..600).filter(|at| keep(*at)).map(|at| (at * 60_000, value(at))));
    for (resolution, chunks) in levels(&raw(&|_| true)) {
        for minutes in [300..360, 0..360, 120..600, 180..420] {
            let keep = |minute: i64| !minutes.contains(&minute);
            let retain = |chunk| crate::chunk::windows::retain_windows(chunk, |at| keep(at / 60_000)).unwrap();
            let left = Vec::from_iter(chunks.iter().flat_map(retain));
            let expected = downsample(&raw(&keep), resolution).unwrap();
            assert_eq!(counter_increase(&left), counter_increase(&expected), "{minutes:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 200,
        rng_seed: proptest::test_runner::RngSeed::Fixed(54),
        ..ProptestConfig::default()
    })]

    /// However the blocks overlap, each merged window keeps the overall minimum and maximum, and its count lies between
    /// the largest input count and the sum of the input counts.
    #[test]
    fn merged_windows_keep_their_extremes_and_at_least_the_largest_input_count(
        blocks in proptest::collection::vec(proptest::collection::btree_map(0i64..600, 0u8..9, 1..300), 2..4),
    ) {
        let raw = |block: &BTreeMap<i64, u8>| floats(block.iter().map(|(at, value)| (at * 20_000, f64::from(*value))));
        for resolution in [RESOLUTION_5M, RESOLUTION_1H] {
            let inputs = Vec::from_iter(blocks.iter().map(|block| downsample(&raw(block), resolution).unwrap()));
            let found = by_window(&merged(&inputs, resolution), resolution);
            for (end, [count, _, min, max]) in by_window(&inputs.concat(), resolution) {
                let counts = inputs.iter().filter_map(|input| Some(by_window(input, resolution).get(&end)?[0]));
                prop_assert!((counts.fold(0.0, f64::max)..=count).contains(&found[&end][0]));
                prop_assert_eq!(&found[&end][2..], [min, max]);
            }
        }
    }
}

#[test]
fn the_counter_includes_resets_that_only_start_timestamps_show() {
    type StartOf = fn(i64) -> i64;
    // Each case maps a sample's time to its start timestamp, and gives the expected increase over 400 samples of the
    // value 5. Each reset adds 5, so 1995 is 399 resets.
    let cases: [(StartOf, f64); 5] = [
        (|at| at - 15_000, 1995.0),
        (|at| at - 1, 1995.0),
        (|at| at / 1_500_000 * 1_500_000 + 1, 15.0),
        (|at| at, 0.0),
        (|_| 1, 0.0),
    ];
    for (start, expected) in cases {
        let mut samples = SampleBuffer::default();
        for at in (0..400).map(|step| 1_500_002 + step * 15_000) {
            samples.push_float_started(at, 5.0, start(at));
        }
        for (_, chunks) in levels(&encode_samples(&samples)) {
            assert_eq!(counter_increase(&chunks), expected);
        }
    }
}
