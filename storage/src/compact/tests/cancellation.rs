//! Deletions that can be cancelled, and purges.

use super::{
    bucket::{Fault, faulty_bucket},
    world::{DAY, Data, HOUR, World},
};
use crate::{
    bucket::{
        Corrections, DELETIONS_DIR, Decision, DeletionRequest, DeletionState, cancel_deletion, delete_block,
        list_blocks, list_deletion_states, list_deletions, publish_meta, record_deletions, write_deletion,
    },
    gateway::{Gateway, GatewaySettings},
};
use futures::executor::block_on;
use model::{
    admin::Cancellation,
    env::{Clock as _, memory::MemoryFs},
    matcher::Matcher,
    select::SelectTenants as _,
    tenant::Tenant,
    time::TimeRange,
};
use object_store::ObjectStoreExt as _;
use prometheus_client::registry::Registry;
use std::{sync::atomic::Ordering, time::Duration};
use ulid::Ulid;

const DONE: Cancellation = Cancellation::Done(model::admin::Rest {
    undone: Vec::new(),
    warnings: Vec::new(),
});

fn tenant() -> Tenant {
    Tenant::new("t").unwrap()
}

/// Creates a fixture with two ring copies of each of two two-hour blocks, a delete delay of two days and no
/// downsampling.
fn world() -> World {
    let mut world = World::new();
    (world.settings.delete_delay, world.settings.downsample) = (Duration::from_secs(2 * 86_400), false);
    for (hour, node) in [(0, 0), (0, 1), (2, 0), (2, 1)] {
        world.upload_copy(hour, node);
    }
    world
}

fn gateway(world: &World) -> Gateway {
    let (env, settings) = (world.env(&MemoryFs::new()), GatewaySettings::new("/cache"));
    let gateway = Gateway::new(env, world.bucket.clone(), settings, &mut Registry::default());
    block_on(gateway.sync()).unwrap();
    gateway
}

fn request(world: &World, value: &str) -> DeletionRequest {
    let (now, selectors) = (world.clock.now(), [vec![Matcher::equal("m", value)]]);
    let id = Ulid::from_parts(now as u64, value.as_bytes()[0].into());
    DeletionRequest::new(id, &tenant(), &selectors, TimeRange::ALL).with_cancellation_until(now + 2 * DAY)
}

fn store(world: &World, request: DeletionRequest) -> DeletionRequest {
    assert_eq!(
        block_on(gateway(world).store_deletion(&request)).unwrap(),
        Default::default()
    );
    request
}

fn cancel(world: &World, request: &DeletionRequest) -> Cancellation {
    let gateway = gateway(world);
    let select = gateway.tenant(&tenant());
    let read = block_on(Corrections::read(&*select, request.matchers().unwrap(), TimeRange::ALL));
    let decision = Decision::cancel(world.clock.now(), read.unwrap().0);
    block_on(gateway.cancel_deletion(&tenant(), request.id(), &decision)).unwrap()
}

fn without(data: &Data, value: &str) -> Data {
    let mut left = data.clone();
    left.remove(&format!("{{m=\"{value}\"}}")).unwrap();
    left
}

#[test]
fn cancellable_deletion_allows_merges_and_cancelling_restores_all_samples() {
    let world = world();
    // This block has no series that the deletion matches, and must not hold up the merge.
    world.upload(2, "receive tenant_id=t replica=2", &["m=c"], 0..3, |_| 1.0);
    let all = world.query("t");
    let deletion = store(&world, request(&world, "a"));
    assert_eq!((world.compact().rewritten, world.blocks().len()), (0, 1));
    assert_eq!(world.query("t"), without(&all, "a"));
    let (other, decision) = (
        Tenant::new("other").unwrap(),
        Decision::cancel(0, Corrections::default()),
    );
    let foreign = block_on(cancel_deletion(&*world.bucket, &other, deletion.id(), &decision));
    assert_eq!(foreign.unwrap(), Cancellation::Unknown);
    let stored = block_on(list_deletions(&*world.bucket)).unwrap().remove(0);
    for _ in 0..2 {
        assert_eq!(cancel(&world, &deletion), DONE);
    }
    let path = format!("{DELETIONS_DIR}/{}.json", deletion.id()).into();
    assert!(block_on(world.bucket.head(&path)).is_err(), "earlier releases read it");
    // Write the request again, as restoring an older backup would.
    block_on(write_deletion(&*world.bucket, &stored)).unwrap();
    assert_eq!(world.query("t"), all);
    world.clock.set(30 * DAY);
    world.compact();
    assert_eq!(world.query("t"), all);
}

