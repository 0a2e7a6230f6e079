use super::*;
use model::{
    histogram::{Histogram, Span},
    sample::HistogramSample,
    select::WindowUse,
};
use proptest::{
    collection::vec,
    prelude::*,
    sample::select,
    strategy::ValueTree,
    test_runner::{RngSeed, TestRunner},
};
use std::{
    ops::Range,
    sync::atomic::{AtomicBool, Ordering},
};
use storage::{
    bucket::remove_intervals,
    chunk::{
        ChunkSamples,
        aggregate::{RESOLUTION_1H, RESOLUTION_5M},
        windows::resolution_of,
    },
    downsample::downsample,
    replicas::Merged,
};

const MINUTE: i64 = 60_000;
const HOUR: i64 = RESOLUTION_1H;

type Points = Vec<(i64, f64)>;

/// One sample a minute that grows by `steps`; a step of 0 is a reset.
fn counter(steps: impl IntoIterator<Item = u8>) -> Points {
    let mut value = 100.0;
    let point = |(minute, step): (i64, u8)| {
        value = if step == 0 { 1.0 } else { value + f64::from(step) };
        (minute * MINUTE + 7_000, value)
    };
    (0..).zip(steps).map(point).collect()
}

fn stored(points: &[(i64, f64)], resolution: i64) -> Vec<Chunk> {
    let mut samples = SampleBuffer::default();
    points.iter().for_each(|(at, value)| samples.push_float(*at, *value));
    at_resolution(&samples, resolution)
}

fn at_resolution(samples: &SampleBuffer, resolution: i64) -> Vec<Chunk> {
    match resolution {
        0 => encode_samples(samples),
        _ => downsample(&encode_samples(samples), resolution).unwrap(),
    }
}

fn projected(replicas: &[Vec<Chunk>], function: &str, range_ms: i64) -> Box<dyn Samples> {
    projected_for(replicas, function, range_ms, &(Arc::new(|_| {}) as OnUse))
}

fn projected_for(replicas: &[Vec<Chunk>], function: &str, range_ms: i64, on_use: &OnUse) -> Box<dyn Samples> {
    let samples = |chunks: &Vec<Chunk>| Box::new(ChunkSamples::new(chunks.clone(), "test".into())) as Box<dyn Samples>;
    let hints = Hints {
        function: function.to_owned(),
        reading: Reading::of(function),
        range_ms,
        ..Hints::default()
    };
    let join = |replicas| Merged::of(replicas, hints.reading, TimeRange::ALL);
    project(
        replicas.iter().map(samples).collect(),
        &Replicas::ByWindow(&join),
        (&hints, TimeRange::ALL),
        5 * MINUTE,
        on_use,
    )
    .unwrap()
}

fn read(replicas: &[Vec<Chunk>], function: &str) -> SampleBuffer {
    let (samples, mut out) = (projected(replicas, function, 1000 * HOUR), SampleBuffer::default());
    samples.read(TimeRange::ALL, &mut out).unwrap();
    assert!(out.timestamps.is_sorted_by(|a, b| a < b), "{:?}", out.timestamps);
    out
}

fn increase(values: &[f64]) -> f64 {
    let step = |pair: &[f64]| if pair[1] < pair[0] { pair[1] } else { pair[1] - pair[0] };
    values.windows(2).map(step).sum()
}

/// Returns the count, sum, maximum and increase over the whole series.
fn totals(replicas: &[Vec<Chunk>]) -> [f64; 4] {
    let values = |function| read(replicas, function).values;
    // A raw series has no stored counts, so count its samples, as the engine does.
    let is_raw = projected(replicas, "count_over_time", 1000 * HOUR).counts().is_none();
    let counts = values("count_over_time");
    [
        if is_raw {
            counts.len() as f64
        } else {
            counts.iter().sum()
        },
        values("sum_over_time").iter().sum(),
        values("max_over_time").into_iter().fold(0.0, f64::max),
        increase(&values("increase")),
    ]
}

