//! The query frontend, inside a querier and as a proxy: its responses equal those of one evaluation, to the byte.

use crate::common::{
    Memory, NOW,
    api::{Api, Reply, Status, encoded},
    env,
};
use axum::{Router, body::Body, response::IntoResponse as _};
use futures::future::join_all;
use http::{Method, StatusCode};
use model::{
    env::{Env, testing::TestClock},
    select::{Select, SelectTenants},
    tenant::Tenant,
};
use prometheus_client::{encoding::text::encode, registry::Registry};
use promql::{
    engine::{Cancel, Engine, EngineOptions, Query, QueryError, QueryResult, Times},
    script::{self, LoadedSeries, Target},
};
use querier::{
    Querier, QuerierParts, QuerierSettings,
    cluster::{Cluster, topics::DataVersions},
    frontend::{Frontend, FrontendSettings},
    http::proxy::{self, Downstream},
    limits::Purpose,
    usage::RULE_HEADER,
};
use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};
use tower::ServiceExt as _;
use tracing_mutex::parkinglot::RwLock;

const NO_STORE: &[(&str, &str)] = &[("cache-control", "max-age=0, No-Store")];

/// Data that a test can replace, and its version.
struct Data(RwLock<Arc<dyn Select>>, AtomicU64);

impl Data {
    fn new(select: impl Select + 'static) -> Arc<Self> {
        Arc::new(Self(RwLock::new(Arc::new(select)), 0.into()))
    }

    fn replace(&self, select: Arc<dyn Select>) {
        *self.0.write() = select;
        self.1.fetch_add(1, SeqCst);
    }
}

impl SelectTenants for Data {
    fn tenant(&self, tenant: &Tenant) -> Arc<dyn Select> {
        match tenant.as_str() {
            "empty" => Arc::new(Memory::new()),
            _ => self.0.read().clone(),
        }
    }

    fn tenants(&self) -> Vec<Tenant> {
        Vec::new()
    }
}

struct Front {
    api: Api,
    registry: Registry,
}

fn frontend(env: &Env, split_seconds: u64, registry: &mut Registry) -> Frontend {
    let settings = FrontendSettings {
        split_interval: Duration::from_secs(split_seconds),
        foreign_ttl: Duration::from_secs(300),
        ..Default::default()
    };
    Frontend::new(env.clone(), settings, registry)
}

impl Front {
    fn embedded(data: &Arc<Data>, settings: QuerierSettings, split_seconds: u64) -> Self {
        let (mut registry, status) = (Registry::default(), Arc::new(Status::default()));
        let (cluster, shared) = (Cluster::new(env(), "here".into(), Vec::new()), data.clone());
        cluster.serve(move |request: DataVersions| ready(Ok(Some(vec![shared.1.load(SeqCst); request.ranges.len()]))));
        let parts = QuerierParts {
            cluster: Some(cluster),
            frontend: Some(frontend(&env(), split_seconds, &mut registry)),
            ..QuerierParts::default()
        };
        let querier = Querier::with_parts(env(), settings, data.clone(), status, parts, &mut registry);
        let router = querier::http::routes(querier);
        Self {
            api: Api { router },
            registry,
        }
    }

    fn proxy(downstream: Router, env: Env, split_seconds: u64) -> Self {
        let mut registry = Registry::default();
        let downstream = Downstream {
            url: "http://downstream".into(),
            transport: Arc::new(move |request| {
                let response = downstream.clone().oneshot(request.map(Body::from));
                Box::pin(async { Ok(response.await.unwrap()) })
            }),
            retries: 2,
            forward_headers: Vec::new(),
        };
        let frontend = frontend(&env, split_seconds, &mut registry);
        let router = proxy::routes(env, QuerierSettings::default(), frontend, downstream, &mut registry);
        Self {
            api: Api { router },
            registry,
        }
    }

