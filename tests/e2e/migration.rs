//! Tests Thanos's command lines and data directories without running Thanos. Prometheus, which has the same storage
//! format, creates the directories.
#![expect(clippy::disallowed_methods, reason = "tests run real processes in real time")]

use crate::{
    interop::fleet::{Node, TIMEOUT, bucket},
    sidecar::{Prometheus, certificates, column, get},
};
use anyhow::Result;
use loadtest::harness::{
    clock::now_ms,
    http::{Client, Url},
    probe::Probe,
    process::{Launch, free_port},
};
use serde_json::json;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

const CURL: &str = "/usr/bin/curl";

/// `narthex receive` with Thanos's flags.
fn receive(dir: &Path, tsdb: &Path) -> Result<Launch> {
    let mut launch =
        Launch::thanos_receive(&loadtest::harness::process::narthex_binary()?, dir)?.with("--http.data-api");
    launch.arguments[1] = format!("--tsdb.path={}", tsdb.display());
    Ok(launch)
}

fn status(url: &Url, path: &str) -> Result<u16> {
    Ok(Client::new(url, &[], TIMEOUT).get(path)?.status)
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        match path.is_dir() {
            true => files.extend(contents(&path)),
            false => drop(files.insert(path.clone(), std::fs::read(path).unwrap())),
        }
    }
    files
}

#[test]
#[ignore = "needs prometheus, promtool"]
fn thanos_receive_directory_is_imported_once_and_left_intact() -> Result<()> {
    let (dir, (bucket_dir, bucket)) = (tempfile::tempdir()?, bucket()?);
    let (tsdb, mut tenant) = (dir.path().join("thanos"), Prometheus::with_config(&json!({}))?);
    tenant.launch.data = tsdb.join("acme");
    tenant.launch.arguments[1] = format!("--storage.tsdb.path={}", tenant.launch.data.display());
    std::fs::create_dir_all(&tenant.launch.data)?;
    let shipped = tenant.add_block(now_ms() - 20 * 3_600_000, 1)?;
    tenant.add_block(now_ms() - 10 * 3_600_000, 10)?;
    let state = json!({"version": 1, "uploaded": [shipped.file_name().unwrap().to_str()]});
    std::fs::write(tenant.launch.data.join("thanos.shipper.json"), state.to_string())?;
    let thanos = tenant.launch.start()?;
    assert_eq!(thanos.probe().push_one("history", now_ms(), 100.0)?.status, 204);

    let launch = receive(dir.path(), &tsdb)?
        .with(&bucket)
        .with("--label=site=\"eu\"")
        .with("--tsdb.retention=1h");
    let refusal = |launch: &Launch| {
        launch
            .start()
            .map_or_else(|error| format!("{error:#}"), |server| server.log())
    };
    thanos.kill()?;
    // Simulate a running Thanos by taking its lock, which Debian's Prometheus does not take.
    let lock = std::fs::File::create(tenant.launch.data.join("lock"))?;
    lock.lock()?;
    assert!(refusal(&launch).contains("Thanos is running"));
    drop(lock);
    let before = contents(&tenant.launch.data);
    let total = |launch: &Launch| {
        let query = [("query", "sum(sum_over_time(history{site=\"eu\"}[2d]))")];
        anyhow::Ok(column(
            &get(launch, "/t/acme/api/v1/query", &query)?["data"]["result"],
            "/value/1",
        ))
    };
    // A failed upload makes start-up fail, and the next start resumes the import.
    let obstacles: Vec<_> = std::fs::read_dir(&tenant.launch.data)?
        .map(|entry| bucket_dir.path().join(entry.unwrap().file_name()))
        .collect();
    obstacles.iter().try_for_each(|path| std::fs::write(path, ""))?;
    assert!(refusal(&launch).contains("the next start resumes"));
    obstacles.iter().try_for_each(std::fs::remove_file)?;
    let server = launch.start()?;
    assert_eq!(total(&launch)?, "110");
    server.kill()?;
    let server = launch.start()?;
    assert_eq!(
        (&*total(&launch)?, server.log().matches("imported the blocks").count()),
        ("110", 1)
    );
    assert!(
        contents(&tenant.launch.data) == before,
        "the directory of Thanos has changed"
    );
    drop(server);

    // Simulate a rollback in which Thanos stores a new sample. The next start must import it.
    let thanos = tenant.launch.start()?;
    assert_eq!(thanos.probe().push_one("history", now_ms(), 1000.0)?.status, 204);
    thanos.kill()?;
    let _server = launch.start()?;
    assert_eq!(total(&launch)?, "1110");

    // An embedded bucket lacks the blocks that Thanos uploaded, so all local blocks are imported. The Thanos data
    // directory is recognised even without any Thanos flag.
    let mut native = Launch::narthex(dir.path())?.with("--label=site=eu");
    native.arguments[0] = format!("--data.dir={}", tenant.launch.data.display());
    assert!(refusal(&native).contains("--import.thanos-dir"));
    native.arguments[0] = format!("--data.dir={}", tsdb.display());
    let _native = native.start()?;
    assert_eq!(total(&native)?, "1111");
    Ok(())
}

