//! Tests of the head's memory: sealed chunks are spilled to files, and idle series are dropped with all their state.

use crate::support::*;
use ingest::Ingester;
use model::{
    env::{Fs as _, memory::MemoryFs},
    push::WriteBatch,
    tenant::Tenant,
    time::BLOCK_RANGE_MS,
};
use std::path::Path;

const SERIES: usize = 150;

/// Pushes incompressible samples. About 300 scrapes give each series two sealed 1 KiB chunks and an open one.
async fn fill(ingester: &Ingester, scrapes: i64) {
    for from in (0..scrapes).step_by(50) {
        push(ingester, &scraped(from..scrapes.min(from + 50))).await;
    }
}

fn scraped(scrapes: std::ops::Range<i64>) -> WriteBatch {
    let samples = |number: usize| -> Vec<(i64, f64)> {
        let value = |at: i64| ((at * 7919 + number as i64 * 104_729) as f64).sin();
        scrapes
            .clone()
            .map(|index| (NOW - 3_500_000 + index * 10_000, value(index)))
            .collect()
    };
    let all: Vec<_> = (0..SERIES).map(|number| (series(number), samples(number))).collect();
    let borrowed: Vec<_> = all
        .iter()
        .map(|(labels, samples)| (labels.clone(), samples.as_slice()))
        .collect();
    batch(&borrowed)
}

fn spilling(fs: &MemoryFs) -> World {
    let mut world = World::in_memory(fs);
    world.settings.spill_bytes = 1;
    world.settings.maintenance_interval = std::time::Duration::from_secs(15);
    world
}

/// Waits for one maintenance round.
async fn round() {
    tokio::time::sleep(std::time::Duration::from_secs(16)).await;
}

#[tokio::test(start_paused = true)]
async fn spilled_chunks_can_be_read_cut_and_replayed() {
    let fs = MemoryFs::new();
    let mut world = spilling(&fs);
    let ingester = world.open().await;
    fill(&ingester, 300).await;
    let whole = content(&ingester, "default-tenant").await;
    assert_eq!(whole.values().map(|samples| samples.len()).sum::<usize>(), SERIES * 300);
    round().await;
    assert!(ingester.memory().in_files > 64 << 10, "{:?}", ingester.memory());
    assert!(
        fs.list(Path::new("/data/chunks")).unwrap().is_empty(),
        "a mapped file needs no name"
    );
    assert_eq!(content(&ingester, "default-tenant").await, whole);
    // Duplicates of spilled samples are detected.
    let again = push(&ingester, &scraped(0..50)).await;
    assert!(
        again
            .exceptions
            .iter()
            .all(|exception| exception.verdict == model::verdict::Verdict::Duplicate)
    );
    assert_eq!(again.exceptions.len(), SERIES * 50);

    drop(ingester);
    let fs = fs.kill();
    world.next_process(&fs);
    let ingester = world.open().await;
    assert_eq!(content(&ingester, "default-tenant").await, whole);
    round().await;
    let blocks = ingester.cut_now().await.unwrap();
    assert_eq!(
        blocks.iter().map(|block| block.samples).sum::<u64>(),
        SERIES as u64 * 300
    );
    assert_eq!(content(&ingester, "default-tenant").await, whole);
}