#[test]
fn deletion_covers_inputs_that_return_and_the_blocks_made_from_them() {
    for is_cancelled in [false, true] {
        let mut world = world();
        let (before, all) = (world.fork(), world.query("t"));
        let delay = std::mem::take(&mut world.settings.delete_delay);
        world.compact();
        world.settings.delete_delay = delay;
        let [merged] = &world.blocks()[..] else {
            panic!("not merged")
        };
        let deletion = store(&world, request(&world, "a"));
        // Copy back all inputs except the first source, which the request names.
        let mut inputs = block_on(list_blocks(&*before.bucket)).unwrap();
        inputs.remove(&merged.compaction.sources[0]).unwrap();
        block_on(delete_block(&*world.bucket, merged.ulid)).unwrap();
        for (id, listing) in inputs {
            (listing.files.keys()).for_each(|name| world.put(id, name, before.object(id, name)));
        }
        let names = |world: &World| Vec::from_iter(world.query_with_warnings("t").0.into_keys());
        let left = Vec::from_iter(without(&all, "a").into_keys());
        assert_eq!(names(&world), left);
        world.clock.set(21 * DAY);
        assert!(world.compact().compacted > 0);
        assert_eq!(names(&world), left);
        if is_cancelled {
            cancel(&world, &deletion);
        }
        world.clock.set(30 * DAY);
        assert_eq!(world.compact().rewritten, usize::from(!is_cancelled));
        assert_eq!(names(&world).len(), if is_cancelled { 2 } else { 1 });
    }
}

#[test]
fn deletion_becomes_final_after_the_compactors_delete_delay() {
    let mut world = world();
    let all = world.query("t");
    let deletion = store(&world, request(&world, "a"));
    world.compact();
    world.settings.delete_delay = Duration::from_secs(3600);
    world.clock.set(world.clock.now() + HOUR - 1);
    assert_eq!(world.compact().rewritten, 0);
    world.clock.set(world.clock.now() + 1);
    assert_eq!(world.compact().rewritten, 1);
    assert!(matches!(cancel(&world, &deletion), Cancellation::Refused(_)));
    assert_eq!((world.query("t"), world.sizes()), (without(&all, "a"), vec![(0, 24)]));
}

#[test]
fn sample_uploaded_after_a_deletion_survives_both_cancelling_and_finalizing() {
    let world = world();
    world.upload(0, "receive tenant_id=t replica=2", &["m=a x=1"], 20..21, |_| 7.0);
    let mut all = world.query("t");
    let deletion = store(&world, request(&world, "a"));
    world.upload(0, "receive tenant_id=t replica=0", &["m=a"], 20..21, |_| -1.0);
    world.compact();
    let corrected = world.query("t");
    assert_eq!(corrected["{m=\"a\"}"], [(20 * 60_000, -1.0)]);

    let kept = world.fork();
    kept.clock.set(30 * DAY);
    kept.compact();
    assert_eq!((kept.query("t"), kept.blocks().len()), (corrected, 1));

    assert_eq!(cancel(&world, &deletion), DONE);
    all.get_mut("{m=\"a\"}").unwrap()[2].1 = -1.0;
    assert_eq!(world.query("t"), all);
    world.clock.set(30 * DAY);
    world.compact();
    assert_eq!((world.query("t"), world.blocks().len()), (all, 1));
}

