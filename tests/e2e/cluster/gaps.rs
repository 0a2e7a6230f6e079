//! Tests that a query response either has every acknowledged sample or warns that it may not, with removed nodes,
//! replaced disks and stale discovery.

use crate::cluster::{
    balancer::Balancer,
    ring::{Cluster, Node, TIMEOUT, grpc_of},
};
use anyhow::{Result, ensure};
use loadtest::harness::wait::eventually;
use loadtest::{
    harness::{
        clock::now_ms,
        http::Client,
        probe::compress,
        process::{Launch, Server},
    },
    workload::wire::{AnySeries, Protocol},
};
use serde_json::{Value, json};
use std::path::Path;

pub(super) const SERIES: usize = 60;
const LOST: &str = "no longer reads the disks";

pub(super) fn server(cluster: &Cluster, number: usize) -> &Server {
    cluster.nodes[number].server.as_ref().expect("the node runs")
}

/// Writes [`SERIES`] series until they are acknowledged.
pub(super) fn write(server: &Server, name: &str) -> Result<()> {
    let series = |i: usize| AnySeries::new(&[("__name__", name), ("i", &i.to_string())], &[(now_ms(), 1.0)]);
    eventually(|| {
        let response = server.probe().push(&(0..SERIES).map(series).collect::<Vec<_>>())?;
        ensure!(response.status == 204, "{}", response.text());
        Ok(())
    })
}

/// Repeats a query without partial responses until it succeeds, and returns its number of series.
pub(super) fn count(server: &Server, name: &str) -> Result<usize> {
    let response = eventually(|| server.api().with("partial_response", "false").instant(name, now_ms()))?;
    Ok(response.series.len())
}

/// Checks that every read API fails by default, and warns with `phrase` if partial responses are allowed.
fn warns(server: &Server, phrase: &str) -> Result<()> {
    for path in [
        "query?query=m",
        "series?match[]=m",
        "labels?",
        "label/i/values?",
        "query_exemplars?query=m",
    ] {
        let partial = server.api().get(&format!("/api/v1/{path}&partial_response=true"))?;
        let partial: Value = serde_json::from_slice(&partial.body)?;
        ensure!(partial["warnings"].to_string().contains(phrase), "{path}: {partial}");
        let start = if path.starts_with("query?") { "" } else { "&start=0" };
        let strict = server.api().get(&format!("/api/v1/{path}{start}"))?;
        ensure!(strict.status >= 500, "{path}: {}", strict.text());
    }
    // A ReadRequest for {__name__="m"} from 0 to 2^42 ms.
    let request = b"\x0a\x17\x10\x80\x80\x80\x80\x80\x80\x01\x1a\x0d\x12\x08__name__\x1a\x01m";
    let mut client = Client::new(&server.launch().url, &[], TIMEOUT);
    let read = client.post("/api/v1/read", "Content-Encoding: snappy\r\n", &compress(request))?;
    for response in [read, server.api().get("/federate?match[]=m")?] {
        ensure!(response.status >= 500, "{}: {}", response.status, response.text());
    }
    Ok(())
}

pub(super) fn launch(dir: &Path, name: &str, role: &str) -> Result<Launch> {
    std::fs::create_dir(dir.join(name))?;
    let mut launch = Launch::narthex(&dir.join(name))?;
    launch.arguments.insert(0, role.to_owned());
    Ok(launch
        .with("--endpoint.interval=200ms")
        .with("--store.sync-interval=200ms"))
}

pub(super) fn bucket_flag(dir: &Path) -> String {
    format!(
        "--objstore.config={{type: FILESYSTEM, config: {{directory: {:?}}}}}",
        dir.join("bucket")
    )
}

fn write_ring_file(cluster: &Cluster, addresses: &[&String]) -> Result<()> {
    let ring = json!([{"endpoints": addresses}]);
    Ok(std::fs::write(cluster.dir.path().join("ring.json"), ring.to_string())?)
}

