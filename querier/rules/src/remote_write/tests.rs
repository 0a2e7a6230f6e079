//! Queues and destinations, against a receiver on loopback.

use super::*;
use crate::{
    backend::float,
    group::{Context, Group},
    testing::{Site, Time, serve, until},
};
use axum::{
    Router,
    body::Bytes,
    http::{HeaderMap, StatusCode, Uri},
};
use model::{
    env::memory::MemoryFs,
    histogram::{CUSTOM_BUCKETS_SCHEMA, Histogram, Span},
    label::Labels,
    metadata::MetricType,
    sample::STALE_NAN,
};
use promql::value::Point;
use tokio_util::sync::DropGuard;
use tracing_mutex::parkinglot::Mutex;

const V2: &str = "protobuf_message: io.prometheus.write.v2.Request";

type Received = Arc<Mutex<Vec<(String, HeaderMap, Bytes)>>>;

/// Starts a mock remote write receiver, and returns its URL and a log of accepted requests. It responds with 429 to the
/// tenant `limited`, never to the tenant `hanging`, and with 503 on the path `/down`.
async fn receiver() -> (String, Received) {
    let received = Received::default();
    let log = received.clone();
    let handle = async move |uri: Uri, headers: HeaderMap, body: Bytes| {
        match (headers.get("x-scope-orgid").map(|tenant| tenant.as_bytes()), uri.path()) {
            (Some(b"limited"), _) => return StatusCode::TOO_MANY_REQUESTS,
            (Some(b"hanging"), _) => std::future::pending().await,
            (_, "/down") => return StatusCode::SERVICE_UNAVAILABLE,
            _ => log.lock().push((uri.path().to_owned(), headers, body)),
        }
        StatusCode::NO_CONTENT
    };
    (
        format!("http://{}", serve(Router::new().fallback(handle)).await),
        received,
    )
}

fn parse(entries: &str) -> anyhow::Result<Vec<Destination>> {
    let relabel = |_: &config::Node| Ok(Default::default());
    let env = Time::new().env(MemoryFs::new());
    Destination::parse_all(&format!("remote_write: [{entries}]"), &Labels::empty(), &relabel, &env)
}

fn start(fs: &MemoryFs, entries: &str) -> (Arc<RemoteWrite>, DropGuard) {
    start_as(Tenant::default(), fs, entries)
}

fn start_as(default_tenant: Tenant, fs: &MemoryFs, entries: &str) -> (Arc<RemoteWrite>, DropGuard) {
    let (env, stop) = (Time::new().env(fs.clone()), CancellationToken::new());
    let tenancy = Tenancy {
        default_tenant,
        headers: vec!["X-Team".to_owned()],
        series_label: Some("team".to_owned()),
    };
    let (dir, registry) = (Path::new("/queue"), &mut Registry::default());
    let sink = RemoteWrite::start_all(dir, parse(entries).unwrap(), tenancy, &env, registry, stop.clone());
    (sink.unwrap(), stop.drop_guard())
}

async fn write(sink: &RemoteWrite, tenant: &str, team: &str) -> Result<(), Failure> {
    let sample = float(Labels::empty().with("__name__", "x").with("team", team), 0, 1.0);
    sink.write(&Tenant::new(tenant).unwrap(), &[sample], None).await
}

#[tokio::test]
async fn stuck_tenant_or_destination_does_not_delay_other_writes() {
    let (url, received) = receiver().await;
    let (sink, _running) = start(&MemoryFs::new(), &format!("{{url: '{url}/down'}}, {{url: '{url}/up'}}"));
    for tenant in ["limited", "hanging", "other", "other"] {
        write(&sink, tenant, "").await.unwrap();
    }
    until("both requests arrive", || received.lock().len() == 2).await;
    let limited = sink.delivered(&Tenant::new("limited").unwrap()).await;
    assert!(matches!(limited, Err(Failure::Temporary(_))));
}

