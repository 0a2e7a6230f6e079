//! Backfill of any age beside live writes: limits, memory, repeated requests, power loss and a full disk.

use crate::{
    crash_kinds::{Rng, histogram, read, small_world, value},
    cut::{block_content, bucket_blocks, bucket_content, minutes},
    support::*,
};
use ingest::{Ingester, IngesterParts, OutOfOrderWindows};
use model::{
    env::memory::MemoryFs,
    push::{Push as _, PushError, SeriesId, WriteBatch},
    sample::{FloatSample, HistogramSample},
    select::SelectTenants as _,
    tenant::Tenant,
    time::{BLOCK_RANGE_MS, TimeRange, Timestamp},
    verdict::{Reason, Verdict},
};
use std::{collections::BTreeMap, time::Duration};

const TENANT: &str = "default-tenant";
const HOUR: i64 = 3_600_000;
const DAY: i64 = 24 * HOUR;

pub(crate) fn with_backfill(mut world: World) -> World {
    world.settings.out_of_order = world.settings.out_of_order.clone().with_backfill();
    world
}

/// The verdicts other than "written" for a request that arrives at `now`.
async fn verdicts(ingester: &Ingester, batch: &WriteBatch, now: Timestamp) -> Vec<Verdict> {
    let outcome = ingester.push(batch, now).await.unwrap();
    outcome.exceptions.iter().map(|exception| exception.verdict).collect()
}

#[tokio::test(start_paused = true)]
async fn backlog_is_accepted_and_deduplicated_after_its_series_left_the_head() {
    let mut world = with_backfill(World::in_memory(&MemoryFs::new()));
    world.settings.maintenance_interval = Duration::from_secs(15);
    world.settings.block_retention = Duration::from_secs(86_400);
    let (begin, hour) = (NOW - 9 * HOUR, |at| minutes(at, at + HOUR));
    world.clock.set(begin);
    let ingester = world.open().await;
    for at in (begin..NOW).step_by(HOUR as usize) {
        world.clock.set(at + HOUR);
        let samples = hour(at);
        let sites = [(series(0), &samples[..]), (series(1), &samples[..])];
        let connected = &sites[..if at == begin { 2 } else { 1 }];
        assert_eq!(verdicts(&ingester, &batch(connected), at + HOUR).await, []);
        tokio::time::sleep(Duration::from_secs(120)).await;
    }
    assert_eq!(ingester.series_by_tenant(), [(Tenant::default(), 1)]);

    // The sender of series 1 reconnects and repeats its last request, whose response it never got.
    let repeated = verdicts(&ingester, &batch(&[(series(1), &hour(begin))]), NOW).await;
    assert_eq!(repeated, [Verdict::Duplicate; 60]);
    for at in (begin + HOUR..NOW).step_by(HOUR as usize) {
        assert_eq!(verdicts(&ingester, &batch(&[(series(1), &hour(at))]), NOW).await, []);
    }
    let conflict = verdicts(&ingester, &batch(&[(series(1), &[(begin, -1.0)])]), NOW).await;
    assert_eq!(conflict, [Verdict::Rejected(Reason::DuplicateTimestamp)]);
    assert!(ingester.uploaded_until().unwrap() <= begin + HOUR);

    let all = minutes(begin, NOW);
    let whole = expected(&[(series(0), &all), (series(1), &all)]);
    assert_eq!(content(&ingester, TENANT).await, whole);
    ingester.cut_now().await.unwrap();
    let blocks = ingester.blocks(&Tenant::default());
    assert_eq!(
        blocks.iter().map(|meta| meta.stats.num_samples).sum::<u64>(),
        2 * 9 * 60
    );
    assert_eq!(bucket_content(&world).await, whole);
}

