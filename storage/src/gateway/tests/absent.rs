//! A bucket that is gone, or does not answer.

use super::*;
use crate::bucket::delete_block;
use futures::stream::BoxStream;
use model::env::testing::{Sleep, TestClock};
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, PutMultipartOptions, PutOptions,
    PutResult, Result, path::Path as ObjectPath,
};
use parking_lot::Mutex;
use std::{
    fmt,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
};

/// A bucket that may stop to answer.
#[derive(Debug, Default)]
pub(super) struct Moody {
    pub(super) inner: Arc<InMemory>,
    pub(super) is_silent: AtomicBool,
    pub(super) asked: AtomicUsize,
    /// Each request yields so often before it is answered.
    pub(super) latency: AtomicUsize,
}

impl fmt::Display for Moody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("moody")
    }
}

#[async_trait::async_trait]
impl ObjectStore for Moody {
    async fn put_opts(&self, path: &ObjectPath, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.inner.put_opts(path, payload, options).await
    }

    async fn put_multipart_opts(
        &self,
        path: &ObjectPath,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.inner.put_multipart_opts(path, options).await
    }

    async fn get_opts(&self, path: &ObjectPath, options: GetOptions) -> Result<GetResult> {
        self.asked.fetch_add(1, Ordering::Relaxed);
        if self.is_silent.load(Ordering::Relaxed) {
            futures::future::pending::<()>().await;
        }
        for _ in 0..self.latency.load(Ordering::Relaxed) {
            tokio::task::yield_now().await;
        }
        self.inner.get_opts(path, options).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<ObjectPath>>) -> BoxStream<'static, Result<ObjectPath>> {
        self.inner.delete_stream(paths)
    }

    fn list(&self, prefix: Option<&ObjectPath>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.inner.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&ObjectPath>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &ObjectPath, to: &ObjectPath, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await
    }
}

/// A clock that is put forward, on which sleeping takes no time, and tasks that wait until they are run.
struct Hand {
    clock: Arc<TestClock>,
    tasks: Mutex<Vec<BoxFuture<'static, ()>>>,
}

impl Spawn for Hand {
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

fn world() -> (World, Arc<Moody>, Arc<Hand>) {
    let (clock, tasks) = (TestClock::with(0, Sleep::Skip), Mutex::default());
    let (bucket, hand) = (Arc::new(Moody::default()), Arc::new(Hand { clock, tasks }));
    let env = Env {
        clock: hand.clock.clone(),
        rng: Arc::new(Still),
        fs: Arc::new(Disk),
        spawn: hand.clone(),
    };
    let dir = tempfile::tempdir().unwrap();
    let settings = GatewaySettings::new(dir.path().join("cache"));
    Disk.create_dir(&dir.path().join("local")).unwrap();
    let world = World {
        gateway: Gateway::new(env, bucket.clone(), settings, &mut Registry::default()),
        bucket: bucket.inner.clone(),
        dir,
    };
    (world, bucket, hand)
}

#[test]
fn a_bucket_that_does_not_answer_is_waited_for_once() {
    let (world, bucket, hand) = world();
    world.upload(1, 0, &[("tenant_id", "t")], &[up("x", &[1])]);
    world.sync();
    let read = || world.read("t", vec![], TimeRange::ALL);
    let asked = || bucket.asked.load(Ordering::Relaxed);
    bucket.is_silent.store(true, Ordering::Relaxed);
    let told = read().unwrap_err().to_string();
    assert!(told.contains("does not respond"), "{told}");
    let before = asked();
    assert!(read().is_err());
    assert_eq!(asked(), before, "it was asked again");
    bucket.is_silent.store(false, Ordering::Relaxed);
    let mut tasks = std::mem::take(&mut *hand.tasks.lock());
    assert_eq!(tasks.len(), 1);
    block_on(tasks.remove(0));
    assert_eq!(read().unwrap().0.len(), 1);
}

#[test]
fn a_bucket_that_is_empty_all_at_once_is_doubted_for_a_day() {
    let (world, _, hand) = world();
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
    // It comes back, and goes again.
    fill();
    world.sync();
    assert_eq!(read(0), right);
    empty();
    world.sync();
    hand.clock.set(24 * HOUR);
    assert_eq!(world.sync().blocks, 0);
    assert_eq!(read(0), (vec![], vec![]));
}