fn level() -> impl Strategy<Value = i64> {
    select(vec![0, RESOLUTION_5M, HOUR])
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(40), ..ProptestConfig::default() })]

    #[test]
    fn totals_match_raw_data_for_any_block_boundaries_and_resolutions(steps in vec(0u8..60, 2..1500), blocks in vec((1usize..500, level()), 1..6)) {
        let points = counter(steps);
        let (mut chunks, mut rest) = (Vec::new(), &points[..]);
        for (len, resolution) in blocks {
            let (block, later) = rest.split_at(len.min(rest.len()));
            chunks.extend(stored(block, resolution));
            rest = later;
        }
        chunks.extend(stored(rest, 0));
        prop_assert_eq!(totals(&[chunks]), totals(&[stored(&points, 0)]));
    }

    /// One copy of the series is complete. The other copies lack some hours, and may be at another resolution.
    #[test]
    fn overlapping_downsampled_copies_count_each_sample_once(
        steps in vec(0u8..200, 600..1500),
        complete in level(),
        others in vec((0usize..600, 0usize..300, level()), 1..3),
    ) {
        let points = counter(steps);
        let mut chunks = Vec::new();
        for (from, len, resolution) in others {
            let mut copy = points.clone();
            copy.drain(from..(from + len).min(points.len()));
            chunks.extend(stored(&copy, resolution));
        }
        chunks.extend(stored(&points, complete));
        let (got, expected) = (totals(&[chunks]), totals(&[stored(&points, 0)]));
        prop_assert_eq!(&got[..3], &expected[..3]);
        // The increase across a change of resolution after a reset is estimated. Allow two 1h windows of 60 samples
        // that each grow by up to 200.
        prop_assert!((got[3] - expected[3]).abs() <= 2.0 * 60.0 * 200.0, "{got:?} {expected:?}");
    }
}

#[test]
fn downsampled_copies_with_different_outages_give_the_complete_totals() {
    let points = counter((0..1440).map(|minute| u8::from(minute != 500) * 10));
    let without = |hours: Range<i64>| {
        let kept: Points = points
            .iter()
            .copied()
            .filter(|(at, _)| !hours.contains(&(at / HOUR)))
            .collect();
        stored(&kept, RESOLUTION_5M)
    };
    let copies = [without(3..6), without(10..20)].concat();
    assert_eq!(totals(&[copies]), totals(&[stored(&points, 0)]));
}

#[test]
fn downsampled_ha_replicas_with_different_counter_bases_give_the_true_increase() {
    let first = counter([10; 1440]);
    let second: Points = first.iter().map(|(at, value)| (at + 20_000, value + 1e6)).collect();
    let with_outage: Points = first
        .iter()
        .copied()
        .filter(|(at, _)| !(5..9).contains(&(at / HOUR)))
        .collect();
    let [count, _, _, increase] = totals(&[stored(&with_outage, RESOLUTION_5M), stored(&second, RESOLUTION_5M)]);
    assert_eq!(count, 1440.0);
    assert!((increase - 14_390.0).abs() <= 20.0, "{increase}");
}

fn histograms(points: &[(i64, f64)], resolution: i64) -> Vec<Chunk> {
    histograms_with(points, resolution, |_, _| {})
}

fn histograms_with(points: &[(i64, f64)], resolution: i64, change: impl Fn(i64, &mut Histogram)) -> Vec<Chunk> {
    let mut samples = SampleBuffer::default();
    for &(at, count) in points {
        let mut histogram = Histogram {
            count,
            sum: count,
            positive_spans: vec![Span { offset: 0, length: 1 }],
            positive_buckets: vec![count],
            ..Histogram::default()
        };
        change(at, &mut histogram);
        let histogram = Arc::new(histogram);
        samples.histograms.push(HistogramSample {
            at,
            start: 0,
            histogram,
        });
    }
    at_resolution(&samples, resolution)
}

#[test]
fn outage_of_one_ha_replica_does_not_change_the_increase() {
    let points = counter([10; 720]);
    let other = Points::from_iter(points.iter().map(|(at, value)| (at + 23_000, *value)));
    let without = |gap: Range<usize>| [&points[..gap.start], &points[gap.end..]].concat();
    for gap in [330..360, 300..330, 315..345, 350..380, 350..360, 350..500] {
        let replicas = [stored(&without(gap.clone()), HOUR), stored(&other, HOUR)];
        assert_eq!(increase(&read(&replicas, "increase").values), 7190.0, "{gap:?}");
    }
    let replicas = [histograms(&without(330..360), HOUR), histograms(&other, HOUR)];
    let found = read(&replicas, "increase").histograms;
    let counts = Vec::from_iter(found.iter().map(|sample| sample.histogram.count));
    assert_eq!(increase(&counts), 11.0 * 600.0);
}

