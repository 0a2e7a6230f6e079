//! Sends every route its most expensive valid requests, many at once, to processes with little memory.
#![expect(clippy::disallowed_methods, reason = "tests run real processes in real time")]

use loadtest::harness::wait::eventually;
use loadtest::{
    harness::{
        clock::now_ms,
        http::{Client, form},
        meter::anonymous_memory,
        probe::compress,
        process::{Launch, Server},
    },
    workload::wire::Protocol,
};
use model::{matcher::MatchOp, time::TimeRange};
use node::server::auth::{Permission, ROUTES};
use proto::{
    protobuf::{put_bytes, put_double, put_integer},
    remote_read::{LabelMatcher, Query, ReadRequest},
};
use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

const LIMIT: u64 = 256 << 20;
const CLIENTS: usize = 12;
const SERIES: usize = 100_000;
const TIMEOUT: Duration = Duration::from_secs(90);

/// The size of the largest test bodies: slightly below the default size limit of a write request.
const BODY_BYTES: usize = 30 << 20;

const ALL: &str = r#"{__name__=~".+"}"#;

#[derive(Clone)]
struct Request {
    method: &'static str,
    /// The query string, including its `?`; empty if there is none.
    query: String,
    headers: &'static str,
    body: Vec<u8>,
}

fn get(parameters: &[(&str, &str)]) -> Request {
    Request {
        method: "GET",
        query: format!("?{}", form(parameters)),
        headers: "",
        body: Vec::new(),
    }
}

fn post(headers: &'static str, body: impl Into<Vec<u8>>) -> Request {
    Request {
        method: "POST",
        query: String::new(),
        headers,
        body: body.into(),
    }
}

fn post_form(parameters: &[(&str, &str)]) -> Request {
    post("Content-Type: application/x-www-form-urlencoded\r\n", form(parameters))
}

fn message(fields: &[(u32, &[u8])]) -> Vec<u8> {
    let mut out = Vec::new();
    fields
        .iter()
        .for_each(|(field, bytes)| put_bytes(&mut out, *field, bytes));
    out
}

/// Returns `count` copies of `template`. In each, `########` is replaced by the next number, starting at `first`.
fn numbered(template: &[u8], first: usize, count: usize) -> Vec<u8> {
    let offset = template.windows(8).position(|bytes| bytes == b"########").unwrap();
    let mut out = template.repeat(count);
    for (number, copy) in (first..).zip(out.chunks_mut(template.len())) {
        copy[offset..offset + 8].copy_from_slice(format!("{number:08}").as_bytes());
    }
    out
}

/// Returns as many numbered copies of `template` as fit in `BODY_BYTES`.
fn full_body(template: &[u8]) -> Vec<u8> {
    numbered(template, 0, BODY_BYTES / template.len())
}

/// A series of remote write 1.0 with a numbered label.
fn series(name: &str, times: impl Iterator<Item = i64>) -> Vec<u8> {
    let label = |name: &str, value: &str| message(&[(1, name.as_bytes()), (2, value.as_bytes())]);
    let path = format!("/########/{}", "p".repeat(60));
    let mut series = message(&[(1, &label("__name__", name)), (1, &label("path", &path))]);
    for at in times {
        let mut sample = Vec::new();
        put_double(&mut sample, 1, (at % 977) as f64 / 7.0);
        put_integer(&mut sample, 2, at as u64);
        put_bytes(&mut series, 2, &sample);
    }
    message(&[(1, &series)])
}

fn remote_write(message: &[u8]) -> Request {
    post(Protocol::V1.headers(), compress(message))
}

/// Classic histograms whose points each become a thousand series with a long label.
fn otlp() -> Vec<u8> {
    let attribute = message(&[
        (1, b"path"),
        (2, &message(&[(1, &[b"########", &[b'p'; 4000][..]].concat())])),
    ]);
    let bounds: Vec<u8> = (0..1000).flat_map(|bound| f64::from(bound).to_le_bytes()).collect();
    let mut point = message(&[(9, &attribute), (6, &[0; 8 * 1001]), (7, &bounds)]);
    point.push(3 << 3 | 1);
    point.extend((now_ms() * 1_000_000).to_le_bytes());
    let mut histogram = numbered(&message(&[(1, &point)]), 0, 20);
    put_integer(&mut histogram, 2, 2);
    let metric = message(&[(1, b"wide"), (9, &histogram)]);
    message(&[(1, &message(&[(2, &message(&[(2, &metric)]))]))])
}

