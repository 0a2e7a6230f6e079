//! Fuzzes the messages of read sessions, decoding them as far as the querier and the serving process do.

use super::packed;
use crate::samples;
use bytes::Bytes;
use futures::{executor::block_on, future::BoxFuture};
use model::{
    matcher::{MatchOp, Matcher},
    sample::SampleBuffer,
    select::{
        BucketView, Catalog, CatalogBlock, LabelList, PushDown, PushedDown, ReadySet, Resolution, Select, SelectError,
        SelectRequest, Series, SeriesSet,
    },
    time::TimeRange,
};
use promql::{
    engine::{Cancel, Engine, EngineOptions, PartialAggregation, Pool, Query, Times},
    script::Memory,
};
use proto::thanos::session::{CatalogResponse, Command, Fetch, Fetched, Open, Page, Read, Request, decode, encode};
use storage::chunk::{ChunkSamples, encode_floats};
use tracing_mutex::parkinglot::Mutex;

/// Queries whose aggregations receive the fuzzed partial results.
pub(crate) const QUERIES: [&str; 11] = [
    "sum by (job) (rate(metric[1m]))",
    "avg(metric)",
    "count without (job) (metric)",
    "max(metric)",
    "min by (__name__) (metric)",
    "topk(2, metric)",
    "count_values(\"value\", metric)",
    "absent(metric)",
    "sum_over_time(metric[1h])",
    "sum(abs({job=\"fuzz\"}))",
    "sum by (team) (metric * on (job) group_left (team) info)",
];

const SAMPLES_MAX: usize = 20_000;

fn series() -> Vec<Series> {
    let chunks = vec![encode_floats(&[0, 15_000, 30_000], &[1.0, 2.0, 4.5])];
    vec![Series {
        labels: samples::labels(),
        samples: Box::new(ChunkSamples::new(chunks, "seed".into())),
    }]
}

pub(crate) fn pack(series: &[Series]) -> Bytes {
    packed::write_series(series).unwrap()
}

/// Evaluates the encoded aggregation `task` over the seed series, as a remote node would, and returns the encoded
/// partial result.
fn serve(task: &[u8]) -> Option<Vec<u8>> {
    let aggregation = PartialAggregation::new(task, Pool::new("fuzz", SAMPLES_MAX)).ok()?;
    aggregation.pays_off([&samples::labels()].into_iter(), 0);
    aggregation.evaluate(series(), &Cancel::never()).ok()
}

/// A mock remote node that returns one partial aggregation result, and records the aggregation task it was sent. Its
/// only series is `info`.
struct Peer<'a> {
    partial: &'a [u8],
    task: Mutex<Vec<u8>>,
    empty: Memory,
}

impl Select for Peer<'_> {
    fn select(&self, request: SelectRequest) -> BoxFuture<'_, Result<Box<dyn SeriesSet>, SelectError>> {
        let mut found = series();
        found[0].labels = samples::labels().with("__name__", "info").with("team", "t");
        found.retain(|_| request.matchers.iter().any(|matcher| &*matcher.value == "info"));
        Box::pin(async { Ok(Box::new(ReadySet::new(found, Vec::new())) as _) })
    }

    fn select_distributed<'a>(
        &'a self,
        request: &'a SelectRequest,
        work: &'a PushDown,
    ) -> BoxFuture<'a, Result<PushedDown, SelectError>> {
        Box::pin(async {
            if let Some(aggregation) = &work.aggregation {
                *self.task.lock() = aggregation.task().unwrap().to_vec();
                aggregation.add_partial(self.partial)?;
            }
            self.select(request.clone()).await.map(PushedDown::Series)
        })
    }

    fn label_names(
        &self,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        self.empty.label_names(matchers, range, limit)
    }

    fn label_values(
        &self,
        name: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        self.empty.label_values(name, matchers, range, limit)
    }
}