#[tokio::test(start_paused = true)]
async fn backfill_is_rejected_beyond_retention_or_a_tenants_own_out_of_order_window() {
    let mut world = World::in_memory(&MemoryFs::new());
    let own = |tenant: &Tenant| (tenant.as_str() == "strict").then_some(Duration::from_secs(7200));
    let windows = OutOfOrderWindows::all(Duration::from_secs(7200));
    world.settings.out_of_order = windows.with_backfill().with_tenants(own);
    let retention = |tenant: &Tenant| {
        tenant
            .as_str()
            .starts_with("month")
            .then_some(Duration::from_secs(30 * 86_400))
    };
    let parts = IngesterParts {
        retention: Some(Box::new(retention)),
        ..IngesterParts::default()
    };
    let ingester = world.open_with(parts).await;
    for (tenant, at, is_accepted) in [
        (TENANT, NOW - 3650 * DAY, true),
        (TENANT, NOW / 1000, false),
        (TENANT, 0, false),
        ("month", NOW - 30 * DAY, true),
        ("month", NOW - 30 * DAY - 1, false),
        ("strict", NOW - DAY, false),
    ] {
        push(&ingester, &batch_of(tenant, &[(series(0), &[(NOW, 1.0)])])).await;
        // Write the old sample once to a live series and once to a new one.
        for number in [0, 1 + usize::from(!is_accepted)] {
            let got = verdicts(&ingester, &batch_of(tenant, &[(series(number), &[(at, 1.0)])]), NOW).await;
            let rejected = Vec::from_iter((!is_accepted).then_some(Verdict::Rejected(Reason::TooOld)));
            assert_eq!(got, rejected, "{tenant}, series {number} at {at}");
        }
    }
    let first = batch_of("month-empty", &[(series(0), &[(NOW - 31 * DAY, 1.0)])]);
    assert_eq!(
        verdicts(&ingester, &first, NOW).await,
        [Verdict::Rejected(Reason::TooOld)]
    );
    // Label queries find backfill that is still in the head.
    let old = TimeRange::new(NOW - 3650 * DAY, NOW - 3649 * DAY);
    let select = ingester.tenant(&Tenant::default());
    let values = select.label_values("series".into(), Vec::new(), old, 0).await;
    assert_eq!(values.unwrap().items, ["0", "1"]);
}

#[tokio::test(start_paused = true)]
async fn backfill_waits_for_a_cut_instead_of_filling_memory() {
    let mut world = with_backfill(World::in_memory(&MemoryFs::new()));
    world.settings.out_of_order_bytes_max = 16_000;
    world.settings.maintenance_interval = Duration::from_secs(15);
    let ingester = world.open().await;
    push(&ingester, &batch(&[(series(0), &[(NOW, 1.0)])])).await;
    let (history, mut late) = (minutes(NOW - 10 * DAY, NOW - 6 * DAY), vec![(NOW, 1.0)]);
    for part in history.chunks(200) {
        while let Err(error) = ingester.push(&batch(&[(series(1), part)]), NOW).await {
            assert!(
                matches!(error, PushError::Unavailable { .. }) && late.len() < 50,
                "{error}"
            );
            // A live sender's out-of-order sample still fits.
            late.push((NOW - late.len() as i64, 1.0));
            let live = batch(&[(series(0), &late[late.len() - 1..])]);
            assert_eq!(verdicts(&ingester, &live, NOW).await, []);
            tokio::time::sleep(Duration::from_secs(16)).await;
        }
    }
    assert!(late.len() > 2, "the limit was reached {} times", late.len() - 1);
    let whole = expected(&[(series(0), &late), (series(1), &history)]);
    assert_eq!(content(&ingester, TENANT).await, whole);
}

#[tokio::test(start_paused = true)]
async fn backfill_is_refused_for_retry_while_the_tenant_has_too_many_uncut_windows() {
    let ingester = with_backfill(World::in_memory(&MemoryFs::new())).open().await;
    push(&ingester, &batch(&[(series(0), &[(NOW, 1.0)])])).await;
    // The first request is accepted, because its 8,999 days count as the few hundred blocks that they will be cut into.
    // Afterwards each of its uncut windows counts towards the limit.
    let daily: Vec<_> = (1..9000).rev().map(|day| (NOW - day * DAY, 1.0)).collect();
    assert_eq!(verdicts(&ingester, &batch(&[(series(1), &daily)]), NOW).await, []);
    let more = ingester.push(&batch(&[(series(2), &daily[..1])]), NOW).await;
    assert!(matches!(more, Err(PushError::Unavailable { .. })), "{more:?}");
    let live = batch(&[(series(0), &[(NOW - 1, 1.0), (NOW + 1, 1.0)])]);
    assert_eq!(verdicts(&ingester, &live, NOW).await, []);
}

/// A write request, as the series number and timestamp of each sample. Even series have floats, odd ones histograms.
type Request = Vec<(usize, Timestamp)>;

fn batch_from(request: &Request) -> WriteBatch {
    let mut batch = WriteBatch::default();
    for &(number, at) in request {
        let (value, histogram, start) = (value(at), histogram(at), 0);
        match number % 2 {
            0 => batch.floats.push(FloatSample { at, value, start }),
            _ => batch.histograms.push(HistogramSample { at, start, histogram }),
        }
        batch.finish_series(SeriesId::New(series(number)));
    }
    batch
}