#[test]
fn interrupted_cancellation_ends_fully_cancelled_or_fully_applied() {
    let base = world();
    let all = base.query("t");
    let deletion = store(&base, request(&base, "a"));
    for fault in [Fault::Error, Fault::LostResponse] {
        for at in 0.. {
            let world = base.fork();
            let (bucket, now) = (faulty_bucket(&world.bucket, fault, at), world.clock.now());
            let decision = Decision::cancel(now, Corrections::default());
            let result = block_on(cancel_deletion(&*bucket, &tenant(), deletion.id(), &decision));
            let state = block_on(list_deletion_states(&*world.bucket)).unwrap()[0].state;
            assert!(
                result.is_err() || state == DeletionState::Cancelled,
                "{fault:?} at {at}"
            );
            world.clock.set(30 * DAY);
            world.compact();
            let expected = match state {
                DeletionState::Cancelled => all.clone(),
                _ => without(&all, "a"),
            };
            assert_eq!(world.query("t"), expected, "{fault:?} at {at}");
            if at >= bucket.injector.requests.load(Ordering::Relaxed) {
                break;
            }
        }
    }
}

#[test]
fn cancellation_is_refused_after_a_compactor_of_an_earlier_release_applied_the_deletion() {
    let world = world();
    let deletion = store(&world, request(&world, "a"));
    let mut meta = world.blocks().remove(0);
    record_deletions(&mut meta, &block_on(list_deletions(&*world.bucket)).unwrap());
    block_on(publish_meta(&*world.bucket, &meta)).unwrap();
    assert!(matches!(cancel(&world, &deletion), Cancellation::Refused(reason) if reason.contains("earlier release")));
}

#[test]
fn purge_ignores_delays_and_deletes_all_old_blocks() {
    let mut world = world();
    world.compact();
    world.upload_copy(2, 2);
    world.settings.consistency_delay = Duration::from_secs(1800);
    let (all, old) = (world.query("t"), block_on(list_blocks(&*world.bucket)).unwrap());
    let cancellable = store(&world, request(&world, "b"));
    store(&world, request(&world, "a").with_purge());
    world.compact();
    let listed = block_on(list_blocks(&*world.bucket)).unwrap();
    assert!(
        old.len() == 6 && old.keys().all(|id| !listed.contains_key(id)),
        "{listed:?}"
    );
    assert_eq!(cancel(&world, &cancellable), DONE);
    assert_eq!(world.query("t"), without(&all, "a"));

    // After a purge empties the bucket, a gateway must not mistake it for an unmounted directory.
    let reader = gateway(&world);
    world.clock.set(world.clock.now() + 1);
    store(&world, request(&world, "b").with_purge());
    world.compact();
    assert_eq!(block_on(list_blocks(&*world.bucket)).unwrap().len(), 0);
    assert_eq!(block_on(reader.sync()).unwrap().blocks, 0);
}

#[test]
fn extending_a_deletion_to_one_late_block_does_not_affect_other_late_blocks() {
    let world = world();
    let all = world.query("t");
    let deletion = store(&world, request(&world, "a"));
    let own = world.upload_copy(2, 2);
    for _ in 0..2 {
        block_on(gateway(&world).extend_deletion(&deletion, &[own].into())).unwrap();
        world.upload(4, "receive tenant_id=t replica=0", &["m=a"], 0..1, |_| 5.0);
    }
    assert_eq!(block_on(list_deletions(&*world.bucket)).unwrap().len(), 2);
    assert_eq!(world.query("t")["{m=\"a\"}"], [(4 * HOUR, 5.0)]);
    assert_eq!(block_on(gateway(&world).deletion_reports(&tenant())).unwrap().len(), 1);
    assert_eq!(cancel(&world, &deletion), DONE);
    assert_eq!(world.query("t")["{m=\"a\"}"].len(), all["{m=\"a\"}"].len() + 1);
}
