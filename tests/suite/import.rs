//! Tests `narthex tools import` with the real binary: data written by real Prometheus servers can be queried
//! afterwards.

use loadtest::harness::{
    process::{Process, free_address, narthex_command},
    wait::{eventually, until},
};
use model::env::Fs as _;
use std::{
    collections::BTreeSet,
    io::{Read as _, Write as _},
    net::TcpStream,
    path::{Path, PathBuf},
    process::{Command, Output},
    time::Duration,
};
use storage::disk::Disk;

const NARTHEX: &str = env!("CARGO_BIN_EXE_narthex");

/// A server process that is killed when dropped.
struct Server {
    _child: Process,
    http: std::net::SocketAddr,
}

impl Server {
    fn start(data: &Path) -> Self {
        let (http, grpc) = (free_address(), free_address());
        let _child = Process::spawn(&mut narthex_command(&[], data, http, grpc)).unwrap();
        let server = Self { _child, http };
        let is_ok = |response: String| response.starts_with("HTTP/1.1 200");
        until("it is ready", || server.get("/-/ready").is_some_and(is_ok)).unwrap();
        server
    }

    fn get(&self, path: &str) -> Option<String> {
        let mut stream = TcpStream::connect(self.http).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(60))).ok()?;
        write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        Some(response)
    }
}

fn fixture(version: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("storage/tests/prometheus")
        .join(version)
}

fn import(from: &Path, data: &Path) -> Output {
    Command::new(NARTHEX)
        .args(["tools", "import", "--prometheus.data", from.to_str().unwrap()])
        .args(["--data.dir", data.to_str().unwrap()])
        .output()
        .unwrap()
}

/// Returns the total number of samples that the command reports as imported.
fn imported_samples(output: &Output) -> u64 {
    let text = String::from_utf8_lossy(&output.stdout);
    let samples = text.lines().filter_map(|line| line.strip_suffix(" samples"));
    samples
        .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
        .sum()
}

#[test]
fn imported_prometheus_data_is_queryable() {
    for version in ["2.42", "3.5"] {
        let dir = tempfile::tempdir().unwrap();
        let first = import(&fixture(version), dir.path());
        assert!(
            first.status.success(),
            "{version}: {}",
            String::from_utf8_lossy(&first.stderr)
        );
        assert!(
            imported_samples(&first) > 1000,
            "{version}: {} samples",
            imported_samples(&first)
        );
        // Block IDs are deterministic, so a second import adds no duplicates.
        let again = import(&fixture(version), dir.path());
        assert_eq!(
            (again.status.success(), imported_samples(&again)),
            (true, imported_samples(&first)),
            "{version}"
        );

        let server = Server::start(dir.path());
        eventually(|| {
            // The fixtures end in November 2023.
            let query =
                "/api/v1/query?query=sum(count_over_time(%7B__name__%3D~%22.%2B%22%7D%5B2d%5D))&time=1700100000";
            let response = server.get(query).unwrap();
            let body: serde_json::Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
            let found = body["data"]["result"][0]["value"][1]
                .as_str()
                .map(|text| text.parse::<u64>().unwrap());
            // One sample is a stale marker, which is stored and not counted.
            let imported = imported_samples(&first);
            anyhow::ensure!(
                found == Some(imported - 1),
                "{version}: {found:?} of {imported} samples: {body}"
            );
            Ok(())
        })
        .unwrap();
    }
}

/// Returns the IDs of the blocks that the command reports as imported.
fn blocks(output: &Output) -> BTreeSet<String> {
    let text = String::from_utf8_lossy(&output.stdout);
    let lines = text.lines().filter(|line| line.ends_with(" samples"));
    lines
        .filter_map(|line| Some(line.split_once(' ')?.0.to_owned()))
        .collect()
}

#[test]
fn imports_from_two_prometheus_servers_do_not_collide() {
    let dir = tempfile::tempdir().unwrap();
    let [first, second, again] = ["2.42", "3.5", "2.42"].map(|version| import(&fixture(version), dir.path()));
    assert!(blocks(&first).len() > 1 && blocks(&first).is_disjoint(&blocks(&second)));
    assert_eq!(blocks(&first), blocks(&again), "the same comes once");
    let verified = Command::new(NARTHEX)
        .args(["tools", "bucket", "verify", "--data.dir", dir.path().to_str().unwrap()])
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&verified.stdout);
    assert!(verified.status.success(), "{printed}");
}

#[test]
fn import_rejects_the_directory_of_a_running_prometheus() {
    let dir = tempfile::tempdir().unwrap();
    Disk.create_dir(&dir.path().join("wal")).unwrap();
    let running = Disk.lock(&dir.path().join("lock")).unwrap();
    let refused = import(dir.path(), &dir.path().join("data"));
    let printed = String::from_utf8_lossy(&refused.stderr);
    assert!(
        !refused.status.success() && printed.contains("Prometheus is running on"),
        "{printed}"
    );
    drop(running);
    assert!(import(dir.path(), &dir.path().join("data")).status.success());
}

#[test]
fn import_of_a_missing_directory_fails_and_names_it() {
    let dir = tempfile::tempdir().unwrap();
    let missing = import(&dir.path().join("nowhere"), &dir.path().join("data"));
    assert!(!missing.status.success());
    assert!(
        String::from_utf8_lossy(&missing.stderr).contains("nowhere"),
        "{}",
        String::from_utf8_lossy(&missing.stderr)
    );
}
