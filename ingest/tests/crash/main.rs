//! Seeded crash and fault tests: no acknowledged sample is lost, no unsent sample appears, and the ingester always
//! starts.

mod damage;
#[path = "../support/mod.rs"]
mod support;

use ingest::{Ingester, SyncPolicy};
use model::{
    env::memory::MemoryFs,
    push::{SeriesId, SeriesRef, WriteBatch},
    sample::FloatSample,
    tenant::Tenant,
    time::{BLOCK_RANGE_MS, Timestamp},
    verdict::Verdict,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::Duration,
};
use support::*;

const TENANTS: [&str; 2] = ["default-tenant", "second"];
const SERIES: usize = 12;

/// The maximum age of the sender's out-of-order samples, in milliseconds.
const OUT_OF_ORDER_MAX: i64 = 50 * 60 * 1000;

/// Returns the number of seeds to run: `NARTHEX_SEEDS`, or `default`.
fn seeds(default: u64) -> u64 {
    std::env::var("NARTHEX_SEEDS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(default)
}

/// A seeded random number generator.
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }
}

type Key = (usize, usize, Timestamp);

/// The samples that were sent and those that were acknowledged.
#[derive(Default)]
struct Ledger {
    /// All value bits sent for each tenant, series and timestamp.
    sent: BTreeMap<Key, BTreeSet<u64>>,
    acknowledged: BTreeMap<Key, u64>,
}

impl Ledger {
    /// Compares the ledger with the ingester's contents. `may_miss` selects the acknowledged samples that the faults
    /// may have lost.
    async fn check(&self, ingester: &Ingester, may_miss: impl Fn(&Key) -> bool) {
        let mut found = BTreeMap::new();
        for (tenant, name) in TENANTS.iter().enumerate() {
            let content = content(ingester, name).await;
            for number in 0..SERIES {
                let Some(samples) = content.get(&series(number).to_string()) else {
                    continue;
                };
                found.extend(samples.iter().map(|(&at, &bits)| ((tenant, number, at), bits)));
            }
        }
        for (key, bits) in &found {
            let sent = self.sent.get(key);
            assert!(
                sent.is_some_and(|sent| sent.contains(bits)),
                "{key:?} = {bits:x} was never sent"
            );
        }
        for (key, bits) in &self.acknowledged {
            match found.get(key) {
                Some(found) => assert_eq!(found, bits, "{key:?} has changed"),
                None => assert!(may_miss(key), "{key:?} was acknowledged and is gone"),
            }
        }
    }
}

/// A client for both tenants that caches series references, resends samples, and records everything in a ledger.
struct Sender {
    ledger: Ledger,
    refs: BTreeMap<(usize, usize), SeriesRef>,
    now: Timestamp,
}

impl Sender {
    fn new() -> Self {
        Self {
            ledger: Ledger::default(),
            refs: BTreeMap::new(),
            now: NOW,
        }
    }

    /// Sends a random batch and returns whether it was accepted.
    async fn send(&mut self, ingester: &Ingester, rng: &mut Rng) -> bool {
        let tenant = rng.below(2) as usize;
        let mut batch = WriteBatch {
            tenant: Tenant::new(TENANTS[tenant]).unwrap(),
            ..WriteBatch::default()
        };
        self.now += [1000, 15_000, 15_000, 600_000][rng.below(4) as usize];
        let mut numbers = Vec::new();
        for number in 0..SERIES {
            if rng.below(3) == 0 {
                continue;
            }
            for _ in 0..=rng.below(4) / 3 {
                let back = match rng.below(12) {
                    0 => rng.below(100) as i64 * 1000,
                    1 => rng.below(OUT_OF_ORDER_MAX as u64 / 1000) as i64 * 1000,
                    _ => 0,
                };
                let at = self.now - back + batch.floats.len() as i64;
                let other = if rng.below(20) == 0 { 0.5 } else { 0.0 };
                let value = if number % 3 == 0 {
                    1.0
                } else {
                    (at / 1000 % 977) as f64 * number as f64 + other
                };
                self.ledger
                    .sent
                    .entry((tenant, number, at))
                    .or_default()
                    .insert(value.to_bits());
                batch.floats.push(FloatSample { at, value, start: 0 });
            }
            batch.finish_series(match self.refs.get(&(tenant, number)) {
                Some(known) if rng.below(5) > 0 => SeriesId::Known(*known),
                _ => SeriesId::New(series(number)),
            });
            numbers.push(number);
        }
        self.push(ingester, tenant, &batch, &numbers).await
    }

