//! Tests that local copies of blocks that expired, or that a compactor replaced, are neither queried nor uploaded
//! again.

use crate::{backfill::with_backfill, support::*};
use ingest::{Ingester, IngesterParts, OutOfOrderWindows};
use model::{
    env::{Fs as _, memory::MemoryFs},
    select::SelectTenants as _,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use object_store::ObjectStoreExt as _;
use std::{
    path::Path,
    sync::{Arc, OnceLock},
    time::Duration,
};
use storage::{
    block::BlockMeta,
    bucket::{block_object, delete_block, list_blocks, mark_for_deletion},
};
use ulid::Ulid;

const DAY: i64 = 86_400_000;
const OLD: Timestamp = NOW - 10 * DAY;

/// Returns a node that keeps local blocks for a year and has uploaded two blocks: one with a current sample of series
/// 0, and one with an old sample of series 1. Also returns the old block's id.
async fn with_old_block(fs: &MemoryFs) -> (World, Arc<Ingester>, Ulid) {
    with_old_block_and(fs, IngesterParts::default()).await
}

async fn with_old_block_and(fs: &MemoryFs, parts: IngesterParts) -> (World, Arc<Ingester>, Ulid) {
    let mut world = World::in_memory(fs);
    world.settings.out_of_order = OutOfOrderWindows::all(Duration::from_secs(365 * 86_400));
    world.settings.maintenance_interval = Duration::from_secs(15);
    let ingester = world.open_with(parts).await;
    push(
        &ingester,
        &batch(&[(series(0), &[(NOW, 1.0)]), (series(1), &[(OLD, 1.0)])]),
    )
    .await;
    let blocks = ingester.cut_now().await.unwrap();
    assert_eq!((blocks.len(), served(&ingester).await.len()), (2, 2));
    (world, ingester, blocks[0].ulid)
}

/// Returns a retention that is unlimited until the test sets it, and the parts that apply it.
fn late_retention() -> (Arc<OnceLock<Duration>>, IngesterParts) {
    let retention = Arc::new(OnceLock::new());
    let shared = Arc::clone(&retention);
    let parts = IngesterParts {
        retention: Some(Box::new(move |_| shared.get().copied())),
        ..IngesterParts::default()
    };
    (retention, parts)
}

/// The numbers of the series that queries return. Label queries must agree.
async fn served(ingester: &Ingester) -> Vec<String> {
    let select = ingester.tenant(&Tenant::default());
    let values = select.label_values("series".into(), Vec::new(), TimeRange::ALL, 0);
    let values = values.await.unwrap().items;
    assert_eq!(content(ingester, "default-tenant").await.len(), values.len());
    values
}

async fn restart(world: &World, ingester: Arc<Ingester>) -> Arc<Ingester> {
    ingester.shutdown().await;
    world.open().await
}

async fn assert_stays_away(world: &World, ingester: &Ingester, block: Ulid) {
    ingester.cut_now().await.unwrap();
    assert!(!list_blocks(&*world.bucket).await.unwrap().contains_key(&block));
}

/// Removes a block from the bucket as the compactor's retention does, leaving a record of the removal.
async fn expire(world: &World, block: Ulid) {
    let record = format!("narthex-compactor/removed/{block}.json").into();
    let sources = format!("[\"{block}\"]");
    world.bucket.put(&record, sources.into()).await.unwrap();
    delete_block(&*world.bucket, block).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_block_past_retention_is_hidden_at_once_and_not_uploaded_again() {
    let (retention, parts) = late_retention();
    let (world, ingester, block) = with_old_block_and(&MemoryFs::new(), parts).await;
    retention.set(Duration::from_secs(7 * 86_400)).unwrap();
    assert_eq!(served(&ingester).await, ["0"]);
    // Remove the block as Thanos's compactor does, without leaving a record of the removal.
    delete_block(&*world.bucket, block).await.unwrap();
    assert_stays_away(&world, &ingester, block).await;
    assert_eq!(ingester.blocks(&Tenant::default()).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn samples_past_retention_are_hidden_in_the_head() {
    let world = with_backfill(World::in_memory(&MemoryFs::new()));
    let (retention, parts) = late_retention();
    let ingester = world.open_with(parts).await;
    push(&ingester, &batch(&[(series(0), &[(NOW, 1.0)])])).await;
    push(&ingester, &batch(&[(series(0), &[(OLD, 1.0)])])).await;
    retention.set(Duration::from_secs(7 * 86_400)).unwrap();
    let left = expected(&[(series(0), &[(NOW, 1.0)])]);
    assert_eq!(content(&ingester, "default-tenant").await, left);
}

#[tokio::test(start_paused = true)]
async fn local_copy_of_a_block_that_another_process_expired_is_dropped() {
    let (world, ingester, block) = with_old_block(&MemoryFs::new()).await;
    expire(&world, block).await;
    tokio::time::sleep(Duration::from_secs(80)).await;
    assert_eq!(served(&ingester).await, ["0"]);
    assert_stays_away(&world, &ingester, block).await;
}

#[tokio::test(start_paused = true)]
async fn block_marked_for_deletion_is_neither_served_nor_uploaded_again_after_its_removal() {
    let (world, ingester, block) = with_old_block(&MemoryFs::new()).await;
    mark_for_deletion(&*world.bucket, block, "", NOW / 1000).await.unwrap();
    ingester.cut_now().await.unwrap();
    assert_eq!(
        served(&ingester).await,
        ["0", "1"],
        "readers may not have listed the bucket yet"
    );
    world.clock.set(NOW + 6 * 60_000);
    ingester.cut_now().await.unwrap();
    assert_eq!(served(&ingester).await, ["0"]);
    delete_block(&*world.bucket, block).await.unwrap();
    let ingester = restart(&world, ingester).await;
    assert_eq!(served(&ingester).await, ["0"]);
    assert_stays_away(&world, &ingester, block).await;
}

#[tokio::test(start_paused = true)]
async fn upload_missing_from_shipped_json_is_not_repeated_after_compaction_or_expiry() {
    for is_expired in [false, true] {
        let fs = MemoryFs::new();
        let (world, ingester, block) = with_old_block(&fs).await;
        ingester.shutdown().await;
        fs.remove_file(Path::new("/data/blocks/shipped.json")).unwrap();
        if is_expired {
            expire(&world, block).await;
        } else {
            let mut successor = BlockMeta::new(Ulid::from_parts(NOW as u64 + 1, 1), OLD, OLD + 1);
            successor.compaction.sources = vec![block];
            let path = block_object(successor.ulid, "meta.json");
            world.bucket.put(&path, successor.to_json().into()).await.unwrap();
            delete_block(&*world.bucket, block).await.unwrap();
        }
        assert_stays_away(&world, &*world.open().await, block).await;
    }
}

#[tokio::test(start_paused = true)]
async fn block_missing_from_the_bucket_without_a_removal_record_is_served_and_uploaded_again() {
    let (world, ingester, block) = with_old_block(&MemoryFs::new()).await;
    delete_block(&*world.bucket, block).await.unwrap();
    world.clock.set(NOW + DAY);
    tokio::time::sleep(Duration::from_secs(80)).await;
    assert_eq!(served(&ingester).await, ["0", "1"]);
    ingester.cut_now().await.unwrap();
    assert!(list_blocks(&*world.bucket).await.unwrap()[&block].is_complete());
}
