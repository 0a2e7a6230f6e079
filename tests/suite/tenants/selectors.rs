//! Tests label-based access. Every name and value that only the other team has contains `hidden`.

use super::{Server, body, client, file, now, start, status, web_config};
use loadtest::harness::wait::until_async;
use model::{
    label::Labels,
    matcher::MatchOp,
    metadata::{Metadata, MetricType},
    sample::{Exemplar, FloatSample},
    time::TimeRange,
};
use node::server::auth::{Permission, ROUTES};
use proto::{
    compression::{Decompressor, Encoding, snappy},
    remote_read::{LabelMatcher, Query, ReadRequest},
    remote_write::encode::{Points, V1Encoder, V2Encoder},
};
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};
use std::{collections::BTreeSet, path::Path};

const WEB: &str = r#"basic_auth_users:
  a: {password_hash: HASH, selector: '{team="a"}'}
bearer_tokens:
- {token: all, tenants: ['*']}
- {token: a, tenants: ['*'], selector: '{team="a"}'}
- {token: not-b, tenants: ['*'], selector: '{team!~".+-b", site="eu"}'}
- {token: any, tenants: ['*'], selector: ['shared{team="a"}', '{visible_label="x", site="eu"}']}
- {token: reader, tenants: ['*'], roles: [read]}
- {token: us, tenants: ['*'], selector: '{site="us"}'}
"#;

async fn node(dir: &Path, name: &str, flags: &[&str]) -> Server {
    std::fs::create_dir(dir.join(name)).unwrap();
    start(&dir.join(name), flags, "http", client().build().unwrap()).await
}

fn web_flag(dir: &Path) -> String {
    format!("--web.config.file={}", file(dir, "web.yml", &web_config(WEB)))
}

/// Returns the status, and the headers and decompressed body as text.
async fn send(request: RequestBuilder) -> (u16, String) {
    let response = request.send().await.unwrap();
    let (code, headers) = (response.status().as_u16(), format!("{:?}", response.headers()));
    let mut bytes = response.bytes().await.unwrap().to_vec();
    if headers.contains("\"snappy\"") {
        bytes = (Decompressor::default().decompress(Encoding::Snappy, &bytes, 1 << 20))
            .unwrap()
            .to_vec();
    }
    (code, headers + &String::from_utf8_lossy(&bytes))
}

async fn data(server: &Server, token: &str, path: &str) -> Value {
    let response = server.client.get(server.url(path)).bearer_auth(token).send();
    response.await.unwrap().json::<Value>().await.unwrap()["data"].take()
}

async fn value(server: &Server, token: &str, query: &str) -> Value {
    data(server, token, &format!("/api/v1/query?query={query}")).await["result"][0]["value"][1].take()
}

/// A remote read of all series whose name matches `pattern`.
pub(super) fn remote_read(pattern: &str, range: TimeRange) -> Vec<u8> {
    let matchers = vec![LabelMatcher {
        op: MatchOp::Regex,
        name: "__name__".to_owned(),
        value: pattern.to_owned(),
    }];
    let queries = vec![Query {
        range,
        matchers,
        hints: None,
    }];
    snappy(
        &ReadRequest {
            queries,
            accepted: Vec::new(),
        }
        .encode(),
    )
}

/// Writes both teams' series with exemplars and metadata, for the hour up to `end`.
async fn populate(server: &Server, tenant: &str, end: i64) {
    let mut encoder = V1Encoder::default();
    for (name, label, team, value) in [
        ("shared", "visible_label", "a", 1.0),
        ("visible_metric", "visible_label", "a", 2.0),
        ("shared", "hidden_label", "hidden-b", 100.0),
        ("hidden_metric", "hidden_label", "hidden-b", 200.0),
    ] {
        let floats = Vec::from_iter((-59..=0).map(|minute| FloatSample {
            at: end + minute * 60_000,
            value,
            start: 0,
        }));
        let exemplars = [Exemplar {
            labels: Labels::new([("trace", team)]).unwrap(),
            value,
            at: end,
        }];
        let points = Points {
            floats: &floats,
            exemplars: &exemplars,
            histograms: &[],
        };
        encoder.series([("__name__", name), (label, "x"), ("team", team)], points);
        encoder.metadata(&Metadata {
            family: name.to_owned(),
            kind: MetricType::Gauge,
            unit: String::new(),
            help: format!("about {name}"),
        });
    }
    let request = server.post(&format!("/t/{tenant}/api/v1/write"), "");
    assert_eq!(
        status(request.bearer_auth("all").body(snappy(&encoder.finish()))).await,
        204
    );
}

