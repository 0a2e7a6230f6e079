//! Tests the push-down of reads that span the bucket and the members, and of scans that come in ranges of labels.

use super::{
    cluster::{Block, Cluster, Data, Fault, Node},
    plain,
};
use model::{label::Labels, sample::SampleBuffer};
use promql::engine::{Engine, EngineOptions, Query, Times};
use proptest::prelude::*;
use querier::{Dedup, ReadOptions};
use std::ops::Range;

const MINUTE: i64 = 60_000;
const WINDOW: i64 = 120;

/// Returns `count` counters from each of two HA replicas, in these minutes. Each replica has gaps of its own.
fn counters(count: i64, minutes: Range<i64>, padding: usize) -> Data {
    let one = |number: i64| {
        let (id, replica) = (number / 2, number % 2);
        let pairs = [
            ("__name__", "m_total".to_owned()),
            ("group", (id % 3).to_string()),
            ("id", id.to_string()),
            ("le", ["1", "+Inf"][id as usize % 2].to_owned()),
            ("padding", "x".repeat(padding + 1)),
            ("replica", replica.to_string()),
            ("zone", (id % 2).to_string()),
        ];
        let mut samples = SampleBuffer::default();
        for minute in minutes.clone().filter(|minute| (minute + 7 * number) % 97 > 3) {
            samples.push_float(minute * MINUTE + replica * 1000, (minute % 250 * (id + 1)) as f64);
        }
        (Labels::new(pairs).unwrap(), samples)
    };
    (0..2 * count)
        .map(one)
        .filter(|(_, samples)| !samples.is_empty())
        .collect()
}

fn bucket(count: i64, padding: usize) -> Vec<Block> {
    let block = |window: i64| {
        (
            window.to_string(),
            window,
            counters(count, window * WINDOW..(window + 1) * WINDOW, padding),
        )
    };
    (0..4).map(block).collect()
}

/// Starts three members with the last two hours, and two store gateways with the eight before. The members have two
/// more series than the bucket.
async fn start(count: i64, padding: usize) -> Cluster {
    let (bucket, head) = (
        bucket(count, padding),
        counters(count + 2, 4 * WINDOW..5 * WINDOW, padding),
    );
    let members = (0..3).map(|_| Node::member(head.clone()).with_inventory(true));
    Cluster::start(members.chain([Node::store(&bucket), Node::store(&bucket)]).collect()).await
}

fn graph(text: &str) -> Query {
    Query {
        times: Times::Range {
            start: 0,
            end: 5 * WINDOW * MINUTE,
            step_ms: 20 * MINUTE,
        },
        ..super::graph(text)
    }
}

fn deduplicated(dedup: Dedup) -> ReadOptions {
    ReadOptions {
        replica_labels: ["replica".to_owned()].into(),
        dedup,
        ..plain()
    }
}

/// Compares a push-down with an evaluation that holds all series, which is forced by requesting per-step statistics.
async fn check(cluster: &Cluster, query: Query, reading: &ReadOptions) {
    let engine = Engine::new(EngineOptions {
        experimental_functions: true,
        ..EngineOptions::default()
    });
    let run = async |is_pushed: bool| {
        let query = Query {
            use_start_timestamps: None,
            stats_by_step: !is_pushed,
            ..query.clone()
        };
        let result = cluster.evaluate(&engine, &query, reading, is_pushed).await.unwrap();
        let value = format!("{:.6?}", result.value);
        ((value, result.warnings), result.stats.total_queryable_samples)
    };
    let ((found, samples), (expected, exact)) = (run(true).await, run(false).await);
    assert_eq!(found, expected, "{}", query.text);
    // The samples of a subquery are an estimate.
    let error_max = if query.text.contains(':') { exact / 30 } else { 0 };
    assert!(
        samples.abs_diff(exact) <= error_max,
        "{}: {samples} {exact}",
        query.text
    );
}

#[tokio::test]
async fn graph_across_bucket_and_members_is_evaluated_by_them() {
    let cluster = start(12, 0).await;
    for reading in [plain(), deduplicated(Dedup::Gaps), deduplicated(Dedup::Penalty)] {
        for text in [
            "sum by (group) (increase(m_total[30m]))",
            "avg(m_total offset 10m)",
            "stdvar(max_over_time(m_total[1h:7m]))",
            "topk(2, rate(m_total[10m]))",
            "count_values(\"v\", m_total > bool 500)",
            "absent(m_total > 3000)",
            "count(m_total > 3000 or vector(0))",
            "max(histogram_quantile(0.5, m_total))",
            "count by (x) (label_replace(m_total, \"x\", \"$1\", \"id\", \"(.).*\"))",
            "sum(m_total * on (group) group_left max by (group) (resets(m_total[1h])))",
        ] {
            let before = cluster.count("aggregated");
            check(&cluster, graph(text), &reading).await;
            assert!(cluster.count("aggregated") - before >= 24, "{text}");
        }
    }
    assert_eq!(cluster.count("fallbacks"), 0);
}