#[test]
fn remote_write_listener_serves_only_writes_and_applies_thanos_limits() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let limits = "--receive.limits-config=write: {default: {request: {size_bytes_limit: 100}}}";
    let launch = receive(dir.path(), dir.path())?
        .with(limits)
        .with("--tsdb.wal-compression");
    let server = launch.start()?;
    assert_eq!(server.probe().push_one("up", now_ms(), 1.0)?.status, 204);
    let long: String = (0..100).map(|number| format!("n{number}")).collect();
    assert_eq!(server.probe().push_one(&long, now_ms(), 1.0)?.status, 400);
    assert_eq!(server.api().instant("up", now_ms())?.series.len(), 1);
    let writes = Url::parse(&format!("http://{}", launch.write_url().authority))?;
    assert_eq!(status(&writes, "/api/v1/query?query=up")?, 404);
    assert!(
        server.log().contains("--tsdb.wal-compression is unnecessary"),
        "{}",
        server.log()
    );
    Ok(())
}

#[test]
#[ignore = "needs openssl, curl"]
fn the_tls_flags_of_thanos_protect_every_path_to_the_data() -> Result<()> {
    let dir = tempfile::tempdir()?;
    certificates(dir.path())?;
    let flags = |prefix: &str, ca: &str| {
        [("cert", "node.pem"), ("key", "node.key"), (ca, "ca.pem")]
            .map(|(flag, file)| format!("--{prefix}-tls-{flag}={}", dir.path().join(file).display()))
    };
    let mut launch = receive(dir.path(), dir.path())?;
    launch.arguments.retain(|flag| flag != "--http.data-api");
    launch.arguments.extend(
        [
            flags("remote-write.server", "client-ca"),
            flags("grpc-server", "client-ca"),
        ]
        .concat(),
    );
    let _server = launch.start()?;
    let push = |identity: &str| {
        let url = format!("https://{}/api/v1/import/prometheus", launch.write_url().authority);
        let mut curl = std::process::Command::new(CURL);
        curl.args(["-sf", "--noproxy", "*", "--cacert", "ca.pem", "-d", "up 1", &url])
            .args(identity.split_whitespace());
        anyhow::Ok(curl.current_dir(dir.path()).output()?.status.success())
    };
    assert!(!push("")? && push("--cert node.pem --key node.key")?);
    assert_eq!(
        Probe::new(&launch.url.join("/api/v1/receive"))
            .push_one("up", now_ms(), 2.0)?
            .status,
        404
    );
    assert_eq!(
        (
            status(&launch.url, "/api/v1/query?query=up")?,
            status(&launch.url, "/metrics")?
        ),
        (404, 200)
    );

    let grpc = launch
        .arguments
        .iter()
        .find_map(|flag| flag.strip_prefix("--grpc-address="))
        .unwrap();
    let (endpoint, client) = (format!("--endpoint={grpc}"), flags("grpc-client", "ca"));
    let trusted = Node::narthex(Some("query"))?.start(&[
        &endpoint,
        "--grpc-client-tls-secure",
        &client[0],
        &client[1],
        &client[2],
    ])?;
    let anonymous = Node::narthex(Some("query"))?.start(&[&endpoint, "--grpc-client-tls-secure", &client[2]])?;
    let query = |node: &Node| get(&node.launch, "/api/v1/query", &[("query", "up")]);
    assert_eq!(column(&query(&trusted)?["data"]["result"], "/value/1"), "1");
    let refused = query(&anonymous)?;
    assert!(
        refused["data"]["result"][0].is_null() && refused.to_string().contains(grpc),
        "{refused}"
    );
    Ok(())
}