#[test]
fn increase_in_a_gap_does_not_depend_on_an_earlier_gap() {
    let points = counter([10; 720]);
    // Between the gaps, the second replica counts more than the first, as it does if it scrapes later before a reset.
    let drift = |at: i64| if at > 5 * HOUR { 500.0 } else { 0.0 };
    let other = Points::from_iter(points.iter().map(|(at, value)| (at + 23_000, value + drift(*at))));
    let one_gap = [&points[..600], &points[615..]].concat();
    for first in [[&one_gap[..100], &one_gap[115..]].concat(), one_gap] {
        let replicas = [stored(&first, RESOLUTION_5M), stored(&other, RESOLUTION_5M)];
        assert_eq!(increase(&read(&replicas, "increase").values), 7190.0);
    }
}

#[test]
fn choice_among_replicas_does_not_depend_on_a_replica_that_ended_earlier() {
    let points = counter([10; 1440]);
    let replica = |shift: i64, base: f64, skipped: usize| {
        let kept = points.iter().enumerate().filter(|(index, _)| index % 97 != skipped);
        let shifted = Points::from_iter(kept.map(|(_, (at, value))| (at + shift, value + base)));
        stored(&shifted, HOUR)
    };
    let replicas = [
        stored(&points[..120], HOUR),
        replica(0, 0.0, 5),
        replica(20_000, 1e6, 70),
    ];
    let later = |replicas: &[Vec<Chunk>]| read(replicas, "sum_over_time").values.split_off(2);
    assert_eq!(later(&replicas), later(&replicas[1..]));
    assert_eq!(later(&replicas), later(&replicas[1..2]));
}

#[test]
fn return_of_a_replica_that_counts_faster_causes_no_spike() {
    let (fast, slow) = (counter([20; 1440]), counter([10; 1440]));
    let with_outage = [&fast[..120], &fast[1320..]].concat();
    let replicas = [stored(&with_outage, RESOLUTION_5M), stored(&slow, RESOLUTION_5M)];
    let totals = read(&replicas, "increase").values;
    assert_eq!(totals.windows(2).map(increase).fold(0.0, f64::max), 5.0 * 20.0);
}

#[test]
fn increase_during_an_outage_of_both_replicas_is_kept() {
    let points = counter([10; 1440]);
    // The minutes at which each replica stops and resumes, and the second replica's counter base.
    for (first, second, base) in [
        ((119, 1320), (600, 1440), 1e6),
        ((600, 1330), (600, 1320), 1e6),
        ((600, 1440), (600, 1320), 1e6),
        ((120, 1440), (600, 1320), 1e6),
        ((120, 1320), (600, 1320), 1e6),
        ((600, 1330), (0, 1320), 0.0),
        ((600, 1440), (0, 1320), 0.0),
    ] {
        let other = Points::from_iter(points.iter().map(|(at, value)| (at + 23_000, value + base)));
        for later in [RESOLUTION_5M, 0] {
            let replica = |points: &Points, (end, start): (usize, usize)| {
                [stored(&points[..end], RESOLUTION_5M), stored(&points[start..], later)].concat()
            };
            let found = increase(&read(&[replica(&points, first), replica(&other, second)], "increase").values);
            // The increase at a switch is an estimate, which can miss the end of an incomplete window.
            assert!(
                (found - 14_390.0).abs() <= 20.0,
                "{first:?} {second:?} {later}: {found}"
            );
        }
    }
}

