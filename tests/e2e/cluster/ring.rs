//! Starts a ring of real processes and generates load on it.

use crate::cluster::{balancer::Balancer, wires::Wires};
use anyhow::{Context, ensure};
use loadtest::harness::wait::{eventually, until};
use loadtest::{
    driver::{
        ledger::{Ledger, LedgerWorkload, Run},
        outcome::Outcome,
        verify::{Findings, verify_nodes},
        write::{Plan, last_scrapes_start, write},
    },
    harness::{
        api::Api,
        clock::{now_ms, run_name},
        http::{Client, Url},
        process::{Launch, Server, narthex_binary},
    },
};
use std::{
    net::SocketAddr,
    path::PathBuf,
    process::Command,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

/// Timeout for every wait.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);

/// Runs `narthex tools ring …`. Returns whether it succeeded, and its output.
pub(crate) fn tools_ring(arguments: &[&str]) -> anyhow::Result<(bool, String)> {
    let output = Command::new(narthex_binary()?)
        .args(["tools", "ring"])
        .args(arguments)
        .output()?;
    let text = [output.stdout, output.stderr].concat();
    Ok((output.status.success(), String::from_utf8_lossy(&text).into_owned()))
}

/// A ring member: its launch settings and, while it runs, its process.
pub(crate) struct Node {
    pub(crate) launch: Launch,
    pub(crate) grpc: String,
    pub(crate) server: Option<Server>,
}

impl Node {
    pub(crate) fn http(&self) -> SocketAddr {
        self.launch.url.authority.parse().expect("a loopback address")
    }

    /// The ring as this node sees it.
    pub(crate) fn ring(&self) -> anyhow::Result<serde_json::Value> {
        let mut client = Client::new(&self.launch.url, &[], Duration::from_secs(10));
        let response = client.get("/api/v1/cluster/ring")?;
        ensure!(response.status == 200, "{}: {}", response.status, response.text());
        Ok(serde_json::from_str(&response.text())?)
    }

    /// Runs `narthex tools ring …` against this node and returns the output.
    pub(crate) fn tools_ring(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let url = format!("http://{}", self.launch.url.authority);
        let (done, output) = tools_ring(&[arguments, &["--server", &url]].concat())?;
        ensure!(done, "tools ring {arguments:?}: {output}");
        Ok(output)
    }

    pub(crate) fn start(&mut self) -> anyhow::Result<()> {
        self.server = Some(self.launch.start()?);
        Ok(())
    }

    pub(crate) fn kill(&mut self) -> anyhow::Result<()> {
        self.server.take().context("the node runs")?.kill()
    }
}

/// A ring with a load balancer in front.
pub(crate) struct Cluster {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) nodes: Vec<Node>,
    pub(crate) balancer: Balancer,
    /// The proxies between nodes, if the test injects network faults.
    pub(crate) wires: Option<Wires>,
    /// More flags for every node.
    pub(crate) flags: &'static [&'static str],
    /// Environment variables of the nodes that are started from now on.
    pub(crate) environment: Vec<(String, String)>,
}

impl Cluster {
    /// Starts `size` nodes with replication factor `copies` and waits until all are active.
    pub(crate) fn start(size: usize, copies: usize) -> anyhow::Result<Self> {
        Self::start_with_wires(None, size, copies)
    }

    /// Like `start`, with traffic between nodes routed through `wires`.
    pub(crate) fn start_with_wires(wires: Option<Wires>, size: usize, copies: usize) -> anyhow::Result<Self> {
        Self::launch(wires, size, copies, &[])
    }

