//! Tests roles as separate processes: a querier in front of a process returns the same results as that process.
#![expect(
    clippy::disallowed_methods,
    reason = "a test that starts processes and waits for them"
)]

use loadtest::harness::{
    process::{Process, free_address, narthex_command},
    wait::until,
};
use serde_json::Value;
use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// A server process that is killed when dropped.
struct Server {
    _child: Process,
    http: SocketAddr,
    grpc: SocketAddr,
}

/// Starts a process and waits until it is ready.
fn start(role: &[&str], data: &Path, flags: &[&str]) -> Server {
    start_until("200", role, data, flags)
}

/// Starts a process and waits until `/-/ready` returns the status `readiness`.
fn start_until(readiness: &str, role: &[&str], data: &Path, flags: &[&str]) -> Server {
    let (http, grpc) = (free_address(), free_address());
    let _child = Process::spawn(narthex_command(role, data, http, grpc).args(flags)).unwrap();
    let server = Server { _child, http, grpc };
    let expected = format!("HTTP/1.1 {readiness}");
    let responds =
        || request(http, "GET", "/-/ready", &[], b"").is_some_and(|response| response.starts_with(&expected));
    until(&format!("{role:?} responds with {readiness}"), responds).unwrap();
    server
}

fn request(address: SocketAddr, method: &str, path: &str, headers: &[&str], body: &[u8]) -> Option<String> {
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(30))).ok()?;
    let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nHost: x\r\n{headers}Content-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    stream.write_all(head.as_bytes()).ok()?;
    stream.write_all(body).ok()?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).ok()?;
    Some(String::from_utf8_lossy(&response).into_owned())
}

fn get_json(server: &Server, path: &str) -> Value {
    let response = request(server.http, "GET", path, &[], b"").unwrap();
    let body = response.split_once("\r\n\r\n").unwrap().1;
    // The body may be chunked, so take the JSON from the first brace to the last.
    let (from, to) = (body.find('{').unwrap(), body.rfind('}').unwrap());
    serde_json::from_str(&body[from..=to]).unwrap_or_else(|error| panic!("{path}: {error}: {response}"))
}

fn varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