#[tokio::test]
async fn output_cannot_be_redirected_to_another_tenant_by_label_or_header() {
    let (url, received) = receiver().await;
    let (sink, _running) = start(
        &MemoryFs::new(),
        &format!("{{url: '{url}', headers: {{X-Scope-OrgID: main}}}}"),
    );
    assert!(matches!(
        write(&sink, "guest", "main").await,
        Err(Failure::Permanent(_))
    ));
    for (tenant, team) in [("guest", "guest"), (Tenant::default().as_str(), "")] {
        write(&sink, tenant, team).await.unwrap();
        sink.delivered(&Tenant::new(tenant).unwrap()).await.unwrap();
    }
    let received = received.lock();
    let named: Vec<_> = received
        .iter()
        .flat_map(|(_, headers, _)| headers.get_all("x-scope-orgid"))
        .collect();
    assert_eq!(named, ["guest", "main"]);
    assert!(received[0].1.contains_key("x-narthex-tenant-bound"));
}

#[tokio::test]
async fn queued_requests_survive_the_old_directory_layout_a_power_loss_and_a_url_change() {
    let ((url, received), fs) = (receiver().await, MemoryFs::new());
    fs.create_dir(Path::new("/queue")).unwrap();
    storage::file::replace(&fs, Path::new("/queue/00000000000000000007.a.b.request"), b"old").unwrap();
    let (sink, running) = start(&fs, &format!("{{url: '{url}/down'}}"));
    write(&sink, "a.b", "").await.unwrap();
    drop(running);
    let (sink, _running) = start(&fs.power_loss(1), &format!("{{url: '{url}/up'}}"));
    sink.delivered(&Tenant::new("a.b").unwrap()).await.unwrap();
    let received = received.lock();
    assert_eq!((received.len(), &received[0].2[..]), (2, &b"old"[..]));
}

#[tokio::test]
async fn a_full_disk_fails_the_write() {
    let fs = MemoryFs::new();
    let (sink, _running) = start(&fs, &format!("{{url: '{}'}}", receiver().await.0));
    fs.set_capacity(Some(0));
    assert!(matches!(write(&sink, "a", "").await, Err(Failure::Temporary(_))));
}

#[tokio::test]
async fn rule_fails_if_the_output_it_reads_was_not_delivered() {
    let (sink, _running) = start(&MemoryFs::new(), &format!("{{url: '{}/down'}}", receiver().await.0));
    let rules = "[{record: a, expr: time()}, {record: b, expr: '{__name__=~\"a|z\"}'}, {record: c, expr: time()}]";
    let spec = crate::spec::parse_file(
        "f",
        &format!("groups: [{{name: g, rules: {rules}}}]"),
        Default::default(),
    );
    let context = Context {
        sink,
        ..Site::new().context()
    };
    let mut group = Group::new(Tenant::default(), Arc::new(spec.unwrap().remove(0)), Arc::new(context));
    group.evaluate(0).await;
    let errors: Vec<_> = group.status().rules.into_iter().map(|rule| rule.failure).collect();
    assert!(
        matches!(&errors[..], [None, Some(error), None] if error.contains("503")),
        "{errors:?}"
    );
}

#[tokio::test]
async fn prometheus_remote_write_options_set_headers_and_batch_size() {
    let (url, received) = receiver().await;
    let keys = "authorization: {type: Token, credentials: t}, http_headers: {A: {values: [b]}}, enable_http2: false,
        follow_redirects: true, metadata_config: {send: false}, queue_config: {max_samples_per_send: 1, capacity: 9}";
    let (sink, _running) = start(&MemoryFs::new(), &format!("{{url: '{url}', {keys}}}"));
    let samples = ["x", "y"].map(|name| float(Labels::empty().with("__name__", name), 0, 1.0));
    sink.write(&Tenant::default(), &samples, None).await.unwrap();
    sink.delivered(&Tenant::default()).await.unwrap();
    let received = received.lock();
    let headers = ["authorization", "a"].map(|name| received[1].1[name].to_str().unwrap());
    assert_eq!(headers, ["Token t", "b"]);
}

#[tokio::test]
async fn v2_request_without_confirmation_headers_counts_as_undelivered() {
    let entry = format!(
        "{{url: '{}', protobuf_message: io.prometheus.write.v2.Request}}",
        receiver().await.0
    );
    let (sink, _running) = start(&MemoryFs::new(), &entry);
    write(&sink, "a", "").await.unwrap();
    let error = sink.delivered(&Tenant::new("a").unwrap()).await.unwrap_err();
    assert!(error.to_string().contains("2.0"), "{error}");
}