    /// Like `start`, with extra flags for every node.
    pub(crate) fn start_with(size: usize, copies: usize, flags: &'static [&'static str]) -> anyhow::Result<Self> {
        Self::launch(None, size, copies, flags)
    }

    fn launch(
        wires: Option<Wires>,
        size: usize,
        copies: usize,
        flags: &'static [&'static str],
    ) -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        let mut cluster = Self {
            flags,
            environment: Vec::new(),
            wires,
            dir,
            nodes: Vec::new(),
            balancer: Balancer::start(Vec::new())?,
        };
        for _ in 0..size {
            cluster.join(copies)?;
        }
        cluster.wait_active(size)?;
        // A node shows a new ring a moment before it places series by it.
        for server in cluster.nodes.iter().flat_map(|node| &node.server) {
            eventually(|| {
                let page = server.api().get("/metrics")?.text();
                let is_up = |line: &&str| line.starts_with("narthex_receiver_peer_up{") && line.ends_with(" 1");
                ensure!(page.lines().filter(is_up).count() == size - 1, "{}", server.log_tail());
                Ok(())
            })?;
        }
        Ok(cluster)
    }

    /// Starts another node, which joins the ring.
    pub(crate) fn join(&mut self, copies: usize) -> anyhow::Result<()> {
        self.join_with(narthex_binary()?, copies)
    }

    /// Like `join`, with the given binary.
    pub(crate) fn join_with(&mut self, binary: PathBuf, copies: usize) -> anyhow::Result<()> {
        self.spawn(binary, copies)?;
        let node = self.nodes.last_mut().context("no node")?;
        node.server.as_mut().context("the node runs")?.wait_ready(TIMEOUT)?;
        self.balancer.add(node.http());
        Ok(())
    }

    /// Starts another node without waiting for it, and without adding it to the balancer.
    pub(crate) fn spawn(&mut self, binary: PathBuf, copies: usize) -> anyhow::Result<()> {
        let number = self.nodes.len();
        let home = self.dir.path().join(format!("node{number}"));
        std::fs::create_dir(&home)?;
        let bucket = self.dir.path().join("bucket");
        let objstore = format!(
            "{{type: FILESYSTEM, config: {{directory: {:?}}}}}",
            bucket.display().to_string()
        );
        let mut launch = Launch::narthex(&home)?
            .with(&format!("--objstore.config={objstore}"))
            .with("--store.sync-interval=1s")
            .with("--web.enable-admin-api");
        launch = self.flags.iter().fold(launch, |launch, flag| launch.with(flag));
        launch.binary = binary;
        launch.environment.extend(self.environment.iter().cloned());
        let mut grpc = grpc_of(&launch)?;
        if let Some(wires) = &self.wires {
            grpc = wires.before(number, grpc.parse()?)?.to_string();
            launch = launch.with(&format!("--cluster.advertise={grpc}"));
        }
        launch = match self.nodes.first() {
            None => launch.with(&format!("--cluster.replication-factor={copies}")),
            Some(first) => launch.with(&format!("--cluster.join={}", first.grpc)),
        };
        launch.arguments.insert(0, "receive".to_owned());
        let mut node = Node {
            launch,
            grpc,
            server: None,
        };
        let server = node.launch.spawn()?;
        if let Some(wires) = &self.wires {
            wires.set_pid(number, server.pid());
        }
        node.server = Some(server);
        self.nodes.push(node);
        Ok(())
    }

    /// Waits until every running node sees `active` active members.
    pub(crate) fn wait_active(&self, active: usize) -> anyhow::Result<()> {
        self.wait("all members are active", |ring| {
            let members = ring["members"].as_array().map_or(&[][..], Vec::as_slice);
            members.iter().filter(|member| member["state"] == "ACTIVE").count() == active
        })
    }

    /// Waits until `holds` is true for the ring as seen by every running node.
    pub(crate) fn wait(&self, what: &str, holds: impl Fn(&serde_json::Value) -> bool) -> anyhow::Result<()> {
        let running = || self.nodes.iter().filter(|node| node.server.is_some());
        let check = |node: &Node| {
            let ring = node.ring()?;
            ensure!(holds(&ring), "{} sees {ring}", node.grpc);
            Ok(())
        };
        eventually(|| running().try_for_each(check)).with_context(|| format!("waited until {what}\n{}", self.logs()))
    }

    pub(crate) fn kill(&mut self, number: usize) -> anyhow::Result<()> {
        self.balancer.set(self.nodes[number].http(), false);
        self.nodes[number].kill()
    }

    /// Restarts a node and returns the time until it was ready.
    pub(crate) fn restart(&mut self, number: usize) -> anyhow::Result<Duration> {
        let begun = Instant::now();
        self.nodes[number].start()?;
        let taken = begun.elapsed();
        self.balancer.set(self.nodes[number].http(), true);
        Ok(taken)
    }

    /// Verifies each running node's local data against the ledger. Each is read through a dedicated querier, since its
    /// own API returns the whole ring's data. Acknowledged samples must be on at least `copies_min` nodes.
    pub(crate) fn verify(&self, ledger: &Ledger, copies_min: usize) -> anyhow::Result<Findings> {
        let running = self.nodes.iter().filter(|node| node.server.is_some());
        let queriers: Vec<Server> = running
            .enumerate()
            .map(|(number, node)| self.querier_of(number, node))
            .collect::<anyhow::Result<_>>()?;
        let mut apis: Vec<Api> = queriers.iter().map(Server::api).collect();
        verify_nodes(&mut apis, copies_min, ledger, &|_| ())
    }

    /// Prints a scenario's results, and asserts that no write failed and that every acknowledged sample is on at least
    /// `copies_min` running nodes.
    pub(crate) fn check(&self, scenario: &str, written: &Written, copies_min: usize) -> anyhow::Result<()> {
        let outcome = &written.outcome;
        println!(
            "{scenario}: {} samples, p50 {} ms, p99 {} ms, longest {} ms, failed attempts {:?}",
            outcome.samples, outcome.ack_ms.p50, outcome.ack_ms.p99, outcome.ack_ms.max, outcome.errors
        );
        let result = (outcome.refused, outcome.unknown);
        assert_eq!(result, (0, 0), "{:?}\n{}", outcome.first_refusal, self.logs());
        let findings = self.verify(&written.ledger, copies_min)?;
        println!("{findings}");
        assert!(findings.is_clean(), "{findings}\n{}", self.logs());
        Ok(())
    }

    /// Starts a querier with only this node as endpoint. Over gRPC, a member serves only its local data.
    fn querier_of(&self, number: usize, node: &Node) -> anyhow::Result<Server> {
        let home = self.dir.path().join(format!("querier{number}-{}", run_name()));
        std::fs::create_dir(&home)?;
        let endpoint = format!("--endpoint={}", grpc_of(&node.launch)?);
        let mut launch = Launch::narthex(&home)?
            .with(&endpoint)
            .with("--endpoint.interval=1s")
            .with("--query.partial-response=false");
        launch.arguments.insert(0, "query".to_owned());
        launch.start()
    }

    /// Verifies that every running node returns the whole ring's data.
    pub(crate) fn verify_whole(&self, ledger: &Ledger) -> anyhow::Result<Findings> {
        let running = self.nodes.iter().filter_map(|node| node.server.as_ref());
        let mut apis: Vec<Api> = running.map(Server::api).collect();
        let copies = apis.len();
        verify_nodes(&mut apis, copies, ledger, &|_| ())
    }

    pub(crate) fn logs(&self) -> String {
        let running = self.nodes.iter().filter_map(|node| node.server.as_ref());
        running
            .map(|server| format!("--- {}\n{}\n", server.launch().url.authority, server.log_tail()))
            .collect()
    }
}

