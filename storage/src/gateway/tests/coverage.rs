//! Tests that a read does not depend on the bucket when the local receiver holds the data for its time range.

use super::*;
use crate::bucket::list_blocks;
use object_store::local::LocalFileSystem;

const OWN: [(&str, &str); 1] = [("tenant_id", "t")];

/// Starts a gateway next to a simulated receiver that holds all its samples from `since` on and has the local blocks
/// `held`.
fn start(
    world: &World,
    bucket: Arc<dyn ObjectStore>,
    clock: &Arc<TestClock>,
    since: Timestamp,
    held: &[Ulid],
) -> World {
    let env = Env {
        clock: clock.clone(),
        rng: Arc::new(Inline),
        fs: Arc::new(Disk),
        spawn: Arc::new(Inline),
    };
    let settings = GatewaySettings::new(world.dir.path().join("cache"));
    let gateway = Gateway::new(env, bucket, settings, &mut Registry::default());
    let (labels, blocks) = (Labels::empty(), held.to_vec());
    let peers = vec!["peer".to_owned()];
    let local = LocalData {
        since,
        labels,
        blocks,
        peers,
        ..LocalData::default()
    };
    gateway.set_local_data(move |_, _| Some(local.clone()));
    gateway.expect_sync_every(Duration::from_secs(60));
    World {
        gateway,
        bucket: world.bucket.clone(),
        dir: tempfile::tempdir().unwrap(),
    }
}

/// A bucket that cannot be listed.
fn broken(world: &World) -> Arc<dyn ObjectStore> {
    let dir = world.dir.path().join("broken");
    Disk.create_dir(&dir).unwrap();
    let _ = std::os::unix::fs::symlink(&dir, dir.join("loop"));
    let bucket = LocalFileSystem::new_with_prefix(dir).unwrap();
    assert!(block_on(list_blocks(&bucket)).is_err());
    Arc::new(bucket)
}

/// Queries from `hour` on, and returns the number of series and whether the response has warnings.
fn read_from(world: &World, hour: f64) -> (usize, bool) {
    let range = TimeRange::new((hour * HOUR as f64) as i64, i64::MAX);
    let (series, warnings) = world.read("t", vec![], range).unwrap();
    (series.len(), !warnings.is_empty())
}

#[test]
fn header_of_an_upload_is_not_preloaded_while_another_member_keeps_the_block() {
    let world = World::new();
    world.upload(1, 0, &OWN, &[up("old", &[HOUR])]);
    // The test bucket dates objects by the real clock.
    let uploaded = block_on(list_blocks(&*world.bucket))
        .unwrap()
        .into_values()
        .next()
        .unwrap()
        .modified;
    let hour = uploaded / HOUR - 3;
    let recent = world.upload(3, hour, &[OWN[0], ("replica", "peer")], &[up("recent", &[hour * HOUR])]);
    world.upload(4, hour, &[OWN[0], ("replica", "itself")], &[up("own", &[hour * HOUR])]);
    let clock = TestClock::with(0, Sleep::Skip);
    let member = start(&world, world.bucket.clone(), &clock, 0, &[]);
    for (minutes, headers) in [(20, 1), (30, 2)] {
        clock.set(uploaded + minutes * 60_000);
        member.sync();
        let has_recent = world.dir.path().join("cache").join(recent.to_string()).exists();
        assert_eq!((world.cached_blocks(), has_recent), (headers, headers == 2));
    }
}

#[test]
fn overdue_bucket_sync_warns_only_queries_that_start_before_the_local_data() {
    let (world, clock) = (World::new(), TestClock::with(0, Sleep::Skip));
    world.upload(1, 0, &OWN, &[up("old", &[HOUR])]);
    world.upload(
        2,
        2,
        &[OWN[0], ("replica", "peer")],
        &[up("of another member", &[3 * HOUR])],
    );
    let held = world.upload(3, 2, &OWN, &[up("held", &[3 * HOUR])]);
    let node = start(&world, world.bucket.clone(), &clock, 2 * HOUR, &[held]);
    clock.set(5 * HOUR);
    node.sync();
    assert_eq!(read_from(&node, 0.0), (2, false));
    assert_eq!(read_from(&node, 2.0), (1, false));
    clock.advance(Duration::from_secs(600));
    assert_eq!(read_from(&node, 0.0), (2, true));
    assert_eq!(read_from(&node, 2.0), (0, false));
}