pub(super) fn file_ring(size: usize, copies: usize) -> Result<Cluster> {
    let (dir, mut nodes) = (tempfile::tempdir()?, Vec::new());
    for number in 0..size {
        let launch = launch(dir.path(), &format!("node{number}"), "receive")?
            .with(&bucket_flag(dir.path()))
            .with(&format!("--ring.file={}", dir.path().join("ring.json").display()))
            .with(&format!("--cluster.replication-factor={copies}"));
        nodes.push(Node {
            grpc: grpc_of(&launch)?,
            launch,
            server: None,
        });
    }
    let mut cluster = Cluster {
        flags: &[],
        environment: Vec::new(),
        dir,
        nodes,
        balancer: Balancer::start(Vec::new())?,
        wires: None,
    };
    write_ring_file(
        &cluster,
        &cluster.nodes.iter().map(|node| &node.grpc).collect::<Vec<_>>(),
    )?;
    cluster.nodes.iter_mut().try_for_each(Node::start)?;
    Ok(cluster)
}

/// Waits until the ring survives the loss of any one of its three members.
pub(super) fn wait_for_voters(cluster: &Cluster) -> Result<()> {
    cluster.wait("three active members vote", |ring| {
        let members = ring["members"].as_array().into_iter().flatten();
        members
            .filter(|member| member["voter"] == true && member["state"] == "ACTIVE")
            .count()
            == 3
    })
}

/// Waits until the first node's `ring-disks.json` lists every node.
pub(super) fn wait_for_records(cluster: &Cluster) -> Result<()> {
    eventually(|| {
        let records = std::fs::read_to_string(cluster.nodes[0].launch.data.join("ring-disks.json"))?;
        ensure!(
            cluster.nodes.iter().all(|node| records.contains(&node.grpc)),
            "{records}"
        );
        Ok(())
    })
}

/// Removes a member by its id, which is safe to retry.
fn remove(cluster: &Cluster, id: &Value) -> Result<()> {
    eventually(|| cluster.nodes[0].tools_ring(&["remove", &id.to_string(), "--force"])).map(drop)
}

#[test]
fn member_removed_while_down_uploads_its_data_and_only_routes_until_it_rejoins() -> Result<()> {
    let mut cluster = Cluster::start(3, 1)?;
    wait_for_voters(&cluster)?;
    wait_for_records(&cluster)?;
    write(server(&cluster, 2), "m")?;
    let id = cluster.nodes[2].ring()?["this"].clone();
    cluster.kill(2)?;
    remove(&cluster, &id)?;
    eventually(|| warns(server(&cluster, 0), LOST))?;
    assert!(
        cluster.nodes[0].tools_ring(&["join", &id.to_string()]).is_err(),
        "it is down"
    );

    // Change the zone, which would normally make a member announce itself to the ring again. A removed member must stay
    // out nevertheless.
    cluster.nodes[2]
        .launch
        .arguments
        .push("--cluster.zone=other".to_owned());
    cluster.restart(2)?;
    write(server(&cluster, 2), "routed")?;
    // The member may not have uploaded its data yet.
    let mut partial = server(&cluster, 0).api().with("partial_response", "true");
    assert_eq!(partial.instant("routed", now_ms())?.series.len(), SERIES);
    assert_eq!(count(server(&cluster, 0), "m")?, SERIES);
    cluster.wait_active(2)?;

    cluster.nodes[0].tools_ring(&["join", &cluster.nodes[2].grpc])?;
    wait_for_voters(&cluster)?;
    write(server(&cluster, 2), "joined")?;
    assert_eq!(count(server(&cluster, 1), "joined")?, SERIES);
    Ok(())
}

