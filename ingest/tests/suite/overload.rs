//! The ingester with too little memory, a full disk, a hanging bucket, many blocks and sparse history.

use crate::{
    backfill::with_backfill,
    crash_kinds::Rng,
    cut::{bucket_content, minutes},
    support::*,
};
use ingest::{Ingester, IngesterParts};
use model::{
    admin::Administer as _,
    env::memory::MemoryFs,
    label::Labels,
    matcher::Matcher,
    memory::{Budget, Consumer, Demand},
    push::{Push as _, PushError},
    tenant::Tenant,
    time::{BLOCK_RANGE_MS, TimeRange, Timestamp},
};
use object_store::{
    memory::InMemory,
    throttle::{ThrottleConfig, ThrottledStore},
};
use prometheus_client::{encoding::text::encode, registry::Registry};
use std::{sync::Arc, time::Duration};
use tokio::time::sleep;

const TENANT: &str = "default-tenant";
const DAY: i64 = 12 * BLOCK_RANGE_MS;
const MIB: usize = 1 << 20;

fn limit_memory(world: &mut World, bytes: usize) -> Arc<Budget> {
    let budget = Budget::new(bytes);
    world.env = world.env.clone().with_memory(Arc::clone(&budget));
    budget
}

fn tenant(name: &str) -> Tenant {
    Tenant::new(name).unwrap()
}

fn stored_samples(ingester: &Ingester, name: &str) -> u64 {
    let blocks = ingester.blocks(&tenant(name));
    blocks.iter().map(|meta| meta.stats.num_samples).sum()
}

fn users(count: usize, samples: &[(Timestamp, f64)]) -> Vec<(Labels, &[(Timestamp, f64)])> {
    let user = |number| Labels::new([("__name__", "requests"), ("user", &format!("{number:060}"))]).unwrap();
    (0..count).map(|number| (user(number), samples)).collect()
}

async fn refusal(ingester: &Ingester, name: &str, samples: &[(Timestamp, f64)]) -> Option<String> {
    let pushed = ingester.push(&batch_of(name, &[(series(0), samples)]), NOW).await;
    pushed.err().map(|PushError::Unavailable { reason, .. }| reason)
}

#[tokio::test(start_paused = true)]
async fn flood_of_backfill_stays_within_its_memory_share_and_leaves_room_for_other_tenants() {
    let mut world = with_backfill(World::in_memory(&MemoryFs::new()));
    let budget = limit_memory(&mut world, MIB);
    let ingester = world.open().await;
    for name in ["noisy", "quiet"] {
        assert_eq!(refusal(&ingester, name, &[(NOW, 1.0)]).await, None);
    }
    let flood = minutes(NOW - 30 * DAY, NOW - DAY);
    let reason = refusal(&ingester, "noisy", &flood).await.unwrap();
    assert!(reason.contains("--memory.limit"), "{reason}");
    let (charged, share) = (budget.charged(Consumer::Backfill), budget.share(Consumer::Backfill));
    assert!((share / 2..=share).contains(&charged), "{charged} of {share}");
    assert_eq!(
        refusal(&ingester, "quiet", &[(NOW - DAY, 1.0), (NOW - 1, 1.0)]).await,
        None
    );

    // Early cuts make room, long before the next round is due.
    let mut retries = 0;
    while refusal(&ingester, "noisy", &flood).await.is_some() {
        retries += 1;
        assert!(retries < 20);
        sleep(Duration::from_secs(3)).await;
    }
    assert_eq!(
        content(&ingester, "noisy").await[&series(0).to_string()].len(),
        flood.len() + 1
    );

    sleep(Duration::from_secs(3)).await;
    let others = budget.charge(Consumer::Reads);
    others.grow(budget.threshold(Demand::Backfill));
    let reason = refusal(&ingester, "quiet", &minutes(NOW - 90 * DAY, NOW - 80 * DAY)).await;
    assert!(reason.as_ref().unwrap().contains("refused above 78%"), "{reason:?}");
    assert_eq!(refusal(&ingester, "quiet", &[(NOW + 1, 1.0)]).await, None);
}

