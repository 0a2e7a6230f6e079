//! A ring survives the replacement of every disk, provided that `narthex tools ring wait` is run before each
//! replacement.

use crate::cluster::{
    gaps::{SERIES, bucket_flag, count, file_ring, launch, server, wait_for_records, wait_for_voters, write},
    ring::{Cluster, Load, Node, TIMEOUT, under_load},
};
use anyhow::{Context as _, Result, ensure};
use loadtest::harness::{clock::now_ms, http::Client, process::Server, wait::eventually};

/// Restarts a member on an empty disk.
fn replace_disk(cluster: &mut Cluster, number: usize, by_consensus: bool) -> Result<()> {
    if by_consensus {
        wait_for_voters(cluster)?;
    }
    let id = cluster.nodes[number].ring()?["this"].clone();
    cluster.kill(number)?;
    std::fs::remove_dir_all(&cluster.nodes[number].launch.data)?;
    if by_consensus {
        let other = &cluster.nodes[(number + 1) % 3];
        eventually(|| other.tools_ring(&["remove", &id.to_string(), "--force"]))?;
        let join = format!("--cluster.join={}", other.grpc);
        cluster.nodes[number].launch.arguments.push(join);
    }
    cluster.restart(number)?;
    let ring = cluster.nodes[number].ring()?;
    let is_confused = |member: &serde_json::Value| member["state"] == "GONE" && member["reachable"] == true;
    ensure!(
        !ring["members"].as_array().into_iter().flatten().any(is_confused),
        "{ring}"
    );
    Ok(())
}

/// A process that reads only the bucket.
fn bucket_reader(cluster: &Cluster) -> Result<Server> {
    let dir = cluster.dir.path();
    launch(dir, "reader", "query")?.with(&bucket_flag(dir)).start()
}

fn replace_every_disk(mut cluster: Cluster, by_consensus: bool) -> Result<()> {
    let load = Load {
        series: 200,
        rate: 2_000.0,
        retries: 100,
        ..Load::default()
    };
    let wait = |cluster: &Cluster| cluster.nodes[0].tools_ring(&["wait", "--timeout=90s"]);
    let written = under_load(&mut cluster, &load, |cluster, progress| {
        progress.wait(1_000)?;
        // Kill member 0, so that the next samples exist only on the two members whose disks are replaced first.
        cluster.kill(0)?;
        progress.wait(1_000)?;
        let refused = cluster.nodes[1].tools_ring(&["wait", "--timeout=1s"]);
        ensure!(refused.is_err_and(|error| error.to_string().contains("does not report")));
        let metrics = cluster.nodes[1].server.as_ref().unwrap().api().get("/metrics")?.text();
        ensure!(metrics.contains("narthex_ring_under_replicated 1"));
        ensure!(
            cluster.nodes[1]
                .tools_ring(&["show"])?
                .contains("under-replicated: member")
        );
        cluster.restart(0)?;
        for number in [1, 2, 0] {
            wait(cluster)?;
            let ring = cluster.nodes[0].ring()?;
            let members = ring["members"].as_array().into_iter().flatten();
            let voters = members.filter(|member| member["voter"] == true).count();
            ensure!(
                !by_consensus || voters == 3,
                "losing a disk now could block the ring: {ring}"
            );
            replace_disk(cluster, number, by_consensus)?;
        }
        wait(cluster).map(drop)
    })?;
    assert_eq!((written.outcome.refused, written.outcome.unknown), (0, 0));
    let findings = cluster.verify_whole(&written.ledger)?;
    assert!(findings.is_clean(), "{findings}\n{}", cluster.logs());
    cluster.wait("nothing is missing", |ring| {
        ring["missing_disks"] == serde_json::json!([]) && ring["under_replicated"] == serde_json::json!([])
    })?;
    for server in cluster.nodes.iter().filter_map(|node| node.server.as_ref()) {
        let response = server.api().get("/api/v1/labels?partial_response=false")?;
        assert_eq!(response.status, 200, "{}", response.text());
    }
    Ok(())
}

#[test]
fn a_consensus_ring_survives_the_replacement_of_every_disk() -> Result<()> {
    replace_every_disk(Cluster::start(3, 3)?, true)
}

#[test]
fn ring_defined_by_a_file_survives_the_replacement_of_every_disk() -> Result<()> {
    let cluster = file_ring(3, 3)?;
    cluster.nodes.iter().for_each(|node| cluster.balancer.add(node.http()));
    replace_every_disk(cluster, false)
}

#[test]
fn down_member_fails_queries_until_a_replaced_disk_is_repaired() -> Result<()> {
    let mut cluster = Cluster::start(3, 3)?;
    let join = format!("--cluster.join={}", cluster.nodes[0].grpc);
    let querier = launch(cluster.dir.path(), "querier", "query")?.with(&join).start()?;
    write(server(&cluster, 0), "m")?;
    wait_for_records(&cluster)?;
    replace_disk(&mut cluster, 2, true)?;
    wait_for_voters(&cluster)?;
    cluster.kill(1)?;
    for reader in [server(&cluster, 0), &querier] {
        eventually(|| {
            let error = format!("{:#}", reader.api().instant("m", now_ms()).err().context("no error")?);
            ensure!(error.contains("may be incomplete"), "{error}");
            Ok(())
        })?;
    }
    assert!(cluster.nodes[0].tools_ring(&["show"])?.contains("data before"));

    cluster.restart(1)?;
    cluster.nodes[0].tools_ring(&["wait", "--timeout=90s"])?;
    cluster.kill(1)?;
    for reader in [server(&cluster, 0), server(&cluster, 2), &querier] {
        assert_eq!(count(reader, "m")?, SERIES);
    }
    assert!(!cluster.nodes[0].tools_ring(&["show"])?.contains("data before"));
    Ok(())
}

