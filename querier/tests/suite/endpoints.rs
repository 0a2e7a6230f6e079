//! Tests endpoints as sources: the StoreAPI client against the server, over real connections on loopback.

use crate::common::{
    Memory, NOW, Tenants,
    api::{Api, Status},
    collect, env,
};
use futures::future::BoxFuture;
use model::{
    error::Warning,
    label::Labels,
    matcher::{MatchOp, Matcher},
    metadata::MetricType,
    sample::SampleBuffer,
    select::{Chunk, LabelList, Listed, Samples, Select, SelectError, SelectRequest, SelectTenants, Series, SeriesSet},
    tenant::Tenant,
    time::TimeRange,
};
use proto::{
    grpc::security::Security,
    thanos::{Description, StoreService},
};
use querier::{
    Endpoint, EndpointSet, EndpointSettings, FailureTolerance, Fanout, Policy, Querier, QuerierParts, QuerierSettings,
    Source, cluster::Cluster, endpoint::selectors_of, http::routes,
};
use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use storage::chunk::{ChunkSamples, encode_samples};
use tokio::{net::TcpListener, sync::watch, task::JoinHandle};
use tokio_util::sync::{CancellationToken, DropGuard};

/// A server on loopback that stops when dropped.
struct Server {
    address: SocketAddr,
    stop: DropGuard,
    task: JoinHandle<()>,
    _ready: watch::Sender<bool>,
}

fn description(range: TimeRange, sets: &[&[(&str, &str)]]) -> Description {
    Description {
        component: "store",
        label_sets: sets
            .iter()
            .map(|set| Labels::new(set.iter().copied()).unwrap())
            .collect(),
        range,
    }
}

async fn serve_as(select: Arc<dyn SelectTenants>, description: Description) -> Server {
    serve_at("127.0.0.1:0", select, description).await
}

async fn serve_at(bind_address: &str, select: Arc<dyn SelectTenants>, description: Description) -> Server {
    let service = StoreService::new(select, move || Some(description.clone()), selectors_of);
    serve_routes(bind_address, proto::thanos::routes(service)).await
}

#[expect(clippy::disallowed_methods, reason = "a test's server")]
async fn serve_routes(bind_address: &str, routes: axum::Router) -> Server {
    let listener = TcpListener::bind(bind_address).await.unwrap();
    let address = listener.local_addr().unwrap();
    let (ready, follow) = watch::channel(true);
    let stop = CancellationToken::new();
    let stopped = stop.clone();
    let task = tokio::spawn(async move {
        let security = Security::default();
        let served = proto::grpc::serve(
            listener,
            follow,
            routes.into(),
            &security,
            stopped.clone().cancelled_owned(),
        );
        // Drop the connections abruptly, as a crash would.
        tokio::select! { _ = served => {}, () = async { stopped.cancelled().await; tokio::time::sleep(Duration::from_millis(50)).await } => {} }
    });
    Server {
        address,
        stop: stop.drop_guard(),
        task,
        _ready: ready,
    }
}

async fn serve(select: Arc<dyn SelectTenants>) -> Server {
    serve_as(select, description(TimeRange::ALL, &[])).await
}

impl Server {
    /// Returns once the server no longer listens.
    async fn stop(self) {
        drop(self.stop);
        self.task.await.unwrap();
    }

    fn endpoint(&self) -> Endpoint {
        self.endpoint_with(EndpointSettings::default())
    }

    fn endpoint_with(&self, settings: EndpointSettings) -> Endpoint {
        Endpoint::new(&self.address.to_string(), settings, &env()).unwrap()
    }
}

/// Wraps a source so that its samples are encoded as chunks, like those of real sources.
struct Chunked(Memory);

struct ChunkedSet(Box<dyn SeriesSet>);

impl SeriesSet for ChunkedSet {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async move {
            let batch = self.0.next().await?;
            Some(batch.map(|batch| batch.into_iter().map(chunked).collect()))
        })
    }

    fn warnings(&self) -> Vec<Warning> {
        self.0.warnings()
    }
}

fn chunked(series: Series) -> Series {
    let mut buffer = SampleBuffer::default();
    series.samples.read(TimeRange::ALL, &mut buffer).unwrap();
    let samples = ChunkSamples::new(encode_samples(&buffer), "test".into());
    Series {
        labels: series.labels,
        samples: Box::new(samples),
    }
}

