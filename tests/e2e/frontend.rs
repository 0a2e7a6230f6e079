//! The query frontend and the cluster-wide views on real processes, with real Redis and Prometheus.
#![expect(clippy::disallowed_methods, reason = "tests run real processes in real time")]

use crate::equivalence::deployment::{Deployment, client, cut, grpc};
use anyhow::{Result, ensure};
use loadtest::harness::wait::eventually;
use loadtest::{
    harness::{
        api::seconds,
        clock::now_ms,
        http::{Response, form},
        process::{Launch, Server, free_port},
    },
    workload::wire::AnySeries,
};
use model::{matcher::Matcher, select::SelectRequest, tenant::Tenant, time::TimeRange};
use serde_json::Value;
use std::cell::Cell;

const REDIS: &str = "/usr/bin/redis-server";
const MINUTE: i64 = 60_000;

/// A range query that covers fifty minutes and ends five minutes before now.
struct Graph {
    start: i64,
}

impl Graph {
    fn new() -> Self {
        // The graph ends before the margin in which new samples can change a merge of HA replicas.
        let start = (now_ms() / MINUTE - 65) * MINUTE;
        Self { start }
    }

    fn write(&self, server: &Server, id: &str, minutes: impl Iterator<Item = i64>) -> Result<()> {
        let samples = Vec::from_iter(minutes.map(|minute| (self.start + minute * MINUTE, minute as f64)));
        let series = AnySeries::new(&[("__name__", "m_total"), ("id", id)], &samples);
        let response = server.probe().push(&[series])?;
        ensure!(response.status == 204, "{}", response.text());
        Ok(())
    }

    fn get(&self, server: &Server, headers: &str) -> Result<Response> {
        let (start, end) = (seconds(self.start), seconds(self.start + 50 * MINUTE));
        let query = "count_over_time(m_total[3m])";
        let parameters = form(&[("query", query), ("start", &start), ("end", &end), ("step", "30")]);
        Ok(client(server, "main").send("GET", &format!("/api/v1/query_range?{parameters}"), headers, &[])?)
    }

    /// Runs the query on `server`, checks that the response equals an uncached one, and returns it.
    fn checked(&self, server: &Server) -> Result<String> {
        let (cached, fresh) = (self.get(server, "")?, self.get(server, "Cache-Control: no-store\r\n")?);
        ensure!(
            cached.status == 200 && cached.text() == fresh.text(),
            "{}\n{}",
            cached.text(),
            fresh.text()
        );
        Ok(cached.text())
    }

    /// Repeats the query until `server` serves all of it from its cache.
    fn cached(&self, server: &Server) -> Result<String> {
        eventually(|| {
            let parts = counter(server, "parts")?;
            let hits = counter(server, "cache_hits")?;
            self.get(server, "")?;
            ensure!(counter(server, "parts")? == parts && counter(server, "cache_hits")? > hits);
            Ok(())
        })?;
        self.checked(server)
    }
}

fn counter(server: &Server, name: &str) -> Result<u64> {
    let (metrics, prefix) = (
        server.api().get("/metrics")?.text(),
        format!("narthex_frontend_{name}_total "),
    );
    Ok(metrics
        .lines()
        .find_map(|line| line.strip_prefix(&prefix))
        .unwrap()
        .parse()?)
}

fn data(server: &Server, path: &str) -> Result<Value> {
    let response = server.api().get(&format!("/api/v1/{path}"))?;
    let mut body: Value = serde_json::from_slice(&response.body)?;
    ensure!(response.status == 200 && body["warnings"].is_null(), "{body}");
    Ok(body["data"].take())
}

