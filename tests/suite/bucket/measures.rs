//! Measures what start-up and queries cost in requests, bytes, round trips and time on a slow store. Each test prints
//! its figures.
//!
//! The long variant (`make buckets`) uses blocks of 50,000 series and 24 million samples each.

use crate::bucket::{
    server::{Fault, S3, Seen},
    world::{env, gateway, open, put_thousand_blocks, uncached_gateway},
};
use model::{
    env::Fs,
    label::Labels,
    matcher::{MatchOp, Matcher},
    sample::SampleBuffer,
    select::{SelectRequest, SelectTenants},
    tenant::Tenant,
    time::TimeRange,
};
use object_store::ObjectStore;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use storage::{
    block::{Block, BlockMeta, BlockWriter},
    chunk::encode_samples,
    disk::Disk,
    gateway::Gateway,
    index::{RawSeries, Scan},
};
use ulid::Ulid;

const HOUR: i64 = 3_600_000;
/// The number of two-hour blocks. Each has `STEPS` samples per series, one every 15 seconds.
const BLOCKS: u128 = 12;
const STEPS: i64 = 480;
/// Samples per chunk.
const CHUNK_STEPS: i64 = 120;

fn slow(ms: u64) -> impl Fn(&Seen) -> Fault + Send + 'static {
    move |_| if ms > 0 { Fault::Stall(ms) } else { Fault::None }
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_with_a_manifest_is_ready_for_a_thousand_blocks_after_a_few_requests() {
    sync_a_thousand_blocks().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "bounds latency: make test-release"]
async fn gateway_with_a_manifest_is_ready_for_a_thousand_blocks_within_a_second() {
    let took = sync_a_thousand_blocks().await;
    assert!(took <= Duration::from_secs(1), "{took:?}");
}

/// Checks the number of requests of a first sync with a manifest, and returns the longest time that it took.
async fn sync_a_thousand_blocks() -> Duration {
    let mut longest = Duration::ZERO;
    let server = S3::start().await;
    let store = open(&server.document());
    let dir = tempfile::tempdir().unwrap();
    put_thousand_blocks(&server, dir.path(), 1);
    let first = gateway(&store, &dir.path().join("cache"));
    assert_eq!(first.sync().await.unwrap().blocks, 1000);
    eprintln!("1000 blocks without a manifest: {} requests", server.requests());
    for latency in [0, 30] {
        server.script(slow(latency));
        let reader = gateway(&store, &dir.path().join(format!("cache-{latency}")));
        let clock = env().clock;
        let begun = clock.monotonic();
        let report = reader.sync().await.unwrap();
        let took = clock.monotonic() - begun;
        let requests = server.requests();
        eprintln!("1000 blocks, empty disk, manifest, {latency} ms: ready after {took:?} and {requests} requests");
        assert_eq!((report.blocks, report.from_manifest), (1000, true));
        assert!(requests <= 4, "{requests} requests");
        longest = longest.max(took);
    }
    longest
}

/// A server filled with blocks, and a local copy of the first block.
struct Fleet {
    server: S3,
    store: Arc<dyn ObjectStore>,
    dir: tempfile::TempDir,
    local: PathBuf,
}

/// Returns the series of `metrics` metrics on 100 hosts with five CPUs each.
fn fleet_labels(metrics: usize) -> Vec<Labels> {
    let mut all = Vec::new();
    for metric in 0..metrics {
        for number in 0..500 {
            let (cpu, host) = (number / 100, number % 100);
            let pairs = [
                ("__name__", format!("metric_{metric:03}_total")),
                ("cluster", "production-europe-west".to_owned()),
                ("cpu", cpu.to_string()),
                ("instance", format!("host-{host:02}.example.org:9100")),
                ("job", "node".to_owned()),
            ];
            all.push(Labels::new(pairs).unwrap());
        }
    }
    all.sort();
    all
}

