//! Retention by size, and a bucket on a full disk.

use super::{days, world::World};
use crate::{
    bucket::{
        DeletionRequest, block_object, delete_object,
        faulty::{FaultyBucket, Injector, Outcome, Request},
        list_blocks, removed_blocks, write_deletion,
    },
    disk::reserve,
};
use futures::executor::block_on;
use model::{env::memory::MemoryFs, matcher::Matcher, time::TimeRange};
use std::{
    io::ErrorKind,
    sync::atomic::{AtomicBool, Ordering},
};

/// A disk on which only deletion marks, which may be empty, can be written until a block has been deleted.
#[derive(Debug, Default)]
struct FullDisk {
    has_room: AtomicBool,
}

impl Injector for FullDisk {
    async fn before(&self, request: Request<'_>) -> Outcome {
        let fits = match request {
            Request::Put(path, _) => path.filename() == Some("deletion-mark.json"),
            Request::Delete(path) if path.filename() == Some("index") => {
                self.has_room.store(true, Ordering::Relaxed);
                true
            }
            _ => true,
        };
        match fits || self.has_room.load(Ordering::Relaxed) {
            true => Outcome::Success,
            false => Outcome::Failure(object_store::Error::Generic {
                store: "test",
                source: std::io::Error::from(ErrorKind::StorageFull).into(),
            }),
        }
    }
}

/// A bucket with one block in each of three days, which stay apart, and the usual delete delay.
fn three_blocks() -> (World, [ulid::Ulid; 3]) {
    let mut world = World::new();
    (world.settings.downsample, world.settings.delete_delay) = (false, days(2));
    world.clock.set(100 * super::world::DAY);
    let ids = [0, 20, 80].map(|day| world.upload_copy(day * 24, 0));
    (world, ids)
}

#[test]
fn retention_by_size_expires_the_oldest_blocks_and_can_be_raised_again() {
    let (mut world, ids) = three_blocks();
    let listed = block_on(list_blocks(&*world.bucket)).unwrap();
    let all: u64 = listed.values().flat_map(|block| block.files.values()).sum();
    for (bytes_max, kept) in [(all, 3), (all - 1, 2), (all - 1, 2), (1, 1), (2 * all, 3)] {
        world.settings.retention.bytes_max = bytes_max;
        world.compact();
        let mut blocks = world.blocks();
        blocks.sort_by_key(|meta| meta.min_time);
        assert_eq!(
            Vec::from_iter(blocks.iter().map(|meta| meta.ulid)),
            ids[3 - kept..],
            "{bytes_max}"
        );
    }
}

#[test]
fn marked_blocks_go_early_only_from_a_shared_disk_that_is_nearly_full() {
    for (shares_disk, free, left) in [(true, 1 << 20, 1), (true, 1 << 30, 3), (false, 1 << 20, 3)] {
        let ((mut world, _), fs) = (three_blocks(), MemoryFs::new());
        world.settings.shares_disk = shares_disk;
        world.settings.retention.default.raw = days(30);
        fs.set_capacity(Some(free));
        block_on(world.compactor(world.bucket.clone(), &fs).run_once(&|_| {})).unwrap();
        assert_eq!(block_on(list_blocks(&*world.bucket)).unwrap().len(), left);
    }
}

#[test]
fn retention_frees_a_disk_without_a_free_byte_and_records_the_removals() {
    let ((mut world, ids), fs) = (three_blocks(), MemoryFs::new());
    world.settings.shares_disk = true;
    world.settings.retention.default.raw = days(30);
    fs.set_capacity(Some(0));
    let bucket = FaultyBucket::new(&world.bucket, FullDisk::default());
    block_on(world.compactor(bucket, &fs).run_once(&|_| {})).unwrap();
    assert_eq!(
        Vec::from_iter(block_on(list_blocks(&*world.bucket)).unwrap().into_keys()),
        [ids[2]]
    );
    assert_eq!(
        block_on(removed_blocks(&*world.bucket)).unwrap(),
        [ids[0], ids[1]].into()
    );
}

