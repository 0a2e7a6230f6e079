//! Retention by size, and a bucket on a full disk.

use super::{days, world::World};
use crate::bucket::{
    block_object, delete_object,
    faulty::{FaultyBucket, Injector, Outcome, Request},
    list_blocks, removed_blocks,
};
use futures::executor::block_on;
use model::env::memory::MemoryFs;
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