    /// Returns two setups over `data`: a querier with a built-in frontend, and a proxy frontend in front of another
    /// querier.
    fn both(data: &Arc<Data>, settings: QuerierSettings, split_seconds: u64) -> [Self; 2] {
        let behind = Self::embedded(data, settings.clone(), split_seconds).api.router;
        [
            Self::embedded(data, settings, split_seconds),
            Self::proxy(behind, env(), split_seconds),
        ]
    }

    fn counter(&self, name: &str) -> u64 {
        let (mut text, prefix) = (String::new(), format!("narthex_frontend_{name}_total "));
        encode(&mut text, &self.registry).unwrap();
        text.lines()
            .find_map(|line| line.strip_prefix(&prefix))
            .unwrap()
            .parse()
            .unwrap()
    }

    async fn get(&self, uri: &str, headers: &[(&str, &str)]) -> Reply {
        self.api.call(Method::GET, uri, headers, "").await
    }

    /// The response through the frontend, after checking it against the one that bypasses it.
    async fn checked(&self, uri: &str) -> Reply {
        let (reply, expected) = (self.get(uri, &[]).await, self.get(uri, NO_STORE).await);
        assert_eq!(reply.status, expected.status, "{uri}: {}", reply.text());
        if reply.status == StatusCode::OK {
            assert_eq!(reply.text(), expected.text(), "{uri}");
        }
        reply
    }
}

fn range(query: &str, start: i64, end: i64, step_ms: i64) -> String {
    let [start, end, step] = [start, end, step_ms].map(|millis| millis as f64 / 1000.0);
    format!(
        "/api/v1/query_range?query={}&start={start}&end={end}&step={step}",
        encoded(query)
    )
}

const START: i64 = NOW - 86_400_000;

/// Ten hours of three series, one of which ends after the first hour.
fn memory(factor: f64) -> Memory {
    let samples =
        |count: i64, slope: f64| Vec::from_iter((0..count).map(|n| (START + n * 60_000, n as f64 * slope * factor)));
    Memory::new()
        .floats(&[("__name__", "m_total"), ("i", "b")], &samples(600, 1.0))
        .floats(&[("__name__", "m_total"), ("i", "a<\"")], &samples(600, 1.0))
        .floats(&[("__name__", "gauge")], &samples(60, 2.0))
}

fn hours(query: &str, from: i64, to: i64) -> String {
    range(query, START + from * 3_600_000, START + to * 3_600_000, 60_000)
}

/// Runs a script on the engine, and each of its range queries through both frontends as well.
struct Scripts {
    runtime: tokio::runtime::Runtime,
    loaded: Vec<LoadedSeries>,
    data: Arc<Data>,
    fronts: [Front; 2],
}

impl Target for Scripts {
    fn clear(&mut self) -> Result<(), String> {
        self.loaded.clear();
        self.load(Vec::new())
    }

    fn load(&mut self, series: Vec<LoadedSeries>) -> Result<(), String> {
        self.loaded.extend(series);
        let mut memory = script::Memory::new();
        self.loaded.iter().try_for_each(|series| memory.load(series.clone()))?;
        self.data.replace(Arc::new(memory));
        Ok(())
    }

    fn evaluate(&mut self, query: &Query) -> Result<QueryResult, QueryError> {
        if let Times::Range { start, end, step_ms } = query.times {
            for front in &self.fronts {
                // Run the query with a cold cache, again with a warm one, and then shifted by one step.
                for shift in [0, 0, step_ms] {
                    self.runtime
                        .block_on(front.checked(&range(&query.text, start + shift, end + shift, step_ms)));
                }
            }
        }
        let prepared = Engine::new(EngineOptions::everything()).prepare(query)?;
        let source = self.data.0.read().clone();
        self.runtime
            .block_on(prepared.load(&*source))?
            .evaluate(&Cancel::never())
    }
}

