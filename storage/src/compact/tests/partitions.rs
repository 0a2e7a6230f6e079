//! Blocks that are divided into partitions.

use super::{
    bucket::{Fault, faulty_bucket, yield_once},
    *,
};
use crate::{
    block::{BlockMeta, Partition},
    bucket::faulty::{self, FaultyBucket, Injector, Request},
};
use futures::future::join_all;
use model::memory::Budget;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Three members' copies of two windows in eight partitions, each with the one series `m=INDEX`.
fn divided_world() -> World {
    let mut world = World::new();
    for (index, hour, node) in (0..48).map(|number| (number % 8, number / 8 % 2 * 2, number / 16)) {
        world.partition =
            Partition::all("t", ["__replica__", "replica"].map(str::to_owned).into()).with_prefix(3, index as u32);
        let (external, minutes) = (
            format!("receive tenant_id=t replica={node}"),
            (0..9).filter(|at| *at != node),
        );
        world.upload(hour, &external, &[&format!("m={index}")], minutes, |minute| {
            minute as f64
        });
    }
    world.partition = Partition::default();
    world
}

fn raw_blocks(world: &World) -> Vec<BlockMeta> {
    Vec::from_iter(world.blocks().into_iter().filter(|meta| meta.resolution() == 0))
}

#[test]
fn compactors_share_the_partitions_and_repeat_no_job() {
    for jobs_max in [1, 3] {
        let mut world = divided_world();
        world.settings.jobs_max = jobs_max;
        let before = world.query("t");
        let compactor = || world.compactor(faulty_bucket(&world.bucket, Fault::Error, usize::MAX), &MemoryFs::new());
        let mut compactors = [compactor(), compactor()];
        let passes = compactors.iter_mut().map(|compactor| compactor.run_once(&|_| {}));
        let mut reports = Vec::from_iter(block_on(join_all(passes)).into_iter().map(Result::unwrap));
        assert!(
            reports
                .iter()
                .all(|report| report.compacted >= 2 && report.is_success()),
            "{reports:?}"
        );
        reports.push(world.compact());
        let total = |of: fn(&Report) -> usize| reports.iter().map(of).sum::<usize>();
        assert_eq!(
            (total(|report| report.compacted), total(|report| report.downsampled)),
            (8, 16)
        );
        assert_eq!((world.query("t"), world.blocks().len()), (before, 24));
        assert!(
            world
                .blocks()
                .iter()
                .all(|meta| meta.thanos.as_ref().unwrap().labels.len() == 1)
        );
    }
}

/// Counts the leases of partitions that are held at the same time.
#[derive(Debug, Default)]
struct HeldLeases {
    now: AtomicUsize,
    most: AtomicUsize,
}

impl Injector for HeldLeases {
    async fn before(&self, request: Request<'_>) -> faulty::Outcome {
        let is_lease = |path: &str| path.contains("/leases/") && path.contains("-of-");
        match request {
            Request::Put(path, _) if is_lease(path.as_ref()) => {
                let now = self.now.fetch_add(1, Ordering::Relaxed) + 1;
                self.most.fetch_max(now, Ordering::Relaxed);
            }
            Request::Delete(path) if is_lease(path.as_ref()) => drop(self.now.fetch_sub(1, Ordering::Relaxed)),
            _ => {}
        }
        yield_once().await;
        faulty::Outcome::Success
    }
}

#[test]
fn jobs_run_together_only_if_disk_and_memory_suffice() {
    let listed = block_on(list_blocks(&*divided_world().bucket)).unwrap();
    let job_bytes = listed.values().flat_map(|block| block.files.values()).sum::<u64>() / 8;
    for (disk, memory, expected) in [
        (None, usize::MAX, 4),
        (Some(3 * job_bytes), usize::MAX, 1),
        (None, 128 << 20, 1),
    ] {
        let (mut world, fs) = (divided_world(), MemoryFs::new());
        (world.settings.jobs_max, world.settings.downsample) = (4, false);
        fs.set_capacity(disk);
        let bucket = FaultyBucket::new(&world.bucket, HeldLeases::default());
        let env = world.env(&fs).with_memory(Budget::new(memory));
        let registry = &mut Registry::default();
        let mut compactor = Compactor::new(env, bucket.clone(), world.settings.clone(), registry);
        let report = block_on(compactor.run_once(&|_| {})).unwrap();
        let most = bucket.injector.most.load(Ordering::Relaxed);
        assert_eq!((report.compacted, report.failed, most), (8, 0, expected));
    }
}