/// Calls every route in the route table with selectors, and fails if a response mentions the other team. Returns the
/// routes that show the caller's own series, where a credential without a selector also sees the other team's.
async fn filtered_routes(server: &Server, prefix: &str) -> BTreeSet<&'static str> {
    const ALL: &str = "{__name__=~'.+'}";
    let (mut filtered, end) = (BTreeSet::new(), now() / 1000);
    let routes = ROUTES
        .iter()
        .flat_map(|(permission, routes)| routes.iter().map(move |route| (*permission, *route)));
    for (permission, route) in routes {
        let path = route.replace("{name}", "__name__").replace(['{', '}', '*'], "");
        let request = |method: &Method, query: &str| {
            let request = server
                .client
                .request(method.clone(), server.url(&format!("{prefix}{path}")));
            let times = [("start", end - 3600), ("end", end)];
            match route {
                "/api/v1/read" => request.body(remote_read(".+", TimeRange::new(0, now()))),
                "/api/v1/usage/metrics" => request,
                _ if route.ends_with("delete_series") => request.query(&[("match[]", ALL), ("dry_run", "true")]),
                _ => (request.query(&times)).query(&[
                    ("query", query),
                    ("match[]", ALL),
                    ("step", "60"),
                    ("label", "__name__"),
                ]),
            }
        };
        // The second query fails with an error that names series.
        for (method, query) in [(Method::GET, ALL), (Method::POST, "shared * on () {__name__=~'.+'}")] {
            let mut shows_own = true;
            for token in ["a", "not-b", "any"] {
                let (code, text) = send(request(&method, query).bearer_auth(token)).await;
                let case = format!("{method} {path} as {token}: {code} {text}");
                assert!(
                    code != 401 && !text.contains("hidden_") && !text.contains("hidden-"),
                    "{case}"
                );
                let is_cluster_wide = matches!(permission, Permission::ReadCluster | Permission::AdminCluster);
                assert!(!is_cluster_wide || [403, 404].contains(&code), "{case}");
                shows_own &= code == 200 && text.contains("visible_");
            }
            if shows_own
                && send(request(&method, query).bearer_auth("all"))
                    .await
                    .1
                    .contains("hidden_")
            {
                filtered.insert(route);
            }
        }
    }
    filtered
}

async fn check_routes(server: &Server, prefix: &str) {
    let filtered = filtered_routes(server, prefix).await;
    let is_one_tenant = !prefix.contains("%7C");
    let expected = "query query_range query_exemplars labels {name}/values series metadata metric_names label_names \
                    label_values read federate";
    for name in expected.split(' ').chain(
        ["status/tsdb", "status/cardinality", "usage/metrics"]
            .into_iter()
            .filter(|_| is_one_tenant),
    ) {
        assert!(
            filtered.iter().any(|route| route.ends_with(name)),
            "{name} in {filtered:?}"
        );
    }
}

