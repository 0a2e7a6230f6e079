//! Tests which members hold a tenant's series, and which ones its queries need.

use crate::cluster::{
    holes::{AGGREGATED, headers, total, value},
    ring::{Cluster, Node, TIMEOUT},
};
use anyhow::{Result, ensure};
use loadtest::harness::{clock::now_ms, http::Client, process::Launch, wait::eventually};
use serde_json::json;

fn post(node: &Node, path: &str, content_type: &str, body: &str) -> Result<()> {
    let content_type = format!("Content-Type: {content_type}\r\n");
    let response = Client::new(&node.launch.url, &headers("a"), TIMEOUT).post(path, &content_type, body.as_bytes())?;
    ensure!(response.status < 300, "{}", response.text());
    Ok(())
}

/// Writes 100 series of `metric`, each with the further `labels`.
fn write(node: &Node, metric: &str, labels: &str) -> Result<()> {
    let lines = String::from_iter((0..100).map(|pod| format!("{metric}{{{labels}pod=\"{pod}\"}} 1\n")));
    eventually(|| post(node, "/api/v1/import/prometheus", "text/plain", &lines))
}

fn set_shard(node: &Node, size: u32) -> Result<()> {
    let limits = json!({"tenant": "a", "limits": {"shard_size": size}}).to_string();
    eventually(|| post(node, "/api/v1/cluster/ring/limits", "application/json", &limits))
}

/// Waits until a query of `metric` asks this many other members. Every response until then must be complete.
fn wait_for_sources(node: &Node, metric: &str, members: usize) -> Result<()> {
    eventually(|| {
        assert_eq!(value(&node.launch, "a", &format!("count({metric})"))?, 100.0);
        let mut client = Client::new(&node.launch.url, &headers("a"), TIMEOUT);
        let stats = client
            .get(&format!("/api/v1/query?query=count({metric})&stats=all"))?
            .text();
        ensure!(stats.matches("\"127.0.0.1:").count() == members, "{stats}");
        Ok(())
    })
}

#[test]
fn query_needs_only_the_members_that_hold_its_tenant() -> Result<()> {
    let mut cluster = Cluster::start(4, 1)?;
    let holders = |cluster: &Cluster| -> Result<Vec<bool>> {
        let series = cluster
            .nodes
            .chunks(1)
            .map(|node| total(node, "narthex_ingest_series_created_total"));
        series.map(|count| Ok(count? > 0.0)).collect()
    };
    set_shard(&cluster.nodes[0], 1)?;
    write(&cluster.nodes[0], "first", "")?;
    let owner = holders(&cluster)?.iter().position(|holds| *holds).unwrap();
    let node = &cluster.nodes[owner];
    wait_for_sources(node, "first", 0)?;

    set_shard(node, 2)?;
    // Until the new member has entered the shard, the first one stands in for it.
    eventually(|| {
        write(node, "second", "")?;
        ensure!(holders(&cluster)?.iter().filter(|holds| **holds).count() == 2);
        Ok(())
    })?;
    wait_for_sources(node, "second", 1)?;
    // The member that leaves the shard keeps its series.
    set_shard(node, 1)?;
    wait_for_sources(node, "second", 1)?;

    cluster.kill(holders(&cluster)?.iter().position(|holds| !holds).unwrap())?;
    let launch = &cluster.nodes[owner].launch;
    assert_eq!(value(launch, "a", "count(second)")?, 100.0);
    let of_other = format!("{:#}", value(launch, "b", "absent(second)").unwrap_err());
    assert!(of_other.contains("incomplete"), "{of_other}");
    Ok(())
}

#[test]
fn series_that_members_aggregate_count_against_the_query_limit() -> Result<()> {
    let cluster = Cluster::start(2, 1)?;
    let node = &cluster.nodes[0];
    write(node, "m", "")?;
    let limits = json!({"tenant": "a", "limits": {"query_series_max": 99}}).to_string();
    eventually(|| {
        post(node, "/api/v1/cluster/ring/limits", "application/json", &limits)?;
        ensure!(
            value(&node.launch, "a", "sum(m)").is_err_and(|error| format!("{error:#}").contains("more than 99 series"))
        );
        Ok(())
    })?;
    eventually(|| {
        let before = total(&cluster.nodes, AGGREGATED)?;
        assert_eq!(value(&node.launch, "a", "sum(m{pod!='0'})").unwrap(), 99.0);
        ensure!(total(&cluster.nodes, AGGREGATED)? > before, "nothing was pushed down");
        Ok(())
    })
}

