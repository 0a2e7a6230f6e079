//! Tests that no acknowledged sample is lost when a local or uploaded block is damaged or missing and another copy
//! exists.

use crate::{
    cut::{bucket_content, local_blocks, minutes},
    support::*,
};
use model::{
    env::Fs as _,
    time::{BLOCK_RANGE_MS, Timestamp, block_start},
};
use object_store::{ObjectStore, ObjectStoreExt as _, local::LocalFileSystem, memory::InMemory};
use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use storage::{
    block::BlockMeta,
    bucket::{block_object, delete_block, list_blocks},
    disk::Disk,
};
use ulid::Ulid;

const TENANT: &str = "default-tenant";
const W0: Timestamp = block_start(NOW);
const MINUTE: i64 = 60_000;

/// Returns a bucket that fails every upload, because a file has replaced its directory.
pub(crate) fn refusing(dir: &Path) -> Arc<dyn ObjectStore> {
    let path = dir.join("refusing");
    fs::create_dir(&path).unwrap();
    let store = LocalFileSystem::new_with_prefix(&path).unwrap();
    fs::remove_dir(&path).unwrap();
    write(&path, b"in the way");
    Arc::new(store)
}

#[expect(clippy::disallowed_methods, reason = "the test's own files")]
fn write(path: &Path, bytes: &[u8]) {
    fs::write(path, bytes).unwrap();
}

