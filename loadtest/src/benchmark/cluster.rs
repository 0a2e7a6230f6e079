//! What queries cost in a replicated ring, as CPU time summed over all processes, beside one node with the same data.

use crate::{
    benchmark::compare::aligned,
    driver::write::{Plan, one_window_start, write},
    harness::{
        api::seconds,
        clock::now_ms,
        http::{Client, form},
        meter::cpu_time,
        process::{Launch, Server},
    },
    workload::{
        fleet::{Fleet, Shape},
        queries::QUERIES,
    },
};
use anyhow::{Context, ensure};
use serde_json::Value;
use std::{
    path::Path,
    sync::atomic::AtomicBool,
    thread,
    time::{Duration, Instant},
};

/// The queries, by their names in [`QUERIES`].
const NAMES: [&str; 4] = [
    "rate by mode",
    "quantile of buckets",
    "top ten pods",
    "count of everything",
];

/// Each figure is the median of this many rounds.
const ROUNDS: usize = 3;

/// Executions of a query in one round.
const REPEATS: u32 = 5;

/// Scrapes in the comparison of memory, which has ten times the series.
const MEMORY_SCRAPES: u64 = 4;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Running processes with data. The last one serves the queries.
struct Cluster<'a> {
    servers: Vec<Server>,
    plan: Plan,
    dir: &'a Path,
    flags: Vec<String>,
}

/// For each query its CPU time in milliseconds, and the sum of the values in its result.
type Costs = Vec<(f64, f64)>;

impl<'a> Cluster<'a> {
    /// One process alone, or a ring of `nodes` with three copies and a querier.
    fn start(dir: &'a Path, nodes: usize, fleet: &Fleet, plan: &Plan, flags: &[&str]) -> anyhow::Result<Self> {
        let mut cluster = Self {
            servers: Vec::new(),
            plan: plan.clone(),
            dir,
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
        };
        let role = if nodes == 1 { "" } else { "receive" };
        let launches = (0..nodes).map(|number| cluster.launch(role, number));
        let launches = launches.collect::<anyhow::Result<Vec<_>>>()?;
        let join = format!(
            "--cluster.join={}",
            Vec::from_iter(launches.iter().map(Launch::grpc_address)).join(",")
        );
        for launch in launches {
            let ring = launch.clone().with(&join).with("--cluster.replication-factor=3");
            cluster.servers.push(if nodes == 1 { launch } else { ring }.spawn()?);
        }
        for server in &mut cluster.servers {
            server.wait_ready(TIMEOUT)?;
            let is_up = |line: &&str| line.starts_with("narthex_receiver_peer_up{") && line.ends_with(" 1");
            wait_for("the ring", || {
                let (ring, metrics) = (server.api().get("/ring")?.text(), server.api().get("/metrics")?.text());
                let peers = metrics.lines().filter(is_up).count();
                Ok(nodes == 1 || (ring.matches("ACTIVE").count() == nodes && peers == nodes - 1))
            })?;
        }
        cluster.plan.url = cluster.servers[0].launch().write_url();
        let outcome = write(&cluster.plan, fleet, &(), &AtomicBool::new(false), &|_| {})?;
        ensure!(
            outcome.refused + outcome.unknown == 0,
            "writes failed: {:?}",
            outcome.errors
        );
        if nodes > 1 {
            cluster.servers.push(cluster.launch("query", 0)?.with(&join).start()?);
        }
        Ok(cluster)
    }

    fn launch(&self, role: &str, number: usize) -> anyhow::Result<Launch> {
        let dir = tempfile::tempdir_in(self.dir)?.keep();
        let mut launch = Launch::narthex(&dir)?;
        launch.name = format!("{role}{number}");
        if role != "store" {
            launch.arguments.extend(self.flags.iter().cloned());
        }
        if role != "query" {
            let bucket = self.dir.join("bucket");
            launch = launch.with(&format!(
                "--objstore.config={{type: FILESYSTEM, config: {{directory: {bucket:?}}}}}"
            ));
            launch = launch.with("--store.sync-interval=2s");
        }
        if matches!(role, "" | "receive") {
            launch = launch.with("--web.enable-admin-api");
        }
        launch
            .arguments
            .splice(..0, Some(role.to_owned()).filter(|role| !role.is_empty()));
        Ok(launch)
    }