#[test]
fn writes_and_deletions_on_any_node_invalidate_the_result_cache_immediately() -> Result<()> {
    let (deployment, graph) = (Deployment::new()?, Graph::new());
    let mut ring = deployment.ring(|_| vec!["--store.sync-interval=1s".into()])?;
    let join = format!("--cluster.join={}", grpc(ring[0].launch()));
    let querier = deployment
        .process("query", 0)?
        .with(&join)
        .with("--query.log-queries-longer-than=1ms")
        .start()?;
    let frontend = deployment.frontend(0, &querier)?.start()?;
    graph.write(&ring[0], "a", (0..54).filter(|minute| minute % 20 != 10))?;
    graph.write(&ring[0], "b", 0..54)?;
    let delete = |id: &str| {
        let selector = format!("m_total{{id='{id}'}}");
        let path = format!("/api/v1/admin/tsdb/delete_series?{}", form(&[("match[]", &selector)]));
        ensure!(client(&ring[2], "main").post(&path, "", &[])?.status == 204);
        Ok(())
    };
    let late = || graph.write(&ring[1], "a", 10..11);
    let new_series = || graph.write(&ring[2], "c", 20..25);
    let after_a_cut = || {
        ring.iter()
            .try_for_each(cut)
            .and_then(|()| graph.write(&ring[1], "a", 30..31))
    };
    let changes: [&dyn Fn() -> Result<()>; 4] = [&late, &new_series, &|| delete("b"), &after_a_cut];
    let readers = [&frontend, &querier, &ring[0]];
    for (number, change) in changes.into_iter().enumerate() {
        let before = readers
            .iter()
            .map(|server| graph.cached(server))
            .collect::<Result<Vec<_>>>()?;
        change()?;
        for (server, before) in readers.iter().zip(before) {
            ensure!(graph.checked(server)? != before, "change {number} has no effect");
        }
    }

    // Deletions in the bucket reach each node with its next sync.
    graph.cached(&frontend)?;
    delete("c")?;
    eventually(|| {
        graph.checked(&frontend).and_then(|text| {
            ensure!(!text.contains("\"c\""));
            Ok(())
        })
    })?;

    // New samples at the current time must not invalidate cached results of earlier times.
    let (newest, misses) = (Cell::new(0), || counter(&querier, "cache_misses"));
    eventually(|| {
        graph.cached(&querier)?;
        let before = misses()?;
        newest.set(now_ms().max(newest.get() + 1));
        ensure!(ring[1].probe().push_one("live", newest.get(), 1.0)?.status == 204);
        graph.checked(&querier)?;
        ensure!(misses()? == before);
        Ok(())
    })?;

    let stores = data(&frontend, "stores")?;
    ensure!(stores["receive"].as_array().unwrap().len() == 3 && stores["receive"][0]["lastError"].is_null());
    let slow = data(&querier, "cluster/queries")?;
    ensure!(slow["slow"][0]["query"] == "count_over_time(m_total[3m])", "{slow}");

    // When the ring has lost its quorum, a cached result must not hide the warning that the response may be incomplete.
    ring.drain(1..).try_for_each(Server::kill)?;
    ensure!(graph.get(&frontend, "")?.text().contains("may be incomplete"));
    Ok(())
}

#[test]
fn history_stays_cached_under_limits_and_while_the_ring_makes_up_for_a_member() -> Result<()> {
    let (deployment, graph) = (Deployment::new()?, Graph::new());
    let earlier = deployment.process("receive", 9)?.start()?;
    graph.write(&earlier, "a", 0..54)?;
    cut(&earlier)?;
    earlier.kill()?;
    let limits = deployment.dir("limits")?.join("limits.yml");
    std::fs::write(
        &limits,
        "tenants: {main: {query_series_max: 100, query_bytes_max: 1MiB}}",
    )?;
    let mut ring = deployment.ring(|_| vec![format!("--limits.file={}", limits.display())])?;
    let expected = graph.cached(&ring[0])?;
    ensure!(expected.contains("\"a\""), "{expected}");

    // Nothing new is cached while a member is down, so these hits are on the cells from before.
    ring.remove(2).kill()?;
    ensure!(graph.cached(&ring[0])? == expected);
    graph.write(&ring[1], "late", 20..25)?;
    ensure!(graph.checked(&ring[0])?.contains("late"));
    ring.remove(1).kill()?;
    ensure!(graph.get(&ring[0], "")?.text().contains("may be incomplete"));
    Ok(())
}

#[test]
fn sliding_graph_near_a_series_limit_keeps_using_the_cache() -> Result<()> {
    let (deployment, graph) = (Deployment::new()?, Graph::new());
    let limits = deployment.dir("limits")?.join("limits.yml");
    std::fs::write(&limits, "tenants: {main: {query_series_max: 4}}")?;
    let node = deployment
        .process("", 0)?
        .with(&format!("--limits.file={}", limits.display()));
    let node = node.start()?;
    graph.write(&node, "a", -60..54)?;
    for minutes in (-48..0).step_by(4) {
        let earlier = Graph {
            start: graph.start + minutes * MINUTE,
        };
        earlier.cached(&node)?;
    }
    ensure!(counter(&node, "fallbacks")? == 0);
    (0..4).try_for_each(|id| graph.write(&node, &id.to_string(), id * 12..id * 12 + 1))?;
    ensure!(graph.get(&node, "")?.text().contains("query_series_max"));
    Ok(())
}

