//! Tests tenant limits: a tenant at ten times its limit does not affect another, and limits apply to the whole ring
//! regardless of which node receives the writes.

use crate::cluster::{latency::Latency, ring::Cluster};
use loadtest::{
    driver::{
        ledger::{Ledger, LedgerWorkload, Run},
        outcome::Outcome,
        write::{Plan, last_scrapes_start, write},
    },
    harness::{
        clock::{now_ms, run_name},
        http::Client,
        process::{Launch, Server},
    },
};
use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

/// Samples per second that the noisy tenant may send.
const LIMIT: f64 = 5_000.0;

/// Capacity of a tenant's token bucket, in seconds at its rate limit.
const BURST_SECONDS: f64 = 10.0;

/// Samples per request of the rate-limited tenants.
const BATCH: usize = 200;

/// Samples per request of the bystander, the tenant that should be unaffected. Small, so that there are enough requests
/// for a stable percentile.
const BYSTANDER_BATCH: usize = 40;

/// Writes as `tenant` at `rate` samples per second until `stop` is set.
fn send(server: &Server, tenant: &str, rate: f64, batch: usize, stop: &AtomicBool) -> anyhow::Result<Outcome> {
    let (scrapes, step) = (3_500, 1_000);
    let run = Run {
        name: run_name() + tenant,
        series: 2_000,
        start: last_scrapes_start(now_ms(), scrapes, step),
        step,
    };
    let plan = Plan {
        headers: vec![("X-Scope-OrgID".to_owned(), tenant.to_owned())],
        scrapes,
        start: run.start,
        step,
        batch,
        connections: 2,
        rate: Some(rate),
        retries: 0,
        backoff_max: Duration::from_millis(100),
        ..Plan::new(server.launch().write_url(), now_ms())
    };
    let ledger = Ledger::new(run.clone(), None)?;
    write(&plan, &LedgerWorkload(run), &ledger, stop, &|_| ())
}

/// Writes as a well-behaved tenant (the bystander) for `length`, beside a noisy tenant at rate `noise` if given.
/// Returns the outcomes of both.
fn run_bystander(server: &Server, noise: Option<f64>, length: Duration) -> anyhow::Result<(Outcome, Option<Outcome>)> {
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let bystander = scope.spawn(|| send(server, "bystander", 4_000.0, BYSTANDER_BATCH, &stop));
        let noisy = noise.map(|rate| {
            scope.spawn({
                let stop = &stop;
                move || send(server, "noisy", rate, BATCH, stop)
            })
        });
        thread::sleep(length);
        stop.store(true, Ordering::Relaxed);
        let noisy = noisy
            .map(|noisy| noisy.join().expect("the writer does not panic"))
            .transpose()?;
        Ok((bystander.join().expect("the writer does not panic")?, noisy))
    })
}

/// Checks that only a noisy tenant is refused, and not another one, the bystander. The noisy tenant alternates between
/// its rate limit (the baseline) and ten times that. Returns the bystander's latency in the median round.
fn isolation(limit: f64, rounds: usize, length: Duration) -> anyhow::Result<Latency> {
    let dir = tempfile::tempdir()?;
    let limits = dir.path().join("limits.yml");
    std::fs::write(
        &limits,
        format!("tenants: {{noisy: {{samples_per_second_max: {limit}}}}}\n"),
    )?;
    let server = Launch::narthex(dir.path())?
        .with(&format!("--limits.file={}", limits.display()))
        .start()?;
    let (mut quiet, mut loud) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        // The baseline has a neighbour at its limit, so that the server ingests about the same in both cases.
        for (rate, waited) in [(limit, &mut quiet), (limit * 10.0, &mut loud)] {
            let (bystander, noisy) = run_bystander(&server, Some(rate), length)?;
            assert_eq!((bystander.refused, bystander.unknown), (0, 0), "{:?}", bystander.errors);
            waited.push(bystander.ack_ms.p99);
            let noisy = noisy.expect("it was sent");
            println!(
                "neighbour at {rate} samples per second, {:.0} taken: bystander p50 {} ms, p99 {} ms",
                noisy.samples as f64 / noisy.seconds,
                bystander.ack_ms.p50,
                bystander.ack_ms.p99,
            );
            let most = limit * (noisy.seconds + BURST_SECONDS) + 2_000.0;
            assert!((noisy.samples as f64) <= most, "{} of {most}", noisy.samples);
            assert!(rate <= limit || noisy.unknown > 0, "nothing was refused");
        }
    }
    let [healthy, faulty] = [quiet, loud].map(|mut waited| {
        waited.sort_by(f64::total_cmp);
        waited[waited.len() / 2]
    });
    Ok(Latency { healthy, faulty })
}

