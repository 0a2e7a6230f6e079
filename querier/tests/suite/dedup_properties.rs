//! Guarantees of HA deduplication, checked through PromQL on seeded scrape histories with jitter, slow and failed
//! scrapes, outages, clock skew, and unequal or changing intervals.

use crate::common::{
    Memory, NOW,
    api::{Api, encoded},
};
use model::{
    histogram::{CUSTOM_BUCKETS_SCHEMA, Histogram, Span},
    label::Labels,
    sample::{HistogramSample, STALE_NAN},
};
use proptest::{prelude::*, sample::select, test_runner::RngSeed};
use querier::QuerierSettings;
use std::collections::BTreeMap;

/// The Unix time in seconds that the test times in this file are relative to.
const EPOCH: i64 = NOW / 1000 - 4000;
const END: i64 = 1800;

type History = Vec<(i64, f64)>;

/// Scrapes of a counter that grows by 1 per second, and starts again from 0 at second `restart`.
fn history(restart: i64) -> impl Strategy<Value = History> {
    let interval = || select(vec![15_000_i64, 15_000, 15_000, 10_000, 30_000, 60_000]);
    let schedule = (interval(), prop::option::weighted(0.3, (0..END, interval())), 0..15_i64);
    let noise = (
        select(vec![1, 20, 2000]),
        select(vec![0, 0, 4000, -20_000, 70_000]),
        select(vec![0, 3, 25]),
    );
    let outages = prop::collection::vec((-200..END, 20..700_i64), 0..3);
    let scrapes = prop::collection::vec((0..2000_i64, 0..100, -30_000..7500_i64), 180);
    (schedule, noise, outages, scrapes).prop_map(move |(schedule, (jitter, skew, failures), outages, scrapes)| {
        let (interval, change, phase) = schedule;
        let (mut due, mut samples) = (phase * 1000, History::new());
        for (late, luck, latency) in scrapes {
            due += change
                .filter(|(from, _)| due > from * 1000)
                .map_or(interval, |(_, to)| to);
            let at = due + late % jitter;
            if outages
                .iter()
                .any(|(from, length)| (*from..from + length).contains(&(at / 1000)))
            {
                continue;
            }
            let responded = (at + skew + latency.max(0)) / 1000;
            let value = responded + if responded < restart { 1_000_000 } else { -restart };
            samples.push((
                EPOCH * 1000 + at,
                if luck < failures { STALE_NAN } else { value as f64 },
            ));
        }
        samples
    })
}

/// Two or three replicas of one target.
fn replicas(restart: i64) -> impl Strategy<Value = Vec<History>> {
    prop::collection::vec(history(restart), 2..4)
}

/// Serves each history as the float series `c` and the histogram series `h`.
fn serve(replicas: &[History]) -> Api {
    let histogram = |&(at, count): &(i64, f64)| HistogramSample {
        at,
        start: 0,
        histogram: Histogram {
            count,
            zero_count: count,
            sum: count,
            ..Histogram::default()
        }
        .into(),
    };
    let mut memory = Memory::new();
    for (samples, replica) in replicas.iter().zip(["a", "b", "c"]) {
        let labels = |name| [("__name__", name), ("replica", replica)];
        memory = memory
            .floats(&labels("c"), samples)
            .histograms(&labels("h"), samples.iter().map(histogram).collect());
    }
    let settings = QuerierSettings {
        replica_labels: vec!["replica".into()],
        ..QuerierSettings::default()
    };
    Api::with(memory.shared(), settings)
}

/// Runs a range query that returns at most one series, and returns its values by seconds since `EPOCH`.
async fn graph(api: &Api, query: &str, (start, end, step): (i64, i64, i64), dedup: bool) -> BTreeMap<i64, f64> {
    let (query, start, end) = (encoded(query), EPOCH + start, EPOCH + end);
    let uri = format!("/api/v1/query_range?query={query}&start={start}&end={end}&step={step}&dedup={dedup}");
    let data = api.get(&uri).await.data();
    assert!(data["result"][1].is_null(), "{data}");
    let points = data["result"][0]["values"].as_array().into_iter().flatten();
    points
        .map(|point| {
            (
                point[0].as_i64().unwrap() - EPOCH,
                point[1].as_str().unwrap().parse().unwrap(),
            )
        })
        .collect()
}

