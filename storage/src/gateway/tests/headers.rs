//! Tests that index headers are loaded on demand and stay within their disk limit.

use super::{
    absent::{SlowBucket, SlowReads},
    *,
};
use futures::FutureExt as _;
use model::{env::memory::MemoryFs, memory::Budget, select::SeriesSet};
use std::{path::Path, sync::atomic::Ordering::Relaxed};

const WEEK_HOURS: i64 = 7 * 24;
const BLOCKS: i64 = 6;

/// Blocks that are a week apart and have headers of one size, and a gateway whose disk is in memory.
struct Weeks {
    world: World,
    bucket: Arc<SlowBucket>,
    fs: Arc<MemoryFs>,
    /// The size of a header.
    bytes: u64,
}

fn weeks(weeks: std::ops::RangeInclusive<i64>) -> TimeRange {
    TimeRange::new(
        weeks.start() * WEEK_HOURS * HOUR,
        weeks.end() * WEEK_HOURS * HOUR + HOUR,
    )
}

impl Weeks {
    /// Creates a fixture whose disk cache has room for `headers` headers.
    fn new(headers: u64) -> Self {
        let world = World::new();
        for week in 0..BLOCKS {
            let series = (0..50).map(|job| up(&format!("j{job}"), &[weeks(week..=week).min + 1]));
            let hour = week * WEEK_HOURS;
            world.upload(week as u128, hour, &[("tenant_id", "t")], &Vec::from_iter(series));
        }
        let bucket = SlowBucket::new(&world.bucket, SlowReads::default());
        let mut this = Self {
            world,
            bucket,
            fs: Arc::new(MemoryFs::new()),
            bytes: 1 << 20,
        };
        this.restart(1, usize::MAX);
        this.bytes = this.metrics().header_disk.get() as u64;
        this.fs = Arc::new(MemoryFs::new());
        this.restart(headers, usize::MAX);
        this
    }

    fn restart(&mut self, headers: u64, memory: usize) {
        let env = Env {
            clock: TestClock::with(1_700_000_000_000, Sleep::Forever),
            rng: Arc::new(Inline),
            fs: self.fs.clone(),
            spawn: Arc::new(Inline),
        };
        let (env, settings) = (env.with_memory(Budget::new(memory)), GatewaySettings::new("/cache"));
        let gateway = Gateway::new(env, self.bucket.clone(), settings, &mut Registry::default());
        self.world.gateway = gateway.with_header_disk_bytes(headers * self.bytes);
        assert_eq!(self.world.sync().blocks, BLOCKS as usize);
    }

    fn metrics(&self) -> &GatewayMetrics {
        &self.world.gateway.shared.metrics
    }

    /// Returns the weeks whose headers are on disk, and asserts that their total size matches the metric.
    fn on_disk(&self) -> Vec<u128> {
        let (dirs, mut found, mut bytes) = (self.fs.list(Path::new("/cache")), Vec::new(), 0);
        for dir in dirs.unwrap_or_default() {
            if let Ok(ulid) = Ulid::from_string(&dir.name) {
                let files = self.fs.list(&Path::new("/cache").join(dir.name)).unwrap();
                bytes += files.iter().map(|file| file.size).sum::<u64>();
                found.push(ulid.random());
            }
        }
        assert_eq!(self.metrics().header_disk.get() as u64, bytes);
        found
    }

    fn read(&self, range: std::ops::RangeInclusive<i64>) {
        let (found, warnings) = self.world.read("t", vec![], weeks(range.clone())).unwrap();
        assert_eq!((found.len(), found[0].1.len(), warnings), (50, range.count(), vec![]));
    }

    fn select(&self, week: i64) -> BoxFuture<'static, Box<dyn SeriesSet>> {
        let select = self.world.gateway.tenant(&Tenant::new("t").unwrap());
        let request = SelectRequest::new(vec![], weeks(week..=week));
        Box::pin(async move { select.select(request).await.unwrap() })
    }
}

#[test]
fn only_headers_of_newest_and_queried_blocks_are_loaded() {
    let world = Weeks::new(100);
    assert_eq!(world.on_disk(), [5]);
    world.read(1..=2);
    world.world.sync();
    world.read(1..=2);
    assert_eq!(world.on_disk(), [1, 2, 5]);
    assert_eq!(world.metrics().index_downloads.get(), 3);

    // Concurrent queries share a download.
    world.bucket.injector.latency.store(3, Relaxed);
    block_on(futures::future::join(world.select(0), world.select(0)));
    assert_eq!(world.metrics().index_downloads.get(), 4);

    // The next sync downloads the header that a canceled query started to load.
    assert!(world.select(3).now_or_never().is_none());
    assert_eq!(world.on_disk(), [0, 1, 2, 5]);
    world.world.sync();
    assert_eq!(world.on_disk(), [0, 1, 2, 3, 5]);
}

#[test]
fn least_recently_used_headers_are_evicted_unless_in_use() {
    let mut world = Weeks::new(3);
    let mut running = block_on(world.select(0));
    [1, 2, 1, 3].into_iter().for_each(|week| world.read(week..=week));
    assert_eq!(world.on_disk(), [0, 1, 3]);
    // A query that needs more headers than fit on disk succeeds, and the disk limit still holds.
    world.read(0..=5);
    assert_eq!(world.on_disk().len(), 3);
    assert_eq!(block_on(running.next()).unwrap().unwrap().len(), 50);
    // A lower disk limit takes effect at the next start.
    world.restart(1, usize::MAX);
    assert_eq!(world.on_disk().len(), 1);
    world.restart(0, usize::MAX);
    world.read(0..=5);
    assert_eq!(world.on_disk(), [0; 0]);
}

#[test]
fn queries_succeed_when_the_header_disk_is_full_or_failing() {
    let mut world = Weeks::new(100);
    world.fs.fail_writes(1);
    world.read(0..=0);
    assert_eq!(world.on_disk(), [5]);
    world.fs.set_capacity(Some(world.fs.used()));
    world.read(1..=3);
    assert_eq!(world.on_disk(), [0; 0], "headers give way to other files");
    // If the header fits neither on disk nor in memory, the query is rejected, and no block is marked unreadable.
    world.restart(100, 1000);
    let refused = world.world.read("t", vec![], weeks(0..=0));
    assert!(matches!(refused, Err(SelectError::Limit(_))), "{refused:?}");
    assert_eq!(world.world.sync().aside, 0);
}

#[test]
fn a_damaged_index_is_found_by_the_first_query_that_needs_it() {
    let world = Weeks::new(100);
    let broken = Ulid::from_parts(1, 2);
    world.world.damage(broken, "index", 12);
    assert_eq!(world.world.sync().aside, 0);
    let (found, warnings) = world.world.read("t", vec![], weeks(1..=2)).unwrap();
    assert_eq!((found.len(), warnings.len()), (50, 1));
    assert!(warnings[0].contains(&broken.to_string()), "{warnings:?}");
    assert_eq!(
        (world.world.gateway.unreadable_blocks().len(), world.on_disk()),
        (1, vec![1, 5])
    );
    world.world.damage(broken, "index", 12);
    assert_eq!(world.world.sync().aside, 0);
    world.read(1..=2);
}