#[tokio::test]
async fn unsupported_or_invalid_options_are_rejected() {
    for (keys, cause) in [
        ("sigv4: {}", "sigv4 is not supported"),
        ("queue_config: {max_shard: 1}", "max_shards"),
        ("queue_config: {max_shards: 0}", "positive"),
        ("queue_config: {min_backoff: 5}", "invalid duration"),
        ("headers: {Content-Type: a}", "cannot be set"),
        ("protobuf_message: v3", "protobuf_message"),
        ("mode: stateless", "protobuf_message"),
        ("mode: stateful", "none, stateless or"),
        (
            &format!("{V2}, mode: stateless, convert_nhcb_to_classic: true"),
            "native histograms",
        ),
        (
            &format!("{V2}, mode: stateless-st, send_native_histograms: false"),
            "native histograms",
        ),
        ("google_iam: {credentials_file: /missing}", "google_iam"),
        ("no_proxy: a", "proxy_url"),
        ("tls_config: {cafile: a}", "ca_file"),
        ("}, {url: 'http://127.0.0.1:1'", "different names"),
    ] {
        let error = parse(&format!("{{url: 'http://127.0.0.1:1', {keys}}}")).err().unwrap();
        assert!(format!("{error:#}").contains(cause), "{error:#}");
    }
}

#[tokio::test]
async fn tenant_set_in_remote_write_headers_or_url_applies_only_to_the_default_tenant() {
    let (url, received) = receiver().await;
    for (path, keys, of_default) in [
        ("", "", vec!["acme"]),
        ("", "headers: {X-Team: ops}", vec!["ops"]),
        ("", "http_headers: {x-TEAM: {values: [ops]}}", vec!["ops"]),
        ("/t/ops/api/v1/write", "", vec![]),
    ] {
        let entry = format!("{{url: '{url}{path}', {keys}}}");
        let (sink, _running) = start_as(Tenant::new("acme").unwrap(), &MemoryFs::new(), &entry);
        for (tenant, expected) in [("acme", of_default), ("guest", vec!["guest"])] {
            write(&sink, tenant, "").await.unwrap();
            sink.delivered(&Tenant::new(tenant).unwrap()).await.unwrap();
            let (_, headers, _) = received.lock().pop().unwrap();
            assert_eq!(Vec::from_iter(headers.get_all("x-team")), expected, "{entry}");
        }
    }
}

/// Passes each value of the series `x` to a destination with `keys`. Returns the samples that each write would send, or
/// its error.
fn shaped(keys: &str, kind: Option<MetricType>, values: &[Point]) -> Vec<String> {
    let destination = parse(&format!("{{url: 'http://127.0.0.1:1', {keys}}}"))
        .unwrap()
        .remove(0);
    let mut history = History::new(destination.form.needs_history(), &Time::new().env(MemoryFs::new()));
    let metadata = kind.map(|kind| Metadata {
        kind,
        ..Metadata::default()
    });
    let text = |(sample, metadata): &Described| {
        let (name, bound) = (sample.labels.metric_name(), sample.labels.get("le").unwrap_or_default());
        let kind = metadata
            .as_ref()
            .map_or(String::new(), |it| format!(":{}", it.kind.as_str()));
        match &sample.value {
            Point::Float(value) => format!("{name}{bound}{kind}={value}"),
            Point::Histogram(_) => format!("{name}{kind}=native"),
        }
    };
    let write = |(at, value): (i64, &Point)| {
        let samples = [VectorSample {
            labels: Labels::empty().with("__name__", "x"),
            at,
            value: value.clone(),
        }];
        let metadata = metadata.as_ref().filter(|_| !history::is_marker(value));
        match destination.shape(&history.note(&Tenant::default(), &samples, metadata)) {
            (sent, Ok(())) => Vec::from_iter(sent.iter().map(text)).join(" "),
            (sent, Err(error)) => format!("{} sent: {error}", sent.len()),
        }
    };
    (0..).zip(values).map(write).collect()
}

/// A histogram with three observations in its second bucket.
fn custom(bounds: &[f64]) -> Point {
    Point::Histogram(Arc::new(Histogram {
        schema: CUSTOM_BUCKETS_SCHEMA,
        count: 3.0,
        sum: 7.0,
        positive_spans: vec![Span { offset: 1, length: 1 }],
        positive_buckets: vec![3.0],
        custom_values: bounds.to_vec(),
        ..Histogram::default()
    }))
}