fn remote_read(accepted: u64) -> Request {
    let query = Query {
        range: TimeRange::new(0, now_ms()),
        matchers: vec![LabelMatcher {
            op: MatchOp::Regex,
            name: "__name__".to_owned(),
            value: ".+".to_owned(),
        }],
        hints: None,
    };
    let request = ReadRequest {
        queries: vec![query; 2],
        accepted: vec![accepted],
    };
    post(Protocol::V1.headers(), compress(&request.encode()))
}

/// Returns the most expensive requests for `route`. Panics if the route is not listed here, so that no route goes
/// untested.
fn requests(route: &str) -> Vec<Request> {
    let now = now_ms();
    let (start, end) = ((now / 1000 - 10_000).to_string(), (now / 1000).to_string());
    let instant = |query: &str| post_form(&[("query", query)]);
    let range = |query| post_form(&[("query", query), ("start", &start), ("end", &end), ("step", "1")]);
    let long_query = || instant(&format!("up{{{}}}", r#"a=~"b.*c","#.repeat(20_000)));
    match route {
        "/api/v1/write" => vec![
            remote_write(&full_body(&series("exploding", [now].into_iter()))),
            remote_write(&full_body(&series(
                "backlog",
                (0..1000).map(|step| now - 200_000_000 + step * 15_000),
            ))),
        ],
        _ if receiver::api::http::PATHS.contains(&route) || receiver::api::http::TENANT_PATHS.contains(&route) => {
            // These routes share the handler of `/api/v1/write`, so a smaller body is enough to show that they reach
            // it.
            vec![remote_write(&numbered(
                &series("exploding", [now].into_iter()),
                0,
                10_000,
            ))]
        }
        "/v1/metrics" | "/api/v1/otlp/v1/metrics" | "/api/v1/otlp" | "/otlp/v1/metrics" => {
            vec![post("Content-Type: application/x-protobuf\r\n", otlp())]
        }
        receiver::api::otlp::GRPC_PATH => {
            let message = otlp();
            let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
            vec![post("Content-Type: application/grpc\r\n", frame)]
        }
        "/write" | "/api/v2/write" => {
            let tags: String = (0..1000).map(|tag| format!(",tag{tag}={}", "v".repeat(50))).collect();
            let fields: Vec<String> = (0..10_000).map(|field| format!("f{field}=1")).collect();
            vec![post("", format!("wide{tags} {}\n", fields.join(",")))]
        }
        "/api/v1/import" => {
            let line = |name: &str, count: usize| {
                let (values, times) = (vec![1; count], vec![now_ms(); count]);
                format!("{{\"metric\":{{\"__name__\":\"{name}\"}},\"values\":{values:?},\"timestamps\":{times:?}}}\n")
            };
            vec![
                post("", full_body(line("json########", 1).as_bytes())),
                post("", line("long", 1_500_000)),
            ]
        }
        "/api/v1/import/prometheus" => {
            vec![post(
                "",
                full_body(format!("text{{path=\"########{}\"}} 1\n", "p".repeat(200)).as_bytes()),
            )]
        }
        _ if receiver::pushgateway::PUSH_PATHS.contains(&route) => {
            let series = |number| format!("pushed{{path=\"{number}{}\"}} 1\n", "p".repeat(200));
            vec![post("", (0..15_000).map(series).collect::<String>())]
        }
        "/query" => vec![post_form(&[("q", &"SHOW DATABASES;".repeat(16))])],
        "/api/v1/query" => vec![
            instant(&format!("{ALL}[1d]")),
            instant("max_over_time(sum by (path) (dense)[200s:1ms])"),
            instant(&format!(
                r#"label_join(wide, "long", "-"{})"#,
                r#", "path""#.repeat(500)
            )),
            long_query(),
        ],
        "/api/v1/usage/metrics" | "/api/v1/cluster/usage" => vec![get(&[("window", "1h"), ("by", "path")])],
        "/api/v1/query_range" => vec![range(ALL), range(r#"count_values("value", rate(dense[5m]))"#)],
        "/api/v1/query_versions" | "/api/v1/query_range_explain" => vec![range(ALL)],
        "/api/v1/query_explain" => vec![instant(ALL), long_query()],
        "/api/v1/query_exemplars" => vec![instant(ALL)],
        "/api/v1/format_query" | "/api/v1/parse_query" => {
            let sum = |term: &str| vec![term; 150].join("+");
            vec![long_query(), instant(&sum(&format!("({})", sum("a"))))]
        }
        "/api/v1/series" | "/api/v1/labels" | "/api/v1/label/{name}/values" | "/federate" => {
            vec![get(&[("match[]", ALL), ("match[]", r#"{path=~".*p"}"#)])]
        }
        "/api/v1/search/metric_names" | "/api/v1/search/label_names" => vec![get(&[("match[]", ALL), ("limit", "0")])],
        "/api/v1/search/label_values" => vec![get(&[
            ("label", "path"),
            ("limit", "0"),
            ("search[]", "pp"),
            ("sort_by", "score"),
        ])],
        "/api/v1/read" => vec![remote_read(0), remote_read(1)],
        "/api/v1/status/cardinality" => vec![get(&[("match[]", ALL), ("label", "path")])],
        "/api/v1/status/tsdb" => vec![get(&[("limit", "10000")])],
        "/api/v1/status/locate" => vec![get(&[("match[]", ALL)])],
        "/config/v1/rules/{namespace}" => {
            let rule = format!("- {{alert: Everything, expr: '{ALL}', annotations: {{all: '{{{{ $labels }}}}'}}}}\n");
            vec![post(
                "",
                format!("name: group\ninterval: 5s\nrules:\n{}", rule.repeat(10)),
            )]
        }
        "/api/v1/admin/tsdb/delete_series" => vec![post_form(&[("match[]", r#"{path=~".*1/p+"}"#)])],
        "/api/v1/admin/queries/cancel" | "/api/v1/admin/tsdb/cancel_deletion" => vec![post_form(&[("id", "1")])],
        "/api/v1/cluster/ring/{change}" => {
            let limits = r#"{"tenant": "other", "limits": {"active_series_max": 1}}"#;
            vec![post("Content-Type: application/json\r\n", limits)]
        }
        "/api/v1/admin/tsdb/clean_tombstones"
        | "/api/v1/admin/tsdb/snapshot"
        | "/api/v1/admin/cut"
        | "/api/v1/admin/flush"
        | "/-/reload" => {
            vec![post("", "")]
        }
        "/rules" => vec![Request {
            headers: "Accept: text/html\r\n",
            ..get(&[])
        }],
        // These routes have no parameter that would make a request more expensive.
        "/"
        | "/graph"
        | "/stores"
        | "/alerts"
        | "/targets"
        | "/blocks"
        | "/ui/{file}"
        | "/ring"
        | "/ping"
        | "/health"
        | "/api/v1/metrics"
        | "/-/healthy"
        | "/-/ready"
        | "/metrics"
        | "/config/v1/rules"
        | "/config/v1/rules/{namespace}/{group}"
        | "/api/v1/features"
        | "/api/v1/openapi.yaml"
        | "/api/v1/metadata"
        | "/api/v1/rules"
        | "/api/v1/alerts"
        | "/api/v1/alertmanagers"
        | "/api/v1/targets"
        | "/api/v1/targets/metadata"
        | "/api/v1/scrape_pools"
        | "/api/v1/notifications"
        | "/api/v1/notifications/live"
        | "/api/v1/senders"
        | "/api/v1/stores"
        | "/api/v1/blocks"
        | "/api/v1/blocks/timeline"
        | "/api/v1/admin/tsdb/deletions"
        | "/api/v1/cluster/ring"
        | "/api/v1/status/alertmanagers"
        | "/api/v1/cluster/blocks"
        | "/api/v1/cluster/rings"
        | "/api/v1/cluster/trends"
        | "/api/v1/cluster/nodes"
        | "/api/v1/cluster/queries"
        | "/api/v1/cluster/senders"
        | "/api/v1/cluster/tenants"
        | "/api/v1/status/buildinfo"
        | "/api/v1/status/session"
        | "/api/v1/status/queries"
        | "/api/v1/status/usage"
        | "/api/v1/status/runtimeinfo"
        | "/api/v1/status/tsdb/blocks"
        | "/api/v1/status/walreplay"
        | "/api/v1/status/self_metrics"
        | "/api/v1/status/flags"
        | "/api/v1/status/config" => vec![get(&[])],
        _ => panic!("add the most expensive request of the route {route} to this table"),
    }
}

fn client(server: &Server, tenant: &str) -> Client {
    let header = [("X-Scope-OrgID".to_owned(), tenant.to_owned())];
    Client::new(&server.launch().url, &header, TIMEOUT)
}

/// Repeats a request while it gets 503, and returns the body of the successful response.
fn send_until_accepted(server: &Server, tenant: &str, path: &str, request: &Request) -> String {
    eventually(|| {
        let path = format!("{path}{}", request.query);
        let response = client(server, tenant).send(request.method, &path, request.headers, &request.body);
        let response = response.unwrap();
        anyhow::ensure!(response.status != 503, "{path}: {}", response.text());
        assert!(response.status < 300, "{path}: {}", response.text());
        Ok(response.text())
    })
    .unwrap()
}

/// Whether a response shows that the request was valid: it succeeded, or was refused at a limit.
fn is_expected(route: &str, status: u16, text: &str) -> bool {
    match status {
        200..400 => true,
        400 if route.ends_with("/cancel_deletion") => text.contains("has no deletion"),
        400 | 413 if route.ends_with("{*key}") => text.contains("exceed") || text.contains("limit"),
        400 => text.contains("rejected"),
        404 => route == "/ui/{file}" || route == "/graph",
        422 | 429 | 503 => true,
        _ => false,
    }
}

/// Sends each request of a route from all clients at once, and checks the peak memory of `processes`.
fn flood(target: &Server, processes: &[&Server], route: &str) {
    let replacements = [
        ("{tenant}", "noisy"),
        ("{name}", "path"),
        ("{change}", "limits"),
        ("{*key}", "YmF0Y2g"),
        ("{namespace}", "space"),
        ("{group}", "group"),
        ("{file}", "index.html"),
    ];
    let path = replacements
        .iter()
        .fold(route.to_owned(), |path, (name, value)| path.replace(name, value));
    for (number, request) in requests(route).into_iter().enumerate() {
        let (path, is_over, began) = (
            format!("{path}{}", request.query),
            AtomicBool::new(false),
            Instant::now(),
        );
        let send = || client(target, "noisy").send(request.method, &path, request.headers, &request.body);
        let watch = || {
            let mut peak = 0;
            while peak == 0 || !is_over.load(Relaxed) {
                let memory = processes
                    .iter()
                    .map(|process| anonymous_memory(process.pid()).unwrap_or(u64::MAX));
                peak = memory.fold(peak, u64::max);
                thread::sleep(Duration::from_millis(2));
            }
            peak
        };
        let (responses, peak) = thread::scope(|scope| {
            let watcher = scope.spawn(watch);
            let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(send)).collect();
            let responses: Vec<_> = clients.into_iter().map(|client| client.join().unwrap()).collect();
            is_over.store(true, Relaxed);
            (responses, watcher.join().unwrap())
        });
        let case = format!("request {number} of {route} to {}", target.launch().name);
        assert!(peak <= LIMIT, "{case} took {} MiB:\n{}", peak >> 20, target.log_tail());
        let mut statuses = Vec::new();
        for response in responses {
            let response = response.unwrap_or_else(|error| panic!("{case}: {error}"));
            let text = String::from_utf8_lossy(&response.body[..response.body.len().min(500)]);
            assert!(
                is_expected(route, response.status, &text),
                "{case}: {} {text}",
                response.status
            );
            statuses.push(response.status);
        }
        if peak > LIMIT / 4 * 3 || began.elapsed() > TIMEOUT / 4 {
            println!("{case}: {} MiB, {:.1?}, {statuses:?}", peak >> 20, began.elapsed());
        }
    }
}

/// Deletions and snapshots run at low priority, so beside other tests they would time out.
#[test]
#[ignore = "bounds memory: make test-release"]
fn no_route_takes_a_process_beyond_its_memory_limit() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let launch = |number: usize| {
        let launch = Launch::narthex(dirs[number].path()).unwrap();
        let launch = launch.with(&format!("--memory.limit={LIMIT}"));
        launch.with("--enable-feature=search-api").with("--query.timeout=20s")
    };
    let mut node = launch(0).with("--web.enable-admin-api").with("--rule.enable-api");
    node.arguments.insert(0, "receive".to_owned());
    let node = node.start().unwrap();
    let mut querier = launch(1).with(&format!("--endpoint={}", node.launch().grpc_address()));
    querier.arguments.insert(0, "query".to_owned());
    querier.name = "querier".to_owned();
    let querier = querier.start().unwrap();

    // Write one metric with many series and one with many samples, both into a block and into the head.
    let now = now_ms();
    let write = |tenant, message: &[u8]| send_until_accepted(&node, tenant, "/api/v1/write", &remote_write(message));
    for (first, is_cut) in [(now - 240_000, true), (now - 120_000, false)] {
        for part in 0..SERIES / 10_000 {
            write(
                "noisy",
                &numbered(&series("wide", [first].into_iter()), part * 10_000, 10_000),
            );
        }
        write(
            "noisy",
            &numbered(&series("dense", (first..first + 120_000).step_by(120)), 0, 500),
        );
        if is_cut {
            send_until_accepted(&node, "noisy", "/api/v1/admin/cut", &post("", ""));
        }
    }
    write("quiet", &numbered(&series("up", [now].into_iter()), 0, 1));

    // Test the read routes first, because once writes have filled the memory, reads would be refused at once.
    let order = |permission: &Permission| match permission {
        Permission::Write => 1,
        Permission::AdminTenant | Permission::AdminCluster => 2,
        _ => 0,
    };
    let mut rows = ROUTES.to_vec();
    rows.sort_by_key(|(permission, _)| order(permission));
    for (permission, routes) in rows {
        for route in routes {
            flood(&node, &[&node], route);
            // Also flood the read routes through the querier, except the list of Pushgateway groups, which only
            // receivers serve.
            if permission == Permission::Read && *route != receiver::pushgateway::LIST_PATH {
                flood(&querier, &[&querier, &node], route);
            }
        }
    }

    write("quiet", &numbered(&series("up", [now_ms()].into_iter()), 0, 2));
    let response = send_until_accepted(&querier, "quiet", "/api/v1/query", &get(&[("query", "count(up)")]));
    assert!(response.contains(r#","2"]"#), "{response}");
}

#[test]
fn under_an_address_space_limit_a_flood_of_new_series_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut launch = Launch::narthex(dir.path()).unwrap().with("--web.enable-admin-api");
    // Use two threads per pool, because on a large machine one stack per core would exceed the address space limit.
    launch.environment = ["TOKIO_WORKER_THREADS", "RAYON_NUM_THREADS"]
        .map(|name| (name.into(), "2".into()))
        .into();
    launch
        .environment
        .push(("RUST_MIN_STACK".into(), (2 << 20).to_string()));
    let shell = [
        "-c".to_owned(),
        r#"ulimit -v 524288 && exec "$0" "$@""#.to_owned(),
        launch.binary.display().to_string(),
    ];
    launch.arguments.splice(..0, shell);
    launch.binary = "/bin/sh".into();
    let node = launch.start().unwrap();
    let template = series("exploding", [now_ms()].into_iter());
    let mut responses = (0..100).map(|part| {
        let request = remote_write(&numbered(&template, part * 10_000, 10_000));
        client(&node, "noisy")
            .post("/api/v1/write", request.headers, &request.body)
            .unwrap()
    });
    let refusal = responses.find(|response| response.status != 204).unwrap().text();
    assert!(refusal.contains("--memory.limit is 192 MiB"), "{refusal}");
    send_until_accepted(&node, "noisy", "/api/v1/admin/cut", &post("", ""));
}