#[test]
fn step_from_one_replica_to_the_next_counts_as_it_does_on_raw_data() {
    // The increase per minute of both replicas, the step between them, and the total.
    for (slope, step, expected) in [(0.0, 3.0, 3.0), (1.0, 500.0, 1939.0), (1.0, 1e6, 1439.0)] {
        let points = |minutes: Range<i64>, base: f64| {
            Points::from_iter(minutes.map(|minute| (minute * MINUTE + 7_000, base + slope * minute as f64)))
        };
        for resolution in [0, RESOLUTION_5M, HOUR] {
            let replicas = [points(0..600, 5.0), points(720..1440, 5.0 + step)].map(|of| stored(&of, resolution));
            let mut out = SampleBuffer::default();
            match resolution {
                0 => {
                    let samples = |chunks| Box::new(ChunkSamples::new(chunks, "test".into())) as Box<dyn Samples>;
                    let joined = Merged::of(replicas.map(samples).into(), Reading::Counter, TimeRange::ALL);
                    joined.read(TimeRange::ALL, &mut out).unwrap();
                }
                _ => out = read(&replicas, "increase"),
            }
            let found = increase(&out.values);
            // After a change of base, the increase at the switch is estimated from at most one window.
            let shortfall = if step > 1e5 { 121.0 } else { 0.0 };
            assert!(
                (expected - shortfall..=expected + 1e-6).contains(&found),
                "{slope} {step} {resolution}: {found}"
            );
        }
    }
}

/// Returns one HA replica of a counter that grows by one a second, scraped for four days except during `outage`. It
/// counts from `base`, and from zero after the outage if it `restarts`.
fn self_scraped(offset: i64, base: f64, outage: &Range<i64>, restarts: bool) -> Points {
    let times = (0..96 * 60).map(|minute| minute * MINUTE + offset);
    let value = |at: i64| {
        if restarts && at >= outage.end {
            ((at - outage.end) / 1000) as f64
        } else {
            base + (at / 1000) as f64
        }
    };
    Points::from_iter(times.filter(|at| !outage.contains(at)).map(|at| (at, value(at))))
}

#[test]
fn increase_of_an_ha_pair_does_not_depend_on_bases_or_on_where_an_outage_falls() {
    let mut random = TestRunner::deterministic();
    for case in 0..400 {
        let (resolution, is_histogram) = ([RESOLUTION_5M, HOUR][case % 2], case / 2 % 2 == 1);
        let encode = [stored, histograms][usize::from(is_histogram)];
        // Outages gather around the end of a chunk, and around the start of the raw samples.
        let near = (
            select(&[20 * HOUR, 48 * HOUR]),
            select(&[3 * MINUTE, 2 * HOUR, 15 * HOUR]),
        );
        let outage = near.prop_flat_map(|(at, reach)| (at - reach..at + reach, 2 * MINUTE..2 * reach));
        let bases = select(&[[0.0, 1e7], [1e7, 0.0], [0.0, 0.0]]);
        let input = (
            outage,
            0..2_usize,
            any::<bool>(),
            bases,
            select(&[48 * HOUR, 96 * HOUR]),
        );
        let input = input.new_tree(&mut random).unwrap().current();
        let ((start, length), failing, restarts, bases, raw_from) = input;
        let replicas = [0, 1].map(|replica| {
            let outage = if replica == failing {
                start..start + length
            } else {
                0..0
            };
            let points = self_scraped(
                [7_000, 29_000][replica],
                bases[replica],
                &outage,
                restarts && replica == failing,
            );
            let (old, raw) = points.split_at(points.partition_point(|(at, _)| *at < raw_from));
            [encode(old, resolution), encode(raw, 0)].concat()
        });
        let out = read(&replicas, "increase");
        let counts = out.histograms.iter().map(|sample| sample.histogram.count);
        let found = increase(&Vec::from_iter(counts.chain(out.values)));
        // Each switch is estimated, and a histogram lacks the increase within its first window.
        let tolerance = 3.0 * resolution as f64 / 1000.0;
        assert!(
            (found - 96.0 * 3600.0).abs() <= tolerance,
            "case {case}, {input:?}: {found}"
        );
    }
}

