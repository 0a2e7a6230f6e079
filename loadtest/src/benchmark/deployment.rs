//! The processes of a query benchmark, and their CPU time per request.

use crate::{
    driver::write::{Plan, write},
    harness::{
        api::seconds,
        http::{Client, form},
        meter::cpu_time,
        process::{Launch, Server},
    },
    workload::{panels::Form, population::Workload},
};
use anyhow::{Context, ensure};
use serde_json::Value;
use std::{
    path::Path,
    sync::atomic::AtomicBool,
    thread,
    time::{Duration, Instant},
};

/// Each figure is the median of this many rounds.
pub(super) const ROUNDS: usize = 3;

const TIMEOUT: Duration = Duration::from_secs(120);

/// The time span of a graph or a lookup.
const SPAN_MS: i64 = 45 * 60_000;

impl Form {
    /// Returns the URL path and parameters that evaluate `expression` at the end of the `plan`'s time range.
    pub(super) fn request(self, expression: &str, plan: &Plan) -> String {
        let end = plan.start + (plan.scrapes as i64 - 1) * plan.step;
        // Evaluate instant queries one step before the newest sample, so that they have to decode chunks.
        let [start, end, step, time] = [end - SPAN_MS, end, 15_000, end - plan.step].map(seconds);
        let (start, end) = (("start", &*start), ("end", &*end));
        let (query, selector) = (("query", expression), ("match[]", expression));
        match self {
            Self::Graph => format!("/api/v1/query_range?{}", form(&[query, start, end, ("step", &step)])),
            Self::Instant => format!("/api/v1/query?{}", form(&[query, ("time", &time)])),
            Self::Series => format!("/api/v1/series?{}", form(&[selector, start, end])),
            Self::Values(label) => format!("/api/v1/label/{label}/values?{}", form(&[selector, start, end])),
        }
    }
}

/// A summary of a response, for comparing results.
#[derive(Debug, Clone, Copy)]
pub(super) struct Summary {
    /// Number of series or label values in the result.
    pub(super) items: usize,
    /// Sum of all finite values in the result.
    pub(super) sum: f64,
}

/// Running processes. The last one serves the queries.
pub(super) struct Deployment<'a> {
    pub(super) servers: Vec<Server>,
    dir: &'a Path,
    flags: Vec<String>,
}

impl<'a> Deployment<'a> {
    /// Starts Narthex: a single process if `nodes` is 1, or else a ring with three copies and a querier.
    pub(super) fn narthex(dir: &'a Path, nodes: usize, flags: &[&str]) -> anyhow::Result<Self> {
        let mut cluster = Self {
            servers: Vec::new(),
            dir,
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
        };
        if nodes == 1 {
            cluster.servers.push(cluster.launch("", 0)?.start()?);
            return Ok(cluster);
        }
        let launches = (0..nodes).map(|number| cluster.launch("receive", number));
        let launches = launches.collect::<anyhow::Result<Vec<_>>>()?;
        let join = format!(
            "--cluster.join={}",
            Vec::from_iter(launches.iter().map(Launch::grpc_address)).join(",")
        );
        for launch in launches {
            let member = launch.with(&join).with("--cluster.replication-factor=3");
            cluster.servers.push(member.spawn()?);
        }
        cluster.wait_for_ring(nodes)?;
        cluster.servers.push(cluster.launch("query", 0)?.with(&join).start()?);
        Ok(cluster)
    }

    /// Starts another product for comparison.
    pub(super) fn peer(dir: &'a Path, launch: &Launch) -> anyhow::Result<Self> {
        Ok(Self {
            servers: vec![launch.start()?],
            dir,
            flags: Vec::new(),
        })
    }

