//! Which series count against limits, the bound on churn, and the early removal of ended series.

use crate::{
    cut::{bucket_blocks, bucket_content},
    limited::*,
    support::*,
};
use ingest::{IngesterParts, OutOfOrderWindows, Ownership, SeriesLimits};
use model::{
    admin::Administer as _,
    histogram::Histogram,
    label::Labels,
    matcher::Matcher,
    memory::Consumer,
    push::SeriesId,
    sample::HistogramSample,
    tenant::Tenant,
    time::{BLOCK_RANGE_MS, TimeRange},
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

fn allow_backfill(world: &mut World) {
    world.settings.out_of_order = OutOfOrderWindows::all(120 * MINUTE).with_backfill();
}

#[tokio::test(start_paused = true)]
async fn series_stops_counting_with_its_stale_marker_its_deletion_or_five_minutes_after_its_last_sample() {
    let mut node = Node::with_limit(1000).await;
    assert_eq!(node.send("a", 0..1001, pods).await, 1000);
    node.end("a", 0..100, pods).await;
    assert_eq!(node.send("a", 1000..1101, pods).await, 100);

    let cpu = vec![vec![Matcher::equal("__name__", "cpu")]];
    let tenant = Tenant::new("a").unwrap();
    node.ingester.delete_series(&tenant, cpu, TimeRange::ALL).await.unwrap();
    for _ in 0..2 {
        assert_eq!(node.active("a"), 900);
        node.ingester.cut_now().await.unwrap();
        assert_eq!(node.active("a"), 900);
        node.restart().await;
    }
    assert_eq!(node.send("a", 2000..2101, pods).await, 100);

    node.wait(4 * MINUTE);
    assert_eq!(node.send("a", 2000..2101, pods).await, 100);
    node.wait(2 * MINUTE);
    assert_eq!(node.send("a", 3000..4000, pods).await, 900);
}

#[tokio::test(start_paused = true)]
async fn request_that_ends_series_has_their_room_for_its_new_ones() {
    let node = Node::with_limit(100).await;
    node.send("a", 0..100, pods).await;
    let (value, stale) = ([(NOW + 1, 1.0)], [(NOW + 1, STALE)]);
    let new = (100..200).map(|number| (pods(number), &value[..]));
    let all: Vec<_> = new.chain((0..100).map(|number| (pods(number), &stale[..]))).collect();
    assert_eq!(node.push("a", &all).await, 200);
    // The stale marker of a series that was refused does not create it.
    assert_eq!(node.end("a", 200..300, pods).await, 0);
}

#[tokio::test(start_paused = true)]
async fn native_histogram_stops_counting_with_its_stale_marker() {
    let mut node = Node::with_limit(10).await;
    let mut batch = batch_of("a", &[]);
    for (number, sums) in [(0, [1.0, 2.0]), (1, [1.0, STALE])] {
        for (at, sum) in (NOW..).zip(sums) {
            let histogram = Arc::new(Histogram {
                sum,
                ..Histogram::default()
            });
            batch.histograms.push(HistogramSample {
                at,
                start: 0,
                histogram,
            });
        }
        batch.finish_series(SeriesId::New(pods(number)));
    }
    assert_eq!(push(&node.ingester, &batch).await.exceptions, []);
    for _ in 0..2 {
        assert_eq!(node.active("a"), 1);
        node.restart().await;
    }
}

#[tokio::test(start_paused = true)]
async fn history_never_counts_but_a_sender_that_is_behind_does() {
    let node = Node::start(1024 * MIB, |world| {
        allow_backfill(world);
        world.settings.tenant_series_max = 100;
    })
    .await;
    assert_eq!(node.send("a", 0..100, pods).await, 100);
    for hour in 1..50 {
        let old = [(NOW - hour as i64 * BLOCK_RANGE_MS / 2, 1.0)];
        assert_eq!(
            node.send_samples("a", 100 * hour..100 * hour + 100, pods, &old).await,
            100
        );
    }
    assert_eq!(node.active("a"), 100);
    let late = [(NOW - BLOCK_RANGE_MS / 2, 1.0)];
    assert_eq!(node.send_samples("behind", 0..200, pods, &late).await, 100);
    // A request that is retried after an outage.
    node.wait(10 * MINUTE);
    assert_eq!(node.send_samples("behind", 0..200, pods, &late).await, 100);
}

#[tokio::test(start_paused = true)]
async fn hourly_sender_is_accepted_beside_one_that_replaces_its_series() {
    let node = Node::with_limit(1000).await;
    for round in 0..36 {
        let replaced = 400 * round..400 * round + 400;
        assert_eq!(node.send("a", replaced, pods).await, 400);
        if round % 6 == 0 {
            assert_eq!(node.send("a", 0..600, users).await, 600);
        }
        node.wait(10 * MINUTE);
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn churn_is_bounded_per_window_and_spares_other_metrics_and_tenants() {
    let node = Node::with_limit(100).await;
    // An earlier explosion is not blamed for the churn.
    let keys = |number| labelled("cache_hits", "key", number);
    assert_eq!(node.send("a", 0..200, keys).await, 100);
    let once = [(NOW - 1, 1.0), (NOW, STALE)];
    assert_eq!(node.send_samples("a", 0..5000, users, &once).await, 2300);
    node.assert_says("a", &["too fast", "at most 2400", "\"user\""]);
    assert_eq!(node.send("a", 0..70, pods).await, 70);
    assert_eq!(node.send("b", 0..100, users).await, 100);
    node.wait(120 * MINUTE);
    assert_eq!(node.send("a", 5000..5100, users).await, 100);
}

#[tokio::test(start_paused = true)]
async fn node_sized_for_three_times_its_series_drops_nothing_while_all_are_replaced_every_ten_minutes() {
    const LIVE: usize = 2000;
    for has_markers in [true, false] {
        let node = Node::start(3 * LIVE * 1611, allow_backfill).await;
        let (generation, mut samples) = (|number: usize| LIVE * number..LIVE * (number + 1), 0);
        for step in 0..36 {
            assert_eq!(node.send("a", generation(step / 2), pods).await, LIVE);
            samples += LIVE;
            if has_markers && step % 2 == 0 && step > 0 {
                samples += node.end("a", generation(step / 2 - 1), pods).await;
            }
            let share = node.world.env.memory().share(Consumer::Series);
            assert!(node.charged() < share / 10 * 13, "{} of {share}", node.charged());
            node.wait(5 * MINUTE);
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        node.ingester.cut_now().await.unwrap();
        let stored = bucket_content(&node.world).await;
        assert_eq!(stored.values().map(|series| series.len()).sum::<usize>(), samples);
        let blocks = bucket_blocks(&node.world, tempfile::tempdir().unwrap().path())
            .await
            .len();
        assert!(blocks <= 10, "{blocks} blocks");
    }
}

#[tokio::test(start_paused = true)]
async fn ring_member_at_its_memory_limit_removes_ended_series_and_then_refuses() {
    let mut node = Node::start(8 * MIB, |_| {}).await;
    node.ingester.shutdown().await;
    let parts = IngesterParts {
        is_replica: true,
        ..IngesterParts::default()
    };
    node.ingester = node.world.open_with(parts).await;
    node.send("a", 0..1200, pods).await;
    node.end("a", 0..1200, pods).await;
    let accepted = node.send("a", 0..6000, users).await as u64;
    assert!((4500..5000).contains(&accepted), "{accepted}");
    assert_eq!(node.in_head("a"), accepted);
}

#[tokio::test(start_paused = true)]
async fn few_ended_series_with_long_labels_free_their_memory() {
    let node = Node::start(8 * MIB, |_| {}).await;
    let long = |number: usize| users(number).with("query", &format!("{number}{}", "x".repeat(5000)));
    assert_eq!(node.send("a", 0..3500, pods).await, 3500);
    let stored = node.send("a", 0..500, long).await;
    assert!((300..450).contains(&stored), "{stored}");
    node.end("a", 0..stored, long).await;
    assert_eq!(node.send("a", 3500..6000, pods).await, 2500);
}

/// A ring in which this node owns the pods whose number is a multiple of the version.
struct EveryNth(AtomicU64);

impl Ownership for EveryNth {
    fn version(&self) -> Option<u64> {
        Some(self.0.load(Relaxed))
    }

    fn owns(&self, _: &Tenant, series: &[Labels]) -> Vec<bool> {
        let pod = |labels: &Labels| labels.get("pod").unwrap().parse::<u64>().unwrap();
        series
            .iter()
            .map(|labels| pod(labels) % self.0.load(Relaxed) == 0)
            .collect()
    }

    fn stand_ins_max(&self, _: &Tenant) -> Option<u64> {
        Some(100_000)
    }
}

#[tokio::test(start_paused = true)]
async fn only_owned_series_count_and_the_others_leave_with_the_next_cut() {
    let ring = Arc::new(EveryNth(AtomicU64::new(2)));
    let mut node = Node::start(1024 * MIB, |world| {
        world.settings.tenant_series_max = 10_000;
        world.settings.series_limits = SeriesLimits::default().with_ownership(ring.clone());
    })
    .await;
    assert_eq!(node.send("a", 0..20_200, pods).await, 20_100);
    node.restart().await;
    assert_eq!(node.send("a", 20_200..20_400, pods).await, 100);

    // After a change of the ring, series that moved away stop counting at once.
    ring.0.store(4, Relaxed);
    assert_eq!(node.send("a", 30_000..30_400, pods).await, 400);
    assert_eq!(node.active("a"), 5100);
    node.ingester.cut_now().await.unwrap();
    assert_eq!(node.in_head("a"), 5100);
}