/// Writes to each of `nodes` at `rate` samples per second for `length`, and returns the outcomes.
fn send_to(cluster: &Cluster, nodes: &[usize], rate: f64, length: Duration) -> anyhow::Result<Vec<Outcome>> {
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let senders = nodes.iter().map(|node| {
            let (server, stop) = (cluster.nodes[*node].server.as_ref().expect("it runs"), &stop);
            scope.spawn(move || send(server, "bounded", rate, BATCH, stop))
        });
        let senders: Vec<_> = senders.collect();
        thread::sleep(length);
        stop.store(true, Ordering::Relaxed);
        let ended = senders
            .into_iter()
            .map(|sender| sender.join().expect("the writer does not panic"));
        ended.collect()
    })
}

#[test]
#[ignore = "follows a schedule in real time: make test-release"]
fn rate_limit_is_ring_wide_and_usable_through_one_node() -> anyhow::Result<()> {
    let cluster = Cluster::start(3, 3)?;
    limit(
        &cluster,
        "bounded",
        &format!(r#"{{"samples_per_second_max":{LIMIT},"samples_burst_max":{LIMIT}}}"#),
    )?;

    let alone = send_to(&cluster, &[0], LIMIT * 0.8, Duration::from_secs(6))?;
    println!("through one node: {} samples, {:?}", alone[0].samples, alone[0].errors);
    assert_eq!((alone[0].refused, alone[0].unknown), (0, 0), "{:?}", alone[0].errors);

    let length = Duration::from_secs(12);
    let all = send_to(&cluster, &[0, 1, 2], LIMIT, length)?;
    let taken: u64 = all.iter().map(|outcome| outcome.samples).sum();
    // The bound allows for requests in flight, and for the first 5 s, in which the three nodes have not yet seen each
    // other's usage and each accepts the full limit.
    let most = LIMIT * (length.as_secs_f64() + 2.0 * 5.0) + 3.0 * 2_000.0;
    println!("through three nodes at three times the limit: {taken} samples in {length:?}, at most {most}");
    assert!((taken as f64) < most, "{taken} of {most}");
    assert!(taken as f64 > LIMIT * length.as_secs_f64() * 0.5, "{taken}");
    Ok(())
}

/// Sets the limits of a tenant for the ring.
fn limit(cluster: &Cluster, tenant: &str, limits: &str) -> anyhow::Result<()> {
    let mut client = Client::new(&cluster.nodes[0].launch.url, &[], Duration::from_secs(10));
    let body = format!(r#"{{"tenant":"{tenant}","limits":{limits}}}"#);
    let headers = "content-type: application/json\r\n";
    let response = client.post("/api/v1/cluster/ring/limits", headers, body.as_bytes())?;
    anyhow::ensure!(response.status == 200, "{}", response.text());
    cluster.wait("all know the limit", |ring| ring["tenants"][tenant].is_object())
}

#[test]
#[ignore = "follows a schedule in real time: make test-release"]
fn remaining_nodes_take_over_a_dead_nodes_rate_share() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3, 3)?;
    limit(
        &cluster,
        "bounded",
        &format!(r#"{{"samples_per_second_max":{LIMIT},"samples_burst_max":{LIMIT}}}"#),
    )?;
    cluster.kill(2)?;
    // A single node may accept 80 % of the ring-wide limit, more than its own share, since no other node receives
    // writes.
    let alone = send_to(&cluster, &[0], LIMIT * 0.8, Duration::from_secs(5))?;
    println!(
        "one away, through one: {} samples, {:?}",
        alone[0].samples, alone[0].errors
    );
    assert_eq!((alone[0].refused, alone[0].unknown), (0, 0), "{:?}", alone[0].errors);
    let length = Duration::from_secs(10);
    let both = send_to(&cluster, &[0, 1], LIMIT, length)?;
    let taken: u64 = both.iter().map(|outcome| outcome.samples).sum();
    let most = LIMIT * (length.as_secs_f64() + 2.0 * 5.0) + 2.0 * 2_000.0;
    println!("one away, through two at twice the limit: {taken} samples in {length:?}, at most {most}");
    assert!((taken as f64) < most, "{taken} of {most}");
    assert!(taken as f64 > LIMIT * length.as_secs_f64() * 0.6, "{taken}");
    Ok(())
}

/// Returns the series limit that a node reports for the tenant `bounded`.
fn share(cluster: &Cluster, node: usize) -> anyhow::Result<f64> {
    let server = cluster.nodes[node].server.as_ref().expect("it runs");
    let text = server.api().get("/metrics")?.text();
    let shown = text
        .lines()
        .find_map(|line| line.strip_prefix("narthex_tenant_active_series_max{tenant=\"bounded\"} "));
    Ok(shown.unwrap_or("0").parse()?)
}

/// Writes two scrapes of `series` new series as tenant `bounded` through one node.
fn new_series(cluster: &Cluster, node: usize, series: usize) -> anyhow::Result<Outcome> {
    write_run(cluster, node, &run_name(), series)
}

/// Like `new_series`, for the series of the run `name`.
fn write_run(cluster: &Cluster, node: usize, name: &str, series: usize) -> anyhow::Result<Outcome> {
    let server = cluster.nodes[node].server.as_ref().expect("it runs");
    let (scrapes, step) = (2, 1_000);
    let run = Run {
        name: name.to_owned(),
        series,
        start: last_scrapes_start(now_ms(), scrapes, step),
        step,
    };
    let plan = Plan {
        headers: vec![("X-Scope-OrgID".to_owned(), "bounded".to_owned())],
        scrapes,
        start: run.start,
        step,
        batch: 200,
        connections: 1,
        ..Plan::new(server.launch().write_url(), now_ms())
    };
    let ledger = Ledger::new(run.clone(), None)?;
    write(&plan, &LedgerWorkload(run), &ledger, &AtomicBool::new(false), &|_| ())
}

/// With two replicas on three nodes, each node owns two thirds of the series. Its part of the limit does not depend on
/// another's outage, and at most doubles after its own restart. The tenant can use the whole limit throughout.
#[test]
fn node_share_of_the_series_limit_is_the_same_during_an_outage_and_doubles_after_a_restart() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3, 2)?;
    limit(&cluster, "bounded", r#"{"active_series_max":3000}"#)?;
    cluster.kill(2)?;
    let taken = new_series(&cluster, 0, 2_400)?;
    assert_eq!((taken.refused, taken.unknown), (0, 0), "{:?}", taken.errors);
    let during = share(&cluster, 0)?;
    assert!((2000.0..2300.0).contains(&during), "{during}");
    cluster.restart(2)?;
    cluster.kill(0)?;
    cluster.restart(0)?;
    cluster.wait_active(3)?;
    let more = new_series(&cluster, 0, 600)?;
    assert_eq!((more.refused, more.unknown), (0, 0), "{:?}", more.errors);
    let after = share(&cluster, 0)?;
    assert!((1.7 * during..2.0 * during).contains(&after), "{after} after {during}");
    Ok(())
}