#[test]
fn custom_buckets_are_sent_as_classic_series_that_end_with_them() {
    let values = [
        custom(&[1.0, 2.5]),
        custom(&[1.0, 1e6]),
        Point::Float(STALE_NAN),
        Point::Float(4.0),
    ];
    assert_eq!(
        shaped(
            "convert_nhcb_to_classic: true, send_native_histograms: false",
            None,
            &values
        ),
        [
            "x_bucket1.0=0 x_bucket2.5=3 x_bucket+Inf=3 x_count=3 x_sum=7",
            "x_bucket1.0=0 x_bucket1e+06=3 x_bucket+Inf=3 x_count=3 x_sum=7 x_bucket2.5=NaN",
            "x_bucket1.0=NaN x_bucket1e+06=NaN x_bucket+Inf=NaN x_count=NaN x_sum=NaN",
            "x=4",
        ]
    );
    let keys = "mode: none, queue_config: {shard_by_labels: [job]}";
    assert_eq!(shaped(keys, None, &values), ["x=native", "x=native", "x=NaN", "x=4"]);
}

#[test]
fn stale_marker_has_the_metadata_of_its_series() {
    let (kind, values) = (Some(MetricType::Counter), [1.0, STALE_NAN].map(Point::Float));
    assert_eq!(shaped(V2, kind, &values), ["x:counter=1", "x:counter=NaN"]);
    assert_eq!(shaped("", kind, &values), ["x=1", "x=NaN"]);
    let (keys, values) = (
        format!("{V2}, mode: stateless"),
        [custom(&[1.0]), Point::Float(STALE_NAN)],
    );
    assert_eq!(shaped(&keys, None, &values), ["x:histogram=native", "x:histogram=NaN"]);
}

#[test]
fn stateless_modes_give_each_series_a_type_and_refuse_only_what_they_forbid() {
    use MetricType::*;
    for (mode, kind, value, expected) in [
        ("stateless", None, Point::Float(1.0), "x:gauge=1"),
        ("stateless", None, custom(&[1.0]), "x:histogram=native"),
        ("stateless", Some(Counter), Point::Float(1.0), "x:counter=1"),
        (
            "stateless",
            Some(Histogram),
            Point::Float(1.0),
            "0 sent: the histogram x",
        ),
        ("none", Some(Histogram), Point::Float(1.0), "x:histogram=1"),
        (
            "stateless-st",
            Some(Counter),
            Point::Float(1.0),
            "0 sent: the counter x",
        ),
        ("stateless-st", Some(Summary), Point::Float(1.0), "x:summary=1"),
        (
            "stateless-st",
            Some(GaugeHistogram),
            custom(&[1.0]),
            "x:gaugehistogram=native",
        ),
    ] {
        let sent = shaped(&format!("{V2}, mode: {mode}"), kind, &[value]).concat();
        assert!(sent.starts_with(expected), "{mode}, {kind:?}: {sent}");
    }
}

#[tokio::test]
async fn requests_name_their_mode_and_carry_a_google_token() {
    let (url, received) = receiver().await;
    let tokens = serve(Router::new().fallback(async || r#"{"access_token": "fetched"}"#)).await;
    let (fs, account) = (
        MemoryFs::new(),
        serde_json::json!({
            "type": "authorized_user", "token_uri": format!("http://{tokens}"),
            "client_id": "a", "client_secret": "b", "refresh_token": "c",
        }),
    );
    fs.create_dir(Path::new("/keys")).unwrap();
    storage::file::replace(&fs, Path::new("/keys/google"), account.to_string().as_bytes()).unwrap();
    let entries = format!(
        "remote_write: [{{url: '{url}', {V2}, mode: stateless, google_iam: {{credentials_file: /keys/google}}}}]"
    );
    let parse = |text: &str| Destination::parse(text, Labels::empty(), &Time::new().env(fs.clone()));
    let tenant = &Tenant::default();
    _ = parse(&entries).unwrap().send(Vec::new(), true, tenant, tenant).await;
    let headers = received.lock()[0].1.clone();
    assert_eq!(headers["authorization"], "Bearer fetched");
    assert!(
        headers["content-type"]
            .to_str()
            .unwrap()
            .ends_with("v2.Request;mode=stateless")
    );
    let error = parse(&entries.replace("mode:", "bearer_token: a, mode:"))
        .err()
        .unwrap();
    assert!(format!("{error:#}").contains("google_iam without"), "{error:#}");
}