fn run(test: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(test);
}

const WHOLE: (i64, i64, i64) = (0, END, 13);

const QUERIES: [&str; 10] = [
    "c",
    "timestamp(c offset 20s)",
    "rate(c[20s])",
    "rate(c[2m])",
    "irate(c[1m])",
    "deriv(c[40s])",
    "count_over_time(c[5s])",
    "sum_over_time(c[10m])",
    "predict_linear(c[3m], time() % 100)",
    "histogram_count(increase(h[2m]))",
];

proptest! {
    #![proptest_config(ProptestConfig {
        cases: std::env::var("NARTHEX_SEEDS").map_or(100, |cases| cases.parse().unwrap()),
        rng_seed: RngSeed::Fixed(7),
        max_shrink_iters: 0,
        failure_persistence: None,
        ..Default::default()
    })]

    #[test]
    fn deduplication_adds_no_counter_resets(
        mut replicas in prop_oneof![replicas(i64::MAX), replicas(900)],
        base in select(vec![0.0, 0.0, 5000.0]),
        raised in 0..2_usize,
    ) {
        replicas[raised].iter_mut().filter(|sample| !sample.1.is_nan()).for_each(|sample| sample.1 += base);
        run(async {
            let api = serve(&replicas);
            // Replicas whose clocks differ can each show a restart at their own time.
            for query in ["sum(resets(c[4h] offset -3h))", "sum(resets(h[4h] offset -3h))"] {
                let alone = graph(&api, query, (0, 0, 1), false).await;
                for (at, resets) in graph(&api, query, (0, 0, 1), true).await {
                    assert!(resets <= alone[&0], "{query} at {at}: {resets}");
                }
            }
        });
    }

    #[test]
    fn deduplicated_points_do_not_depend_on_the_query_range(replicas in replicas(900), steps in prop::collection::vec(0..END / 13, 3)) {
        run(async {
            let api = serve(&replicas);
            for query in QUERIES.into_iter().chain(["absent_over_time(c[20s])", "rate(c[2m:10s])"]) {
                let whole = graph(&api, query, WHOLE, true).await;
                for (step, length) in steps.iter().zip([0, 130, 600]) {
                    let (start, end) = (step * 13, END.min(step * 13 + length));
                    let part = graph(&api, query, (start, end, 13), true).await;
                    let is_same = |(at, value): (&i64, &f64)| (value - whole[at]).abs() <= 1e-9 * value.abs().max(1.0);
                    let has_same_steps = part.keys().eq(whole.range(start..=end).map(|(at, _)| at));
                    assert!(has_same_steps && part.iter().all(is_same), "{query} from {start}: {part:?} in {whole:?}");
                }
            }
        });
    }

    #[test]
    fn window_of_four_intervals_has_a_point_wherever_any_replica_has_one(replicas in replicas(900)) {
        run(async {
            let api = serve(&replicas);
            // At the ends of the data, or of an outage of all replicas, a sample of a substitute may be left out.
            for (query, samples) in [("rate(c[4m])", 4), ("deriv(c[4m])", 4), ("sum_over_time(c[4m])", 3), ("histogram_count(irate(h[4m]))", 4)] {
                let together = graph(&api, query, WHOLE, true).await;
                for at in graph(&api, &format!("count(count_over_time(c[4m]) >= {samples})"), WHOLE, false).await.keys() {
                    assert!(together.contains_key(at), "{query} has no point at {at}");
                }
            }
        });
    }
}

fn scrapes(seconds: impl Iterator<Item = i64>, value: impl Fn(i64) -> f64) -> History {
    seconds.map(|at| ((EPOCH + at) * 1000, value(at))).collect()
}