#[test]
fn site_queriers_aggregate_what_no_other_site_has() -> Result<()> {
    let (home, mut sites) = (tempfile::tempdir()?, [Cluster::start(1, 1)?, Cluster::start(1, 1)?]);
    let querier = |name: &str, endpoints: &[&str]| -> Result<Node> {
        std::fs::create_dir(home.path().join(name))?;
        let mut launch = Launch::narthex(&home.path().join(name))?.with("--query.replica-label=replica");
        launch.arguments.insert(0, "query".to_owned());
        launch
            .arguments
            .extend(endpoints.iter().map(|address| format!("--endpoint={address}")));
        Ok(Node {
            grpc: launch.grpc_address().to_owned(),
            server: Some(launch.start()?),
            launch,
        })
    };
    let mut queriers = Vec::new();
    for (site, name) in sites.iter().zip(["east", "west"]) {
        // One HA pair is within the site, and one has a replica in each.
        for (job, replica) in [(name, "a"), (name, "b"), ("both", name)] {
            write(&site.nodes[0], "m", &format!("job=\"{job}\",replica=\"{replica}\","))?;
        }
        queriers.push(querier(name, &[&site.nodes[0].grpc])?);
    }
    let global = querier("global", &[&queriers[0].grpc, &queriers[1].grpc])?;
    eventually(|| {
        let before = total(&queriers, AGGREGATED)?;
        assert_eq!(value(&global.launch, "a", "sum(m)")?, 300.0);
        ensure!(total(&queriers, AGGREGATED)? - before == 400.0);
        Ok(())
    })?;
    assert_eq!(value(&global.launch, "b", "sum(m or vector(0))")?, 0.0);
    sites[0].kill(0)?;
    let warning = format!("{:#}", value(&global.launch, "a", "sum(m)").unwrap_err());
    assert!(warning.contains(&sites[0].nodes[0].grpc), "{warning}");
    Ok(())
}

#[test]
fn histograms_of_an_ha_pair_are_evaluated_in_place() -> Result<()> {
    let cluster = Cluster::start_with(5, 2, &["--query.replica-label=replica"])?;
    let home = tempfile::tempdir()?;
    let querier = Launch::narthex(home.path())?.with("--query.replica-label=replica");
    let mut querier = querier.with(&format!("--cluster.join={}", cluster.nodes[0].grpc));
    querier.arguments.insert(0, "query".to_owned());
    let (querier, mut round) = (querier.start()?, 0);
    // A round in which a member was not connected yet is repeated with new series.
    eventually(|| {
        round += 1;
        for (node, (le, replica)) in cluster
            .nodes
            .iter()
            .zip([("1", "a"), ("+Inf", "a"), ("1", "b"), ("+Inf", "b")])
        {
            write(
                node,
                &format!("h{round}"),
                &format!("le=\"{le}\",replica=\"{replica}\","),
            )?;
        }
        let before = total(&cluster.nodes, AGGREGATED)?;
        let query = format!("sum(histogram_quantile(0.5, last_over_time(h{round}[5m])))");
        assert_eq!(value(querier.launch(), "a", &query)?, 50.0);
        let aggregated = total(&cluster.nodes, AGGREGATED)? - before;
        ensure!(aggregated == 400.0, "{aggregated} of 400 series");
        Ok(())
    })
}

