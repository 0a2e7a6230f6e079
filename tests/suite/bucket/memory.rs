//! Measures the peak memory of a store gateway over a thousand blocks, from start-up to queries for all data, and of a
//! querier in front of it. Each test prints its figures.
//!
//! The blocks overlap and every series is in all of them, so a process that retained what it read would hold
//! everything.

use crate::bucket::{
    server::S3,
    world::{SAMPLES, SERIES, env, gateway, open, put_thousand_blocks, reqwest_client, value_in},
};
use loadtest::harness::{
    process::{Process, free_address, narthex_binary, narthex_command},
    wait::until_async,
};
use model::{env::Fs, matcher::Matcher, select::SelectRequest, tenant::Tenant, time::TimeRange};
use proto::thanos::StoreClient;
use std::{path::Path, time::Duration};
use storage::disk::Disk;

/// The size of the store gateway's memory cache.
const CACHE_BYTES: usize = 16 << 20;

/// The most memory that a store gateway may use besides its cache, for any single query.
const PROCESS_BYTES: usize = 50_000_000;

/// The memory limit that this test sets for all concurrent queries.
const QUERIES_BYTES: usize = 16 << 20;

/// The number of concurrent queries for all data.
const CONCURRENT_QUERIES: usize = 8;

/// The timeout of every wait.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A Narthex process that has become ready.
struct Running {
    process: Process,
    http: String,
    grpc: String,
    took: Duration,
}

impl Running {
    async fn start(role: &str, dir: &Path, args: &[&str]) -> Self {
        let (http, grpc, clock) = (free_address(), free_address(), env().clock);
        let process = Process::spawn(narthex_command(&[role], &dir.join(role), http, grpc).args(args)).unwrap();
        let (http, grpc) = (http.to_string(), grpc.to_string());
        let (begun, url) = (clock.monotonic(), format!("http://{http}/-/ready"));
        let client = reqwest_client();
        until_async("it is ready", || async {
            client
                .get(&url)
                .send()
                .await
                .is_ok_and(|response| response.status().is_success())
        })
        .await;
        let took = clock.monotonic() - begun;
        Self {
            process,
            http,
            grpc,
            took,
        }
    }

    /// Returns the peak resident memory in bytes.
    fn peak(&self) -> usize {
        let status = Disk
            .read(Path::new(&format!("/proc/{}/status", self.process.id())))
            .unwrap();
        let status = String::from_utf8(status).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        let kibibytes: usize = line.trim().trim_end_matches(" kB").parse().unwrap();
        kibibytes * 1024
    }
}

/// The numbers of series, chunks, chunk bytes and warnings in a Series response.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Counts {
    series: usize,
    chunks: usize,
    bytes: usize,
    warnings: usize,
}

/// Streams a Series response and counts its content without retaining it.
async fn read_series(store: &StoreClient, matchers: &[Matcher]) -> Counts {
    let request = SelectRequest::new(matchers.to_vec(), TimeRange::ALL);
    let mut response = store.series(&Tenant::default(), &request, &[]).await.unwrap();
    let (mut got, mut last) = (Counts::default(), None);
    while let Some(batch) = response.next().await {
        for series in batch.unwrap() {
            got.chunks += series.chunks.len();
            got.bytes += series.chunks.iter().map(|chunk| chunk.data.len()).sum::<usize>();
            // A series may span several frames.
            got.series += usize::from(last.as_ref() != Some(&series.labels));
            last = Some(series.labels);
        }
    }
    got.warnings = response.warnings().len();
    got
}

/// Removes the binary from the page cache. The kernel maps a file that was just written in larger pieces, which adds up
/// to 8 MB of unused pages to the resident size.
#[expect(clippy::disallowed_methods, reason = "the page cache belongs to the real file")]
fn evict_binary() {
    let binary = std::fs::File::open(narthex_binary().unwrap()).unwrap();
    binary.sync_all().unwrap();
    #[cfg(target_os = "linux")]
    rustix::fs::fadvise(&binary, 0, None, rustix::fs::Advice::DontNeed).unwrap();
}