/// Generates a request. Series 0 gets a current sample, series 1 and 2 catch up on a backlog, and any series may get
/// random old samples.
fn next_request(rng: &mut Rng, now: Timestamp, backlog: &mut Timestamp) -> Request {
    let mut request = vec![(0, now)];
    for _ in 0..rng.below(4) {
        *backlog = (*backlog + rng.below(HOUR as u64) as i64).min(now);
        request.extend([(1, *backlog), (2, *backlog)]);
    }
    for _ in 0..rng.below(4) {
        let at = now - now % (HOUR / 4) - rng.below(60) as i64 * HOUR / 4;
        request.push((rng.below(6) as usize, at));
    }
    request
}

#[tokio::test(start_paused = true)]
async fn acknowledged_backfill_survives_power_loss_full_disks_and_retries() {
    let seeds = std::env::var("NARTHEX_SEEDS").ok().and_then(|text| text.parse().ok());
    for seed in 0..seeds.unwrap_or(30) {
        let (mut rng, mut fs) = (Rng(seed), MemoryFs::new());
        let mut world = with_backfill(small_world(&fs));
        // With every third seed, local blocks are deleted after upload, so only the bucket has all samples in the end.
        let retires = seed % 3 == 0;
        if retires {
            world.settings.block_retention = Duration::ZERO;
        }
        let (mut now, mut backlog) = (NOW, NOW - DAY);
        let (mut sent, mut acknowledged) = (Vec::<Request>::new(), BTreeMap::new());
        for _ in 0..4 {
            let ingester = world.open().await;
            let found = read(&ingester).await;
            let lost: Vec<_> = acknowledged.keys().filter(|key| !found.contains_key(key)).collect();
            assert!(retires || lost.is_empty(), "seed {seed}: lost {lost:?}");
            fs.stop_at(fs.steps() + 20 + rng.below(900));
            for _ in 0..25 {
                match rng.below(14) {
                    0 => drop(ingester.cut_now().await),
                    1 | 2 => tokio::time::sleep(Duration::from_secs(31)).await,
                    3 => now += BLOCK_RANGE_MS,
                    4 => fs.set_capacity(Some(fs.used() + rng.below(2000))),
                    5 | 6 => fs.set_capacity(None),
                    step => {
                        now += 15_000;
                        let repeated = sent.get(rng.below(sent.len() as u64 + 1) as usize).filter(|_| step < 9);
                        let request = (repeated.cloned()).unwrap_or_else(|| next_request(&mut rng, now, &mut backlog));
                        if let Ok(outcome) = ingester.push(&batch_from(&request), now).await {
                            let is_stored = outcome.exceptions.iter().all(|e| e.verdict == Verdict::Duplicate);
                            assert!(is_stored, "seed {seed}: {:?} for {request:?}", outcome.exceptions);
                            acknowledged.extend(request.iter().map(|key| (*key, value(key.1))));
                        }
                        sent.push(request);
                    }
                }
                world.clock.set(now);
            }
            drop(ingester);
            fs = match rng.below(3) {
                0 => fs.kill(),
                _ => fs.power_loss(rng.below(u64::MAX)),
            };
            fs.set_capacity(None);
            world.next_process(&fs);
        }
        let ingester = world.open().await;
        for request in sent
            .iter()
            .filter(|request| !request.iter().all(|key| acknowledged.contains_key(key)))
        {
            ingester.push(&batch_from(request), now).await.unwrap();
        }
        ingester.cut_now().await.unwrap();
        let all: BTreeMap<_, _> = sent.iter().flatten().map(|key| (*key, value(key.1))).collect();
        if retires {
            let (dir, mut uploaded) = (tempfile::tempdir().unwrap(), Content::new());
            for block in bucket_blocks(&world, dir.path()).await.values() {
                for (labels, samples) in block_content(block).await {
                    uploaded.entry(labels).or_default().extend(samples);
                }
            }
            for (number, at) in all.keys().filter(|(number, _)| number % 2 == 0) {
                let found = uploaded
                    .get(&series(*number).to_string())
                    .and_then(|samples| samples.get(at));
                assert_eq!(
                    found,
                    Some(&value(*at).to_bits()),
                    "seed {seed}: series {number} at {at}"
                );
            }
            continue;
        }
        assert_eq!(read(&ingester).await, all, "seed {seed}");
        let blocks = ingester.blocks(&Tenant::default());
        let stored: u64 = blocks.iter().map(|meta| meta.stats.num_samples).sum();
        assert_eq!(stored, all.len() as u64, "seed {seed}: each sample is stored once");
    }
}
