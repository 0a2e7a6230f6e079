//! Tests distributed reads: push-down with replicas that missed samples, during a join, and over several store
//! gateways.

use super::{
    Reference,
    deployment::{Deployment, cut, grpc},
};
use anyhow::ensure;
use loadtest::harness::{
    http::{Client, form},
    process::Server,
    wait::eventually,
};
use std::time::Duration;

/// The sum of a counter over some processes.
fn total<'a>(servers: impl IntoIterator<Item = &'a Server>, name: &str) -> anyhow::Result<f64> {
    let mut total = 0.0;
    for server in servers {
        let page = server.api().get("/metrics")?.text();
        let value = page.lines().find_map(|line| line.strip_prefix(name));
        total += value.map_or(Ok(0.0), |value| value.trim().parse())?;
    }
    Ok(total)
}

const WINDOW_MS: i64 = 2 * 3_600_000;
const AGGREGATED: &str = "narthex_scan_series_total{outcome=\"aggregated\"}";

/// Checks the query plan and statistics of a pushed-down query. The store gateways behind `querier` must not have read
/// any chunk yet.
fn check_explanation(querier: &Server, at: i64) -> anyhow::Result<()> {
    let time = loadtest::harness::api::seconds(at);
    let call = |path: &str, more: &[(&str, &str)]| {
        let query = [
            ("query", "count(count_over_time(requests_total[1d]))"),
            ("time", &*time),
            ("dedup", "false"),
        ];
        let (data, _) = querier
            .api()
            .call::<serde_json::Value>(path, &[&query[..], more].concat())?;
        anyhow::Ok(data)
    };
    let plan = call("/api/v1/query_explain", &[])?;
    let selector = plan["children"][0]["name"].as_str().unwrap_or_default();
    ensure!(
        selector.starts_with(r#"[push-down] {__name__="requests_total"}"#),
        "{plan}"
    );
    let computed = [("query", "topk(scalar(up), up)")];
    querier
        .api()
        .call::<serde_json::Value>("/api/v1/query_explain", &computed)?;
    let data = call("/api/v1/query", &[("stats", "all"), ("analyze", "true")])?;
    let read = &data["stats"]["selectors"][0];
    ensure!(read["plan"] == "push-down" && read["resolution"] == "raw", "{read}");
    let series = read["series"].to_string();
    ensure!(data["result"][0]["value"][1] == series, "{data}");
    for member in ["bucketRequests", "bucketBytes", "bytes", "assignedBlocks"] {
        ensure!(read[member].as_u64() > Some(0), "{member} of {read}");
        ensure!(data["analysis"]["children"][0][member] == read[member], "{data}");
    }
    Ok(())
}

#[test]
fn push_down_matches_a_single_node_with_missed_samples_and_during_a_join() -> anyhow::Result<()> {
    let reference = Reference::record(&Deployment::new()?.process("", 0)?.start()?)?;
    let deployment = Deployment::new()?;
    let mut ring = deployment.ring(|_| vec!["--cluster.fill-holes=false".to_owned()])?;
    let join = format!("--cluster.join={}", grpc(ring[0].launch()));
    // One member misses the late samples of both tenants, and never fills them in.
    reference.data.write(&ring[2], false)?;
    let absent = ring.remove(2);
    let launch = absent.launch().clone();
    absent.kill()?;
    reference.data.write(&ring[1], true)?;
    ring.push(launch.start()?);
    let querier = deployment.process("query", 0)?.with(&join).start()?;
    reference.check("replica with holes", &querier)?;

    let [colliding, others] = reference.data.split_by_collision();
    // Rewrite the conflicting series through every member, because the kill may have interrupted the third copy of the
    // first write.
    for late in [false, true] {
        ring.iter().try_for_each(|member| colliding.write(member, late))?;
    }

    let newcomer = deployment.process("receive", 3)?.with(&join);
    let mut newcomer = newcomer.with("--cluster.replication-factor=3").spawn()?;
    reference.check("during a join", &querier)?;
    newcomer.wait_ready(Duration::from_secs(60))?;
    eventually(|| {
        let page = newcomer.api().get("/ring")?.text();
        ensure!(page.matches("ACTIVE").count() == 4, "{page}");
        Ok(())
    })?;
    ring.push(newcomer);
    // Write the samples again after the join, so that some missing copies are filled in and the new member gets copies
    // too.
    for late in [false, true] {
        others.write(&ring[3], late)?;
    }
    reference.check("after a join", &querier)?;
    ensure!(total(&ring, AGGREGATED)? > 0.0, "nothing was pushed down");

    ring.iter().try_for_each(cut)?;
    drop((ring, querier));
    let store = |number| deployment.process("store", number)?.start();
    let mut stores = vec![store(0)?, store(1)?];
    let querier = deployment.querier(1, &[&stores[0], &stores[1]])?;
    check_explanation(&querier, reference.data.end)?;
    reference.check("two gateways", &querier)?;
    let shares = [total(&stores[..1], AGGREGATED)?, total(&stores[1..], AGGREGATED)?];
    // Expect a push-down only if the data lies in one two-hour block range. The blocks of two ranges may go to
    // different gateways, and then neither holds a whole series.
    let is_one_window = reference.data.start / WINDOW_MS == reference.data.end / WINDOW_MS;
    ensure!(
        !is_one_window || shares[0] + shares[1] > 0.0,
        "nothing was pushed down to a gateway"
    );
    stores.remove(usize::from(shares[1] > shares[0])).kill()?;
    reference.check("one of two gateways", &querier)?;
    let aggregated = total(&stores, AGGREGATED)? - shares[0].min(shares[1]);
    ensure!(aggregated > 0.0, "nothing was pushed down to the remaining gateway");
    Ok(())
}

#[test]
fn byte_limit_counts_series_that_are_pushed_down_and_obstacles_are_explained() -> anyhow::Result<()> {
    let deployment = Deployment::new()?;
    let (one, other) = (
        deployment.process("receive", 0)?.start()?,
        deployment.process("receive", 1)?.start()?,
    );
    let querier = deployment.process("query", 0)?.with("--query.replica-label=twin");
    let endpoint = |server: &Server| format!("--endpoint={}", grpc(server.launch()));
    let querier = querier.with(&endpoint(&one)).with(&endpoint(&other)).start()?;
    let client = |server: &Server| Client::new(&server.launch().url, &[], Duration::from_secs(60));
    for (server, name, twin) in [
        (&one, "near", "a"),
        (&one, "near", "b"),
        (&one, "apart", "a"),
        (&other, "apart", "b"),
    ] {
        let lines = String::from_iter((0..100).map(|pod| format!("{name}{{pod=\"{pod}\",twin=\"{twin}\"}} 1\n")));
        let response = client(server).send("POST", "/api/v1/import/prometheus", "", lines.as_bytes())?;
        ensure!(response.status < 300, "{}", response.text());
    }
    let read = |query: &str, bytes_max: u64| {
        let path = format!("/api/v1/query?{}", form(&[("query", query), ("stats", "all")]));
        let limits = format!("X-Narthex-Query-Limits: 0,0,{bytes_max}\r\n");
        let response = client(&querier).send("GET", &path, &limits, &[])?;
        ensure!(response.status == 200, "{} {}", response.status, response.text());
        anyhow::Ok(response.text().parse::<serde_json::Value>()?["data"]["stats"]["selectors"][0].take())
    };
    eventually(|| {
        let (near, apart) = (read("sum(near)", 1 << 20)?, read("sum(apart)", 1 << 20)?);
        ensure!(
            near["seriesPushedDown"] == 200 && near["notPushedDown"][0].is_null(),
            "{near}"
        );
        ensure!(
            apart["notPushedDown"][0].to_string().contains("no single source"),
            "{apart}"
        );
        Ok(())
    })?;
    for query in ["sum(near)", "sum(apart)", "near"] {
        let refusal = format!("{:?}", read(query, 2000).map_err(|error| error.to_string()));
        ensure!(
            refusal.contains("422") && refusal.contains("query_bytes_max"),
            "{query}: {refusal}"
        );
    }
    let unaggregated = read("count_over_time(near[2m])", 0)?;
    ensure!(
        unaggregated["notPushedDown"][0]
            .to_string()
            .contains("series by series"),
        "{unaggregated}"
    );
    for query in [
        "quantile(0.5, near)",
        r#"sum(-{__name__=~"ne.*"})"#,
        "sum(near) / sum(near)",
    ] {
        let read = read(query, 0)?;
        ensure!(read["seriesPushedDown"] == 200, "{read}");
    }
    Ok(())
}
