//! Old blocks with many sources, which gateways and the planner hold abridged.

use super::*;
use crate::{
    block::META_FILE,
    bucket::{block_object, delete_block, read_meta, vanished_blocks},
    gateway::{Gateway, GatewaySettings},
};
use futures::TryStreamExt as _;
use object_store::ObjectStoreExt as _;

/// Two days from a ring of three, at two resolutions, a year later. Also returns a copy from before the compaction.
fn aged() -> (World, World) {
    let world = World::new();
    (0..72).for_each(|number| _ = world.upload_copy(number / 3 * 2, number % 3));
    let uploads = world.fork();
    world.compact();
    world.clock.set(400 * DAY);
    world.compact();
    (world, uploads)
}

fn indexed(world: &World) -> Gateway {
    let mut settings = GatewaySettings::new("/cache");
    settings.writes_manifest = true;
    let (env, store) = (world.env(&MemoryFs::new()), world.bucket.clone());
    let gateway = Gateway::new(env, store, settings, &mut Registry::default());
    while block_on(gateway.sync()).unwrap().from_manifest {}
    gateway
}

fn assert_whole(world: &World) {
    for meta in world.blocks() {
        assert!(!meta.is_abridged() && meta.compaction.sources.len() >= 72, "{meta:?}");
    }
}

#[test]
fn work_on_abridged_blocks_keeps_all_their_sources() {
    let (mut world, _) = aged();
    let held = indexed(&world).blocks();
    assert!(held.len() > 1 && held.iter().all(|meta| meta.compaction.sources.len() < 8));
    assert_eq!(world.compact(), Report::default());
    world.delete("a", TimeRange::ALL);
    assert!(world.compact().rewritten > 0);
    assert_whole(&world);
    assert_eq!(world.query("t").len(), 1);

    world.compact();
    indexed(&world);
    world.settings.retention.default.raw = days(30);
    assert_eq!(world.compact().expired, 1);
    assert!(block_on(crate::bucket::removed_blocks(&*world.bucket)).unwrap().len() >= 72);
}

#[test]
fn an_input_that_returns_is_still_replaced_by_its_abridged_successor() {
    let (world, uploads) = aged();
    let (gateway, expected) = (indexed(&world), world.query("t"));
    let inputs = uploads.blocks();
    for meta in &inputs[30..40] {
        for name in ["chunks/000001", "index", META_FILE] {
            world.put(meta.ulid, name, uploads.object(meta.ulid, name));
        }
    }
    block_on(gateway.sync()).unwrap();
    let successor = gateway.blocks().into_iter().find(|meta| meta.is_abridged()).unwrap();
    assert!((inputs[30..40].iter()).all(|meta| successor.compaction.sources.contains(&meta.ulid)));
    assert_eq!((world.compact().compacted, world.query("t")), (0, expected));
    assert_whole(&world);
}

#[test]
fn the_index_restores_the_whole_metadata_of_an_abridged_block() {
    let (world, _) = aged();
    indexed(&world);
    let meta = world.blocks().into_iter().find(|meta| meta.resolution() == 0).unwrap();
    let damaged = world.fork();
    let lists = damaged.bucket.list(Some(&"narthex-index/sources".into()));
    for list in block_on(lists.try_collect::<Vec<_>>()).unwrap() {
        block_on(damaged.bucket.put(&list.location, "damage".into())).unwrap();
    }
    for bucket in [&*world.bucket, &*damaged.bucket] {
        block_on(bucket.delete(&block_object(meta.ulid, META_FILE))).unwrap();
        let listed = block_on(list_blocks(bucket)).unwrap();
        block_on(recover_metas(bucket, &[&listed[&meta.ulid]])).unwrap();
        assert_eq!(block_on(read_meta(bucket, meta.ulid)).unwrap(), meta);
    }

    block_on(delete_block(&*world.bucket, meta.ulid)).unwrap();
    assert_eq!(
        block_on(vanished_blocks(&*world.bucket, 400 * DAY)).unwrap(),
        [meta.into()]
    );
    assert_eq!(indexed(&world).unreadable_blocks().len(), 1);
}