/// Returns the directories of the local blocks, oldest first.
pub(crate) fn folders(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir.join("blocks"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let mut folders: Vec<PathBuf> = entries.filter(|path| path.join("index").exists()).collect();
    folders.sort();
    folders
}

/// Cuts two blocks of one window that cannot be uploaded, damages the first between restarts, and asserts that no
/// sample is lost.
async fn check_recovery(damage: impl Fn(&Path)) {
    let (dir, bucket_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut world = World::on_disk(dir.path());
    let good = std::mem::replace(&mut world.bucket, refusing(bucket_dir.path()));
    let ingester = world.open().await;
    let samples = minutes(W0, W0 + 40 * MINUTE);
    for part in samples.chunks(20) {
        push(&ingester, &batch(&[(series(1), part)])).await;
        assert!(ingester.cut_now().await.is_err());
    }
    ingester.shutdown().await;
    drop(ingester);
    let blocks = folders(dir.path());
    assert_eq!(blocks.len(), 2);
    damage(&blocks[0]);
    let whole = expected(&[(series(1), &samples)]);
    // A second restart before any new cut must also find everything.
    for _ in 0..2 {
        let ingester = world.open().await;
        assert_eq!(content(&ingester, TENANT).await, whole);
        ingester.shutdown().await;
    }
    world.bucket = good;
    let ingester = world.open().await;
    ingester.cut_now().await.unwrap();
    assert_eq!(content(&ingester, TENANT).await, whole);
    assert_eq!(bucket_content(&world).await, whole);
    ingester.shutdown().await;
    drop(ingester);
    assert_eq!(content(&*world.open().await, TENANT).await, whole);
}

#[tokio::test]
async fn samples_of_an_unreadable_block_are_replayed_although_a_later_block_of_the_same_window_is_intact() {
    check_recovery(|block| write(&block.join("meta.json"), b"")).await;
}

#[tokio::test]
async fn corrupt_chunk_is_detected_before_the_wal_is_truncated() {
    check_recovery(|block| {
        let chunks = block.join("chunks/000001");
        let mut bytes = Disk.read(&chunks).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        write(&chunks, &bytes);
    })
    .await;
}

#[tokio::test]
async fn block_missing_from_the_bucket_is_uploaded_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut world = World::on_disk(dir.path());
    let samples = minutes(W0, W0 + 60 * MINUTE);
    let ingester = world.open().await;
    push(&ingester, &batch(&[(series(1), &samples)])).await;
    ingester.cut_now().await.unwrap();
    ingester.shutdown().await;
    drop(ingester);
    // An empty bucket, as when a directory is not mounted.
    world.bucket = Arc::new(InMemory::new());
    world.clock.set(NOW + 3 * BLOCK_RANGE_MS);
    let ingester = world.open().await;
    ingester.cut_now().await.unwrap();
    assert_eq!(local_blocks(dir.path()), 1);
    ingester.cut_now().await.unwrap();
    assert_eq!(bucket_content(&world).await, expected(&[(series(1), &samples)]));
}

/// Uploads only the `meta.json` of a block.
async fn put_meta(bucket: &dyn ObjectStore, ulid: Ulid, sources: &[Ulid]) {
    let mut meta = BlockMeta::new(ulid, W0, W0 + BLOCK_RANGE_MS);
    meta.compaction.sources = sources.to_vec();
    let object = block_object(ulid, "meta.json");
    bucket.put(&object, meta.to_json().into()).await.unwrap();
}

/// Advances the clock until all local blocks are deleted.
async fn until_copies_are_gone(world: &World, dir: &Path) {
    wait_until("the bucket alone has the blocks", || {
        world.clock.set(world.env.clock.now() + 10 * MINUTE);
        local_blocks(dir) == 0
    })
    .await;
}

#[tokio::test]
async fn blocks_uploaded_to_the_wrong_bucket_are_reuploaded_to_the_right_one() {
    let dir = tempfile::tempdir().unwrap();
    let mut world = World::on_disk(dir.path());
    let right = Arc::clone(&world.bucket);
    let other: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
    put_meta(&*other, Ulid::from_parts(1, 1), &[]).await;
    let samples = minutes(W0, W0 + 60 * MINUTE);
    for (bucket, part) in [&right, &other].into_iter().zip(samples.chunks(30)) {
        world.bucket = Arc::clone(bucket);
        let ingester = world.open().await;
        push(&ingester, &batch(&[(series(1), part)])).await;
        ingester.cut_now().await.unwrap();
        ingester.shutdown().await;
    }
    world.bucket = right;
    world.settings.maintenance_interval = Duration::from_millis(10);
    world.clock.set(NOW + 3 * BLOCK_RANGE_MS);
    let ingester = world.open_when_free().await;
    until_copies_are_gone(&world, dir.path()).await;
    assert_eq!(bucket_content(&world).await, expected(&[(series(1), &samples)]));
    ingester.shutdown().await;
}

#[tokio::test]
async fn bucket_is_checked_for_each_block_before_its_local_copy_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let mut world = World::on_disk(dir.path());
    world.settings.maintenance_interval = Duration::from_millis(10);
    let ingester = world.open().await;
    let mut blocks = Vec::new();
    for part in minutes(W0, W0 + 60 * MINUTE).chunks(20) {
        push(&ingester, &batch(&[(series(1), part)])).await;
        blocks.push(ingester.cut_now().await.unwrap()[0].ulid);
        world.clock.set(world.env.clock.now() + 1);
    }
    // The first block is lost, the second was compacted into a larger one, and the last is still in the bucket.
    let larger = Ulid::from_parts(NOW as u64 + 1000, 1);
    put_meta(&*world.bucket, larger, &blocks[1..2]).await;
    for gone in &blocks[..2] {
        delete_block(&*world.bucket, *gone).await.unwrap();
    }
    until_copies_are_gone(&world, dir.path()).await;
    let listed = list_blocks(&*world.bucket).await.unwrap();
    assert_eq!(listed.into_keys().collect::<Vec<_>>(), [blocks[0], blocks[2], larger]);
    ingester.shutdown().await;
}

#[tokio::test]
async fn local_block_with_outdated_external_labels_is_not_served() {
    let dir = tempfile::tempdir().unwrap();
    let mut world = World::on_disk(dir.path());
    let ingester = world.open().await;
    push(&ingester, &batch(&[(series(1), &minutes(W0, W0 + 9 * MINUTE))])).await;
    ingester.cut_now().await.unwrap();
    ingester.shutdown().await;
    drop(ingester);
    world.settings.external_labels = vec![("region".into(), "eu".into())];
    let ingester = world.open().await;
    for _ in 0..2 {
        assert_eq!(
            content(&ingester, TENANT).await,
            Content::new(),
            "the bucket has them, without the region"
        );
        ingester.cut_now().await.unwrap();
    }
}