#[tokio::test]
async fn filling_a_gap_with_a_slow_scrape_does_not_cause_a_counter_reset() {
    let a = scrapes((0..900).step_by(15), |at| {
        if at == 600 { STALE_NAN } else { 1e6 + at as f64 }
    });
    let b = scrapes((7..900).step_by(15), |at| {
        1e6 + at as f64 + if at == 607 { 9.5 } else { 0.0 }
    });
    let api = serve(&[a, b]);
    for query in ["rate(c[2m])", "rate(c[2m:5s])"] {
        let rates = graph(&api, query, (300, 840, 5), true).await;
        assert_eq!(
            rates.values().filter(|rate| rate.round() == 1.0).count(),
            109,
            "{query}: {rates:?}"
        );
    }
}

#[tokio::test]
async fn rate_stays_correct_when_switching_between_replicas_with_different_counter_values() {
    for (base, overlap) in [(9000.0, 60), (11_000.0, 60), (0.0, 0)] {
        let a = scrapes((0..900 + overlap).step_by(15), |at| 10_000.0 + at as f64);
        let b = scrapes((907..END).step_by(15), |at| base + at as f64);
        let api = serve(&[a, b]);
        for query in [
            "rate(c[5m])",
            "histogram_count(rate(h[5m]))",
            "histogram_sum(rate(h[5m]))",
        ] {
            let rates = graph(&api, query, (600, 1500, 10), true).await;
            assert_eq!(
                rates.values().filter(|rate| (**rate - 1.0).abs() < 0.08).count(),
                91,
                "{query} from {base}: {rates:?}"
            );
        }
    }
}

#[tokio::test]
async fn increase_includes_the_outages_of_a_rolling_restart_of_replicas_that_scrape_themselves() {
    let replica = |phase: i64, base: f64, (stop, start): (i64, i64)| {
        let times = (phase..END).step_by(15).filter(move |at| !(stop..start).contains(at));
        scrapes(times, |at| {
            if at < stop {
                base + at as f64
            } else {
                (at - start) as f64
            }
        })
    };
    let api = serve(&[replica(0, 10_000.0, (400, 700)), replica(7, 90_000.0, (900, 1200))]);
    for query in ["increase(c[25m])", "histogram_count(increase(h[25m]))"] {
        let increases = graph(&api, query, (1500, 1790, 10), true).await;
        let is_close = |increase: &&f64| (**increase - 1500.0).abs() <= 20.0;
        assert_eq!(
            increases.values().filter(is_close).count(),
            30,
            "{query}: {increases:?}"
        );
    }
}

#[tokio::test]
async fn short_window_next_to_a_restart_and_the_other_replicas_gap_has_no_spike() {
    let outside = |phase: i64, gap: std::ops::Range<i64>| (phase..END).step_by(15).filter(move |at| !gap.contains(at));
    // In the last case both replicas are down, and some windows have one sample of each.
    for (restart, gap) in [(1030, 1075..1135), (1060, 1105..1165), (1120, 955..1075)] {
        let value = |at: i64| (if at < restart { 1000 + at } else { at - restart }) as f64;
        let a = scrapes(outside(0, 1000..restart), value);
        let api = serve(&[a, scrapes(outside(7, gap), |at| 6000.0 + at as f64)]);
        for query in ["rate(c[2m])", "histogram_count(rate(h[2m]))"] {
            let rates = graph(&api, query, (950, 1500, 1), true).await;
            assert!(rates.len() > 500, "{query} {restart}: {rates:?}");
            assert!(rates.values().all(|rate| *rate < 1.1), "{query} {restart}: {rates:?}");
        }
    }
}