#[test]
fn drained_member_does_not_rejoin_on_restart_but_serves_queries_from_the_current_ring() -> Result<()> {
    let mut cluster = Cluster::start(2, 1)?;
    write(server(&cluster, 1), "m")?;
    cluster.nodes[0].tools_ring(&["drain", &cluster.nodes[1].grpc])?;
    cluster.wait("it is gone", |ring| ring.to_string().contains("GONE"))?;
    cluster.kill(1)?;
    assert_eq!(count(server(&cluster, 0), "m")?, SERIES);
    cluster.restart(1)?;
    cluster.join(1)?;
    cluster.wait_active(2)?;
    write(server(&cluster, 2), "later")?;
    assert_eq!(count(server(&cluster, 1), "later")?, SERIES);
    assert!(cluster.nodes[0].ring()?.to_string().contains("GONE"));

    cluster.kill(0)?;
    cluster.kill(2)?;
    eventually(|| warns(server(&cluster, 1), "may be out of date"))?;
    assert_eq!(server(&cluster, 1).probe().push_one("m", now_ms(), 1.0)?.status, 503);
    Ok(())
}

/// Restarts a member whose first WAL records, which hold the series `m`, are erased.
fn damage_wal(cluster: &mut Cluster, number: usize) -> Result<()> {
    cluster.nodes[number].kill()?;
    let path = cluster.nodes[number].launch.data.join("wal/00000001.wal");
    let mut bytes = std::fs::read(&path)?;
    bytes[40..100].fill(0);
    std::fs::write(&path, bytes)?;
    cluster.nodes[number].start()
}

#[test]
fn damaged_wal_is_a_loss_only_if_the_other_members_do_not_cover_it() -> Result<()> {
    for (copies, damaged, phrase) in [(1, 1, "the write-ahead log was damaged"), (3, 2, LOST)] {
        let mut cluster = Cluster::start(3, copies)?;
        for name in ["m", "later", "last"] {
            write(server(&cluster, 0), name)?;
        }
        wait_for_records(&cluster)?;
        for number in 1..=damaged {
            assert_eq!(count(server(&cluster, number), "m")?, SERIES);
            damage_wal(&mut cluster, number)?;
            if copies > 1 {
                cluster.wait("the disk is missing", |ring| ring["missing_disks"][0].is_object())?;
            }
        }
        eventually(|| warns(server(&cluster, 0), phrase))?;
        cluster.nodes[0].tools_ring(&["accept-loss"])?;
        count(server(&cluster, 0), "m")?;
    }
    Ok(())
}

/// Replaces two disks of a ring with three copies. Checks that the first causes no warning and that the second does.
fn replace_two_disks(mut cluster: Cluster, by_consensus: bool) -> Result<()> {
    write(server(&cluster, 0), "m")?;
    wait_for_records(&cluster)?;
    for number in [1, 2] {
        if by_consensus {
            wait_for_voters(&cluster)?;
        }
        assert_eq!(count(server(&cluster, 0), "m")?, SERIES);
        let id = cluster.nodes[number].ring()?["this"].clone();
        cluster.nodes[number].kill()?;
        std::fs::remove_dir_all(&cluster.nodes[number].launch.data)?;
        if by_consensus {
            remove(&cluster, &id)?;
        }
        cluster.nodes[number].start()?;
    }
    let flag = if by_consensus { "--cluster.join" } else { "--endpoint" };
    let querier = launch(cluster.dir.path(), "querier", "query")?;
    let querier = querier.with(&format!("{flag}={}", cluster.nodes[0].grpc)).start()?;
    for reader in [server(&cluster, 0), server(&cluster, 1), server(&cluster, 2), &querier] {
        eventually(|| warns(reader, LOST))?;
    }
    cluster.nodes.iter_mut().try_for_each(Node::kill)?;
    cluster.nodes.iter_mut().try_for_each(Node::start)?;
    eventually(|| warns(server(&cluster, 2), LOST))?;
    eventually(|| {
        querier
            .api()
            .with("partial_response", "false")
            .instant("m", now_ms() + 3_600_000)
    })?;
    assert!(cluster.nodes[2].tools_ring(&["show"])?.contains("accept-loss"));
    cluster.nodes[2].tools_ring(&["accept-loss"])?;
    assert_eq!(count(&querier, "m")?, SERIES);
    Ok(())
}

