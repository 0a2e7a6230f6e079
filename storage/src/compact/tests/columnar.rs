//! Writing, converting and sharing columnar blocks.

use super::{
    bucket::{Fault, faulty_bucket},
    editor,
    world::{HOUR, World},
};
use crate::{
    block::{
        BlockFormat::{self, Columnar, Thanos},
        BlockMeta,
    },
    compact::{Outcome, Repair, Report, Rewrite},
    downsample::gaps_of,
};
use futures::{FutureExt as _, TryStreamExt as _, executor::block_on};
use model::{env::memory::MemoryFs, matcher::Matcher, time::TimeRange};
use object_store::{ObjectMeta, ObjectStore as _, ObjectStoreExt as _};
use std::time::Duration;

fn formats(world: &World) -> Vec<(i64, BlockFormat)> {
    let mut formats = Vec::from_iter(world.blocks().iter().map(|meta| (meta.min_time / HOUR, meta.format())));
    formats.sort_by_key(|(hour, _)| *hour);
    formats
}

fn objects(world: &World, prefix: &str) -> Vec<ObjectMeta> {
    block_on(world.bucket.list(Some(&prefix.into())).try_collect()).unwrap()
}

/// Two blocks with partly different series, which merge into a columnar block with a shard for each series.
fn sharded_world() -> World {
    let mut world = World::new();
    (
        world.settings.block_format,
        world.settings.shard_series,
        world.settings.downsample,
    ) = (Some(Columnar), 1, false);
    world.upload(
        0,
        "receive tenant_id=t",
        &["m=b", "m=c", "m=d", "m=f", "m=g", "m=h"],
        0..9,
        |minute| minute as f64,
    );
    world.upload(2, "receive tenant_id=t", &["m=a", "m=d", "m=e", "m=z"], 0..9, |_| 0.1);
    world
}

#[test]
fn finished_ranges_are_converted_at_every_resolution_without_downsampling_again() {
    let mut world = World::new();
    world.upload_copy(0, 0);
    world.upload_copy(480, 0);
    world.clock.set(483 * HOUR);
    world.compact();
    let before = (world.query("t"), world.sizes());
    world.settings.block_format = Some(Columnar);
    let report = world.compact();
    assert_eq!((report.converted, report.downsampled, report.deleted), (3, 0, 3));
    assert_eq!(
        formats(&world),
        [(0, Columnar), (0, Columnar), (0, Columnar), (480, Thanos)]
    );
    assert_eq!((world.query("t"), world.sizes()), before);
    assert_eq!(world.compact(), Report::default());
}

#[test]
fn conversion_there_and_back_restores_the_chunks_and_keeps_pending_deletions() {
    let mut world = World::new();
    world.settings.delete_delay = Duration::from_secs(3600);
    let original = world.upload_copy(0, 0);
    world.delete("b", TimeRange::new(HOUR, 2 * HOUR));
    let before = world.query("t");
    for format in [Columnar, Thanos] {
        let ulid = world.blocks()[0].ulid;
        assert!(block_on(editor(&world).convert(ulid, format, true)).unwrap() > 0);
        assert_eq!(world.blocks()[0].ulid, ulid);
        block_on(editor(&world).convert(ulid, format, false)).unwrap();
        assert_eq!((formats(&world), world.query("t")), (vec![(0, format)], before.clone()));
    }
    for name in ["index", "chunks/000001"] {
        assert_eq!(world.object(world.blocks()[0].ulid, name), world.object(original, name));
    }
    assert_eq!(world.compact().restored, 0);
    assert_eq!(world.query("t"), before);
}

#[test]
fn conversion_keeps_the_gaps_that_only_the_parents_show() {
    let mut world = World::new();
    world.settings.downsample = false;
    world.upload_copy(0, 0);
    world.upload_copy(4, 0);
    world.compact();
    let mut meta = world.blocks().remove(0);
    meta.unknown.clear();
    world.put(meta.ulid, "meta.json", meta.to_json());
    block_on(editor(&world).convert(meta.ulid, Columnar, false)).unwrap();
    assert_eq!(gaps_of(&world.blocks()[0]), [TimeRange::new(2 * HOUR, 4 * HOUR - 1)]);
}