#[test]
fn deletion_rewrites_only_the_partition_that_has_the_series() {
    let world = divided_world();
    world.compact();
    let (before, mut expected) = (world.blocks(), world.query("t"));
    world.delete("5", TimeRange::new(0, HOUR - 1));
    expected.get_mut(r#"{m="5"}"#).unwrap().retain(|(at, _)| *at >= HOUR);
    world.compact();
    let mut new = world.blocks();
    new.retain(|meta| before.iter().all(|old| old.ulid != meta.ulid));
    assert_eq!(
        Vec::from_iter(new.iter().map(|meta| Partition::of(meta).to_string())),
        ["6-of-8"; 3]
    );
    assert_eq!(world.query("t"), expected);
}

#[test]
fn undivided_late_block_is_merged_with_all_partitions_before_downsampling() {
    let world = divided_world();
    world.compact();
    world.upload(0, "receive tenant_id=t replica=9", &["m=1", "m=6"], 8..12, |minute| {
        minute as f64
    });
    let before = world.query("t");
    world.compact();
    assert_eq!((world.query("t"), world.sizes()[0]), (before, (0, 8 * 18 + 6)));
    assert_eq!(world.blocks().len(), 3);
    assert!(world.blocks().iter().all(|meta| Partition::of(meta).is_all()));
}

#[test]
fn partitions_are_united_unless_each_can_merge_its_ha_replicas_alone() {
    for (label, blocks) in [("__replica__", 8), ("prometheus_replica", 1), ("replica", 1)] {
        let mut world = divided_world();
        world.settings.deduplication = Some(Deduplication {
            labels: vec![label.to_owned()],
            reduction: Reduction::Merge(|mut replicas| replicas.remove(0)),
        });
        world.compact();
        assert_eq!(raw_blocks(&world).len(), blocks, "{label}");
    }
}

#[test]
fn relabelled_block_loses_its_partition() {
    let world = divided_world();
    world.compact();
    let rewrite = Rewrite {
        relabel: Some(Arc::new(|_| model::label::Labels::new([("m", "0")]).ok())),
        ..Rewrite::default()
    };
    let outcome = block_on(editor(&world).rewrite(raw_blocks(&world)[3].ulid, &rewrite)).unwrap();
    assert!(matches!(outcome, Outcome::Written(meta) if Partition::of(&meta).is_all()));
}

#[test]
fn series_in_different_partitions_are_not_taken_for_ha_replicas() {
    for (second, series) in [(500.0, 2), (1.0, 1)] {
        let mut world = World::new();
        world.settings.deduplication = Some(Deduplication {
            labels: vec!["replica".to_owned()],
            reduction: Reduction::Merge(|mut replicas| replicas.remove(0)),
        });
        for (index, labels, value) in [(0, "m=lag replica=db1", 1.0), (1, "m=lag replica=db2", second)] {
            world.partition = Partition::all("t", Vec::new()).with_prefix(1, index);
            world.upload(0, "receive tenant_id=t replica=0", &[labels], 0..9, |_| value);
        }
        world.compact();
        assert_eq!(world.query("t").len(), series);
    }
}

#[test]
fn compactor_in_place_of_thanos_unites_the_partitions_of_each_copy() {
    let mut world = divided_world();
    world.settings.copy_labels = CopyLabels::AsThanos;
    world.compact();
    assert_eq!(raw_blocks(&world).len(), 3);
}

#[test]
fn cleanup_that_another_compactor_does_is_reported() {
    let mut world = divided_world();
    world.settings.delete_delay = days(1);
    world.compact();
    let other = block_on(Leases::open(
        world.bucket.clone(),
        world.clock.clone(),
        "other".to_owned(),
    ))
    .unwrap();
    let name = format!("cleanup-{}", raw_blocks(&world)[0].ulid);
    world.settings.delete_delay = Duration::ZERO;
    assert!(block_on(other.acquire(&name)).unwrap());
    let report = world.compact();
    assert_eq!((report.deleted, report.leased), (0, 1));
    block_on(other.release(&name, None));
    assert_eq!(world.compact().deleted, 48);
}