    async fn push(&mut self, ingester: &Ingester, tenant: usize, batch: &WriteBatch, numbers: &[usize]) -> bool {
        let pushed = tokio::time::timeout(Duration::from_secs(60), try_push_at(ingester, batch, self.now)).await;
        let Ok(outcome) = pushed.expect("a push is answered") else {
            return false;
        };
        for (index, series_ref) in &outcome.refs {
            self.refs.insert((tenant, numbers[*index as usize]), *series_ref);
        }
        let exceptions: BTreeMap<u32, Verdict> = outcome.exceptions.iter().map(|e| (e.sample, e.verdict)).collect();
        let mut from = 0;
        for (position, series) in batch.series.iter().enumerate() {
            let samples = from..series.floats_end;
            from = series.floats_end;
            if outcome.unknown.contains(&(position as u32)) {
                self.refs.remove(&(tenant, numbers[position]));
                continue;
            }
            for sample in samples {
                let FloatSample { at, value, .. } = batch.floats[sample as usize];
                let key = (tenant, numbers[position], at);
                let known = self.ledger.acknowledged.get(&key).copied();
                match exceptions.get(&sample) {
                    None => {
                        assert_eq!(known, None, "{key:?} was stored twice");
                        self.ledger.acknowledged.insert(key, value.to_bits());
                    }
                    Some(Verdict::Duplicate) => {
                        assert!(
                            known.is_none_or(|known| known == value.to_bits()),
                            "{key:?} had another value"
                        );
                        self.ledger.acknowledged.insert(key, value.to_bits());
                    }
                    Some(_) => assert_ne!(known, Some(value.to_bits()), "{key:?} was stored and is refused now"),
                }
            }
        }
        true
    }
}

async fn try_push_at(
    ingester: &Ingester,
    batch: &WriteBatch,
    now: Timestamp,
) -> Result<model::push::WriteOutcome, model::push::PushError> {
    model::push::Push::push(ingester, batch, now).await
}

fn small_world(fs: &MemoryFs) -> World {
    let mut world = World::in_memory(fs);
    world.settings.segment_bytes_max = 3000;
    world.settings.log_ahead_bytes_max = 700;
    world.settings.unshipped_blocks_in_memory_max = 1;
    world.settings.cut_quiet = Duration::ZERO;
    world.settings.cut_delay = Duration::from_secs(60);
    world.settings.maintenance_interval = Duration::from_secs(30);
    world.settings.image_bytes = 8000;
    // Keep local blocks, because the checks do not read the bucket.
    world.settings.block_retention = Duration::from_secs(1 << 40);
    world
}

/// Runs a fixed workload of writes and cuts, ignoring failures.
async fn run_workload(world: &World, sender: &mut Sender, ingester: &Ingester, rng: &mut Rng) {
    for step in 0..24 {
        sender.send(ingester, rng).await;
        world.clock.set(sender.now);
        if [9, 12, 16, 22].contains(&step) {
            // Let maintenance cut the finished windows.
            tokio::time::sleep(Duration::from_secs(31)).await;
        }
        if step == 5 || step == 19 {
            // Injected faults may fail the cut, which leaves the samples in the head.
            let _ = ingester.cut_now().await;
        }
        if step % 7 == 0 {
            sender.now += BLOCK_RANGE_MS;
        }
    }
}

/// Runs `work` on its own runtime with a paused clock.
fn with_paused_clock(work: impl Future<Output = ()>) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().start_paused(true).build().unwrap();
    runtime.block_on(work);
}

/// Each crash point is independent, so they are spread over all cores.
#[test]
fn crash_at_any_file_operation_loses_no_acknowledged_sample() {
    let mut steps = 0;
    with_paused_clock(async {
        let whole = MemoryFs::new();
        let world = small_world(&whole);
        let ingester = world.open().await;
        let before = whole.steps();
        run_workload(&world, &mut Sender::new(), &ingester, &mut Rng(1)).await;
        steps = whole.steps() - before;
    });
    assert!(steps > 150, "the day is long enough to be interesting: {steps} steps");
    let workers = std::thread::available_parallelism().map_or(1, |cores| cores.get());
    std::thread::scope(|scope| {
        for worker in 0..workers {
            let stops = (0..steps + 2).skip(worker).step_by(workers);
            scope.spawn(|| with_paused_clock(async { stop_at(stops, seeds(2)).await }));
        }
    });
}