#[tokio::test]
async fn increase_after_a_restart_of_the_target_in_a_gap_is_counted_once() {
    let value = |base: f64| move |at: i64| if at < 500 { base + at as f64 } else { (at - 500) as f64 };
    let a = scrapes(
        (0..END).step_by(15).filter(|at| !(400..700).contains(at)),
        value(10_000.0),
    );
    let b = scrapes(
        (7..END).step_by(15).filter(|at| !(900..1300).contains(at)),
        value(90_000.0),
    );
    let api = serve(&[a, b]);
    for query in ["increase(c[25m])", "histogram_count(increase(h[25m]))"] {
        let increases = graph(&api, query, (1500, 1790, 10), true).await;
        let is_close = |increase: &&f64| (**increase - 1500.0).abs() <= 20.0;
        assert_eq!(
            increases.values().filter(is_close).count(),
            30,
            "{query}: {increases:?}"
        );
    }
}

#[tokio::test]
async fn continuing_a_reset_counter_is_not_misled_by_a_restart_or_an_infinite_sample_of_the_other_replica() {
    let outside = |phase: i64, gap: std::ops::Range<i64>| (phase..END).step_by(15).filter(move |at| !gap.contains(at));
    let since = |restart: i64, base: i64| move |at: i64| (if at < restart { base + at } else { at - restart }) as f64;
    for (own_restart, other_restart, infinite_at) in [(410, 860, 0), (900, 450, 0), (410, END, 97)] {
        let a = scrapes(outside(0, 400..900), since(own_restart, 10_000));
        let other = since(other_restart, 90_000);
        let b = scrapes(outside(7, 1000..1650), |at| {
            if at == infinite_at { f64::INFINITY } else { other(at) }
        });
        let increase = graph(&serve(&[a, b]), "increase(c[1780s])", (1790, 1790, 10), true).await[&1790];
        assert!(
            (increase - 1780.0).abs() < 40.0,
            "{own_restart} {other_restart} {infinite_at}: {increase}"
        );
    }
}

#[tokio::test]
async fn burst_next_to_a_switch_of_replica_or_after_a_restart_is_counted_once() {
    let outside = |phase: i64, gap: std::ops::Range<i64>| (phase..END).step_by(15).filter(move |at| !gap.contains(at));
    let burst = |from: i64, base: f64| move |at: i64| base + if at < from { 0.0 } else { 1000.0 };
    let handover = |from: i64| {
        let (a, b) = (outside(0, 1000..END), outside(7, 0..940));
        [scrapes(a, burst(from, 10_000.0)), scrapes(b, burst(from, 90_000.0))]
    };
    let restart = |base: f64, size: f64| move |at: i64| if at < 500 { base } else { burst(600, 0.0)(at) * size };
    let restarted = [
        scrapes(outside(0, 400..700), restart(10_000.0, 1.0)),
        scrapes(outside(7, 900..1300), restart(90_000.0, 1.001)),
    ];
    for replicas in [handover(985), handover(995), restarted] {
        let api = serve(&replicas);
        for query in ["increase(c[1780s])", "histogram_count(increase(h[1780s]))"] {
            let increase = graph(&api, query, (1790, 1790, 10), true).await[&1790];
            assert!((increase - 1000.0).abs() < 50.0, "{query}: {increase}");
        }
    }
}

#[tokio::test]
async fn counter_with_replicas_of_different_sample_types_does_not_mix_them() {
    let sample = |(at, count): (i64, f64), schema: i32| HistogramSample {
        at,
        start: 0,
        histogram: Histogram {
            schema,
            count,
            sum: count,
            positive_spans: vec![Span { offset: 0, length: 1 }],
            positive_buckets: vec![count],
            ..Histogram::default()
        }
        .into(),
    };
    let histograms = |samples: &[(i64, f64)], schema| samples.iter().map(|point| sample(*point, schema)).collect();
    for (base, other_base) in [(10_000.0, 90_000.0), (90_000.0, 10_000.0), (10_000.0, 10_000.0)] {
        let times = (0..1000).step_by(15).filter(|at| !(200..300).contains(at));
        let a = scrapes(times, |at| base + at as f64);
        let b = scrapes((187..END).step_by(15).filter(|at| !(320..900).contains(at)), |at| {
            other_base + at as f64
        });
        let labels = |name, replica| [("__name__", name), ("replica", replica)];
        let memory = Memory::new()
            .floats(&labels("types", "a"), &a)
            .histograms(&labels("types", "b"), histograms(&b, 0))
            .histograms(&labels("buckets", "a"), histograms(&a, 0))
            .histograms(&labels("buckets", "b"), histograms(&b, CUSTOM_BUCKETS_SCHEMA));
        let settings = QuerierSettings {
            replica_labels: vec!["replica".into()],
            ..QuerierSettings::default()
        };
        let api = Api::with(memory.shared(), settings);
        for name in ["types", "buckets"] {
            let increases = graph(&api, &format!("count(increase({name}[5m]))"), (100, 1200, 1), true).await;
            assert_eq!(increases.len(), 1101);
            let resets = graph(&api, &format!("resets({name}[5m])"), (300, 1790, 1), true).await;
            assert!(resets.values().all(|resets| *resets == 0.0), "{resets:?}");
        }
        let rates = graph(&api, "histogram_count(rate(buckets[5m]))", (1700, 1790, 1), true).await;
        assert_eq!(rates.len(), 91);
    }
}

