//! Cold queries over one large block in a bucket with latency, beside Thanos.
//!
//! Each query gets a new store gateway and querier. The gateway's disk is kept, and with it the index header.

use crate::{
    benchmark::{
        compare::aligned,
        deployment::{Deployment, ROUNDS, Summary, median},
    },
    harness::{
        api::seconds,
        http::form,
        process::{Launch, free_port},
        slow_bucket::SlowBucket,
    },
    workload::{
        panels::Form::{self, Graph, Instant, Series, Values},
        population::{Population, SERIES_PER_HOST, Workload},
    },
};
use anyhow::{Context, ensure};
use model::{label::Labels, sample::SampleBuffer};
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{self, Duration},
};
use storage::{
    block::{BlockMeta, BlockWriter},
    chunk::encode_samples,
    disk::Disk,
};

const LATENCY: Duration = Duration::from_millis(30);
const DAY_MS: i64 = 86_400_000;
const START: i64 = 20_000 * DAY_MS;
const INTERVAL_MS: i64 = 60_000;

/// The queries to measure. Range queries and lookups span the whole day. The series of one host or zone are scattered
/// over the block.
const SHAPES: [(&str, Form, &str); 9] = [
    (
        "one series",
        Graph,
        r#"node_load1{instance="worker-00003.eu-central-1a:9100"}"#,
    ),
    ("one metric", Graph, "avg(node_load1)"),
    (
        "one mode of a metric",
        Graph,
        r#"sum(rate(node_cpu_seconds_total{mode="user"}[5m]))"#,
    ),
    ("one host", Graph, r#"count by (job) ({instance=~"worker-00003.*"})"#),
    (
        "1% of the hosts",
        Graph,
        r#"count by (job) ({instance=~"worker-...03.*"})"#,
    ),
    ("count of a job", Instant, r#"count({job="node-exporter"})"#),
    ("count of a zone", Instant, r#"count({zone="eu-central-1a"})"#),
    ("series of a host", Series, r#"{instance=~"worker-00003.*"}"#),
    ("label values", Values("instance"), "node_cpu_seconds_total"),
];

fn request(kind: Form, expression: &str) -> String {
    let [start, end, noon] = [START, START + DAY_MS - 1000, START + DAY_MS / 2 + 3_600_000].map(seconds);
    let (start, end) = (("start", &*start), ("end", &*end));
    let (query, selector) = (("query", expression), ("match[]", expression));
    match kind {
        Graph => format!("/api/v1/query_range?{}", form(&[query, start, end, ("step", "240")])),
        Instant => format!("/api/v1/query?{}", form(&[query, ("time", &noon)])),
        Series => format!("/api/v1/series?{}", form(&[selector, start, end])),
        Values(label) => format!("/api/v1/label/{label}/values?{}", form(&[selector, start, end])),
    }
}

/// Writes a bucket with one block that spans a day, unless an earlier run left it. Every host reuses the sample values
/// of the first host.
fn generate(dir: &Path, series: usize) -> anyhow::Result<PathBuf> {
    let bucket = dir.join(format!("narthex-bucket-{series}"));
    if bucket.exists() {
        return Ok(bucket);
    }
    let population = Population::new(series, Vec::new());
    let encode = |number: usize| {
        let mut samples = SampleBuffer::default();
        for scrape in 0..DAY_MS / INTERVAL_MS {
            let at = START + scrape * INTERVAL_MS + 1;
            samples.push_float(at, population.value(number, scrape as u64, at));
        }
        encode_samples(&samples)
    };
    let chunks = Vec::from_iter((0..SERIES_PER_HOST).map(encode));
    let labels = (0..series).map(|number| Ok((Labels::new(population.labels(number, 0))?, number)));
    let mut labels = labels.collect::<anyhow::Result<Vec<_>>>()?;
    labels.sort_unstable();
    let pairs = labels.iter().flat_map(|(labels, _)| labels.iter());
    let mut symbols = BTreeSet::new();
    symbols.extend(pairs.flat_map(|(name, value)| [name, value]));
    let meta = BlockMeta::new(((START as u128) << 80).into(), START, START + DAY_MS);
    let meta = meta.with_thanos([("site".to_owned(), "a".to_owned())].into(), "compactor");
    let partial = tempfile::tempdir_in(dir)?;
    let mut writer = BlockWriter::create(Arc::new(Disk), partial.path(), meta, &symbols)?;
    for (labels, number) in &labels {
        writer.add_series(labels, &chunks[number % SERIES_PER_HOST])?;
    }
    writer.finish()?;
    std::fs::rename(partial.keep(), &bucket)?;
    Ok(bucket)
}

/// Returns the launch settings of a store gateway and its querier, from Thanos if `thanos` is given.
fn launches(thanos: Option<&Path>, dir: &Path, bucket: &SlowBucket) -> anyhow::Result<[Launch; 2]> {
    let launch = |role: &str| {
        let dir = tempfile::tempdir_in(dir)?.keep();
        let mut launch = Launch::narthex(&dir)?;
        let mut grpc = launch.grpc_address().to_owned();
        if let Some(thanos) = thanos {
            grpc = format!("127.0.0.1:{}", free_port()?);
            launch.binary = thanos.to_owned();
            launch.arguments = vec![
                format!("--http-address={}", launch.url.authority),
                format!("--grpc-address={grpc}"),
            ];
        }
        launch.arguments.insert(0, role.to_owned());
        anyhow::Ok((launch, grpc))
    };
    let ((store, grpc), (query, _)) = (launch("store")?, launch("query")?);
    let own = match thanos {
        Some(_) => format!("--data-dir={}", store.data.display()),
        None => "--store.manifest=false".to_owned(),
    };
    let store = store.with(&own).with(&format!("--objstore.config={}", bucket.config()));
    Ok([store, query.with(&format!("--endpoint={grpc}"))])
}

/// Runs a query on newly started processes. Returns its milliseconds, bucket requests and megabytes, and its result.
fn measure([store, query]: &[Launch; 2], bucket: &SlowBucket, request: &str) -> anyhow::Result<([f64; 3], Summary)> {
    let _store = store.start()?;
    let querier = Deployment::peer(&query.data, query)?;
    let started = time::Instant::now();
    let sees_store = || anyhow::Ok(querier.servers[0].api().get("/api/v1/stores")?.text().contains("site"));
    while bucket.take_counts().0 > 0 || !sees_store()? {
        ensure!(started.elapsed().as_secs() < 60, "the querier does not see its store");
        thread::sleep(5 * LATENCY);
    }
    let started = time::Instant::now();
    let summary = querier.query(request)?;
    let (ms, (requests, bytes)) = (started.elapsed().as_secs_f64() * 1e3, bucket.take_counts());
    Ok(([ms, requests as f64, bytes as f64 / 1e6], summary))
}

/// Runs the benchmark and returns the report. The generated block stays in `dir` for the next run.
pub(crate) fn run(dir: &Path, series: usize, thanos: &Path) -> anyhow::Result<String> {
    ensure!(series >= 4 * SERIES_PER_HOST, "the queries need at least 2000 series");
    let data = generate(dir, series).context("generate the block")?;
    let (bucket, work) = (SlowBucket::start(&data, LATENCY)?, tempfile::tempdir_in(dir)?);
    let products = [
        launches(None, work.path(), &bucket)?,
        launches(Some(thanos), work.path(), &bucket)?,
    ];
    let header = ["", "ms", "Thanos", "requests", "Thanos", "MB", "Thanos", "time ratio"];
    let (mut table, mut total_ms, mut mean) = (vec![header.map(str::to_owned).to_vec()], [0.0; 2], 1.0);
    for (name, kind, expression) in SHAPES {
        let (request, mut rounds) = (request(kind, expression), Vec::new());
        for _ in 0..ROUNDS {
            let (ours, found) = measure(&products[0], &bucket, &request).context(name)?;
            let (theirs, expected) = measure(&products[1], &bucket, &request).context(name)?;
            let is_same = found.items == expected.items && (found.sum - expected.sum).abs() <= expected.sum * 1e-9;
            ensure!(
                is_same && found.items > 0,
                "{name}: {found:?}, but Thanos has {expected:?}"
            );
            rounds.push([ours, theirs]);
        }
        let middle = |figure: usize| [0, 1].map(|of| median(rounds.iter().map(|round| round[of][figure]).collect()));
        let ms = middle(0);
        total_ms = [total_ms[0] + ms[0], total_ms[1] + ms[1]];
        mean *= (ms[0] / ms[1]).powf(1.0 / SHAPES.len() as f64);
        let figures = (0..3).flat_map(middle).map(|figure| format!("{figure:.0}"));
        let ratio = format!("{:.2}", ms[0] / ms[1]);
        table.push([name.to_owned()].into_iter().chain(figures).chain([ratio]).collect());
    }
    Ok(format!(
        "One day of {series} series in {}, {LATENCY:?} per request, median of {ROUNDS}\n\n{}\n\
         Time relative to Thanos: {:.2} in total, {mean:.2} as the geometric mean",
        data.display(),
        aligned(&table),
        total_ms[0] / total_ms[1],
    ))
}