pub(crate) fn grpc_of(launch: &Launch) -> anyhow::Result<String> {
    let flag = launch
        .arguments
        .iter()
        .find_map(|argument| argument.strip_prefix("--grpc.address="));
    Ok(flag.context("the launch names its gRPC address")?.to_owned())
}

/// The parameters of the write load.
#[derive(Clone)]
pub(crate) struct Load {
    pub(crate) series: usize,
    pub(crate) batch: usize,
    pub(crate) rate: f64,
    /// Maximum retries per request.
    pub(crate) retries: u32,
}

impl Default for Load {
    fn default() -> Self {
        Self {
            series: 2_000,
            batch: 200,
            rate: 20_000.0,
            retries: 1,
        }
    }
}

impl Load {
    /// 50,000 samples per second in requests of realistic size. Smaller requests would measure the disk's fsync rate,
    /// since each connection has one request in flight.
    pub(crate) fn full() -> Self {
        Self {
            series: 10_000,
            batch: 1_000,
            rate: 50_000.0,
            ..Self::default()
        }
    }
}

/// The result of a write run, and the ledger that records which samples were acknowledged.
pub(crate) struct Written {
    pub(crate) outcome: Outcome,
    pub(crate) ledger: Ledger,
}

/// The number of samples in completed requests, updated while the load runs.
pub(crate) struct Progress<'a>(&'a AtomicU64);

