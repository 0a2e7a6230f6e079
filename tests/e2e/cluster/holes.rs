//! Tests that a member that missed writes copies them from the other members, so that queries again need to read only
//! one copy of each series.

use crate::cluster::ring::{Cluster, Load, Node, TIMEOUT, under_load};
use anyhow::{Context as _, ensure};
use loadtest::harness::{
    api::Api,
    clock::now_ms,
    http::{Client, Url, form},
    process::Launch,
    wait::eventually,
};
use rustix::process::{Pid, Signal, kill_process};
use std::ops::Range;

pub(super) const AGGREGATED: &str = "narthex_scan_series_total{outcome=\"aggregated\"}";
const SENT: &str = "narthex_scan_series_total{outcome=\"sent\"}";
const FILLED: &str = "narthex_ingest_samples_filled_total";
const PASSES: &str = "narthex_ring_fill_passes_total";

pub(super) fn headers(tenant: &str) -> [(String, String); 1] {
    [("X-Scope-OrgID".to_owned(), tenant.to_owned())]
}

/// The sum of a metric over its series and over some nodes.
pub(super) fn total(nodes: &[Node], name: &str) -> anyhow::Result<f64> {
    let mut total = 0.0;
    for node in nodes {
        let page = Client::new(&node.launch.url, &[], TIMEOUT).get("/metrics")?.text();
        for line in page.lines().filter(|line| line.starts_with(name)) {
            total += line.rsplit(' ').next().context("a value")?.parse::<f64>()?;
        }
    }
    Ok(total)
}

fn wait_connected(cluster: &Cluster) -> anyhow::Result<()> {
    eventually(|| {
        ensure!(total(&cluster.nodes, "narthex_receiver_peer_up{")? == 6.0);
        Ok(())
    })
}

pub(super) fn value(launch: &Launch, tenant: &str, query: &str) -> anyhow::Result<f64> {
    let response = Api::new(&launch.url, &headers(tenant), TIMEOUT).instant(query, now_ms())?;
    ensure!(response.warnings.is_empty(), "{:?}", response.warnings);
    Ok(response.series.first().context("no result")?.samples[0].1)
}

fn write_scrape(url: &Url, at: i64) -> anyhow::Result<()> {
    let body = String::from_iter((0..200).map(|number| format!("m{{n=\"{number}\"}} 1 {at}\n")));
    eventually(|| {
        let response = Client::new(url, &[], TIMEOUT).post("/api/v1/import/prometheus", "", body.as_bytes())?;
        ensure!(response.status < 300, "{}", response.text());
        Ok(())
    })
}

#[test]
fn push_down_aggregation_resumes_after_a_rolling_restart_fills_missed_writes() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3, 3)?;
    wait_connected(&cluster)?;
    let load = Load {
        series: 400,
        rate: 4_000.0,
        retries: 20,
        ..Load::default()
    };
    let written = under_load(&mut cluster, &load, |cluster, progress| {
        for number in 0..3 {
            progress.wait(1_200)?;
            cluster.kill(number)?;
            progress.wait(1_200)?;
            cluster.restart(number)?;
            wait_connected(cluster)?;
        }
        progress.wait(1_200)
    })?;
    let home = tempfile::tempdir()?;
    let mut querier = Launch::narthex(home.path())?.with(&format!("--cluster.join={}", cluster.nodes[0].grpc));
    querier.arguments.insert(0, "query".to_owned());
    let querier = querier.start()?;
    let samples = || {
        let query = "sum(count_over_time(ledger_sample[2h]))";
        value(querier.launch(), "default-tenant", query)
    };
    eventually(|| {
        let (before, sent) = (total(&cluster.nodes, AGGREGATED)?, total(&cluster.nodes, SENT)?);
        assert_eq!(samples()?, written.outcome.samples as f64);
        let aggregated = total(&cluster.nodes, AGGREGATED)? - before;
        // Check the sent series first: `aggregated` also counts partial results that the querier could not use.
        ensure!(total(&cluster.nodes, SENT)? - sent <= 40.0, "copies still differ");
        ensure!(aggregated >= 380.0, "{aggregated} of 400 series\n{}", cluster.logs());
        Ok(())
    })?;
    assert!(total(&cluster.nodes, FILLED)? >= 2_400.0);
    let findings = cluster.verify_whole(&written.ledger)?;
    assert!(findings.is_clean(), "{findings}");
    Ok(())
}