#[test]
fn old_series_of_an_exploding_job_continue_while_their_group_has_no_quorum() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(6, 3)?;
    cluster.wait("series go to groups", |ring| ring["groups_changeover"] == 1.0)?;
    limit(&cluster, "bounded", r#"{"active_series_max":1000}"#)?;
    assert_eq!(write_run(&cluster, 0, "old", 900)?.refused, 0);
    let ring = cluster.nodes[0].ring()?;
    let groups = |node: usize| {
        let mut members = ring["members"].as_array().into_iter().flatten();
        let member = members.find(|member| member["address"] == cluster.nodes[node].grpc.as_str());
        member.map(|member| member["groups"].clone())
    };
    let others = Vec::from_iter((1..6).filter(|node| groups(*node) != groups(0)));
    assert_eq!(others.len(), 3, "{ring}");
    others[..2].iter().try_for_each(|node| cluster.kill(*node))?;

    let explosion = write_run(&cluster, 0, "explosion", 6_000)?;
    assert!(
        explosion.refused > 0 && explosion.unknown == 0,
        "{:?}",
        explosion.errors
    );
    let old = write_run(&cluster, 0, "old", 900)?;
    assert_eq!((old.refused, old.unknown), (0, 0), "{:?}", old.errors);
    Ok(())
}

#[test]
fn tenant_over_its_limit_costs_its_neighbour_no_write() -> anyhow::Result<()> {
    // The limit is low enough for the sender to exceed it even on a busy machine.
    isolation(200.0, 1, Duration::from_secs(8)).map(drop)
}

#[test]
#[ignore = "bounds latency: make test-release"]
fn tenant_over_its_limit_does_not_slow_its_neighbour() -> anyhow::Result<()> {
    isolation(LIMIT, 1, Duration::from_secs(8))?.at_most(5.0, 500.0)
}

#[test]
#[ignore = "takes minutes; make cluster runs it"]
fn tenant_over_its_limit_for_a_minute_does_not_slow_its_neighbour() -> anyhow::Result<()> {
    isolation(LIMIT, 7, Duration::from_secs(12))?.at_most(1.25, 1.0)
}