#[tokio::test]
async fn only_the_samples_at_the_boundary_are_sent() {
    let cluster = start(12, 0).await;
    check(&cluster, graph("sum(increase(m_total[30m]))"), &plain()).await;
    // The gateway aggregates its 24 series with their supplements. A member aggregates the 4 other series, and all 28
    // in the later period.
    assert_eq!((cluster.count("sent"), cluster.count("aggregated")), (24, 24 + 4 + 28));
}

#[tokio::test]
async fn long_window_is_evaluated_by_the_gateway_range_by_range() {
    // Padding makes the bucket's series several times as large as one range.
    let cluster = start(150, 100_000).await;
    for (text, reading) in [
        ("sum(increase(m_total[1d]))", plain()),
        ("max by (zone) (avg_over_time(m_total[1d]))", deduplicated(Dedup::Gaps)),
    ] {
        let (before, times) = (cluster.count("aggregated"), Times::Instant(5 * WINDOW * MINUTE));
        check(&cluster, Query { times, ..graph(text) }, &reading).await;
        assert_eq!(cluster.count("aggregated") - before, 304, "{text}");
    }
    assert_eq!((cluster.count("sent"), cluster.count("fallbacks")), (600, 0));
}

#[tokio::test]
async fn ranges_of_several_sources_are_aligned() {
    // Each source has other windows, and the last one cannot aggregate.
    let blocks = [bucket(150, 100_000), bucket(110, 100_000), bucket(130, 100_000)];
    let mut nodes = [&blocks[0][..2], &blocks[1][2..3], &blocks[2][3..]].map(Node::store);
    for (view, node) in (1..).zip(&mut nodes) {
        (node.view, node.serves_sessions) = (view.into(), view < 3);
    }
    let cluster = Cluster::start(nodes.into()).await;
    for text in [
        "sum by (group) (count_over_time(m_total[1d]))",
        "count(histogram_quantile(0.5, m_total))",
    ] {
        check(&cluster, graph(text), &deduplicated(Dedup::Gaps)).await;
    }
    assert!(cluster.count("aggregated") > 0 && cluster.count("fallbacks") == 0);
}

#[tokio::test]
async fn divided_read_is_complete_when_any_one_process_fails() {
    for fault in [Fault::Down, Fault::MissesBlocks, Fault::FailsMidway, Fault::FailsFetch] {
        for faulty in 2..5 {
            let cluster = start(4, 0).await;
            let (engine, query) = (Engine::default(), graph("sum(increase(m_total[30m]))"));
            let expected = cluster.evaluate(&engine, &query, &plain(), false).await.unwrap();
            *cluster.nodes[faulty].fault.lock() = Some(fault);
            let found = cluster.evaluate(&engine, &query, &plain(), true).await.unwrap();
            let [found, expected] = [found, expected].map(|of| format!("{:.6?} {:?}", of.value, of.warnings));
            assert_eq!(found, expected, "{fault:?} at {faulty}");
            assert!(fault != Fault::Down || cluster.count("aggregated") >= 20);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn members_that_overlap_and_contradict_the_bucket_give_the_result_of_a_plain_read(
        members in proptest::collection::vec((380..500_i64, 0..12_usize, 0..90_usize), 1..4),
        gateways in 0..3_usize,
    ) {
        super::runtime().block_on(async {
            let bucket = bucket(6, 0);
            let member = |(first, series, sample): (i64, usize, usize)| {
                let mut head = counters(6, first..5 * WINDOW, 0);
                head[series].1.values[sample] += 1.0;
                Node::member(head).with_bucket(&bucket)
            };
            let stores = (0..gateways).map(|_| Node::store(&bucket));
            let cluster = Cluster::start(members.into_iter().map(member).chain(stores).collect()).await;
            for reading in [plain(), deduplicated(Dedup::Gaps)] {
                for text in ["sum by (id) (sum_over_time(m_total[40m]))", "sum(sum_over_time(m_total[1d]))"] {
                    check(&cluster, graph(text), &reading).await;
                }
            }
            assert_eq!(cluster.count("fallbacks"), 0);
        });
    }
}