#[test]
fn routes_are_served_below_the_external_url_prefix_and_keep_their_access_control() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let launch = Launch::narthex(dir.path())?.with("--web.external-url=https://example.org/mon/");
    let server = launch.start()?;
    let write = |path| Probe::new(&launch.url.join(path)).push_one("up", now_ms(), 1.0);
    assert_eq!(
        (write("/mon/t/a/api/v1/write")?.status, write("/api/v1/write")?.status),
        (204, 404)
    );
    assert_eq!(
        column(
            &get(&launch, "/mon/t/a/api/v1/query", &[("query", "up")])?["data"]["result"],
            "/value/1"
        ),
        "1"
    );
    for (path, expected) in [
        ("/", 307),
        ("/mon", 307),
        ("/mon/-/ready", 200),
        ("/metrics", 200),
        ("/monx/-/ready", 404),
        ("/api/v1/labels", 404),
    ] {
        assert_eq!(status(&launch.url, path)?, expected, "{path}");
    }
    assert!(server.log().contains("/mon/api/v1/write"), "{}", server.log());
    drop(server);

    let (web, writes) = (dir.path().join("web.yml"), format!("127.0.0.1:{}", free_port()?));
    std::fs::write(&web, format!("basic_auth_users: {{a: '$2b$04${}'}}", ".".repeat(53)))?;
    let launch = launch
        .with(&format!("--web.config.file={}", web.display()))
        .with(&format!("--remote-write.address={writes}"));
    let server = launch.start()?;
    assert_eq!(
        (
            status(&launch.url, "/mon/api/v1/labels")?,
            status(&launch.url, "/metrics")?
        ),
        (401, 401)
    );
    assert_eq!(server.probe().push_one("up", now_ms(), 1.0)?.status, 401);
    Ok(())
}

#[test]
fn compactor_with_a_block_selector_leaves_unselected_blocks_unchanged() -> Result<()> {
    let (dir, bucket) = bucket()?;
    let start = (now_ms() / 86_400_000 - 9) * 86_400_000;
    crate::history::History {
        start,
        hours: 2,
        interval_ms: 60_000,
        series: 2,
        copies: 2,
        histogram: false,
    }
    .write(dir.path())?;
    let selector = "--selector.relabel-config=[{action: keep, source_labels: [replica], regex: node0}]";
    let flags = [
        &*bucket,
        selector,
        "--retention=1d",
        "--consistency-delay=0s",
        "--delete-delay=0s",
    ];
    Node::narthex(Some("compact"))?.run(&flags)?;
    let metas = contents(dir.path())
        .into_iter()
        .filter(|(path, _)| path.ends_with("meta.json"));
    let live = metas.filter(|(path, _)| !path.with_file_name("deletion-mark.json").exists());
    let live: Vec<_> = live
        .map(|(_, meta)| String::from_utf8_lossy(&meta).contains("node1"))
        .collect();
    assert_eq!(live, [true]);
    Ok(())
}
