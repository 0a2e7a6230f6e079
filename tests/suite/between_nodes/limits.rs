//! Tests limits that are stored in the ring, including when a node other than the one that receives the request
//! enforces them.

use super::*;
use loadtest::harness::wait::until_async;
use serde_json::json;

impl Node {
    async fn post(&self, path: &str, headers: [(&str, &str); 2], body: Vec<u8>) -> (u16, String) {
        let request = client().post(format!("http://{}{path}", self.http)).body(body);
        let request = headers
            .iter()
            .fold(request, |request, (name, value)| request.header(*name, *value));
        let response = request.send().await.unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    }

    async fn set_limits(&self, body: Value) -> (u16, String) {
        let headers = [("content-type", "application/json"), ("accept", "*/*")];
        self.post("/api/v1/cluster/ring/limits", headers, body.to_string().into())
            .await
    }

    async fn limits(&self) -> Value {
        let ring = self.get("/api/v1/cluster/ring").await.unwrap_or_default();
        serde_json::from_str::<Value>(&ring).unwrap_or_default()["tenants"]["acme"].clone()
    }

    async fn write_series(&self, metric: &str, label: &str, values: std::ops::Range<u32>) -> (u16, String) {
        self.write_value(metric, label, values, 1.0).await
    }

    async fn write_value(&self, metric: &str, label: &str, values: std::ops::Range<u32>, value: f64) -> (u16, String) {
        let at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as i64;
        let (floats, mut encoder) = ([FloatSample { at, value, start: 0 }], V1Encoder::default());
        for value in values {
            let points = Points {
                floats: &floats,
                ..Points::default()
            };
            encoder.series([("__name__", metric), (label, &value.to_string())], points);
        }
        let headers = [("content-encoding", "snappy"), ("x-scope-orgid", "acme")];
        self.post("/api/v1/write", headers, snappy(&encoder.finish())).await
    }
}

