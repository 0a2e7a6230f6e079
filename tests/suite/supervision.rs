//! Plants a panic in every service of the binary: the process must stop and name it, and a restart must lose nothing.
//!
//! The hook, `src/supervisor/planted.rs`, exists only with debug assertions.
#![expect(clippy::disallowed_methods, reason = "tests run real processes on the real disk")]

use anyhow::{Context, Result, ensure};
use loadtest::harness::{
    clock::now_ms,
    http::Client,
    process::{Launch, Server, free_port},
    wait::{eventually, try_until, until},
};
use regex::Regex;
use std::{collections::BTreeSet, fs, path::Path, time::Duration};
use tempfile::TempDir;

// Each entry is a service, or `WORK.work:SERVICE` for a thread or for blocking work that the service awaits.
const INGESTER: &str = "disk-space ingest wal spill series-memory ingest-bucket ingest-admin gateway-sync compactor pushgateway \
    team-costs backup-status replica-labels ownership wal.work:wal cut.work:ingest-admin team-costs.work:team-costs";
const PROCESS: &str = "signals compute-memory grpc watch-file readiness write-readiness health churn usage";
const RING: &str = "cluster-caretaker deletions members member-labels ring-custody ring-history ring-holes ring-life \
    ring-losses ring-rates ring-repair ring-shared-limits ring-sharing agreement";
const RULES: &str = "ruler rule-group rule-reader alertmanager alertmanager-discovery";
const REMOTE_RULES: &str = "query-discovery query-expiry rule-catch-up";
const RULE_OUTPUT: &str = "rule-remote-write";
const START_UP: &str = "ring-admission replay.work:ingest memory-budget.work:memory-budget capnproto.work:capnproto";
const ROUTER: &str = "push-client";
const QUERIER: &str = "endpoints cluster-follower ring-limits";
const STORE: &str = "gateway-sync notice";
const SIDECAR: &str = "reloader shipper";

const GROUP: &str = "{name: g, interval: 1s, rules: [{record: r, expr: vector(1)}, {alert: A, expr: vector(1)}]}";
const TIMEOUT: Duration = Duration::from_secs(90);

fn entries(list: &str) -> impl Iterator<Item = (&str, &str)> {
    list.split_whitespace()
        .map(|entry| entry.split_once(':').unwrap_or((entry, entry)))
}

struct Node {
    dir: TempDir,
    launch: Launch,
    acknowledged: Vec<i64>,
}

