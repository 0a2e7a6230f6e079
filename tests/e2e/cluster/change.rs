//! Changes the ring under load: nodes join, drain, fail and are replaced, and the replication factor changes. No write
//! may be lost or rejected.

use crate::cluster::{
    gaps::{self, server},
    ring::{Cluster, Load, under_load},
};
use crate::long_term::site::{get, write};
use loadtest::{
    harness::{clock::now_ms, process::narthex_binary, wait::eventually},
    workload::wire::AnySeries,
};
use regex::Regex;
use std::time::Duration;

const SAMPLES: u64 = 15_000;

fn state_of<'a>(ring: &'a serde_json::Value, address: &str) -> Option<&'a str> {
    let members = ring["members"].as_array()?;
    members.iter().find(|member| member["address"] == address)?["state"].as_str()
}

#[test]
fn queries_are_complete_while_several_members_join_together() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3, 3)?;
    let founder = cluster.nodes[0].server.take().unwrap();
    write(&founder, "a", "m", &[(now_ms(), 1.0)])?;
    for _ in 0..4 {
        cluster.spawn(narthex_binary()?, 3)?;
    }
    std::thread::scope(|scope| {
        let joined = scope.spawn(|| cluster.wait_active(7));
        while !joined.is_finished() {
            let found = get(&founder, "a", "query?query=m&partial_response=false")?;
            assert_eq!(found["result"][0]["value"][1], "1");
        }
        joined.join().unwrap()
    })
}

#[test]
fn join_reweight_and_drain_under_load_lose_nothing() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3, 2)?;
    let load = Load {
        retries: 2,
        ..Load::default()
    };
    let written = under_load(&mut cluster, &load, |cluster, progress| {
        progress.wait(SAMPLES)?;
        // A fourth node joins, and the replication factor rises to three.
        cluster.join(2)?;
        cluster.wait_active(4)?;
        progress.wait(SAMPLES)?;
        cluster.nodes[1].tools_ring(&["replication-factor", "3"])?;
        cluster.wait("there are three copies", |ring| ring["replication_factor"] == 3)?;
        progress.wait(SAMPLES)?;
        // Halve one node's weight.
        let light = cluster.nodes[3].grpc.clone();
        cluster.nodes[3].tools_ring(&["weight", &light, "50"])?;
        cluster.wait("a weight has changed", |ring| {
            let members = ring["members"].as_array().map_or(&[][..], Vec::as_slice);
            members
                .iter()
                .any(|member| member["address"] == light.as_str() && member["weight"] == 50)
        })?;
        let shown = cluster.nodes[0].tools_ring(&["show"])?;
        anyhow::ensure!(shown.matches("ACTIVE").count() == 4, "{shown}");
        progress.wait(SAMPLES)?;
        // Drain one node: it uploads its data and leaves. A reachable node cannot be removed as if it were lost.
        let leaving = cluster.nodes[2].grpc.clone();
        let removed = cluster.nodes[0].tools_ring(&["remove", &leaving]);
        anyhow::ensure!(removed.is_err_and(|error| error.to_string().contains("tools ring drain")));
        let hurried = cluster.nodes[0].tools_ring(&["drain", &leaving, "--wait", "--timeout=0s"]);
        anyhow::ensure!(hurried.is_err_and(|error| error.to_string().contains("has not left")));
        cluster.nodes[0].tools_ring(&["drain", &leaving, "--wait", "--timeout=90s"])?;
        let gone = cluster.nodes[0].tools_ring(&["show", "--json"])?;
        anyhow::ensure!(
            state_of(&serde_json::from_str(&gone)?, &leaving) == Some("GONE"),
            "{gone}"
        );
        progress.wait(SAMPLES)?;
        cluster.balancer.set(cluster.nodes[2].http(), false);
        Ok(())
    })?;
    let drained = cluster.nodes[2].server.take();
    if let Some(server) = drained {
        server.terminate(Duration::from_secs(10))?;
    }
    cluster.check("join, three copies, drain", &written, 1)?;
    Ok(())
}

