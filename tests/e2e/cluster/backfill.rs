//! Tests that a ring accepts backfill of any age alongside live writes, unless an out-of-order window is configured.

use crate::cluster::ring::Cluster;
use anyhow::{Result, ensure};
use loadtest::harness::wait::{eventually, try_until};
use loadtest::{
    harness::{
        clock::now_ms,
        process::{Launch, Server},
    },
    workload::wire::AnySeries,
};

const HOUR: i64 = 3_600_000;

/// Writes one sample of each of 20 series, retrying on 503. Returns the status.
fn write(server: &Server, name: &str, at: i64) -> Result<u16> {
    let series = |i: usize| AnySeries::new(&[("__name__", name), ("i", &i.to_string())], &[(at, 1.0)]);
    let mut status = 0;
    try_until("the write is not delayed", || {
        status = server.probe().push(&(0..20).map(series).collect::<Vec<_>>())?.status;
        Ok(status != 503)
    })?;
    Ok(status)
}

#[test]
fn backfill_is_replicated_and_survives_a_crash_of_every_node() -> Result<()> {
    let (mut cluster, now) = (Cluster::start(3, 3)?, now_ms());
    for step in 0..12 {
        if step == 6 {
            cluster.kill(2)?;
        }
        let server = cluster.nodes[step as usize % 2].server.as_ref().expect("the node runs");
        let old = now - (12 - step) * 700 * HOUR;
        for (name, at) in [("live", now + step), ("live", old), ("site", old), ("site", old)] {
            ensure!(write(server, name, at)? == 204, "{name} at {at}\n{}", cluster.logs());
        }
    }
    (0..2).try_for_each(|number| cluster.kill(number))?;
    (0..3).try_for_each(|number| cluster.nodes[number].start())?;
    // The third node missed half of the writes, so its query must read them from the other nodes.
    let server = cluster.nodes[2].server.as_ref().expect("the node runs");
    let query = "sum(count_over_time(live[1y])) == 480 and sum(count_over_time(site[1y])) == 240";
    let complete = eventually(|| server.api().with("partial_response", "false").instant(query, now + 100))?;
    ensure!(complete.series.len() == 1, "samples are missing\n{}", cluster.logs());
    Ok(())
}

#[test]
fn explicit_out_of_order_window_rejects_backfill_even_at_the_default_value() -> Result<()> {
    let (dir, now) = (tempfile::tempdir()?, now_ms());
    let server = Launch::narthex(dir.path())?
        .with("--write.out-of-order-window=2h")
        .start()?;
    for (name, age, status) in [("live", 0, 204), ("live", 1, 204), ("live", 3, 400), ("new", 24, 400)] {
        ensure!(write(&server, name, now - age * HOUR)? == status, "{name}, {age} h old");
    }
    Ok(())
}