#[test]
fn replica_with_another_base_fills_the_gaps_in_raw_data_that_follows_downsampled_data() {
    // Each replica's outage: a rolling restart, and a replacement.
    for outages in [
        [60 * HOUR..61 * HOUR, 70 * HOUR..72 * HOUR],
        [80 * HOUR..99 * HOUR, 0..78 * HOUR],
    ] {
        for encode in [stored, histograms] {
            let replicas = [0, 1].map(|replica| {
                let points = self_scraped([7_000, 29_000][replica], [0.0, 1e7][replica], &outages[replica], false);
                let (old, raw) = points.split_at(points.partition_point(|(at, _)| *at < 48 * HOUR));
                [encode(old, RESOLUTION_5M), encode(raw, 0)].concat()
            });
            let out = read(&replicas, "increase");
            let counts = out.histograms.iter().map(|sample| (sample.at, sample.histogram.count));
            let mut points = Points::from_iter(counts.chain(out.timestamps.into_iter().zip(out.values)));
            points.retain(|(at, _)| *at > 48 * HOUR);
            assert!(points.last().unwrap().0 > 96 * HOUR - 2 * MINUTE, "{outages:?}");
            for pair in points.windows(2) {
                let (seconds, rise) = ((pair[1].0 - pair[0].0) as f64 / 1000.0, pair[1].1 - pair[0].1);
                assert!(
                    seconds <= 120.0 && (rise - seconds).abs() < 1e-3,
                    "{outages:?}: {pair:?}"
                );
            }
        }
    }
}

#[test]
fn substitute_with_coarser_buckets_does_not_change_later_histograms() {
    let fine = self_scraped(7_000, 0.0, &(30 * HOUR..31 * HOUR), false);
    let replicas = [
        histograms_with(&fine, RESOLUTION_5M, |_, histogram| histogram.schema = 3),
        histograms(&self_scraped(29_000, 1e7, &(0..0), false), RESOLUTION_5M),
    ];
    let found = read(&replicas, "increase").histograms;
    assert!(
        found
            .iter()
            .all(|sample| sample.at < 31 * HOUR + 5 * MINUTE || sample.histogram.schema == 3)
    );
    let step = |pair: &[HistogramSample]| {
        let (before, after) = (&pair[0].histogram, &pair[1].histogram);
        after.count
            - if after.is_reset_since(before) {
                0.0
            } else {
                before.count
            }
    };
    assert!(found.windows(2).all(|pair| (0.0..=600.0).contains(&step(pair))));
    assert!((found.windows(2).map(step).sum::<f64>() - 96.0 * 3600.0).abs() <= 900.0);
}

#[test]
fn histogram_sum_that_is_nan_until_a_restart_does_not_spoil_later_sums() {
    let points = self_scraped(7_000, 0.0, &(30 * HOUR..31 * HOUR), true);
    let spoil = |at, histogram: &mut Histogram| {
        if at < 30 * HOUR {
            histogram.sum = f64::NAN;
        }
    };
    let found = read(&[histograms_with(&points, RESOLUTION_5M, spoil)], "increase").histograms;
    assert!(found.last().unwrap().histogram.sum.is_finite());
}

#[test]
fn replica_that_starts_with_another_base_does_not_make_a_flat_counter_grow() {
    let flat = |minutes: Range<i64>, offset: i64, value: f64| {
        Points::from_iter(minutes.map(|minute| (minute * MINUTE + offset, value)))
    };
    for (start, encode) in (560..640).flat_map(|start| [stored, histograms].map(|encode| (start, encode))) {
        for end in [start + 3, 1440] {
            let replicas = [flat(start..1440, 7_000, 5000.0), flat(0..end, 29_000, 5.0)];
            let out = read(&replicas.map(|points| encode(&points, RESOLUTION_5M)), "increase");
            let counts = out.histograms.iter().map(|sample| sample.histogram.count);
            assert_eq!(
                increase(&Vec::from_iter(counts.chain(out.values))),
                0.0,
                "{start} {end}"
            );
        }
    }
}

#[test]
fn counter_does_not_jump_where_raw_samples_of_another_replica_follow_windows() {
    let points = counter([10; 1440]);
    let other = Points::from_iter(points.iter().map(|(at, value)| (at + 23_000, value + 1e6)));
    let (windows, raw) = (stored(&points[..600], RESOLUTION_5M), &points[1300..]);
    let replicas = [
        [windows, stored(raw, 0)].concat(),
        [stored(&other[..600], RESOLUTION_5M), stored(&other[600..], 0)].concat(),
    ];
    let (samples, mut out) = (projected(&replicas, "increase", 1000 * HOUR), SampleBuffer::default());
    samples.read(TimeRange::new(0, 1200 * MINUTE), &mut out).unwrap();
    let found = increase(&out.values);
    assert!((found - 11_990.0).abs() <= 10.0, "{found}");
}

