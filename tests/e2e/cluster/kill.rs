//! Kills nodes. Writes continue with one of three down, and acknowledged samples survive killing all three.

use crate::cluster::{
    latency::Latency,
    ring::{Cluster, Load, under_load},
};
use std::time::Duration;

/// Samples that must be acknowledged while a node is down, and again after it restarts.
const SAMPLES: u64 = 20_000;

/// Time limit for a killed node to become ready again.
const RECOVERY_MAX: Duration = Duration::from_secs(5);

/// Kills and restarts the nodes in turn. Returns the write latency and the longest time until a node was ready again.
fn one_after_the_other(rounds: usize, load: &Load) -> anyhow::Result<(Latency, Duration)> {
    let mut cluster = Cluster::start(3, 3)?;
    // Warm up before measuring.
    under_load(&mut cluster, load, |_, progress| progress.wait(2 * SAMPLES))?;
    let healthy = under_load(&mut cluster, load, |_, progress| progress.wait(20 * SAMPLES))?;
    let mut slowest = Duration::ZERO;
    let written = under_load(&mut cluster, load, |cluster, progress| {
        progress.wait(SAMPLES)?;
        for round in 0..rounds {
            let number = round % 3;
            cluster.kill(number)?;
            progress.wait(SAMPLES)?;
            slowest = slowest.max(cluster.restart(number)?);
            progress.wait(SAMPLES)?;
        }
        Ok(())
    })?;
    let healthy = healthy.outcome.ack_ms.p99;
    let scenario =
        format!("{rounds} nodes killed one after the other (healthy p99 {healthy} ms, slowest recovery {slowest:?})");
    cluster.check(&scenario, &written, 2)?;
    let faulty = written.outcome.ack_ms.p99;
    Ok((Latency { healthy, faulty }, slowest))
}

fn all_at_once(rounds: usize, load: &Load) -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3, 3)?;
    let load = Load {
        retries: u32::MAX,
        ..load.clone()
    };
    let written = under_load(&mut cluster, &load, |cluster, progress| {
        progress.wait(SAMPLES)?;
        for _ in 0..rounds {
            for number in 0..3 {
                cluster.kill(number)?;
            }
            for number in 0..3 {
                cluster.restart(number)?;
            }
            progress.wait(SAMPLES)?;
        }
        Ok(())
    })?;
    let findings = cluster.verify(&written.ledger, 2)?;
    println!("all three killed {rounds} times: {findings}");
    assert_eq!(written.outcome.refused, 0, "{:?}", written.outcome.first_refusal);
    assert!(findings.is_clean(), "{findings}\n{}", cluster.logs());
    Ok(())
}

#[test]
fn killing_one_node_at_a_time_neither_loses_nor_rejects_writes() -> anyhow::Result<()> {
    one_after_the_other(3, &Load::default()).map(drop)
}

#[test]
#[ignore = "bounds latency: make test-release"]
fn killing_one_node_at_a_time_does_not_delay_writes() -> anyhow::Result<()> {
    let (latency, recovery) = one_after_the_other(3, &Load::default())?;
    assert!(recovery <= RECOVERY_MAX, "{recovery:?}");
    latency.at_most(3.0, 1000.0)
}

#[test]
fn killing_all_nodes_keeps_acknowledged_samples() -> anyhow::Result<()> {
    all_at_once(2, &Load::default())
}

#[test]
#[ignore = "takes some minutes; make cluster runs it"]
fn fifty_single_node_kills_lose_nothing() -> anyhow::Result<()> {
    let (latency, recovery) = one_after_the_other(50, &Load::full())?;
    assert!(recovery <= RECOVERY_MAX, "{recovery:?}");
    latency.at_most(2.0, 25.0)
}

#[test]
#[ignore = "takes some minutes; make cluster runs it"]
fn fifty_whole_ring_kills_lose_nothing() -> anyhow::Result<()> {
    all_at_once(50, &Load::default())
}
