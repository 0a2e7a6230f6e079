//! Tests series placement in a ring of real processes: it is balanced, and a new node takes only its share.

use crate::cluster::ring::{Cluster, Load, write_again};
use anyhow::ensure;
use loadtest::harness::{process::Server, wait::eventually};

const SERIES: usize = 20_000;

/// The value of a metric on each node.
fn metric(cluster: &Cluster, name: &str) -> anyhow::Result<Vec<f64>> {
    let read = |server: &Server| {
        let text = server.api().get("/metrics")?.text();
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(line.unwrap_or_default().parse()?)
    };
    cluster
        .nodes
        .iter()
        .filter_map(|node| node.server.as_ref())
        .map(read)
        .collect()
}

/// Writes new series and returns how many each node got.
///
/// An owner that stalls for a second gets a stand-in, whose copies would distort the shares. Such a round is repeated.
fn shares(cluster: &Cluster) -> anyhow::Result<Vec<f64>> {
    let load = Load {
        series: SERIES,
        batch: 1_000,
        ..Load::default()
    };
    let created = || metric(cluster, "narthex_ingest_series_created_total");
    let counter = |name: &str| metric(cluster, &format!("narthex_receiver_replication_{name}_total"));
    let stand_ins = || anyhow::Ok([counter("hedges")?, counter("substitutes")?]);
    eventually(|| {
        let (before, stand_ins_before) = (created()?, stand_ins()?);
        write_again(cluster, &load, 2, 1)?;
        ensure!(stand_ins()? == stand_ins_before, "a stand-in was used");
        let shares = Vec::from_iter(created()?.iter().zip(before).map(|(now, before)| now - before));
        ensure!(
            shares.iter().sum::<f64>() == SERIES as f64,
            "not each series is stored once: {shares:?}"
        );
        Ok(shares)
    })
}

fn imbalance(series: &[f64]) -> f64 {
    let mean = series.iter().sum::<f64>() / series.len() as f64;
    series.iter().fold(0.0, |most: f64, one| most.max((one - mean).abs())) / mean
}

#[test]
fn new_node_takes_an_even_share_of_series() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3, 1)?;
    let before = shares(&cluster)?;
    cluster.join(1)?;
    cluster.wait_active(4)?;
    let fresh = shares(&cluster)?;
    let moved = fresh[3] / SERIES as f64;
    println!(
        "{SERIES} series: on three nodes {before:?}, off by up to {:.1} %; on four {fresh:?}, off by up to {:.1} %, the newcomer has {:.1} %",
        imbalance(&before) * 100.0,
        imbalance(&fresh) * 100.0,
        moved * 100.0
    );
    // A join moves only the new node's share of the series (the placement's unit tests check that), so it is enough to
    // bound that share.
    assert!(moved <= 1.0 / 4.0 + 0.05, "{moved}");
    assert!(imbalance(&before) <= 0.1 && imbalance(&fresh) <= 0.1);
    Ok(())
}