#[tokio::test]
async fn no_route_shows_series_outside_the_selector_in_a_ring_or_through_a_frontend() {
    let temporary = tempfile::tempdir().unwrap();
    let (dir, end) = (temporary.path(), now());
    let (web, bucket) = (web_flag(dir), dir.join("bucket"));
    let bucket = format!(
        "--objstore.config={}",
        json!({"type": "FILESYSTEM", "config": {"directory": bucket}})
    );
    let rules = "groups: [{name: hidden_group, rules: [{alert: hidden_alert, expr: hidden_metric}]}]\n";
    let rules = format!("--rule-file={}", file(dir, "rules.yml", rules));
    let flags = |more: [_; 2]| {
        let fixed = [
            "--web.enable-admin-api",
            "--rule.enable-api",
            "--store.sync-interval=1s",
            "--enable-feature=search-api",
            "--label=site=eu",
        ];
        [&["receive", &bucket, &rules][..], &fixed, &more].concat()
    };
    let first = node(dir, "first", &flags([&*web, "--cluster.replication-factor=1"])).await;
    let members = async |server: &Server| {
        let ring = server.client.get(server.url("/api/v1/cluster/ring")).bearer_auth("all");
        ring.send().await.unwrap().json::<Value>().await.unwrap()["members"].take()
    };
    let join = format!(
        "--cluster.join={}",
        members(&first).await[0]["address"].as_str().unwrap()
    );
    // This member knows no credentials.
    let second = node(dir, "second", &flags([&*join, "--cluster.replication-factor=1"])).await;
    // A member applies a new ring shortly after it receives the ring document. A series that is written in between is
    // not counted by its former owner.
    until_async("both members place series on both", || async {
        let is_applied = |line: &str| line.contains("applied a new ring") && line.contains("nodes=2");
        let log = |name| std::fs::read_to_string(dir.join(name).join("log")).unwrap();
        ["first", "second"]
            .map(log)
            .iter()
            .all(|log| log.lines().any(is_applied))
    })
    .await;
    populate(&first, "default-tenant", end - 3_600_000).await;
    for member in [&first, &second] {
        assert_eq!(
            status(member.client.post(member.url("/api/v1/admin/cut")).bearer_auth("all")).await,
            200
        );
    }
    until_async("the owners have all series", || async {
        populate(&first, "default-tenant", end).await;
        data(&first, "all", "/api/v1/status/tsdb").await["headStats"]["numSeries"].as_u64() >= Some(4)
    })
    .await;
    populate(&first, "other", end).await;
    let push = first.client.put(first.url("/metrics/job/hidden_job/team/hidden-b"));
    assert_eq!(status(push.bearer_auth("all").body("hidden_push 1\n")).await, 200);
    for member in [&first, &second] {
        let sum = "sum({__name__=~'shared|.*_metric'})";
        until_async("all series are read", || async {
            value(member, "all", sum).await == "303"
        })
        .await;
    }
    let downstream = |server: &Server| format!("--query-frontend.downstream-url=http://{}", server.address);
    let checking = node(dir, "checking", &["query-frontend", &downstream(&second), &web]).await;
    let passing = node(dir, "passing", &["query-frontend", &downstream(&first)]).await;

    check_routes(&first, "").await;
    check_routes(&first, "/t/default-tenant%7Cother").await;
    check_routes(&checking, "/prometheus").await;

    for server in [&first, &checking, &passing] {
        let arguments = [
            "--token-file",
            &file(dir, "token", "a"),
            &file(dir, "none.yml", "groups: []"),
        ];
        let (is_done, text) = super::backfill::backfill(server, TimeRange::new(end, end), &arguments);
        assert!(!is_done && text.contains("the credential has a selector"), "{text}");
    }

    let pushed = data(
        &first,
        "a",
        "/api/v1/query?query=sum(sum_over_time(shared[3h]))&stats=all",
    )
    .await;
    assert_eq!(pushed["result"][0]["value"][1], "120");
    assert_eq!(pushed["stats"]["selectors"][0]["plan"], "push-down");
    assert_eq!(value(&first, "a", "absent(shared{team='hidden-b'})").await, "1");
    assert_eq!(data(&first, "us", "/api/v1/labels").await, json!([]));
    let usage = data(&first, "a", "/api/v1/usage/metrics?by=team&min_observed=0s").await;
    assert!(
        usage["total"]["series"] == 2 && usage["teams"][0]["team"] == "a" && usage["teams"][1].is_null(),
        "{usage}"
    );
    assert!(usage["adviceWithheld"].to_string().contains("selector"), "{usage}");
    let session = data(&first, "a", "/api/v1/status/session").await;
    assert_eq!(
        (&session["selector"], &session["mayReadCluster"]),
        (&json!("{team=\"a\"}"), &json!(false))
    );
    let widened = first
        .client
        .get(first.url("/api/v1/labels"))
        .basic_auth("a", Some("secret"));
    let (_, text) = send(widened.header("x-narthex-selector", "{team=~\".+\"}")).await;
    assert!(text.contains("visible_") && !text.contains("hidden_"), "{text}");

    // This querier drops matchers on `team`, so its sources return both teams' series.
    let labelled = node(
        dir,
        "labelled",
        &["query", &join, &web, "--compat.selector-label=team=a"],
    )
    .await;
    let sum = "sum(shared{team='a'})";
    until_async("both members are read", || async {
        value(&labelled, "all", sum).await == "101"
    })
    .await;
    assert_eq!(value(&labelled, "a", sum).await, "1");
    assert_eq!(data(&labelled, "a", "/api/v1/label/team/values").await, json!(["a"]));
    let exemplars = data(&labelled, "a", "/api/v1/query_exemplars?query=shared").await;
    assert_eq!(exemplars.as_array().unwrap().len(), 1, "{exemplars}");

    // Cached results stay with their selector, also when that of a credential changes.
    let range = format!(
        "/api/v1/query_range?query=sum(shared)&step=60&start={}&end={}",
        end / 1000 - 6000,
        end / 1000
    );
    let check_cached = async |cases: [(&str, &str); 4]| {
        for server in [&first, &checking, &passing] {
            for (token, expected) in cases {
                let result = data(server, token, &range).await;
                let points = result["result"][0]["values"].as_array().unwrap();
                assert!(points.iter().all(|point| point[1] == expected), "{token}: {result}");
            }
        }
    };
    check_cached([("all", "101"), ("a", "1"), ("all", "101"), ("a", "1")]).await;
    for server in [&first, &checking, &passing] {
        let (_, metrics) = send(server.client.get(server.url("/metrics")).bearer_auth("all")).await;
        assert!(!metrics.contains("narthex_frontend_cache_hits_total 0"));
    }
    file(dir, "web.yml", &web_config(&WEB.replace("\"a\"", "\"hidden-b\"")));
    for server in [&first, &checking] {
        until_async("the selector changes", || async {
            value(server, "a", "shared").await == "100"
        })
        .await;
    }
    check_cached([("a", "100"), ("not-b", "1"), ("a", "100"), ("all", "101")]).await;

    let delete = |server: &Server, more: &str| {
        let url = server.url(&format!("/api/v1/admin/tsdb/delete_series?match[]=shared{more}"));
        server.client.post(url).bearer_auth("not-b")
    };
    assert_eq!(status(delete(&checking, "")).await, 403);
    assert!(send(delete(&first, "&dry_run=true")).await.1.contains("\"series\":1,"));
    assert_eq!(status(delete(&first, "")).await, 204);
    for member in [&first, &second] {
        assert_eq!(value(member, "all", "sum(sum_over_time(shared[3h]))").await, "12000");
    }
}

