//! Measures graphs and SLO rules over a month of history, whose last hours are in the head and the rest in the bucket.

use crate::{
    benchmark::{
        compare::aligned,
        deployment::{Deployment, ROUNDS, median},
        target::{Binaries, Contestant},
    },
    harness::{
        api::seconds,
        clock::now_ms,
        http::form,
        process::{Server, narthex_binary},
    },
    workload::{
        requests::{GRAPHS, HOUR_MS, METRICS, Metric, REPLICA_LABEL, SLO_WINDOWS},
        wire::AnySeries,
    },
};
use anyhow::{Context, ensure};
use model::{label::Labels, sample::SampleBuffer};
use std::{collections::BTreeSet, fs, path::Path, process::Command, sync::Arc};
use storage::{
    block::{BlockMeta, BlockWriter},
    chunk::encode_samples,
    disk::Disk,
};

const NAMES: [&str; 4] = ["VictoriaMetrics", "Prometheus", "one node", "ring"];

/// Pairs of indexes into `NAMES`. The report gives the ratio of the first deployment's cost to the second's.
const RATIOS: [(usize, usize); 4] = [(2, 0), (3, 0), (2, 1), (3, 1)];

/// The lengths of compacted blocks.
const BLOCK_HOURS: [i64; 4] = [14 * 24, 48, 8, 2];

const GRAPH_STEPS: i64 = 720;

/// A request is repeated for about this much CPU time in each round.
const ROUND_MS: f64 = 100.0;

type AllSeries = Vec<(Labels, Metric, usize)>;

/// Writes the samples from `start` until before `end` as compacted blocks. Returns the chunk bytes of each metric.
fn write_blocks(all: &AllSeries, mut start: i64, end: i64, dir: &Path) -> anyhow::Result<[usize; METRICS.len()]> {
    let pairs = all.iter().flat_map(|(labels, ..)| labels.iter());
    let symbols: BTreeSet<&str> = pairs.flat_map(|(name, value)| [name, value]).collect();
    let mut bytes = [0; METRICS.len()];
    while start < end {
        let mut ends = BLOCK_HOURS
            .iter()
            .map(|hours| (start / (hours * HOUR_MS) + 1) * hours * HOUR_MS);
        let next = ends
            .find(|next| *next <= end)
            .context("the history ends within a block")?;
        let meta = BlockMeta::new(((start as u128) << 80).into(), start, next);
        let meta = meta.with_thanos([("replica".to_owned(), "0".to_owned())].into(), "receive");
        let mut writer = BlockWriter::create(Arc::new(Disk), dir, meta, &symbols)?;
        for (labels, metric, number) in all {
            let mut samples = SampleBuffer::default();
            (metric.samples(*number, start, next)).for_each(|(at, value)| samples.push_float(at, value));
            let chunks = encode_samples(&samples);
            bytes[metric.replicas - 1] += chunks.iter().map(|chunk| chunk.data.len()).sum::<usize>();
            writer.add_series(labels, &chunks)?;
        }
        writer.finish()?;
        start = next;
    }
    Ok(bytes)
}

/// Gives the directory `to` the files of `from`, as hard links.
fn link(from: &Path, to: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            link(&entry.path(), &to.join(entry.file_name()))?;
        } else {
            fs::hard_link(entry.path(), to.join(entry.file_name()))?;
        }
    }
    Ok(())
}