/// Serves `c` from two replicas whose samples are `(second, value, start second)`, and uses the start timestamps.
fn serve_started(replicas: [Vec<(i64, f64, i64)>; 2]) -> Api {
    let mut memory = Memory::new();
    for (samples, replica) in replicas.iter().zip(["a", "b"]) {
        let labels = Labels::new([("__name__", "c"), ("replica", replica)]).unwrap();
        let buffer = memory.series.entry(labels).or_default();
        for (at, value, start) in samples {
            buffer.push_float_started((EPOCH + at) * 1000, *value, (EPOCH + start) * 1000);
        }
    }
    let settings = QuerierSettings {
        replica_labels: vec!["replica".into()],
        use_start_timestamps: true,
        ..QuerierSettings::default()
    };
    Api::with(memory.shared(), settings)
}

#[tokio::test]
async fn counter_never_takes_a_difference_in_base_for_an_increase_or_a_reset() {
    type Replica = (std::ops::Range<i64>, fn(i64) -> i64);
    let steady: fn(i64) -> i64 = |at| 9000 + at;
    let restart: fn(i64) -> i64 = |at| if at < 700 { 5000 + at } else { at - 700 };
    let cases: [(&str, f64, [Replica; 2]); 13] = [
        ("one outage at a time", 0.0, [(400..700, steady), (900..1200, steady)]),
        ("rolling restart", 0.0, [(400..700, restart), (900..1200, steady)]),
        (
            "target restarts briefly",
            1.0,
            [(680..700, restart), (670..700, restart)],
        ),
        (
            "rolling restart from a lower base",
            0.0,
            [(400..700, restart), (760..900, |at| at)],
        ),
        ("both down", 0.0, [(400..700, steady), (450..800, steady)]),
        ("target restarts", 1.0, [(500..700, restart), (500..700, restart)]),
        ("handover", 0.0, [(700..END, steady), (0..760, steady)]),
        ("flat handover", 0.0, [(700..END, |_| 3), (0..760, |_| 3)]),
        ("flat counters differ", 0.0, [(700..END, |_| 3), (0..760, |_| 70)]),
        (
            "handover with a jump",
            0.0,
            [(700..END, steady), (0..760, |at| 19_000 + at)],
        ),
        ("handover with a fall", 0.0, [(700..END, steady), (0..760, |at| at)]),
        (
            "one reset while both are down",
            1.0,
            [(500..700, restart), (500..700, steady)],
        ),
        (
            "reset just before a switch",
            0.0,
            [(725..END, steady), (500..640, restart)],
        ),
    ];
    for (name, resets, [(a_gap, a), (b_gap, b)]) in cases {
        let replica = |phase: i64, gap: std::ops::Range<i64>, value: fn(i64) -> i64| {
            scrapes((phase..END).step_by(15).filter(|at| !gap.contains(at)), |at| {
                value(at) as f64
            })
        };
        let api = serve(&[replica(0, a_gap, a), replica(7, b_gap, b)]);
        for query in ["rate(c[5m])", "histogram_count(rate(h[5m]))"] {
            let rates = graph(&api, query, (0, END, 7), true).await;
            let highest = rates.values().copied().fold(f64::NAN, f64::max);
            assert!(
                highest <= if name.contains("flat") { 0.0 } else { 1.05 },
                "{name}: {query}: {highest}"
            );
        }
        assert_eq!(
            graph(&api, "resets(c[30m])", (END, END, 1), true).await[&END],
            resets,
            "{name}"
        );
    }
}

