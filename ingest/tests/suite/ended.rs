//! Tests of ended series. They leave the head at their cut, but later samples are still checked against their earlier
//! ones.

use crate::support::*;
use futures::FutureExt as _;
use ingest::Ingester;
use model::{
    admin::Administer as _,
    env::memory::MemoryFs,
    histogram::Histogram,
    label::Labels,
    matcher::Matcher,
    push::{SeriesId, WriteBatch},
    sample::{Exemplar, FloatSample, HistogramSample},
    select::{SelectRequest, SelectTenants as _},
    tenant::Tenant,
    time::{BLOCK_RANGE_MS, TimeRange},
    verdict::{Reason, Verdict},
};
use std::{sync::Arc, time::Duration};

const MINUTE: i64 = 60_000;

/// The last timestamp of series 1. Series 0 continues until [`NOW`].
const END: i64 = NOW - 20 * MINUTE;

const CONFLICT: Verdict = Verdict::Rejected(Reason::DuplicateTimestamp);

/// An ingester with two series that were cut into a block. Series 1 has ended and left the head.
struct Node {
    fs: MemoryFs,
    world: World,
    ingester: Arc<Ingester>,
}

impl Node {
    async fn new() -> Self {
        let fs = MemoryFs::new();
        let world = World::in_memory(&fs);
        let ingester = world.open().await;
        fill(&ingester).await;
        ingester.cut_now().await.unwrap();
        assert_eq!(in_head(&ingester), 1);
        Self { fs, world, ingester }
    }

    async fn restart(&mut self) {
        self.fs = self.fs.power_loss(1);
        self.world.next_process(&self.fs);
        self.ingester = self.world.open().await;
    }
}

async fn fill(ingester: &Ingester) {
    let ended = [(END - MINUTE, 1.0), (END, 2.0)];
    push(ingester, &batch(&[(series(0), &[(NOW, 0.0)]), (series(1), &ended)])).await;
}

fn in_head(ingester: &Ingester) -> u64 {
    ingester.stats(&Tenant::default(), 0).series
}

/// Pushes a sample of the ended series and returns its verdict.
async fn verdict(ingester: &Ingester, at: i64, value: f64) -> Verdict {
    let outcome = push(ingester, &batch(&[(series(1), &[(at, value)])])).await;
    outcome.exceptions.first().map_or(Verdict::Written, |one| one.verdict)
}

#[tokio::test(start_paused = true)]
async fn scheduled_cut_frees_the_memory_of_ended_series() {
    let mut world = World::in_memory(&MemoryFs::new());
    world.settings.maintenance_interval = Duration::from_secs(15);
    let ingester = world.open().await;
    let memory = || ingester.memory().samples + ingester.memory().index;
    let all: Vec<_> = (0..30_000).map(|number| (series(number), &[(NOW, 1.0)][..])).collect();
    push(&ingester, &batch(&all)).await;
    let most = memory();
    let mut left = Vec::new();
    for at in [NOW + BLOCK_RANGE_MS, NOW + 2 * BLOCK_RANGE_MS] {
        world.clock.set(at);
        push(&ingester, &batch(&[(series(0), &[(at, 1.0)])])).await;
        tokio::time::sleep(Duration::from_secs(200)).await;
        assert_eq!(in_head(&ingester), 1);
        left.push(memory());
    }
    assert!(left[0] < most / 3, "{most} bytes, then {left:?}");
    assert!(left[1] + 30_000 * 30 < left[0], "the ends go with the next: {left:?}");
}

