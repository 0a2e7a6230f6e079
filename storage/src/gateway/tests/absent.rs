//! Tests with a bucket that is suddenly empty or unresponsive.

use super::*;
use crate::bucket::{
    delete_block,
    faulty::{FaultyBucket, Injector, Outcome, Request},
};
use model::env::testing::{Sleep, TestClock};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use tracing_mutex::parkinglot::Mutex;

/// Counts, delays and stalls the reads of a bucket.
#[derive(Debug, Default)]
pub(super) struct SlowReads {
    /// While set, new reads never complete.
    pub(super) hangs: AtomicBool,
    pub(super) requests: AtomicUsize,
    /// How many times each read yields before it proceeds.
    pub(super) latency: AtomicUsize,
}

pub(super) type SlowBucket = FaultyBucket<SlowReads>;

impl Injector for SlowReads {
    async fn before(&self, request: Request<'_>) -> Outcome {
        if let Request::Get(_) = request {
            self.requests.fetch_add(1, Ordering::Relaxed);
            if self.hangs.load(Ordering::Relaxed) {
                futures::future::pending::<()>().await;
            }
            for _ in 0..self.latency.load(Ordering::Relaxed) {
                tokio::task::yield_now().await;
            }
        }
        Outcome::Success
    }
}

/// A manually advanced clock whose sleeps return at once, and a queue of tasks that the test runs explicitly.
struct ManualEnv {
    clock: Arc<TestClock>,
    tasks: Mutex<Vec<BoxFuture<'static, ()>>>,
}

impl Spawn for ManualEnv {
    fn task(&self, _: &str, task: BoxFuture<'static, ()>) {
        self.tasks.lock().push(task);
    }

    fn blocking(&self, _: &str, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        Box::pin(async { work() })
    }

    fn thread(&self, _: &str, _: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        Err(io::Error::other("no threads here"))
    }
}

fn world() -> (World, Arc<SlowBucket>, Arc<ManualEnv>) {
    let (clock, tasks) = (TestClock::with(0, Sleep::Skip), Mutex::default());
    let (bucket, manual) = (
        SlowBucket::new(&Arc::default(), SlowReads::default()),
        Arc::new(ManualEnv { clock, tasks }),
    );
    let env = Env {
        clock: manual.clock.clone(),
        rng: Arc::new(Inline),
        fs: Arc::new(Disk),
        spawn: manual.clone(),
    };
    let dir = tempfile::tempdir().unwrap();
    let settings = GatewaySettings::new(dir.path().join("cache"));
    Disk.create_dir(&dir.path().join("local")).unwrap();
    let world = World {
        gateway: Gateway::new(env, bucket.clone(), settings, &mut Registry::default()),
        bucket: bucket.objects.clone(),
        dir,
    };
    (world, bucket, manual)
}

#[test]
fn unresponsive_bucket_fails_fast_until_the_probe_succeeds() {
    let (world, bucket, manual) = world();
    world.upload(1, 0, &[("tenant_id", "t")], &[up("x", &[1])]);
    world.sync();
    let read = || world.read("t", vec![], TimeRange::ALL);
    let requests = || bucket.injector.requests.load(Ordering::Relaxed);
    bucket.injector.hangs.store(true, Ordering::Relaxed);
    let message = read().unwrap_err().to_string();
    assert!(message.contains("does not respond"), "{message}");
    let before = requests();
    assert!(read().is_err());
    assert_eq!(requests(), before, "it was asked again");
    bucket.injector.hangs.store(false, Ordering::Relaxed);
    let mut tasks = std::mem::take(&mut *manual.tasks.lock());
    assert_eq!(tasks.len(), 1);
    block_on(tasks.remove(0));
    assert_eq!(read().unwrap().0.len(), 1);
}

#[test]
fn suddenly_empty_bucket_keeps_known_blocks_for_a_day() {
    let (world, _, manual) = world();
    let mine = [("tenant_id", "t")];
    let (ulid, dir) = world.write(1, 0, &mine, &[up("x", &[1])]);
    let fill = || block_on(upload_block(&*world.bucket, &Disk, &dir, 0)).unwrap();
    fill();
    world.sync();
    let read = |from: i64| world.read("t", vec![], TimeRange::new(from, i64::MAX)).unwrap();
    let right = read(0);
    let empty = || block_on(delete_block(&*world.bucket, ulid)).unwrap();
    empty();
    assert_eq!(world.sync().blocks, 1);
    let (found, warnings) = read(0);
    assert_eq!(found, right.0, "what was read before is at hand");
    assert!(warnings[0].contains("the bucket is empty"), "{warnings:?}");
    assert_eq!(read(3 * HOUR), (vec![], vec![]), "it had nothing of this time");
    // The block reappears and then disappears again.
    fill();
    world.sync();
    assert_eq!(read(0), right);
    empty();
    world.sync();
    manual.clock.set(24 * HOUR);
    assert_eq!(world.sync().blocks, 0);
    assert_eq!(read(0), (vec![], vec![]));
}