#[test]
fn purge_frees_a_disk_without_a_free_byte_and_leaves_the_reserve() {
    let ((mut world, ids), fs) = (three_blocks(), MemoryFs::new());
    (world.settings.shares_disk, world.settings.reserve_dir) = (true, Some("/work".into()));
    let pass = || block_on(world.compactor(world.bucket.clone(), &fs).run_once(&|_| {})).unwrap();
    pass();
    let reserved = reserve::size(&fs, "/work".as_ref());
    fs.set_capacity(Some(fs.used()));
    purge(&world, vec![Matcher::equal("m", "a")]);
    assert_eq!((pass().rewritten, reserve::size(&fs, "/work".as_ref())), (3, reserved));
    let left = block_on(list_blocks(&*world.bucket)).unwrap();
    assert!(left.len() == 3 && ids.iter().all(|id| !left.contains_key(id)));
}

#[test]
fn purge_on_a_shared_disk_needs_space_only_for_the_samples_that_remain() {
    for (purged, rewritten) in [("large", 1), ("small", 0)] {
        let (mut world, fs) = (World::new(), MemoryFs::new());
        (world.settings.shares_disk, world.settings.downsample) = (true, false);
        let names = Vec::from_iter((0..200).map(|n| format!("m={} n={n}", if n == 0 { "small" } else { "large" })));
        let names = Vec::from_iter(names.iter().map(String::as_str));
        let id = world.upload(0, "receive tenant_id=t", &names, 0..120, |minute| (minute as f64).sin());
        let bytes: u64 = block_on(list_blocks(&*world.bucket)).unwrap()[&id].files.values().sum();
        // This bucket's blocks cannot be linked, so their download takes space too.
        fs.set_capacity(Some(bytes * 3 / 2));
        purge(&world, vec![Matcher::equal("m", purged)]);
        let report = block_on(world.compactor(world.bucket.clone(), &fs).run_once(&|_| {})).unwrap();
        assert_eq!((report.rewritten, report.failed), (rewritten, 1 - rewritten));
    }
}

fn purge(world: &World, selector: Vec<Matcher>) {
    let (id, tenant) = (ulid::Ulid::from_parts(2, 1), &world.settings.default_tenant);
    let mut request = DeletionRequest::new(id, tenant, &[selector], TimeRange::ALL).with_purge();
    (world.blocks().iter()).for_each(|meta| request.cover(meta, Default::default()));
    block_on(write_deletion(&*world.bucket, &request)).unwrap();
}

#[test]
fn retention_by_size_counts_no_block_that_goes_anyway() {
    let live_bytes = |world: &World| {
        let listed = block_on(list_blocks(&*world.bucket)).unwrap().into_values();
        let live = listed.filter(|block| !block.is_marked_for_deletion());
        live.map(|block| block.files.values().sum::<u64>()).sum::<u64>()
    };
    let (mut world, _) = three_blocks();
    world.settings.downsample = true;
    let inputs = [world.upload_copy(90 * 24, 0), world.upload_copy(90 * 24 + 2, 0)];
    world.compact();
    world.settings.retention.default.raw = days(30);
    let control = world.fork();
    control.compact();
    for input in inputs {
        block_on(delete_object(
            &*world.bucket,
            &block_object(input, "deletion-mark.json"),
        ))
        .unwrap();
    }
    world.settings.retention.bytes_max = live_bytes(&control);
    assert_eq!((world.compact().restored, world.blocks()), (0, control.blocks()));
}

#[test]
fn retention_by_size_keeps_blocks_short_before_it_is_reached() {
    // A much older block does not make the others seem sparse.
    for (times_the_size, days_before, blocks) in [(0, None, 1), (2, None, 7), (2, Some(200), 8), (100, None, 1)] {
        let mut world = World::new();
        world.settings.downsample = false;
        world.clock.set(380 * super::world::DAY);
        let days = (0..14).chain(days_before.map(|days: i64| -days));
        days.for_each(|day| _ = world.upload_copy((280 + day) * 24, 0));
        let listed = block_on(list_blocks(&*world.bucket)).unwrap();
        let all: u64 = listed.values().flat_map(|block| block.files.values()).sum();
        world.settings.retention.bytes_max = times_the_size * all;
        world.compact();
        assert_eq!(world.blocks().len(), blocks, "{times_the_size}");
    }
}