#[test]
fn increase_of_a_histogram_that_begins_in_the_range_reports_the_missing_first_value() {
    for (is_histogram, range_ms, expected) in [
        (true, 20 * HOUR, true),
        (true, 5 * HOUR, false),
        (false, 20 * HOUR, false),
    ] {
        let points = counter([10; 720]);
        let chunks = if is_histogram {
            histograms(&points, HOUR)
        } else {
            stored(&points, HOUR)
        };
        let lacks = Arc::new(AtomicBool::new(false));
        let noted = lacks.clone();
        let on_use: OnUse = Arc::new(move |usage| _ = noted.fetch_or(usage.lacks_samples, Ordering::Relaxed));
        let samples = projected_for(&[chunks], "increase", range_ms, &on_use);
        seen(&*samples, WindowUse::Counter, 12 * HOUR, range_ms);
        assert_eq!(lacks.load(Ordering::Relaxed), expected, "{is_histogram} {range_ms}");
    }
}

#[test]
fn increase_of_a_downsampled_histogram_counts_a_reset_once() {
    let points = counter((0..3000).map(|minute| u8::from(minute != 400) * 10));
    let histograms = read(&[histograms(&points, RESOLUTION_5M)], "increase").histograms;
    let counts: Vec<f64> = histograms.iter().map(|sample| sample.histogram.count).collect();
    // The tolerance allows for the first window, which has no earlier value to increase from.
    assert!((increase(&counts) - 29_941.0).abs() <= 50.0, "{}", increase(&counts));
}

#[test]
fn selectors_narrower_than_a_downsampled_window_get_estimated_values() {
    let hourly = [stored(&counter([60; 600]), HOUR)];
    let window = TimeRange::new(3 * HOUR + 10 * MINUTE + 1, 3 * HOUR + 15 * MINUTE);
    let narrow = |function, range_ms, usage, window| {
        let (samples, mut out) = (projected(&hourly, function, range_ms), SampleBuffer::default());
        samples
            .windowed()
            .unwrap()
            .open(window)
            .unwrap()
            .read(window, usage, &mut out);
        out.values
    };
    assert!((increase(&narrow("rate", 5 * MINUTE, WindowUse::Counter, window)) - 300.0).abs() < 0.01);
    assert_eq!(narrow("count_over_time", 5 * MINUTE, WindowUse::All, window), [5.0]);
    assert_eq!(narrow("", 0, WindowUse::Newest, window), [100.0 + 60.0 * 150.5]);
    let after_the_end = TimeRange::new(12 * HOUR, 12 * HOUR + 5 * MINUTE);
    assert!(narrow("rate", 5 * MINUTE, WindowUse::Counter, after_the_end).is_empty());
    assert!(narrow("", 0, WindowUse::Newest, after_the_end).is_empty());
}

#[test]
fn deletion_removes_whole_downsampled_windows_and_keeps_the_rest() {
    let points = counter((0..1440).map(|minute| u8::from(minute != 100) * 10));
    for hours in [0..2, 5..9, 20..24] {
        let deleted = [TimeRange::new(hours.start * HOUR, hours.end * HOUR - 1)];
        let kept: Points = points
            .iter()
            .copied()
            .filter(|(at, _)| !deleted[0].contains(*at))
            .collect();
        let mut left = Vec::new();
        for chunk in stored(&points, HOUR) {
            remove_intervals(chunk, &deleted, &mut left).unwrap();
        }
        assert!(left.iter().all(|chunk| resolution_of(chunk) == HOUR));
        assert_eq!(totals(&[left.clone()])[..3], totals(&[stored(&kept, 0)])[..3]);
        assert!(
            !read(&[left], "increase")
                .timestamps
                .iter()
                .any(|at| deleted[0].contains(*at))
        );
    }
}

#[test]
fn downsampled_counter_has_one_sample_per_window_across_chunk_boundaries() {
    let points = counter([10; 1440]);
    // Split the samples into three blocks: once at the end of a 1h window, and once in the middle of one.
    let chunks = [&points[..300], &points[300..630], &points[630..]].map(|block| stored(block, HOUR));
    let hours: Vec<_> = read(&[chunks.concat()], "rate")
        .timestamps
        .iter()
        .map(|at| at / HOUR)
        .collect();
    assert_eq!(hours[1..], Vec::from_iter(0..24));
}

