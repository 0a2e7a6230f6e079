//! Tests how a ring identifies its members: unrelated processes at their addresses, copied data directories, changed
//! addresses, and different buckets.

use crate::cluster::{
    gaps::{SERIES, bucket_flag, count, file_ring, launch, server, wait_for_records, wait_for_voters, write},
    ring::{Cluster, TIMEOUT, grpc_of},
    wires::Wires,
};
use anyhow::{Result, ensure};
use loadtest::harness::{
    clock::now_ms,
    http::Client,
    process::{Launch, Server, free_port},
    wait::eventually,
};
use std::{
    process::Command,
    time::{Duration, Instant},
};

/// `launch` with `flag` set to `value`.
fn set(launch: &Launch, flag: &str, value: &str) -> Launch {
    let mut launch = launch.clone();
    launch
        .arguments
        .retain(|argument| !argument.starts_with(&format!("{flag}=")));
    launch.with(&format!("{flag}={value}"))
}

fn shows(server: &Server, path: &str, phrase: &str) -> Result<String> {
    eventually(|| {
        let text = server.api().get(path)?.text();
        ensure!(text.contains(phrase), "{path}: {text}\n{}", server.log_tail());
        Ok(text)
    })
}

fn delete(server: &Server, name: &str) -> Result<(u16, String)> {
    let mut client = Client::new(&server.launch().url, &[], TIMEOUT);
    let response = client.post(&format!("/api/v1/admin/tsdb/delete_series?match[]={name}"), "", b"")?;
    Ok((response.status, response.text()))
}

/// Copies a stopped node's data directory, and returns the launch settings of a process that runs on the copy at other
/// addresses.
fn copy_of(cluster: &Cluster, number: usize) -> Result<Launch> {
    let copy = launch(cluster.dir.path(), "copy", "receive")?.with(&bucket_flag(cluster.dir.path()));
    let directories = [&cluster.nodes[number].launch.data, &copy.data];
    ensure!(Command::new("cp").arg("-r").args(directories).status()?.success());
    Ok(copy)
}

fn a_stranger_is_a_failed_member(mut cluster: Cluster, by_consensus: bool) -> Result<()> {
    write(server(&cluster, 0), "m")?;
    wait_for_records(&cluster)?;
    let follower = launch(cluster.dir.path(), "follower", "query")?;
    let follower = follower.with(&format!("--cluster.join={}", cluster.nodes[0].grpc));
    let follower = by_consensus.then(|| follower.start()).transpose()?;
    cluster.kill(1)?;
    let mut stranger = launch(cluster.dir.path(), "stranger", "receive")?.with("--web.enable-admin-api");
    stranger.arguments.remove(0);
    let stranger = set(&stranger, "--grpc.address", &cluster.nodes[1].grpc).start()?;
    write(&stranger, "foreign")?;
    for reader in follower.iter().chain([server(&cluster, 0)]) {
        for path in ["query?query=foreign", "label/__name__/values", "metadata"] {
            let text = shows(reader, &format!("/api/v1/{path}"), "standalone")?;
            assert!(!text.contains("foreign"), "{text}");
        }
    }
    if let Some(follower) = &follower {
        shows(follower, "/api/v1/rules", "standalone")?;
    }
    write(server(&cluster, 0), "later")?;
    assert_eq!(count(&stranger, "later")?, 0);
    if by_consensus {
        let (_, text) = delete(server(&cluster, 0), "foreign")?;
        assert!(text.contains("did not delete its copies"), "{text}");
        assert_eq!(count(&stranger, "foreign")?, SERIES);
    }
    drop(stranger);
    cluster.restart(1)?;
    assert_eq!(count(server(&cluster, 0), "m")?, SERIES);
    Ok(())
}

#[test]
fn unrelated_process_at_a_consensus_members_address_is_neither_read_nor_written_to() -> Result<()> {
    a_stranger_is_a_failed_member(Cluster::start(2, 1)?, true)
}

#[test]
fn unrelated_process_at_a_ring_file_address_is_neither_read_nor_written_to() -> Result<()> {
    a_stranger_is_a_failed_member(file_ring(2, 1)?, false)
}

#[test]
fn outdated_copy_of_a_data_directory_is_refused_whether_or_not_the_original_runs() -> Result<()> {
    let mut cluster = Cluster::start(2, 1)?;
    cluster.kill(1)?;
    let copy = copy_of(&cluster, 1)?;
    cluster.restart(1)?;
    write(server(&cluster, 0), "m")?;
    let same_name = copy
        .clone()
        .with(&format!("--cluster.advertise={}", cluster.nodes[1].grpc));
    for launch in [&copy, &same_name] {
        shows(&launch.spawn()?, "/-/ready", "another process runs as this ring member")?;
        assert_eq!(count(server(&cluster, 0), "m")?, SERIES);
    }
    cluster.kill(1)?;
    let copy = copy.spawn()?;
    shows(&copy, "/-/ready", "outdated copy")?;
    shows(server(&cluster, 0), "/api/v1/query?query=m", "may be incomplete")?;
    cluster.restart(1)?;
    assert_eq!(count(server(&cluster, 0), "m")?, SERIES);
    Ok(())
}