#[test]
fn converting_a_superseded_block_does_not_undo_its_rewrite() {
    let world = World::new();
    let original = world.upload_copy(0, 0);
    let rewrite = Rewrite {
        deletions: vec![(vec![Matcher::equal("m", "a")], TimeRange::ALL)],
        ..Rewrite::default()
    };
    block_on(editor(&world).rewrite(original, &rewrite)).unwrap();
    block_on(editor(&world).restore(original)).unwrap();
    for format in [Columnar, Thanos] {
        let editor = editor(&world);
        for block in editor.conversions(format).unwrap() {
            block_on(editor.convert(block.ulid, format, false)).unwrap();
        }
        assert_eq!((formats(&world), world.query("t").len()), (vec![(0, format)], 1));
    }
}

#[test]
fn deletion_and_late_data_apply_across_shards() {
    let world = sharded_world();
    world.compact();
    world.delete("g", TimeRange::ALL);
    world.delete("d", TimeRange::new(60_000, 2 * HOUR));
    world.upload(0, "receive tenant_id=t", &["m=h"], 5..20, |minute| minute as f64);
    let before = world.query("t");
    assert_eq!(
        (before.len(), before[r#"{m="d"}"#].len(), before[r#"{m="h"}"#].len()),
        (8, 9, 20)
    );
    world.compact();
    assert_eq!((world.query("t"), world.blocks()[0].shards().len()), (before, 8));
}

#[test]
fn repair_keeps_the_shards_that_are_intact() {
    let world = sharded_world();
    world.compact();
    let (ulid, mut expected) = (world.blocks()[0].ulid, world.query("t"));
    for name in ["series/000001", "columns/000002"] {
        let mut bytes = world.object(ulid, name);
        // This is more than parity corrects.
        bytes[1..9].fill(0xee);
        world.put(ulid, name, bytes);
        expected.pop_first();
    }
    let (mut found, warnings) = world.query_with_warnings("t");
    assert_eq!(found.remove(r#"{m="b"}"#), Some(Vec::new()));
    assert_eq!((&found, warnings.len()), (&expected, 2), "{warnings:?}");
    let repair = block_on(editor(&world).repair(ulid)).unwrap();
    assert!(matches!(repair, Repair::Salvaged(Outcome::Written(meta)) if meta.shards().len() == 7));
    let (found, warnings) = world.query_with_warnings("t");
    assert_eq!(found, expected);
    assert!(warnings.len() == 1 && warnings[0].contains("were lost"), "{warnings:?}");
}

#[test]
fn no_flipped_bit_changes_what_meta_json_says() {
    let world = sharded_world();
    world.compact();
    let meta = world.blocks().remove(0);
    let intact = world.object(meta.ulid, "meta.json");
    for bit in 0..8 * intact.len() {
        let mut bytes = intact.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(BlockMeta::from_json(&bytes).as_ref(), Ok(&meta), "bit {bit}");
    }
}

#[test]
fn second_compactor_stages_portions_of_a_large_job_and_damaged_ones_are_built_again() {
    let written = [false, true].map(|is_damaged| {
        let (world, fs) = (sharded_world(), MemoryFs::new());
        let before = world.query("t");
        let mut holder = world.compactor(faulty_bucket(&world.bucket, Fault::Error, usize::MAX), &fs);
        let mut pass = Box::pin(holder.run_once(&|_| {}));
        while objects(&world, "narthex-compactor/portions").is_empty() {
            assert!((&mut pass).now_or_never().is_none());
        }
        assert_eq!(world.compact().leased, 1);
        let mut staged = objects(&world, "narthex-compactor/portions");
        staged.retain(|object| object.location.as_ref().contains("/columns/"));
        assert_eq!(staged.len(), 6);
        if is_damaged {
            block_on(
                world
                    .bucket
                    .put(&staged[0].location, vec![0; staged[0].size as usize].into()),
            )
            .unwrap();
        }
        let report = block_on(pass).unwrap();
        assert_eq!((report.compacted, report.failed, report.quarantined), (1, 0, 0));
        assert_eq!((world.query("t"), world.sizes()), (before, vec![(0, 90)]));
        assert_eq!(objects(&world, "narthex-compactor/portions"), []);
        fs.steps()
    });
    assert!(written[0] < written[1], "the holder must use the intact portions");
}
