//! Nodes hang: a stopped process keeps its connections and says nothing. Writes go on beside it, and it comes back as if nothing was.
//!
//! A sender whose own connection leads to the stopped node waits until somebody ends that connection; no cluster can answer in its place.
//! So the promise is measured for writes that enter through nodes that live, and those that entered through the stopped one are
//! measured apart, with a balancer whose health check takes a second to notice.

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

/// How long a balancer needs to notice that a node hangs.
const HEALTH_CHECK: Duration = Duration::from_secs(1);

/// A stopped node is as good as any again by then.
const RETURN_MAX: Duration = Duration::from_secs(10);

/// Where writes come in when the node stops.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Entry {
    /// At the others alone.
    Living,
    /// At the stopped one as well, until the balancer notices.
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

/// Writes while node 1 is stopped for so long; it runs again afterwards.
fn stopped(cluster: &mut Cluster, entry: Entry, length: Duration, load: &Load) -> anyhow::Result<Written> {
    let http = cluster.nodes[1].http();
    if entry == Entry::Living {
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

/// Writes through living nodes may take `slack` times as long as in a healthy ring, and `more` milliseconds.
fn one_stopped(length: Duration, load: &Load, slack: f64, more: f64) -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3, 3)?;
    // Everything is warm before anything is measured.
    under_load(&mut cluster, load, |_, progress| progress.wait(2 * SAMPLES))?;
    let http = cluster.nodes[1].http();
    cluster.balancer.set(http, false);
    let healthy = under_load(&mut cluster, load, |_, progress| {
        thread::sleep(length);
        progress.wait(SAMPLES)
    })?;
    cluster.balancer.set(http, true);
    let healthy = healthy.outcome.ack_ms.p99;
    let living = stopped(&mut cluster, Entry::Living, length, load)?;
    let story = format!("one of three stopped for {length:?}, entry at the others (healthy p99 {healthy} ms)");
    cluster.check(&story, &living, 2)?;
    let all = stopped(&mut cluster, Entry::All, length, load)?;
    let story = format!("the same, entry at all three, the balancer notices after {HEALTH_CHECK:?}");
    cluster.check(&story, &all, 2)?;
    let bound = slack * healthy + more;
    let p99 = living.outcome.ack_ms.p99;
    assert!(p99 <= bound, "{p99} ms of {bound} ms");
    Ok(())
}

/// A node that everything takes long to and from, while it is alive by every sign of life.
fn one_slow(delay: Duration, load: &Load, slack: f64, more: f64) -> anyhow::Result<()> {
    let wires = Wires::default();
    let mut cluster = Cluster::start_over(Some(wires.clone()), 3, 3)?;
    under_load(&mut cluster, load, |_, progress| progress.wait(2 * SAMPLES))?;
    cluster.balancer.set(cluster.nodes[1].http(), false);
    let healthy = under_load(&mut cluster, load, |_, progress| progress.wait(10 * SAMPLES))?;
    let healthy = healthy.outcome.ack_ms.p99;
    wires.slow_down(1, delay);
    let written = under_load(&mut cluster, load, |_, progress| progress.wait(10 * SAMPLES))?;
    wires.mend();
    let story = format!("everything to and from one of three takes {delay:?} more (healthy p99 {healthy} ms)");
    cluster.check(&story, &written, 2)?;
    let (p99, bound) = (written.outcome.ack_ms.p99, slack * healthy + more);
    assert!(p99 <= bound, "{p99} ms of {bound} ms");
    Ok(())
}

#[test]
fn a_slow_node_holds_nobody_up() -> anyhow::Result<()> {
    let load = Load {
        retries: 3,
        ..Load::default()
    };
    one_slow(Duration::from_millis(400), &load, 3.0, 300.0)
}

#[test]
#[ignore = "takes some minutes; make cluster runs it"]
fn a_slow_node_costs_nothing() -> anyhow::Result<()> {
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
fn a_stopped_node_holds_nobody_up() -> anyhow::Result<()> {
    // Beside other tests on a busy machine: this is to find waits of seconds, the long form measures.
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
fn a_node_stopped_for_half_a_minute_holds_nobody_up() -> anyhow::Result<()> {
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