#[test]
fn two_replaced_disks_in_a_consensus_ring_cause_query_warnings_until_the_loss_is_accepted() -> Result<()> {
    replace_two_disks(Cluster::start(3, 3)?, true)
}

#[test]
fn two_replaced_disks_under_a_ring_file_cause_query_warnings_until_the_loss_is_accepted() -> Result<()> {
    replace_two_disks(file_ring(3, 3)?, false)
}

#[test]
fn node_removed_from_the_ring_file_uploads_its_data_and_stores_no_more_writes() -> Result<()> {
    let mut cluster = file_ring(2, 1)?;
    write(server(&cluster, 1), "m")?;
    cluster.nodes[1].kill()?;
    write_ring_file(&cluster, &[&cluster.nodes[0].grpc])?;
    eventually(|| warns(server(&cluster, 0), LOST))?;
    cluster.nodes[1].start()?;
    assert_eq!(count(server(&cluster, 0), "m")?, SERIES);

    // The removed node also forwards a request that holds only metadata: the help text of `m`.
    eventually(|| {
        server(&cluster, 1)
            .probe()
            .push_message(Protocol::V1, b"\x1a\x0b\x08\x01\x12\x01m\x22\x04text")?;
        let metadata = server(&cluster, 0).api().get("/api/v1/metadata")?.text();
        ensure!(metadata.contains(r#""help":"text""#), "{metadata}");
        Ok(())
    })?;

    // A router whose outdated ring file still lists the removed node gets no acknowledgement from that node.
    let stale = cluster.dir.path().join("stale.json");
    std::fs::write(&stale, json!([{"endpoints": [cluster.nodes[1].grpc]}]).to_string())?;
    let router = launch(cluster.dir.path(), "router", "receive")?;
    let router = router.with(&format!("--ring.file={}", stale.display())).start()?;
    eventually(|| {
        let response = router.probe().push_one("refused", now_ms(), 1.0)?;
        assert_eq!(response.status, 503);
        ensure!(response.text().contains("no longer a member"), "{}", response.text());
        Ok(())
    })
}

#[test]
fn node_listed_as_localhost_in_the_ring_file_recognises_itself() -> Result<()> {
    let mut cluster = file_ring(1, 1)?;
    cluster.nodes[0].kill()?;
    write_ring_file(&cluster, &[&cluster.nodes[0].grpc.replace("127.0.0.1", "localhost")])?;
    cluster.nodes[0].start()?;
    write(server(&cluster, 0), "m")?;
    assert_eq!(count(server(&cluster, 0), "m")?, SERIES);
    Ok(())
}

#[test]
fn missing_or_invalid_endpoint_file_causes_a_warning_through_stacked_queriers() -> Result<()> {
    let cluster = Cluster::start(1, 1)?;
    let dir = cluster.dir.path();
    write(server(&cluster, 0), "m")?;
    let lower = launch(dir, "lower", "query")?.with(&format!("--endpoint.file={}/*.json", dir.display()));
    let upper = launch(dir, "upper", "query")?.with(&format!("--endpoint={}", grpc_of(&lower)?));
    let (lower, upper) = (lower.start()?, upper.start()?);
    warns(&lower, "*.json")?;
    warns(&upper, "*.json")?;
    std::fs::write(
        dir.join("new"),
        json!([{"targets": [cluster.nodes[0].grpc]}]).to_string(),
    )?;
    std::fs::rename(dir.join("new"), dir.join("a.json"))?;
    assert_eq!(count(&upper, "m")?, SERIES);
    std::fs::write(dir.join("b.json"), "[{")?;
    eventually(|| warns(&upper, "b.json"))?;
    std::fs::remove_file(dir.join("b.json"))?;
    assert_eq!(count(&upper, "m")?, SERIES);
    Ok(())
}

#[test]
fn store_gateway_that_cannot_list_its_bucket_warns_until_it_can_again() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (dir, bucket) = (dir.path(), dir.path().join("bucket"));
    std::fs::create_dir(&bucket)?;
    let store = launch(dir, "store", "store")?.with(&bucket_flag(dir));
    let querier = launch(dir, "querier", "query")?.with(&format!("--endpoint={}", grpc_of(&store)?));
    let (_store, querier) = (store.start()?, querier.start()?);
    assert_eq!(count(&querier, "m")?, 0);
    // A symbolic link to itself cannot be listed.
    std::fs::rename(&bucket, dir.join("moved"))?;
    std::os::unix::fs::symlink(&bucket, &bucket)?;
    eventually(|| warns(&querier, "the bucket has not been listed"))?;
    std::fs::remove_file(&bucket)?;
    std::fs::create_dir_all(&bucket)?;
    assert_eq!(count(&querier, "m")?, 0);
    Ok(())
}

#[test]
fn node_with_an_outdated_ring_file_warns_about_undiscovered_members() -> Result<()> {
    let mut cluster = file_ring(3, 1)?;
    write(server(&cluster, 1), "m")?;
    let (current, outdated) = (
        cluster.dir.path().join("ring.json"),
        cluster.dir.path().join("old.json"),
    );
    let ring = json!([{"endpoints": [cluster.nodes[0].grpc, cluster.nodes[1].grpc]}]);
    std::fs::write(&outdated, ring.to_string())?;
    cluster.kill(0)?;
    for argument in &mut cluster.nodes[0].launch.arguments {
        *argument = argument.replace("ring.json", "old.json");
    }
    cluster.nodes[0].start()?;
    eventually(|| warns(server(&cluster, 0), "has not discovered yet"))?;
    std::fs::copy(current, outdated)?;
    assert_eq!(count(server(&cluster, 0), "m")?, SERIES);
    Ok(())
}

/// Starts two members with one copy, of which the first lists the bucket once an hour.
fn ring_with_rare_listings() -> Result<Cluster> {
    let mut cluster = Cluster::start(2, 1)?;
    cluster.kill(0)?;
    let arguments = &mut cluster.nodes[0].launch.arguments;
    arguments.retain(|argument| !argument.starts_with("--store.sync-interval"));
    arguments.push("--store.sync-interval=1h".to_owned());
    cluster.restart(0)?;
    Ok(cluster)
}

#[test]
fn cancelled_drain_stops_waiting_for_readers() -> Result<()> {
    let cluster = ring_with_rare_listings()?;
    write(server(&cluster, 1), "m")?;
    cluster.nodes[1].tools_ring(&["drain", &cluster.nodes[0].grpc])?;
    eventually(|| {
        ensure!(server(&cluster, 0).log().contains("uploaded blocks before leaving"));
        Ok(())
    })?;
    cluster.nodes[1].tools_ring(&["join", &cluster.nodes[0].grpc])?;
    cluster.wait_active(2)?;
    // Afterwards, only the first member can store samples.
    cluster.nodes[0].tools_ring(&["drain", &cluster.nodes[1].grpc, "--wait"])?;
    write(server(&cluster, 0), "later")?;
    assert_eq!(count(server(&cluster, 0), "m")?, SERIES);
    Ok(())
}

#[test]
fn drained_samples_are_served_at_once_by_a_member_that_rarely_lists_the_bucket() -> Result<()> {
    let mut cluster = ring_with_rare_listings()?;
    write(server(&cluster, 1), "m")?;
    cluster.nodes[0].tools_ring(&["drain", &cluster.nodes[1].grpc, "--wait"])?;
    cluster.kill(1)?;
    assert_eq!(count(server(&cluster, 0), "m")?, SERIES);
    Ok(())
}
