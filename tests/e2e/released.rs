//! Compatibility with each release: its data opens whole. The flags, routes and metrics that the last release's manual
//! shows still exist.
//!
//! Each fixture was written by its release and must never be regenerated:
//! - `data.tar.gz`: data directories left by SIGKILL. `one` is a single node; `ring-0` to `ring-2` are a ring with three
//!   copies over `ring-bucket`. They hold blocks, a checkpoint, WAL, out-of-order samples, native histograms and two
//!   tenants. From 0.2.0 on, `aged` has compacted and downsampled blocks, a deletion request and a stored rule group.
//!   From 0.3.0 on, `extras` has a start timestamp, columnar blocks, an exemplar, metadata, a usage record and a
//!   Pushgateway group, and `backup` is a backup of it. From 0.4.0 on, blocks have checksums, and columnar ones parity.
//!   From 0.5.0 on, `parts` has partitions, a block index and an HA pair that the compactor has merged. The `reserve`
//!   files, which are only filler, are left out.
//! - `answers.json`: per tenant, the result of [`QUERY`] at `time`, and what `aged`, `extras` and `parts` return.
//! - `surface.txt`, of the last release only: flags, routes and metric names.
#![expect(clippy::disallowed_methods, reason = "tests live in real time beside real servers")]

use anyhow::{Context, ensure};
use loadtest::harness::{
    api::Api,
    clock::now_ms,
    process::{Launch, Server, narthex_binary},
    wait::{eventually, eventually_within, try_until},
};
use serde_json::Value;
use std::{collections::BTreeMap, net::UdpSocket, path::Path, process::Command, time::Duration};

/// The fixture of one release.
struct Release {
    commit: &'static str,
    answers: &'static str,
}

const V0_1: Release = Release {
    commit: "35140cd",
    answers: include_str!("released/35140cd/answers.json"),
};
const V0_2: Release = Release {
    commit: "b38ed0a",
    answers: include_str!("released/b38ed0a/answers.json"),
};
const V0_3: Release = Release {
    commit: "2fc654d",
    answers: include_str!("released/2fc654d/answers.json"),
};
const V0_4: Release = Release {
    commit: "1182c84",
    answers: include_str!("released/1182c84/answers.json"),
};
const V0_5: Release = Release {
    commit: "44bd5496",
    answers: include_str!("released/44bd5496/answers.json"),
};
const RELEASES: [Release; 5] = [V0_1, V0_2, V0_3, V0_4, V0_5];
const SURFACE: &str = include_str!("released/44bd5496/surface.txt");
const QUERY: &str = r#"{job="kept"}[1d]"#;
const RING: [&str; 3] = ["127.0.0.1:21801", "127.0.0.1:21811", "127.0.0.1:21821"];
const TIMEOUT: Duration = Duration::from_secs(60);

fn surface(kind: &str) -> Vec<&'static str> {
    let entries: Vec<_> = SURFACE
        .lines()
        .filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' '))
        .collect();
    assert!(!entries.is_empty(), "the fixture lists no {kind}");
    entries
}

fn unpack(release: &Release) -> anyhow::Result<tempfile::TempDir> {
    let data = format!(
        "{}/tests/e2e/released/{}/data.tar.gz",
        env!("CARGO_MANIFEST_DIR"),
        release.commit
    );
    let dir = tempfile::tempdir()?;
    ensure!(
        Command::new("tar")
            .args(["-xzf", &data, "-C"])
            .arg(dir.path())
            .status()?
            .success()
    );
    Ok(dir)
}

/// A node on the unpacked data directory `name`.
fn launch(dir: &Path, name: &str) -> anyhow::Result<Launch> {
    let home = dir.join(format!("{name}-home"));
    std::fs::create_dir(&home)?;
    std::fs::rename(dir.join(name), home.join("data"))?;
    Ok(Launch::narthex(&home)?
        .with("--web.enable-admin-api")
        .with("--rule.enable-api")
        .with("--enable-feature=search-api"))
}

/// Checks that the first query response without warnings equals the one that the release recorded.
fn check_results(release: &Release, server: &Server, setup: &str) -> anyhow::Result<()> {
    let answers: Value = serde_json::from_str(release.answers)?;
    let time = answers["time"].to_string();
    let parameters = [("query", QUERY), ("time", &time), ("partial_response", "false")];
    for (tenant, expected) in answers[setup].as_object().context("recorded answers")? {
        let mut api = Api::new(
            &server.launch().url,
            &[("THANOS-TENANT".to_owned(), tenant.clone())],
            TIMEOUT,
        );
        let (data, _) =
            eventually(|| api.call::<Value>("/api/v1/query", &parameters)).with_context(|| server.log_tail())?;
        assert_eq!(&data["result"], expected, "{} {setup}, tenant {tenant}", release.commit);
    }
    Ok(())
}