#[test]
fn switching_replica_between_downsampled_chunks_does_not_inflate_the_increase() {
    let first = counter([10; 600]);
    let second: Points = first.iter().map(|(at, value)| (at + 20_000, value + 1e6)).collect();
    let replicas = [&first[..300], &second[300..]].map(|points| stored(points, RESOLUTION_5M));
    let [.., increase] = totals(&replicas);
    assert!((increase - 5_990.0).abs() <= 20.0, "{increase}");
}

/// Returns the points that a selector with a range of `width` milliseconds gets when evaluated at `at`.
fn seen(samples: &dyn Samples, usage: WindowUse, at: i64, width: i64) -> Points {
    let (window, mut out) = (TimeRange::new(at - width + 1, at), SampleBuffer::default());
    let reader = samples.windowed().unwrap().open(TimeRange::new(0, 100 * HOUR)).unwrap();
    reader.read(window, usage, &mut out);
    let points = out.timestamps.into_iter().zip(out.values);
    points.filter(|(at, _)| window.contains(*at)).collect()
}

#[test]
fn instant_selector_sees_a_downsampled_series_only_from_first_to_last_sample() {
    let all = counter([1; 600]);
    for resolution in [RESOLUTION_5M, HOUR] {
        // The series lives within one window, across several windows, or has a gap inside a chunk.
        for runs in [&[(72, 82)][..], &[(33, 202)], &[(0, 142), (333, 500)]] {
            let points = Points::from_iter(runs.iter().flat_map(|(from, to)| &all[*from..*to]).copied());
            let samples = projected(&[stored(&points, resolution)], "", 0);
            for minute in 0..600 {
                let is_running = runs.iter().any(|(from, to)| (*from..*to).contains(&minute));
                let is_seen = !seen(
                    &*samples,
                    WindowUse::Newest,
                    minute as i64 * MINUTE + 30_000,
                    5 * MINUTE,
                )
                .is_empty();
                // Inside a chunk, the last sample is known only to the minute.
                let is_unsure = runs.len() > 1 && minute == 142;
                assert!(is_seen == is_running || is_unsure, "{resolution} {runs:?} {minute}");
            }
        }
    }
}

#[test]
fn increase_over_a_range_that_spans_two_resolutions_covers_the_whole_range() {
    let points = counter([60; 1200]);
    for levels in [[HOUR, 0], [0, HOUR], [HOUR, RESOLUTION_5M]] {
        let chunks = [stored(&points[..600], levels[0]), stored(&points[600..], levels[1])];
        let samples = projected(&[chunks.concat()], "rate", 3 * HOUR);
        for minute in (610..770).step_by(7) {
            let found = seen(&*samples, WindowUse::Counter, minute * MINUTE, 3 * HOUR);
            let growth = increase(&Vec::from_iter(found.iter().map(|(_, value)| *value)));
            assert!((growth - 10_800.0).abs() <= 120.0, "{levels:?} {minute}: {growth}");
        }
    }
}

#[test]
fn late_raw_samples_are_added_to_the_windows_of_their_time() {
    let points = counter([10; 240]);
    let extra = (points[70].0 + 20_000, points[70].1 + 3.0);
    let with_extra = [&points[..71], &[extra], &points[71..]].concat();
    let around_a_gap = [&points[..62], &points[100..]].concat();
    for resolution in [RESOLUTION_5M, HOUR] {
        for (windows, late, all) in [
            (&around_a_gap, &points[62..100], &points),
            (&points, &[extra][..], &with_extra),
            // Late samples that the windows already include must not be counted again.
            (&points, &points[62..100], &points),
            (&with_extra, &[extra][..], &with_extra),
        ] {
            let chunks = [stored(windows, resolution), stored(late, 0)].concat();
            assert_eq!(
                totals(&[chunks]),
                totals(&[stored(all, 0)]),
                "{resolution} {}",
                late.len()
            );
        }
    }
}

