//! Series limits, the memory budget, and the containment of explosions.

use crate::support::*;
use ingest::{Ingester, SelectorLimit, SeriesLimits};
use model::{
    env::memory::MemoryFs,
    histogram::{Histogram, Span},
    label::Labels,
    matcher::Matcher,
    memory::{Budget, Consumer, Demand},
    metadata::Metadata,
    push::{Push, SeriesId},
    sample::HistogramSample,
    tenant::Tenant,
    verdict::{Reason, Verdict},
};
use std::{ops::Range, sync::Arc, time::Duration};

const MIB: usize = 1 << 20;

struct Node {
    world: World,
    fs: MemoryFs,
    ingester: Arc<Ingester>,
}

impl Node {
    async fn start(memory: usize, configure: impl FnOnce(&mut World)) -> Self {
        let fs = MemoryFs::default();
        let mut world = World::in_memory(&fs);
        world.env = world.env.with_memory(Budget::new(memory));
        world.settings.maintenance_interval = Duration::from_secs(1);
        configure(&mut world);
        let ingester = world.open().await;
        Self { world, fs, ingester }
    }

    async fn with_limit(limit: u64) -> Self {
        Self::start(1024 * MIB, |world| world.settings.tenant_series_max = limit).await
    }

    fn charged(&self) -> usize {
        self.world.env.memory().charged(Consumer::Series)
    }

    /// Sends series in batches of 100, and returns how many are accepted.
    async fn send(&self, tenant: &str, numbers: Range<usize>, labels: impl Fn(usize) -> Labels) -> usize {
        let all: Vec<_> = numbers.map(|number| (labels(number), &[(NOW, 1.0)][..])).collect();
        let mut accepted = 0;
        for part in all.chunks(100) {
            let outcome = push(&self.ingester, &batch_of(tenant, part)).await;
            let refused = Verdict::Rejected(Reason::SeriesLimit);
            let refused = outcome
                .exceptions
                .iter()
                .filter(|exception| exception.verdict == refused);
            assert_eq!(outcome.refs.len() + refused.count(), part.len());
            accepted += outcome.refs.len();
        }
        accepted
    }

    #[track_caller]
    fn assert_says(&self, tenant: &str, phrases: &[&str]) {
        let note = self.ingester.explain_refusal(&Tenant::new(tenant).unwrap()).unwrap();
        assert!(phrases.iter().all(|phrase| note.contains(phrase)), "{note}");
    }
}

fn labelled(metric: &str, label: &str, value: usize) -> Labels {
    Labels::new([("__name__", metric), ("job", "api"), (label, &value.to_string())]).unwrap()
}

/// Returns the labels of series `number` in a fleet of pods that have ten metrics each.
fn pods(number: usize) -> Labels {
    let metrics = [
        "up", "cpu", "memory", "disk", "threads", "files", "sockets", "errors", "uptime", "version",
    ];
    labelled(metrics[number % 10], "pod", number / 10)
}

fn users(number: usize) -> Labels {
    labelled("requests", "user", number).with("method", ["GET", "PUT"][number % 2])
}

