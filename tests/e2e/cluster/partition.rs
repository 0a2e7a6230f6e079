//! Tests network partitions. A node without a quorum acknowledges nothing, the majority keeps accepting writes, and all
//! nodes recover when the partition heals.

use crate::cluster::{
    ring::{Cluster, Load, under_load},
    wires::Wires,
};
use loadtest::harness::clock::now_ms;
use loadtest::harness::wait::until;
use std::time::{Duration, Instant};

const SAMPLES: u64 = 10_000;

/// Time limit for every node to accept writes after a partition heals.
const HEALING_MAX: Duration = Duration::from_secs(30);

/// Sends one sample directly to a node, bypassing the balancer. Returns whether it was acknowledged.
fn acknowledges(cluster: &Cluster, number: usize) -> bool {
    let server = cluster.nodes[number].server.as_ref().expect("the node runs");
    let response = server.probe().push_one("partition_probe", now_ms(), 1.0);
    response.is_ok_and(|response| response.status == 204)
}

fn until_all_acknowledge(cluster: &Cluster) -> anyhow::Result<Duration> {
    let begun = Instant::now();
    until("writes come back", || {
        (0..3).all(|number| acknowledges(cluster, number))
    })
    .map_err(|error| error.context(cluster.logs()))?;
    Ok(begun.elapsed())
}

/// Isolates one node from the other two `rounds` times under load, then isolates all three as often. Returns the
/// longest time until all nodes accepted writes again.
fn partitions(rounds: usize, load: &Load) -> anyhow::Result<Duration> {
    let mut longest = Duration::ZERO;
    let wires = Wires::default();
    let mut cluster = Cluster::start_with_wires(Some(wires.clone()), 3, 3)?;
    let written = under_load(&mut cluster, load, |cluster, progress| {
        for round in 0..rounds {
            progress.wait(SAMPLES)?;
            longest = longest.max(one_cut_off(cluster, &wires, round % 3, || progress.wait(SAMPLES))?);
        }
        progress.wait(SAMPLES)
    })?;
    let outcome = &written.outcome;
    println!(
        "{rounds} times one cut off from two: {} samples, p99 {} ms, failed attempts {:?}",
        outcome.samples, outcome.ack_ms.p99, outcome.errors
    );
    let findings = cluster.verify(&written.ledger, 2)?;
    println!("{findings}");
    assert!(findings.is_clean(), "{findings}\n{}", cluster.logs());
    for _ in 0..rounds {
        longest = longest.max(all_cut_off(&cluster, &wires)?);
    }
    Ok(longest)
}

/// Isolates one node while `meanwhile` runs and writes continue through the others, then heals the partition.
fn one_cut_off(
    cluster: &Cluster,
    wires: &Wires,
    alone: usize,
    meanwhile: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<Duration> {
    let others = [(alone + 1) % 3, (alone + 2) % 3];
    cluster.balancer.evict(cluster.nodes[alone].http());
    others.iter().for_each(|other| wires.cut(alone, *other));
    for _ in 0..3 {
        assert!(!acknowledges(cluster, alone), "acknowledged by one node of three");
    }
    meanwhile()?;
    wires.heal();
    let healed = until_all_acknowledge(cluster)?;
    println!("node {alone} cut off from two: whole again after {healed:?}");
    cluster.balancer.set(cluster.nodes[alone].http(), true);
    Ok(healed)
}

/// Isolates every node, checks that none acknowledges a write, then heals the partition.
fn all_cut_off(cluster: &Cluster, wires: &Wires) -> anyhow::Result<Duration> {
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        wires.cut(one, other);
    }
    for number in 0..3 {
        assert!(!acknowledges(cluster, number), "node {number} acknowledged alone");
    }
    wires.heal();
    let healed = until_all_acknowledge(cluster)?;
    println!("all cut off from each other: whole again after {healed:?}");
    Ok(healed)
}

fn one_partition() -> anyhow::Result<Duration> {
    let load = Load {
        retries: 3,
        rate: 10_000.0,
        ..Load::default()
    };
    partitions(1, &load)
}

#[test]
fn node_without_quorum_acknowledges_nothing() -> anyhow::Result<()> {
    one_partition().map(drop)
}

#[test]
#[ignore = "bounds latency: make test-release"]
fn writes_resume_soon_after_a_partition() -> anyhow::Result<()> {
    let healed = one_partition()?;
    assert!(healed < HEALING_MAX, "{healed:?}");
    Ok(())
}

#[test]
#[ignore = "takes some minutes; make cluster runs it"]
fn ten_partitions_acknowledge_nothing_without_a_quorum() -> anyhow::Result<()> {
    let load = Load {
        retries: 3,
        ..Load::full()
    };
    let healed = partitions(10, &load)?;
    assert!(healed < HEALING_MAX, "{healed:?}");
    Ok(())
}