#[tokio::test]
async fn frontend_withholds_the_responses_of_a_downstream_that_ignores_selectors() {
    let dir = tempfile::tempdir().unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let downstream = format!(
        "--query-frontend.downstream-url=http://{}",
        listener.local_addr().unwrap()
    );
    let respond = async |method: Method| match method {
        Method::GET => (http::StatusCode::OK, "hidden_result"),
        _ => (http::StatusCode::UNPROCESSABLE_ENTITY, "hidden_error"),
    };
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
    let frontend = node(
        dir.path(),
        "frontend",
        &["query-frontend", &downstream, &web_flag(dir.path())],
    )
    .await;
    assert_eq!(filtered_routes(&frontend, "").await, BTreeSet::new());
    for (token, expected) in [("all", 200), ("a", 403)] {
        assert_eq!(
            status(frontend.client.get(frontend.url("/api/v1/labels")).bearer_auth(token)).await,
            expected
        );
    }
}

/// A request that writes one sample of the metric named after `protocol`.
fn write(server: &Server, protocol: &str, team: &str, at: i64) -> RequestBuilder {
    let post = |path: &str, kind: &str| server.client.post(server.url(path)).header("content-type", kind);
    let (labels, floats) = (
        [("__name__", protocol), ("team", team)],
        [FloatSample {
            at,
            value: 1.0,
            start: 0,
        }],
    );
    let points = Points {
        floats: &floats,
        ..Points::default()
    };
    let attributes = json!([{"key": "team", "value": {"stringValue": team}}]);
    let point = json!({"asDouble": 1, "timeUnixNano": format!("{at}000000"), "attributes": attributes});
    let metric = json!({"name": protocol, "gauge": {"dataPoints": [point]}});
    let otlp = json!({"resourceMetrics": [{"scopeMetrics": [{"metrics": [metric]}]}]}).to_string();
    match protocol {
        "v1" => {
            let mut encoder = V1Encoder::default();
            encoder.series(labels, points);
            post("/api/v1/write", "application/x-protobuf").body(snappy(&encoder.finish()))
        }
        "v2" => {
            let mut encoder = V2Encoder::default();
            encoder.series(labels, points, None);
            let kind = "application/x-protobuf;proto=io.prometheus.write.v2.Request";
            post("/api/v1/write", kind).body(snappy(&encoder.finish()))
        }
        "text" => post("/api/v1/import/prometheus", "text/plain").body(format!("text{{team=\"{team}\"}} 1 {at}\n")),
        "influx_line" => post("/write", "text/plain").body(format!("influx,team={team} line=1 {at}000000")),
        "otlp" => post("/v1/metrics", "application/json").body(otlp),
        _ => {
            let mut message = Vec::new();
            formats::otlp::json::transcode(otlp.as_bytes(), &mut message, 1 << 20).unwrap();
            let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
            post(receiver::api::otlp::GRPC_PATH, "application/grpc").body(frame)
        }
    }
}