#[tokio::test(start_paused = true)]
async fn sparse_history_is_cut_into_few_blocks_aligned_to_compaction_ranges() {
    // In the first case the history is backfill beside current samples. In the second it is the tenant's only data.
    for (is_live, step, retention, length) in [(true, DAY, None, 14 * DAY), (false, BLOCK_RANGE_MS, Some(26), 2 * DAY)]
    {
        let mut world = with_backfill(World::in_memory(&MemoryFs::new()));
        world.settings.maintenance_interval = Duration::from_secs(600);
        let parts = IngesterParts {
            retention: Some(Box::new(move |_| {
                retention.map(|days| Duration::from_secs(days * 86_400))
            })),
            ..IngesterParts::default()
        };
        let ingester = world.open_with(parts).await;
        let mut samples: Vec<_> = (0..200).rev().map(|n| (NOW - 4 * DAY - n * step, 1.0)).collect();
        if is_live {
            assert_eq!(refusal(&ingester, TENANT, &[(NOW, 1.0)]).await, None);
        }
        assert_eq!(refusal(&ingester, TENANT, &samples).await, None);
        sleep(Duration::from_secs(1201)).await;
        let blocks = ingester.blocks(&Tenant::default());
        assert!(
            (1..=200 * step / length + 2).contains(&(blocks.len() as i64)),
            "{}",
            blocks.len()
        );
        assert!(
            blocks
                .iter()
                .all(|meta| meta.min_time / length == (meta.max_time - 1) / length)
        );
        assert!(blocks.windows(2).all(|pair| pair[0].max_time <= pair[1].min_time));
        ingester.cut_now().await.unwrap();
        samples.extend(is_live.then_some((NOW, 1.0)));
        assert_eq!(bucket_content(&world).await, expected(&[(series(0), &samples)]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_cut_that_does_not_fit_in_memory_writes_several_blocks() {
    let mut world = World::in_memory(&MemoryFs::new());
    let budget = limit_memory(&mut world, 8 * MIB);
    let ingester = world.open().await;
    let all = users(3000, &[(NOW - 1000, 2.0), (NOW, 1.0)]);
    assert_eq!(push(&ingester, &batch(&all)).await.exceptions, []);
    let others = budget.charge(Consumer::Reads);
    others.grow(6 * MIB);
    let blocks = ingester.cut_now().await.unwrap();
    assert!((2..10).contains(&blocks.len()), "{blocks:?}");
    assert_eq!(stored_samples(&ingester, TENANT), 6000);
    assert_eq!(bucket_content(&world).await, expected(&all));
    assert_eq!(content(&ingester, TENANT).await, expected(&all));
}

#[tokio::test(start_paused = true)]
async fn restart_with_less_memory_loses_no_samples_wherever_it_crashes() {
    let written = MemoryFs::new();
    let mut world = with_backfill(World::in_memory(&written));
    world.settings.image_bytes = 100_000;
    let ingester = world.open().await;
    let (now, old) = ([(NOW - 1000, 1.0), (NOW, 2.0)], minutes(NOW - 9 * DAY, NOW - 7 * DAY));
    let mut tenants = vec![
        ("quiet".to_owned(), users(3, &now)),
        ("huge".to_owned(), users(2000, &now)),
    ];
    tenants.extend((0..6).map(|number| (format!("team-{number}"), users(250, &now))));
    tenants.push(("backlog".to_owned(), [users(1, &now), users(10, &old)].concat()));
    for (name, all) in &tenants {
        for part in all.chunks(100) {
            assert_eq!(push(&ingester, &batch_of(name, part)).await.exceptions, []);
        }
        sleep(Duration::from_secs(3601) * u32::from(name == "huge")).await;
    }
    let (deleted, _) = tenants[1].1.remove(7);
    let selector = vec![vec![Matcher::equal("user", deleted.get("user").unwrap())]];
    ingester
        .delete_series(&tenant("huge"), selector, TimeRange::ALL)
        .await
        .unwrap();
    ingester.shutdown().await;

    let (mut rng, mut fs) = (Rng(1), written.kill());
    limit_memory(&mut world, MIB);
    for _ in 0..4 {
        world.next_process(&fs);
        fs.stop_at(fs.steps() + 30 + rng.below(100));
        let crashing = world.open_unready();
        sleep(Duration::from_secs(1)).await;
        drop(crashing);
        fs = fs.power_loss(rng.below(u64::MAX));
    }
    // If the disk is full as well, startup waits for free space.
    world.next_process(&fs);
    fs.set_capacity(Some(fs.used()));
    let ingester = world.open_unready();
    sleep(Duration::from_secs(20)).await;
    fs.set_capacity(None);
    sleep(Duration::from_secs(3700)).await;
    assert!(ingester.memory().index + ingester.memory().samples < MIB * 6 / 10);
    assert_eq!(stored_samples(&ingester, "huge"), 2 * 1999, "each sample is cut once");
    assert_eq!(stored_samples(&ingester, "quiet"), 0);

    // A series that left the head still accepts a sample that is older than its newest one.
    let late = users(1, &[(NOW - 500, 3.0)]);
    assert_eq!(push(&ingester, &batch_of("huge", &late)).await.exceptions, []);
    tenants[1].1.extend(late);
    drop(ingester);
    world.next_process(&fs.power_loss(7));
    let ingester = world.open().await;
    for (name, all) in &tenants {
        assert!(content(&ingester, name).await == expected(all), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn reads_deletions_and_uploads_work_with_more_blocks_than_can_stay_open() {
    let fs = MemoryFs::new();
    let mut world = World::in_memory(&fs);
    let ingester = world.open().await;
    let mut samples = minutes(NOW - 60 * 60_000, NOW);
    for sample in &samples {
        push(&ingester, &batch(&[(series(0), &[*sample])])).await;
        ingester.cut_now().await.unwrap();
    }
    ingester.shutdown().await;
    world.next_process(&fs.kill());
    world.bucket = Arc::new(InMemory::new());
    limit_memory(&mut world, 8 * MIB);
    let ingester = world.open().await;
    let ((at, _), all) = (samples.remove(40), vec![vec![Matcher::equal("job", "test")]]);
    ingester
        .delete_series(&Tenant::default(), all, TimeRange::new(at, at))
        .await
        .unwrap();
    for _ in 0..2 {
        assert_eq!(content(&ingester, TENANT).await, expected(&[(series(0), &samples)]));
        ingester.cut_now().await.unwrap();
    }
    assert_eq!(bucket_content(&world).await, expected(&[(series(0), &samples)]));
}

#[tokio::test(start_paused = true)]
async fn hanging_uploads_time_out_show_in_the_metric_and_delay_no_cut() {
    let mut world = with_backfill(World::in_memory(&MemoryFs::new()));
    world.settings.maintenance_interval = Duration::from_secs(15);
    let hanging = ThrottleConfig {
        wait_put_per_call: Duration::from_secs(86_400),
        ..ThrottleConfig::default()
    };
    let bucket = Arc::new(ThrottledStore::new(InMemory::new(), hanging));
    let mut registry = Registry::default();
    let ingester = Ingester::open(world.env.clone(), world.settings.clone(), bucket.clone(), &mut registry).unwrap();
    wait_until("the ingester is ready", || ingester.is_ready()).await;
    let assert_unshipped = |count: usize| {
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        assert!(
            text.contains(&format!("\nnarthex_ingest_blocks_unshipped {count}\n")),
            "{text}"
        );
    };
    for tenants in [0..70, 70..71] {
        for number in tenants.clone() {
            assert_eq!(
                refusal(&ingester, &format!("team-{number}"), &[(NOW - DAY, 1.0), (NOW, 1.0)]).await,
                None
            );
        }
        sleep(Duration::from_secs(20)).await;
        assert_unshipped(tenants.end);
    }
    bucket.config_mut(|config| *config = ThrottleConfig::default());
    sleep(Duration::from_secs(400)).await;
    assert_unshipped(0);
}

#[tokio::test(start_paused = true)]
async fn a_start_with_a_full_disk_uploads_blocks_and_frees_their_space() {
    let fs = MemoryFs::new();
    let mut world = World::in_memory(&fs);
    world.settings.maintenance_interval = Duration::from_secs(15);
    let (bucket, hanging) = (
        Arc::clone(&world.bucket),
        ThrottleConfig {
            wait_put_per_call: Duration::from_secs(86_400),
            ..ThrottleConfig::default()
        },
    );
    world.bucket = Arc::new(ThrottledStore::new(InMemory::new(), hanging));
    let ingester = world.open().await;
    let all = users(500, &[(NOW, 1.0)]);
    push(&ingester, &batch(&all)).await;
    world.clock.set(NOW + DAY);
    sleep(Duration::from_secs(20)).await;
    assert_eq!(stored_samples(&ingester, TENANT), 500);
    ingester.shutdown().await;

    let fs = fs.kill();
    fs.set_capacity(Some(fs.used()));
    world.next_process(&fs);
    world.bucket = bucket;
    let ingester = world.open().await;
    sleep(Duration::from_secs(20)).await;
    assert_eq!(bucket_content(&world).await, expected(&all));
    assert_eq!(content(&ingester, TENANT).await, expected(&all));
    world.clock.set(NOW + DAY + 5 * 60_000);
    sleep(Duration::from_secs(20)).await;
    assert_eq!(ingester.blocks(&Tenant::default()), []);
    let current = batch(&[(series(0), &[(NOW + DAY, 1.0)])]);
    assert_eq!(push(&ingester, &current).await.exceptions, []);
}

#[tokio::test(start_paused = true)]
async fn incompressible_chunks_are_cut_early_once_memory_is_short() {
    let mut world = World::in_memory(&MemoryFs::new());
    let budget = limit_memory(&mut world, 8 * MIB);
    let ingester = world.open().await;
    let incompressible = |step: i64| (NOW - 100_000 + step * 1000, (step as f64).sin());
    let samples: Vec<_> = (0..100).map(incompressible).collect();
    let all = users(2000, &samples);
    for part in all.chunks(100) {
        assert_eq!(push(&ingester, &batch(part)).await.exceptions, []);
    }
    let round = 2 * world.settings.maintenance_interval;
    sleep(round).await;
    assert_eq!(stored_samples(&ingester, TENANT), 0, "memory is not short yet");
    budget.record_resident(6 * MIB);
    sleep(round).await;
    assert_eq!(stored_samples(&ingester, TENANT), 200_000);
    assert_eq!(content(&ingester, TENANT).await, expected(&all));
}

#[tokio::test(start_paused = true)]
async fn history_with_series_churn_is_retried_until_a_cut_frees_memory_and_loses_nothing() {
    let mut world = with_backfill(World::in_memory(&MemoryFs::new()));
    limit_memory(&mut world, 8 * MIB);
    let ingester = world.open().await;
    let mut retries = 0;
    for day in 0..20 {
        let samples = [0, DAY / 2].map(|offset| (NOW - (25 - day) * DAY + offset, 1.0));
        let pod = |number| Labels::new([("__name__", &*format!("m{number}")), ("pod", &day.to_string())]).unwrap();
        let pods: Vec<_> = (0..1000).map(|number| (pod(number), &samples[..])).collect();
        let outcome = loop {
            match ingester.push(&batch(&pods), NOW).await {
                Ok(outcome) => break outcome,
                Err(error) => assert!(retries < 100, "{error}"),
            }
            retries += 1;
            sleep(Duration::from_secs(1)).await;
        };
        let is_rejected = |verdict| matches!(verdict, model::verdict::Verdict::Rejected(_));
        assert!(
            !outcome
                .exceptions
                .iter()
                .any(|exception| is_rejected(exception.verdict)),
            "day {day}"
        );
    }
    assert!(retries > 0);
    ingester.cut_now().await.unwrap();
    assert_eq!(bucket_content(&world).await.len(), 20_000);
}

#[tokio::test(start_paused = true)]
async fn out_of_order_histograms_are_refused_until_a_cut_once_their_decoded_size_is_too_large() {
    use model::{
        histogram::{Histogram, Span},
        push::SeriesId,
        sample::HistogramSample,
    };
    let mut world = with_backfill(World::in_memory(&MemoryFs::new()));
    limit_memory(&mut world, 64 * MIB);
    let ingester = world.open().await;
    let histogram = Arc::new(Histogram {
        integer: true,
        count: 1000.0,
        positive_spans: vec![Span {
            offset: 0,
            length: 1000,
        }],
        positive_buckets: vec![1.0; 1000],
        ..Histogram::default()
    });
    let mut history = batch(&[]);
    for step in 0..1000 {
        let (at, start, histogram) = (NOW - 5 * DAY - step, 0, Arc::clone(&histogram));
        history.histograms.push(HistogramSample { at, start, histogram });
    }
    history.finish_series(SeriesId::New(series(0)));
    let error = ingester.push(&history, NOW).await.unwrap_err().to_string();
    assert!(error.contains("histograms of one series"), "{error}");
    let mut retries = 0;
    while let Err(error) = ingester.push(&history, NOW).await {
        assert!(retries < 60, "{error}: {:?}", ingester.blocks(&tenant(TENANT)));
        retries += 1;
        sleep(Duration::from_secs(1)).await;
    }
    ingester.cut_now().await.unwrap();
    assert_eq!(stored_samples(&ingester, TENANT), 1000);
}