    fn cpu(&self) -> anyhow::Result<Duration> {
        self.servers.iter().map(|server| cpu_time(server.pid())).sum()
    }

    /// Runs a query and sums the values of its result.
    fn query(&self, name: &str) -> anyhow::Result<f64> {
        let query = QUERIES
            .iter()
            .find(|query| query.name == name)
            .context("unknown query")?;
        let end = self.plan.start + (self.plan.scrapes as i64 - 1) * self.plan.step;
        // An instant query before the newest sample must decode chunks.
        let [start, end, step, time] = [end - 45 * 60_000, end, 15_000, end - self.plan.step].map(seconds);
        let parameters = [
            ("query", query.query),
            ("start", &start),
            ("end", &end),
            ("step", &step),
            ("time", &time),
        ];
        let path = if query.over_time { "query_range" } else { "query" };
        let headers = [("Cache-Control".to_owned(), "no-store".to_owned())];
        let mut client = Client::new(
            &self.servers.last().context("no server")?.launch().url,
            &headers,
            TIMEOUT,
        );
        let response = client.get(&format!("/api/v1/{path}?{}", form(&parameters)))?;
        let body: Value = serde_json::from_slice(&response.body)?;
        ensure!(
            response.status == 200 && body["warnings"].is_null(),
            "{name}: {} {}",
            body["error"],
            body["warnings"]
        );
        let series = body["data"]["result"].as_array().into_iter().flatten();
        let points = series.flat_map(|of| of["values"].as_array().into_iter().flatten().chain([&of["value"]]));
        let values = points.filter_map(|point| point[1].as_str()?.parse::<f64>().ok());
        Ok(values.filter(|value| value.is_finite()).sum())
    }

    fn measure(&self) -> anyhow::Result<Costs> {
        // Copies beyond the quorum, checkpoints and listings of the bucket go on for a while.
        thread::sleep(Duration::from_secs(5));
        wait_for("idle servers", || {
            let before = self.cpu()?;
            thread::sleep(Duration::from_secs(1));
            Ok(self.cpu()? - before < Duration::from_millis(100))
        })?;
        let cost = |name| {
            let (sum, mut rounds) = (self.query(name)?, Vec::new());
            for _ in 0..ROUNDS {
                let before = self.cpu()?;
                (0..REPEATS).try_for_each(|_| self.query(name).map(drop))?;
                rounds.push((self.cpu()? - before) / REPEATS);
            }
            rounds.sort();
            Ok((rounds[ROUNDS / 2].as_secs_f64() * 1e3, sum))
        };
        NAMES.into_iter().map(cost).collect()
    }

    fn cut(&self) -> anyhow::Result<()> {
        for server in self.servers.iter().filter(|server| server.launch().name != "query0") {
            let response = Client::new(&server.launch().url, &[], TIMEOUT).post("/api/v1/admin/cut", "", b"")?;
            ensure!(response.status < 300, "cut: {}", response.text());
        }
        Ok(())
    }

    /// Replaces all processes with a store gateway and a querier.
    fn serve_from_bucket(&mut self) -> anyhow::Result<()> {
        self.servers = vec![self.launch("store", 0)?.start()?];
        let endpoint = format!("--endpoint={}", self.servers[0].launch().grpc_address());
        self.servers.push(self.launch("query", 1)?.with(&endpoint).start()?);
        Ok(())
    }
}

fn wait_for(what: &str, is_done: impl Fn() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    let started = Instant::now();
    while !is_done()? {
        ensure!(started.elapsed() < TIMEOUT, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

/// A row of the table: CPU times, and the geometric mean of their ratios to `baseline`, whose results must be the same.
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

/// Runs all shapes in temporary directories below `dir`, and returns the report.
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
            let mut cluster = Cluster::start(dir.path(), nodes, &fleet, plan, flags)?;
            for (stage, (name, baseline)) in names.iter().enumerate() {
                match stage {
                    0 => {}
                    1 => cluster.cut()?,
                    _ => cluster.serve_from_bucket()?,
                }
                measured.push((name, cluster.measure().context(*name)?, baseline));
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
        let cluster = Cluster::start(dir.path(), 3, &fleet, &plan, &[])?;
        for _ in 0..ROUNDS {
            ensure!(
                cluster.query(NAMES[3])? == series as f64,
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
