//! Tests hung nodes. A process paused with SIGSTOP keeps its connections open but does not respond. Writes continue
//! without it, and it recovers when resumed.
//!
//! A sender connected to the paused node waits until that connection is closed, which the cluster cannot prevent. The
//! latency limit therefore applies to writes that enter through running nodes. Writes that enter through the paused
//! node are measured separately, with a balancer that evicts it after a second.

use crate::cluster::{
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

/// Writes while node 1 is paused for `length`, then resumes it.
fn stopped(cluster: &mut Cluster, entry: Entry, length: Duration, load: &Load) -> anyhow::Result<Written> {
    let http = cluster.nodes[1].http();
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
        anyhow::ensure!(continued.elapsed() < RETURN_MAX, "back after {:?}", continued.elapsed());
        cluster.balancer.set(http, entry == Entry::All);
        progress.wait(SAMPLES)
    })?;
    cluster.balancer.set(http, true);
    Ok(written)
}

/// Pauses one node. The p99 latency of writes through the others may be `slack` times that of a healthy ring plus
/// `more` milliseconds.
fn one_stopped(length: Duration, load: &Load, slack: f64, more: f64) -> anyhow::Result<()> {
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
    let living = stopped(&mut cluster, Entry::Running, length, load)?;
    let scenario = format!("one of three stopped for {length:?}, entry at the others (healthy p99 {healthy} ms)");
    cluster.check(&scenario, &living, 2)?;
    let all = stopped(&mut cluster, Entry::All, length, load)?;
    let scenario = format!("the same, entry at all three, the balancer notices after {HEALTH_CHECK:?}");
    cluster.check(&scenario, &all, 2)?;
    let bound = slack * healthy + more;
    let p99 = living.outcome.ack_ms.p99;
    assert!(p99 <= bound, "{p99} ms of {bound} ms");
    Ok(())
}

/// Delays all traffic to and from one node, which still appears healthy. The latency limit is as in `one_stopped`.
fn one_slow(delay: Duration, load: &Load, slack: f64, more: f64) -> anyhow::Result<()> {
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
    let (p99, bound) = (written.outcome.ack_ms.p99, slack * healthy + more);
    assert!(p99 <= bound, "{p99} ms of {bound} ms");
    Ok(())
}

#[test]
fn slow_node_does_not_delay_writes() -> anyhow::Result<()> {
    let load = Load {
        retries: 3,
        ..Load::default()
    };
    one_slow(Duration::from_millis(400), &load, 3.0, 300.0)
}

#[test]
#[ignore = "takes some minutes; make cluster runs it"]
fn slow_node_does_not_delay_writes_at_full_load() -> anyhow::Result<()> {
    for delay in [5, 50, 400, 2_000] {
        let load = Load {
            retries: 3,
            ..Load::full()
        };
        one_slow(Duration::from_millis(delay), &load, 2.0, 25.0)?;
    }
    Ok(())
}

#[test]
fn paused_node_does_not_delay_writes() -> anyhow::Result<()> {
    // Loose limits, since other tests load the machine: this detects stalls of seconds. The long variant is stricter.
    one_stopped(
        Duration::from_secs(5),
        &Load {
            retries: 3,
            ..Load::default()
        },
        3.0,
        500.0,
    )
}

#[test]
#[ignore = "takes some minutes; make cluster runs it"]
fn node_paused_for_30_seconds_does_not_delay_writes() -> anyhow::Result<()> {
    one_stopped(
        Duration::from_secs(30),
        &Load {
            retries: 3,
            ..Load::full()
        },
        2.0,
        25.0,
    )
}
