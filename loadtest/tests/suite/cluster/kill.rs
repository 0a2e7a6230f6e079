//! Nodes die. With one of three gone, writes go on; with all three gone, what was acknowledged is there when they are back.

use crate::cluster::ring::{Cluster, Load, under_load};
use std::time::Duration;

/// Samples that must be acknowledged while a node is gone, and again when it is back.
const SAMPLES: u64 = 20_000;

/// A killed node must take writes again after so long.
const RECOVERY_MAX: Duration = Duration::from_secs(5);

/// Writes may take `slack` times as long as in a healthy ring, and `more` milliseconds.
fn one_after_the_other(rounds: usize, load: &Load, slack: f64, more: f64) -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3, 3)?;
    // Everything is warm before anything is measured.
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
    let story =
        format!("{rounds} nodes killed one after the other (healthy p99 {healthy} ms, slowest recovery {slowest:?})");
    cluster.check(&story, &written, 2)?;
    assert!(slowest <= RECOVERY_MAX, "{slowest:?}");
    let (p99, bound) = (written.outcome.ack_ms.p99, slack * healthy + more);
    assert!(p99 <= bound, "{p99} ms of {bound} ms");
    Ok(())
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
fn a_killed_node_costs_no_sample_and_no_refusal() -> anyhow::Result<()> {
    // Beside other tests on a busy machine: this is to find waits of seconds, the long form measures.
    one_after_the_other(3, &Load::default(), 3.0, 1000.0)
}

#[test]
fn a_killed_ring_keeps_what_it_acknowledged() -> anyhow::Result<()> {
    all_at_once(2, &Load::default())
}

#[test]
#[ignore = "takes some minutes; make cluster runs it"]
fn fifty_nodes_killed_one_after_the_other() -> anyhow::Result<()> {
    one_after_the_other(50, &Load::full(), 2.0, 25.0)
}

#[test]
#[ignore = "takes some minutes; make cluster runs it"]
fn fifty_rings_killed() -> anyhow::Result<()> {
    all_at_once(50, &Load::default())
}
