//! Starts Narthex, Thanos and Prometheus processes on loopback.

use anyhow::{Context, Result};
use loadtest::harness::{
    http::Url,
    process::{Launch, Server, free_port, newer_peer},
};
use serde_json::json;
use std::{path::PathBuf, time::Duration};
use tempfile::TempDir;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

fn peer(name: &str) -> Result<PathBuf> {
    let plain = std::env::var_os("NARTHEX_PEERS").map(|folder| PathBuf::from(folder).join(name));
    let found = plain.filter(|path| path.is_file()).or_else(|| newer_peer(name));
    found.with_context(|| format!("set NARTHEX_PEERS to a folder that contains the program {name}"))
}

fn address() -> Result<String> {
    Ok(format!("127.0.0.1:{}", free_port()?))
}

/// The addresses and directory of a process, and the process once it is started.
pub(crate) struct Node {
    server: Option<Server>,
    pub(crate) launch: Launch,
    pub(crate) grpc: String,
    pub(crate) write: Url,
    dir: TempDir,
}

impl Node {
    pub(crate) fn narthex(role: Option<&str>) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let mut launch = Launch::narthex(dir.path())?.with("--web.enable-admin-api");
        launch.arguments.splice(..0, role.map(str::to_owned));
        let grpc = launch
            .arguments
            .iter()
            .find_map(|flag| flag.strip_prefix("--grpc.address="));
        Ok(Self {
            server: None,
            grpc: grpc.context("no gRPC address")?.to_owned(),
            write: launch.write_url(),
            launch,
            dir,
        })
    }

    pub(crate) fn thanos(role: &str) -> Result<Self> {
        let mut node = Self::narthex(None)?;
        let data = node.launch.data.display();
        let mut flags = vec![role.to_owned(), format!("--http-address={}", node.launch.url.authority)];
        if !matches!(role, "compact" | "query-frontend") {
            flags.push(format!("--grpc-address={}", node.grpc));
        }
        if matches!(role, "compact" | "store" | "rule") {
            flags.push(format!("--data-dir={data}"));
        }
        if role == "receive" {
            node.write = Url::parse(&format!("http://{}/api/v1/receive", address()?))?;
            flags.extend([
                format!("--tsdb.path={data}"),
                format!("--remote-write.address={}", node.write.authority),
                format!("--receive.capnproto-address={}", address()?),
                "--tsdb.max-exemplars=100".to_owned(),
                "--label=replica=\"thanos\"".to_owned(),
            ]);
        }
        node.launch = Launch {
            name: format!("thanos {role}"),
            binary: peer("thanos")?,
            arguments: flags,
            ..node.launch.clone()
        };
        Ok(node)
    }

    pub(crate) fn prometheus(configuration: &str) -> Result<Self> {
        let mut node = Self::narthex(None)?;
        node.launch = Launch::prometheus(node.dir.path(), configuration)?;
        node.launch.binary = peer("prometheus-3.17")?;
        node.write = node.launch.write_url();
        Ok(node)
    }

    pub(crate) fn start(mut self, flags: &[&str]) -> Result<Self> {
        self.launch.arguments.extend(flags.iter().map(|flag| flag.to_string()));
        self.server = Some(self.launch.start()?);
        Ok(self)
    }

    /// Runs a command that must end successfully.
    pub(crate) fn run(mut self, flags: &[&str]) -> Result<()> {
        self.launch.arguments.extend(flags.iter().map(|flag| flag.to_string()));
        let mut process = self.launch.spawn()?;
        anyhow::ensure!(process.wait_end(TIMEOUT)?.success(), "{}", process.log_tail());
        Ok(())
    }

    /// Stops the process gracefully, which makes a Thanos receiver upload its head.
    pub(crate) fn stop(mut self) -> Result<()> {
        self.server.take().context("not started")?.terminate(TIMEOUT).map(drop)
    }

    /// The flag that makes a querier read this process.
    pub(crate) fn endpoint(&self) -> String {
        format!("--endpoint={}", self.grpc)
    }

    /// Writes a file into its directory and returns the path.
    pub(crate) fn file(&self, name: &str, content: impl ToString) -> Result<String> {
        let path = self.dir.path().join(name);
        std::fs::write(&path, content.to_string())?;
        Ok(path.display().to_string())
    }
}

/// A filesystem bucket and the flag that configures it in both programs.
pub(crate) fn bucket() -> Result<(TempDir, String)> {
    let dir = tempfile::tempdir()?;
    let config = json!({"type": "FILESYSTEM", "config": {"directory": dir.path()}});
    Ok((dir, format!("--objstore.config={config}")))
}