#[test]
fn a_restart_makes_only_the_restarted_member_compare_its_head() -> anyhow::Result<()> {
    const OTHERS: usize = 5;
    let mut cluster = Cluster::start(OTHERS + 1, 3)?;
    let (start, url) = (now_ms() - 60_000, cluster.nodes[0].launch.url.clone());
    let write = |scrape: i64| write_scrape(&url, start + scrape * 1000);
    // A member fills holes only in series that it has.
    eventually(|| {
        write(0)?;
        ensure!(total(&cluster.nodes[OTHERS..], "narthex_ingest_samples_written_total")? > 0.0);
        Ok(())
    })?;
    let before = total(&cluster.nodes[..OTHERS], PASSES)?;
    for scrape in 1..=3 {
        let server = cluster.nodes[OTHERS].server.take().context("the node runs")?;
        server.terminate(TIMEOUT)?;
        write(scrape)?;
        cluster.restart(OTHERS)?;
        eventually(|| {
            ensure!(total(&cluster.nodes[OTHERS..], FILLED)? > 0.0, "{}", cluster.logs());
            Ok(())
        })?;
    }
    // Each of the other members may still have had one pass pending from the founding of the ring.
    let passes = total(&cluster.nodes[..OTHERS], PASSES)? - before;
    assert!(passes <= OTHERS as f64, "{passes} passes\n{}", cluster.logs());
    Ok(())
}

#[test]
fn a_member_that_stalled_behind_a_router_fills_its_holes() -> anyhow::Result<()> {
    let cluster = Cluster::start(4, 3)?;
    let (stalled, router) = (&cluster.nodes[2..3], &cluster.nodes[3..]);
    cluster.nodes[0].tools_ring(&["drain", &router[0].grpc, "--wait", "--timeout=90s"])?;
    let wait_peers = |count: f64| {
        eventually(|| {
            ensure!(total(router, "narthex_receiver_peer_up{")? == count);
            Ok(())
        })
    };
    let (start, url) = (now_ms() - 60_000, &router[0].launch.url);
    wait_peers(3.0)?;
    write_scrape(url, start)?;
    eventually(|| {
        ensure!(total(stalled, "narthex_ingest_samples_written_total")? == 200.0);
        Ok(())
    })?;
    let pid = Pid::from_raw(stalled[0].server.as_ref().context("the node runs")?.pid() as i32).context("a pid")?;
    kill_process(pid, Signal::STOP)?;
    let written = wait_peers(2.0).and_then(|()| write_scrape(url, start + 1000));
    kill_process(pid, Signal::CONT)?;
    written?;
    eventually(|| {
        let filled = total(stalled, FILLED)?;
        ensure!(filled == 200.0, "{filled} samples\n{}", cluster.logs());
        Ok(())
    })
}

#[test]
fn filling_missed_writes_waits_for_a_dead_peer_and_skips_deleted_samples() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3, 3)?;
    wait_connected(&cluster)?;
    let (start, url) = (now_ms() - 60_000, cluster.nodes[0].launch.url.clone());
    let post = |tenant: &str, path: &str, body: &str| {
        eventually(|| {
            let response = Client::new(&url, &headers(tenant), TIMEOUT).post(path, "", body.as_bytes())?;
            ensure!(response.status < 300, "{}", response.text());
            Ok(())
        })
    };
    let write = |scrapes: Range<i64>| {
        [("a", 1), ("b", 100)].into_iter().try_for_each(|(tenant, value)| {
            let times = scrapes.clone().map(|scrape| start + scrape * 1000);
            let lines = times.map(|at| format!("kept {value} {at}\ndeleted {value} {at}\n"));
            post(tenant, "/api/v1/import/prometheus", &lines.collect::<String>())
        })
    };
    write(0..5)?;
    eventually(|| {
        ensure!(total(&cluster.nodes, "narthex_ingest_samples_written_total")? == 60.0);
        Ok(())
    })?;
    cluster.kill(2)?;
    write(5..8)?;
    let deletion = form(&[("match[]", "deleted")]);
    post("a", &format!("/api/v1/admin/tsdb/delete_series?{deletion}"), "")?;
    cluster.kill(1)?;
    cluster.restart(2)?;
    write(8..10)?;
    assert_eq!(total(&cluster.nodes[2..], FILLED)?, 0.0, "one peer is no quorum");

    cluster.nodes[1]
        .launch
        .arguments
        .push("--cluster.fill-holes=false".to_owned());
    cluster.restart(1)?;
    eventually(|| {
        let filled = total(&cluster.nodes[2..], FILLED)?;
        ensure!(filled == 9.0, "{filled} samples\n{}", cluster.logs());
        Ok(())
    })?;
    assert_eq!(total(&cluster.nodes[1..2], FILLED)?, 0.0, "the flag is off");
    for (tenant, name, expected) in [("a", "kept", 10.0), ("a", "deleted", 2.0), ("b", "deleted", 1000.0)] {
        let found = value(&cluster.nodes[2].launch, tenant, &format!("sum_over_time({name}[5m])"))?;
        assert_eq!(found, expected, "{name} of {tenant}");
    }
    Ok(())
}