/// Checks the store gateway's memory. With `everything`, also queries all samples: once, concurrently and through a
/// querier.
async fn stays_small(different: u128, everything: bool) {
    let server = S3::start().await;
    let dir = tempfile::tempdir().unwrap();
    put_thousand_blocks(&server, dir.path(), different);
    let begun = gateway(&open(&server.document()), &dir.path().join("cache"));
    begun.sync().await.unwrap();
    let cache = CACHE_BYTES.to_string();
    let (document, cache) = (server.document(), ["--store.cache-memory-bytes", &cache]);
    evict_binary();
    let store = Running::start(
        "store",
        dir.path(),
        &[
            "--objstore.config",
            &document,
            cache[0],
            cache[1],
            &format!("--store.query-memory-bytes={QUERIES_BYTES}"),
        ],
    )
    .await;
    let at_start = store.peak();
    eprintln!(
        "a store over 1000 blocks: ready after {:?}, {at_start} bytes",
        store.took
    );

    let (client, clock) = (StoreClient::new(&store.grpc, None).unwrap(), env().clock);
    let all = [Matcher::equal("__name__", "m")];
    let one = [all[0].clone(), Matcher::equal("i", "007")];
    let (begun, mut whole) = (clock.monotonic(), 0);
    while whole < 3 {
        let got = read_series(&client, &one).await;
        assert_eq!(got.series, 1, "{got:?}");
        // Count only responses without warnings: until the bucket has been listed, they warn that blocks may be
        // missing.
        whole += usize::from(got.warnings == 0);
        assert!(clock.monotonic() - begun < TIMEOUT, "answers stay marked");
    }
    let after_few = store.peak();
    eprintln!("after questions for one series of all of them: {after_few} bytes");
    let bound = PROCESS_BYTES + CACHE_BYTES;
    assert!(at_start <= bound, "{at_start} bytes at the start");
    assert!(after_few <= bound, "{after_few} bytes");
    if !everything {
        return;
    }

    let begun = clock.monotonic();
    let got = read_series(&client, &all).await;
    let took = clock.monotonic() - begun;
    let after_all = store.peak();
    eprintln!("after one for all samples, {got:?} in {took:?}: {after_all} bytes, {CACHE_BYTES} of them for the cache");
    // StoreAPI responses have no overlapping chunks.
    let chunks = SERIES * SAMPLES.div_ceil(120);
    assert_eq!((got.series, got.chunks), (SERIES, chunks), "{got:?}");

    let queries = (0..CONCURRENT_QUERIES).map(|_| read_series(&client, &all));
    let responses = futures::future::join_all(queries).await;
    assert!(responses.iter().all(|response| *response == got), "{responses:?}");
    let after_many = store.peak();
    eprintln!("after {CONCURRENT_QUERIES} of those at once: {after_many} bytes");

    query_stays_small(&store, dir.path(), different).await;
    assert!(after_all <= bound, "{after_all} bytes");
    assert!(after_many <= bound + QUERIES_BYTES, "{after_many} bytes");
}

/// Starts a querier in front of `store`, reads all samples through it with PromQL, and checks its peak memory.
async fn query_stays_small(store: &Running, dir: &Path, different: u128) {
    let querier = Running::start("query", dir, &["--endpoint", &store.grpc]).await;
    let at_start = querier.peak();
    let url = format!(
        "http://{}/api/v1/query?query=sum(count_over_time(m[2h]))&time=7199",
        querier.http
    );
    let body = reqwest_client().get(url).send().await.unwrap().text().await.unwrap();
    let expected = format!("[7199,\"{}\"]", SERIES * SAMPLES);
    assert!(body.contains(&expected), "{body}");
    // If conflicting values have one copy each, the greatest value wins.
    let url = format!(
        "http://{}/api/v1/query?query=max(max_over_time(m[2h]))&time=7199",
        querier.http
    );
    let body = reqwest_client().get(url).send().await.unwrap().text().await.unwrap();
    let greatest = value_in(different - 1, SERIES - 1, SAMPLES - 1);
    assert!(body.contains(&format!("[7199,\"{greatest}\"]")), "{body}");
    let after = querier.peak();
    eprintln!("a querier before it: {at_start} bytes at its start, {after} after the same question");
    // The querier holds all chunks of the response at once, within the query limits, so allow for them.
    let response = SERIES * SAMPLES * 16;
    assert!(after <= PROCESS_BYTES + response, "{after} bytes");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures the release build: make test-release"]
async fn store_gateway_memory_is_bounded_over_a_thousand_blocks() {
    stays_small(1, false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "asks for everything, several times at once; make buckets"]
async fn memory_is_bounded_when_reading_a_thousand_identical_blocks() {
    stays_small(1, true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "makes a thousand blocks; make buckets"]
async fn memory_is_bounded_when_reading_a_thousand_different_blocks() {
    stays_small(1000, true).await;
}