#[tokio::test]
async fn ring_limits_reach_every_member_and_rejections_name_the_fastest_growing_label() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let first = Node::start(dir, "first", None, &[]);
    let join = format!("--cluster.join={}", first.grpc);
    let second = Node::start(dir, "second", None, &[&join]);
    until_async("the ring has two members", || async {
        first.reached().await == 2 && second.reached().await == 2
    })
    .await;

    let (status, text) = first
        .set_limits(json!({"limits": {"blocked_queries": [{"pattern": "("}]}}))
        .await;
    assert!(status == 422 && text.contains("invalid pattern"), "{status} {text}");
    let limits = json!({
        "shard_size": 1, "active_series_max": 1000, "query_series_max": 7,
        "series_limits": [{"selector": "small", "active_series_max": 2}],
    });
    let (status, text) = second.set_limits(json!({"tenant": "acme", "limits": limits})).await;
    assert_eq!(status, 200, "{text}");
    until_async("the other member has the limits", || async {
        first.limits().await == limits
    })
    .await;
    // Set the same limits again through the first member: the call returns only once that member uses them to place
    // series.
    assert_eq!(
        first.set_limits(json!({"tenant": "acme", "limits": limits})).await.0,
        200
    );

    // With `shard_size` 1, one of the two nodes stores none of the tenant's series and must forward its writes.
    assert_eq!(first.write_series("up", "pod", 0..20).await.0, 204);
    for node in [&first, &second] {
        let (status, text) = node.write_series("requests", "user", 0..2000).await;
        assert!(
            status == 400 && text.starts_with("rejected 1020 of 2000"),
            "{status} {text}"
        );
        assert!(
            text.contains(r#"metric "requests" grows fastest, by label "user""#),
            "{text}"
        );
    }
    let senders = first.get("/t/acme/api/v1/senders").await.unwrap();
    assert!(senders.contains(r#"by label \"user\""#), "{senders}");
    let senders: Value = serde_json::from_str(&senders).unwrap();
    assert_eq!(
        senders["data"]["senders"][0]["rejections"][0]["explosion"],
        json!({"text": "requests", "metric": "requests", "label": "user"})
    );
    let metrics = first.get("/metrics").await.unwrap() + &second.get("/metrics").await.unwrap();
    assert!(metrics.contains(r#"explosion_refusals{tenant="acme",metric="requests",label="user"} 2040"#));
    assert_eq!(second.write_series("up", "pod", 20..100).await.0, 204);
    let (status, text) = first.write_series("small", "n", 0..3).await;
    assert!(status == 400 && text.contains("series_limits: 2"), "{status} {text}");

    // The limits survive a restart of all members, because each stores them on disk.
    let mut second = second;
    second.child.kill().unwrap();
    second.child.wait().unwrap();
    let first = Node::start(dir, "first", Some(first), &[]);
    until_async("the limits survive a restart", || async {
        first.limits().await == limits
    })
    .await;
    let second = Node::start(dir, "second", Some(second), &[&join]);
    until_async("the limits are cleared", || async {
        first.reached().await == 2 && first.set_limits(json!({"tenant": "acme"})).await.0 == 200
    })
    .await;
    until_async("on both members", || async {
        second.reached().await == 2 && second.limits().await.is_null()
    })
    .await;
}

#[tokio::test]
async fn a_series_limit_gives_a_final_response_at_once_while_a_member_is_down() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, copies) = (dir.path(), "--cluster.replication-factor=3");
    let first = Node::start(dir, "first", None, &[copies]);
    let join = format!("--cluster.join={}", first.grpc);
    let [second, third] = ["second", "third"].map(|name| Node::start(dir, name, None, &[copies, &join]));
    until_async("the ring has three members", || async { first.reached().await == 3 }).await;
    let limits = json!({"active_series_max": 10});
    assert_eq!(
        first.set_limits(json!({"tenant": "acme", "limits": limits})).await.0,
        200
    );
    until_async("the limit applies and series fit it", || async {
        second.limits().await == limits && first.write_series("up", "pod", 0..5).await.0 == 204
    })
    .await;

    drop(third);
    let (status, text) = first.write_series("up", "pod", 0..50).await;
    assert!(status == 400 && text.contains("series_limit"), "{status} {text}");
    assert_eq!(first.write_series("up", "pod", 0..5).await.0, 204);
}

#[tokio::test]
async fn limits_of_ingesters_double_after_their_router_could_not_deliver_stale_markers() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, names) = (dir.path(), ["first", "second", "third"]);
    let file = |flag: &str, content: Value| {
        std::fs::write(dir.join(flag), content.to_string()).unwrap();
        format!("--{flag}={}", dir.join(flag).display())
    };
    let limits = file("limits.file", json!({"default": {"active_series_max": 100}}));
    let mut ingesters = Vec::from(names.map(|name| Node::start(dir, name, None, &[&limits])));
    let endpoints = Vec::from_iter(ingesters.iter().map(|node| node.grpc.to_string()));
    let ring = file("ring.file", json!([{"endpoints": endpoints}]));
    let router = Node::start(dir, "router", None, &[&ring, "--cluster.replication-factor=3"]);
    let write = async |metric, pods: std::ops::Range<u32>, value| {
        until_async("the write is acknowledged", || async {
            let (status, text) = router.write_value(metric, "pod", pods.clone(), value).await;
            assert!(status == 204 || status == 503, "{status} {text}");
            status == 204
        })
        .await;
    };
    let shows = async |node: &Node, series: &str, value: u32| {
        until_async(series, || async {
            let metrics = node.get("/metrics").await.unwrap_or_default();
            let line = metrics
                .lines()
                .find(|line| line.contains(series) && line.contains("acme"));
            line.and_then(|line| line.rsplit(' ').next()?.parse().ok()) == Some(f64::from(value))
        })
        .await;
    };
    until_async("the router is ready", || async {
        router.get("/-/ready").await.is_some()
    })
    .await;
    for ingester in &ingesters {
        until_async("all have the old series", || async {
            write("old", 0..100, 1.0).await;
            let count = ingester.get("/t/acme/api/v1/query?query=count(old)").await;
            count.is_some_and(|count| count.contains(r#""100""#))
        })
        .await;
    }
    for (name, pods) in [("first", 0..40), ("second", 40..80)] {
        let mut ingester = ingesters.remove(0);
        ingester.child.kill().unwrap();
        ingester.child.wait().unwrap();
        write("old", pods, model::stale::STALE_NAN).await;
        let ingester = Node::start(dir, name, Some(ingester), &[&limits]);
        shows(&ingester, "narthex_tenant_active_series_max", 200).await;
        ingesters.push(ingester);
    }
    write("new", 0..80, 1.0).await;
    until_async("the limit still holds", || async {
        router.write_series("new", "pod", 80..300).await.0 == 400
    })
    .await;
}

#[tokio::test]
async fn limits_that_an_earlier_release_stored_move_into_the_ring_document() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, limits) = (dir.path(), json!({"query_series_max": 7, "of_a_later_release": 1}));
    let first = Node::start(dir, "first", None, &[]);
    until_async("the ring exists", || async { first.reached().await == 1 }).await;
    let (ring, entry) = (dir.join("first/ring"), json!({"version": [5, 1], "limits": limits}));
    let stored = json!({"founder": null, "digest": 1, "entries": {"acme": entry}});
    std::fs::write(ring.join("limits.json"), stored.to_string()).unwrap();

    let first = Node::start(dir, "first", Some(first), &[]);
    until_async("the database has the section", || async {
        contains(&ring, r#""sections":{"limits""#)
    })
    .await;
    std::fs::remove_file(ring.join("limits.json")).unwrap();
    let first = Node::start(dir, "first", Some(first), &[]);
    until_async("the document alone has the limits", || async {
        first.limits().await == limits
    })
    .await;
}

/// Whether a file at or below `path` contains `text`.
fn contains(path: &Path, text: &str) -> bool {
    match path.read_dir() {
        Ok(entries) => entries.flatten().any(|entry| contains(&entry.path(), text)),
        Err(_) => String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).contains(text),
    }
}