/// Crashes the workload at each of these file operations, once per seed, and checks that all acknowledged samples
/// survive.
async fn stop_at(stops: impl Iterator<Item = u64>, seeds: u64) {
    for stop in stops {
        for seed in 0..seeds {
            let fs = MemoryFs::new();
            let mut world = small_world(&fs);
            let (mut sender, mut rng) = (Sender::new(), Rng(1));
            let ingester = world.open().await;
            fs.stop_at(fs.steps() + stop);
            run_workload(&world, &mut sender, &ingester, &mut rng).await;
            drop(ingester);
            // One seed kills only the process, which is deterministic. The others simulate a power loss.
            let fs = match seed {
                1 => fs.kill(),
                _ => fs.power_loss(stop << 16 | seed),
            };
            world.next_process(&fs);
            let ingester = world.open().await;
            sender.ledger.check(&ingester, |_| false).await;
            assert!(sender.send(&ingester, &mut rng).await, "it takes samples again");
            ingester.cut_now().await.unwrap();
            sender.ledger.check(&ingester, |_| false).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn power_loss_during_startup_loses_no_acknowledged_sample() {
    for seed in 0..seeds(10) {
        let fs = MemoryFs::new();
        let mut world = small_world(&fs);
        let (mut sender, mut rng) = (Sender::new(), Rng(seed));
        let ingester = world.open().await;
        fs.stop_at(fs.steps() + 20 + rng.below(150));
        run_workload(&world, &mut sender, &ingester, &mut rng).await;
        drop(ingester);
        let mut fs = fs.power_loss(seed);
        for stop in 0..12 {
            world.next_process(&fs);
            fs.stop_at(fs.steps() + stop);
            let bucket = Arc::clone(&world.bucket);
            let registry = &mut prometheus_client::registry::Registry::default();
            if let Ok(ingester) = Ingester::open(world.env.clone(), world.settings.clone(), bucket, registry) {
                tokio::time::sleep(Duration::from_millis(100)).await;
                sender.send(&ingester, &mut rng).await;
            }
            fs = fs.power_loss(seed * 100 + stop);
        }
        world.next_process(&fs);
        sender.ledger.check(&*world.open().await, |_| false).await;
    }
}

#[tokio::test(start_paused = true)]
async fn random_faults_lose_no_acknowledged_sample() {
    let first: u64 = std::env::var("NARTHEX_FIRST_SEED")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(0);
    for seed in first..first + seeds(60) {
        println!("seed {seed}");
        let mut fs = MemoryFs::new();
        let mut world = small_world(&fs);
        let (mut sender, mut rng) = (Sender::new(), Rng(seed));
        let mut ingester = world.open().await;
        for _ in 0..60 {
            world.clock.set(sender.now);
            match rng.below(30) {
                0 => fs = fs.power_loss(rng.next()),
                1 => fs = fs.kill(),
                2 => fs.stop_at(fs.steps() + rng.below(30)),
                3 => fs.fail_syncs(1 + rng.below(3) as u32),
                4 => fs.fail_writes(1 + rng.below(3) as u32),
                5 => fs.set_capacity(Some(fs.used() + rng.below(3000))),
                6 | 7 => fs.set_capacity(None),
                8 => sender.now += BLOCK_RANGE_MS,
                9..13 => drop(ingester.cut_now().await),
                _ => drop(sender.send(&ingester, &mut rng).await),
            }
            if world.env.fs.list(Path::new("/data")).is_err() {
                // The power failed or the process was killed.
                drop(ingester);
                tokio::time::sleep(Duration::from_secs(3)).await;
                world.next_process(&fs);
                fs.set_capacity(None);
                ingester = world.open().await;
                sender.ledger.check(&ingester, |_| false).await;
            }
        }
        fs = fs.power_loss(seed);
        fs.set_capacity(None);
        drop(ingester);
        world.next_process(&fs);
        sender.ledger.check(&*world.open().await, |_| false).await;
    }
}

#[tokio::test(start_paused = true)]
async fn full_disk_rejects_writes_but_serves_reads_and_recovers() {
    let fs = MemoryFs::new();
    let mut world = small_world(&fs);
    // Preallocated space would let writes succeed for a while.
    world.settings.log_ahead_bytes_max = 0;
    let (mut sender, mut rng) = (Sender::new(), Rng(5));
    let ingester = world.open().await;
    assert!(sender.send(&ingester, &mut rng).await);
    fs.set_capacity(Some(fs.used() + 100));
    let refused = (0..5).map(|_| ()).collect::<Vec<_>>();
    for () in refused {
        assert!(!sender.send(&ingester, &mut rng).await, "there is no space");
        sender.ledger.check(&ingester, |_| false).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    let error = try_push(&ingester, &batch(&[(series(1), &[(NOW, 1.0)])]))
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("disk is full"), "{error}");
    fs.set_capacity(None);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(sender.send(&ingester, &mut rng).await, "it goes on by itself");
    let fs = fs.power_loss(9);
    world.next_process(&fs);
    sender.ledger.check(&*world.open().await, |_| false).await;
}

#[tokio::test(start_paused = true)]
async fn writes_acknowledged_after_a_failed_fsync_survive_a_power_loss() {
    for kill in [false, true] {
        let fs = MemoryFs::new();
        let mut world = small_world(&fs);
        let (mut sender, mut rng) = (Sender::new(), Rng(6));
        let ingester = world.open().await;
        assert!(sender.send(&ingester, &mut rng).await);
        fs.fail_syncs(if kill { u32::MAX } else { 1 });
        assert!(!sender.send(&ingester, &mut rng).await);
        if kill {
            // The page cache still has data that never reached the disk, and fsync succeeds again for the next process.
            let fs = fs.kill();
            world.next_process(&fs);
            let ingester = world.open().await;
            assert!(sender.send(&ingester, &mut rng).await);
            repeat_everything(&mut sender, &ingester).await;
            let fs = fs.power_loss(1);
            world.next_process(&fs);
        } else {
            tokio::time::sleep(Duration::from_secs(2)).await;
            repeat_everything(&mut sender, &ingester).await;
            let fs = fs.power_loss(1);
            world.next_process(&fs);
        }
        sender.ledger.check(&*world.open().await, |_| false).await;
    }
}

/// Resends every sample. Each must be acknowledged, as new or as a duplicate, and then be durable.
async fn repeat_everything(sender: &mut Sender, ingester: &Ingester) {
    let sent: Vec<_> = sender
        .ledger
        .sent
        .iter()
        .map(|(key, bits)| (*key, *bits.first().unwrap()))
        .collect();
    for ((tenant, number, at), bits) in sent {
        let mut batch = WriteBatch {
            tenant: Tenant::new(TENANTS[tenant]).unwrap(),
            ..WriteBatch::default()
        };
        batch.floats.push(FloatSample {
            at,
            value: f64::from_bits(bits),
            start: 0,
        });
        batch.finish_series(SeriesId::New(series(number)));
        assert!(sender.push(ingester, tenant, &batch, &[number]).await);
    }
}

#[tokio::test(start_paused = true)]
async fn weaker_sync_policies_lose_nothing_on_a_process_crash() {
    for sync in [SyncPolicy::Interval(Duration::from_secs(5)), SyncPolicy::Never] {
        let fs = MemoryFs::new();
        let mut world = small_world(&fs);
        world.settings.sync = sync;
        let (mut sender, mut rng) = (Sender::new(), Rng(8));
        let ingester = world.open().await;
        for _ in 0..30 {
            assert!(sender.send(&ingester, &mut rng).await);
        }
        let fs = fs.kill();
        drop(ingester);
        world.next_process(&fs);
        sender.ledger.check(&*world.open().await, |_| false).await;
    }
}

#[tokio::test(start_paused = true)]
async fn weaker_sync_policies_lose_nothing_on_a_crash_after_disk_faults() {
    for sync in [SyncPolicy::Interval(Duration::from_secs(5)), SyncPolicy::Never] {
        for seed in 0..seeds(40) {
            let fs = MemoryFs::new();
            let mut world = small_world(&fs);
            world.settings.sync = sync;
            let (mut sender, mut rng) = (Sender::new(), Rng(seed));
            let ingester = world.open().await;
            for _ in 0..30 {
                match rng.below(12) {
                    0 => fs.fail_syncs(1 + rng.below(3) as u32),
                    1 => fs.fail_writes(1 + rng.below(3) as u32),
                    2 => fs.set_capacity(Some(fs.used() + rng.below(3000))),
                    3 => fs.set_capacity(None),
                    4 => tokio::time::sleep(Duration::from_secs(3)).await,
                    _ => drop(sender.send(&ingester, &mut rng).await),
                }
            }
            let fs = fs.kill();
            fs.set_capacity(None);
            drop(ingester);
            world.next_process(&fs);
            sender.ledger.check(&*world.open().await, |_| false).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn sync_interval_bounds_the_loss_on_power_failure() {
    let fs = MemoryFs::new();
    let mut world = small_world(&fs);
    world.settings.sync = SyncPolicy::Interval(Duration::from_secs(5));
    let (mut sender, mut rng) = (Sender::new(), Rng(9));
    let ingester = world.open().await;
    for _ in 0..10 {
        assert!(sender.send(&ingester, &mut rng).await);
    }
    tokio::time::sleep(Duration::from_secs(6)).await;
    let safe = sender.ledger.acknowledged.clone();
    for _ in 0..10 {
        assert!(sender.send(&ingester, &mut rng).await);
    }
    let fs = fs.power_loss(4);
    drop(ingester);
    world.next_process(&fs);
    let ingester = world.open().await;
    sender.ledger.check(&ingester, |key| !safe.contains_key(key)).await;
}
