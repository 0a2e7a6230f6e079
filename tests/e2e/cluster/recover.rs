//! Tests the loss of the Raft majority. The remaining nodes accept writes with the last known ring as long as they have
//! a write quorum. After a permanent loss, `narthex tools ring recover` lets one survivor continue and others join it.

use crate::cluster::ring::{Cluster, tools_ring};
use loadtest::harness::{
    api::seconds,
    clock::now_ms,
    process::Launch,
    wait::{eventually, try_until},
};
use std::path::Path;

fn recover(data: &Path) -> anyhow::Result<(bool, String)> {
    tools_ring(&["recover", "--data.dir", &data.display().to_string()])
}

/// Retries a ring change until it succeeds, since a restarted member needs a moment to become leader.
fn change(launch: &Launch, arguments: &[&str]) -> anyhow::Result<()> {
    let url = format!("http://{}", launch.url.authority);
    eventually(|| {
        let (done, output) = tools_ring(&[arguments, &["--server", &url]].concat())?;
        anyhow::ensure!(done, "{arguments:?}: {output}");
        Ok(())
    })
}

fn push(cluster: &Cluster, number: usize, name: &str) -> anyhow::Result<u16> {
    let server = cluster.nodes[number].server.as_ref().expect("the node runs");
    Ok(server.probe().push_one(name, now_ms(), 1.0)?.status)
}

/// Waits until a query to the given node returns the series, although members or disks may be missing.
fn wait_for(cluster: &Cluster, number: usize, name: &str) -> anyhow::Result<()> {
    let server = cluster.nodes[number].server.as_ref().expect("the node runs");
    let path = format!(
        "/api/v1/query?query={name}&time={}&partial_response=true",
        seconds(now_ms())
    );
    try_until(&format!("node {number} has {name}"), || {
        Ok(server.api().get(&path)?.text().contains(name))
    })
}

#[test]
fn ring_recover_command_lets_the_only_survivor_of_three_nodes_accept_writes() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3, 3)?;
    assert_eq!(push(&cluster, 0, "before")?, 204);
    let (launch, data) = (cluster.nodes[0].launch.clone(), cluster.nodes[0].launch.data.clone());
    let (done, output) = recover(&data)?;
    assert!(!done && output.contains("is its process still running?"), "{output}");
    let (done, output) = recover(&cluster.dir.path().join("nowhere"))?;
    assert!(!done && output.contains("contains no ring state"), "{output}");

    let lost = [1, 2].map(|number| cluster.nodes[number].grpc.clone());
    cluster.kill(1)?;
    cluster.kill(2)?;
    assert_eq!(push(&cluster, 0, "alone")?, 503, "one disk of three is no quorum");
    cluster.kill(0)?;
    let (done, output) = recover(&data)?;
    assert!(done && output.contains("is now the only voter"), "{output}");
    cluster.restart(0)?;
    assert_eq!(push(&cluster, 0, "alone")?, 503, "the ring is still one of three");
    for member in &lost {
        change(&launch, &["remove", member, "--force"])?;
    }
    change(&launch, &["replication-factor", "1"])?;
    cluster.wait_active(1)?;
    assert_eq!(push(&cluster, 0, "alone")?, 204);
    for name in ["before", "alone"] {
        wait_for(&cluster, 0, name)?;
    }

    // The ring can grow again.
    cluster.join(1)?;
    cluster.wait_active(2)?;
    change(&launch, &["replication-factor", "2"])?;
    cluster.wait("there are two copies", |ring| ring["replication_factor"] == 2)?;
    assert_eq!(push(&cluster, 3, "after")?, 204);
    wait_for(&cluster, 0, "after")
}

#[test]
fn writes_and_reads_continue_without_a_leader() -> anyhow::Result<()> {
    // With two replicas, the write quorum is one.
    let mut cluster = Cluster::start(3, 2)?;
    assert_eq!(push(&cluster, 0, "before")?, 204);
    cluster.kill(1)?;
    cluster.kill(2)?;
    for name in ["alone_a", "alone_b", "alone_c"] {
        assert_eq!(push(&cluster, 0, name)?, 204, "{name}");
        wait_for(&cluster, 0, name)?;
    }
    // The ring is also known after a restart with no other member reachable.
    cluster.kill(0)?;
    cluster.restart(0)?;
    assert_eq!(push(&cluster, 0, "anew")?, 204);
    wait_for(&cluster, 0, "anew")?;
    for number in [1, 2] {
        cluster.restart(number)?;
    }
    cluster.wait_active(3)?;
    wait_for(&cluster, 0, "alone_b")
}
