//! Tests that each way of losing a write shows in the log, the metrics, the problems and the list of senders, also on
//! another node, and only to those who may see it.

use super::*;
use loadtest::harness::wait::until_async;
use reqwest::{Method, RequestBuilder};

const WEB: &str = "bearer_tokens:
  - {name: agent, token: secret-agent, roles: [write], tenants: [acme]}
  - {name: grafana, token: secret-grafana, roles: [read], tenants: [acme]}
  - {name: rival, token: secret-rival, roles: [read, write], tenants: [beta]}
  - {name: operator, token: secret-operator, roles: [read, admin], tenants: ['*']}
";

const OTLP: &str = "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export";

fn web_flag(dir: &Path, text: &str) -> String {
    std::fs::write(dir.join("web.yml"), text).unwrap();
    format!("--web.config.file={}", dir.join("web.yml").display())
}

async fn status(request: RequestBuilder) -> u16 {
    request.send().await.unwrap().status().as_u16()
}

/// Posts one malformed message to the gRPC listener of `node`.
fn grpc(node: &Node, path: &str, agent: &str) -> RequestBuilder {
    let client = reqwest::Client::builder().no_proxy().http2_prior_knowledge();
    let request = client.build().unwrap().post(format!("http://{}{path}", node.grpc));
    let request = request.header("content-type", "application/grpc");
    request.header("user-agent", agent).body(vec![0, 0, 0, 0, 1, 0xff])
}

impl Node {
    async fn when_ready(self) -> Self {
        until_async("the node is ready", || async { self.get("/-/ready").await.is_some() }).await;
        self
    }

    /// Builds a request from `line`, which holds the method and the path.
    fn request(&self, line: &str, agent: &str, caller: &str) -> RequestBuilder {
        let (method, path) = line.split_once(' ').unwrap();
        let request = client().request(method.parse::<Method>().unwrap(), format!("http://{}{path}", self.http));
        let request = request.header("user-agent", agent);
        request.bearer_auth(format!("secret-{caller}"))
    }

    async fn read(&self, path: &str, caller: &str) -> String {
        let response = self.request(&format!("GET {path}"), "test", caller).send().await;
        response.unwrap().text().await.unwrap()
    }

    /// Returns the agent, the tenant and the reason of each rejection, sorted.
    async fn rejections(&self, path: &str, caller: &str) -> Vec<String> {
        let (text, mut found) = (self.read(path, caller).await, Vec::new());
        assert!(!text.contains("secret"), "{text}");
        let body: Value = serde_json::from_str(&text).unwrap();
        for sender in body["data"]["senders"].as_array().unwrap() {
            for rejection in sender["rejections"].as_array().unwrap() {
                assert!(rejection["fix"] != "" && rejection["example"] != "", "{sender}");
                assert!(sender["address"] == "127.0.0.1" || sender["agent"] == "thanos-receive");
                let fields = [&sender["agent"], &sender["tenant"], &rejection["reason"]];
                found.push(fields.map(|field| field.as_str().unwrap()).join("/"));
            }
        }
        found.sort();
        found
    }

    /// Returns the texts of the problems with lost writes, sorted.
    async fn losses(&self, prefix: &str) -> Vec<String> {
        let text = self.read(&format!("{prefix}/api/v1/cluster/nodes"), "operator").await;
        let body: Value = serde_json::from_str(&text).unwrap();
        let nodes = body["data"].as_array().unwrap().iter();
        let mut problems = Vec::from_iter(nodes.filter_map(|node| node["problems"].as_array()).flatten());
        problems.retain(|one| one["alert"] == "NarthexWritesRefused" || one["alert"] == "NarthexSamplesRejected");
        let mut texts = Vec::from_iter(problems.iter().map(|one| one["text"].as_str().unwrap().to_owned()));
        texts.sort();
        texts
    }
}