#[test]
fn windows_are_not_used_when_raw_samples_cover_the_range() {
    let mut points = counter([10; 240]);
    points[130].1 = model::sample::STALE_NAN;
    // Raw samples are read only for the query's range.
    let (range, hints) = (TimeRange::new(127 * MINUTE, 132 * MINUTE), Hints::default());
    let chunks = [
        stored(&points[127..132], 0),
        stored(&points, RESOLUTION_5M),
        stored(&points, HOUR),
    ]
    .concat();
    let replicas = vec![Box::new(ChunkSamples::new(chunks, "test".into())) as Box<dyn Samples>];
    let on_use: OnUse = Arc::new(|_| panic!("a window was used"));
    let join = Replicas::ByWindow(&|mut replicas| replicas.remove(0));
    let samples = project(replicas, &join, (&hints, range), 5 * MINUTE, &on_use).unwrap();
    let mut out = SampleBuffer::default();
    samples.read(range, &mut out).unwrap();
    assert!(samples.windowed().is_none());
    assert_eq!(
        out.timestamps,
        Vec::from_iter(points[127..132].iter().map(|(at, _)| *at))
    );
}

#[test]
fn intermittent_series_in_both_raw_and_downsampled_data_is_counted_once() {
    let minutes = (0..1440).filter(|minute| minute % 200 < 2 + minute / 200 || (600..700).contains(minute));
    let points = Points::from_iter(minutes.map(|minute| (minute * MINUTE + 7_000, 1.0)));
    let single = Points::from_iter([0, 200, 400, 401, 402, 900].map(|minute| (minute * MINUTE + 7_000, 1.0)));
    for (points, resolution) in [&points, &single]
        .into_iter()
        .flat_map(|of| [(of, RESOLUTION_5M), (of, HOUR)])
    {
        for from in [0, 2, 5] {
            let chunks = [stored(points, resolution), stored(&points[from..], 0)].concat();
            assert_eq!(totals(&[chunks])[0], points.len() as f64, "{resolution} {from}");
        }
    }
}

#[test]
fn downsampled_counter_does_not_jump_when_switching_to_a_replica_with_different_counter_values() {
    let points = counter([10; 120]);
    for base in [-50.0, 0.0, 1e6] {
        let later = Points::from_iter(points[60..].iter().map(|(at, value)| (at + 20_000, value + base)));
        let samples = |points| Box::new(ChunkSamples::new(stored(points, 0), "test".into())) as Box<dyn Samples>;
        let (joined, mut out) = (vec![samples(&points[..60]), samples(&later)], SampleBuffer::default());
        let range = TimeRange::new(0, 2 * HOUR);
        Merged::of(joined, Reading::Counter, TimeRange::ALL)
            .read(range, &mut out)
            .unwrap();
        assert!(
            (increase(&out.values) - 1190.0).abs() <= 10.0,
            "{base}: {}",
            increase(&out.values)
        );
    }
}

#[test]
fn peak_that_only_the_other_replica_saw_survives_a_rolling_restart_within_one_window() {
    let replica = |gap: Range<i64>, phase: i64| {
        let minutes = (0..600).filter(|minute| !gap.contains(minute));
        let points = minutes.map(|minute| (minute * MINUTE + phase, if minute == 192 { 100.0 } else { 1.0 }));
        stored(&Points::from_iter(points), HOUR)
    };
    assert_eq!(totals(&[replica(190..195, 7_000), replica(210..215, 29_000)])[2], 100.0);
}

#[test]
fn complete_pair_with_slow_scrapes_counts_each_scrape_once() {
    for seconds in [90, 120, 180, 240, 420, 600] {
        let points = |phase: i64| Points::from_iter((0..200).map(|scrape| ((scrape * seconds + phase) * 1000, 1.0)));
        let replicas = [7, seconds / 2 + 11].map(|phase| stored(&points(phase), RESOLUTION_5M));
        assert_eq!(totals(&replicas)[0], 200.0, "{seconds}");
    }
}

#[test]
fn replica_that_returns_with_a_new_chunk_has_one_sample_per_window() {
    let points = counter([10; 1200]);
    let other = Points::from_iter(points.iter().map(|(at, value)| (at + 23_000, *value)));
    let replicas = [[&points[..533], &points[600..]], [&other[..600], &other[600..]]];
    let found = read(
        &replicas.map(|blocks| blocks.map(|block| stored(block, HOUR)).concat()),
        "rate",
    );
    let hours = Vec::from_iter(found.timestamps.iter().map(|at| at / HOUR));
    assert_eq!(hours[1..], Vec::from_iter(0..20));
}