impl Select for Chunked {
    fn select(&self, request: SelectRequest) -> BoxFuture<'_, Result<Box<dyn SeriesSet>, SelectError>> {
        Box::pin(async move { Ok(Box::new(ChunkedSet(self.0.select(request).await?)) as Box<dyn SeriesSet>) })
    }

    fn label_names(&self, m: Vec<Matcher>, r: TimeRange, l: usize) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        self.0.label_names(m, r, l)
    }

    fn label_values(
        &self,
        n: String,
        m: Vec<Matcher>,
        r: TimeRange,
        l: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        self.0.label_values(n, m, r, l)
    }
}

struct One(Arc<dyn Select>, Tenant);

impl SelectTenants for One {
    fn tenant(&self, tenant: &Tenant) -> Arc<dyn Select> {
        if *tenant == self.1 {
            self.0.clone()
        } else {
            Arc::new(Memory::new())
        }
    }

    fn tenants(&self) -> Vec<Tenant> {
        vec![self.1.clone()]
    }
}

fn one(memory: Memory) -> Arc<dyn SelectTenants> {
    Arc::new(One(Arc::new(Chunked(memory)), Tenant::default()))
}

/// Returns two hours of many series, one of them with more chunks than fit in a frame.
fn plenty() -> Memory {
    let times: Vec<i64> = (0..480).map(|i| NOW - 7_200_000 + i * 15_000).collect();
    let mut memory = Memory::new();
    for series in 0..300 {
        let samples: Vec<(i64, f64)> = times.iter().map(|&at| (at, (at * series % 1000) as f64)).collect();
        memory = memory.floats(&[("__name__", "m"), ("i", &format!("{series:03}"))], &samples);
    }
    let noise = |i: i64| f64::from_bits(0x3ff0_0000_0000_0000 | (i as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 12);
    let long: Vec<(i64, f64)> = (0..400_000).map(|i| (NOW - 400_000 + i, noise(i))).collect();
    memory.batch = 37;
    memory.floats(&[("__name__", "m"), ("i", "long")], &long)
}

fn all() -> SelectRequest {
    SelectRequest::new(vec![Matcher::not_equal("no_such_label", "x")], TimeRange::ALL)
}

async fn read_all(select: &dyn Select, request: SelectRequest) -> Result<Vec<(Labels, SampleBuffer)>, SelectError> {
    let mut set = select.select(request).await?;
    collect(&mut *set).await
}

#[tokio::test]
async fn remote_source_returns_the_same_data_as_a_local_one() {
    let local_source = Chunked(plenty());
    let server = serve(one(plenty())).await;
    let remote = server.endpoint().tenant(&Tenant::default());
    assert_eq!(
        read_all(&*remote, all()).await.unwrap(),
        read_all(&local_source, all()).await.unwrap()
    );

    // With a narrower range, samples outside it may be returned, and those inside must be.
    let range = TimeRange::new(NOW - 3_600_000, NOW - 3_000_000);
    let narrow = SelectRequest::new(vec![Matcher::new(MatchOp::Regex, "i", "0.*").unwrap()], range);
    let (remote_series, local_series) = (
        read_all(&*remote, narrow.clone()).await.unwrap(),
        read_all(&local_source, narrow).await.unwrap(),
    );
    assert_eq!(remote_series.len(), 100);
    for ((labels, mut got), (expected_labels, expected)) in remote_series.into_iter().zip(local_series) {
        assert_eq!(labels, expected_labels);
        let mut cut = SampleBuffer::default();
        for (at, value) in got.timestamps.drain(..).zip(got.values.drain(..)) {
            if range.contains(at) {
                cut.push_float(at, value);
            }
        }
        let inside: Vec<i64> = expected
            .timestamps
            .into_iter()
            .filter(|at| range.contains(*at))
            .collect();
        assert_eq!(cut.timestamps, inside);
    }

    let limited = SelectRequest { limit: 7, ..all() };
    assert_eq!(read_all(&*remote, limited).await.unwrap().len(), 7);
    let bare = SelectRequest {
        labels_only: true,
        ..all()
    };
    let bare = read_all(&*remote, bare).await.unwrap();
    assert_eq!(bare.len(), 301);
    assert!(bare.iter().all(|(_, samples)| samples.is_empty()));

    let names = remote.label_names(vec![], TimeRange::ALL, 0).await.unwrap();
    assert_eq!(names.items, ["__name__", "i"]);
    let values = remote.label_values("i".into(), vec![Matcher::equal("i", "long")], TimeRange::ALL, 0);
    assert_eq!(values.await.unwrap().items, ["long"]);
}

#[tokio::test]
async fn exemplars_and_metadata_are_served_over_grpc() {
    let memory = Memory::new()
        .about("up", MetricType::Gauge, "Whether it is up")
        .exemplar(&[("__name__", "x"), ("http.code", "5")], &[("trace", "t")], NOW, 2.5);
    let expected = memory.clone();
    let server = serve(memory.shared()).await;
    let remote = server.endpoint().tenant(&Tenant::default());
    let selectors = vec![vec![Matcher::equal("http.code", "5")], vec![Matcher::equal("a", "b")]];
    let found = remote.exemplars(selectors, TimeRange::ALL).await.unwrap();
    assert_eq!(found, expected.exemplars.into());
    let about = async |family: Option<&str>| remote.metadata(family.map(str::to_owned)).await.unwrap();
    assert_eq!(about(None).await, expected.metadata.clone().into());
    assert_eq!(about(Some("up")).await, expected.metadata.into());
    assert_eq!(about(Some("down")).await, Listed::default());
}

#[tokio::test]
async fn rules_and_targets_fail_after_another_program_takes_over_a_narthex_address() {
    use proto::thanos::inventory::{RulesAndTargets as _, TargetState};
    let replaced = Arc::new(AtomicUsize::new(0));
    let is_replaced = replaced.clone();
    // Once `replaced` is set, the server responds like a Thanos component with nothing to list: successfully, and
    // without Narthex's header.
    let replace = move |request: axum::extract::Request, next: axum::middleware::Next| {
        let is_replaced = is_replaced.load(Ordering::Relaxed) > 0;
        async move {
            if !is_replaced {
                return next.run(request).await;
            }
            let response = http::Response::builder().header("content-type", "application/grpc");
            response
                .header("grpc-status", "0")
                .body(axum::body::Body::empty())
                .unwrap()
        }
    };
    let service = StoreService::new(
        one(Memory::new()),
        || Some(description(TimeRange::ALL, &[])),
        selectors_of,
    );
    let routes = proto::thanos::routes(service).layer(axum::middleware::from_fn(replace));
    let server = serve_routes("127.0.0.1:0", routes).await;
    let (endpoint, tenant) = (server.endpoint(), Tenant::new("a").unwrap());
    endpoint.probe().await.unwrap();
    assert!(endpoint.rules(&tenant).await.is_ok());
    replaced.store(1, Ordering::Relaxed);
    let targets = endpoint.targets(&tenant, TargetState::Active).await;
    for error in [endpoint.rules(&tenant).await.err(), targets.err()] {
        let error = error.unwrap().to_string();
        assert!(error.contains("another program has taken this address"), "{error}");
    }
}

#[tokio::test]
async fn series_requests_fail_until_the_next_probe_after_narthex_replaces_thanos_at_an_address() {
    let calls = Arc::new(AtomicUsize::new(0));
    // The first call gets the Info response of a Thanos receiver.
    let describe = move |request: axum::extract::Request, next: axum::middleware::Next| {
        let is_first = calls.fetch_add(1, Ordering::Relaxed) == 0;
        async move {
            if !is_first {
                return next.run(request).await;
            }
            let status = http::HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
            let body = axum::body::Body::from(&b"\0\0\0\0\x09\x12\x07receive"[..]);
            let body = http_body_util::BodyExt::with_trailers(body, std::future::ready(Some(Ok(status))));
            let response = http::Response::builder().header("content-type", "application/grpc");
            response.body(axum::body::Body::new(body)).unwrap()
        }
    };
    let service = StoreService::new(
        one(Memory::new()),
        || Some(description(TimeRange::ALL, &[])),
        selectors_of,
    );
    let routes = proto::thanos::routes(service).layer(axum::middleware::from_fn(describe));
    let server = serve_routes("127.0.0.1:0", routes).await;
    let client = proto::thanos::StoreClient::new(&server.address.to_string(), None).unwrap();
    let (tenant, request) = (
        Tenant::default(),
        SelectRequest::new(vec![Matcher::equal("__name__", "up")], TimeRange::ALL),
    );
    assert_eq!(client.info().await.unwrap().component, "receive");
    let error = client.series(&tenant, &request, &[]).await.err().unwrap();
    assert!(error.to_string().contains("another program"), "{error}");
    client.info().await.unwrap();
    assert!(client.series(&tenant, &request, &[]).await.is_ok());
}

#[tokio::test]
async fn label_lookup_with_block_matchers_is_refused_once_narthex_has_replaced_thanos() {
    let server = serve(one(Memory::new())).await;
    let client = proto::thanos::StoreClient::new(&server.address.to_string(), None).unwrap();
    let query = model::select::LabelQuery::new(None, Vec::new(), TimeRange::ALL, 0);
    let (tenant, blocks) = (Tenant::default(), Matcher::equal("tenant_id", ""));
    let error = client.labels_of_blocks(&tenant, &query, &blocks).await.unwrap_err();
    assert!(error.to_string().contains("another program"), "{error}");
}

#[tokio::test]
async fn first_read_from_a_thanos_querier_does_not_mistake_a_series_label_for_the_tenant() {
    let field = |number: u8, bytes: &[u8]| [&[number * 8 + 2, bytes.len() as u8], bytes].concat();
    let label = |name: &str, value: &str| field(1, &[field(1, name.as_bytes()), field(2, value.as_bytes())].concat());
    let receiver = [label("replica", "0"), label("tenant_id", "b")].concat();
    // The `Info` response of a Thanos querier. Its store section is empty, so its time range is just the timestamp 0.
    let info = [
        field(1, &receiver),
        field(1, &label("site", "eu")),
        field(2, b"query"),
        field(3, &[]),
    ]
    .concat();
    let frame = [&[0, 0, 0, 0, info.len() as u8], &info[..]].concat();
    let describe = move |request: axum::extract::Request, next: axum::middleware::Next| {
        let frame = frame.clone();
        async move {
            let is_info = request.uri().path().ends_with("/Info");
            let response = next.run(request).await;
            response.map(|body| match is_info {
                true => axum::body::Body::new(http_body_util::BodyExt::map_frame(body, move |old| {
                    old.map_data(|_| bytes::Bytes::from(frame.clone()))
                })),
                false => body,
            })
        }
    };
    let stored = Memory::new()
        .floats(
            &[("__name__", "own"), ("replica", "0"), ("tenant_id", "b")],
            &[(0, 1.0)],
        )
        .floats(
            &[("__name__", "total"), ("site", "eu"), ("tenant_id", "b")],
            &[(0, 1.0)],
        );
    let tenant = Tenant::new("b").unwrap();
    let stored = Arc::new(One(Arc::new(Chunked(stored)), tenant.clone()));
    let service = StoreService::new(stored, || Some(description(TimeRange::ALL, &[])), selectors_of);
    let routes = proto::thanos::routes(service).layer(axum::middleware::from_fn(describe));
    let server = serve_routes("127.0.0.1:0", routes).await;
    let fanout = Arc::new(Fanout::new(vec![]));
    let set = EndpointSet::new(env(), EndpointSettings::default(), "endpoints", false, fanout.clone());
    set.update(&BTreeSet::from([server.address.to_string()]));
    for _ in 0..2 {
        let request = SelectRequest::new(vec![Matcher::not_equal("__name__", "")], TimeRange::ALL);
        let found = read_all(&*fanout.tenant(&tenant), request).await.unwrap();
        assert_eq!(
            Vec::from_iter(found.iter().map(|(labels, _)| labels.metric_name())),
            ["own"]
        );
    }
}

#[tokio::test]
async fn tenant_sees_only_its_own_data() {
    let (a, b) = (Tenant::new("a").unwrap(), Tenant::new("b").unwrap());
    let sources = Tenants::default().with(a.clone(), Memory::new().floats(&[("of", "a")], &[(NOW, 1.0)]));
    let sources = sources.with(b.clone(), Memory::new().floats(&[("of", "b")], &[(NOW, 1.0)]));
    let server = serve(Arc::new(sources)).await;
    let endpoint = server.endpoint();
    for (tenant, expected) in [(a, vec!["a"]), (b, vec!["b"]), (Tenant::default(), vec![])] {
        let select = endpoint.tenant(&tenant);
        let values = select.label_values("of".into(), vec![], TimeRange::ALL, 0);
        assert_eq!(values.await.unwrap().items, expected, "{tenant}");
    }
}

#[tokio::test]
async fn endpoint_that_cannot_hold_matching_data_is_not_queried() {
    let memory = Memory::new().floats(&[("__name__", "up")], &[(NOW, 1.0)]);
    let calls = memory.calls.clone();
    let announced = description(
        TimeRange::new(NOW - 1000, NOW),
        &[&[("region", "eu")], &[("region", "us")]],
    );
    let server = serve_as(memory.shared(), announced).await;
    let select = server.endpoint().tenant(&Tenant::default());
    let query = |matcher: Matcher, range| read_all(&*select, SelectRequest::new(vec![matcher], range));
    query(Matcher::equal("region", "asia"), TimeRange::ALL).await.unwrap();
    query(Matcher::equal("__name__", "up"), TimeRange::new(0, NOW - 1001))
        .await
        .unwrap();
    assert_eq!(calls.load(Ordering::Relaxed), 0);
    query(Matcher::equal("region", "us"), TimeRange::new(NOW, NOW))
        .await
        .unwrap();
    assert_eq!(calls.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn errors_and_warnings_are_preserved_over_grpc() {
    for error in [SelectError::limit("too much"), SelectError::corrupt("bad chunk")] {
        let server = serve(Memory::failing(error.clone()).shared()).await;
        let select = server.endpoint().tenant(&Tenant::default());
        assert_eq!(read_all(&*select, all()).await.unwrap_err(), error);
    }
    let mut memory = Memory::new().floats(&[("a", "1")], &[(NOW, 1.0)]);
    memory.late_error = Some(SelectError::unavailable("disk gone"));
    let server = serve(memory.shared()).await;
    let select = server.endpoint().tenant(&Tenant::default());
    let error = read_all(&*select, all()).await.unwrap_err();
    assert_eq!(error, SelectError::unavailable("disk gone"));

    let mut memory = Memory::new().floats(&[("a", "1")], &[(NOW, 1.0)]);
    memory.warnings = vec!["a block is missing".into()];
    let server = serve(one(memory)).await;
    let select = server.endpoint().tenant(&Tenant::default());
    let mut set = select.select(all()).await.unwrap();
    assert_eq!(collect(&mut *set).await.unwrap().len(), 1);
    let expected = format!("endpoint {}: a block is missing", server.address);
    assert_eq!(set.warnings(), [&*expected]);

    let mut memory = Memory::new().floats(&[("a", "1")], &[(NOW, 1.0)]);
    memory.broken_code = true;
    let server = serve(memory.shared()).await;
    let select = server.endpoint().tenant(&Tenant::default());
    let error = read_all(&*select, all()).await.unwrap_err();
    assert!(matches!(error, SelectError::Unavailable(_)), "{error}");
}

#[tokio::test]
async fn dead_endpoint_gives_a_warning_or_an_error_by_policy() {
    let held = Memory::new().floats(&[("a", "1")], &[(NOW, 1.0)]);
    let server = serve(one(held.clone())).await;
    let (endpoint, local) = (server.endpoint(), one(held));
    let sources = |replicated| {
        let (local_source, remote) = (Source::sole("near", local.clone()), Arc::new(endpoint.clone()));
        match replicated {
            true => vec![Source::replica("near", local.clone()), Source::replica("far", remote)],
            false => vec![local_source, Source::sole("far", remote)],
        }
    };
    let partial = Fanout::new(vec![]).with_policy(Policy::Partial);
    partial.set_sources(sources(false), 0);
    let strict = Fanout::new(vec![]);
    strict.set_sources(sources(false), 0);
    let replicas = Fanout::new(vec![]);
    replicas.set_sources(sources(true), 1);
    let tenant = Tenant::default();
    for fanout in [&partial, &strict, &replicas] {
        let mut set = fanout.tenant(&tenant).select(all()).await.unwrap();
        assert_eq!(collect(&mut *set).await.unwrap().len(), 1);
        assert_eq!(set.warnings(), [""; 0]);
    }

    server.stop().await;
    for _ in 0..5 {
        let mut set = partial.tenant(&tenant).select(all()).await.unwrap();
        assert_eq!(collect(&mut *set).await.unwrap().len(), 1);
        let warnings = set.warnings();
        assert!(
            warnings.len() == 1 && warnings[0].text.contains("source far failed"),
            "{warnings:?}"
        );
    }
    assert!(strict.tenant(&tenant).select(all()).await.is_err());
    // One of two replicas is down, and one failure is tolerated, so the result is complete.
    let mut set = replicas.tenant(&tenant).select(all()).await.unwrap();
    assert_eq!(collect(&mut *set).await.unwrap().len(), 1);
    assert_eq!(set.warnings(), [""; 0]);
    assert!(endpoint.status().error.is_some());
    assert!(endpoint.probe().await.is_err());
    assert!(endpoint.tenant(&tenant).select(all()).await.is_err());
}

#[tokio::test]
async fn queries_detect_that_an_endpoint_has_recovered() {
    let held = || one(Memory::new().floats(&[("a", "1")], &[(NOW, 1.0)]));
    let server = serve(held()).await;
    let (endpoint, bind_address) = (server.endpoint(), server.address.to_string());
    let select = endpoint.tenant(&Tenant::default());
    assert_eq!(read_all(&*select, all()).await.unwrap().len(), 1);
    server.stop().await;
    assert!(endpoint.probe().await.is_err());
    let _server = serve_at(&bind_address, held(), description(TimeRange::ALL, &[])).await;
    // No probe runs from here on, so the queries must notice the recovery.
    let mut refused = 0;
    while read_all(&*select, all()).await.is_err() {
        refused += 1;
        assert!(refused < 100, "it is not found");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn query_finds_that_a_member_is_back_when_the_next_one_has_stopped() {
    let held = || one(Memory::new().floats(&[("__name__", "m")], &[(NOW, 1.0)]));
    let [first, second, third] = [serve(held()).await, serve(held()).await, serve(held()).await];
    let addresses = [&first, &second, &third].map(|server| server.address.to_string());
    let (env, fanout) = (env(), Arc::new(Fanout::new(vec![])));
    fanout.set_failure_tolerance(FailureTolerance { now: 1, thin: None });
    let members = EndpointSet::new(env.clone(), EndpointSettings::default(), "ring", true, fanout.clone());
    let members = Arc::new(members);
    members.update(&BTreeSet::from(addresses.clone()));
    let (settings, status) = (QuerierSettings::default(), Arc::new(Status::default()));
    let parts = QuerierParts {
        cluster: Some(Cluster::new(env.clone(), "local".to_owned(), vec![members.clone()])),
        ..QuerierParts::default()
    };
    let querier = Querier::with_parts(env, settings, fanout, status, parts, &mut Default::default());
    let api = Api {
        router: routes(querier),
    };
    let query = format!("/api/v1/query?query=m&time={}", NOW / 1000);

    tokio::join!(first.stop(), second.stop());
    members.probe_all().await;
    assert_eq!(api.get(&query).await.status, 503);
    let _first = serve_at(&addresses[0], held(), description(TimeRange::ALL, &[])).await;
    let reply = api.get(&query).await.json();
    assert_eq!(reply["data"]["result"][0]["value"][1], "1", "{reply}");
}

#[tokio::test]
async fn failing_queries_do_not_open_the_circuit_breaker() {
    for error in [
        SelectError::unavailable("no such block"),
        SelectError::corrupt("bad chunk"),
    ] {
        let broken = Tenant::new("broken").unwrap();
        let server = serve(Arc::new(One(Arc::new(Memory::failing(error.clone())), broken.clone()))).await;
        let endpoint = server.endpoint();
        let healthy = endpoint.tenant(&Tenant::default());
        for _ in 0..5 {
            assert_eq!(read_all(&*endpoint.tenant(&broken), all()).await.unwrap_err(), error);
            let invalid = healthy.label_values(String::new(), Vec::new(), TimeRange::ALL, 0).await;
            assert_eq!(invalid.unwrap_err().to_string(), "label name is empty");
        }
        assert_eq!(endpoint.status().error, None);
        assert!(read_all(&*healthy, all()).await.is_ok());
    }
}

#[tokio::test]
async fn slow_endpoint_times_out() {
    let mut memory = Memory::new();
    memory.delay = Duration::from_secs(60);
    let server = serve(memory.shared()).await;
    let settings = EndpointSettings {
        timeout: Duration::from_millis(300),
        ..EndpointSettings::default()
    };
    let select = server.endpoint_with(settings).tenant(&Tenant::default());
    let error = read_all(&*select, all()).await.unwrap_err();
    assert_eq!(error, SelectError::unavailable("no response within 0.3 s"));
}

/// An endless series stream that counts the series taken from it.
struct Endless(Arc<AtomicUsize>);

impl SeriesSet for Endless {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        let number = self.0.fetch_add(1, Ordering::Relaxed);
        let labels = Labels::new([("i", format!("{number:09}"))]).unwrap();
        let chunk = Chunk {
            min_time: NOW,
            max_time: NOW,
            encoding: 1,
            data: vec![7; 64 << 10].into(),
        };
        let samples: Box<dyn Samples> = Box::new(ChunkSamples::new(vec![chunk], "test".into()));
        Box::pin(async move { Some(Ok(vec![Series { labels, samples }])) })
    }

    fn warnings(&self) -> Vec<Warning> {
        Vec::new()
    }
}

impl Select for Endless {
    fn select(&self, _: SelectRequest) -> BoxFuture<'_, Result<Box<dyn SeriesSet>, SelectError>> {
        let set: Box<dyn SeriesSet> = Box::new(Endless(self.0.clone()));
        Box::pin(async { Ok(set) })
    }

    fn label_names(&self, _: Vec<Matcher>, _: TimeRange, _: usize) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        Box::pin(async { Ok(LabelList::default()) })
    }

    fn label_values(
        &self,
        _: String,
        _: Vec<Matcher>,
        _: TimeRange,
        _: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        Box::pin(async { Ok(LabelList::default()) })
    }
}

#[tokio::test]
async fn server_stops_reading_series_when_the_client_pauses_or_disconnects() {
    let taken = Arc::new(AtomicUsize::new(0));
    let server = serve(Arc::new(One(Arc::new(Endless(taken.clone())), Tenant::default()))).await;
    let select = server.endpoint().tenant(&Tenant::default());
    let mut set = select.select(all()).await.unwrap();
    assert!(set.next().await.unwrap().is_ok());
    tokio::time::sleep(Duration::from_millis(500)).await;
    // Flow control windows hold 9 MiB, and frames and buffers a few more.
    let paused = taken.load(Ordering::Relaxed);
    assert!(
        paused < 400,
        "{paused} series of 64 KiB were taken for a reader that does not read"
    );
    drop(set);
    // Only this test and the source still hold the counter once the server has dropped its series set.
    let released = async {
        while Arc::strong_count(&taken) > 2 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let waited = tokio::time::timeout(Duration::from_secs(90), released).await;
    waited.expect("still reading for nobody");
}

#[tokio::test]
async fn querier_behind_another_querier_serves_its_current_endpoints_after_they_change() {
    let (first, second) = (
        serve(one(Memory::new().floats(&[("a", "1")], &[(NOW, 1.0)]))).await,
        serve(one(Memory::new().floats(&[("a", "1")], &[(NOW + 1, 2.0)]))).await,
    );
    let fanout = Arc::new(Fanout::new(vec![]).with_policy(Policy::Partial));
    let set = EndpointSet::new(env(), EndpointSettings::default(), "endpoints", false, fanout.clone());
    let addresses = |servers: &[&Server]| {
        servers
            .iter()
            .map(|server| server.address.to_string())
            .collect::<BTreeSet<_>>()
    };
    set.update(&addresses(&[&first, &second]));
    set.probe_all().await;
    let lower = serve(fanout.clone()).await;
    let upper = lower.endpoint().tenant(&Tenant::default());
    let found = read_all(&*upper, all()).await.unwrap();
    assert_eq!(found[0].1.timestamps, [NOW, NOW + 1]);
    assert_eq!(set.statuses().len(), 2);
    set.update(&addresses(&[&second]));
    let found = read_all(&*upper, all()).await.unwrap();
    assert_eq!(found[0].1.timestamps, [NOW + 1]);
    second.stop().await;
    set.probe_all().await;
    assert!(set.statuses()[0].error.is_some());
}

/// Returns the response to a strict query once the first endpoint is down. An endpoint is its component, its label
/// sets, and the start of its data.
async fn without_first(endpoints: &[(&'static str, &str, i64)], query: &str, parameters: &str) -> serde_json::Value {
    let mut servers = Vec::new();
    for &(component, labels, oldest) in endpoints {
        let sets = labels.split(';');
        let sets =
            Vec::from_iter(sets.map(|set| Vec::from_iter(set.split(',').filter_map(|pair| pair.split_once('=')))));
        let own = Description {
            component,
            ..description(
                TimeRange::new(oldest, i64::MAX),
                &Vec::from_iter(sets.iter().map(Vec::as_slice)),
            )
        };
        servers.push(serve_as(Memory::new().shared(), own).await);
    }
    let fanout = Arc::new(Fanout::new(Vec::new()).with_policy(Policy::Partial));
    let set = EndpointSet::new(env(), EndpointSettings::default(), "endpoints", false, fanout.clone());
    set.update(&servers.iter().map(|server| server.address.to_string()).collect());
    set.probe_all().await;
    servers.remove(0).stop().await;
    set.probe_all().await;
    let settings = QuerierSettings {
        replica_labels: vec!["ha".to_owned(), "receive_replica".to_owned()],
        ..QuerierSettings::default()
    };
    let query = crate::common::api::encoded(query);
    let path = format!("/api/v1/query?time=7200&partial_response=false&query={query}&{parameters}");
    Api::with(fanout, settings).get(&path).await.json()
}

async fn survives(endpoints: &[(&'static str, &str, i64)], query: &str, parameters: &str) -> bool {
    let body = without_first(endpoints, query, parameters).await;
    let has_failed = body["errorType"] == "unavailable";
    assert!(
        has_failed || (body["status"] == "success" && body["warnings"].is_null()),
        "{body}"
    );
    !has_failed
}

#[tokio::test]
async fn sidecar_of_an_ha_pair_covers_for_the_other_while_it_has_the_selected_data() {
    let (a, b) = (("sidecar", "site=eu,ha=a", 0), ("sidecar", "site=eu,ha=b", 20_000));
    assert!(survives(&[a, b], "count_over_time(up[1d])", "").await);
    assert!(!survives(&[a, b], "up", "dedup=false").await);
    assert!(!survives(&[a, b], "up", "replicaLabels[]=other").await);
    assert!(!survives(&[a, b], "up{ha='a'}", "").await);
    assert!(!survives(&[a, a], "up", "").await);
    assert!(!survives(&[a, ("sidecar", "site=us,ha=b", 0)], "up", "").await);
    let young = ("sidecar", "site=eu,ha=b", 3_600_000);
    assert!(survives(&[a, young], "up", "").await);
    assert!(!survives(&[a, young], "count_over_time(up[1d])", "").await);
    assert!(survives(&[young, a], "count_over_time(up[1d])", "").await);
    let empty = ("sidecar", "site=eu,ha=b", -62_167_219_200_000);
    assert!(!survives(&[a, empty], "up", "").await);
    assert!(survives(&[empty, a], "up", "").await);
    assert!(!survives(&[empty, ("sidecar", "site=us", 0)], "up", "").await);
    assert!(survives(&[young, ("sidecar", "site=us", 0)], "up offset 90m", "").await);
    let shard = ("sidecar", "ha=prometheus-k8s-shard-1-0", 0);
    assert!(survives(&[shard, ("sidecar", "ha=prometheus-k8s-shard-1-1", 0)], "up", "").await);
    assert!(!survives(&[shard, ("sidecar", "ha=prometheus-k8s-0", 0)], "up", "").await);
}

#[tokio::test]
async fn only_sidecars_and_queriers_cover_for_each_other_by_labels() {
    for kind in ["receive", "rule", "store", "debug", "query"] {
        let pair = [
            (kind, "site=eu,receive_replica=1", 0),
            (kind, "site=eu,receive_replica=2", 0),
        ];
        assert!(!survives(&pair, "up", "").await, "{kind}");
        assert!(
            !survives(&[("sidecar", pair[0].1, 0), pair[1]], "up", "").await,
            "{kind}"
        );
    }
    assert!(!survives(&[("receive", "site=eu", 0); 2], "up", "").await);
    assert!(survives(&[("query", "site=eu,ha=a", 0); 2], "up", "dedup=false").await);
    let site = ("query", "site=eu", 3_600_000);
    assert!(!survives(&[site, ("query", "site=eu;site=us", site.2)], "up", "").await);
    assert!(!survives(&[site, ("query", "site=eu", 0)], "up", "").await);
    for anonymous in ["", "tenant_id=default-tenant,receive_replica=0"] {
        assert!(!survives(&[("query", anonymous, 0); 2], "up", "").await, "{anonymous}");
    }
}

#[tokio::test]
async fn failed_endpoint_does_not_matter_if_its_labels_exclude_the_query() {
    for kind in ["sidecar", "receive", "query"] {
        let sites = [(kind, "site=eu", 0), (kind, "site=us", 0)];
        assert!(survives(&sites, "up{site='us'}", "").await, "{kind}");
        assert!(!survives(&sites, "up{site=~'us|eu'}", "").await, "{kind}");
        assert!(!survives(&sites, "up{site='us'} or up", "").await, "{kind}");
        assert!(
            !survives(&[(kind, "", 0), sites[1]], "up{site='us'}", "").await,
            "{kind}"
        );
    }
}

#[tokio::test]
async fn result_says_so_only_if_an_ha_replica_has_stood_in() {
    let pair = [("sidecar", "site=eu,ha=a", 0), ("sidecar", "site=eu,ha=b", 0)];
    let infos = without_first(&pair, "absent(up)", "").await["infos"].clone();
    assert!(infos[0].as_str().is_some_and(crate::common::is_caveat), "{infos}");
    assert!(without_first(&pair, "up{ha='b'}", "").await["infos"].is_null());
    assert!(without_first(&[("query", "site=eu", 0); 2], "up", "").await["infos"].is_null());
}
