//! Compares the CPU time of queries in a replicated ring, summed over all processes, with one node on the same data.

use crate::{
    benchmark::{
        compare::aligned,
        deployment::{Deployment, ROUNDS, median},
    },
    driver::write::{Plan, one_window_start},
    harness::clock::now_ms,
    workload::{
        fleet::{Fleet, Shape},
        panels::Form,
        queries::QUERIES,
    },
};
use anyhow::{Context, ensure};
use std::path::Path;

/// The names of the queries to measure, as listed in [`QUERIES`].
const NAMES: [&str; 4] = [
    "rate by mode",
    "quantile of buckets",
    "top ten pods",
    "count of everything",
];

/// Executions of a query in one round.
const REPEATS: u32 = 5;

/// The number of scrapes in the memory comparison, which uses ten times as many series.
const MEMORY_SCRAPES: u64 = 4;

/// For each query its CPU time in milliseconds, and the sum of the values in its result.
type Costs = Vec<(f64, f64)>;

fn request(name: &str, plan: &Plan) -> anyhow::Result<String> {
    let query = QUERIES
        .iter()
        .find(|query| query.name == name)
        .context("unknown query")?;
    let form = if query.over_time { Form::Graph } else { Form::Instant };
    Ok(form.request(query.query, plan))
}

fn measure(cluster: &Deployment<'_>, plan: &Plan) -> anyhow::Result<Costs> {
    cluster.settle()?;
    let cost = |name| {
        let request = request(name, plan)?;
        let sum = cluster.query(&request)?.sum;
        let rounds = (0..ROUNDS).map(|_| cluster.cpu_ms(&request, REPEATS));
        Ok((median(rounds.collect::<anyhow::Result<_>>()?), sum))
    };
    NAMES.into_iter().map(cost).collect()
}

/// Formats a table row: the CPU times, and the geometric mean of their ratios to `baseline`. Fails if the query results
/// differ from the baseline's.
fn row(name: &str, costs: &Costs, (baseline_name, baseline): (&str, &Costs)) -> anyhow::Result<Vec<String>> {
    let mut logarithms = 0.0;
    for ((cpu, sum), (base, expected)) in costs.iter().zip(baseline) {
        ensure!(
            (sum - expected).abs() <= expected.abs() * 1e-9,
            "{name}: results sum to {sum}, not {expected}"
        );
        logarithms += (cpu / base).ln();
    }
    let ratio = format!("{:.2} × {baseline_name}", (logarithms / costs.len() as f64).exp());
    let times = costs.iter().map(|(cpu, _)| format!("{cpu:.0}"));
    Ok([name.to_owned()].into_iter().chain(times).chain([ratio]).collect())
}

/// Measures each cluster layout in temporary directories below `dir`, and returns the report.
pub(crate) fn run(dir: &Path, plan: &Plan, series: usize) -> anyhow::Result<String> {
    let mut table = vec![Vec::from_iter(
        ["CPU ms"].into_iter().chain(NAMES).chain(["ratio"]).map(str::to_owned),
    )];
    for (replicas, prefix, flags) in [(1, "", &[][..]), (2, "HA pair: ", &["--query.replica-label=replica"])] {
        let shape = Shape::plain(series / replicas, plan.step);
        let fleet = Fleet::new(Shape { replicas, ..shape })?;
        let mut measured: Vec<(&str, Costs, &str)> = Vec::new();
        for (nodes, names) in [
            (1, &[("one node", "one node"), ("one node, cut", "one node")][..]),
            (
                3,
                &[
                    ("3 nodes", "one node"),
                    ("3 nodes, cut", "one node"),
                    ("store, 3 copies", "one node"),
                ],
            ),
            (6, &[("6 nodes", "3 nodes")]),
        ] {
            let dir = tempfile::tempdir_in(dir)?;
            let mut cluster = Deployment::narthex(dir.path(), nodes, flags)?;
            cluster.write(0, plan, &fleet)?;
            for (stage, (name, baseline)) in names.iter().enumerate() {
                match stage {
                    0 => {}
                    1 => cluster.cut()?,
                    _ => cluster.serve_from_bucket()?,
                }
                measured.push((name, measure(&cluster, plan).context(*name)?, baseline));
            }
        }
        for (name, costs, baseline) in &measured {
            let base = measured
                .iter()
                .find(|(name, ..)| name == baseline)
                .context("no baseline")?;
            table.push(row(&format!("{prefix}{name}"), costs, (baseline, &base.1))?);
        }
    }
    let plan = Plan {
        scrapes: MEMORY_SCRAPES,
        start: one_window_start(now_ms(), MEMORY_SCRAPES, plan.step),
        ..plan.clone()
    };
    let mut peaks = Vec::new();
    for series in [series, series * 10] {
        let (dir, fleet) = (tempfile::tempdir_in(dir)?, Fleet::new(Shape::plain(series, plan.step))?);
        let cluster = Deployment::narthex(dir.path(), 3, &[])?;
        cluster.write(0, &plan, &fleet)?;
        for _ in 0..ROUNDS {
            ensure!(
                cluster.query(&request(NAMES[3], &plan)?)?.sum == series as f64,
                "not all {series} series were counted"
            );
        }
        peaks.push(cluster.servers[3].usage()?.resident_peak as f64 / f64::from(1 << 20));
    }
    Ok(format!(
        "{}\n\nPeak memory of the querier after counting all series: {:.0} MiB, and {:.0} MiB for ten times as many ({:.2} ×).",
        aligned(&table),
        peaks[0],
        peaks[1],
        peaks[1] / peaks[0]
    ))
}
