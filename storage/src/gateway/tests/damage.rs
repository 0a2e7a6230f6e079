//! Tests that corruption in the bucket affects only the corrupt data.

use super::*;
use crate::{block::INDEX_FILE, index::HeaderPlan};
use object_store::path::Path as ObjectPath;

impl World {
    fn change(&self, path: &ObjectPath, change: impl Fn(&mut Vec<u8>)) {
        let bytes = block_on(async { self.bucket.get(path).await.unwrap().bytes().await });
        let mut bytes = bytes.unwrap().to_vec();
        change(&mut bytes);
        block_on(self.bucket.put(path, PutPayload::from(bytes))).unwrap();
    }

    fn remove(&self, path: &ObjectPath) {
        block_on(self.bucket.delete(path)).unwrap();
    }
}

/// Overwrites the entries of all series.
fn garble_entries(index: &mut [u8]) {
    let plan = HeaderPlan::read(index, index.len() as u64).unwrap();
    let entries = plan.before_series().end as usize..plan.behind_series().start as usize;
    index[entries].fill(0xA5);
}

#[test]
fn corrupt_block_does_not_affect_other_blocks() {
    type Corruption = fn(&World, Ulid);
    let cases: [(&str, bool, Corruption); 5] = [
        ("outside of its segment", false, |world, block| {
            world.change(&chunks_object(block, 0), |bytes| bytes.truncate(8));
        }),
        ("outside of its segment", false, |world, block| {
            world.remove(&chunks_object(block, 0));
        }),
        ("series", false, |world, block| {
            world.change(&block_object(block, INDEX_FILE), |bytes| garble_entries(bytes));
        }),
        ("not in the bucket any more", true, |world, block| {
            world.remove(&chunks_object(block, 0));
        }),
        ("not in the bucket any more", true, |world, block| {
            world.remove(&block_object(block, INDEX_FILE));
        }),
    ];
    for (message, is_known, corrupt) in cases {
        let world = World::new();
        let mine = [("tenant_id", "t")];
        world.upload(1, 0, &mine, &[up("x", &[1]), up("y", &[2])]);
        let damaged = world.upload(2, 2, &mine, &[up("x", &[2 * HOUR]), up("z", &[2 * HOUR])]);
        if is_known {
            world.sync();
        }
        corrupt(&world, damaged);
        if !is_known {
            assert_eq!(world.sync().blocks, 2, "{message}");
        }
        let (found, warnings) = world.read("t", vec![], TimeRange::ALL).unwrap();
        let times: Vec<_> = found.into_iter().flat_map(|(_, times)| times).collect();
        assert_eq!(times, [1, 2], "{message}");
        let is_expected = |warning: &String| warning.contains(message) && warning.contains(&damaged.to_string());
        assert!(!warnings.is_empty() && warnings.iter().all(is_expected), "{warnings:?}");
        let (found, warnings) = world.read("t", vec![], TimeRange::new(0, HOUR)).unwrap();
        assert_eq!((found.len(), warnings.len()), (2, 0), "{message}");
    }
}

#[test]
fn stray_files_in_the_chunks_directory_are_ignored() {
    let world = World::new();
    let (ulid, dir) = world.write(1, 0, &[("tenant_id", "t")], &[up("x", &[1])]);
    Disk.create(&dir.join("chunks/.DS_Store")).unwrap();
    Block::open(&Disk, &dir).unwrap();
    block_on(upload_block(&*world.bucket, &Disk, &dir, 0)).unwrap();
    let stray = block_object(ulid, "chunks/.DS_Store");
    block_on(world.bucket.put(&stray, PutPayload::from_static(b"x"))).unwrap();
    assert_eq!(world.sync().blocks, 1);
    assert_eq!(world.read("t", vec![], TimeRange::ALL).unwrap().0.len(), 1);
}
