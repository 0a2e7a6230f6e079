//! Tests push-down and reads whose blocks are divided among processes, using real servers on loopback with injected
//! faults.

mod calls;
mod cluster;
mod history;
mod inventory;
mod joins;
mod usage;

use cluster::{Cluster, Data, Fault, Node};
use model::{
    histogram::{Histogram, Span},
    label::Labels,
    sample::{HistogramSample, SampleBuffer},
};
use promql::{
    engine::{Engine, EngineOptions, Query, QueryError, QueryResult, Times},
    script::{self, LoadedSeries, Target},
    value::Value,
};
use proptest::prelude::*;
use querier::{Dedup, ReadOptions};
use std::sync::atomic::Ordering;

const STEP: i64 = 15_000;

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
}

fn series(labels: &[(&str, &str)], points: impl IntoIterator<Item = (i64, f64)>) -> (Labels, SampleBuffer) {
    let mut samples = SampleBuffer::default();
    points
        .into_iter()
        .for_each(|(step, value)| samples.push_float(step * STEP, value));
    (Labels::new(labels.iter().copied()).unwrap(), samples)
}

/// `count` counters in ten groups, with samples at these steps.
fn counters(count: usize, steps: std::ops::Range<i64>) -> Data {
    let one = |number: usize| {
        let (id, group) = (number.to_string(), (number % 10).to_string());
        let labels = [("__name__", "m_total"), ("id", &*id), ("group", &*group)];
        series(&labels, steps.clone().map(|step| (step, step as f64)))
    };
    (0..count).map(one).collect()
}

/// Returns the queryable samples. Those of a subquery are an estimate, so it returns the samples read instead.
fn exact_samples(text: &str, stats: &promql::query::QueryStats) -> u64 {
    match text.contains(':') {
        true => stats.samples_read,
        false => stats.total_queryable_samples,
    }
}

fn graph(text: &str) -> Query {
    Query {
        text: text.to_owned(),
        times: Times::Range {
            start: 0,
            end: 10 * STEP,
            step_ms: STEP,
        },
        lookback_ms: None,
        samples_max: None,
        use_start_timestamps: None,
        stats_by_step: false,
    }
}

fn plain() -> ReadOptions {
    ReadOptions {
        partial: true,
        replica_labels: [].into(),
        dedup: Dedup::Gaps,
    }
}

/// Checks that a query gives the same with and without distribution, and returns the result.
async fn check(cluster: &Cluster, text: &str, reading: &ReadOptions) -> QueryResult {
    let engine = Engine::default();
    let found = cluster.evaluate(&engine, &graph(text), reading, true).await.unwrap();
    let reads = cluster.take_block_reads();
    let expected = cluster.evaluate(&engine, &graph(text), reading, false).await.unwrap();
    cluster.set_block_reads(reads);
    assert_eq!(format!("{:?}", found.value), format!("{:?}", expected.value), "{text}");
    // Compare infos as sets; the HTTP API sorts them anyway.
    let infos = |result: &QueryResult| std::collections::BTreeSet::from_iter(result.infos.clone());
    assert_eq!(infos(&found), infos(&expected), "{text}");
    let counts = |result: &QueryResult| (result.stats.series, result.stats.total_queryable_samples);
    assert_eq!(counts(&found), counts(&expected), "{text}");
    found
}