#[test]
fn restart_makes_only_members_upload_that_may_share_series_with_it() -> Result<()> {
    let mut cluster = Cluster::start(4, 3)?;
    set_shard(&cluster.nodes[0], 3)?;
    write(&cluster.nodes[0], "first", "")?;
    let outsider = eventually(|| {
        let series = cluster
            .nodes
            .chunks(1)
            .map(|node| total(node, "narthex_ingest_series_created_total"));
        let series = series.collect::<Result<Vec<_>>>()?;
        write(&cluster.nodes[0], "first", "")?;
        ensure!(series.iter().sum::<f64>() == 300.0, "{series:?}");
        Ok(series.iter().position(|count| *count == 0.0).unwrap())
    })?;
    let (owner, witness) = ((outsider + 1) % 4, (outsider + 2) % 4);
    let uploads_after_repair = |cluster: &Cluster| {
        cluster.nodes[witness].tools_ring(&["wait"])?;
        total(&cluster.nodes[witness..=witness], "narthex_ingest_blocks_shipped_total")
    };
    // A member that crashes may have been forwarding the writes of any tenant.
    for (round, (member, crashes, uploads)) in [(outsider, true, true), (outsider, false, false), (owner, false, true)]
        .into_iter()
        .enumerate()
    {
        uploads_after_repair(&cluster)?;
        write(&cluster.nodes[witness], &format!("round{round}"), "")?;
        let before = total(&cluster.nodes[witness..=witness], "narthex_ingest_blocks_shipped_total")?;
        match crashes {
            true => cluster.kill(member)?,
            false => ensure!(
                cluster.nodes[member]
                    .server
                    .take()
                    .unwrap()
                    .terminate(TIMEOUT)?
                    .success()
            ),
        }
        cluster.restart(member)?;
        assert_eq!(uploads_after_repair(&cluster)? > before, uploads, "round {round}");
    }
    Ok(())
}

#[test]
fn query_makes_one_call_to_each_member_for_all_selectors_and_versions() -> Result<()> {
    let cluster = Cluster::start_with(2, 1, &["--usage.tracking=false"])?;
    let (node, other) = (&cluster.nodes[0], &cluster.nodes[1..]);
    write(node, "m", "")?;
    wait_for_sources(node, "m", 1)?;
    let calls = || -> Result<f64> {
        let page = Client::new(&other[0].launch.url, &[], TIMEOUT).get("/metrics")?.text();
        let lines = page
            .lines()
            .filter(|line| line.starts_with("narthex_grpc_requests_total"));
        let reads = lines.filter(|line| ["Session", "Series", "Call"].iter().any(|method| line.contains(method)));
        reads
            .map(|line| Ok(line.rsplit(' ').next().unwrap().parse::<f64>()?))
            .sum()
    };
    let (now, mut round) = (now_ms() / 1000 + 1, 0);
    for times in [
        format!("?time={now}"),
        format!("_range?start={}&end={now}&step=60", now - 6 * 3600),
    ] {
        // Background requests are counted too, so a round may have to be repeated.
        eventually(|| {
            round += 1;
            let query = format!("sum(m{{pod!=%22x{round}%22}})*count(m{{pod=%221%22}})*max(m{{pod=%222%22}})");
            let before = calls()?;
            let response = Client::new(&node.launch.url, &headers("a"), TIMEOUT)
                .get(&format!("/api/v1/query{times}&query={query}"))?;
            assert!(response.text().contains("\"100\""), "{}", response.text());
            std::thread::sleep(std::time::Duration::from_millis(200));
            let made = calls()? - before;
            ensure!(made == 1.0, "{made} calls");
            Ok(())
        })?;
    }
    Ok(())
}

/// Returns the promise about its replica groups that a member has saved.
fn group_promise(node: &Node) -> Result<serde_json::Value> {
    let saved = std::fs::read_to_string(node.launch.data.join("ring-lineage.json"))?;
    Ok(serde_json::from_str::<serde_json::Value>(&saved)?["group_promise"].take())
}

fn wait_for_groups(nodes: &[Node]) -> Result<()> {
    nodes.iter().try_for_each(|node| {
        eventually(|| {
            ensure!(group_promise(node)?["partners"]["members"].as_array().map(Vec::len) == Some(3));
            Ok(())
        })
    })
}

