//! OTLP, Prometheus text and Influx line protocol against a real process, sent by hand and by the official clients.

mod interop;
mod pushgateway;

use crate::interop::fleet::{Node, TIMEOUT};
use anyhow::{Result, ensure};
use loadtest::harness::{
    clock::now_ms,
    http::{Client, Response, form},
    process::Launch,
};
use serde_json::{Value, json};
use std::process::Command;

const JSON: &str = "Content-Type: application/json\r\n";

/// A Python with the clients of OpenTelemetry and InfluxDB, which `make peers` installs.
const PYTHON: &str = "python-with-clients";

/// Runs a script of this directory.
fn python(script: &str, arguments: &[&str], token: &str) -> Result<()> {
    let mut command = Command::new(PYTHON);
    command.arg(format!("{}/tests/e2e/protocols/{script}", env!("CARGO_MANIFEST_DIR")));
    command.env("OTEL_EXPORTER_OTLP_HEADERS", format!("authorization=Bearer%20{token}"));
    let output = command.args(arguments).env("no_proxy", "127.0.0.1").output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

fn post(launch: &Launch, path: &str, headers: &str, body: &[u8]) -> Result<Response> {
    Ok(Client::new(&launch.url, &[], TIMEOUT).post(path, headers, body)?)
}

/// The `data` of a query route.
fn get(launch: &Launch, path: &str, query: &str, token: &str) -> Result<Value> {
    let headers = format!("Authorization: Bearer {token}\r\n");
    let path = format!("{path}?{}", form(&[("query", query)]));
    let response = Client::new(&launch.url, &[], TIMEOUT).send("GET", &path, &headers, b"")?;
    ensure!(response.status == 200, "{path}: {}", response.text());
    Ok(serde_json::from_slice::<Value>(&response.body)?["data"].take())
}

/// Every series with its latest value, or the count of its latest histogram, sorted.
fn latest(launch: &Launch, token: &str) -> Result<Vec<String>> {
    let data = get(launch, "/api/v1/query", r#"{__name__=~".+"}"#, token)?;
    let lines = data["result"].as_array().into_iter().flatten().map(|series| {
        let labels = series["metric"].as_object().into_iter().flatten();
        let labels: Vec<_> = labels
            .map(|(name, value)| format!("{name}={}", value.as_str().unwrap()))
            .collect();
        let value = series["value"][1].as_str().or(series["histogram"][1]["count"].as_str());
        format!("{} {}", labels.join(" ").replace("__name__=", ""), value.unwrap())
    });
    let mut lines: Vec<_> = lines.collect();
    lines.sort();
    Ok(lines)
}

/// Starts a server with one bearer token per tenant. Each token is the tenant's name.
fn with_tokens(tenants: &[&str], flags: &[&str]) -> Result<Node> {
    let node = Node::narthex(None)?;
    let tokens: Value = tenants
        .iter()
        .map(|id| json!({"name": id, "token": id, "tenant": id}))
        .collect();
    let file = format!(
        "--web.config.file={}",
        node.file("web.yml", json!({"bearer_tokens": tokens}))?
    );
    node.start(&[&[&*file], flags].concat())
}

fn gauge(name: &str) -> Value {
    json!({"name": name, "gauge": {"dataPoints": [{"timeUnixNano": now_ms() * 1_000_000, "asInt": 1}]}})
}

fn otlp(metrics: &[Value]) -> Vec<u8> {
    let request = json!({"resourceMetrics": [{"scopeMetrics": [{"metrics": metrics}]}]});
    request.to_string().into_bytes()
}

#[test]
fn acknowledged_samples_of_every_route_survive_a_kill() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let launch = Launch::narthex(dir.path())?;
    let server = launch.start()?;
    let form = "Content-Type: application/x-www-form-urlencoded\r\n";
    for (path, headers, body, status) in [
        ("/api/v1/import/prometheus", form, b"a 1".to_vec(), 204),
        ("/api/v1/import/prometheus", "", b"bad\r\nb 1\r\n".to_vec(), 400),
        ("/write", form, b"c v=1".to_vec(), 204),
        ("/api/v2/write", "", b"bad\nd v=1".to_vec(), 400),
        ("/v1/metrics", JSON, otlp(&[gauge("e")]), 200),
        ("/api/v1/otlp/v1/metrics", JSON, otlp(&[gauge("f")]), 200),
        ("/api/v1/otlp", JSON, otlp(&[gauge("g")]), 200),
        ("/otlp/v1/metrics", JSON, otlp(&[gauge("h")]), 200),
        ("/t/other/v1/metrics", JSON, otlp(&[gauge("elsewhere")]), 200),
        ("/write", "Origin: https://example.org\r\n", b"forged v=1".to_vec(), 403),
    ] {
        let response = post(&launch, path, headers, &body)?;
        assert_eq!(response.status, status, "{path}: {}", response.text());
    }
    server.kill()?;
    let _server = launch.start()?;
    assert_eq!(
        latest(&launch, "")?,
        ["a 1", "b 1", "c_v 1", "d_v 1", "e 1", "f 1", "g 1", "h 1"]
    );
    Ok(())
}

#[test]
fn otlp_reports_partial_success_and_errors_in_otlp_format() -> Result<()> {
    let node = Node::narthex(None)?.start(&[])?;
    let send = |headers, body: &[u8]| -> Result<(u16, Value)> {
        let response = post(&node.launch, "/v1/metrics", headers, body)?;
        Ok((
            response.status,
            serde_json::from_slice(&response.body).unwrap_or_default(),
        ))
    };
    assert_eq!(send(JSON, &otlp(&[gauge("a")]))?, (200, json!({})));
    let (status, body) = send(JSON, &otlp(&[gauge(""), gauge("b")]))?;
    assert_eq!(
        (status, &body["partialSuccess"]["rejectedDataPoints"]),
        (200, &json!("1"))
    );
    let (status, body) = send(JSON, b"{")?;
    assert_eq!((status, &body["code"]), (400, &json!(3)));
    assert_eq!(send("Content-Type: application/x-protobuf\r\n", b"\x0a\x05")?.0, 400);
    assert_eq!(send("Content-Type: text/plain\r\n", b"a 1")?.0, 415);
    assert_eq!(latest(&node.launch, "")?, ["a 1", "b 1"]);
    Ok(())
}

/// The data that Prometheus 3.17 stores from `otel_sdk.py`, as verified by `make interop`.
const SDK_SERIES: [&str; 10] = [
    "cpu_utilization_ratio cpu=0 instance=1 job=shop/api 0.25",
    "http_duration_seconds_bucket instance=1 job=shop/api le=+Inf 6",
    "http_duration_seconds_bucket instance=1 job=shop/api le=0.1 2",
    "http_duration_seconds_bucket instance=1 job=shop/api le=1 4",
    "http_duration_seconds_count instance=1 job=shop/api 6",
    "http_duration_seconds_sum instance=1 job=shop/api 9.1",
    r#"http_requests_total http_route=/ü instance=1 job=shop/api ok=true share=1e-7 tags=["a","<b>"] 4"#,
    "http_size_bytes instance=1 job=shop/api 8",
    "queue_size_bytes instance=1 job=shop/api -6",
    "target_info cloud_zone=a instance=1 job=shop/api 1",
];

#[test]
#[ignore = "needs python-with-clients"]
fn the_opentelemetry_sdk_exports_over_http_and_grpc() -> Result<()> {
    let node = with_tokens(
        &["http", "grpc", "internal"],
        &["--enable-feature=otlp-deltatocumulative"],
    )?;
    let (launch, address) = (&node.launch, &node.launch.url.authority);
    for (token, temporality, target) in [
        ("http", "cumulative", format!("http://{address}/v1/metrics")),
        ("grpc", "delta", format!("grpc://{address}")),
        ("internal", "cumulative", format!("grpc://{}", node.grpc)),
    ] {
        python("otel_sdk.py", &[temporality, &target], token)?;
        assert_eq!(latest(launch, token)?, SDK_SERIES, "{target}");
        let exemplars = get(launch, "/api/v1/query_exemplars", "http_requests_total", token)?;
        assert_eq!(exemplars[0]["exemplars"][0]["labels"]["span_id"], "0000000000000def");
        let metadata = get(launch, "/api/v1/metadata", "", token)?;
        assert_eq!(metadata["http_requests_total"][0]["help"], "Requests served.");
    }
    let denied = python(
        "otel_sdk.py",
        &["cumulative", &format!("grpc://{}", node.grpc)],
        "wrong",
    )
    .unwrap_err();
    assert!(denied.to_string().contains("UNAUTHENTICATED"), "{denied}");
    Ok(())
}

#[test]
#[ignore = "needs python-with-clients"]
fn writes_of_the_official_influxdb_client_are_stored() -> Result<()> {
    let node = with_tokens(&["influx"], &[])?;
    let url = format!("http://{}", node.launch.url.authority);
    python("influx_client.py", &[&url, "influx"], "")?;
    let fields = [("celsius", "21.5"), ("raining", "1"), ("stations", "3")];
    let expected = fields.map(|(field, value)| {
        ["False", "True"].map(|gzip| format!("weather_{field} city=São Paulo, SP db=home gzip={gzip} {value}"))
    });
    assert_eq!(latest(&node.launch, "influx")?, expected.as_flattened());
    Ok(())
}
