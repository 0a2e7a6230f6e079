//! Rolling restarts fail no writes, and a ring with a dead member returns complete results.

use crate::cluster::ring::{Cluster, Load, under_load};
use std::time::{Duration, Instant};

const SAMPLES: u64 = 10_000;

/// Time limit for a node to exit after SIGTERM; it uploads nothing at shutdown.
const STOP_MAX: Duration = Duration::from_secs(10);

fn rolling_restart(rounds: usize, load: &Load) -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3, 3)?;
    let healthy = under_load(&mut cluster, load, |_, progress| progress.wait(3 * SAMPLES))?;
    let mut longest = Duration::ZERO;
    let written = under_load(&mut cluster, load, |cluster, progress| {
        for round in 0..rounds {
            progress.wait(SAMPLES)?;
            let node = &mut cluster.nodes[round % 3];
            cluster.balancer.set(node.http(), false);
            if let Some(server) = node.server.take() {
                let begun = Instant::now();
                server.terminate(STOP_MAX)?;
                longest = longest.max(begun.elapsed());
            }
            cluster.restart(round % 3)?;
        }
        progress.wait(SAMPLES)
    })?;
    let healthy = healthy.outcome.ack_ms.p99;
    let scenario =
        format!("{rounds} nodes restarted one after the other (healthy p99 {healthy} ms, longest stop {longest:?})");
    cluster.check(&scenario, &written, 2)?;
    Ok(())
}

#[test]
fn rolling_restart_neither_loses_nor_rejects_writes() -> anyhow::Result<()> {
    rolling_restart(3, &Load::default())
}

#[test]
#[ignore = "takes some minutes; make cluster runs it"]
fn many_rolling_restarts_neither_lose_nor_reject_writes() -> anyhow::Result<()> {
    rolling_restart(15, &Load::full())
}

#[test]
fn ring_with_a_dead_member_returns_complete_results() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3, 3)?;
    let load = Load {
        retries: 2,
        ..Load::default()
    };
    let written = under_load(&mut cluster, &load, |cluster, progress| {
        progress.wait(SAMPLES)?;
        cluster.kill(1)?;
        progress.wait(SAMPLES)
    })?;
    // Each remaining node returns all samples immediately.
    let begun = Instant::now();
    let findings = cluster.verify_whole(&written.ledger)?;
    println!("with one of three dead, read in {:?}: {findings}", begun.elapsed());
    assert!(findings.is_clean(), "{findings}\n{}", cluster.logs());
    Ok(())
}