#[test]
fn the_promql_scripts_pass_through_both_frontends() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let settings = QuerierSettings {
        experimental_functions: true,
        fill_modifiers: true,
        use_start_timestamps: true,
        ..QuerierSettings::default()
    };
    let data = Data::new(Memory::new());
    let fronts = runtime.block_on(async { Front::both(&data, settings, 60) });
    let mut target = Scripts {
        runtime,
        loaded: Vec::new(),
        data,
        fronts,
    };
    for (name, text) in crate::common::scripts() {
        target.clear().unwrap();
        let report = script::run_on("script", &text, &mut target);
        assert!(report.is_success(), "{name}: {:#?}", report.failures);
    }
    for front in &target.fronts {
        assert!(front.counter("cache_hits") > 500, "{}", front.counter("cache_hits"));
    }
}

#[tokio::test]
async fn random_range_queries_on_a_warm_cache_equal_uncached_results() {
    let queries = [
        "m_total",
        "topk(1, m_total)",
        "sum(rate(m_total[5m] offset -7m)) / time()",
        "max_over_time(deriv(gauge[10m])[30m:7m]) or absent(gauge)",
        "m_total - m_total @ end()",
        // This query gets an info annotation only in the first hour, after which `gauge` ends.
        "rate(gauge[5m])",
        "rate(gauge[5m]) or rate(gauge[5m] offset 3h)",
        "quantile_over_time(2, gauge[5m])",
    ];
    let mut seed = 1u64;
    let mut random = |bound: i64| {
        seed = seed.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (seed >> 33) as i64 % bound
    };
    for _ in 0..3 {
        for front in Front::both(&Data::new(memory(1.0)), QuerierSettings::default(), 3 * 3600) {
            for _ in 0..60 {
                let (query, step) = (queries[random(8) as usize], 300_000);
                let start = START + (random(50) - 5) * step + random(2) * 1500;
                front
                    .checked(&range(query, start, start + random(100 * step), step))
                    .await;
            }
            assert!(front.counter("cache_hits") > 0);
        }
    }
}

#[tokio::test]
async fn shifted_query_reuses_cached_steps_even_with_info_annotations() {
    for query in ["m_total", "rate(m[5m])"] {
        let samples = Vec::from_iter((0..600).map(|n| (START + n * 60_000, n as f64)));
        let memory = memory(1.0).floats(&[("__name__", "m")], &samples);
        for front in Front::both(&Data::new(memory), QuerierSettings::default(), 86_400) {
            front.checked(&hours(query, 1, 8)).await;
            assert_eq!((front.counter("parts"), front.counter("cache_hits")), (1, 0));
            let reply = front.checked(&hours(query, 2, 9)).await;
            assert_eq!(reply.text().contains("infos"), query != "m_total");
            assert_eq!((front.counter("parts"), front.counter("fallbacks")), (2, 0));
            assert_eq!(front.counter("cache_hits"), 45);
        }
    }
}

#[tokio::test]
async fn cached_results_are_not_shared_across_data_versions_tenants_or_parameters() {
    let data = Data::new(memory(1.0));
    for front in Front::both(&data, QuerierSettings::default(), 3600) {
        data.replace(Arc::new(memory(1.0)));
        let uri = hours("gauge or m_total", 0, 4);
        let first = front.checked(&uri).await;
        let other = front.get(&uri, &[("x-scope-orgid", "empty")]).await;
        assert_eq!(other.data()["result"], serde_json::json!([]));
        for parameter in [
            "lookback_delta=1h",
            "replicaLabels[]=i",
            "replicaLabels[]=i&dedup=penalty",
            "limit=1",
        ] {
            assert_ne!(front.checked(&format!("{uri}&{parameter}")).await.text(), first.text());
        }
        data.replace(Arc::new(memory(2.0)));
        assert_ne!(front.checked(&uri).await.text(), first.text());
    }
}

#[tokio::test]
async fn partial_results_are_not_cached_and_split_queries_respect_the_sample_limit() {
    let partial = Memory {
        warnings: vec!["a source is missing".into()],
        ..memory(1.0)
    };
    for front in Front::both(&Data::new(partial), QuerierSettings::default(), 3600) {
        for _ in 0..2 {
            let reply = front
                .checked(&(hours("m_total", 0, 4) + "&partial_response=true"))
                .await;
            assert_eq!(reply.headers["cache-control"], "no-store");
        }
        assert_eq!((front.counter("cache_hits"), front.counter("fallbacks")), (0, 1));
        assert_eq!(front.checked(&hours("m_total", 0, 4)).await.status, 503);
    }
    let settings = QuerierSettings {
        samples_max: 1000,
        ..QuerierSettings::default()
    };
    let front = Front::embedded(&Data::new(memory(1.0)), settings, 3600);
    assert_eq!(front.checked(&hours("m_total", 0, 9)).await.status, 422);
}