/// Writes a sample and cuts the head. If `release` is the last, also checks that its routes and metrics still exist.
fn check_surface(release: &Release, server: &Server) -> anyhow::Result<()> {
    let now = now_ms();
    try_until("writes succeed", || {
        Ok(server.probe().push_one("upgraded", now, 1.0)?.status == 204)
    })?;
    server.api().call::<Value>("/api/v1/admin/cut", &[])?;
    if release.commit != RELEASES[RELEASES.len() - 1].commit {
        return Ok(());
    }
    let unknown = server.api().get("/config/v1/no_such_route")?;
    assert_eq!(unknown.status, 404);
    assert_eq!(server.api().get("/api/v1/no_such_route")?.status, 404);
    for route in surface("route") {
        let response = server.api().get(&route.replace(['{', '}'], ""))?;
        // A 404 from the rule routes is accepted if it is about the missing namespace or group rather than an unknown
        // route.
        let lacks_rules =
            route.starts_with("/config/v1/rules") && response.status == 404 && response.text() != unknown.text();
        assert!(
            lacks_rules || matches!(response.status, 200 | 204 | 400 | 405),
            "{route}: {}",
            response.status
        );
    }
    let metrics = server.api().get("/metrics")?.text();
    let mut missing = surface("metric");
    missing.retain(|name| !metrics.contains(&format!("# TYPE {name} ")));
    assert_eq!(missing, [""; 0]);
    Ok(())
}

#[test]
fn single_node_upgraded_from_each_release_keeps_its_data_routes_and_metrics() -> anyhow::Result<()> {
    RELEASES.iter().try_for_each(check_single_node)
}

fn check_single_node(release: &Release) -> anyhow::Result<()> {
    let dir = unpack(release)?;
    let launch = launch(dir.path(), "one")?;
    let server = launch.start()?;
    check_results(release, &server, "one")?;
    check_surface(release, &server)?;
    server.kill()?;
    check_results(release, &launch.start()?, "one")
}

/// Compares the sums of `setup` at each resolution, and returns all that was recorded for it.
fn check_sums(release: &Release, server: &Server, setup: &str) -> anyhow::Result<Value> {
    let mut answers: Value = serde_json::from_str(release.answers)?;
    let time = (answers[format!("{setup}_time")].as_i64().context("the time")? + 2 * 86_400).to_string();
    let expected = answers[setup].take();
    let (query, resolutions): (_, &[_]) = match setup {
        "parts" => ("sum_over_time(paired[3d])", &["0s", "5m"]),
        _ => ("sum_over_time(old[3d])", &["0s", "5m", "1h"]),
    };
    for &resolution in resolutions {
        let parameters = [
            ("query", query),
            ("time", &time),
            ("max_source_resolution", resolution),
            ("partial_response", "false"),
        ];
        let (data, _) = server.api().call::<Value>("/api/v1/query", &parameters)?;
        assert_eq!(data["result"], expected[resolution], "resolution {resolution}");
    }
    Ok(expected)
}

fn check_extras(release: &Release, server: &Server) -> anyhow::Result<()> {
    let expected = check_sums(release, server, "extras")?;
    for (name, path) in [
        ("exemplars", "/api/v1/query_exemplars?query=seen_total&start=0"),
        ("metadata", "/api/v1/metadata?metric=seen_total"),
    ] {
        let response: Value = serde_json::from_slice(&server.api().get(path)?.body)?;
        assert_eq!(response["data"], expected[name], "{response}");
    }
    Ok(())
}

#[test]
fn upgrade_keeps_columnar_blocks_exemplars_metadata_and_pushgateway_groups() -> anyhow::Result<()> {
    RELEASES[2..].iter().try_for_each(check_upgraded_extras)
}

fn check_upgraded_extras(release: &Release) -> anyhow::Result<()> {
    let dir = unpack(release)?;
    let server = launch(dir.path(), "extras")?
        .with("--pushgateway.interval=500ms")
        .start()?;
    check_extras(release, &server)?;
    try_until("the stored group is written again", || {
        Ok(server.api().instant("batch_rows == 42", now_ms())?.series.len() == 1)
    })
}

#[test]
fn released_backup_can_be_restored() -> anyhow::Result<()> {
    RELEASES[2..].iter().try_for_each(check_backup)
}

fn check_backup(release: &Release) -> anyhow::Result<()> {
    let dir = unpack(release)?;
    let bucket = |name: &str| {
        format!(
            "{{type: FILESYSTEM, config: {{directory: {:?}}}}}",
            dir.path().join(name)
        )
    };
    let target = format!("--objstore.config={}", bucket("restored"));
    std::fs::create_dir(dir.path().join("restored"))?;
    let output = Command::new(narthex_binary()?)
        .args([
            "tools",
            "restore",
            &target,
            "--objstore-backup.config",
            &bucket("backup"),
        ])
        .current_dir(dir.path())
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    check_extras(release, &Launch::narthex(dir.path())?.with(&target).start()?)
}