    fn wait_for_ring(&mut self, nodes: usize) -> anyhow::Result<()> {
        for server in &mut self.servers[..nodes] {
            server.wait_ready(TIMEOUT)?;
            let is_up = |line: &&str| line.starts_with("narthex_receiver_peer_up{") && line.ends_with(" 1");
            wait_for("the ring", || {
                let (ring, metrics) = (server.api().get("/ring")?.text(), server.api().get("/metrics")?.text());
                Ok(ring.matches("ACTIVE").count() == nodes && metrics.lines().filter(is_up).count() == nodes - 1)
            })?;
        }
        Ok(())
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

    /// Sends a workload to the server with this index.
    pub(super) fn write(&self, server: usize, plan: &Plan, workload: &impl Workload) -> anyhow::Result<()> {
        let plan = Plan {
            url: self.servers[server].launch().write_url(),
            ..plan.clone()
        };
        let outcome = write(&plan, workload, &(), &AtomicBool::new(false), &|_| {})?;
        ensure!(
            outcome.refused + outcome.unknown == 0,
            "writes failed: {:?}",
            outcome.errors
        );
        Ok(())
    }

    /// Stops a ring member, runs `meanwhile` with the others, and starts it again.
    pub(super) fn restart(
        &mut self,
        member: usize,
        meanwhile: impl Fn(&Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let server = self.servers.remove(member);
        let launch = server.launch().clone();
        server.terminate(TIMEOUT)?;
        meanwhile(self)?;
        self.servers.insert(member, launch.spawn()?);
        self.wait_for_ring(self.servers.len() - 1)
    }

    pub(super) fn cpu(&self) -> anyhow::Result<Duration> {
        self.servers.iter().map(|server| cpu_time(server.pid())).sum()
    }

    /// Waits for the work that follows the writes: copies beyond the quorum, checkpoints, merges and listings.
    pub(super) fn settle(&self) -> anyhow::Result<()> {
        thread::sleep(Duration::from_secs(5));
        wait_for("idle servers", || {
            let before = self.cpu()?;
            thread::sleep(Duration::from_secs(1));
            Ok(self.cpu()? - before < Duration::from_millis(100))
        })
    }

    fn send(&self, request: &str) -> anyhow::Result<Vec<u8>> {
        let headers = [("Cache-Control".to_owned(), "no-store".to_owned())];
        let url = &self.servers.last().context("no server")?.launch().url;
        let response = Client::new(url, &headers, TIMEOUT).get(request)?;
        ensure!(response.status == 200, "{request}: {}", response.text());
        Ok(response.body)
    }

    pub(super) fn query(&self, request: &str) -> anyhow::Result<Summary> {
        let body: Value = serde_json::from_slice(&self.send(request)?)?;
        ensure!(body["warnings"].is_null(), "{request}: {}", body["warnings"]);
        let items = body["data"]["result"].as_array().or(body["data"].as_array());
        let items = items.context("the response has no result")?;
        let points = (items.iter()).flat_map(|of| of["values"].as_array().into_iter().flatten().chain([&of["value"]]));
        let values = points.filter_map(|point| point[1].as_str()?.parse::<f64>().ok());
        Ok(Summary {
            items: items.len(),
            sum: values.filter(|value| value.is_finite()).sum(),
        })
    }

    /// Returns the bytes of series and partial results that the querier gets from its sources for a PromQL request.
    pub(super) fn received_bytes(&self, request: &str) -> anyhow::Result<f64> {
        let body: Value = serde_json::from_slice(&self.send(&format!("{request}&stats=all"))?)?;
        let selectors = body["data"]["stats"]["selectors"]
            .as_array()
            .context("the response has no statistics")?;
        Ok(selectors.iter().filter_map(|selector| selector["bytes"].as_f64()).sum())
    }

    /// The CPU time of all processes for one request, as the mean of `repeats`.
    pub(super) fn cpu_ms(&self, request: &str, repeats: u32) -> anyhow::Result<f64> {
        let before = self.cpu()?;
        (0..repeats).try_for_each(|_| self.send(request).map(drop))?;
        Ok(((self.cpu()? - before) / repeats).as_secs_f64() * 1e3)
    }

    pub(super) fn cut(&self) -> anyhow::Result<()> {
        for server in self.servers.iter().filter(|server| server.launch().name != "query0") {
            let response = Client::new(&server.launch().url, &[], TIMEOUT).post("/api/v1/admin/cut", "", b"")?;
            ensure!(response.status < 300, "cut: {}", response.text());
        }
        Ok(())
    }

    /// Replaces all processes with a store gateway and a querier.
    pub(super) fn serve_from_bucket(&mut self) -> anyhow::Result<()> {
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

pub(super) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