#[tokio::test]
async fn counter_in_a_subquery_continues_across_a_switch_to_another_base() {
    for (gap, base) in [(400..700, 0.0), (400..700, 5000.0), (400..700, -500.0), (0..20, 5000.0)] {
        let a = scrapes((0..END).step_by(15).filter(|at| !gap.contains(at)), |at| {
            1000.0 + at as f64
        });
        let api = serve(&[a, scrapes((7..END).step_by(15), |at| 1000.0 + base + at as f64)]);
        for inner in [
            "c",
            "sum(c)",
            "last_over_time(c[1m])",
            "(c + c) / 2",
            "c and c > 0",
            "histogram_count(h)",
            "abs(c)",
            "vector(1) * on() group_right c",
        ] {
            let rates = graph(&api, &format!("rate(({inner})[5m:15s])"), (320, END, 7), true).await;
            let is_right = rates.len() == 212 && rates.values().all(|rate| (rate - 1.0).abs() < 0.06);
            assert!(is_right, "{inner} {gap:?} {base}: {rates:?}");
        }
        // Other functions see the stored values.
        let highest = graph(&api, "max_over_time(c[100s:1s])", (690, 690, 1), true).await[&690];
        assert_eq!(highest, if gap.contains(&690) { 1682.0 + base } else { 1690.0 });
    }
}

#[tokio::test]
async fn failed_scrape_does_not_bring_back_an_older_sample_of_a_replica_that_is_down() {
    let failing = scrapes((0..END).step_by(30), |at| {
        if at == 330 { STALE_NAN } else { 1e6 + at as f64 }
    });
    let down = scrapes((15..END).step_by(30).filter(|at| !(200..490).contains(at)), |at| {
        1e6 + at as f64
    });
    for replicas in [[failing.clone(), down.clone()], [down, failing]] {
        let api = serve(&replicas);
        let values = graph(&api, "c", (200, 480, 5), true).await;
        // No replica has the series from the failed scrape to the next.
        assert!(
            values.keys().copied().eq((200..330).chain(360..=480).step_by(5)),
            "{values:?}"
        );
        assert!(values.values().is_sorted(), "{values:?}");
    }
}

#[tokio::test]
async fn deltas_fill_the_gaps_of_a_running_total_or_of_other_deltas() {
    let outside = |phase: i64, gap: std::ops::Range<i64>| (phase..END).step_by(15).filter(move |at| !gap.contains(at));
    let deltas = |phase, gap| Vec::from_iter(outside(phase, gap).map(|at| (at, 15.0, at - 15)));
    let totals = Vec::from_iter(outside(0, 400..700).map(|at| (at, 9000.0 + at as f64, -9000)));
    for first in [totals, deltas(0, 400..700)] {
        let rates = graph(
            &serve_started([first, deltas(7, 900..1200)]),
            "rate(c[1m])",
            (100, 1700, 1),
            true,
        )
        .await;
        assert!(
            rates.len() == 1601 && rates.values().all(|rate| (rate - 1.0).abs() < 0.02),
            "{rates:?}"
        );
    }
}

#[tokio::test]
async fn single_samples_count_if_a_third_replica_has_more() {
    let replicas = [295..296, 10..11, 150..300].map(|times| scrapes(times.step_by(15), |at| 1000.0 + at as f64));
    let increase = graph(&serve(&replicas), "increase(c[5m])", (300, 300, 1), true).await[&300];
    assert!((increase - 300.0).abs() < 1.0, "{increase}");
}

