//! The Pushgateway API and the handshake of Influx clients, against a real process.

#![expect(clippy::disallowed_methods, reason = "tests live in real time beside real servers")]

use super::{latest, with_tokens};
use crate::interop::fleet::TIMEOUT;
use anyhow::Result;
use loadtest::harness::http::Client;
use loadtest::harness::wait::eventually;

/// A request's tenant, method, grouping key, headers and body, and the expected response status.
type Step<'a> = (&'a str, &'a str, &'a str, &'a str, &'a [u8], u16);

#[test]
fn pushgateway_groups_are_replaced_validated_limited_and_deleted_per_tenant() -> Result<()> {
    let node = with_tokens(&["a", "b"], &["--pushgateway.tenant-groups-max=3"])?;
    let protobuf = "Content-Type: application/vnd.google.protobuf; encoding=delimited\r\n";
    // The family `h`: a native histogram with two observations in one bucket.
    let histogram = b"\x11\x0a\x01h\x18\x04\x22\x0a\x3a\x08\x08\x02\x62\x02\x10\x01\x68\x04";
    let steps: [Step<'_>; 12] = [
        ("a", "PUT", "job/one", "", b"old 1\n", 200),
        (
            "a",
            "PUT",
            "job/one",
            "",
            b"# TYPE x gauge\nx 1\ny{job=\"other\"} 2\n",
            200,
        ),
        ("a", "POST", "job/one", "", b"y 3\n", 200),
        ("a", "PUT", "job/one", "", b"z 1 1700000000000\n", 400),
        ("a", "PUT", "job/one", "", b"z 1\nz 2\n", 400),
        ("a", "PUT", "job/two", "", b"# TYPE x counter\nx 1\n", 400),
        ("b", "PUT", "job/two", "", b"# TYPE x counter\nx 7\n", 200),
        ("a", "PUT", "job/two", "", b"gone 1\n", 200),
        (
            "a",
            "PUT",
            "job@base64/YS9i/instance@base64/=",
            protobuf,
            histogram,
            200,
        ),
        ("a", "PUT", "job/four", "", b"refused 1\n", 400),
        ("a", "DELETE", "job/two", "", b"", 202),
        ("a", "PUT", "job/one/odd", "", b"z 1\n", 400),
    ];
    let mut client = Client::new(&node.launch.url, &[], TIMEOUT);
    for (tenant, method, key, headers, body, status) in steps {
        let headers = format!("{headers}Authorization: Bearer {tenant}\r\n");
        let response = client.send(method, &format!("/metrics/{key}"), &headers, body)?;
        assert_eq!(response.status, status, "{method} {key}: {}", response.text());
    }
    // Wait for the clock to catch up: several changes within one millisecond get timestamps slightly in the future.
    std::thread::sleep(std::time::Duration::from_millis(20));
    let (gauges, pushed): (Vec<_>, Vec<_>) = latest(&node.launch, "a")?
        .into_iter()
        .partition(|line| line.starts_with("push_"));
    assert_eq!(pushed, ["h job=a/b 2", "x job=one 1", "y job=one 3"]);
    assert_eq!(gauges.len(), 4, "{gauges:?}");
    assert!(
        gauges[0] == "push_failure_time_seconds job=a/b 0" && !gauges[1].ends_with(" 0"),
        "{gauges:?}"
    );
    assert!(latest(&node.launch, "b")?.contains(&"x job=two 7".to_owned()));
    Ok(())
}

#[test]
fn pushed_text_histogram_without_an_inf_bucket_gets_one() -> Result<()> {
    let node = with_tokens(&["a"], &[])?;
    let body =
        b"# TYPE h histogram\nh_bucket{le=\"1\"} 1\nh_count 4\nh_count{k=\"1\"} 2\nh_bucket{k=\"1\",le=\"+Inf\"} 2\n";
    let headers = "Authorization: Bearer a\r\nContent-Encoding: UTF-8\r\n";
    let response = Client::new(&node.launch.url, &[], TIMEOUT).post("/metrics/job/j", headers, body)?;
    assert_eq!(response.status, 200, "{}", response.text());
    let buckets = [
        "h_bucket job=j k=1 le=+Inf 2",
        "h_bucket job=j le=+Inf 4",
        "h_bucket job=j le=1 1",
    ];
    eventually(|| {
        let found = latest(&node.launch, "a")?;
        anyhow::ensure!(found.iter().take(3).eq(buckets), "{found:?}");
        Ok(())
    })
}

#[test]
fn influx_routes_accept_influxdb_style_credentials() -> Result<()> {
    let node = with_tokens(&["a"], &[])?;
    let mut client = Client::new(&node.launch.url, &[], TIMEOUT);
    assert_eq!(client.send("GET", "/health", "", b"")?.status, 200);
    for (path, headers, status) in [
        ("/write?u=any&p=a", "", 204),
        ("/api/v2/write", "Authorization: Token any:a\r\n", 204),
        ("/query?q=CREATE+DATABASE+home&u=any&p=a", "", 200),
        ("/api/v1/import/prometheus?u=any&p=a", "", 401),
    ] {
        assert_eq!(client.post(path, headers, b"m v=1")?.status, status, "{path}");
    }
    let denied = client.post("/write?u=any&p=wrong", "", b"m v=1")?;
    assert!(denied.status == 401 && denied.text().contains(r#""code":"unauthorized""#));
    Ok(())
}