#[tokio::test(start_paused = true)]
async fn verdicts_for_an_ended_series_are_the_same_across_restarts() {
    let steps = [
        (END - 2 * MINUTE, 5.0, Verdict::Written),
        (END - MINUTE, 1.0, Verdict::Duplicate),
        (END - MINUTE, 9.0, CONFLICT),
        (END, 2.0, Verdict::Duplicate),
        (END, 9.0, CONFLICT),
        (END + MINUTE, 3.0, Verdict::Written),
    ];
    let all = [(-2, 5.0), (-1, 1.0), (0, 2.0), (1, 3.0)].map(|(minute, value)| (END + minute * MINUTE, value));
    for (first, restart) in (0..steps.len()).flat_map(|first| (0..=steps.len()).map(move |at| (first, at))) {
        let mut node = Node::new().await;
        for step in 0..steps.len() {
            if step == restart {
                node.restart().await;
            }
            let (at, value, expected) = steps[(first + step) % steps.len()];
            let found = verdict(&node.ingester, at, value).await;
            assert_eq!(found, expected, "turn {step} from {first}, a start before {restart}");
        }
        node.restart().await;
        assert_eq!(
            content(&node.ingester, "default-tenant").await,
            expected(&[(series(0), &[(NOW, 0.0)]), (series(1), &all)])
        );
        let blocks = node.ingester.cut_now().await.unwrap();
        assert_eq!(blocks.iter().map(|block| block.samples).sum::<u64>(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn deleted_last_sample_of_an_ended_series_can_be_rewritten() {
    for restarts in [false, true] {
        let mut node = Node::new().await;
        let labels = series(1);
        let selector = labels.iter().map(|(name, value)| Matcher::equal(name, value)).collect();
        let tenant = Tenant::default();
        let deleted = node
            .ingester
            .delete_series(&tenant, vec![selector], TimeRange::new(END, END));
        deleted.await.unwrap();
        if restarts {
            node.restart().await;
        }
        assert_eq!(verdict(&node.ingester, END, 2.0).await, Verdict::Written);
    }
}

#[tokio::test(start_paused = true)]
async fn conflict_with_an_ended_series_is_detected_after_power_loss_at_any_step_of_the_cut() {
    for stop in 0.. {
        let fs = MemoryFs::new();
        let world = World::in_memory(&fs);
        let ingester = world.open().await;
        fill(&ingester).await;
        fs.stop_at(fs.steps() + stop);
        let is_complete = ingester.cut_now().await.is_ok();
        let mut node = Node { fs, world, ingester };
        node.restart().await;
        assert_eq!(verdict(&node.ingester, END - MINUTE, 9.0).await, CONFLICT, "{stop}");
        assert!(stop < 500, "a cut has not so many steps");
        if is_complete {
            break;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn ended_series_with_exemplars_stays_in_the_head() {
    let ingester = World::in_memory(&MemoryFs::new()).open().await;
    fill(&ingester).await;
    let (mut batch, at, value) = (WriteBatch::default(), END, 1.0);
    let labels = Labels::new([("trace_id", "abc")]).unwrap();
    batch.floats.push(FloatSample { at, value, start: 0 });
    batch.exemplars.push(Exemplar { at, value, labels });
    batch.finish_series(SeriesId::New(series(2)));
    push(&ingester, &batch).await;
    ingester.cut_now().await.unwrap();
    assert_eq!(in_head(&ingester), 2);
}

#[tokio::test(start_paused = true)]
async fn ended_series_recreated_by_an_invalid_histogram_still_detects_a_conflict_with_its_last_sample() {
    let node = Node::new().await;
    let histogram = Arc::new(Histogram {
        positive_buckets: vec![1.0],
        ..Histogram::default()
    });
    let mut batch = WriteBatch::default();
    batch.histograms.push(HistogramSample {
        at: NOW,
        start: 0,
        histogram,
    });
    batch.finish_series(SeriesId::New(series(1)));
    let outcome = push(&node.ingester, &batch).await;
    assert_eq!(
        outcome.exceptions[0].verdict,
        Verdict::Rejected(Reason::InvalidHistogram)
    );
    assert_eq!(verdict(&node.ingester, END, 9.0).await, CONFLICT);
}

#[tokio::test(start_paused = true)]
async fn replay_keeps_the_samples_of_a_series_dropped_after_the_last_checkpoint() {
    for comes_back in [false, true] {
        let fs = MemoryFs::new();
        let mut world = World::in_memory(&fs);
        world.settings.maintenance_interval = Duration::from_secs(15);
        let ingester = world.open().await;
        fill(&ingester).await;
        // An open reader keeps the series in the head until after the checkpoint is written.
        let request = SelectRequest::new(vec![Matcher::not_equal("__name__", "")], TimeRange::ALL);
        let reader = ingester.tenant(&Tenant::default()).select(request).await.unwrap();
        ingester.cut_now().await.unwrap();
        assert_eq!(in_head(&ingester), 2);
        drop(reader);
        tokio::time::sleep(Duration::from_secs(16)).await;
        assert_eq!(in_head(&ingester), 1);
        for at in [END - 1, END + 1].into_iter().filter(|_| comes_back) {
            assert_eq!(verdict(&ingester, at, 4.0).await, Verdict::Written);
        }
        let whole = content(&ingester, "default-tenant").await;
        let mut node = Node { fs, world, ingester };
        node.restart().await;
        node.world.clock.set(NOW + 50 * MINUTE);
        tokio::time::sleep(Duration::from_secs(16)).await;
        assert_eq!(in_head(&node.ingester), 1 + u64::from(comes_back));
        assert_eq!(content(&node.ingester, "default-tenant").await, whole);
    }
}

#[tokio::test]
async fn cut_completes_after_its_caller_is_cancelled() {
    let dir = tempfile::tempdir().unwrap();
    let ingester = World::on_disk(dir.path()).open().await;
    fill(&ingester).await;
    assert!(ingester.cut_now().now_or_never().is_none());
    wait_until("the series has left", || in_head(&ingester) == 1).await;
    ingester.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn deletion_completes_after_its_caller_is_cancelled() {
    let (node, tenant) = (Node::new().await, Tenant::default());
    let all = vec![vec![Matcher::not_equal("__name__", "")]];
    assert!(
        node.ingester
            .delete_series(&tenant, all, TimeRange::ALL)
            .now_or_never()
            .is_none()
    );
    tokio::time::sleep(Duration::from_secs(1)).await;
    let left = content(&node.ingester, "default-tenant").await;
    assert!(left.values().all(|samples| samples.is_empty()), "{left:?}");
}

#[tokio::test(start_paused = true)]
async fn exemplar_without_a_sample_is_accepted_for_an_ended_series() {
    let node = Node::new().await;
    let (mut batch, at, value) = (WriteBatch::default(), END, 2.0);
    let labels = Labels::new([("trace_id", "abc")]).unwrap();
    batch.exemplars.push(Exemplar { at, value, labels });
    batch.finish_series(SeriesId::New(series(1)));
    assert!(push(&node.ingester, &batch).await.exceptions.is_empty());
}

#[tokio::test(start_paused = true)]
async fn ended_series_does_not_count_towards_the_series_limit_but_its_duplicates_are_detected() {
    let mut node = Node::new().await;
    node.world.settings.tenant_series_max = 2;
    node.restart().await;
    let other = push(&node.ingester, &batch(&[(series(2), &[(NOW, 1.0)])])).await;
    assert!(other.exceptions.is_empty());
    assert_eq!(verdict(&node.ingester, END, 2.0).await, Verdict::Duplicate);
    assert_eq!(verdict(&node.ingester, END - 1, 2.0).await, Verdict::Written);
    let third = push(&node.ingester, &batch(&[(series(3), &[(NOW, 1.0)])])).await;
    assert_eq!(
        third.first_rejection().map(|(_, reason)| reason),
        Some(Reason::SeriesLimit)
    );
}

#[tokio::test(start_paused = true)]
async fn conflict_with_an_ended_series_is_detected_after_the_disk_fills_during_the_cut() {
    let mut dropped_without_checkpoint = false;
    for room in (0..10_000).step_by(50) {
        let fs = MemoryFs::new();
        let world = World::in_memory(&fs);
        let ingester = world.open().await;
        fill(&ingester).await;
        fs.set_capacity(Some(fs.used() + room));
        dropped_without_checkpoint |= ingester.cut_now().await.is_err() && in_head(&ingester) == 1;
        fs.set_capacity(None);
        let mut node = Node { fs, world, ingester };
        node.restart().await;
        assert_eq!(verdict(&node.ingester, END - MINUTE, 9.0).await, CONFLICT, "{room}");
    }
    assert!(dropped_without_checkpoint, "the disk never filled between the two");
}