#[tokio::test(start_paused = true)]
async fn identical_queries_share_one_evaluation_unless_a_write_came_between() {
    let slow = |factor| Memory {
        delay: Duration::from_millis(200),
        ..memory(factor)
    };
    let (data, uri) = (Data::new(slow(1.0)), hours("m_total", 0, 24));
    let front = Front::embedded(&data, QuerierSettings::default(), 86_400);
    let after_a_write = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        data.replace(Arc::new(slow(2.0)));
        front.get(&uri, &[]).await
    };
    let (early, late) = tokio::join!(join_all((0..5).map(|_| front.get(&uri, &[]))), after_a_write);
    assert!(
        early
            .iter()
            .all(|reply| reply.data() == early[0].data() && reply.data() != late.data())
    );
    assert_eq!((front.counter("parts"), front.counter("merged_queries")), (2, 4));
}

#[tokio::test(start_paused = true)]
async fn a_running_query_is_listed_and_canceled_only_for_its_tenant() {
    let stuck = Memory {
        delay: Duration::from_secs(100),
        ..memory(1.0)
    };
    let front = Front::embedded(&Data::new(stuck), QuerierSettings::default(), 3600);
    let (ours, theirs) = (&[("x-scope-orgid", "a")], &[("x-scope-orgid", "b")]);
    let operator = async {
        tokio::time::sleep(Duration::from_secs(11)).await;
        let listed = front.get("/api/v1/status/queries", ours).await.data();
        assert_eq!(listed["active"][0]["query"], "m_total");
        assert!(front.get("/api/v1/status/queries", theirs).await.data()["active"][0].is_null());
        let cancel = format!(
            "/api/v1/admin/queries/cancel?id={}",
            listed["active"][0]["id"].as_str().unwrap()
        );
        for (tenant, expected) in [(theirs, false), (ours, true)] {
            assert_eq!(
                front.api.call(Method::POST, &cancel, tenant, "").await.data()["canceled"],
                expected
            );
        }
    };
    let uri = hours("m_total", 0, 4);
    let (reply, ()) = tokio::join!(front.get(&uri, ours), operator);
    reply.fails(499, "canceled", "the query was canceled by an administrator");
    let listed = front.get("/api/v1/cluster/queries", &[]).await.data();
    assert_eq!(listed["active"], serde_json::json!([]));
    assert_eq!(
        (&listed["slow"][0]["tenant"], &listed["slow"][0]["succeeded"]),
        (&"a".into(), &false.into())
    );
}

#[tokio::test]
async fn downstream_without_data_versions_has_failures_retried_and_results_cached_until_the_ttl() {
    let (data, failures) = (Data::new(memory(1.0)), Arc::new(AtomicUsize::new(2)));
    let (inner, left) = (
        Api::with(data.clone(), QuerierSettings::default()).router,
        failures.clone(),
    );
    let foreign = Router::new().fallback(async move |request: axum::extract::Request| {
        if request.uri().path() == "/api/v1/query_versions" {
            return StatusCode::NOT_FOUND.into_response();
        }
        match left.fetch_update(SeqCst, SeqCst, |left| left.checked_sub(1)) {
            Ok(_) => StatusCode::BAD_GATEWAY.into_response(),
            Err(_) => inner.oneshot(request).await.unwrap(),
        }
    });
    let clock = TestClock::new(NOW);
    let front = Front::proxy(
        foreign,
        Env {
            clock: clock.clone(),
            ..env()
        },
        86_400,
    );
    let uri = hours("m_total", 0, 4);
    let first = front.checked(&uri).await;
    assert_eq!(front.counter("retries"), 2);
    data.replace(Arc::new(memory(2.0)));
    assert_eq!(front.get(&uri, &[]).await.text(), first.text());
    // The downstream checks credentials, so callers with different ones share nothing.
    assert_ne!(
        front.get(&uri, &[("authorization", "Bearer other")]).await.text(),
        first.text()
    );
    clock.set(NOW + 300_000);
    assert_ne!(front.checked(&uri).await.text(), first.text());
    failures.store(3, SeqCst);
    assert_eq!(front.get("/api/v1/labels", &[]).await.status, 502);
    assert_eq!(
        front.get("/api/v1/labels", &[]).await.data(),
        serde_json::json!(["__name__", "i"])
    );
}

