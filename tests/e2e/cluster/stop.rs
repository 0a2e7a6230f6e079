//! Tests hung nodes. A process paused with SIGSTOP keeps its connections open but does not respond. Writes continue
//! without it, and it recovers when resumed.
//!
//! A sender connected to the paused node waits until that connection is closed, which the cluster cannot prevent. The
//! latency limit therefore applies to writes that enter through running nodes. Writes that enter through the paused
//! node are measured separately, with a balancer that evicts it after a second.

use crate::cluster::{
    latency::Latency,
    ring::{Cluster, Load, Written, under_load},
    wires::Wires,
};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    thread,
    time::{Duration, Instant},
};

const SAMPLES: u64 = 20_000;

/// Time until the balancer's health check detects a hung node.
const HEALTH_CHECK: Duration = Duration::from_secs(1);

/// Time limit for a resumed node to be reachable again.
const RETURN_MAX: Duration = Duration::from_secs(10);

/// The nodes that receive client writes when one is paused.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Entry {
    /// Only the running nodes.
    Running,
    /// All nodes, including the paused one until the balancer evicts it.
    All,
}

fn signal(cluster: &Cluster, number: usize, signal: Signal) -> anyhow::Result<()> {
    let server = cluster.nodes[number].server.as_ref();
    let pid = server.and_then(|server| Pid::from_raw(server.pid() as i32));
    Ok(kill_process(
        pid.ok_or_else(|| anyhow::anyhow!("the node runs"))?,
        signal,
    )?)
}

/// Writes while node 1 is paused for `length`, then resumes it. Also returns the time until it was reachable again.
fn stopped(cluster: &mut Cluster, entry: Entry, length: Duration, load: &Load) -> anyhow::Result<(Written, Duration)> {
    let (http, mut returned) = (cluster.nodes[1].http(), Duration::ZERO);
    if entry == Entry::Running {
        cluster.balancer.evict(http);
    }
    let written = under_load(cluster, load, |cluster, progress| {
        progress.wait(SAMPLES)?;
        signal(cluster, 1, Signal::STOP)?;
        let begun = Instant::now();
        thread::sleep(HEALTH_CHECK);
        cluster.balancer.evict(http);
        thread::sleep(length.saturating_sub(begun.elapsed()));
        let waited = progress.wait(SAMPLES);
        signal(cluster, 1, Signal::CONT)?;
        waited?;
        let continued = Instant::now();
        cluster.wait("the stopped node is reached again", |ring| {
            let members = ring["members"].as_array().map_or(&[][..], Vec::as_slice);
            members.iter().all(|member| member["reachable"] == true)
        })?;
        returned = continued.elapsed();
        cluster.balancer.set(http, entry == Entry::All);
        progress.wait(SAMPLES)
    })?;
    cluster.balancer.set(http, true);
    Ok((written, returned))
}

/// Pauses one node. Returns the latency of writes through the others, and the longest time until it was reachable
/// again.
fn one_stopped(length: Duration, load: &Load) -> anyhow::Result<(Latency, Duration)> {
    let mut cluster = Cluster::start(3, 3)?;
    // Warm up before measuring.
    under_load(&mut cluster, load, |_, progress| progress.wait(2 * SAMPLES))?;
    let http = cluster.nodes[1].http();
    cluster.balancer.set(http, false);
    let healthy = under_load(&mut cluster, load, |_, progress| {
        thread::sleep(length);
        progress.wait(SAMPLES)
    })?;
    cluster.balancer.set(http, true);
    let healthy = healthy.outcome.ack_ms.p99;
    let (living, first_return) = stopped(&mut cluster, Entry::Running, length, load)?;
    let scenario = format!("one of three stopped for {length:?}, entry at the others (healthy p99 {healthy} ms)");
    cluster.check(&scenario, &living, 2)?;
    let (all, second_return) = stopped(&mut cluster, Entry::All, length, load)?;
    let scenario = format!("the same, entry at all three, the balancer notices after {HEALTH_CHECK:?}");
    cluster.check(&scenario, &all, 2)?;
    let faulty = living.outcome.ack_ms.p99;
    Ok((Latency { healthy, faulty }, first_return.max(second_return)))
}

/// Delays all traffic to and from one node, which still appears healthy.
fn one_slow(delay: Duration, load: &Load) -> anyhow::Result<Latency> {
    let wires = Wires::default();
    let mut cluster = Cluster::start_with_wires(Some(wires.clone()), 3, 3)?;
    under_load(&mut cluster, load, |_, progress| progress.wait(2 * SAMPLES))?;
    cluster.balancer.set(cluster.nodes[1].http(), false);
    let healthy = under_load(&mut cluster, load, |_, progress| progress.wait(10 * SAMPLES))?;
    let healthy = healthy.outcome.ack_ms.p99;
    wires.slow_down(1, delay);
    let written = under_load(&mut cluster, load, |_, progress| progress.wait(10 * SAMPLES))?;
    wires.heal();
    let scenario = format!("everything to and from one of three takes {delay:?} more (healthy p99 {healthy} ms)");
    cluster.check(&scenario, &written, 2)?;
    let faulty = written.outcome.ack_ms.p99;
    Ok(Latency { healthy, faulty })
}

fn with_retries(load: Load) -> Load {
    Load { retries: 3, ..load }
}

#[test]
fn slow_node_neither_loses_nor_rejects_writes() -> anyhow::Result<()> {
    one_slow(Duration::from_millis(400), &with_retries(Load::default())).map(drop)
}

#[test]
#[ignore = "bounds latency: make test-release"]
fn slow_node_does_not_delay_writes() -> anyhow::Result<()> {
    one_slow(Duration::from_millis(400), &with_retries(Load::default()))?.at_most(3.0, 300.0)
}

#[test]
#[ignore = "takes some minutes; make cluster runs it"]
fn slow_node_does_not_delay_writes_at_full_load() -> anyhow::Result<()> {
    for delay in [5, 50, 400, 2_000] {
        one_slow(Duration::from_millis(delay), &with_retries(Load::full()))?.at_most(2.0, 25.0)?;
    }
    Ok(())
}

#[test]
fn paused_node_neither_loses_nor_rejects_writes() -> anyhow::Result<()> {
    one_stopped(Duration::from_secs(5), &with_retries(Load::default())).map(drop)
}

#[test]
#[ignore = "bounds latency: make test-release"]
fn paused_node_does_not_delay_writes() -> anyhow::Result<()> {
    let (latency, returned) = one_stopped(Duration::from_secs(5), &with_retries(Load::default()))?;
    assert!(returned < RETURN_MAX, "back after {returned:?}");
    latency.at_most(3.0, 500.0)
}

#[test]
#[ignore = "takes some minutes; make cluster runs it"]
fn node_paused_for_30_seconds_does_not_delay_writes() -> anyhow::Result<()> {
    let (latency, returned) = one_stopped(Duration::from_secs(30), &with_retries(Load::full()))?;
    assert!(returned < RETURN_MAX, "back after {returned:?}");
    latency.at_most(2.0, 25.0)
}