impl Progress<'_> {
    /// Waits until requests with `samples` more samples have completed.
    pub(crate) fn wait(&self, samples: u64) -> anyhow::Result<()> {
        let goal = self.0.load(Ordering::Relaxed) + samples;
        until("more samples are acknowledged", || {
            self.0.load(Ordering::Relaxed) >= goal
        })
    }
}

/// Writes through the balancer while `scenario` runs.
pub(crate) fn under_load(
    cluster: &mut Cluster,
    load: &Load,
    scenario: impl FnOnce(&mut Cluster, &Progress<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<Written> {
    let run = new_run(load);
    let plan = plan(cluster, load, &run)?;
    let ledger = Ledger::new(run.clone(), None)?;
    let (stop, ended) = (AtomicBool::new(false), AtomicU64::new(0));
    let outcome = thread::scope(|scope| -> anyhow::Result<Outcome> {
        let workload = LedgerWorkload(run);
        let (plan, ledger, stop, ended) = (&plan, &ledger, &stop, &ended);
        let writer = scope.spawn(move || {
            write(plan, &workload, ledger, stop, &|samples| {
                ended.fetch_add(samples, Ordering::Relaxed);
            })
        });
        let result = scenario(cluster, &Progress(ended));
        stop.store(true, Ordering::Relaxed);
        let outcome = writer.join().expect("the writer does not panic")?;
        result?;
        Ok(outcome)
    })?;
    Ok(Written { outcome, ledger })
}

const SCRAPES: u64 = 3_500;
const STEP: i64 = 1_000;

fn new_run(load: &Load) -> Run {
    Run {
        name: run_name(),
        series: load.series,
        start: last_scrapes_start(now_ms(), SCRAPES, STEP),
        step: STEP,
    }
}

fn plan(cluster: &Cluster, load: &Load, run: &Run) -> anyhow::Result<Plan> {
    let url = Url::parse(&format!("http://{}/api/v1/write", cluster.balancer.address))?;
    Ok(Plan {
        scrapes: SCRAPES,
        start: run.start,
        step: run.step,
        batch: load.batch,
        connections: 6,
        rate: Some(load.rate),
        retries: load.retries,
        backoff_max: Duration::from_millis(200),
        timeout: Duration::from_secs(15),
        ..Plan::new(url, now_ms())
    })
}

/// Writes the same `scrapes` scrapes `times` times, each time with a new ledger.
pub(crate) fn write_again(cluster: &Cluster, load: &Load, scrapes: u64, times: usize) -> anyhow::Result<Vec<Written>> {
    let run = new_run(load);
    let plan = Plan {
        scrapes,
        rate: None,
        ..plan(cluster, load, &run)?
    };
    let mut all = Vec::new();
    for _ in 0..times {
        let ledger = Ledger::new(run.clone(), None)?;
        let workload = LedgerWorkload(run.clone());
        let outcome = write(&plan, &workload, &ledger, &AtomicBool::new(false), &|_| ())?;
        all.push(Written { outcome, ledger });
    }
    Ok(all)
}
