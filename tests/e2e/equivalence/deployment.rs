//! Starts the processes of a read path, all with the same external labels and one bucket.

use anyhow::ensure;
use loadtest::harness::{
    http::Client,
    process::{Launch, Server},
    wait::eventually,
};
use std::{path::PathBuf, time::Duration};

const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Deployment(tempfile::TempDir);

impl Deployment {
    pub(crate) fn new() -> anyhow::Result<Self> {
        Ok(Self(tempfile::tempdir()?))
    }

    pub(crate) fn dir(&self, name: &str) -> anyhow::Result<PathBuf> {
        let dir = self.0.path().join(name);
        std::fs::create_dir_all(&dir)?;
        Ok(dir)
    }

    /// Returns the launch settings of a process with its own data directory. An empty `role` means all-in-one.
    pub(crate) fn process(&self, role: &str, number: usize) -> anyhow::Result<Launch> {
        let mut launch = Launch::narthex(&self.dir(&format!("{role}{number}"))?)?.with("--tenant.default=main");
        if !role.is_empty() {
            launch.arguments.insert(0, role.to_owned());
        }
        if role != "store" {
            launch = launch
                .with("--query.replica-label=replica")
                .with("--query.lookback-delta=1h");
        }
        if role != "query" {
            let bucket = self.dir("bucket")?;
            launch = launch.with(&format!(
                "--objstore.config={{type: FILESYSTEM, config: {{directory: {bucket:?}}}}}"
            ));
        }
        if matches!(role, "" | "receive") {
            let labels = format!("--label=env=prod,replica=node{number},receive_replica={number}");
            launch = launch.with(&labels).with("--web.enable-admin-api");
        }
        Ok(launch)
    }

    /// Three receivers with replication factor 3. `flags` gives further flags for each.
    pub(crate) fn ring(&self, flags: impl Fn(usize) -> Vec<String>) -> anyhow::Result<Vec<Server>> {
        let launches = (0..3)
            .map(|number| self.process("receive", number))
            .collect::<anyhow::Result<Vec<_>>>()?;
        let join = format!(
            "--cluster.join={}",
            launches.iter().map(grpc).collect::<Vec<_>>().join(",")
        );
        let mut ring = Vec::new();
        for (number, mut launch) in launches.into_iter().enumerate() {
            launch.arguments.extend(flags(number));
            ring.push(launch.with(&join).with("--cluster.replication-factor=3").spawn()?);
        }
        for server in &mut ring {
            server.wait_ready(TIMEOUT)?;
            eventually(|| {
                let page = server.api().get("/ring")?.text();
                ensure!(page.matches("ACTIVE").count() == 3, "{page}");
                // Also wait for the peer connections: the ring page shows a change shortly before writes use it.
                let metrics = server.api().get("/metrics")?.text();
                let is_up = |line: &&str| line.starts_with("narthex_receiver_peer_up{") && line.ends_with(" 1");
                ensure!(
                    metrics.lines().filter(is_up).count() == 2,
                    "the peers are not connected yet"
                );
                Ok(())
            })?;
        }
        Ok(ring)
    }

    /// Returns the launch settings of a query frontend whose split interval is short enough to split the tests'
    /// queries.
    pub(crate) fn frontend(&self, number: usize, downstream: &Server) -> anyhow::Result<Launch> {
        let mut launch = Launch::narthex(&self.dir(&format!("frontend{number}"))?)?;
        launch.arguments = vec![
            "query-frontend".to_owned(),
            format!("--http.address={}", launch.url.authority),
            format!(
                "--query-frontend.downstream-url=http://{}",
                downstream.launch().url.authority
            ),
            "--query-range.split-interval=3m".to_owned(),
        ];
        Ok(launch)
    }

    pub(crate) fn querier(&self, number: usize, endpoints: &[&Server]) -> anyhow::Result<Server> {
        let add = |launch: Launch, server: &&Server| launch.with(&format!("--endpoint={}", grpc(server.launch())));
        endpoints.iter().fold(self.process("query", number)?, add).start()
    }
}

pub(crate) fn grpc(launch: &Launch) -> &str {
    launch
        .arguments
        .iter()
        .find_map(|argument| argument.strip_prefix("--grpc.address="))
        .unwrap()
}

pub(crate) fn client(server: &Server, tenant: &str) -> Client {
    let header = (tenant != "main").then(|| ("X-Scope-OrgID".to_owned(), tenant.to_owned()));
    Client::new(&server.launch().url, header.as_slice(), TIMEOUT)
}

/// Cuts the heads of all tenants and uploads the blocks.
pub(crate) fn cut(server: &Server) -> anyhow::Result<()> {
    server
        .api()
        .call::<serde_json::Value>("/api/v1/admin/cut", &[])
        .map(drop)
}
