//! Tests that a timestamp keeps its first value when only the bucket has it.

use crate::{losses::gateway, support::*};
use ingest::{Ingester, IngesterParts};
use model::{
    env::{Fs as _, memory::MemoryFs},
    label::Labels,
    push::{PushError, WriteBatch},
    time::Timestamp,
    verdict::{Reason, Verdict},
};
use object_store::{ObjectStore, local::LocalFileSystem, memory::InMemory};
use std::{sync::Arc, time::Duration};
use storage::disk::Disk;

const OLD: Timestamp = NOW - 7 * 24 * 3_600_000;
const CONFLICT: Verdict = Verdict::Rejected(Reason::DuplicateTimestamp);

/// A series whose label value has the special characters of a regular expression.
fn odd() -> Labels {
    series(2).with("series", "a|(b.\\\n")
}

/// Returns a node on a new disk, whose bucket has two series at [`OLD`].
async fn successor(bucket: impl ObjectStore) -> Arc<Ingester> {
    let mut world = World::in_memory(&MemoryFs::new());
    world.bucket = Arc::new(bucket);
    world.settings.out_of_order = world.settings.out_of_order.clone().with_backfill();
    world.settings.external_labels = vec![("region".into(), "eu".into())];
    let writer = world.open().await;
    push(
        &writer,
        &batch(&[(series(1), &[(OLD, 50.0)]), (odd(), &[(OLD, 500.0)])]),
    )
    .await;
    writer.cut_now().await.unwrap();
    writer.shutdown().await;
    world.next_process(&MemoryFs::new());
    let parts = IngesterParts {
        gateway: Some(gateway(&world).await),
        ..IngesterParts::default()
    };
    world.open_with(parts).await
}

async fn rejected(ingester: &Ingester, batch: &WriteBatch) -> Vec<(u32, Verdict)> {
    let exceptions = push(ingester, batch).await.exceptions.into_iter();
    let rejected = exceptions.filter(|exception| exception.verdict != Verdict::Duplicate);
    rejected
        .map(|exception| (exception.sample, exception.verdict))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn second_value_for_a_timestamp_in_the_bucket_is_rejected_and_its_neighbours_are_stored() {
    // A tenant's first samples are appended in order, and later old ones are backfill.
    for has_current_samples in [false, true] {
        let ingester = successor(InMemory::new()).await;
        if has_current_samples {
            push(&ingester, &batch(&[(series(1), &[(NOW, 1.0)])])).await;
        }
        let second = [(OLD, 5.0), (OLD + 1, 6.0)];
        let second = batch(&[
            (series(1), &second),
            (odd(), &[(OLD, 5000.0)]),
            (series(3), &[(OLD, 7.0)]),
        ]);
        for _ in 0..2 {
            assert_eq!(rejected(&ingester, &second).await, [(0, CONFLICT), (2, CONFLICT)]);
        }
        let stored = content_in(&ingester, "default-tenant", model::time::TimeRange::new(OLD, OLD + 1)).await;
        assert_eq!(
            stored,
            expected(&[(series(1), &[(OLD + 1, 6.0)]), (series(3), &[(OLD, 7.0)])])
        );
    }
}

#[tokio::test(start_paused = true)]
async fn identical_repeat_and_other_series_and_tenants_are_accepted() {
    let ingester = successor(InMemory::new()).await;
    for batch in [
        batch(&[(series(1), &[(OLD, 50.0)]), (odd(), &[(OLD, 500.0)])]),
        batch(&[(series(1).with("more", "x"), &[(OLD, 5.0)])]),
        batch(&[(series(1).without(|name| name == "job"), &[(OLD, 5.0)])]),
        batch_of("other", &[(series(1), &[(OLD, 5.0)])]),
    ] {
        assert_eq!(rejected(&ingester, &batch).await, []);
    }
}

#[tokio::test(start_paused = true)]
async fn write_that_cannot_be_compared_is_retried_and_other_times_do_not_need_the_bucket() {
    let dir = tempfile::tempdir().unwrap();
    let (bucket, away) = (dir.path().join("bucket"), dir.path().join("away"));
    Disk.create_dir(&bucket).unwrap();
    let ingester = successor(LocalFileSystem::new_with_prefix(&bucket).unwrap()).await;
    // A file in place of the directory makes every request fail.
    Disk.rename(&bucket, &away).unwrap();
    drop(Disk.create(&bucket).unwrap());
    let second = batch(&[(series(1), &[(OLD, 5.0)])]);
    let refused = try_push(&ingester, &second).await;
    assert!(matches!(refused, Err(PushError::Unavailable { .. })), "{refused:?}");
    let others = batch(&[(series(1), &[(NOW - 5 * 3_600_000, 1.0), (NOW, 1.0)])]);
    assert_eq!(rejected(&ingester, &others).await, []);
    let live = batch(&[(series(1), &[(NOW, 1.0)]), (series(9), &[(OLD, 1.0)])]);
    assert_eq!(rejected(&ingester, &live).await, []);
    Disk.remove_file(&bucket).unwrap();
    Disk.rename(&away, &bucket).unwrap();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(rejected(&ingester, &second).await, [(0, CONFLICT)]);
}
