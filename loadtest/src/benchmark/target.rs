//! The servers under test: how each is started, flushed and stopped.

use crate::harness::{
    http::Client,
    process::{Launch, PROMETHEUS, Server, VICTORIA_METRICS, narthex_binary, newer_peer},
};
use anyhow::{Context, ensure};
use std::{
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

/// The Prometheus endpoint that writes all data into a block.
const SNAPSHOT: &str = "/api/v1/admin/tsdb/snapshot";

/// A server to benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Contestant {
    /// Narthex, which acknowledges after the fsync.
    Narthex,
    /// VictoriaMetrics, which acknowledges from memory.
    VictoriaMetrics,
    /// Prometheus, which acknowledges before its log is synced.
    Prometheus,
    /// The minimal receiver in [`crate::benchmark::floor`]. It acknowledges after the fsync and serves no queries.
    Floor,
}

/// Paths of the peers' binaries.
#[derive(Debug, Clone)]
pub struct Binaries {
    /// Path of the Prometheus binary.
    pub prometheus: PathBuf,
    /// Path of the VictoriaMetrics binary.
    pub victoria_metrics: PathBuf,
}

impl Default for Binaries {
    fn default() -> Self {
        Self {
            prometheus: newer_peer("prometheus").unwrap_or_else(|| PROMETHEUS.into()),
            victoria_metrics: newer_peer("victoria-metrics").unwrap_or_else(|| VICTORIA_METRICS.into()),
        }
    }
}

impl Contestant {
    /// Returns the reason why the server is unavailable, if it is.
    pub fn missing(self, binaries: &Binaries) -> Option<String> {
        let path = match self {
            Contestant::Narthex => return narthex_binary().err().map(|error| error.to_string()),
            Contestant::Floor => return None,
            Contestant::Prometheus => &binaries.prometheus,
            Contestant::VictoriaMetrics => &binaries.victoria_metrics,
        };
        (!path.exists()).then(|| format!("{} is not installed", path.display()))
    }

    pub(crate) fn launch(self, dir: &Path, binaries: &Binaries) -> anyhow::Result<Launch> {
        match self {
            Contestant::Narthex => Ok(Launch::narthex(dir)?.with("--web.enable-admin-api")),
            Contestant::Prometheus => Ok(Launch {
                binary: binaries.prometheus.clone(),
                ..Launch::prometheus(dir, "global: {}\n")?
            }),
            Contestant::VictoriaMetrics => Ok(Launch {
                binary: binaries.victoria_metrics.clone(),
                ..Launch::victoria_metrics(dir)?
            }),
            Contestant::Floor => Launch::floor(dir),
        }
    }

    /// Returns whether the server can be queried.
    pub(crate) fn serves_queries(self) -> bool {
        self != Contestant::Floor
    }

    /// Stops the server with SIGKILL. VictoriaMetrics gets SIGTERM instead: it would lose its buffered samples, often
    /// more than ten seconds' worth, and leave nothing to measure.
    pub(crate) fn end(self, server: Server) -> anyhow::Result<()> {
        if self == Contestant::VictoriaMetrics {
            server.terminate(Duration::from_secs(120)).map(drop)
        } else {
            server.kill()
        }
    }

    /// Makes Narthex write all data into a block through Prometheus's snapshot endpoint. For Prometheus,
    /// [`Self::flush`] does this.
    pub(crate) fn snapshot(client: &mut Client) -> anyhow::Result<()> {
        post(client, SNAPSHOT)
    }

    /// Flushes all data to the server's long-term format and returns the directories that hold it.
    pub(crate) fn flush(self, server: &Server, client: &mut Client) -> anyhow::Result<Vec<PathBuf>> {
        let (path, folders): (&str, &[&str]) = match self {
            Contestant::Narthex => ("/api/v1/admin/cut", &["bucket"]),
            Contestant::Prometheus => (SNAPSHOT, &["snapshots"]),
            Contestant::VictoriaMetrics => ("/internal/force_merge", &["data", "indexdb"]),
            Contestant::Floor => return Ok(Vec::new()),
        };
        if self == Contestant::VictoriaMetrics {
            client.post("/internal/force_flush", "", b"").context("flush")?;
        }
        post(client, path)?;
        if self == Contestant::VictoriaMetrics {
            // Merges continue after the response, so wait until the server is idle.
            wait_until_idle(server)?;
        }
        Ok(folders.iter().map(|folder| server.launch().data.join(folder)).collect())
    }

    pub(crate) fn version(self, server: &Server, client: &mut Client) -> String {
        let mut reported = || {
            let text = client.get("/metrics").ok()?.text();
            let line = text.lines().find(|line| line.starts_with("vm_app_version"))?;
            let value = line.split_once("short_version=\"")?.1.split('"').next()?;
            (!value.is_empty()).then(|| value.to_owned())
        };
        let own = || first_word_like_version(Command::new(&server.launch().binary).arg("--version"));
        let package = || {
            let program = server.launch().binary.file_name()?.to_owned();
            first_word_like_version(Command::new("dpkg-query").args(["-W", "-f=${Version}"]).arg(program))
        };
        let version = match self {
            Contestant::Narthex | Contestant::Prometheus | Contestant::Floor => own(),
            Contestant::VictoriaMetrics => reported()
                .or_else(|| version_in_path(&server.launch().binary))
                .or_else(package),
        };
        version.unwrap_or_else(|| "of unknown version".to_owned())
    }
}

fn post(client: &mut Client, path: &str) -> anyhow::Result<()> {
    let response = client.post(path, "", b"").with_context(|| format!("post {path}"))?;
    ensure!(response.status < 300, "{path}: {} {}", response.status, response.text());
    Ok(())
}

fn first_word_like_version(command: &mut Command) -> Option<String> {
    let output = command.output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    let is_version = |word: &&str| word.contains('.') && word.starts_with(|c: char| c.is_ascii_digit());
    text.split(|c: char| c.is_whitespace() || c == ',')
        .find(is_version)
        .map(str::to_owned)
}

/// Extracts the version from the path of an unpacked Debian package (`name_version_architecture`).
fn version_in_path(binary: &Path) -> Option<String> {
    let folder = |part: std::path::Component<'_>| {
        let name = part.as_os_str().to_str()?.to_owned();
        let version = name.split('_').nth(1)?;
        version
            .starts_with(|c: char| c.is_ascii_digit())
            .then(|| version.to_owned())
    };
    binary.components().find_map(folder)
}

fn wait_until_idle(server: &Server) -> anyhow::Result<()> {
    let mut last = server.usage()?.cpu();
    for _ in 0..60 {
        thread::sleep(Duration::from_secs(1));
        let now = server.usage()?.cpu();
        if now - last < 0.05 {
            return Ok(());
        }
        last = now;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_parsed_from_output_or_path() {
        let check = |text: &str, expected: Option<&str>| {
            assert_eq!(
                first_word_like_version(Command::new("echo").arg(text)).as_deref(),
                expected,
                "{text}"
            );
        };
        check(
            "prometheus, version 2.42.0+ds (branch: x, revision: 2.42)",
            Some("2.42.0+ds"),
        );
        check("narthex 0.1.0", Some("0.1.0"));
        let unpacked = Path::new("peers/victoria-metrics_1.145.0+ds1-2_amd64/usr/bin/victoria-metrics");
        assert_eq!(version_in_path(unpacked).as_deref(), Some("1.145.0+ds1-2"));
        assert_eq!(version_in_path(Path::new("/usr/bin/victoria-metrics")), None);
        check("", None);
    }
}