fn write_fleet_block(folder: &Path, number: u128, series: &[Labels]) -> PathBuf {
    let ulid = Ulid::from_parts(1, number);
    let begin = number as i64 * 2 * HOUR;
    let external = BTreeMap::from([("zone".to_owned(), "z".to_owned())]);
    let meta = BlockMeta::new(ulid, begin, begin + 2 * HOUR).with_thanos(external, "receive");
    let symbols: BTreeSet<&str> = series
        .iter()
        .flat_map(|labels| labels.iter().flat_map(|(n, v)| [n, v]))
        .collect();
    Disk.create_dir(folder).unwrap();
    let mut writer = BlockWriter::create(Arc::new(Disk) as Arc<dyn Fs>, folder, meta, symbols).unwrap();
    let mut samples = SampleBuffer::default();
    for (index, labels) in series.iter().enumerate() {
        let mut chunks = Vec::new();
        for from in (0..STEPS).step_by(CHUNK_STEPS as usize) {
            samples.clear();
            for step in from..from + CHUNK_STEPS {
                let value = (step * (index as i64 % 97 + 1)) as f64 + (step * 7919 % 101) as f64 * 0.25;
                samples.push_float(begin + step * 15_000, value);
            }
            chunks.extend(encode_samples(&samples));
        }
        writer.add_series(labels, &chunks).unwrap();
    }
    writer.finish().unwrap();
    folder.join(ulid.to_string())
}

impl Fleet {
    async fn new(metrics: usize) -> Self {
        let server = S3::start().await;
        let (store, dir) = (open(&server.document()), tempfile::tempdir().unwrap());
        let series = fleet_labels(metrics);
        for number in 0..BLOCKS {
            let block = write_fleet_block(dir.path(), number, &series);
            let name = block.file_name().unwrap().to_string_lossy().into_owned();
            for file in ["chunks/000001", "index", "meta.json"] {
                server.put(&format!("{name}/{file}"), Disk.read(&block.join(file)).unwrap().into());
            }
        }
        let local = dir.path().join(Ulid::from_parts(1, 0).to_string());
        Self {
            server,
            store,
            dir,
            local,
        }
    }

    /// Returns the bytes of index entries and chunks that the query must read from one block.
    fn needed(&self, matchers: &[Matcher], range: TimeRange) -> usize {
        let block = Block::open(&Disk, &self.local).unwrap();
        let index = block.index();
        let mut scan = Scan::new(index, matchers, range, false).unwrap();
        let (mut needed, mut raw) = (0, RawSeries::default());
        let found = scan.next_batch(index, usize::MAX).unwrap();
        let ids: Vec<u32> = found.iter().map(|found| found.id).collect();
        for (found, entry) in found.iter().zip(index.entry_ranges(&ids).unwrap()) {
            index.series().read(found.id, &mut raw).unwrap();
            needed += (entry.range.end - entry.range.start) as usize;
            needed += found
                .chunks
                .iter()
                .map(|chunk| block.chunk(chunk).unwrap().len)
                .sum::<usize>();
        }
        needed
    }
}

/// The measured cost of a query.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    rounds: usize,
    bytes: usize,
    requests: usize,
    took: Duration,
}

impl Fleet {
    /// Returns the cost of a query on a fresh gateway with index headers on disk. Takes the cheapest of three runs,
    /// because on a busy machine a slow request may be hedged, which looks like an extra round.
    async fn cheapest(&self, cache: &Path, matchers: &[Matcher], range: TimeRange, series: usize) -> Cost {
        let mut costs = Vec::new();
        for _ in 0..3 {
            let reader = uncached_gateway(&self.store, cache);
            reader.sync().await.unwrap();
            self.server.script(slow(30));
            let clock = env().clock;
            let begun = clock.monotonic();
            assert_eq!(query(&reader, matchers, range).await, series);
            costs.push(Cost {
                rounds: self.server.rounds(),
                bytes: self.server.bytes(),
                requests: self.server.requests(),
                took: clock.monotonic() - begun,
            });
            self.server.script(slow(0));
        }
        costs.into_iter().min().unwrap()
    }
}

