//! Tests with many small tenants, whose windows are cut as a group with the same durability as single cuts.

use crate::support::*;
use futures::TryStreamExt as _;
use ingest::{CutError, Ingester};
use model::{
    env::{Fs as _, memory::MemoryFs},
    time::BLOCK_RANGE_MS,
};
use object_store::{ObjectStore, ObjectStoreExt as _, memory::InMemory};
use std::{collections::BTreeMap, sync::Arc};
use storage::{
    bucket::{FolderBucket, list_blocks, upload_block},
    disk::Disk,
};

/// Enough tenants for their windows to be cut as a group.
const TENANTS: usize = 11;

fn tenant(number: usize) -> String {
    format!("tenant-{number}")
}

/// Returns the samples of each of a tenant's two series, which span two windows.
fn samples(number: usize) -> Vec<(i64, f64)> {
    let step = |index: i64| NOW - BLOCK_RANGE_MS + index * BLOCK_RANGE_MS / 4 + number as i64;
    (0..5)
        .map(|index| (step(index), (index * 7) as f64 + number as f64))
        .collect()
}

/// Writes the samples of all tenants and records those that were accepted.
async fn write(ingester: &Ingester, accepted: &mut BTreeMap<usize, Content>) {
    for number in 0..TENANTS {
        let samples = samples(number);
        let all = [(series(1), samples.as_slice()), (series(2), samples.as_slice())];
        if try_push(ingester, &batch_of(&tenant(number), &all)).await.is_ok() {
            accepted.insert(number, expected(&all));
        }
    }
}

async fn check(ingester: &Ingester, accepted: &BTreeMap<usize, Content>) {
    for (&number, expected) in accepted {
        assert_eq!(&content(ingester, &tenant(number)).await, expected, "tenant {number}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_tenant_gets_its_own_blocks() {
    let fs = MemoryFs::new();
    let world = World::in_memory(&fs);
    let (ingester, mut accepted) = (world.open().await, BTreeMap::new());
    write(&ingester, &mut accepted).await;
    let blocks = ingester.cut_now().await.unwrap();
    assert_eq!((accepted.len(), blocks.len()), (TENANTS, 2 * TENANTS));
    assert!(blocks.iter().all(|block| block.series == 2));
    check(&ingester, &accepted).await;
    assert_eq!(list_blocks(&*world.bucket).await.unwrap().len(), 2 * TENANTS);
    assert!(ingester.cut_now().await.unwrap().is_empty(), "everything was cut");
}

#[tokio::test(start_paused = true)]
async fn failed_fsync_aborts_a_group_cut_and_the_retry_succeeds() {
    let fs = MemoryFs::new();
    let world = World::in_memory(&fs);
    let (ingester, mut accepted) = (world.open().await, BTreeMap::new());
    write(&ingester, &mut accepted).await;
    fs.fail_syncs(1);
    ingester.cut_now().await.unwrap_err();
    check(&ingester, &accepted).await;
    let blocks = ingester.cut_now().await.unwrap();
    assert_eq!(
        blocks.iter().map(|block| block.samples).sum::<u64>(),
        TENANTS as u64 * 10
    );
    check(&ingester, &accepted).await;
}

#[tokio::test(start_paused = true)]
async fn crash_during_a_group_cut_loses_nothing() {
    crash_during_cut(|_| {}, 3).await;
}

#[tokio::test(start_paused = true)]
async fn crash_during_a_group_cut_loses_nothing_when_whole_file_system_sync_is_unavailable() {
    crash_during_cut(MemoryFs::refuse_sync_all, 7).await;
}

/// Cuts many tenants as one group, crashes at every `every`th file operation, and asserts that no sample is lost. That
/// stride still hits each kind of operation many times.
async fn crash_during_cut(prepare: impl Fn(&MemoryFs), every: usize) {
    let whole = MemoryFs::new();
    prepare(&whole);
    let (ingester, mut accepted) = (World::in_memory(&whole).open().await, BTreeMap::new());
    write(&ingester, &mut accepted).await;
    let before = whole.steps();
    ingester.cut_now().await.unwrap();
    let steps = whole.steps() - before;
    assert!(steps > 200, "there is much to go wrong: {steps} steps");
    for stop in (0..steps + 2).step_by(every) {
        for is_kill in [true, false] {
            let fs = MemoryFs::new();
            prepare(&fs);
            let mut world = World::in_memory(&fs);
            let (ingester, mut accepted) = (world.open().await, BTreeMap::new());
            write(&ingester, &mut accepted).await;
            fs.stop_at(fs.steps() + stop);
            let _ = ingester.cut_now().await;
            drop(ingester);
            let fs = if is_kill { fs.kill() } else { fs.power_loss(stop) };
            world.next_process(&fs);
            let ingester = world.open().await;
            check(&ingester, &accepted).await;
            ingester.cut_now().await.unwrap();
            check(&ingester, &accepted).await;
        }
    }
}

/// Returns all objects in the bucket with their contents.
async fn objects(bucket: &dyn ObjectStore) -> BTreeMap<String, Vec<u8>> {
    let listed = bucket.list(None).try_collect::<Vec<_>>().await.unwrap();
    let mut objects = BTreeMap::new();
    for object in listed {
        let bytes = bucket.get(&object.location).await.unwrap().bytes().await.unwrap();
        objects.insert(object.location.to_string(), bytes.to_vec());
    }
    objects
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uploads_to_a_directory_bucket_match_single_uploads_and_continue_past_a_failed_block() {
    let dir = tempfile::tempdir().unwrap();
    let (data, folder) = (dir.path().join("data"), dir.path().join("bucket"));
    Disk.create_dir(&folder).unwrap();
    let mut world = World::on_disk(&data);
    world.bucket = Arc::new(FolderBucket::open(&folder, Some(&data), Arc::new(TestSpawn::Tokio)).unwrap());
    let (ingester, mut accepted) = (world.open().await, BTreeMap::new());
    write(&ingester, &mut accepted).await;
    // Replace the bucket's directory with a file.
    Disk.remove_dir(&folder).unwrap();
    Disk.create(&folder).unwrap();
    ingester.cut_now().await.unwrap_err();
    let local: Vec<_> = Disk.list(&data.join("blocks")).unwrap();
    let local: Vec<_> = local.into_iter().filter(|entry| entry.is_dir).collect();
    assert_eq!(local.len(), 2 * TENANTS);
    // Restore the directory, with a file that obstructs one block.
    Disk.remove_file(&folder).unwrap();
    Disk.create_dir(&folder).unwrap();
    let obstacle = folder.join(&local[3].name);
    Disk.create(&obstacle).unwrap();
    let Err(CutError::Incomplete { failures, blocks }) = ingester.cut_now().await else {
        panic!("a block cannot be uploaded");
    };
    assert_eq!((failures.len(), blocks.len()), (1, 2 * TENANTS - 1), "{failures:?}");
    Disk.remove_file(&obstacle).unwrap();
    assert_eq!(ingester.cut_now().await.unwrap().len(), 1);
    let one_by_one = InMemory::new();
    for block in &local {
        let dir = data.join("blocks").join(&block.name);
        upload_block(&one_by_one, &Disk, &dir, world.env.clock.now())
            .await
            .unwrap();
    }
    assert_eq!(objects(&*world.bucket).await, objects(&one_by_one).await);
    check(&ingester, &accepted).await;
}
