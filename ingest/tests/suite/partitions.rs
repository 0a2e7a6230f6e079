//! A large tenant's cut is divided into partitions.

use crate::{
    cut::{block_content, bucket_blocks, wal_files},
    support::*,
};
use ingest::{Ingester, IngesterParts, SeriesLimits};
use model::{env::memory::MemoryFs, push::WriteBatch};
use std::collections::BTreeSet;
use storage::block::Partition;

const TENANT: &str = "default-tenant";

fn scrape(count: usize, at: i64) -> WriteBatch {
    let sample = [(at, 1.0)];
    batch(&Vec::from_iter((0..count).map(|number| (series(number), &sample[..]))))
}

#[tokio::test]
async fn each_series_is_cut_into_the_block_of_its_partition() {
    // Enough series for several threads.
    for (count, undivided_max, bits) in [(40_000, 1000, 3), (1000, 1000, 0), (2000, 0, 0)] {
        let (dir, downloads) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut world = World::on_disk(dir.path());
        world.settings.series_limits = SeriesLimits::default().with_partition_series(Some(undivided_max));
        let ingester = world.open().await;
        push(&ingester, &scrape(count, NOW)).await;
        let before = content(&ingester, TENANT).await;
        assert_eq!(ingester.cut_now().await.unwrap().len(), 1 << bits);
        assert_eq!(content(&ingester, TENANT).await, before);
        let (all, mut stored) = (Partition::all(TENANT, vec!["le".to_owned()]), Vec::new());
        for block in bucket_blocks(&world, downloads.path()).await.values() {
            let partition = Partition::of(block.meta());
            stored.extend(
                block_content(block)
                    .await
                    .into_keys()
                    .map(|labels| (labels, partition.clone())),
            );
        }
        let placed = (0..count).map(series).map(|labels| {
            let texts = Vec::from_iter(labels.iter().flat_map(|(name, value)| [name, value]));
            let hash = all.hasher()(&[(0, 1), (2, 3), (4, 5)], &|symbol| texts[symbol as usize]);
            (
                labels.to_string(),
                all.with_prefix(bits, (hash >> 32 >> (32 - bits)) as u32),
            )
        });
        assert_eq!((stored.len(), BTreeSet::from_iter(stored)), (count, placed.collect()));
        ingester.shutdown().await;
    }
}

#[tokio::test]
async fn checkpoint_that_two_threads_write_has_every_series() {
    let dir = tempfile::tempdir().unwrap();
    let world = World::on_disk(dir.path());
    let ingester = world.open().await;
    push(&ingester, &scrape(40_000, NOW)).await;
    ingester.cut_now().await.unwrap();
    assert!(wal_files(dir.path()).iter().any(|name| name.ends_with(".image")));
    // The WAL refers to these series only by number, so their labels must come from the checkpoint.
    push(&ingester, &scrape(40_000, NOW + 1)).await;
    let before = content(&ingester, TENANT).await;
    ingester.shutdown().await;
    drop(ingester);
    assert_eq!(content(&*world.open().await, TENANT).await, before);
}

#[tokio::test(start_paused = true)]
async fn power_loss_during_a_divided_cut_loses_no_sample_and_uploads_none_twice() {
    for step in 0.. {
        let fs = MemoryFs::new();
        let mut world = World::in_memory(&fs);
        world.settings.series_limits = SeriesLimits::default().with_partition_series(Some(5));
        let ingester = world.open().await;
        push(&ingester, &scrape(40, NOW)).await;
        let before = content(&ingester, TENANT).await;
        fs.stop_at(fs.steps() + 3 * step);
        let is_complete = ingester.cut_now().await.is_ok();
        drop(ingester);
        world.next_process(&fs.power_loss(step));
        let ingester = world.open().await;
        assert_eq!(content(&ingester, TENANT).await, before, "step {step}");
        ingester.cut_now().await.unwrap();
        let downloads = tempfile::tempdir().unwrap();
        let blocks = bucket_blocks(&world, downloads.path()).await;
        assert_eq!(
            blocks.values().map(|block| block.meta().stats.num_samples).sum::<u64>(),
            40,
            "step {step}"
        );
        if is_complete {
            return assert!(step > 10 && blocks.len() == 4);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn series_that_concurrent_requests_create_is_not_refused_at_the_limit() {
    let dir = tempfile::tempdir().unwrap();
    let mut world = World::on_disk(dir.path());
    world.settings.tenant_series_max = 3000;
    let ingester = world.open().await;
    for tenant in (0..10).map(|number| format!("t{number}")) {
        let sample = [(NOW, 1.0)];
        // The first series also repeat at the end of each request.
        let all = Vec::from_iter((0..3100).map(|number| (series(number % 3000), &sample[..])));
        let (batch, handle) = (batch_of(&tenant, &all), tokio::runtime::Handle::current());
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    let exceptions = handle.block_on(push(&ingester, &batch)).exceptions;
                    assert!(
                        exceptions
                            .iter()
                            .all(|sample| sample.verdict == model::verdict::Verdict::Duplicate)
                    );
                });
            }
        });
    }
}

#[tokio::test]
async fn nearly_empty_head_is_divided_almost_as_finely_as_the_recent_blocks() {
    for (undivided_max, blocks) in [(None, 4), (Some(0), 1)] {
        let dir = tempfile::tempdir().unwrap();
        let (mut world, mut parts) = (World::on_disk(dir.path()), IngesterParts::default());
        world.settings.series_limits = SeriesLimits::default().with_partition_series(undivided_max);
        parts.partition_bits = Some(Box::new(|_, _| 3));
        let ingester = Ingester::with_parts(world.env, world.settings, parts, world.bucket, &mut Default::default());
        let ingester = ingester.unwrap();
        wait_until("the ingester is ready", || ingester.is_ready()).await;
        push(&ingester, &scrape(40, NOW)).await;
        assert_eq!(ingester.cut_now().await.unwrap().len(), blocks);
    }
}