/// Maintenance rounds are an hour apart here. Without this checkpoint, a restart would replay everything since the last
/// round.
#[tokio::test(start_paused = true)]
async fn long_wal_triggers_a_checkpoint_between_rounds() {
    let fs = MemoryFs::new();
    let mut world = World::in_memory(&fs);
    world.settings.image_bytes = 1 << 20;
    let ingester = world.open().await;
    let checkpoints = || {
        let files = fs.list(Path::new("/data/wal")).unwrap().into_iter();
        files.filter(|file| file.name.ends_with(".image")).count()
    };
    // Incompressible values.
    let value =
        |at: i64, number: usize| f64::from_bits((at as u64 ^ number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 2);
    for scrape in 0..400i64 {
        let at = NOW + scrape * 1000;
        let all: Vec<_> = (0..500)
            .map(|number| (series(number), [(at, value(at, number))]))
            .collect();
        let borrowed: Vec<_> = all
            .iter()
            .map(|(labels, samples)| (labels.clone(), samples.as_slice()))
            .collect();
        push(&ingester, &batch(&borrowed)).await;
        if checkpoints() > 0 {
            break;
        }
    }
    assert_eq!(checkpoints(), 1);
    let whole = content(&ingester, "default-tenant").await;
    drop(ingester);
    world.next_process(&fs.kill());
    let ingester = world.open().await;
    assert_eq!(content(&ingester, "default-tenant").await, whole);
}

#[tokio::test(start_paused = true)]
async fn full_disk_keeps_chunks_on_the_heap() {
    let fs = MemoryFs::new();
    let ingester = spilling(&fs).open().await;
    fill(&ingester, 300).await;
    let whole = content(&ingester, "default-tenant").await;
    fs.set_capacity(Some(fs.used() + 1000));
    round().await;
    assert_eq!(ingester.memory().in_files, 0);
    assert_eq!(content(&ingester, "default-tenant").await, whole);
    assert!(
        fs.list(Path::new("/data/chunks")).unwrap().is_empty(),
        "what was begun is removed"
    );
    fs.set_capacity(None);
    round().await;
    assert!(ingester.memory().in_files > 0);
    assert_eq!(content(&ingester, "default-tenant").await, whole);
}

#[tokio::test(start_paused = true)]
async fn crash_during_spills_and_checkpoints_loses_nothing() {
    let begin = async |fs: &MemoryFs| {
        let mut world = spilling(fs);
        world.settings.image_bytes = 1;
        let ingester = world.open().await;
        fill(&ingester, 260).await;
        let whole = content(&ingester, "default-tenant").await;
        (world, ingester, whole)
    };
    let fs = MemoryFs::new();
    let (_world, ingester, _) = begin(&fs).await;
    let before = fs.steps();
    round().await;
    ingester.cut_now().await.unwrap();
    let steps = fs.steps() - before;
    for stop in (0..steps + 2).step_by(steps as usize / 12 + 1) {
        for is_kill in [true, false] {
            let fs = MemoryFs::new();
            let (mut world, ingester, whole) = begin(&fs).await;
            fs.stop_at(fs.steps() + stop);
            round().await;
            let _ = ingester.cut_now().await;
            drop(ingester);
            let fs = if is_kill { fs.kill() } else { fs.power_loss(stop) };
            world.next_process(&fs);
            let ingester = world.open().await;
            assert_eq!(content(&ingester, "default-tenant").await, whole, "step {stop}");
            round().await;
            ingester.cut_now().await.unwrap();
            assert_eq!(content(&ingester, "default-tenant").await, whole, "step {stop}");
        }
    }
}

/// Returns a batch of 1,000 series with two samples each.
fn generation(number: usize, at: i64) -> WriteBatch {
    let samples = [(at, 1.0), (at + 15_000, 2.0)];
    let all: Vec<_> = (0..1000)
        .map(|index| (series(number * 1000 + index), &samples[..]))
        .collect();
    batch(&all)
}

#[tokio::test(start_paused = true)]
async fn memory_of_many_short_lived_series_is_freed() {
    let ingester_memory = |ingester: &Ingester| ingester.memory().samples + ingester.memory().index;
    let mut world = World::in_memory(&MemoryFs::new());
    world.settings.out_of_order = ingest::OutOfOrderWindows::all(std::time::Duration::ZERO);
    let ingester = world.open().await;
    for number in 0..30 {
        push(&ingester, &generation(number, NOW + number as i64 * 60_000)).await;
    }
    let most = ingester_memory(&ingester);
    // Only the last batch of 1,000 series keeps receiving samples.
    let mut left = Vec::new();
    for window in 1..5 {
        let at = NOW + window * 2 * BLOCK_RANGE_MS;
        world.clock.set(at);
        push(&ingester, &generation(29, at)).await;
        ingester.cut_now().await.unwrap();
        ingester.cut_now().await.unwrap();
        left.push((ingester.stats(&Tenant::default(), 0).series, ingester_memory(&ingester)));
    }
    assert_eq!(left[3].0, 1000, "{left:?}");
    assert!(left[3].1 < most / 4, "{most} bytes with all series, then {left:?}");
}

#[tokio::test(start_paused = true)]
async fn idle_series_are_dropped_and_their_memory_is_reused() {
    let fs = MemoryFs::new();
    let mut world = World::in_memory(&fs);
    world.settings.out_of_order = ingest::OutOfOrderWindows::all(std::time::Duration::ZERO);
    let ingester = world.open().await;
    let mut kept = Vec::new();
    for number in 0..12 {
        let at = NOW + number as i64 * 2 * BLOCK_RANGE_MS;
        world.clock.set(at);
        push(&ingester, &generation(number, at)).await;
        world.clock.set(at + 3 * BLOCK_RANGE_MS / 2);
        // Cut, upload, then drop from the head. Series of earlier rounds have been idle for hours.
        ingester.cut_now().await.unwrap();
        ingester.cut_now().await.unwrap();
        let memory = ingester.memory();
        let series = ingester.stats(&Tenant::default(), 0).series;
        kept.push((series, memory.samples + memory.index));
    }
    let (series, bytes) = kept[11];
    assert!(series <= 3000, "{kept:?}");
    assert!(
        bytes <= kept[3].1 + kept[3].1 / 8,
        "memory follows the series that are there: {kept:?}"
    );
}