#[tokio::test]
async fn every_protocol_writes_only_matching_series_even_if_others_are_cached() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let relabel = file(
        dir,
        "relabel.yml",
        "- {source_labels: [owner], regex: '(.+)', target_label: team}\n",
    );
    let limits = file(dir, "limits.yml", "tenants: {small: {active_series_max: 1}}\n");
    let flags = [
        &*web_flag(dir),
        &format!("--write.relabel-config-file={relabel}"),
        &format!("--limits.file={limits}"),
        "--label=site=eu",
        "--tenant.series-label=to",
    ];
    let server = node(dir, "node", &flags).await;
    let mut times = now() - 10_000..;
    for protocol in ["v1", "v2", "text", "influx_line", "otlp", "grpc"] {
        for (token, team) in [("all", "x-b"), ("a", "x-b"), ("a", "a"), ("not-b", "x-b"), ("us", "a")].repeat(3) {
            let (_, text) = send(write(&server, protocol, team, times.next().unwrap()).bearer_auth(token)).await;
            let is_refused = token != "all" && token != team;
            assert_eq!(
                text.contains("credential's selector"),
                is_refused,
                "{protocol} as {token}: {text}"
            );
        }
        for team in ["a", "x-b"] {
            let query = format!("count_over_time({protocol}{{team='{team}'}}[1h])");
            assert_eq!(value(&server, "all", &query).await, "3", "{query}");
        }
    }
    assert_eq!(
        data(&server, "a", "/api/v1/status/tsdb").await["headStats"]["numSeries"],
        6
    );
    for (token, labels, expected) in [
        ("a", [("owner", "x-b"), ("team", "a")], 400),
        ("a", [("owner", "a"), ("team", "x-b")], 204),
        ("a", [("team", "a"), ("to", "other")], 400),
        ("a", [("no", "team"), ("team", "")], 400),
        ("us", [("site", "us"), ("team", "a")], 400),
        ("not-b", [("no", "site"), ("team", "a")], 204),
    ] {
        let request = server.write("").body(body(&[("__name__", "m"), labels[0], labels[1]]));
        assert_eq!(status(request.bearer_auth(token)).await, expected, "{token} {labels:?}");
    }
    let import = |tenant: &str, token: &str, text: &'static str| {
        let url = server.url(&format!("/t/{tenant}/api/v1/import/prometheus"));
        send(server.client.post(url).bearer_auth(token).body(text))
    };
    assert_eq!(
        import("default-tenant", "a", "mixed{team=\"b\"} 5\nmixed{team=\"a\"} 2\n")
            .await
            .0,
        400
    );
    assert_eq!(value(&server, "all", "sum(mixed)").await, "2");
    import("small", "all", "hidden_metric{n=\"1\"} 1\nhidden_metric{n=\"2\"} 1\n").await;
    let (_, text) = import("small", "a", "m{team=\"a\"} 1\n").await;
    assert!(text.contains("series_limit") && !text.contains("hidden_"), "{text}");
    let push = server.client.delete(server.url("/metrics/job/batch"));
    assert_eq!(status(push.bearer_auth("a")).await, 403);

    file(
        dir,
        "web.yml",
        &web_config(&WEB.replace(", selector: '{site=\"us\"}'", "")),
    );
    let log = || std::fs::read_to_string(dir.join("node/log")).unwrap();
    until_async("the reload is refused", || async {
        log().contains("removing selector")
    })
    .await;
    assert_eq!(status(server.write("m").bearer_auth("us")).await, 400);
}