#[test]
fn killing_and_replacing_a_node_under_load_loses_no_write() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3, 3)?;
    let load = Load {
        retries: 2,
        ..Load::default()
    };
    let written = under_load(&mut cluster, &load, |cluster, progress| {
        progress.wait(SAMPLES)?;
        let lost = cluster.nodes[2].grpc.clone();
        cluster.kill(2)?;
        progress.wait(SAMPLES)?;
        cluster.join(3)?;
        cluster.nodes[0].tools_ring(&["remove", &lost, "--force"])?;
        cluster.wait_active(3)?;
        progress.wait(SAMPLES)
    })?;
    cluster.check("kill and replace", &written, 1)?;
    Ok(())
}

#[test]
fn queries_warn_about_a_dead_node_only_if_older_data_is_under_replicated() -> anyhow::Result<()> {
    let warnings = |cluster: &Cluster| -> anyhow::Result<Vec<String>> {
        let server = cluster.nodes[0].server.as_ref().expect("it runs");
        let mut api = server.api().with("partial_response", "true");
        Ok(api.instant("count({__name__=~\".+\"})", now_ms())?.warnings)
    };
    // In a ring whose replication factor has been three from the start, queries do not warn when one member is down.
    let mut whole = Cluster::start(3, 3)?;
    whole.kill(2)?;
    assert_eq!(warnings(&whole)?, Vec::<String>::new());
    drop(whole);
    let mut raised = Cluster::start(3, 1)?;
    raised.nodes[1].tools_ring(&["replication-factor", "3"])?;
    raised.wait("there are three copies", |ring| ring["replication_factor"] == 3)?;
    assert_eq!(warnings(&raised)?, Vec::<String>::new());
    let shown = raised.nodes[0].tools_ring(&["show"])?;
    anyhow::ensure!(shown.contains("is under-replicated"), "{shown}");
    raised.kill(2)?;
    let reported = warnings(&raised)?;
    let address = &raised.nodes[2].grpc;
    anyhow::ensure!(
        reported.iter().any(|warning| warning.contains(address.as_str())),
        "{reported:?}"
    );
    Ok(())
}

#[test]
fn new_owner_refuses_a_second_value_that_only_a_former_owner_holds() -> anyhow::Result<()> {
    let (mut cluster, at) = (Cluster::start(1, 1)?, now_ms() - 2 * 60_000);
    let push = |cluster: &Cluster, value: f64| -> anyhow::Result<(u16, String)> {
        let series = |i: usize| AnySeries::new(&[("__name__", "m"), ("i", &i.to_string())], &[(at, value)]);
        let response = server(cluster, 0).probe().push(&Vec::from_iter((0..40).map(series)))?;
        Ok((response.status, response.text()))
    };
    assert_eq!(push(&cluster, 5.0)?.0, 204);
    cluster.join(1)?;
    cluster.wait_active(2)?;
    eventually(|| {
        let records = std::fs::read_to_string(cluster.nodes[1].launch.data.join("ring-disks.json"))?;
        anyhow::ensure!(Regex::new(r#""moved": ?\["#)?.is_match(&records), "{records}");
        Ok(())
    })?;
    for value in [9.0, 1.0] {
        let (status, text) = push(&cluster, value)?;
        assert!(status == 400 && text.contains("40 of 40"), "{status}: {text}");
    }
    assert_eq!(push(&cluster, 5.0)?.0, 204);
    assert_eq!(
        server(&cluster, 1).api().instant("sum(m)", at)?.series[0].samples[0].1,
        200.0
    );
    Ok(())
}

#[test]
fn ring_wait_uploads_the_samples_from_before_the_factor_was_raised() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3, 1)?;
    gaps::write(server(&cluster, 0), "m")?;
    cluster.nodes[0].tools_ring(&["replication-factor", "3"])?;
    cluster.nodes[0].tools_ring(&["wait", "--timeout=90s"])?;
    cluster.kill(2)?;
    assert_eq!(gaps::count(server(&cluster, 0), "m")?, gaps::SERIES);
    Ok(())
}
