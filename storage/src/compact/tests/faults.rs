//! Injects a fault at every step of a pass, and checks that query results are unchanged and that a later pass completes
//! the work.

use super::{
    bucket::{Fault, faulty_bucket},
    world::{DAY, Data, HOUR, World},
};
use crate::{block::BlockFormat, bucket::missing_blocks, compact::lease::LEASE_TTL_MS};
use futures::{FutureExt as _, executor::block_on};
use model::{
    env::{Clock as _, memory::MemoryFs},
    time::TimeRange,
};
use std::{collections::BTreeSet, sync::atomic::Ordering, time::Duration};
use ulid::Ulid;

/// The resolution in minutes and the sample count of each block once the scenario is fully compacted.
const FINAL_SIZES: [(i64, u64); 4] = [(0, 11), (0, 19), (5, 19), (60, 4)];

/// A bucket that needs every kind of compactor work: merging, downsampling, a deletion and expiry.
struct Scenario {
    world: World,
    uploads: BTreeSet<Ulid>,
    data: Data,
}

impl Scenario {
    fn new() -> Self {
        let mut world = World::new();
        let short = world.settings.retention.tenants.entry("short".to_owned()).or_default();
        [short.raw, short.five_minutes, short.one_hour] = [Duration::from_secs(3600); 3];
        world.upload_copy(0, 0);
        world.upload_copy(0, 1);
        world.upload_copy(478, 0);
        world.delete("b", TimeRange::new(HOUR, 20 * DAY));
        // Written after the deletion, so it survives.
        world.upload(0, "receive tenant_id=t replica=0", &["m=b"], [90].into_iter(), |_| -1.0);
        world.upload(0, "receive tenant_id=short", &["m=a"], 0..1, |_| 1.0);
        world.clock.set(20 * DAY - HOUR);
        let (data, finished) = (world.query("t"), world.fork());
        assert_eq!(data[r#"{m="b"}"#].len(), 7);
        finished.compact();
        assert_eq!(finished.sizes(), FINAL_SIZES);
        Self {
            uploads: world.blocks().iter().map(|meta| meta.ulid).collect(),
            world,
            data,
        }
    }

    /// Like [`Self::new`], in the columnar format. With `converts`, only the conversion is left to do.
    fn columnar(converts: bool) -> Self {
        let mut scenario = Self::new();
        if converts {
            scenario.world.compact();
        }
        (
            scenario.world.settings.block_format,
            scenario.world.settings.shard_series,
        ) = (Some(BlockFormat::Columnar), 1);
        scenario
    }

    fn at_every_disk_step(&self) {
        for step in 0..self.steps().1 {
            let (world, fs) = (self.world.fork(), MemoryFs::new());
            fs.stop_at(step);
            let _ = block_on(world.compactor(world.bucket.clone(), &fs).run_once(&|_| {}));
            self.check_recovery(&world, &fs.power_loss(step), &format!("disk step {step}"));
        }
    }

    /// The number of bucket requests and of file operations in a pass without faults.
    fn steps(&self) -> (usize, u64) {
        let (world, fs) = (self.world.fork(), MemoryFs::new());
        let bucket = faulty_bucket(&world.bucket, Fault::Error, usize::MAX);
        block_on(world.compactor(bucket.clone(), &fs).run_once(&|_| {})).unwrap();
        (bucket.injector.requests.load(Ordering::Relaxed), fs.steps())
    }

    fn check_recovery(&self, world: &World, fs: &MemoryFs, case: &str) {
        assert_eq!(world.query("t"), self.data, "{case}");
        world.clock.set(world.clock.now() + LEASE_TTL_MS);
        let report = block_on(world.compactor(world.bucket.clone(), fs).run_once(&|_| {})).unwrap();
        assert_eq!((report.failed, report.quarantined, report.leased), (0, 0, 0), "{case}");
        assert_eq!(world.query("t"), self.data, "{case}");
        assert_eq!(world.sizes(), FINAL_SIZES, "{case}");
        let missing = block_on(missing_blocks(&*world.bucket, &self.uploads)).unwrap();
        assert!(missing.is_empty(), "{case}: an ingester would upload {missing:?} again");
    }

    fn at_every_request(&self, fault: Fault) {
        for at in 0..self.steps().0 {
            let (world, fs) = (self.world.fork(), MemoryFs::new());
            let mut compactor = world.compactor(faulty_bucket(&world.bucket, fault, at), &fs);
            let mut pass = Box::pin(compactor.run_once(&|_| {}));
            (0..10_000).find_map(|_| (&mut pass).now_or_never());
            let survivor = fs.power_loss(at as u64);
            drop(pass);
            self.check_recovery(&world, &survivor, &format!("{fault:?} at request {at}"));
        }
    }
}

#[test]
fn compactor_killed_at_any_bucket_request_loses_no_data() {
    Scenario::new().at_every_request(Fault::Hang);
}

#[test]
fn failure_of_any_bucket_request_during_compaction_loses_no_data() {
    Scenario::new().at_every_request(Fault::Error);
}

#[test]
fn lost_response_to_any_bucket_request_during_compaction_loses_no_data() {
    Scenario::new().at_every_request(Fault::LostResponse);
}

#[test]
fn a_corrupted_upload_never_becomes_visible() {
    Scenario::new().at_every_request(Fault::Corruption);
}

#[test]
fn disk_failure_at_any_step_of_compaction_loses_no_data() {
    Scenario::new().at_every_disk_step();
}

#[test]
fn no_fault_while_writing_or_converting_to_columnar_blocks_loses_data() {
    for scenario in [false, true].map(Scenario::columnar) {
        scenario.at_every_disk_step();
        for fault in [Fault::Hang, Fault::Error, Fault::LostResponse, Fault::Corruption] {
            scenario.at_every_request(fault);
        }
    }
}

#[test]
fn retention_is_applied_even_on_a_full_disk() {
    let scenario = Scenario::new();
    for capacity in (0..6000).step_by(400) {
        let (world, fs) = (scenario.world.fork(), MemoryFs::new());
        fs.set_capacity(Some(capacity));
        let report = block_on(world.compactor(world.bucket.clone(), &fs).run_once(&|_| {})).unwrap();
        assert_eq!((report.expired, report.quarantined), (1, 0));
        assert!(capacity > 0 || report.failed > 0);
        fs.set_capacity(None);
        scenario.check_recovery(&world, &fs, &format!("{capacity} bytes of disk"));
    }
}

/// The first compactor stalls after some requests, and its lease expires. It then resumes, either after a second
/// compactor has finished or concurrently with it.
#[test]
fn compactor_that_resumes_after_its_lease_expired_loses_no_data() {
    let scenario = Scenario::new();
    for stall in 0..scenario.steps().0 {
        let (world, fs) = (scenario.world.fork(), MemoryFs::new());
        let buckets = [(); 2].map(|()| faulty_bucket(&world.bucket, Fault::Error, usize::MAX));
        let mut first = world.compactor(buckets[0].clone(), &fs);
        let mut second = world.compactor(buckets[1].clone(), &MemoryFs::new());
        let mut stalled = Box::pin(first.run_once(&|_| {}).map(Result::unwrap).shared());
        while buckets[0].injector.requests.load(Ordering::Relaxed) < stall && (&mut stalled).now_or_never().is_none() {}
        world.clock.set(world.clock.now() + LEASE_TTL_MS);
        let mut other = Box::pin(second.run_once(&|_| {}).map(Result::unwrap).shared());
        if stall % 2 == 0 {
            block_on((*other).clone());
        }
        block_on(futures::future::join(&mut other, (*stalled).clone()));
        drop(stalled);
        scenario.check_recovery(&world, &fs, &format!("stall at request {stall}"));
    }
}