#[test]
fn groups_count_for_older_samples_only_after_the_partners_have_listed_their_blocks() -> Result<()> {
    let mut cluster = Cluster::start(1, 3)?;
    cluster.flags = &["--store.sync-interval=1h"];
    (1..3).try_for_each(|_| cluster.join(3))?;
    cluster.wait_active(3)?;
    write(&cluster.nodes[0], "older", "")?;
    (3..6).try_for_each(|_| cluster.join(3))?;
    cluster.wait_active(6)?;
    wait_for_groups(&cluster.nodes)?;
    assert_eq!(group_promise(&cluster.nodes[0])?["is_uploaded"], false);
    // A crash makes the members upload their heads.
    cluster.kill(0)?;
    cluster.restart(0)?;
    eventually(|| {
        post(
            &cluster.nodes[0],
            "/api/v1/cluster/ring/repair",
            "application/json",
            "{}",
        )?;
        ensure!(group_promise(&cluster.nodes[0])?["is_uploaded"] == true);
        Ok(())
    })?;
    let has_listed = |node: &&[Node]| total(node, "narthex_storage_gateway_blocks ").unwrap() > 0.0;
    let listers = Vec::from_iter(cluster.nodes[1..].chunks(1).filter(has_listed));
    let partners = |node: &Node| group_promise(node).unwrap()["partners"].take();
    let is_partner = |node: &&&[Node]| partners(&node[0])["members"] == partners(&cluster.nodes[0])["members"];
    assert_eq!(listers.iter().filter(is_partner).count(), 2);
    assert!(listers.len() <= 3, "only one other member lists, to renew the index");
    Ok(())
}

#[test]
fn one_member_of_each_replica_group_may_fail_but_not_two_of_one() -> Result<()> {
    let mut cluster = Cluster::start(6, 3)?;
    // Samples from before all members have agreed on the groups do not count.
    wait_for_groups(&cluster.nodes)?;
    let shown = cluster.nodes[0].tools_ring(&["show"])?;
    let groups = [1, 2].map(|group| {
        let start = format!("replica group {group} (50.0% of the series): ");
        let ids = shown
            .lines()
            .find_map(|line| line.strip_prefix(&start))
            .unwrap_or("none");
        let is_member = |node: &usize| {
            let address = format!(" {} ", cluster.nodes[*node].grpc);
            let mut rows = shown.lines().filter(|row| row.contains(&address));
            rows.any(|row| ids.split(' ').any(|id| row.starts_with(id)))
        };
        Vec::from_iter((0..6).filter(is_member))
    });
    assert_eq!(groups.each_ref().map(Vec::len), [3, 3], "{shown}");
    let reader = groups[0][0];
    let count =
        |cluster: &Cluster, metric: &str| value(&cluster.nodes[reader].launch, "a", &format!("count({metric})"));
    write(&cluster.nodes[reader], "first", "")?;
    groups.iter().try_for_each(|group| cluster.kill(group[1]))?;
    write(&cluster.nodes[reader], "second", "")?;
    for metric in ["first", "second"] {
        assert_eq!(eventually(|| count(&cluster, metric))?, 100.0);
    }

    cluster.kill(groups[1][2])?;
    write(&cluster.nodes[reader], "third", "")?;
    let refusal = format!("{:#}", count(&cluster, "first").unwrap_err());
    assert!(refusal.contains("incomplete"), "{refusal}");
    Ok(())
}

#[test]
fn members_cache_only_what_they_store_and_merged_requests_keep_their_own_responses() -> Result<()> {
    let cluster = Cluster::start_with(6, 3, &["--query.replica-label=replica"])?;
    let (entry, now) = (&cluster.nodes[..1], now_ms());
    let send = |replica: usize, at: i64, value: u32| {
        let lines = (0..50).map(|pod| format!("m{{pod=\"{pod}\",replica=\"{replica}\"}} {value} {at}\n"));
        post(
            &entry[0],
            "/api/v1/import/prometheus",
            "text/plain",
            &String::from_iter(lines),
        )
    };
    let mut scrapes = 0;
    eventually(|| {
        scrapes += 1;
        let at = now + scrapes;
        std::thread::scope(|scope| {
            for replica in 0..8 {
                scope.spawn(move || {
                    send(replica, at, 1).unwrap();
                    let conflict = send(replica, at, 1 + replica as u32 % 2);
                    assert_eq!(conflict.is_err(), replica % 2 == 1, "{conflict:?}");
                });
            }
        });
        ensure!(total(&cluster.nodes, "narthex_receiver_replication_merges_total")? > 10.0);
        Ok(())
    })?;
    let stored = total(entry, "narthex_ingest_series_created_total")?;
    assert!(stored > 0.0 && stored < 400.0, "{stored}");
    assert_eq!(total(entry, "narthex_receiver_route_spellings")?, stored);
    let query = "sum(count_over_time(m[1h] offset -1m))";
    assert_eq!(value(&entry[0].launch, "a", query)?, 50.0 * scrapes as f64);
    Ok(())
}