/// Gives the blocks in `bucket` the format that they have in a new installation.
fn convert(bucket: &Path) -> anyhow::Result<()> {
    let bucket = format!("--objstore.config={{type: FILESYSTEM, config: {{directory: {bucket:?}}}}}");
    for tool in [["convert", "--to=columnar"], ["cleanup", "--delete-delay=0s"]] {
        let mut command = Command::new(narthex_binary()?);
        let output = command.args(["tools", "bucket"]).args(tool).arg(&bucket).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

/// Sends the samples from `start` until before `end`, in requests of `series` series and `width_ms` milliseconds.
fn push(
    server: &Server,
    all: &AllSeries,
    (start, end): (i64, i64),
    (series, width_ms): (usize, i64),
) -> anyhow::Result<()> {
    let mut probe = server.probe();
    for from in (start..end).step_by(width_ms as usize) {
        for some in all.chunks(series) {
            let series = Vec::from_iter(some.iter().map(|(labels, metric, number)| {
                let samples = Vec::from_iter(metric.samples(*number, from, end.min(from + width_ms)));
                AnySeries::new(&Vec::from_iter(labels.iter()), &samples)
            }));
            let response = probe.push(&series)?;
            ensure!(response.status == 204, "{}: {}", server.launch().name, response.text());
        }
    }
    Ok(())
}

/// Returns the CPU milliseconds that `requests` take together on each deployment, as the median over the rounds.
fn measure(deployments: &[Deployment<'_>], metric: Metric, requests: &[String]) -> anyhow::Result<Vec<f64>> {
    // VictoriaMetrics defines `rate` differently, and neither it nor Prometheus deduplicates.
    let compared = &deployments[if metric.replicas == 1 { 1 } else { 2 }..];
    for request in requests {
        let results = compared.iter().map(|deployment| deployment.query(request));
        let results = results.collect::<anyhow::Result<Vec<_>>>()?;
        let first = results[0];
        let is_same = results
            .iter()
            .all(|of| of.items == first.items && (of.sum - first.sum).abs() <= first.sum * 1e-9);
        ensure!(is_same && first.items > 0, "{request}: {results:?}");
    }
    let cost = |deployment: &Deployment<'_>, repeats| -> anyhow::Result<f64> {
        requests.iter().map(|request| deployment.cpu_ms(request, repeats)).sum()
    };
    let mut rounds = vec![Vec::new(); deployments.len()];
    let first = deployments.iter().map(|deployment| cost(deployment, 1));
    let first = first.collect::<anyhow::Result<Vec<_>>>()?;
    for _ in 0..ROUNDS {
        for ((deployment, first), rounds) in deployments.iter().zip(&first).zip(&mut rounds) {
            rounds.push(cost(deployment, (ROUND_MS / first).clamp(1.0, 20.0) as u32)?);
        }
    }
    Ok(rounds.into_iter().map(median).collect())
}

/// Runs the benchmark in temporary directories below `dir`, and returns the report.
pub(crate) fn run(dir: &Path, binaries: &Binaries) -> anyhow::Result<String> {
    let end = now_ms() / 60_000 * 60_000 - 60_000;
    let edge = (end - HOUR_MS) / (2 * HOUR_MS) * 2 * HOUR_MS;
    let start = edge - 30 * 24 * HOUR_MS;
    let mut all = AllSeries::new();
    for metric in METRICS {
        all.extend(
            metric
                .labels()?
                .into_iter()
                .map(|(labels, number)| (labels, metric, number)),
        );
    }
    all.sort_by(|a, b| a.0.cmp(&b.0));
    let dirs = NAMES.map(|_| tempfile::tempdir_in(dir));
    let dirs = dirs.into_iter().collect::<Result<Vec<_>, _>>()?;
    let victoria = Contestant::VictoriaMetrics.launch(dirs[0].path(), binaries)?;
    let victoria = victoria
        .with("-search.disableCache")
        .with("-search.latencyOffset=0s")
        .with("-retentionPeriod=1y");
    let prometheus = Contestant::Prometheus.launch(dirs[1].path(), binaries)?;
    let prometheus = prometheus
        .with("--storage.tsdb.retention.time=1y")
        .with("--storage.tsdb.max-block-duration=2h");
    fs::create_dir_all(&prometheus.data)?;
    let stored = write_blocks(&all, start, edge, &prometheus.data)?;
    let converted = dirs[2].path().join("converted");
    link(&prometheus.data, &converted)?;
    convert(&converted)?;
    let mut deployments = Vec::new();
    for (dir, nodes) in dirs[2..].iter().zip([1, 3]) {
        link(&converted, &dir.path().join("bucket"))?;
        let flag = format!("--query.replica-label={REPLICA_LABEL}");
        deployments.push(Deployment::narthex(dir.path(), nodes, &[&flag])?);
    }
    let peers = [
        Deployment::peer(dirs[0].path(), &victoria)?,
        Deployment::peer(dirs[1].path(), &prometheus)?,
    ];
    deployments.splice(..0, peers);
    push(&deployments[0].servers[0], &all, (start, edge), (1, edge - start))?;
    for deployment in &deployments {
        push(&deployment.servers[0], &all, (edge, end), (all.len(), 10 * 60_000))?;
    }
    for route in ["/internal/force_flush", "/internal/force_merge"] {
        deployments[0].servers[0].api().get(route)?;
    }
    deployments.iter().try_for_each(Deployment::settle)?;

    let ratios = RATIOS.map(|(of, to)| format!("{} / {}", NAMES[of], NAMES[to]));
    let header = ["CPU ms"].into_iter().chain(NAMES).map(str::to_owned);
    let mut table = vec![Vec::from_iter(
        header.chain(ratios).chain(["sent to the ring's querier".to_owned()]),
    )];
    let mut row = |name: String, costs: &[f64], sent: String| {
        let times = costs.iter().map(|cost| format!("{cost:.1}"));
        let ratios = RATIOS.map(|(of, to)| format!("{:.2}", costs[of] / costs[to]));
        table.push([name].into_iter().chain(times).chain(ratios).chain([sent]).collect());
    };
    let mut means = [1.0; NAMES.len()];
    for ((metric, stored), suffix) in METRICS.into_iter().zip(stored).zip(["", ", HA pair"]) {
        for (name, hours, window) in GRAPHS {
            let [from, to, step] = [end - hours * HOUR_MS, end, hours * HOUR_MS / GRAPH_STEPS].map(seconds);
            let parameters = [
                ("query", &*metric.graph(window)),
                ("start", &from),
                ("end", &to),
                ("step", &step),
            ];
            let request = format!("/api/v1/query_range?{}", form(&parameters));
            let share = deployments[3].received_bytes(&request)?
                / (stored as f64 * (hours * HOUR_MS) as f64 / (edge - start) as f64);
            let costs = measure(&deployments, metric, &[request])?;
            for (mean, cost) in means.iter_mut().zip(&costs) {
                *mean *= cost.powf(1.0 / (METRICS.len() * GRAPHS.len()) as f64);
            }
            row(format!("{name}{suffix}"), &costs, format!("{:.1} %", 100.0 * share));
        }
        let rule = |window| {
            format!(
                "/api/v1/query?{}",
                form(&[("query", &metric.error_ratio(window)), ("time", &seconds(end))])
            )
        };
        row(
            format!("SLO rules{suffix}"),
            &measure(&deployments, metric, &SLO_WINDOWS.map(rule))?,
            String::new(),
        );
    }
    row("geometric mean of the graphs".to_owned(), &means, String::new());
    Ok(aligned(&table))
}