/// Reads all samples and returns the number of series.
async fn query(gateway: &Gateway, matchers: &[Matcher], range: TimeRange) -> usize {
    let select = gateway.tenant(&Tenant::default());
    let mut set = select
        .select(SelectRequest::new(matchers.to_vec(), range))
        .await
        .unwrap();
    let (mut series, mut samples) = (0, SampleBuffer::default());
    while let Some(batch) = set.next().await {
        for one in batch.unwrap() {
            samples.clear();
            one.samples.read(range, &mut samples).unwrap();
            assert!(!samples.timestamps.is_empty());
            series += 1;
        }
    }
    assert_eq!(set.warnings(), [""; 0]);
    series
}

async fn bytes_and_rounds(metrics: usize) {
    let fleet = Fleet::new(metrics).await;
    let cache = fleet.dir.path().join("cache");
    uncached_gateway(&fleet.store, &cache).sync().await.unwrap();
    let name = || Matcher::equal("__name__", "metric_003_total");
    let day = TimeRange::new(0, BLOCKS as i64 * 2 * HOUR - 1);
    let instant = TimeRange::new(HOUR, HOUR + 300_000);
    let one = vec![
        name(),
        Matcher::equal("cpu", "2"),
        Matcher::equal("instance", "host-42.example.org:9100"),
    ];
    let hosts = Matcher::new(MatchOp::Regex, "instance", "host-([0-9]3|77).*").unwrap();
    for (what, matchers, range, blocks, series, most) in [
        ("one series over a day", one, day, BLOCKS, 1, 1.5),
        ("500 series over a day", vec![name()], day, BLOCKS, 500, 1.5),
        (
            "scattered expression, instant",
            vec![hosts],
            instant,
            1,
            55 * metrics,
            // This query may read 40 times the bytes it needs: its series are scattered, and reading the gaps between
            // them costs less than a request for each.
            40.0,
        ),
    ] {
        let cost = fleet.cheapest(&cache, &matchers, range, series).await;
        let needed = fleet.needed(&matchers, TimeRange::new(range.min, range.max.min(2 * HOUR - 1))) * blocks as usize;
        let ratio = cost.bytes as f64 / needed as f64;
        eprintln!("{what}: {cost:?} at 30 ms, {needed} bytes needed, {ratio:.2} times as many read");
        assert!(ratio <= most, "{what}: {ratio}");
        assert!(cost.rounds <= 2, "{what}: {cost:?}");
        assert!(cost.requests <= 4 * blocks as usize + 12, "{what}: {cost:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn query_reads_little_more_than_it_needs_in_at_most_two_round_trips() {
    bytes_and_rounds(8).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "makes twelve blocks of 24 million samples; make buckets"]
async fn a_query_over_large_blocks_reads_little_more_than_it_needs() {
    bytes_and_rounds(100).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "its times mean something on an idle machine only; make buckets"]
async fn stalled_bucket_requests_barely_raise_query_tail_latency() {
    let fleet = Fleet::new(4).await;
    let reader = uncached_gateway(&fleet.store, &fleet.dir.path().join("cache"));
    reader.sync().await.unwrap();
    // Stall one request in twenty (3,277 of 65,536), chosen by a multiplicative hash of its number.
    let stalls = |seen: &Seen| (seen.number as u32).wrapping_mul(2_654_435_761) >> 16 & 0xffff < 3277;
    fleet
        .server
        .script(move |seen| Fault::Stall(if stalls(seen) { 500 } else { 30 }));
    let matchers = [
        Matcher::equal("__name__", "metric_001_total"),
        Matcher::equal("cpu", "2"),
    ];
    let day = TimeRange::new(0, BLOCKS as i64 * 2 * HOUR - 1);
    let clock = env().clock;
    let mut took = Vec::new();
    for _ in 0..200 {
        let begun = clock.monotonic();
        assert_eq!(query(&reader, &matchers, day).await, 100);
        took.push(clock.monotonic() - begun);
    }
    // Skip the first queries, during which hedging learns the usual latency.
    let mut took = took.split_off(20);
    took.sort();
    let (p50, p99) = (took[took.len() / 2], took[took.len() * 99 / 100]);
    eprintln!(
        "5 % of requests stalled 500 ms: p50 {p50:?}, p99 {p99:?}, {} requests",
        fleet.server.requests()
    );
    assert!(p99 <= p50 * 2, "p50 {p50:?}, p99 {p99:?}");
}