#[tokio::test(start_paused = true)]
async fn rule_passes_a_proxy_whose_slots_are_taken_if_access_control_marks_it() {
    let downstream = Router::new().fallback(async |request: axum::extract::Request| {
        if !request.headers().contains_key(RULE_HEADER) {
            std::future::pending::<()>().await;
        }
    });
    let router = Front::proxy(downstream, env(), 86_400).api.router;
    let send = |purpose: Purpose| {
        let request = axum::extract::Request::get("/api/v1/query?query=1").header(RULE_HEADER, "true");
        (router.clone()).oneshot(request.extension(purpose).body(Body::empty()).unwrap())
    };
    let queries = (0..=QuerierSettings::default().queries_max).map(|_| Box::pin(send(Purpose::Query)));
    let rule = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        send(Purpose::Rule).await.unwrap().status()
    };
    tokio::select! {
        _ = futures::future::select_all(queries) => panic!("a query has passed as a rule, or the rule has waited"),
        status = rule => assert_eq!(status, StatusCode::OK),
    }
}

#[tokio::test]
async fn a_cached_result_needs_the_same_headers_and_recently_accepted_credentials() {
    let (data, is_revoked) = (Data::new(memory(1.0)), Arc::new(AtomicUsize::new(0)));
    let (inner, revoked) = (
        Api::with(data.clone(), QuerierSettings::default()).router,
        is_revoked.clone(),
    );
    let gatekeeper = Router::new().fallback(async move |request: axum::extract::Request| {
        assert!(!request.headers().contains_key("traceparent") && !request.headers().contains_key("cookie"));
        match (request.uri().path(), revoked.load(SeqCst)) {
            ("/api/v1/query_versions", _) => StatusCode::NOT_FOUND.into_response(),
            (_, 0) => inner.oneshot(request).await.unwrap(),
            _ => StatusCode::UNAUTHORIZED.into_response(),
        }
    });
    let clock = TestClock::new(NOW);
    let env = Env {
        clock: clock.clone(),
        ..env()
    };
    let (front, uri) = (Front::proxy(gatekeeper, env, 86_400), hours("m_total", 0, 4));
    let first = front.get(&uri, &[]).await.text().to_owned();
    data.replace(Arc::new(memory(2.0)));
    for name in ["x-grafana-org-id", "user-agent", "x-dashboard-uid", "fromalert"] {
        assert_ne!(front.get(&uri, &[(name, "2")]).await.text(), first, "{name}");
    }
    assert_eq!(
        front.get(&uri, &[("traceparent", "1"), ("cookie", "a")]).await.text(),
        first
    );
    // Once the caller's cached authorization has expired, the proxy renews it without evaluating the query again.
    let parts = front.counter("parts");
    clock.advance(Duration::from_secs(3));
    assert_eq!(
        (front.get(&uri, &[]).await.text() == first, front.counter("parts")),
        (true, parts)
    );
    is_revoked.store(1, SeqCst);
    assert_eq!(front.get(&uri, &[]).await.status, 200);
    clock.advance(Duration::from_secs(3));
    assert_eq!(front.get(&uri, &[]).await.status, 401);
}

