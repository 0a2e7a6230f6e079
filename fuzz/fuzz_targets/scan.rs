//! Sends the requests of a read session to the process that serves it. The input is the requests, with a separator.
#![no_main]
#[path = "../env.rs"]
mod env;
#[allow(dead_code, reason = "the querier and the target `messages` use more of them")]
#[path = "../.."]
mod fanout {
    #[path = "querier/src/fanout/pushdown/worker/packed.rs"]
    mod packed;
    #[path = "fuzz/sessions.rs"]
    pub(crate) mod sessions;
}
#[path = "../samples.rs"]
mod samples;
#[path = "../seeds.rs"]
mod seeds;

use bytes::Bytes;
use fanout::sessions::{self, QUERIES};
use futures::future::BoxFuture;
use model::{
    error::Warning,
    label::Labels,
    matcher::Matcher,
    sample::SampleBuffer,
    select::{
        Chunk, LabelList, Origin, Resolution, Select, SelectError, SelectRequest, SelectTenants, Series, SeriesSet,
    },
    tenant::Tenant,
    time::TimeRange,
};
use prometheus_client::registry::Registry;
use proto::thanos::session::{
    Command, Downsampled, Fetch, HashSpans, LabelRanges, Open, Read, Span, Supplement, encode,
};
use querier::Scans;
use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};
use storage::{
    chunk::{ChunkSamples, encode_floats, encode_samples},
    downsample::downsample,
};

const SEPARATOR: &[u8] = b"\xfe\xfd\xfc";

/// Two replicas each of raw floats, downsampled floats and histograms, in label order.
static STORED: LazyLock<Vec<(Labels, Vec<Chunk>)>> = LazyLock::new(|| {
    let mut stored = Vec::new();
    for (replica, shift) in [("x", 0), ("y", 7_000)] {
        let times = [-600_000, -300_000, 0, 15_000, 30_000, 60_000].map(|at| at + shift);
        let floats = vec![encode_floats(&times, &[1.0, 2.0, 4.5, 1.0, 3.0, 8.0])];
        let mut histograms = SampleBuffer::default();
        (histograms.histograms).extend(samples::batch(shift).histograms.drain(..2));
        let windows = downsample(&floats, 300_000).unwrap();
        for (job, chunks) in [("a", floats), ("b", windows), ("c", encode_samples(&histograms))] {
            stored.push((samples::labels().with("job", job).with("replica", replica), chunks));
        }
    }
    stored.sort_by(|a, b| a.0.cmp(&b.0));
    stored
});

fn series((labels, chunks): &(Labels, Vec<Chunk>)) -> Series {
    Series {
        labels: labels.clone(),
        samples: Box::new(ChunkSamples::new(chunks.clone(), "stored".into())),
    }
}

/// Returns the stored series from an index on, one at a time and so slowly that a scan lists them in ranges.
struct Source(usize);

impl SeriesSet for Source {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            self.0 += 1;
            Some(Ok(vec![series(STORED.get(self.0 - 1)?)]))
        })
    }

    fn warnings(&self) -> Vec<Warning> {
        Vec::new()
    }
}

impl Select for Source {
    fn select(&self, _: SelectRequest) -> BoxFuture<'_, Result<Box<dyn SeriesSet>, SelectError>> {
        Box::pin(async { Ok(Box::new(Self(0)) as _) })
    }

    fn label_names(&self, _: Vec<Matcher>, _: TimeRange, _: usize) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        Box::pin(async { Ok(LabelList::default()) })
    }

    fn label_values(
        &self,
        _: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        self.label_names(matchers, range, limit)
    }
}

impl SelectTenants for Source {
    fn tenant(&self, _: &Tenant) -> Arc<dyn Select> {
        Arc::new(Self(0))
    }

    fn tenants(&self) -> Vec<Tenant> {
        Vec::new()
    }
}

/// Returns the number of requests that failed.
fn serve(mut input: &[u8]) -> usize {
    env::run(async |env| {
        let scans = Scans::new(env, 100_000, &mut Registry::default());
        let (mut session, mut failures) = (scans.session(Arc::new(Source(0)), Tenant::default()), 0);
        while let Some(end) = memchr::memmem::find(input, SEPARATOR) {
            let response = session.exchange(Bytes::copy_from_slice(&input[..end])).await;
            failures += usize::from(response.is_err());
            input = &input[end + SEPARATOR.len()..];
        }
        failures
    })
}

/// Returns a valid session. A local scan aggregates all series, and any other one a range with a supplement.
fn seed(query: &str, origin: Origin, deduplication: &str) -> Vec<u8> {
    let mut request = SelectRequest::new(vec![Matcher::equal("job", "a")], TimeRange::new(-300_000, 60_000));
    request.blocks.push(origin.matcher());
    let function = query.rsplit('(').nth(1).unwrap_or_default();
    (request.hints.function, request.hints.step_ms) = (function.to_owned(), 30_000);
    request.hints.range_ms = 60_000 * i64::from(query.contains('['));
    let open = Command::Open(Open {
        read: Read::new(&request, Resolution::at_most(0).with_fallback(300_000)),
        key: 1,
        replica_labels: Vec::from_iter((!deduplication.is_empty()).then(|| "replica".to_owned())),
        deduplication: deduplication.to_owned(),
        task: sessions::evaluate(query, &[]),
    });
    let (mut downsampled, mut ranges) = (Downsampled::default(), LabelRanges::default());
    (downsampled.lookback_ms, ranges.is_used) = (Some(300_000), true);
    let mut requests = vec![[open.into_bytes(), encode(&downsampled), encode(&ranges)].concat()];
    let fetch = |send, aggregate| Command::Fetch(Fetch { send, aggregate }).into_bytes();
    if origin == Origin::Local {
        let mut hashes = HashSpans::default();
        hashes.spans.push(Span::new(0, request.range));
        requests.extend([encode(&hashes).into(), fetch(vec![], (0..6).collect()).into()]);
    } else {
        ranges.limit = sessions::pack(&[series(&STORED[2])]);
        let mut supplement = Supplement::default();
        // An own copy with one vote, and then the bucket's copy, which ends the series and its group.
        (supplement.layout, supplement.bucket_votes, supplement.trims) = (vec![8 | 4, 2 | 1], 1, true);
        supplement.series = sessions::pack(&[series(&STORED[query.len() % STORED.len()])]);
        requests.push([Command::List(()).into_bytes(), encode(&ranges)].concat());
        requests.push([fetch(vec![0], vec![1]), encode(&supplement)].concat());
    }
    [&requests.join(SEPARATOR), SEPARATOR].concat()
}

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for deduplication in ["", "gaps", "penalty"] {
        for origin in [Origin::Local, Origin::Bucket] {
            seeds.extend(QUERIES.map(|query| seed(query, origin, deduplication)));
            assert_eq!(serve(&seed(QUERIES[0], origin, deduplication)), 0, "the seed is valid");
        }
    }
    seeds
}

libfuzzer_sys::fuzz_target!(init: seeds::write(seeds()), |bytes: &[u8]| {
    serve(bytes);
});