impl Node {
    /// In `arguments`, `DIR` is a directory with configuration files, and `UNUSED` an address without a listener.
    fn new(arguments: &str) -> Result<Self> {
        let (dir, unused) = (tempfile::tempdir()?, format!("127.0.0.1:{}", free_port()?));
        let expand = |text: &str| {
            text.replace("UNUSED", &unused)
                .replace("DIR", &dir.path().to_string_lossy())
        };
        for (name, text) in [
            ("limits.yml", "default: {samples_per_second_max: 100000}"),
            ("rules.yml", &format!("groups: [{GROUP}]")),
            ("remote.yml", "remote_write: [{url: 'http://UNUSED/'}]"),
            ("ring.json", r#"[{"endpoints": ["UNUSED"]}]"#),
            ("bucket.yml", "{type: FILESYSTEM, config: {directory: DIR/bucket}}"),
        ] {
            fs::write(dir.path().join(name), expand(text))?;
        }
        fs::create_dir(dir.path().join("bucket"))?;
        let mut launch = Launch::narthex(dir.path())?;
        launch.arguments.splice(..0, arguments.split_whitespace().map(expand));
        launch.environment.push(("PLANTED_PANICS".into(), expand("DIR")));
        Ok(Self {
            dir,
            launch,
            acknowledged: Vec::new(),
        })
    }

    fn write(&mut self, server: &Server) -> Result<()> {
        let at = now_ms();
        let response = server.probe().push_one("kept", at, at as f64)?;
        ensure!(response.status == 204, "{}", response.text());
        self.acknowledged.push(at);
        Ok(())
    }

    /// Starts the node, checks that it has every acknowledged sample, and writes another.
    fn restart(&mut self) -> Result<Server> {
        let server = self.launch.start()?;
        let result = eventually(|| server.api().instant("kept[1h]", now_ms()))?;
        let stored = Vec::from_iter(result.series.into_iter().flat_map(|series| series.samples));
        for &at in &self.acknowledged {
            ensure!(stored.contains(&(at, at as f64)), "the sample at {at} is lost");
        }
        eventually(|| self.write(&server))?;
        Ok(server)
    }

    fn plant(&self, file: &str) -> Result<()> {
        fs::write(&self.launch.log, "")?;
        Ok(fs::write(self.dir.path().join(file), "")?)
    }

    /// Keeps writing until the process exits, which it must do because of `service`.
    fn expect_stop(&mut self, mut server: Server, (file, service): (&str, &str)) -> Result<()> {
        let mut client = Client::new(&self.launch.url, &[], TIMEOUT);
        let stopped = try_until(&format!("{file} stops the process"), || {
            // Requests fail once the process has stopped.
            _ = self.write(&server);
            match service {
                "ingest-admin" => _ = client.post("/api/v1/admin/cut", "", b""),
                "rule-reader" => _ = client.post("/config/v1/rules/n", "", GROUP.as_bytes()),
                _ => {}
            }
            Ok(!server.is_alive()?)
        });
        stopped.with_context(|| server.log_tail())?;
        let (status, log) = (server.wait_end(TIMEOUT)?, server.log());
        let message = format!("stopping because the service {service:?} panicked: planted");
        ensure!(
            status.code() == Some(70) && log.contains(&message),
            "{file}: {status}\n{log}"
        );
        Ok(fs::remove_file(self.dir.path().join(file))?)
    }

    fn panic_while_writing(&mut self, list: &str) -> Result<()> {
        for entry in entries(list) {
            let server = self.restart()?;
            self.plant(entry.0)?;
            self.expect_stop(server, entry)?;
        }
        let status = self.restart()?.terminate(TIMEOUT)?;
        ensure!(status.success(), "an orderly shutdown ended with {status}");
        Ok(())
    }

    fn panic_from_the_start(&mut self, list: &str) -> Result<()> {
        entries(list).try_for_each(|entry| {
            self.plant(entry.0)?;
            self.expect_stop(self.launch.spawn()?, entry)
        })
    }
}

#[test]
fn ingester_services_stop_the_process() -> Result<()> {
    let flags = "--web.enable-admin-api --usage.cost-label=team --usage.cost-interval=1s --query.replica-label=replica";
    Node::new(flags)?.panic_while_writing(INGESTER)
}

#[test]
fn common_services_stop_the_process() -> Result<()> {
    Node::new("--limits.file=DIR/limits.yml --cluster.capnproto-address=UNUSED")?.panic_while_writing(PROCESS)
}

#[test]
fn ring_services_stop_the_process() -> Result<()> {
    Node::new("receive --objstore.config-file=DIR/bucket.yml")?.panic_while_writing(RING)
}

#[test]
fn ruler_services_stop_the_process() -> Result<()> {
    let ruler = |flags| Node::new(&format!("--rule-file=DIR/rules.yml {flags}"));
    ruler("--rule.enable-api --alertmanagers.url=http://UNUSED")?.panic_while_writing(RULES)?;
    ruler("--query=UNUSED")?.panic_while_writing(REMOTE_RULES)?;
    ruler("--remote-write.config-file=DIR/remote.yml")?.panic_while_writing(RULE_OUTPUT)
}

#[test]
fn threads_and_start_up_work_stop_the_process() -> Result<()> {
    let mut node = Node::new("receive --cluster.capnproto-address=UNUSED")?;
    node.restart()?.kill()?;
    node.panic_from_the_start(START_UP)?;
    node.restart().map(drop)
}

#[test]
fn services_of_roles_without_samples_stop_the_process() -> Result<()> {
    let sidecar = "sidecar --prometheus.url=UNUSED --tsdb.path=DIR --reloader.config-file=DIR/remote.yml \
        --objstore.config-file=DIR/bucket.yml";
    for (arguments, list) in [
        ("receive --ring.file=DIR/ring.json", ROUTER),
        ("query --endpoint=UNUSED --cluster.join=UNUSED", QUERIER),
        ("query-frontend --query-frontend.downstream-url=http://UNUSED", "health"),
        ("store --objstore.config-file=DIR/bucket.yml", STORE),
        ("compact --wait --objstore.config-file=DIR/bucket.yml", "compactor"),
        (sidecar, SIDECAR),
    ] {
        Node::new(arguments)?.panic_from_the_start(list)?;
    }
    Ok(())
}

#[test]
fn panic_in_a_request_is_counted_and_the_process_continues() -> Result<()> {
    let mut node = Node::new("")?;
    let server = node.restart()?;
    ensure!(
        server
            .api()
            .get("/metrics")?
            .text()
            .contains("\nnarthex_panics_total 0\n")
    );
    node.plant("head-stats.work")?;
    server.api().get("/api/v1/status/tsdb")?;
    ensure!(
        server
            .api()
            .get("/metrics")?
            .text()
            .contains("\nnarthex_panics_total 1\n")
    );
    node.write(&server)
}

#[test]
fn panic_in_a_rule_query_fails_only_that_evaluation() -> Result<()> {
    let mut node = Node::new("--rule-file=DIR/rules.yml")?;
    // Cheap queries do not use a blocking thread.
    let group = GROUP.replace("vector(1)", "'sum_over_time(vector(1)[1d:1s])'");
    fs::write(node.dir.path().join("rules.yml"), format!("groups: [{group}]"))?;
    let server = node.restart()?;
    node.plant("query.work")?;
    try_until("the rule fails", || {
        Ok(server.api().get("/api/v1/rules")?.text().contains(r#""health":"err""#))
    })?;
    node.write(&server)
}

#[test]
fn panic_over_a_stored_rule_group_does_not_stop_the_process() -> Result<()> {
    let mut node = Node::new("--rule.enable-api")?;
    let server = node.restart()?;
    let stored = Client::new(&node.launch.url, &[], TIMEOUT).post("/config/v1/rules/n", "", GROUP.as_bytes())?;
    ensure!(stored.status == 202, "{}", stored.text());
    server.kill()?;
    node.plant("rule-group-parsing.work")?;
    let server = node.restart()?;
    until("parsing panics", || server.log().contains("blocking work panicked"))?;
    node.write(&server)
}

#[test]
fn every_service_in_the_source_is_listed() -> Result<()> {
    let call = Regex::new(r#"(?:\.service|\.query_service|\.thread|[ :]spawn)\(\s*(?:[&\w.]+,\s*)?"([^"]+)""#)?;
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut paths = Vec::from(["src", "ingest", "proto", "querier", "receiver", "storage"].map(|dir| root.join(dir)));
    let mut found = BTreeSet::new();
    while let Some(path) = paths.pop() {
        if path.is_dir() && !path.ends_with("tests") && !path.ends_with("node_modules") {
            paths.extend(fs::read_dir(path)?.flatten().map(|entry| entry.path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.extend(
                call.captures_iter(&fs::read_to_string(path)?)
                    .map(|call| call[1].to_owned()),
            );
        }
    }
    let lists = [
        INGESTER,
        PROCESS,
        RING,
        RULES,
        REMOTE_RULES,
        RULE_OUTPUT,
        START_UP,
        ROUTER,
        QUERIER,
        STORE,
        SIDECAR,
    ];
    let listed = lists
        .into_iter()
        .flat_map(entries)
        .map(|(_, service)| service.to_owned());
    assert_eq!(found, listed.collect());
    Ok(())
}