#[test]
fn completed_repair_is_remembered_after_all_members_crash() -> Result<()> {
    let mut cluster = file_ring(3, 3)?;
    write(server(&cluster, 0), "m")?;
    wait_for_records(&cluster)?;
    replace_disk(&mut cluster, 2, false)?;
    cluster.nodes[0].tools_ring(&["wait", "--timeout=90s"])?;
    cluster.nodes.iter_mut().try_for_each(Node::kill)?;
    cluster.nodes[0].start()?;
    assert_eq!(cluster.nodes[0].ring()?["missing_disks"], serde_json::json!([]));
    Ok(())
}

#[test]
fn a_deletion_waits_for_a_former_member_that_still_has_samples() -> Result<()> {
    let mut cluster = Cluster::start(3, 1)?;
    wait_for_voters(&cluster)?;
    write(server(&cluster, 0), "m")?;
    wait_for_records(&cluster)?;
    let id = cluster.nodes[2].ring()?["this"].to_string();
    cluster.kill(2)?;
    eventually(|| cluster.nodes[0].tools_ring(&["remove", &id, "--force"]))?;
    cluster.wait("the disk is missing", |ring| {
        ring["missing_disks"] != serde_json::json!([])
    })?;
    let url = cluster.nodes[0].launch.url.clone();
    let delete = || {
        let response = Client::new(&url, &[], TIMEOUT).post("/api/v1/admin/tsdb/delete_series?match[]=m", "", b"")?;
        ensure!(response.status == 204, "{}", response.text());
        Ok(())
    };
    let refusal = delete().unwrap_err().to_string();
    assert!(refusal.contains(&cluster.nodes[2].grpc), "{refusal}");
    cluster.nodes[2].start()?;
    eventually(delete)?;
    eventually(|| {
        ensure!(count(server(&cluster, 0), "m")? == 0, "deleted series are returned");
        Ok(())
    })
}

#[test]
fn a_repair_does_not_upload_deleted_series() -> Result<()> {
    let mut cluster = Cluster::start(3, 3)?;
    wait_for_records(&cluster)?;
    write(server(&cluster, 0), "deleted")?;
    write(server(&cluster, 0), "kept")?;
    // Wait until every member has all series: copies beyond the quorum may still be in flight, and a deletion applies
    // only to what has arrived.
    eventually(|| {
        for number in 0..3 {
            let metrics = server(&cluster, number).api().get("/metrics")?.text();
            ensure!(
                metrics.contains(&format!("narthex_ingest_series {}\n", 2 * SERIES)),
                "{metrics}"
            );
        }
        let mut client = Client::new(&cluster.nodes[0].launch.url, &[], TIMEOUT);
        let response = client.post("/api/v1/admin/tsdb/delete_series?match[]=deleted", "", b"")?;
        ensure!(response.status == 204, "{}", response.text());
        Ok(())
    })?;
    replace_disk(&mut cluster, 2, true)?;
    cluster.nodes[0].tools_ring(&["wait", "--timeout=90s"])?;
    for reader in [server(&cluster, 2), &bucket_reader(&cluster)?] {
        assert_eq!((count(reader, "kept")?, count(reader, "deleted")?), (SERIES, 0));
    }
    Ok(())
}

#[test]
#[ignore = "waits a minute for the timer; run by `make cluster`"]
fn lost_disk_and_missed_writes_are_repaired_automatically() -> Result<()> {
    let (mut lost, mut missed) = (file_ring(3, 3)?, file_ring(3, 3)?);
    write(server(&lost, 0), "m")?;
    wait_for_records(&lost)?;
    replace_disk(&mut lost, 2, false)?;
    wait_for_records(&missed)?;
    missed.kill(2)?;
    write(server(&missed, 0), "m")?;
    missed.restart(2)?;
    let is_whole = |ring: &serde_json::Value| ring["under_replicated"] == serde_json::json!([]);
    for cluster in [&lost, &missed] {
        cluster.wait("the damage is known", |ring| !is_whole(ring))?;
    }
    for cluster in [&lost, &missed] {
        cluster.wait("the repair has finished", is_whole)?;
        assert_eq!(count(&bucket_reader(cluster)?, "m")?, SERIES);
    }
    Ok(())
}

#[test]
fn a_node_that_does_not_know_its_ring_refuses_deletions() -> Result<()> {
    let mut cluster = Cluster::start(2, 2)?;
    cluster.kill(0)?;
    cluster.kill(1)?;
    let launch = &cluster.nodes[1].launch;
    std::fs::remove_dir_all(&launch.data)?;
    let _joining = launch.spawn()?;
    eventually(|| {
        let mut client = Client::new(&launch.url, &[], TIMEOUT);
        let response = client.post("/api/v1/admin/tsdb/delete_series?match[]=m", "", b"")?;
        let is_refused = response.status == 503 && response.text().contains("has not joined a ring");
        ensure!(is_refused, "{} {}", response.status, response.text());
        Ok(())
    })
}