#[tokio::test(start_paused = true)]
async fn each_kind_of_cardinality_explosion_is_named_in_the_refusal_and_leaves_room_for_other_series() {
    type Kind = (fn(usize) -> Labels, &'static str, &'static str);
    let kinds: [Kind; 5] = [
        (users, "metric \"requests\" grows", "\"user\""),
        (
            |n| labelled(&format!("rpc_{}", n % 20), "session", n / 20),
            "and others",
            "\"session\"",
        ),
        (
            |n| labelled(&format!("job_{n}_seconds"), "zone", 1),
            "\"job_*\"",
            "\"__name__\"",
        ),
        (
            |n| {
                labelled("flows", "from", n % 12)
                    .with("to", &(n / 12 % 11).to_string())
                    .with("port", &(n / 132).to_string())
            },
            "\"flows\"",
            "\"from\"",
        ),
        (|n| labelled("tags", &format!("tag_{n}"), 1), "\"tags\"", "\"__name__\""),
    ];
    for (explosion, metric, label) in kinds {
        let node = Node::with_limit(2000).await;
        assert_eq!(node.send("a", 0..300, pods).await, 300);
        assert_eq!(node.send("a", 0..3000, explosion).await, 1300, "{metric}");
        node.assert_says("a", &["nearly reached", "active_series_max: 2000", metric, label]);
        assert_eq!(node.send("a", 300..800, pods).await, 400, "the others reach the limit");
        assert_eq!(
            node.send("a", 0..1300, explosion).await,
            1300,
            "existing series continue"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn cardinality_explosion_that_begins_in_the_last_fifth_of_the_limit_is_contained() {
    let node = Node::with_limit(2000).await;
    assert_eq!(node.send("a", 0..1700, pods).await, 1700);
    node.world.clock.advance(Duration::from_secs(3700));
    assert!(node.send("a", 0..3000, users).await <= 120);
    assert_eq!(node.send("a", 1700..1850, pods).await, 150);
}

#[tokio::test(start_paused = true)]
async fn ordinary_growth_may_use_the_whole_limit_including_the_reserve() {
    let by_metric = |n: usize| labelled(&format!("m{}", n / 200), "n", n % 200);
    let many_names = |n: usize| labelled(&format!("m{n}"), "n", 1);
    for labels in [pods as fn(usize) -> Labels, users, by_metric, many_names] {
        let node = Node::with_limit(2000).await;
        assert_eq!(node.send("a", 0..2100, labels).await, 2000, "{}", labels(0));
        node.assert_says("a", &["the tenant's limit of active series is reached"]);
    }
    let node = Node::with_limit(100).await;
    assert_eq!(
        node.send("a", 0..100, |n| if n < 5 { pods(n) } else { users(n) }).await,
        100,
        "in the first batch"
    );
}

#[tokio::test(start_paused = true)]
async fn refused_series_are_admitted_once_they_repeat_but_not_while_they_keep_changing() {
    for (is_exploding, expected) in [(false, 150), (true, 0)] {
        let node = Node::with_limit(2000).await;
        node.send("a", 0..100, pods).await;
        assert_eq!(node.send("a", 0..1650, users).await, 1500);
        let mut accepted = 0;
        for minute in 1..=5 {
            node.world.clock.advance(Duration::from_secs(60));
            let first = if is_exploding { 1500 + 150 * minute } else { 1500 };
            accepted = accepted.max(node.send("a", first..first + 150, users).await);
        }
        assert_eq!(accepted, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn noisy_tenant_cannot_use_up_the_process_series_limit() {
    let limits = |world: &mut World| world.settings.series_limits = SeriesLimits::new(|_| None, || Some(2000));
    for (noise, accepted) in [(users as fn(usize) -> Labels, 1400..=1400), (pods, 1590..=1610)] {
        let node = Node::start(1024 * MIB, limits).await;
        node.send("quiet", 0..200, pods).await;
        assert!(accepted.contains(&node.send("noisy", 0..3000, noise).await));
        node.assert_says("noisy", &["process active_series_max: 2000"]);
        assert_eq!(node.send("quiet", 200..250, pods).await, 50);
        assert_eq!(node.send("new", 0..50, users).await, 50);
    }
}

#[tokio::test(start_paused = true)]
async fn series_memory_is_charged_by_label_size_and_equally_after_a_restart() {
    let large = |n: usize| users(n).with("trace", &format!("{n}{}", "x".repeat(20_000)));
    for (labels, accepted) in [(users as fn(usize) -> Labels, 5000..6500), (large, 150..200)] {
        let mut node = Node::start(8 * MIB, |_| {}).await;
        let found = node.send("noisy", 0..accepted.end + 500, labels).await;
        assert!(accepted.contains(&found), "{found}");
        node.assert_says("noisy", &["--memory.limit is 8 MiB", "\"requests\""]);
        assert_eq!(node.send("quiet", 0..100, pods).await, 100);
        tokio::time::sleep(Duration::from_secs(2)).await;
        let charged = node.charged();
        assert!((3 * MIB..4 * MIB).contains(&charged), "{charged}");

        node.ingester.shutdown().await;
        node.world.next_process(&node.fs);
        node.world.env = node.world.env.clone().with_memory(Budget::new(8 * MIB));
        node.ingester = node.world.open().await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(node.charged(), charged);
    }
}

#[tokio::test(start_paused = true)]
async fn explicit_series_limit_overrides_the_memory_share_but_not_the_budget_thresholds() {
    let limits = |world: &mut World| world.settings.series_limits = SeriesLimits::new(|_| None, || Some(0));
    let node = Node::start(4 * MIB, limits).await;
    node.send("a", 0..10_000, pods).await;
    let budget = node.world.env.memory();
    assert!((budget.threshold(Demand::GrowingSeries)..budget.threshold(Demand::Write)).contains(&node.charged()));
    assert!(budget.refusals(Demand::NewSeries) > 0);
}

#[tokio::test(start_paused = true)]
async fn memory_spike_refuses_new_series_of_a_growing_tenant_but_not_of_a_quiet_one() {
    let node = Node::start(16 * MIB, |_| {}).await;
    node.send("noisy", 0..2000, users).await;
    let spike = node.world.env.memory().charge(Consumer::Writes);
    spike.grow(14 * MIB);
    assert_eq!(node.send("noisy", 2000..3000, users).await, 0);
    assert_eq!(node.send("quiet", 0..200, pods).await, 200);
    drop(spike);
    assert_eq!(node.send("noisy", 2000..3000, users).await, 1000);
}

#[tokio::test(start_paused = true)]
async fn selector_limit_refuses_only_matching_series_until_old_ones_leave_the_head() {
    let selector = || {
        vec![
            Matcher::equal("__name__", "requests"),
            Matcher::not_equal("method", "PUT"),
        ]
    };
    let limits = SeriesLimits::default().with_selectors(move |_| vec![SelectorLimit::new("gets", selector(), 30)]);
    let mut node = Node::start(1024 * MIB, |world| world.settings.series_limits = limits).await;
    assert_eq!(node.send("a", 0..200, users).await, 130);
    node.assert_says("a", &["series_limits: 30 on this node for gets"]);
    assert_eq!(node.send("b", 0..60, users).await, 60);

    node.ingester.shutdown().await;
    node.world.next_process(&node.fs);
    node.ingester = node.world.open().await;
    assert_eq!(node.send("a", 200..202, users).await, 1);

    // Three hours later the earlier series have ended, so they leave the head when their block is cut.
    node.world.clock.set(NOW + 3 * 3_600_000);
    let later = [(NOW + 3 * 3_600_000, 1.0)];
    push(&node.ingester, &batch_of("a", &[(pods(0), &later)])).await;
    node.ingester.cut_now().await.unwrap();
    assert_eq!(node.ingester.stats(&Tenant::new("a").unwrap(), 0).series, 1);
    node.world.clock.advance(Duration::from_secs(10));
    let fresh: Vec<_> = (300..400).map(|number| (users(number), &later[..])).collect();
    assert_eq!(push(&node.ingester, &batch_of("a", &fresh)).await.refs.len(), 80);
}

#[tokio::test(start_paused = true)]
async fn histograms_metadata_and_tenants_are_limited_by_the_memory_budget() {
    let node = Node::start(8 * MIB, |_| {}).await;
    node.send("a", 0..100, users).await;
    let histogram = Arc::new(Histogram {
        count: 1000.0,
        positive_spans: vec![Span {
            offset: 0,
            length: 1000,
        }],
        positive_buckets: vec![1.0; 1000],
        ..Histogram::default()
    });
    let mut batch = batch_of("a", &[]);
    // Send histograms first to the 100 existing float series, then to 100 new series.
    for number in 0..200 {
        let (at, start, histogram) = (NOW + 1, 0, Arc::clone(&histogram));
        batch.histograms.push(HistogramSample { at, start, histogram });
        batch.finish_series(SeriesId::New(users(number)));
    }
    let stored = 200 - push(&node.ingester, &batch).await.exceptions.len();
    assert!((30..45).contains(&stored), "{stored}");
    assert!((3 * MIB..=4 * MIB).contains(&node.charged()));

    let node = Node::start(8 * MIB, |_| {}).await;
    let mut batch = batch_of("a", &[]);
    batch.metadata.extend((0..1000).map(|number| Metadata {
        family: format!("m{number}"),
        help: "x".repeat(10_000),
        ..Metadata::default()
    }));
    push(&node.ingester, &batch).await;
    assert!((MIB / 10..MIB / 7).contains(&node.charged()), "{}", node.charged());
    let mut tenants = 1;
    for number in 0..600 {
        tenants += node.send(&format!("t{number}"), 0..1, pods).await;
    }
    assert_eq!((tenants, node.ingester.series_by_tenant().len()), (512, 512));
    assert_eq!(node.send("t0", 0..5, pods).await, 5);
}

#[tokio::test(start_paused = true)]
async fn rollout_with_new_container_ids_is_not_treated_as_an_explosion() {
    let container =
        |n: usize| labelled(&format!("container_{}", n % 50), "id", n / 50).with("pod", &(n / 150).to_string());
    let node = Node::with_limit(10_000).await;
    assert_eq!(node.send("a", 0..100, pods).await, 100);
    assert_eq!(node.send("a", 0..9_900, container).await, 9_900);

    // The same `id` label does count as an explosion if its values grow within a fixed set of pods.
    let session = |n: usize| container(n).with("pod", &(n / 50 % 3).to_string());
    assert_eq!(node.send("b", 0..100, pods).await, 100);
    assert_eq!(node.send("b", 0..9_900, session).await, 7_900);
}

#[tokio::test(start_paused = true)]
async fn posting_lists_count_against_the_memory_limit_in_writes_and_replay() {
    let one_id = |n: usize| (0..30).fold(pods(0), |labels, name| labels.with(&format!("l{name}"), &n.to_string()));
    let new_names = |n: usize| (0..20).fold(pods(0), |labels, name| labels.with(&format!("l{n}_{name}"), "1"));
    for (labels, series_bytes) in [(one_id as fn(usize) -> Labels, 30 * 48), (new_names, 20 * 416)] {
        let node = Node::start(16 * MIB, |_| {}).await;
        let accepted = node.send("a", 0..8_000, labels).await;
        assert!(accepted * series_bytes < 9 * MIB, "{accepted}");
        assert!(node.charged() > accepted * series_bytes);

        // Restart with a quarter of the memory. The series no longer fit, so replay writes them to blocks.
        let Node {
            mut world, ingester, ..
        } = node;
        ingester.shutdown().await;
        drop(ingester);
        world.env = world.env.with_memory(Budget::new(4 * MIB));
        let blocks = world.open().await.blocks(&Tenant::new("a").unwrap());
        assert_eq!(
            blocks.iter().map(|meta| meta.stats.num_samples).sum::<u64>(),
            accepted as u64
        );
    }
}

#[tokio::test(start_paused = true)]
async fn explosion_of_a_label_shared_by_several_histograms_is_contained() {
    let path = |n: usize| {
        let series = labelled(["duration_bucket", "size_bucket"][n % 2], "le", n / 2 % 15);
        series
            .with("pod", &(n / 30 % 5).to_string())
            .with("path", &(n / 150).to_string())
    };
    let node = Node::with_limit(10_000).await;
    assert_eq!(node.send("a", 0..1000, pods).await, 1000);
    assert!(node.send("a", 0..10_000, path).await < 7500);
    node.assert_says("a", &["by label \"path\""]);
    assert_eq!(node.send("a", 1000..2000, pods).await, 1000);
}