#[tokio::test]
async fn every_lost_write_is_shown_on_another_member_and_only_to_its_tenant_and_the_operator() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, web) = (dir.path(), web_flag(dir.path(), WEB));
    let flags = [&*web, "--write.body-bytes-max=1000"];
    let first = Node::start(dir, "first", None, &flags).when_ready().await;
    let join = format!("--cluster.join={}", first.grpc);
    let second = Node::start(dir, "second", None, &[&web, &join]).when_ready().await;

    // None of these loses a sample.
    for (line, caller, body, expected) in [
        ("GET /api/v1/write", "old", "", 401),
        ("POST /api/v1/write", "old", "", 401),
        ("POST /api/v1/query", "old", "query=up", 401),
        ("POST /api/v1/read", "agent", "x", 403),
        ("POST /query", "old", "q=SHOW DATABASES", 401),
        ("POST /wp-login.php", "agent", "x", 404),
        ("POST /v1/traces", "agent", "x", 404),
        ("POST /v1/metrics", "agent", "", 415),
        ("DELETE /metrics/job/a/odd", "agent", "", 400),
    ] {
        let request = first.request(line, "harmless", caller).body(body);
        assert_eq!(status(request).await, expected, "{line}");
    }
    assert_eq!(first.rejections("/api/v1/cluster/senders", "operator").await, [""; 0]);
    assert_eq!(first.losses("").await, [""; 0]);

    let (large, mut all) = ("x".repeat(2000), Vec::new());
    for (line, caller, body, expected, shown) in [
        ("POST /t/acme/api/v1/write", "old", "x", 401, "a//unauthenticated"),
        ("POST /write?u=a&p=secret-old", "old", "x", 401, "b//unauthenticated"),
        ("PUT /metrics/job/a", "old", "x", 401, "c//unauthenticated"),
        ("POST /v1/metrics", "grafana", "x", 403, "d/acme/forbidden"),
        ("POST /t/acme/api/v1/write", "rival", "x", 403, "e/beta/forbidden"),
        (
            "POST /t/a%20b/api/v1/write",
            "agent",
            "x",
            400,
            "f/acme/request_refused",
        ),
        ("PUT /api/v1/write", "agent", "x", 405, "g/acme/wrong_url"),
        (
            "POST /secret-in-the-path/write?p=secret",
            "agent",
            "x",
            404,
            "h/acme/wrong_url",
        ),
        ("POST /api/v1/write", "agent", "x", 400, "i/acme/request_refused"),
        ("POST /v1/metrics", "agent", "x", 415, "j/acme/request_refused"),
        ("POST /write", "agent", &*large, 413, "k/acme/request_refused"),
        ("POST /write", "agent", "no fields", 400, "l/acme/invalid_input"),
        ("POST /write", "agent", "no fields", 400, "m/acme/invalid_input"),
        ("PUT /metrics/job/a", "agent", "{", 400, "n/acme/request_refused"),
    ] {
        let request = first.request(line, &shown[..1], caller).body(body.to_owned());
        assert_eq!(status(request).await, expected, "{line}");
        all.push(shown);
    }
    assert_eq!(status(grpc(&first, OTLP, "o")).await, 401);
    let forged = first.request("POST /api/v1/write", "p", "agent").body("x");
    assert_eq!(status(forged.header("sec-fetch-site", "cross-site")).await, 403);
    assert_eq!(
        status(grpc(&first, "/thanos.WriteableStore/RemoteWrite", "")).await,
        200
    );
    all.extend(["o//unauthenticated", "p//forbidden", "thanos-receive//request_refused"]);

    until_async("the other member lists them", || async {
        !second
            .rejections("/api/v1/cluster/senders", "operator")
            .await
            .is_empty()
    })
    .await;
    assert_eq!(second.rejections("/api/v1/cluster/senders", "operator").await, all);
    for (caller, tenant) in [("grafana", "/acme/"), ("rival", "/beta/")] {
        let own = Vec::from_iter(all.iter().copied().filter(|shown| shown.contains(tenant)));
        assert_eq!(second.rejections("/api/v1/senders", caller).await, own);
    }
    assert_eq!(second.rejections("/api/v1/senders", "operator").await, [""; 0]);

    let metrics = first.read("/metrics", "operator").await;
    let mut problems = Vec::new();
    for (reason, count) in [
        ("forbidden", 3),
        ("request_refused", 6),
        ("unauthenticated", 4),
        ("wrong_url", 2),
    ] {
        let line = format!("narthex_writes_refused_total{{reason=\"{reason}\"}} {count}\n");
        assert!(metrics.contains(&line), "{line}");
        problems.push(format!("it has refused write requests: {reason}."));
    }
    problems.push("it has rejected samples: invalid_input.".to_owned());
    until_async("the problems are listed", || async {
        second.losses("").await == problems
    })
    .await;

    first.until_log_says("agent=\"thanos-receive\"").await;
    let log = read_to_string(&first.log).unwrap();
    assert!(!log.contains("secret") && !log.contains("harmless"), "{log}");
    for shown in all {
        let [agent, _, reason] = Vec::from_iter(shown.split('/'))[..] else {
            unreachable!()
        };
        let fields = [
            format!("agent={agent:?}"),
            format!("reason={reason:?}"),
            "fix=".to_owned(),
        ];
        let is_line = |line: &&str| fields.iter().all(|field| line.contains(field));
        assert_eq!(log.lines().filter(is_line).count(), 1, "{shown}: {log}");
    }
}

#[tokio::test]
async fn writes_to_a_querier_and_outside_its_route_prefix_are_shown() {
    let dir = tempfile::tempdir().unwrap();
    let querier = Node::start_as("query", dir.path(), "querier", None, &["--web.route-prefix=/q"]);
    let querier = querier.when_ready().await;
    for (line, agent, expected) in [
        ("POST /api/v1/write", "a", 404),
        ("POST /q/api/v1/write", "b", 404),
        ("POST /q/api/v1/query", "c", 400),
    ] {
        let request = querier.request(line, agent, "").body("x");
        let request = request.header("x-prometheus-remote-write-version", "0.1.0");
        assert_eq!(status(request).await, expected, "{line}");
    }
    assert_eq!(
        querier.rejections("/q/api/v1/cluster/senders", "").await,
        [
            "a//wrong_url",
            "b/default-tenant/wrong_url",
            "c/default-tenant/wrong_url"
        ]
    );
    assert_eq!(
        querier.losses("/q").await,
        ["it has refused write requests: wrong_url."]
    );
}

#[tokio::test]
async fn a_rate_limited_write_is_logged_as_one_that_is_retried() {
    let dir = tempfile::tempdir().unwrap();
    let web = web_flag(dir.path(), "rate_limit: {interval: 1h, burst: 1}");
    let node = Node::start(dir.path(), "node", None, &[&web]).when_ready().await;
    assert_eq!([node.write("a").await, node.write("a").await], [204, 503]);
    node.until_log_says("reason=\"rate_limit\"").await;
    node.until_log_says("The sender retries.").await;
}