#[tokio::test]
async fn metadata_is_stored_only_for_families_that_the_selector_writes() {
    let dir = tempfile::tempdir().unwrap();
    let server = node(dir.path(), "node", &[&web_flag(dir.path())]).await;
    let floats = [FloatSample {
        at: now(),
        value: 1.0,
        start: 0,
    }];
    for (tenant, name, team, families, expected) in [
        ("other", "foreign", "a", &[][..], 204),
        ("default-tenant", "earlier_total", "a", &[], 204),
        ("default-tenant", "foreign", "b", &["foreign"], 400),
        ("default-tenant", "own", "a", &["earlier", "foreign", "own"], 204),
    ] {
        let mut encoder = V1Encoder::default();
        encoder.series(
            [("__name__", name), ("team", team)],
            Points {
                floats: &floats,
                ..Points::default()
            },
        );
        for family in families {
            encoder.metadata(&Metadata {
                family: (*family).to_owned(),
                kind: MetricType::Counter,
                unit: String::new(),
                help: String::new(),
            });
        }
        let request = server.post(&format!("/t/{tenant}/api/v1/write"), "").bearer_auth("a");
        assert_eq!(status(request.body(snappy(&encoder.finish()))).await, expected);
    }
    let stored = data(&server, "all", "/api/v1/metadata").await;
    assert_eq!(Vec::from_iter(stored.as_object().unwrap().keys()), ["earlier", "own"]);
}

#[tokio::test]
async fn several_selectors_permit_each_series_once_and_the_matching_alerts() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let rules = "groups: [{name: g, interval: 1s, rules: [{alert: A, expr: shared}]}]\n";
    let rules = format!("--rule-file={}", file(dir, "rules.yml", rules));
    let server = node(
        dir,
        "node",
        &[&web_flag(dir), &rules, "--label=site=eu", "--web.enable-admin-api"],
    )
    .await;
    populate(&server, "default-tenant", now()).await;
    let import = || {
        server
            .client
            .post(server.url("/api/v1/import/prometheus"))
            .bearer_auth("any")
    };
    assert_eq!(
        status(import().body("shared{team=\"a\"} 10\nother{visible_label=\"x\"} 1\n")).await,
        204
    );
    assert_eq!(status(import().body("other{team=\"a\"} 1\n")).await, 400);
    assert_eq!(value(&server, "any", "sum({__name__=~'shared|.*_metric'})").await, "13");
    let alerts = async |token| {
        data(&server, token, "/api/v1/alerts").await["alerts"]
            .as_array()
            .unwrap()
            .len()
    };
    until_async("all alerts fire", || async { alerts("all").await == 3 }).await;
    assert_eq!([alerts("a").await, alerts("any").await, alerts("us").await], [2, 1, 0]);
    let delete = server
        .client
        .post(server.url("/api/v1/admin/tsdb/delete_series?match[]={__name__=~'shared|.*_metric'}"));
    assert_eq!(status(delete.bearer_auth("any")).await, 204);
    assert_eq!(
        value(&server, "all", "sum({__name__=~'shared|.*_metric'})").await,
        "300"
    );
}

#[tokio::test]
async fn rules_have_their_own_limits_which_a_reader_cannot_claim() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let rules = "groups: [{name: g, interval: 1s, rules: [{record: r, expr: 'absent_over_time(x[30d])'}]}]\n";
    let rules = format!("--rule-file={}", file(dir, "rules.yml", rules));
    let limits = file(
        dir,
        "limits.yml",
        "default: {query_range_max_ms: 60000, rule_query_range_max_ms: 0}\n",
    );
    let server = node(
        dir,
        "node",
        &[&web_flag(dir), &rules, &format!("--limits.file={limits}")],
    )
    .await;
    until_async("the rule runs", || async {
        value(&server, "all", "r or vector(0)").await == "1"
    })
    .await;
    for (token, header, expected) in [
        ("all", "x-other", 422),
        ("all", "x-narthex-rule", 200),
        ("reader", "x-narthex-rule", 422),
    ] {
        let request = server.client.get(server.url("/api/v1/query?query=x[30d]"));
        assert_eq!(
            status(request.bearer_auth(token).header(header, "true")).await,
            expected,
            "{token} {header}"
        );
    }
}
