//! Replaces the nodes of a real Thanos Receive ring one by one, under load, by changing only the program.

use crate::{
    cluster::balancer::Balancer,
    interop::fleet::{Node, TIMEOUT, bucket},
};
use anyhow::{Result, ensure};
use loadtest::harness::wait::eventually;
use loadtest::{
    driver::{
        ledger::{Ledger, LedgerWorkload, Run},
        verify::verify,
        write::{Plan, last_scrapes_start, write},
    },
    harness::{
        api::Api,
        clock::{now_ms, run_name},
        http::Url,
        process::{Launch, Server, narthex_binary},
    },
};
use serde_json::json;
use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

const SCRAPES: u64 = 3000;
const STEP_MS: i64 = 1000;

/// Samples that must be acknowledged between two steps.
const SAMPLES: u64 = 10_000;

fn replace_ring(copies: usize, stop_node: fn(Server) -> Result<()>) -> Result<()> {
    let (_bucket_dir, bucket) = bucket()?;
    let nodes = [
        Node::thanos("receive")?,
        Node::thanos("receive")?,
        Node::thanos("receive")?,
    ];
    let addresses = nodes.each_ref().map(|node| &node.grpc);
    let ring = nodes[0].file("ring.json", json!([{"algorithm": "ketama", "endpoints": addresses}]))?;
    let launch = |(number, node): (usize, &Node)| {
        let mut launch = node.launch.clone();
        launch.arguments.retain(|flag| !flag.starts_with("--label"));
        launch.arguments.extend([
            bucket.clone(),
            format!("--label=replica=\"{number}\""),
            "--label=receive=\"true\"".to_owned(),
            format!("--receive.hashrings-file={ring}"),
            format!("--receive.local-endpoint={}", node.grpc),
            format!("--receive.replication-factor={copies}"),
        ]);
        launch
    };
    let launches: Vec<Launch> = nodes.iter().enumerate().map(launch).collect();
    let mut servers = launches.iter().map(Launch::start).collect::<Result<Vec<_>>>()?;
    let balancer = Balancer::start(nodes.iter().map(|node| node.write.authority.parse().unwrap()).collect())?;
    let run = Run {
        name: run_name(),
        series: 300,
        start: last_scrapes_start(now_ms(), SCRAPES, STEP_MS),
        step: STEP_MS,
    };
    let plan = Plan {
        scrapes: SCRAPES,
        start: run.start,
        step: run.step,
        batch: 50,
        connections: 6,
        rate: Some(4000.0),
        retries: 1000,
        backoff_max: Duration::from_millis(200),
        ..Plan::new(
            Url::parse(&format!("http://{}/api/v1/receive", balancer.address))?,
            now_ms(),
        )
    };
    let (ledger, stop, ended) = (
        Ledger::new(run.clone(), None)?,
        AtomicBool::new(false),
        AtomicU64::new(0),
    );
    let progress = || {
        let before = ended.load(Relaxed);
        eventually(|| {
            ensure!(ended.load(Relaxed) >= before + SAMPLES, "writes do not progress");
            Ok(())
        })
    };
    let outcome = std::thread::scope(|scope| {
        let count = |samples| {
            ended.fetch_add(samples, Relaxed);
        };
        let (plan, ledger, stop) = (&plan, &ledger, &stop);
        let writer = scope.spawn(move || write(plan, &LedgerWorkload(run), ledger, stop, &count));
        let replaced = launches.iter().try_for_each(|launch| {
            progress()?;
            stop_node(servers.remove(0))?;
            servers.push(
                Launch {
                    binary: narthex_binary()?,
                    ..launch.clone()
                }
                .start()?,
            );
            anyhow::Ok(())
        });
        let replaced = replaced.and_then(|()| progress());
        stop.store(true, Relaxed);
        replaced.and(writer.join().expect("the writer does not panic"))
    })?;
    ensure!(
        outcome.refused == 0 && outcome.samples >= 4 * SAMPLES,
        "{:?}",
        outcome.first_refusal
    );

    let mut flags: Vec<_> = nodes.iter().map(Node::endpoint).collect();
    flags.push("--query.replica-label=replica".to_owned());
    let flags: Vec<_> = flags.iter().map(String::as_str).collect();
    // Use `chain`, because Thanos's default deduplication drops samples whenever it switches between overlapping
    // copies.
    let mut thanos = Node::thanos("query")?;
    thanos.launch = thanos.launch.with("--deduplication.func=chain");
    for querier in [Node::narthex(Some("query"))?, thanos] {
        let querier = querier.start(&flags)?;
        eventually(|| {
            let findings = verify(&mut Api::new(&querier.launch.url, &[], TIMEOUT), &ledger, &|_| ())?;
            ensure!(findings.is_clean(), "{}: {findings}", querier.launch.name);
            println!("{}: {findings}", querier.launch.name);
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn replacing_thanos_receivers_one_by_one_under_load_loses_no_sample() -> Result<()> {
    replace_ring(3, |server| server.terminate(TIMEOUT).map(drop))
}

/// Without replication, the only copy of each sample is in the WAL of the killed Thanos node.
#[test]
#[ignore = "needs Thanos: make interop"]
fn replacing_killed_unreplicated_thanos_receivers_recovers_their_wal() -> Result<()> {
    replace_ring(1, Server::kill)
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn every_flag_of_thanos_is_native_or_translated() -> Result<()> {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/thanos-flags.md"))?;
    let servers = "receive query store compact rule sidecar query-frontend"
        .split(' ')
        .map(|name| vec![name]);
    let tools = "verify ls inspect web replicate downsample cleanup mark rewrite retention upload-blocks";
    let (thanos, mut missing) = (Node::thanos("query")?.launch.binary.clone(), Vec::new());
    for command in servers.chain(tools.split(' ').map(|name| vec!["tools", "bucket", name])) {
        let flags = |program| {
            let output = std::process::Command::new(program)
                .args(&command)
                .arg("--help")
                .output()?;
            let text = String::from_utf8([output.stdout, output.stderr].concat())?.replace("[no-]", "");
            // Flags start at column 6 of the help. Skip their descriptions, which are indented further and mention
            // other flags.
            let lines = text.lines().filter(|line| line.find("--") == Some(6));
            anyhow::Ok(Vec::from_iter(
                lines.filter_map(|line| Some(line[6..].split([' ', '=', '[']).next()?.to_owned())),
            ))
        };
        let (native, theirs) = (flags(narthex_binary()?)?, flags(thanos.clone())?);
        ensure!(theirs.len() > 8, "{command:?}: {theirs:?}");
        let names = ["all", command[0], command[command.len() - 1]];
        let (mut heading, mut translated) = ("", String::new());
        for line in page.lines() {
            // A row without a column of commands is for the command in its heading.
            heading = line.strip_prefix("### ").unwrap_or(heading);
            let cells = Vec::from_iter(line.split(" | "));
            let (commands, listed) = match cells[..] {
                [listed, _] => (heading, listed),
                [commands, listed, _] => (commands, listed),
                _ => continue,
            };
            if commands.split([' ', ',']).any(|name| names.contains(&name)) {
                translated += listed;
            }
        }
        let is_known =
            |flag: &String| flag == "--version" || native.contains(flag) || translated.contains(&format!("`{flag}`"));
        missing.extend(
            theirs
                .iter()
                .filter(|flag| !is_known(flag))
                .map(|flag| format!("{} {flag}", names[2])),
        );
    }
    ensure!(missing.is_empty(), "{missing:#?}");
    Ok(())
}