fn field(out: &mut Vec<u8>, number: u8, bytes: &[u8]) {
    out.push(number << 3 | 2);
    varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Writes one hour of samples at 15 s intervals for 50 series, as remote write 1.0. The snappy body uses only literals.
fn write(server: &Server, now_ms: i64) {
    let mut message = Vec::new();
    for index in 0..50 {
        let mut series = Vec::new();
        let instance = format!("host-{index:02}");
        for (name, value) in [("__name__", "requests_total"), ("instance", &instance), ("job", "node")] {
            let mut label = Vec::new();
            field(&mut label, 1, name.as_bytes());
            field(&mut label, 2, value.as_bytes());
            field(&mut series, 1, &label);
        }
        for step in 0..240i64 {
            let mut sample = vec![0x09];
            sample.extend_from_slice(&((step * (index + 1)) as f64).to_le_bytes());
            sample.push(0x10);
            varint(&mut sample, (now_ms - (239 - step) * 15_000) as u64);
            field(&mut series, 2, &sample);
        }
        field(&mut message, 1, &series);
    }
    let mut body = Vec::new();
    varint(&mut body, message.len() as u64);
    for piece in message.chunks(60) {
        body.push((piece.len() as u8 - 1) << 2);
        body.extend_from_slice(piece);
    }
    let headers = ["Content-Encoding: snappy", "Content-Type: application/x-protobuf"];
    let response = request(server.http, "POST", "/api/v1/write", &headers, &body).unwrap();
    assert!(response.starts_with("HTTP/1.1 204"), "{response}");
}

/// Returns API requests of all kinds over the hour that was written.
fn api_paths(now_ms: i64) -> Vec<String> {
    let (now, start) = (now_ms / 1000, now_ms / 1000 - 3600);
    let range = |query: &str| format!("/api/v1/query_range?query={query}&start={start}&end={now}&step=60");
    vec![
        range("requests_total"),
        range("sum(rate(requests_total%5B5m%5D))"),
        range("topk(3,increase(requests_total%5B10m%5D))"),
        format!("/api/v1/query?query=count(requests_total)by(job)&time={now}"),
        format!("/api/v1/query?query=requests_total%7Binstance%3D~%22host-1.%22%7D%5B7m%5D&time={now}"),
        format!("/api/v1/series?match%5B%5D=requests_total&start={start}&end={now}"),
        format!("/api/v1/labels?start={start}&end={now}"),
        format!("/api/v1/label/instance/values?start={start}&end={now}"),
    ]
}

#[track_caller]
fn assert_equal_results(expected: &Server, got: &Server, now_ms: i64) {
    for api_path in api_paths(now_ms) {
        let (expected, got) = (get_json(expected, &api_path), get_json(got, &api_path));
        assert_eq!(got["status"], "success", "{api_path}: {got}");
        assert_eq!(got["data"], expected["data"], "{api_path}");
        assert_eq!(got["warnings"], Value::Null, "{api_path}");
        assert!(
            !got["data"].to_string().contains("[]") || api_path.contains("labels"),
            "{api_path}: {got}"
        );
    }
}

fn now_ms() -> i64 {
    // Round to a second, so that evaluation times coincide with samples.
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as i64 * 1000
}

#[test]
fn member_without_a_ring_warns_that_results_are_incomplete() {
    let dir = tempfile::tempdir().unwrap();
    let nobody = free_address().to_string();
    let lost = start_until("503", &["receive"], dir.path(), &["--cluster.join", &nobody]);
    let response = get_json(&lost, "/api/v1/query?query=up&partial_response=true");
    assert!(
        response["warnings"].to_string().contains("not joined a ring"),
        "{response}"
    );
    let strict = get_json(&lost, "/api/v1/query?query=up");
    assert_eq!(strict["status"], "error", "{strict}");
}

#[test]
fn querier_returns_the_same_results_as_the_process_behind_it() {
    let dir = tempfile::tempdir().unwrap();
    let all = start(
        &[],
        &dir.path().join("all"),
        &["--web.enable-admin-api", "--label", "region=eu"],
    );
    let now = now_ms();
    write(&all, now);

    // Read from the head, through one querier and through two stacked queriers.
    let endpoint = all.grpc.to_string();
    let querier = start(&["query"], &dir.path().join("query"), &["--endpoint", &endpoint]);
    assert_equal_results(&all, &querier, now);
    let below = querier.grpc.to_string();
    let stacked = start(&["query"], &dir.path().join("stacked"), &["--endpoint", &below]);
    assert_equal_results(&all, &stacked, now);

    // Read from the bucket, through a store gateway. First check that a cross-site request cannot trigger the cut.
    for path in ["/api/v1/admin/cut", "/api/v1/cluster/ring/leave"] {
        let page = ["Sec-Fetch-Site: cross-site"];
        let response = request(all.http, "POST", path, &page, b"").unwrap();
        assert!(response.starts_with("HTTP/1.1 403"), "{response}");
    }
    let cut = request(all.http, "POST", "/api/v1/admin/cut", &[], b"").unwrap();
    assert!(cut.contains("\"ulid\""), "{cut}");
    let bucket = dir.path().join("all/bucket");
    let config = format!("{{type: FILESYSTEM, config: {{directory: '{}'}}}}", bucket.display());
    // Give this store gateway a time filter, so that the querier cannot treat it and the other process as
    // interchangeable readers of the bucket.
    let flags = ["--objstore.config", &config, "--store.min-time=2000-01-01T00:00:00Z"];
    let store = start(&["store"], &dir.path().join("store"), &flags);
    let api = request(store.http, "GET", "/api/v1/query?query=1", &[], b"").unwrap();
    assert!(api.starts_with("HTTP/1.1 404"), "{api}");
    let list = dir.path().join("endpoints.yml");
    std::fs::write(&list, format!("- targets: ['{}']\n", store.grpc)).unwrap();
    let flags = [
        "--endpoint.file",
        list.to_str().unwrap(),
        "--endpoint.interval",
        "200ms",
    ];
    let historian = start(&["query"], &dir.path().join("historian"), &flags);
    assert_equal_results(&all, &historian, now);

    // Read from both the store gateway and the all-in-one process. Samples that are in the head and in the bucket must
    // appear once.
    std::fs::write(&list, format!("['{}', '{}']", store.grpc, all.grpc)).unwrap();
    let stores = || get_json(&historian, "/api/v1/stores").to_string();
    until("the file is loaded", || stores().contains(&all.grpc.to_string())).unwrap();
    assert_equal_results(&all, &historian, now);

    // A dead endpoint fails a query, or gives a warning if partial responses are allowed.
    drop(store);
    let api_path = format!("/api/v1/query?query=count(requests_total)&time={}", now / 1000);
    let response = get_json(&historian, &format!("{api_path}&partial_response=true"));
    assert_eq!(response["data"]["result"][0]["value"][1], "50", "{response}");
    assert!(response["warnings"].to_string().contains("failed"), "{response}");
    let strict = get_json(&historian, &api_path);
    assert_eq!(strict["status"], "error", "{strict}");
}

#[test]
fn deletion_is_applied_on_all_replicas() {
    let dir = tempfile::tempdir().unwrap();
    let admin = "--web.enable-admin-api";
    let founder = [admin, "--cluster.replication-factor", "2"];
    let first = start(&["receive"], &dir.path().join("first"), &founder);
    let seed = first.grpc.to_string();
    let second = start(
        &["receive"],
        &dir.path().join("second"),
        &[admin, "--cluster.join", &seed],
    );
    let now = now_ms();
    // Repeat the write until the second member has copies: series written before it joined are only on the first.
    until("the second member has copies", || {
        write(&first, now);
        get_json(&second, "/api/v1/status/tsdb")["data"]["headStats"]["numSeries"] == 50
    })
    .unwrap();

    let order = "/api/v1/admin/tsdb/delete_series?match[]=requests_total";
    let response = request(second.http, "POST", order, &[], b"").unwrap();
    assert!(response.starts_with("HTTP/1.1 204"), "{response}");
    for member in [&first, &second] {
        let left = get_json(
            member,
            &format!("/api/v1/query?query=count(requests_total)&time={}", now / 1000),
        );
        assert_eq!(left["data"]["result"].as_array().map(Vec::len), Some(0), "{left}");
    }

    let lost = second.grpc.to_string();
    drop(second);
    let response = request(first.http, "POST", order, &[], b"").unwrap();
    assert!(
        response.contains(&format!("member {lost} did not delete its copies")),
        "{response}"
    );
}

#[test]
fn deletion_hides_uploaded_samples_on_all_members_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let config = serde_json::json!({"type": "FILESYSTEM", "config": {"directory": dir.path().join("bucket")}});
    let bucket = format!("--objstore.config={config}");
    let node = |role: &[&str], name: &str, more: &[&str]| {
        let flags = [&bucket, "--web.enable-admin-api", "--store.sync-interval=1h"];
        start(role, &dir.path().join(name), &[&flags[..], more].concat())
    };
    let post = |server: &Server, path: &str, body: &str, status: u16| {
        let response = request(server.http, "POST", path, &[], body.as_bytes()).unwrap();
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
    };
    // The members have no local copies of these blocks, so each reads some of them from the bucket.
    let uploader = node(&[], "uploader", &[]);
    let lines = String::from_iter((1..=8).rev().map(|age| format!("m 1 {}\n", now_ms() - age * 8_000_000)));
    post(&uploader, "/api/v1/import/prometheus", &lines, 204);
    post(&uploader, "/api/v1/admin/cut", "", 200);
    drop(uploader);
    let first = node(&["receive"], "first", &["--cluster.replication-factor=1"]);
    let second = node(&["receive"], "second", &["--cluster.join", &first.grpc.to_string()]);
    let counts = || {
        let count = |member| get_json(member, "/api/v1/query?query=count_over_time(m[1d])+or+vector(0)");
        [&first, &second].map(|member| count(member)["data"]["result"][0]["value"][1].take())
    };
    until("both members read the block", || counts() == ["8", "8"]).unwrap();
    post(&second, "/api/v1/admin/tsdb/delete_series?match[]=m", "", 204);
    assert_eq!(counts(), ["0", "0"]);
}