/// The last value of the only series of a result.
fn last_value(result: &QueryResult) -> f64 {
    match &result.value {
        Value::Matrix(all) if all.len() == 1 => all[0].floats.last().unwrap().1,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn identical_copies_of_a_series_are_sent_or_aggregated_only_once() {
    let cluster = Cluster::start((0..3).map(|_| Node::member(counters(200, 0..11))).collect()).await;
    check(&cluster, "m_total", &plain()).await;
    assert_eq!((cluster.count("sent"), cluster.count("aggregated")), (200, 0));
    check(&cluster, "sum by (group) (rate(m_total[1m]))", &plain()).await;
    assert_eq!((cluster.count("sent"), cluster.count("aggregated")), (200, 200));
    assert_eq!(cluster.count("fallbacks"), 0);
}

#[tokio::test]
async fn a_small_read_needs_no_fetch_unless_copies_differ() {
    let member = |_| Node::member(counters(200, 0..10)).with_inventory(true);
    let cluster = Cluster::start((0..3).map(member).collect()).await;
    for node in &cluster.nodes {
        *node.fault.lock() = Some(Fault::FailsFetch);
    }
    let counts = || ["sent", "aggregated", "fallbacks"].map(|name| cluster.count(name));
    check(&cluster, "m_total", &plain()).await;
    check(&cluster, "sum(m_total)", &plain()).await;
    assert_eq!(counts(), [200, 200, 0]);
    for (number, node) in cluster.nodes.iter().enumerate() {
        *node.fault.lock() = None;
        node.head.lock()[number].1.push_float(10 * STEP, 10.0);
    }
    check(&cluster, "m_total", &plain()).await;
    assert_eq!(last_value(&check(&cluster, "sum(m_total)", &plain()).await), 1803.0);
    assert_eq!(counts()[2], 0);
}

#[tokio::test]
async fn moved_series_are_aggregated_by_an_owner_that_has_all_their_samples() {
    let (mut former, mut new) = (counters(200, 0..5), counters(200, 5..10));
    // One sample is only on the new owner. In a second series, the former owner has a conflicting value.
    new[0].1.push_float(10 * STEP, 99.0);
    former[1].1.values[4] = 5.0;
    let copies = [former, counters(200, 0..10), counters(200, 0..10), new];
    let cluster = Cluster::start(copies.map(Node::member).into()).await;
    check(&cluster, "sum by (group) (m_total)", &plain()).await;
    assert_eq!(
        ["sent", "aggregated", "fallbacks"].map(|name| cluster.count(name)),
        [6, 198, 0]
    );
}

#[tokio::test]
async fn count_succeeds_on_more_series_than_fit_in_memory_but_quantile_fails() {
    // Use more series than fit in one page of series summaries, on members whose series partly overlap. Together the
    // series need several times the query's memory limit.
    let all = counters(70_000, 10..11);
    let part = |skip: usize| Node::member(all.iter().skip(skip).take(60_000).cloned().collect());
    let cluster = Cluster::start(vec![part(0), part(10_000)]).await;
    let engine = Engine::new(EngineOptions {
        bytes_max: 4 << 20,
        ..EngineOptions::default()
    });
    for distributed in [true, false] {
        let result = cluster
            .evaluate(&engine, &graph("count(m_total > 0)"), &plain(), distributed)
            .await;
        assert_eq!(last_value(&result.unwrap()), 70_000.0);
    }
    assert_eq!((cluster.count("aggregated"), cluster.count("fallbacks")), (70_000, 0));
    let whole = cluster
        .evaluate(&engine, &graph("quantile(0.5, m_total)"), &plain(), true)
        .await;
    assert!(
        matches!(whole, Err(QueryError::TooManyBytes(_))),
        "{:?}",
        whole.map(drop)
    );
}

#[tokio::test]
async fn a_few_long_series_are_aggregated_although_they_do_not_fit_in_memory() {
    // Padding takes the place of a long history.
    let padding = "x".repeat(1 << 20);
    let one = |id: i32| {
        series(
            &[("__name__", "m"), ("id", &id.to_string()), ("z", &padding)],
            [(10, 1.0)],
        )
    };
    let cluster = Cluster::start(vec![Node::member((0..60).map(one).collect())]).await;
    let engine = Engine::new(EngineOptions {
        bytes_max: 40 << 20,
        ..EngineOptions::default()
    });
    let result = cluster
        .evaluate(&engine, &graph("sum without (id, z) (m)"), &plain(), false)
        .await;
    assert_eq!(last_value(&result.unwrap()), 60.0);
}

#[tokio::test]
async fn duplicate_labelset_error_is_detected_across_members() {
    let gauge = |kind| {
        series(
            &[("__name__", "m"), ("__type__", kind)],
            (0..11).map(|step| (step, 1.0)),
        )
    };
    let nodes = ["gauge", "counter"].map(|kind| Node::member(vec![gauge(kind)]));
    let cluster = Cluster::start(nodes.into()).await;
    let result = cluster
        .evaluate(&Engine::default(), &graph("sum(-m)"), &plain(), true)
        .await;
    assert!(result.unwrap_err().to_string().contains("same labelset"));
}

/// Returns two ring members and two store gateways that share a bucket with four time windows, each stored as two block
/// copies. Each member also has one of those blocks locally.
fn with_bucket() -> Vec<Node> {
    let block = |window: i64, copy: &str| {
        (
            format!("{window}{copy}"),
            window,
            counters(40, window * 2..window * 2 + 2),
        )
    };
    let bucket: Vec<_> = (0..4)
        .flat_map(|window| ["a", "b"].map(|copy| block(window, copy)))
        .collect();
    let member = |copy| {
        Node::member(counters(40, 8..11))
            .with_local(block(3, copy))
            .with_bucket(&bucket)
    };
    vec![member("a"), member("b"), Node::store(&bucket), Node::store(&bucket)]
}

/// A query for the sum of all samples of [`with_bucket`]: 40 series, each with the values 0 to 10, which add up to 55.
const TOTAL: &str = "sum(sum_over_time(m_total[1h]))";

#[tokio::test]
async fn block_available_from_several_processes_is_read_once() {
    let cluster = Cluster::start(with_bucket()).await;
    let once = ["0a", "0b", "1a", "1b", "2a", "2b", "3a", "3b"];
    assert_eq!(last_value(&check(&cluster, TOTAL, &plain()).await), 40.0 * 55.0);
    assert_eq!(cluster.take_block_reads(), once);
    assert_eq!(cluster.read_sorted().await, (40, 40 * 11, Vec::new()));
    assert_eq!(cluster.take_block_reads(), once);
    assert_eq!(cluster.count("fallbacks"), 0);
}

#[tokio::test]
async fn result_is_complete_when_any_one_process_fails_at_any_stage() {
    let mut fallbacks = 0;
    for fault in [Fault::Down, Fault::MissesBlocks, Fault::FailsMidway, Fault::FailsFetch] {
        for faulty in 0..4 {
            let cluster = Cluster::start(with_bucket()).await;
            *cluster.nodes[faulty].fault.lock() = Some(fault);
            let result = cluster
                .evaluate(&Engine::default(), &graph(TOTAL), &plain(), true)
                .await
                .unwrap();
            assert_eq!(last_value(&result), 40.0 * 55.0, "{fault:?} at {faulty}");
            assert_eq!(result.warnings, [""; 0], "{fault:?} at {faulty}");
            assert_eq!(
                cluster.read_sorted().await,
                (40, 40 * 11, Vec::new()),
                "{fault:?} at {faulty}"
            );
            fallbacks += cluster.count("fallbacks");
        }
    }
    assert!(fallbacks >= 8, "only {fallbacks} faults were met");
}

#[tokio::test]
async fn bucket_is_read_after_all_if_members_delete_the_local_blocks_that_they_listed() {
    let bucket = ["a", "b", "c"].map(|id| (id.to_owned(), 0, counters(40, 0..8)));
    for (deleting, is_local) in (0..=3).flat_map(|deleting| [(deleting, false), (deleting, true)]) {
        let mut nodes = bucket.clone().map(|block| {
            let mut node = Node::member(counters(40, 8..11)).with_local(block).with_bucket(&bucket);
            node.is_covered = true;
            node
        });
        nodes[0].is_local = is_local;
        let cluster = Cluster::start(nodes.into()).await;
        for node in &cluster.nodes[..deleting] {
            *node.fault.lock() = Some(Fault::DeletesLocalBlocks);
        }
        let (engine, query) = (Engine::default(), graph(TOTAL));
        let result = cluster.evaluate(&engine, &query, &plain(), true).await.unwrap();
        assert_eq!(last_value(&result), 40.0 * 55.0, "{deleting} deleting");
        assert_eq!(result.warnings, [""; 0], "{deleting} deleting");
        assert_eq!(cluster.read_sorted().await, (40, 40 * 11, Vec::new()));
        assert_eq!(cluster.count("fallbacks") == 0, deleting == 0, "{deleting} deleting");
    }
}

#[tokio::test]
async fn process_repeats_its_own_read_if_it_deletes_a_block_whose_copy_it_has_skipped() {
    use model::select::{SelectRequest, SelectTenants as _};
    for sorted in [false, true] {
        let block = ("a".to_owned(), 0, counters(5, 0..2));
        let node = Node::member(Vec::new()).with_local(block.clone()).with_bucket(&[block]);
        *node.fault.lock() = Some(Fault::Evicts);
        let source = std::sync::Arc::new(node).fanout().tenant(&Default::default());
        let mut request = SelectRequest::new(Vec::new(), model::time::TimeRange::ALL);
        request.sorted = sorted;
        let (mut set, mut series) = (source.select(request).await.unwrap(), 0);
        while let Some(batch) = set.next().await {
            series += batch.unwrap().len();
        }
        assert_eq!(series, 5, "sorted: {sorted}");
    }
}

#[tokio::test]
async fn read_is_repeated_if_a_member_finishes_draining_while_another_is_down() {
    for is_local in [false, true] {
        let mut nodes = with_bucket();
        nodes[0].is_local = is_local;
        let cluster = Cluster::start(nodes).await;
        *cluster.nodes[0].fault.lock() = Some(Fault::HandsOver);
        *cluster.nodes[1].fault.lock() = Some(Fault::Down);
        assert_eq!(cluster.read_sorted().await, (40, 40 * 11, Vec::new()), "{is_local}");
        assert_eq!(cluster.count_series().await, 40);
        assert!(cluster.count("fallbacks") >= 2, "the member refused no read");
    }
}

#[tokio::test]
async fn failed_gateway_causes_a_warning_unless_another_serves_the_same_blocks() {
    let bucket = [("a".to_owned(), 0, counters(5, 0..2))];
    let (other, same) = (Node::store(&[]), Node::store(&bucket));
    other.view.store(2, Ordering::Relaxed);
    let cluster = Cluster::start(vec![Node::store(&bucket), same, other]).await;
    for (down, is_complete) in [(0, true), (1, false)] {
        *cluster.nodes[down].fault.lock() = Some(Fault::Down);
        let result = cluster
            .evaluate(&Engine::default(), &graph(TOTAL), &plain(), true)
            .await;
        assert_eq!(result.unwrap().warnings.is_empty(), is_complete);
    }
}

#[tokio::test]
async fn push_down_continues_on_other_processes_when_one_serves_only_store_api() {
    let mut nodes = with_bucket();
    nodes[0].serves_sessions = false;
    let cluster = Cluster::start(nodes).await;
    assert_eq!(last_value(&check(&cluster, TOTAL, &plain()).await), 40.0 * 55.0);
    assert_eq!(cluster.count("fallbacks"), 0);

    // A sidecar, which serves only StoreAPI, has later samples of ten of the series.
    let mut sidecar = Node::store(&[("a".to_owned(), 0, counters(10, 5..11))]);
    sidecar.serves_sessions = false;
    let cluster = Cluster::start(vec![Node::member(counters(200, 0..8)), sidecar]).await;
    check(&cluster, "sum by (group) (rate(m_total[1m]))", &plain()).await;
    assert_eq!((cluster.count("sent"), cluster.count("aggregated")), (10, 190));
    *cluster.nodes[1].fault.lock() = Some(Fault::Down);
    let result = (cluster.evaluate(&Engine::default(), &graph("count(m_total)"), &plain(), true)).await;
    assert_eq!((result.unwrap().warnings.len(), cluster.count("aggregated")), (1, 390));
    assert_eq!(cluster.count("fallbacks"), 0);
}

#[tokio::test]
async fn replica_label_that_only_a_sidecar_adds_does_not_prevent_push_down() {
    let labelled = |(labels, samples): (Labels, _)| (labels.with("replica", "a"), samples);
    let mut sidecar = Node::store(&[(
        "a".to_owned(),
        0,
        counters(2, 0..11).into_iter().map(labelled).collect(),
    )]);
    sidecar.serves_sessions = false;
    let cluster = Cluster::start(vec![Node::member(counters(30, 0..11)), sidecar]).await;
    let reading = ReadOptions {
        replica_labels: ["replica".to_owned()].into(),
        ..plain()
    };
    check(&cluster, "sum(m_total)", &reading).await;
    assert_eq!((cluster.count("aggregated"), cluster.count("fallbacks")), (28, 0));
}

/// Returns 40 classic histograms with three buckets each, from each of two HA replicas: 240 series.
fn buckets() -> Data {
    let one = |number: i64| {
        let [id, replica] = [number / 6, number % 2].map(|value| value.to_string());
        let (bucket, group) = (number / 2 % 3, (number / 6 % 4).to_string());
        let le = ["1", "5", "+Inf"][bucket as usize];
        let labels = [
            ("__name__", "b"),
            ("group", &*group),
            ("id", &*id),
            ("le", le),
            ("replica", &*replica),
        ];
        // The first histogram is not monotonic.
        let slope = if number < 6 {
            3 - bucket
        } else {
            (bucket + 1) * 64 + number / 6
        };
        series(&labels, (0..11).map(|step| (step, (step * slope) as f64)))
    };
    (0..240).map(one).collect()
}

#[tokio::test]
async fn rankings_and_label_and_histogram_functions_are_pushed_down() {
    let cluster = Cluster::start((0..3).map(|_| Node::member(buckets())).collect()).await;
    let deduplicated = ReadOptions {
        replica_labels: ["replica".to_owned()].into(),
        ..plain()
    };
    for reading in [plain(), deduplicated] {
        for text in [
            "topk(3, rate(b[1m]))",
            "bottomk by (group) (2, b > 70)",
            "count by (group) (ln(b) > 5)",
            r#"sum by (first) (label_replace(b, "first", "$1", "id", "(.).*"))"#,
            "max by (group) (histogram_quantile(0.5, rate(b[1m])))",
            "topk(2, histogram_fraction(0, 1, b))",
        ] {
            let before = cluster.count("aggregated");
            check(&cluster, text, &reading).await;
            assert_eq!(cluster.count("aggregated") - before, 240, "{text}");
        }
    }
    assert_eq!((cluster.count("sent"), cluster.count("fallbacks")), (0, 0));
}

#[tokio::test]
async fn histograms_split_across_members_are_sent_to_the_querier_and_label_collisions_are_detected() {
    let all = buckets();
    // The bucket series of the first 20 histograms are spread over all members. Member 0 has all series of the other
    // 20.
    let part = |member: usize| {
        let is_held = |(index, _): &(usize, &_)| if *index < 120 { index % 3 == member } else { member == 0 };
        Node::member(
            all.iter()
                .enumerate()
                .filter(is_held)
                .map(|(_, one)| one.clone())
                .collect(),
        )
    };
    let cluster = Cluster::start((0..3).map(part).collect()).await;
    check(&cluster, "max by (group) (histogram_quantile(0.5, b))", &plain()).await;
    assert_eq!((cluster.count("sent"), cluster.count("aggregated")), (120, 120));
    // Removing `replica` gives two series the same labels. They are on different members, so only the querier can
    // detect that.
    let collides = graph(r#"sum(label_replace(b{id="1"}, "replica", "", "id", ".*"))"#);
    let result = cluster.evaluate(&Engine::default(), &collides, &plain(), true).await;
    assert!(result.unwrap_err().to_string().contains("same labelset"));
}

#[tokio::test]
async fn native_histograms_are_pushed_down() {
    let one = |number: u32| {
        let mut samples = SampleBuffer::default();
        let histogram = |step: i64| Histogram {
            schema: (number % 2) as i32,
            count: step as f64 + 1.0,
            sum: number.into(),
            positive_spans: vec![Span {
                offset: (number % 5) as i32,
                length: 1,
            }],
            positive_buckets: vec![step as f64 + 1.0],
            ..Histogram::default()
        };
        samples.histograms.extend((0..11).map(|step| HistogramSample {
            at: step * STEP,
            start: 0,
            histogram: histogram(step).into(),
        }));
        (
            Labels::new([("__name__", "h"), ("id", &*number.to_string())]).unwrap(),
            samples,
        )
    };
    let cluster = Cluster::start(vec![
        Node::member((0..16).map(one).collect()),
        Node::member((16..32).map(one).collect()),
    ])
    .await;
    for text in ["histogram_quantile(0.5, sum(h))", "histogram_sum(avg(h))", "count(h)"] {
        check(&cluster, text, &plain()).await;
    }
    assert_eq!((cluster.count("aggregated"), cluster.count("sent")), (96, 0));
}

#[tokio::test]
async fn a_series_lookup_sends_each_series_once() {
    let cluster = Cluster::start(
        (0..3)
            .map(|member| Node::member(counters(200 + member, 0..5 + member as i64)))
            .collect(),
    )
    .await;
    assert_eq!((cluster.count_series().await, cluster.count("sent")), (202, 202));
}

#[tokio::test]
async fn block_seen_by_several_processes_counts_as_one_copy_when_values_conflict() {
    let data = |value: f64| vec![series(&[("__name__", "m")], [(10, value)])];
    let bucket = [("a".to_owned(), 0, data(3.0))];
    let nodes = vec![
        Node::member(Vec::new()).with_local(bucket[0].clone()),
        Node::member(data(1.0)),
        Node::member(data(1.0)),
        Node::store(&bucket),
        Node::store(&bucket),
    ];
    let cluster = Cluster::start(nodes).await;
    assert_eq!(last_value(&check(&cluster, "m", &plain()).await), 1.0);
}

/// Generates one process's data for twelve series (two groups of three HA pairs). Each series is absent, has the usual
/// samples or a span of them, or has random ones.
fn holdings() -> impl Strategy<Value = Data> {
    let odd = proptest::collection::btree_map(0i64..11, 0u8..3, 1..11);
    let one = prop_oneof![1 => Just(None), 5 => Just(Some(None)), 1 => odd.prop_map(|odd| Some(Some(odd)))];
    let span = prop_oneof![3 => Just(0..11i64), 1 => (0..5i64, 7..11i64).prop_map(|(from, to)| from..to)];
    (proptest::collection::vec(one, 12), span).prop_map(|(all, span)| {
        let make = |(number, held): (usize, Option<Option<std::collections::BTreeMap<i64, u8>>>)| {
            let [group, id, replica] = [number / 6, number / 2 % 3, number % 2].map(|value| value.to_string());
            let labels = [
                ("__name__", "m"),
                ("group", &*group),
                ("id", &*id),
                ("replica", &*replica),
            ];
            let usual = (span.clone())
                .filter(|step| (step + number as i64) % 5 != 0)
                .map(|step| (step, step as u8));
            let points = held?.unwrap_or_else(|| usual.collect());
            Some(series(
                &labels,
                points.into_iter().map(|(step, value)| (step, value.into())),
            ))
        };
        all.into_iter().enumerate().filter_map(make).collect()
    })
}

#[tokio::test]
async fn partial_copy_counts_as_a_replica_of_the_penalty_algorithm_in_every_plan() {
    let copy = |replica, steps: &[i64]| {
        let labels = [("__name__", "m"), ("replica", replica)];
        series(&labels, steps.iter().map(|step| (*step, *step as f64)))
    };
    let whole = vec![
        copy("0", &[0, 1, 2, 3, 5, 6, 7, 8, 10]),
        copy("1", &[0, 1, 2, 4, 5, 6, 7, 9, 10]),
    ];
    let cluster = Cluster::start(vec![
        Node::member(whole),
        Node::member(vec![copy("1", &[0, 1, 2, 4, 5, 6])]),
    ])
    .await;
    let reading = ReadOptions {
        replica_labels: ["replica".to_owned()].into(),
        dedup: Dedup::Penalty,
        ..plain()
    };
    check(&cluster, "sum(m)", &reading).await;
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn distributed_result_equals_plain_read_despite_missing_and_conflicting_samples(
        members in proptest::collection::vec(holdings(), 1..5),
        bucket in proptest::option::of(holdings()),
        is_member: bool,
        has_inventory: bool,
    ) {
        runtime().block_on(async {
            let bucket = Vec::from_iter(bucket.map(|data| ("a".to_owned(), 0, data)));
            let mut nodes: Vec<_> = members.into_iter().map(|data| Node::member(data).with_bucket(&bucket).with_inventory(has_inventory)).collect();
            nodes[0].is_local = is_member;
            let cluster = Cluster::start(nodes).await;
            let deduplicated = |dedup| ReadOptions { replica_labels: ["replica".to_owned()].into(), dedup, ..plain() };
            for reading in [plain(), deduplicated(Dedup::Gaps), deduplicated(Dedup::Penalty)] {
                for text in ["m", "sum by (group) (m)", "max without (id) (increase(m[1m]))", "count(m == 2)", "topk by (group) (2, m)"] {
                    check(&cluster, text, &reading).await;
                }
            }
            assert_eq!(cluster.count("fallbacks"), 0);
        });
    }
}

/// A PromQL script target of four ring members that hold three copies of each series. For every fourth series, one copy
/// lacks its last float sample.
struct Ring {
    runtime: tokio::runtime::Runtime,
    cluster: Cluster,
    loaded: usize,
}

impl Target for Ring {
    fn clear(&mut self) -> Result<(), String> {
        self.cluster.nodes.iter().for_each(|node| node.head.lock().clear());
        Ok(())
    }

    fn load(&mut self, series: Vec<LoadedSeries>) -> Result<(), String> {
        for LoadedSeries { labels, samples } in series {
            self.loaded += 1;
            let first = labels.stable_hash() as usize % 4;
            for copy in 0..3 {
                let mut samples = samples.clone();
                if copy == 0 && self.loaded.is_multiple_of(4) && samples.starts.is_empty() {
                    samples.timestamps.pop();
                    samples.values.pop();
                }
                self.cluster.nodes[(first + copy) % 4]
                    .head
                    .lock()
                    .push((labels.clone(), samples));
            }
        }
        Ok(())
    }

    fn evaluate(&mut self, query: &Query) -> Result<QueryResult, QueryError> {
        let engine = Engine::new(EngineOptions::everything());
        self.runtime
            .block_on(self.cluster.evaluate(&engine, query, &plain(), true))
    }
}

#[test]
fn promql_test_scripts_pass_with_push_down() {
    let runtime = runtime();
    let cluster = runtime.block_on(Cluster::start(
        (0..4)
            .map(|number| Node::member(Vec::new()).with_inventory(number > 0))
            .collect(),
    ));
    let mut ring = Ring {
        runtime,
        cluster,
        loaded: 0,
    };
    let (mut passed, mut failures) = (0, Vec::new());

    for (name, text) in crate::common::scripts() {
        ring.clear().unwrap();
        let report = script::run_on("", &text, &mut ring);
        failures.extend(report.failures.iter().map(|failure| format!("{name}: {failure}")));
        passed += report.passed;
    }
    assert!(failures.is_empty(), "{passed} passed, but:\n{}", failures.join("\n"));
    assert!(passed >= 260 && ring.cluster.count("aggregated") > 500, "{passed}");
}

#[tokio::test]
async fn replicas_of_one_operator_shard_are_merged_in_every_plan_and_shards_are_not() {
    let pods = [("", 1.0), ("shard-1-", 10.0), ("shard-2-", 100.0)];
    let mut data = Data::new();
    for (id, (shard, value), ordinal) in (0..240).map(|number| (number / 6, pods[number % 3], number % 2)) {
        let (id, pod) = (id.to_string(), format!("prometheus-k8s-{shard}{ordinal}"));
        let labels = [("__name__", "m"), ("id", &*id), ("prometheus_replica", &*pod)];
        data.push(series(&labels, (0..11).map(|step| (step, value))));
    }
    let cluster = Cluster::start((0..3).map(|_| Node::member(data.clone())).collect()).await;
    let reading = |dedup| ReadOptions {
        replica_labels: ["prometheus_replica".to_owned()].into(),
        dedup,
        ..plain()
    };
    let kept = r#"sum(sum by (prometheus_replica) (m) and label_replace(vector(1), "prometheus_replica", "prometheus-k8s-shard-1", "", ""))"#;
    for (text, dedup, expected) in [
        ("sum(m)", Dedup::default(), 4440.0),
        (kept, Dedup::default(), 400.0),
        ("count(m)", Dedup::Penalty, 40.0),
    ] {
        assert_eq!(
            last_value(&check(&cluster, text, &reading(dedup)).await),
            expected,
            "{text}"
        );
    }
    check(&cluster, "m", &reading(Dedup::default())).await;
    assert!(cluster.count("aggregated") >= 240);
    assert_eq!(cluster.count("fallbacks"), 0);
}