#[tokio::test]
async fn stale_result_from_a_lagging_querier_is_not_cached_as_current() {
    let (lagging, current) = (Data::new(memory(1.0)), Data::new(memory(1.0)));
    current.replace(Arc::new(memory(2.0)));
    let routers = [&lagging, &current].map(|data| Front::embedded(data, QuerierSettings::default(), 3600).api.router);
    // The fake load balancer sends version requests to the up-to-date querier, or returns 404 if `is_missing` is set.
    // It sends queries to the querier that `chosen` selects.
    let (chosen, is_missing) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let (index, missing) = (chosen.clone(), is_missing.clone());
    let balancer = Router::new().fallback(async move |request: axum::extract::Request| {
        let index = match request.uri().path() {
            "/api/v1/query_versions" if missing.load(SeqCst) == 1 => return StatusCode::NOT_FOUND.into_response(),
            "/api/v1/query_versions" => 1,
            _ => index.load(SeqCst),
        };
        routers[index].clone().oneshot(request).await.unwrap()
    });
    let (front, uri) = (Front::proxy(balancer, env(), 86_400), hours("m_total", 0, 4));
    let stale = front.checked(&uri).await;
    chosen.store(1, SeqCst);
    assert_ne!(front.checked(&uri).await.text(), stale.text());
    assert_eq!(front.counter("cache_hits"), 0);
    front.checked(&uri).await;
    assert!(front.counter("cache_hits") > 0);
    for (factor, missing) in [(3.0, 1), (4.0, 1), (5.0, 0), (6.0, 0)] {
        is_missing.store(missing, SeqCst);
        current.replace(Arc::new(memory(factor)));
        front.checked(&uri).await;
    }
}

#[tokio::test(start_paused = true)]
async fn result_is_not_cached_if_data_changed_during_evaluation() {
    let slow = Memory {
        delay: Duration::from_millis(200),
        ..memory(1.0)
    };
    let (data, uri) = (Data::new(slow), hours("m_total", 0, 4));
    for front in Front::both(&data, QuerierSettings::default(), 86_400) {
        let write = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            data.1.fetch_add(1, SeqCst);
        };
        tokio::join!(front.get(&uri, &[]), write);
        // Restore the old data version, which another process that shares the cache may still see. The new result must
        // not be cached under it.
        data.1.fetch_sub(1, SeqCst);
        front.get(&uri, &[]).await;
        assert_eq!(front.counter("cache_hits"), 0);
    }
}

#[tokio::test]
async fn a_label_name_cannot_change_the_downstream_route() {
    let echo = Router::new().fallback(async |request: axum::extract::Request| request.uri().to_string());
    let front = Front::proxy(echo, env(), 86_400);
    let sent = front
        .get("/prometheus/api/v1/label/..%5C..%2Fa/values?limit=1", &[])
        .await;
    assert_eq!(sent.text(), "/api/v1/label/U___2e__2e__5c__2e__2e__2f_a/values?limit=1");
}

#[tokio::test]
async fn multi_tenant_query_labels_series_with_tenant_id() {
    let front = Front::embedded(&Data::new(memory(1.0)), QuerierSettings::default(), 3600);
    let tenants = &[("x-scope-orgid", "b|empty|a|b")];
    let uri = hours("count by (__tenant_id__) (m_total{__tenant_id__!='b'})", 1, 1);
    let result = front.get(&uri, tenants).await.data()["result"].take();
    assert_eq!(result[0]["metric"], serde_json::json!({"__tenant_id__": "a"}));
    assert_eq!((&result[0]["values"][0][1], result[1].is_null()), (&"2".into(), true));
    let values = front.get("/api/v1/label/__tenant_id__/values", tenants).await;
    assert_eq!(values.data(), serde_json::json!(["a", "b"]));
    let refused = front.get("/api/v1/status/tsdb", tenants).await;
    refused.fails(400, "bad_data", "this route takes only one tenant");
    for headers in [
        &[("x-scope-orgid", "a||b")][..],
        &[("x-scope-orgid", "a|b"), ("thanos-tenant", "a")],
    ] {
        assert_eq!(front.get(&uri, headers).await.status, 400);
    }
}