#[test]
fn the_head_statistics_of_a_ring_count_each_series_once() -> Result<()> {
    let (deployment, graph) = (Deployment::new()?, Graph::new());
    let mut ring = deployment.ring(|_| Vec::new())?;
    (0..10).try_for_each(|id| graph.write(&ring[0], &id.to_string(), 50..51))?;
    // Let one node miss writes, so that simply dividing the summed totals by the replication factor would give a wrong
    // count.
    ring.remove(2).kill()?;
    (10..30).try_for_each(|id| graph.write(&ring[0], &id.to_string(), 50..51))?;
    for server in &ring {
        eventually(|| {
            let stats = data(server, "status/tsdb")?;
            ensure!(
                stats["headStats"]["numSeries"] == 30 && stats["headStats"]["chunkCount"] == 30,
                "{stats}"
            );
            ensure!(stats["seriesCountByMetricName"][0]["value"] == 30, "{stats}");
            ensure!(stats["labelValueCountByLabelName"][0] == serde_json::json!({"name": "id", "value": 30}));
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "needs redis-server, prometheus"]
fn frontends_share_a_redis_cache_and_keep_working_when_it_stops() -> Result<()> {
    let (deployment, graph) = (Deployment::new()?, Graph::new());
    let prometheus = Launch::prometheus(&deployment.dir("prometheus")?, "")?.start()?;
    graph.write(&prometheus, "a", 0..54)?;
    graph.write(&prometheus, "b", 20..30)?;
    let (port, dir) = (free_port()?, deployment.dir("redis")?);
    let mut redis = Launch::narthex(&dir)?;
    let arguments = format!(
        "--bind 127.0.0.1 --port {port} --requirepass s3cret --dir {}",
        dir.display()
    );
    (redis.binary, redis.arguments) = (REDIS.into(), arguments.split(' ').map(str::to_owned).collect());
    let redis = redis.spawn()?;
    eventually(|| Ok(std::net::TcpStream::connect(("127.0.0.1", port)).map(drop)?))?;
    let start = |number| {
        let launch = deployment
            .frontend(number, &prometheus)?
            .with("--query-range.cache-bytes=0");
        let launch = launch.with(&format!("--query-range.redis-url=redis://:s3cret@127.0.0.1:{port}/2"));
        launch
            .with("--query-range.response-cache-max-freshness=0s")
            .with("--query-range.foreign-ttl=10y")
            .start()
    };
    let (first, second) = (start(0)?, start(1)?);
    let expected = graph.get(&prometheus, "")?.text();
    ensure!(graph.cached(&first)? == expected && counter(&first, "parts")? > 1);
    ensure!(graph.cached(&second)? == expected);
    ensure!(counter(&second, "parts")? == 0 || counter(&second, "redis_failures")? > 0);
    ensure!(data(&second, "label/id/values")? == serde_json::json!(["a", "b"]));
    redis.kill()?;
    ensure!(graph.checked(&second)? == expected && counter(&second, "redis_failures")? > 0);
    ensure!(!second.log().contains("s3cret"));
    prometheus.kill()?;
    let response = graph.get(&second, "")?;
    ensure!(response.status == 503 && response.text().contains("downstream server failed"));
    Ok(())
}

#[test]
#[ignore = "needs redis-server, prometheus, openssl"]
fn redis_over_tls_is_shared_only_by_frontends_of_the_same_namespace() -> Result<()> {
    let (deployment, graph) = (Deployment::new()?, Graph::new());
    let prometheus = Launch::prometheus(&deployment.dir("prometheus")?, "")?.start()?;
    graph.write(&prometheus, "a", 0..54)?;
    let (port, dir) = (free_port()?, deployment.dir("redis")?);
    crate::sidecar::certificates(&dir)?;
    let (mut redis, dir) = (Launch::narthex(&dir)?, dir.display());
    let arguments = format!(
        "--bind 127.0.0.1 --port 0 --tls-port {port} --dir {dir} --tls-ca-cert-file {dir}/ca.pem \
         --tls-cert-file {dir}/node.pem --tls-key-file {dir}/node.key"
    );
    (redis.binary, redis.arguments) = (REDIS.into(), arguments.split(' ').map(str::to_owned).collect());
    let _redis = redis.spawn()?;
    eventually(|| Ok(std::net::TcpStream::connect(("127.0.0.1", port)).map(drop)?))?;
    let tls = format!("{{ca_file: {dir}/ca.pem, cert_file: {dir}/node.pem, key_file: {dir}/node.key}}");
    std::fs::write(format!("{dir}/tls.yml"), tls)?;
    let start = |number, namespace: &str| {
        let launch = deployment.frontend(number, &prometheus)?;
        launch
            .with("--query-range.cache-bytes=0")
            .with(&format!("--query-range.redis-url=rediss://127.0.0.1:{port}"))
            .with(&format!("--query-range.redis-tls-file={dir}/tls.yml"))
            .with(&format!("--query-range.redis-namespace={namespace}"))
            .with("--query-range.response-cache-max-freshness=0s")
            .with("--query-range.foreign-ttl=10y")
            .start()
    };
    let (first, other) = (start(0, "eu")?, start(1, "us")?);
    let expected = graph.cached(&first)?;
    ensure!(graph.get(&other, "")?.text() == expected && counter(&other, "cache_hits")? == 0);
    ensure!(graph.cached(&other)? == expected);
    Ok(())
}

#[test]
fn a_query_over_several_tenants_needs_access_to_each() -> Result<()> {
    let deployment = Deployment::new()?;
    let web = deployment.dir("web")?.join("web.yml");
    let tokens = "bearer_tokens:
  - {name: both, token: 0123456789abcdef-both, roles: [read, write, admin], tenants: [a, b]}
  - {name: one, token: 0123456789abcdef-one, roles: [read], tenants: [a]}";
    std::fs::write(&web, tokens)?;
    let launch = deployment
        .process("", 0)?
        .with(&format!("--web.config.file={}", web.display()));
    let node = launch.with("--store.all-tenants").start()?;
    let frontend = deployment.frontend(0, &node)?.start()?;
    let headers = |token: &str, tenants: &str| {
        format!("Authorization: Bearer 0123456789abcdef-{token}\r\nX-Scope-OrgID: {tenants}\r\n")
    };
    let graph = Graph::new();
    let series = [AnySeries::new(
        &[("__name__", "m_total")],
        &[(graph.start + 40 * MINUTE, 1.0)],
    )];
    let body = loadtest::harness::probe::compress(&loadtest::workload::wire::encode_v1(&series));
    for (tenants, status) in [("a", 204), ("b", 204), ("a|b", 400)] {
        let headers = headers("both", tenants) + loadtest::workload::wire::Protocol::V1.headers();
        ensure!(node.probe().send(&headers, &body)?.status == status);
    }
    for server in [&node, &frontend] {
        for _ in 0..2 {
            let text = graph.get(server, &headers("both", "a|b"))?.text();
            ensure!(text.matches("__tenant_id__").count() == 2, "{text}");
        }
        for (token, tenants, status) in [("one", "a|b", 403), ("both", "a|b|c", 403), ("wrong", "a|b", 401)] {
            ensure!(
                graph.get(server, &headers(token, tenants))?.status == status,
                "{token} {tenants}"
            );
        }
        let delete = "/api/v1/admin/tsdb/delete_series?match[]=m_total";
        ensure!(
            client(server, "main")
                .post(delete, &headers("both", "a|b"), &[])?
                .status
                == 400
        );
    }
    // `--store.all-tenants` applies only to Thanos queriers, so a Narthex client still sees just the tenant that it
    // asks for.
    tokio::runtime::Runtime::new()?.block_on(async {
        let store = proto::thanos::StoreClient::new(grpc(node.launch()), None).unwrap();
        let request = SelectRequest::new(vec![Matcher::equal("__name__", "m_total")], TimeRange::ALL);
        let names = store
            .label_names(&Tenant::new("main")?, &request.matchers, request.range, 0)
            .await?;
        ensure!(names.items.is_empty());
        Ok(())
    })
}
