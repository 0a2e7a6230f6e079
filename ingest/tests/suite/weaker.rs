//! Tests that data lost under a weaker sync policy does not endanger writes acknowledged after the restart.

use crate::support::*;
use ingest::SyncPolicy;
use model::{env::memory::MemoryFs, verdict::Verdict};
use std::time::Duration;

const SAMPLES: [(i64, f64); 4] = [
    (NOW, 1.0),
    (NOW + 15_000, 2.0),
    (NOW + 30_000, 3.0),
    (NOW + 45_000, 4.0),
];

/// Interrupts a cut with a power loss, which might lose the WAL but keep the block. A sample older than the block's
/// newest must then be accepted and survive the next restart.
async fn check_power_loss_during_cut(sync: SyncPolicy, prepare: impl Fn(&MemoryFs)) {
    let begin = async |fs: &MemoryFs| {
        prepare(fs);
        let mut world = World::in_memory(fs);
        world.settings.sync = sync;
        let ingester = world.open().await;
        push(&ingester, &batch(&[(series(1), &SAMPLES)])).await;
        (world, ingester)
    };
    let whole = MemoryFs::new();
    let (_world, ingester) = begin(&whole).await;
    let before = whole.steps();
    ingester.cut_now().await.unwrap();
    let steps = whole.steps() - before;
    for stop in 0..steps + 2 {
        for seed in 0..4 {
            let fs = MemoryFs::new();
            let (mut world, ingester) = begin(&fs).await;
            fs.stop_at(fs.steps() + stop);
            let _ = ingester.cut_now().await;
            drop(ingester);
            let fs = fs.power_loss(stop * 4 + seed);
            world.next_process(&fs);
            world.settings.sync = SyncPolicy::EveryWrite;
            let ingester = world.open().await;
            let late = [(NOW + 20_000, 9.0)];
            let outcome = push(&ingester, &batch(&[(series(1), &late)])).await;
            assert!(
                outcome
                    .exceptions
                    .iter()
                    .all(|exception| exception.verdict == Verdict::Written),
                "{outcome:?}"
            );
            let before_crash = content(&ingester, "default-tenant").await;
            drop(ingester);
            let fs = fs.power_loss(seed);
            world.next_process(&fs);
            let ingester = world.open().await;
            let kept = content(&ingester, "default-tenant").await;
            assert_eq!(kept, before_crash, "power lost at step {stop} of {steps}, seed {seed}");
            let samples = &kept[&series(1).to_string()];
            assert_eq!(samples.get(&(NOW + 20_000)), Some(&9.0f64.to_bits()));
            ingester.cut_now().await.unwrap();
            assert_eq!(content(&ingester, "default-tenant").await, before_crash);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn writes_after_a_power_loss_during_a_cut_survive_with_interval_sync() {
    check_power_loss_during_cut(SyncPolicy::Interval(Duration::from_secs(5)), |_| {}).await;
}

#[tokio::test(start_paused = true)]
async fn writes_after_a_power_loss_during_a_cut_survive_with_sync_disabled() {
    check_power_loss_during_cut(SyncPolicy::Never, |_| {}).await;
}

#[tokio::test(start_paused = true)]
async fn writes_after_a_power_loss_during_a_cut_survive_when_whole_file_system_sync_is_unavailable() {
    check_power_loss_during_cut(SyncPolicy::Never, MemoryFs::refuse_sync_all).await;
}
