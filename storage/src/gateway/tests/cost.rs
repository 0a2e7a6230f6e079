//! Tests how many bucket requests a query makes with a cold cache, and that read-ahead stays within the memory limit.

use super::{
    absent::{SlowBucket, SlowReads},
    *,
};
use model::{
    env::testing::TestSpawn,
    memory::{Budget, Consumer},
    quota::Quota,
    select::SeriesSet,
    trace::BucketUsage,
};
use std::sync::atomic::Ordering::Relaxed;

const SERIES: usize = 30_000;

/// Creates one large block in which the series that share a `job`, `shard` or `host` value are far apart. Each series
/// has four chunks.
fn large_block() -> World {
    let world = World::new();
    let chunk = |number: i64| {
        let times = Vec::from_iter(number * 20..(number + 1) * 20);
        encode_floats(&times, &Vec::from_iter(times.iter().map(|at| (*at as f64).sqrt())))
    };
    let chunks = Vec::from_iter((0..4).map(chunk));
    let series = (0..SERIES).map(|number| {
        let [id, job, shard, host] = [SERIES, 3, 100, 5000].map(|count| format!("{:05}", number % count));
        let pairs = [("a", &*id), ("host", &host), ("job", &job), ("shard", &shard)];
        (labels(&pairs), chunks.clone())
    });
    let (ulid, dir) = world.write(1, 0, &[("zone", "z")], &Vec::from_iter(series));
    for file in ["chunks/000001", "index", META_FILE] {
        let content = Disk.read(&dir.join(file)).unwrap();
        block_on(world.bucket.put(&block_object(ulid, file), content.into())).unwrap();
    }
    world
}

async fn cold(world: &World, memory: u64) -> (Gateway, Arc<SlowBucket>) {
    let bucket = SlowBucket::new(&world.bucket, SlowReads::default());
    bucket.injector.latency.store(10, Relaxed);
    let env = Env {
        clock: TestClock::with(0, Sleep::Forever),
        rng: Arc::new(Inline),
        fs: Arc::new(Disk),
        spawn: Arc::new(TestSpawn::Tokio),
    };
    let mut settings = GatewaySettings::new(world.dir.path().join("cache"));
    (settings.query_memory_bytes, settings.cache_memory_bytes) = (memory, 1 << 20);
    settings.in_flight_bytes_max = memory;
    let gateway = Gateway::new(env, bucket.clone(), settings, &mut Registry::default());
    gateway.sync().await.unwrap();
    bucket.injector.requests.store(0, Relaxed);
    (gateway, bucket)
}

async fn select(gateway: &Gateway, matcher: Matcher, range: TimeRange) -> Box<dyn SeriesSet> {
    let select = gateway.tenant(&Tenant::default());
    select.select(SelectRequest::new(vec![matcher], range)).await.unwrap()
}

/// Counts the series, and asserts that they are sorted and have all their samples.
async fn count(mut set: Box<dyn SeriesSet>, range: TimeRange) -> usize {
    let (mut count, mut last, mut samples) = (0, None, SampleBuffer::default());
    while let Some(batch) = set.next().await {
        for series in batch.unwrap() {
            samples.clear();
            series.samples.read(range, &mut samples).unwrap();
            assert!(samples.timestamps.iter().copied().eq(range.min..=range.max));
            assert!(last.replace(series.labels.clone()) < Some(series.labels));
            count += 1;
        }
    }
    assert_eq!(set.warnings(), [""; 0]);
    count
}

#[test]
fn cold_queries_make_few_requests_and_read_ahead_within_their_memory() {
    let world = large_block();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        few_requests(&world).await;
        reading_ahead(&world).await;
    });
}

async fn few_requests(world: &World) {
    let (instant, all) = (TimeRange::new(25, 30), TimeRange::new(0, 79));
    for (name, range, series, requests_max) in [
        ("a", all, 1, 2),
        ("job", instant, SERIES / 3, 8),
        ("shard", all, SERIES / 100, 4),
        // The series of one host are megabytes apart, so separate requests are cheaper than reading the gaps.
        ("host", all, 6, 7),
    ] {
        for memory in [16 << 20, 256 << 20] {
            let ((gateway, bucket), usage) = (cold(world, memory).await, Arc::<BucketUsage>::default());
            let query = async { count(select(&gateway, Matcher::equal(name, "00001"), range).await, range).await };
            assert_eq!(usage.scope(query).await, series);
            let (requests, metrics) = (bucket.injector.requests.load(Relaxed) as u64, &gateway.shared.metrics);
            assert!(requests <= requests_max, "{name}: {requests} requests");
            assert_eq!(usage.totals().0, requests, "{name}");
            assert!(name != "host" || usage.totals().1 < 3 << 20, "{usage:?}");
            assert_eq!(metrics.query_memory.get(), 0);
        }
    }
}

async fn reading_ahead(world: &World) {
    let (everything, all) = (|| Matcher::equal("zone", "z"), TimeRange::new(0, 79));
    let (gateway, bucket) = cold(world, 256 << 20).await;
    let settle = async || {
        for _ in 0..200 {
            tokio::task::yield_now().await;
        }
    };
    let mut set = select(&gateway, everything(), all).await;
    let first = set.next().await.unwrap().unwrap().len();
    settle().await;
    let requests = bucket.injector.requests.load(Relaxed);
    assert!(first < SERIES / 3);
    assert_eq!(first + count(set, all).await, SERIES);
    assert_eq!(bucket.injector.requests.load(Relaxed), requests, "all was read ahead");

    // Dropping a query cancels its background reads, even if they would never complete.
    let mut set = select(&gateway, everything(), all).await;
    bucket.injector.hangs.store(true, Relaxed);
    bucket.injector.requests.store(0, Relaxed);
    futures::future::select(set.next(), Box::pin(settle())).await;
    assert!(
        bucket.injector.requests.load(Relaxed) >= 4,
        "several batches wait for their chunks"
    );
    drop(set);
    settle().await;
    assert_eq!(Arc::strong_count(&gateway.shared), 1);
    bucket.injector.hangs.store(false, Relaxed);

    // With a small memory budget, the query reads less ahead instead of being refused.
    let budget = Budget::new(100 << 20);
    let lease = Quota::new(&budget, Consumer::Reads, 0).lease(&Tenant::default());
    let query = async { count(select(&gateway, everything(), all).await, all).await };
    assert_eq!(lease.scope(query).await, SERIES);
}
