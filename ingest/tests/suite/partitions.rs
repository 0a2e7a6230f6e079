//! A large tenant's cut is divided into partitions.

use crate::{
    cut::{block_content, bucket_blocks},
    support::*,
};
use ingest::SeriesLimits;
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
            let hash = all.hash_series(labels.iter(), &mut Vec::new());
            (
                labels.to_string(),
                all.with_prefix(bits, (hash >> 32 >> (32 - bits)) as u32),
            )
        });
        assert_eq!((stored.len(), BTreeSet::from_iter(stored)), (count, placed.collect()));
        ingester.shutdown().await;
    }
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
