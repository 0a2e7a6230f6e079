//! Checks that a ring repairs only after faults, and that its repairs end without intervention.

use crate::{cluster::Cluster, world};
use anyhow::{Result, ensure};
use std::time::Duration;

/// How long after its last fault a ring may still be repairing.
const REPAIR_MAX: Duration = Duration::from_secs(120);

/// Returns how many members know of under-replicated samples, and how many times all have compared their heads.
async fn repairs(cluster: &Cluster) -> (u64, u64) {
    let (members, mut sums) = (cluster.members.borrow().clone(), (0, 0));
    for member in members {
        let [open, passes] = member
            .metrics(["narthex_ring_under_replicated", "narthex_ring_fill_passes_total"])
            .await;
        sums = (sums.0 + open.unwrap_or(1), sums.1 + passes.unwrap_or(0));
    }
    sums
}

/// Waits until no member has been repairing for five seconds, without asking for a repair.
pub(crate) async fn wait(cluster: &Cluster, last_fault: Duration) -> Result<()> {
    let mut before = repairs(cluster).await;
    loop {
        tokio::time::sleep(Duration::from_secs(5)).await;
        let now = repairs(cluster).await;
        if now.0 == 0 && before == now {
            return Ok(());
        }
        let is_in_time = world::elapsed() <= last_fault + REPAIR_MAX;
        ensure!(
            is_in_time,
            "the ring still repairs two minutes after its last fault: {now:?} after {before:?}"
        );
        before = now;
    }
}

/// Fails if a member repairs before `end`.
pub(crate) async fn watch(cluster: &Cluster, end: Duration) -> Result<()> {
    let at_rest = (0, repairs(cluster).await.1);
    while world::elapsed() < end {
        tokio::time::sleep(Duration::from_secs(5)).await;
        let now = repairs(cluster).await;
        ensure!(
            now == at_rest,
            "a ring without faults repairs: {now:?} after {at_rest:?}"
        );
    }
    Ok(())
}