#[test]
fn upgrade_keeps_compacted_blocks_deletions_and_stored_rules() -> anyhow::Result<()> {
    RELEASES[1..].iter().try_for_each(check_aged)
}

fn check_aged(release: &Release) -> anyhow::Result<()> {
    let dir = unpack(release)?;
    let server = launch(dir.path(), "aged")?.start()?;
    let expected = check_sums(release, &server, "aged")?;
    assert_eq!(
        server.api().get("/config/v1/rules")?.text(),
        expected["rules"].as_str().context("rules")?
    );
    let deletions: Value = serde_json::from_str(&server.api().get("/api/v1/admin/tsdb/deletions")?.text())?;
    let count = deletions["data"].as_array().map(|listed| listed.len() as u64);
    assert_eq!(count, expected["deletions"].as_u64(), "{deletions}");
    Ok(())
}

#[test]
fn upgrade_keeps_partitions_and_merged_ha_pairs() -> anyhow::Result<()> {
    RELEASES[4..].iter().try_for_each(|release| {
        let dir = unpack(release)?;
        let launch = launch(dir.path(), "parts")?.with("--query.replica-label=prometheus_replica");
        check_sums(release, &launch.start()?, "parts").map(drop)
    })
}

/// The releases are checked one after the other, because their stored rings use the same fixed ports.
#[test]
fn ring_upgraded_from_each_release_keeps_its_data_routes_and_metrics() -> anyhow::Result<()> {
    // Like `free_port`, reserve the ports against the tests of another checkout.
    let _reserved = eventually_within(5 * TIMEOUT, || Ok(UdpSocket::bind(RING[0])?))?;
    RELEASES.iter().try_for_each(check_ring)
}

fn check_ring(release: &Release) -> anyhow::Result<()> {
    let dir = unpack(release)?;
    let bucket = dir.path().join("ring-bucket");
    let mut servers = Vec::new();
    for (number, address) in RING.iter().enumerate() {
        let mut launch = launch(dir.path(), &format!("ring-{number}"))?;
        launch
            .arguments
            .retain(|argument| !argument.starts_with("--grpc.address"));
        launch.arguments.insert(0, "receive".to_owned());
        // Without --cluster.join, the members can only come from the stored ring.
        let launch = launch.with(&format!("--grpc.address={address}")).with(&format!(
            "--objstore.config={{type: FILESYSTEM, config: {{directory: {bucket:?}}}}}"
        ));
        // With a shared bucket, only a member that is asked to compact has the compactor's metrics.
        servers.push(launch.with("--compact.enable=true").spawn()?);
    }
    for server in &mut servers {
        server.wait_ready(TIMEOUT)?;
        check_results(release, server, "ring")?;
        let ring = server.api().get("/ring")?.text();
        assert!(
            ring.contains("copies 3") && RING.iter().all(|address| ring.contains(address)),
            "{ring}"
        );
    }
    check_surface(release, &servers[0])?;
    servers.remove(0).kill()?;
    servers
        .iter()
        .try_for_each(|server| check_results(release, server, "ring"))
}

#[test]
fn every_flag_of_the_last_release_is_still_accepted() -> anyhow::Result<()> {
    let run = |command: &str, arguments: &[&str]| -> anyhow::Result<(bool, String)> {
        let output = Command::new(narthex_binary()?)
            .args(command.split_whitespace())
            .args(arguments)
            .output()?;
        Ok((
            output.status.success(),
            String::from_utf8([output.stdout, output.stderr].concat())?,
        ))
    };
    // Checks whether a flag is accepted even if the help does not list it, as with an alias.
    let is_parsed = |command, flag| -> anyhow::Result<bool> {
        // Pass `--help` twice, because a flag that allows hyphens in its value takes the first one as that value.
        let (success, text) = run(command, &[flag, "--help", "--help"])?;
        Ok(success || text.contains("a value is required") || text.contains("invalid value '--help'"))
    };
    assert!(is_parsed("", "--data.dir")? && !is_parsed("", "--no-such-flag")?);
    let mut commands: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for entry in surface("flag") {
        let (command, flag) = entry.rsplit_once(' ').unwrap_or(("", entry));
        commands.entry(command).or_default().push(flag);
    }
    for (command, flags) in commands {
        let (success, help) = run(command, &["--help"])?;
        assert!(success, "narthex {command}: {help}");
        for flag in flags {
            let is_listed = help.lines().any(|line| line.split_whitespace().next() == Some(flag));
            assert!(is_listed || is_parsed(command, flag)?, "narthex {command} {flag}");
        }
    }
    Ok(())
}
