//! The bucket's index, the manifest that it replaces, and the listing.

use super::*;
use crate::bucket::{
    MANIFEST_FILE, Manifest, ManifestBlock, delete_block, expect_blocks, list_blocks, read_meta,
    settle_expected_blocks, vanished_blocks,
};
use futures::TryStreamExt as _;
use object_store::{ObjectMeta, path::Path};

const OWN: [(&str, &str); 1] = [("tenant_id", "t")];

fn writing() -> World {
    World::with(|settings| settings.writes_manifest = true)
}

fn index(world: &World) -> Vec<ObjectMeta> {
    block_on(world.bucket.list(Some(&"narthex-index".into())).try_collect()).unwrap()
}

/// Returns the warnings of a gateway that knows only what the bucket says.
fn warnings(world: &World) -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    let mut settings = GatewaySettings::new(dir.path());
    settings.writes_manifest = true;
    let reader = gateway(world.bucket.clone(), settings);
    while block_on(reader.sync()).unwrap().from_manifest {}
    let warnings = (reader.shared.state()).warnings(&Tenant::new("t").unwrap(), TimeRange::ALL);
    warnings.into_iter().map(|warning| warning.text).collect()
}

fn vanished(world: &World) -> Vec<Ulid> {
    let blocks = block_on(vanished_blocks(&*world.bucket, world.gateway.shared.env.clock.now()));
    blocks.unwrap().iter().map(|meta| meta.ulid).collect()
}

#[test]
fn a_new_block_rewrites_one_shard_and_no_other_gateway_repeats_that() {
    let world = writing();
    world.upload(1, 0, &OWN, &[up("x", &[1])]);
    world.upload(2, 0, &[("tenant_id", "other")], &[up("x", &[1])]);
    world.upload(3, 1000, &OWN, &[up("x", &[1000 * HOUR])]);
    let other = world.restarted();
    world.sync();
    other.sync();
    let before = index(&world);
    world.upload(4, 1002, &OWN, &[up("x", &[1002 * HOUR])]);
    world.sync();
    let written = index(&world);
    let changed = written.iter().filter(|shard| !before.contains(shard));
    assert_eq!((written.len(), changed.count()), (2, 1));
    other.sync();
    world.sync();
    assert_eq!(index(&world), written);
}

#[test]
fn a_damaged_or_missing_shard_hides_no_block_and_no_loss_of_another_shard() {
    let world = writing();
    let lost = world.upload(1, 0, &OWN, &[up("x", &[1])]);
    world.sync();
    let kept = index(&world).remove(0).location;
    world.upload(2, 1000, &[("tenant_id", "other")], &[up("x", &[1000 * HOUR])]);
    world.sync();
    block_on(delete_block(&*world.bucket, lost)).unwrap();
    let shard = index(&world).into_iter().find(|shard| shard.location != kept).unwrap();
    for is_missing in [false, true] {
        match is_missing {
            false => drop(block_on(world.bucket.put(&shard.location, "damage".into())).unwrap()),
            true => block_on(world.bucket.delete(&shard.location)).unwrap(),
        }
        assert!(matches!(&warnings(&world)[..], [one] if one.contains("has vanished")));
        assert_eq!(block_on(world.bucket.head(&shard.location)).unwrap().size, shard.size);
    }
    assert_eq!(vanished(&world), [lost]);
}

#[test]
fn the_losses_in_an_old_manifest_move_to_the_index_and_the_manifest_stays() {
    let world = writing();
    let ids =
        [1, 2, 3].map(|number| world.upload(number, 2 * number as i64, &OWN, &[up("x", &[number as i64 * 2 * HOUR])]));
    let listed = block_on(list_blocks(&*world.bucket)).unwrap();
    let entry = |id: &Ulid| {
        let is_known_loss = *id == ids[0];
        Arc::new(ManifestBlock {
            modified: listed[id].modified,
            files: if is_known_loss {
                BTreeMap::new()
            } else {
                listed[id].files.clone()
            },
            meta: block_on(read_meta(&*world.bucket, *id)).unwrap().into(),
            deletion_time: is_known_loss.then_some(0),
        })
    };
    let manifest = Manifest {
        written: world.gateway.shared.env.clock.now(),
        blocks: ids.iter().map(entry).collect(),
    };
    block_on(
        world
            .bucket
            .put(&MANIFEST_FILE.into(), manifest.to_bytes().unwrap().into()),
    )
    .unwrap();
    (ids[..2].iter()).for_each(|id| block_on(delete_block(&*world.bucket, *id)).unwrap());
    assert_eq!(vanished(&world), ids[..2]);
    assert_eq!(warnings(&world).len(), 2);
    let path = Path::from(MANIFEST_FILE);
    assert!(block_on(world.bucket.head(&path)).is_ok());
    block_on(world.bucket.delete(&path)).unwrap();
    assert_eq!(warnings(&world).len(), 2);
}

#[test]
fn an_expected_block_warns_its_own_tenant_until_it_arrives() {
    let world = writing();
    let (id, dir) = world.write(1, 0, &OWN, &[up("x", &[1])]);
    let meta = BlockMeta::from_json(&Disk.read(&dir.join(META_FILE)).unwrap()).unwrap();
    world.sync();
    block_on(crate::bucket::record_removal(&*world.bucket, id, &[id])).unwrap();
    block_on(expect_blocks(&*world.bucket, &[&meta], 0)).unwrap();
    block_on(settle_expected_blocks(&*world.bucket, 0)).unwrap();
    world.sync();
    let count = |tenant, range| {
        (world
            .gateway
            .shared
            .state()
            .warnings(&Tenant::new(tenant).unwrap(), range))
        .len()
    };
    let later = TimeRange::new(3 * HOUR, 4 * HOUR);
    assert_eq!(
        [
            count("t", TimeRange::ALL),
            count("t", later),
            count("other", TimeRange::ALL)
        ],
        [1, 0, 0]
    );
    assert_eq!((warnings(&world).len(), vanished(&world)), (1, vec![id]));
    block_on(upload_block(&*world.bucket, &Disk, &dir, 0)).unwrap();
    world.sync();
    assert_eq!((count("t", TimeRange::ALL), index(&world).len()), (0, 1));
}

#[test]
fn a_listing_ends_early_only_after_the_last_block() {
    let world = World::new();
    world.upload(1, 0, &OWN, &[up("x", &[1])]);
    let put = |path: String| drop(block_on(world.bucket.put(&path.into(), "{}".into())).unwrap());
    for number in 0..1500 {
        put(format!("00-before/{number}"));
        put(format!("debug/metas/{number}"));
    }
    let late = Ulid::from_parts(1 << 41, 1);
    put(format!("{late}/index"));
    let listed = block_on(list_blocks(&*world.bucket)).unwrap();
    assert_eq!(Vec::from_iter(listed.into_keys()), [Ulid::from_parts(1, 1), late]);
}