#[tokio::test]
async fn gaps_are_filled_in_deltas_and_before_a_restart_that_only_the_start_timestamp_shows() {
    let outside = |phase: i64, gap: std::ops::Range<i64>| (phase..END).step_by(15).filter(move |at| !gap.contains(at));
    let delta = |at: i64| (at, if at / 15 % 2 == 0 { 20.0 } else { 10.0 }, at - 15);
    let since = |at: i64, start: i64| (at, (at - start) as f64, start);
    let deltas = [outside(0, 1000..END), outside(7, 0..940)].map(|times| times.map(delta).collect());
    let restarted = [
        Vec::from_iter(outside(0, 100..700).map(|at| since(at, if at < 100 { -1 } else { 400 }))),
        Vec::from_iter(outside(7, 900..1700).map(|at| since(at, -9000))),
    ];
    let mixed = [
        Vec::from_iter(outside(0, 400..700).map(|at| since(at, -90_000))),
        Vec::from_iter(outside(7, 900..1700).map(delta)),
    ];
    for replicas in [deltas, restarted, mixed] {
        let increase = graph(&serve_started(replicas), "increase(c[1780s])", (1790, 1790, 10), true).await[&1790];
        assert!((increase - 1780.0).abs() < 30.0, "{increase}");
    }
}

#[tokio::test]
async fn longer_scrape_interval_is_not_filled_from_the_other_replica() {
    let a = scrapes((5..1200).step_by(15).chain((1205..3000).step_by(60)), |_| 1.0);
    let b = scrapes((12..1200).step_by(15).chain((1235..3000).step_by(60)), |_| 1.0);
    let api = serve(&[a, b]);
    let sums = graph(&api, "sum_over_time(c[10m])", (600, 3000, 60), true).await;
    assert_eq!(
        [sums[&1200], sums[&1440], sums[&1500], sums[&3000]],
        [40.0, 28.0, 25.0, 10.0]
    );
}

#[tokio::test]
async fn failed_scrapes_are_filled_even_if_the_others_are_evenly_spaced() {
    let flapping = scrapes((0..END).step_by(10), |at| {
        if at % 30 == 0 { 1e6 + at as f64 } else { STALE_NAN }
    });
    let api = serve(&[flapping, scrapes((3..END).step_by(10), |at| 5e6 + at as f64)]);
    let rates = graph(&api, "rate(c[40s])", (100, 1700, 1), true).await;
    assert!(
        rates.len() == 1601 && rates.values().all(|rate| (rate - 1.0).abs() < 0.02),
        "{rates:?}"
    );
}

#[tokio::test]
async fn rate_continues_across_a_switch_between_histograms_of_different_schemas() {
    let replica = |times: History, schema| {
        let mut samples = crate::pairs::histograms(&times);
        (samples.iter_mut()).for_each(|sample| std::sync::Arc::make_mut(&mut sample.histogram).schema = schema);
        samples
    };
    let a = scrapes((0..END).step_by(15).filter(|at| !(400..700).contains(at)), |at| {
        1e6 + at as f64
    });
    let b = scrapes((7..END).step_by(15), |at| 1e6 + at as f64);
    for schemas in [[3, 0], [0, 3]] {
        let memory = Memory::new()
            .histograms(
                &[("__name__", "h"), ("__replica__", "a")],
                replica(a.clone(), schemas[0]),
            )
            .histograms(
                &[("__name__", "h"), ("__replica__", "b")],
                replica(b.clone(), schemas[1]),
            );
        let settings = QuerierSettings {
            replica_labels: vec!["__replica__".into()],
            ..QuerierSettings::default()
        };
        let api = Api::with(memory.shared(), settings);
        for query in ["histogram_count(rate(h[1m]))", "histogram_count(irate(h[1m]))"] {
            let rates = graph(&api, query, (100, 1700, 1), true).await;
            assert!(
                rates.len() == 1601 && rates.values().all(|rate| (rate - 1.0).abs() < 0.02),
                "{query}: {rates:?}"
            );
        }
    }
}