#[test]
fn a_block_of_a_receiver_outside_the_ring_is_still_read() {
    let (world, clock) = (World::new(), TestClock::with(0, Sleep::Skip));
    world.upload(1, 2, &[OWN[0], ("replica", "stranger")], &[up("x", &[3 * HOUR])]);
    let node = start(&world, world.bucket.clone(), &clock, 0, &[]);
    clock.set(4 * HOUR);
    node.sync();
    clock.advance(Duration::from_secs(600));
    assert_eq!(read_from(&node, 2.0), (1, false));
}

#[test]
fn emptied_bucket_causes_no_warning_for_times_held_locally() {
    let (world, clock) = (World::new(), TestClock::with(0, Sleep::Skip));
    let (old, held) = (
        world.upload(1, 0, &OWN, &[up("x", &[1])]),
        world.upload(2, 2, &OWN, &[up("x", &[3 * HOUR])]),
    );
    let node = start(&world, world.bucket.clone(), &clock, 2 * HOUR, &[held]);
    node.sync();
    assert_eq!(read_from(&node, 0.0), (1, false));
    for ulid in [old, held] {
        block_on(crate::bucket::delete_block(&*world.bucket, ulid)).unwrap();
    }
    node.sync();
    assert_eq!((read_from(&node, 0.0), read_from(&node, 2.0)), ((1, true), (0, false)));
}

#[test]
fn blocks_of_other_writers_are_read_and_a_stale_listing_warns_for_data_older_than_an_hour() {
    let (world, clock) = (World::new(), TestClock::with(0, Sleep::Skip));
    world.upload(1, 3, &[OWN[0], ("site", "other")], &[up("x", &[4 * HOUR + HOUR / 2])]);
    let node = start(&world, world.bucket.clone(), &clock, 0, &[]);
    clock.set(5 * HOUR);
    node.sync();
    clock.advance(Duration::from_secs(600));
    assert_eq!(read_from(&node, 4.4), (1, false));
    assert_eq!(read_from(&node, 3.9), (1, true));
}

#[test]
fn restart_with_an_unreachable_bucket_uses_the_saved_listing_to_decide_on_warnings() {
    let (world, clock) = (World::new(), TestClock::with(10 * HOUR, Sleep::Skip));
    let restart = || {
        let node = start(&world, broken(&world), &clock, i64::MIN, &[]);
        assert!(block_on(node.gateway.sync()).is_err());
        node
    };
    // Without a saved listing, queries for times before the first start get a warning, because an earlier disk may have
    // uploaded data for them.
    let fresh = restart();
    assert_eq!(
        (read_from(&fresh, 9.9), read_from(&fresh, 10.0)),
        ((0, true), (0, false))
    );
    start(&world, world.bucket.clone(), &clock, i64::MIN, &[]).sync();
    let listed = restart();
    assert_eq!(
        (read_from(&listed, 8.9), read_from(&listed, 9.0)),
        ((0, true), (0, false))
    );
    // A block known only from the block list that an earlier process saved is not served, so queries for its time range
    // get a warning.
    world.upload(1, 8, &OWN, &[up("x", &[9 * HOUR])]);
    let node = start(&world, world.bucket.clone(), &clock, i64::MIN, &[]);
    while node.sync().from_manifest {}
    let listed = restart();
    assert_eq!(
        (read_from(&listed, 9.9), read_from(&listed, 10.0)),
        ((0, true), (0, false))
    );
}