/// Evaluates `text` over a partial result. Returns the task that the engine built for its aggregation.
pub(crate) fn evaluate(text: &str, partial: &[u8]) -> Vec<u8> {
    let query = Query {
        text: text.to_owned(),
        times: Times::Range {
            start: 0,
            end: 60_000,
            step_ms: 30_000,
        },
        lookback_ms: None,
        samples_max: Some(SAMPLES_MAX),
        use_start_timestamps: None,
        stats_by_step: false,
    };
    let peer = Peer {
        partial,
        task: Mutex::default(),
        empty: Memory::new(),
    };
    let prepared = Engine::new(EngineOptions::everything()).prepare(&query).unwrap();
    if let Ok(loaded) = block_on(prepared.load(&peer)) {
        let _ = loaded.evaluate(&Cancel::never());
    }
    peer.task.into_inner()
}

/// Valid inputs for [`read`].
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let matchers = vec![Matcher::new(MatchOp::Regex, "job", "a|b.*").unwrap()];
    let request = SelectRequest::new(matchers, TimeRange::new(0, 60_000));
    let read = || Read::new(&request, Resolution::at_most(0));
    let mut catalog = Catalog::default();
    catalog.bucket_blocks.push(CatalogBlock {
        id: "block".into(),
        stream: 1,
        range: request.range,
    });
    let view = BucketView { id: 1, is_all: true };
    let page = Page::new(
        vec![1; packed::Entry::BYTES].into(),
        true,
        vec!["block".into()],
        vec!["warning".into()],
    );
    let short = packed::write_page(
        decode(encode(&page)).unwrap(),
        packed::accepting_short_entries(Bytes::new()),
    )
    .unwrap();
    let limit = packed::write_limit(Some(&samples::labels())).unwrap();
    let mut seeds = vec![
        (0, Command::Catalog(read()).into_bytes()),
        (
            0,
            Command::Fetch(Fetch {
                send: vec![0],
                aggregate: vec![1],
            })
            .into_bytes(),
        ),
        (1, encode(&CatalogResponse::new(Some(catalog), Some(view)))),
        (2, encode(&page)),
        (2, [short, limit.into()].concat().into()),
    ];
    for (kind, text) in (3..).zip(QUERIES) {
        let task = evaluate(text, &[]);
        let period = String::from_utf8_lossy(&task).replace(r#""version":2"#, r#""version":3,"steps":[1,3]"#);
        let fetched = Fetched {
            series: pack(&series()),
            partial: Some(serve(&task).unwrap().into()),
        };
        let open = |task| Open {
            read: read(),
            key: 1,
            replica_labels: vec!["replica".into()],
            deduplication: "penalty".into(),
            task,
        };
        seeds.extend([task, period.into()].map(|task| (0, Command::Open(open(task)).into_bytes())));
        seeds.push((kind, encode(&fetched)));
    }
    seeds
        .into_iter()
        .map(|(kind, message)| [&[kind], &message[..]].concat())
        .collect()
}

/// Decodes one message. The first byte selects its type and, for fetched series, the query.
pub(crate) fn read(bytes: &[u8]) -> Option<()> {
    let (kind, message) = bytes.split_first()?;
    let message = Bytes::copy_from_slice(message);
    match usize::from(*kind) % (3 + QUERIES.len()) {
        0 => match decode::<Request>(message).ok()?.command? {
            Command::Catalog(read) => drop(read.into_request()),
            Command::Open(open) => drop((open.read.into_request(), serve(&open.task))),
            Command::List(()) | Command::Fetch(_) => {}
        },
        1 => drop(decode::<CatalogResponse>(message).ok()?.into_parts()),
        2 => {
            let _ = packed::read_limit(message.clone());
            let entries = packed::read_page(message).ok()?.0.entries;
            let mut written = Vec::new();
            packed::Entry::read(&entries)?.write(&mut written);
            assert!(entries.starts_with(&written));
        }
        kind => {
            let fetched: Fetched = decode(message).ok()?;
            for series in packed::read_series(&fetched.series, &"peer".into())? {
                let _ = series.labels.to_string();
                let _ = series.samples.read(TimeRange::ALL, &mut SampleBuffer::default());
            }
            evaluate(QUERIES[kind - 3], &fetched.partial?);
        }
    }
    Some(())
}