#[test]
fn member_replaced_by_a_copy_of_its_directory_uploads_the_samples_that_the_copy_lacks() -> Result<()> {
    let mut cluster = Cluster::start(2, 1)?;
    wait_for_records(&cluster)?;
    cluster.kill(0)?;
    cluster.kill(1)?;
    let copy = copy_of(&cluster, 1)?;
    // Run the original member again while its only peer is down, so that the peer does not learn that the copy is
    // outdated.
    cluster.restart(1)?;
    write(server(&cluster, 1), "m")?;
    cluster.kill(1)?;
    cluster.restart(0)?;
    let copy = copy.start()?;
    shows(server(&cluster, 0), "/ring", &grpc_of(copy.launch())?)?;
    let original = cluster.nodes[1].launch.spawn()?;
    shows(&original, "/-/ready", "another process runs as this ring member")?;
    eventually(|| {
        ensure!(count(server(&cluster, 0), "m")? == SERIES, "{}", original.log_tail());
        Ok(())
    })
}

#[test]
fn member_restored_from_an_old_backup_counts_as_a_lost_disk() -> Result<()> {
    let mut cluster = Cluster::start(2, 1)?;
    wait_for_records(&cluster)?;
    cluster.kill(1)?;
    let backup = copy_of(&cluster, 1)?.data;
    cluster.restart(1)?;
    write(server(&cluster, 0), "m")?;
    cluster.nodes[1].server.take().unwrap().terminate(TIMEOUT)?;
    let _restored = set(&cluster.nodes[1].launch, "--data.dir", &backup.display().to_string()).start()?;
    shows(
        server(&cluster, 0),
        "/api/v1/query?query=m",
        "no longer reads the disks",
    )
    .map(drop)
}

#[test]
fn ring_keeps_working_when_all_members_change_or_swap_addresses_at_once() -> Result<()> {
    let mut cluster = Cluster::start(3, 3)?;
    wait_for_voters(&cluster)?;
    write(server(&cluster, 0), "before")?;
    let old = Vec::from_iter(cluster.nodes.iter().map(|node| node.grpc.clone()));
    let follower = launch(cluster.dir.path(), "follower", "query")?;
    let follower = follower.with(&format!("--cluster.join={}", old[0])).start()?;
    let new = [old[1].clone(), old[0].clone(), format!("127.0.0.1:{}", free_port()?)];
    (0..3).try_for_each(|number| cluster.kill(number))?;
    for (node, address) in cluster.nodes.iter_mut().zip(&new) {
        node.launch = set(&set(&node.launch, "--grpc.address", address), "--cluster.join", &new[0]);
        node.start()?;
    }
    cluster.wait("each member is listed at its new address", |ring| {
        let mut members = ring["members"].as_array().into_iter().flatten();
        members.all(|member| new.iter().any(|address| member["address"] == **address))
    })?;
    write(server(&cluster, 2), "after")?;
    for reader in [server(&cluster, 0), server(&cluster, 1), &follower] {
        assert_eq!((count(reader, "before")?, count(reader, "after")?), (SERIES, SERIES));
    }
    Ok(())
}

#[test]
fn partitioned_member_warns_and_refuses_writes_with_connection_close() -> Result<()> {
    partition_a_member().map(drop)
}

#[test]
#[ignore = "bounds latency: make test-release"]
fn partitioned_member_warns_quickly() -> Result<()> {
    let took = partition_a_member()?;
    assert!(took < Duration::from_secs(8), "{took:?}");
    Ok(())
}

/// Returns the time of the member's first query after the partition.
fn partition_a_member() -> Result<Duration> {
    let wires = Wires::default();
    let cluster = Cluster::start_with_wires(Some(wires.clone()), 3, 3)?;
    let alone = server(&cluster, 0);
    write(alone, "m")?;
    assert_eq!(count(alone, "m")?, SERIES);
    [1, 2].into_iter().for_each(|other| wires.cut(0, other));
    let begun = Instant::now();
    assert!(
        alone
            .api()
            .get("/api/v1/query?query=m")?
            .text()
            .contains("may be incomplete")
    );
    let took = begun.elapsed();
    shows(alone, "/-/ready", "write quorum not reachable")?;
    let refused = alone.probe().push_one("m", now_ms(), 1.0)?;
    assert_eq!((refused.status, refused.header("connection")), (503, Some("close")));
    assert_eq!(server(&cluster, 1).api().get("/-/ready")?.status, 200);
    wires.heal();
    shows(alone, "/-/ready", "is ready").map(|_| took)
}

#[test]
fn members_with_different_buckets_warn_and_deletions_reach_both_buckets() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let member = |name| anyhow::Ok(launch(dir.path(), name, "receive")?.with("--web.enable-admin-api"));
    let first = member("first")?.start()?;
    let second = member("second")?
        .with(&format!("--cluster.join={}", grpc_of(first.launch())?))
        .start()?;
    shows(&first, "/ring", "do not share one bucket")?;
    shows(&first, "/metrics", "narthex_ring_members_with_other_bucket 1")?;
    write(&first, "m")?;
    for node in [&first, &second] {
        let cut = Client::new(&node.launch().url, &[], TIMEOUT).post("/api/v1/admin/cut", "", b"")?;
        assert!(cut.text().contains("ulid"), "{}", cut.text());
    }
    assert_eq!(delete(&first, "m")?, (204, String::new()));
    assert_eq!((count(&first, "m")?, count(&second, "m")?), (0, 0));
    Ok(())
}

#[test]
fn two_rings_with_the_same_labels_and_bucket_warn_about_each_other() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let ring = |name| {
        let launch = launch(dir.path(), name, "receive")?.with(&bucket_flag(dir.path()));
        let server = launch.with("--web.enable-admin-api").start()?;
        write(&server, "m").map(|()| server)
    };
    let rings = [ring("first")?, ring("second")?];
    for ring in &rings {
        shows(ring, "/metrics", "narthex_ring_foreign_writers 1")?;
        shows(ring, "/api/v1/cluster/ring", "another ring")?;
    }
    assert!(delete(&rings[0], "m")?.1.contains("another ring"));
    Ok(())
}
