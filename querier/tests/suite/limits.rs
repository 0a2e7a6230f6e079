//! The memory quota and the tenants' query limits, in a querier and in a query frontend.

use crate::common::{
    Memory, NOW, Tenants,
    api::{Api, Reply, Status, encoded},
    env, ten_minutes,
};
use axum::body::Body;
use http::Method;
use model::{
    error::ErrorKind,
    limits::{BlockedQuery, QueryLimitSource, QueryLimits},
    memory::{Budget, Consumer},
    quota::Quota,
    select::{Layer, PushDown, PushedDown, Select, SelectError, SelectRequest, SelectResult, SelectTenants},
    tenant::Tenant,
};
use prometheus_client::{encoding::text::encode, registry::Registry};
use querier::{
    Fanout, Policy, Querier, QuerierParts, QuerierSettings, Source,
    frontend::{Frontend, FrontendSettings},
    http::proxy::{self, Downstream},
    limits::ReadLimits,
};
use std::{sync::Arc, time::Duration};
use tower::ServiceExt as _;
use tracing_mutex::parkinglot::Mutex;

const MIB: usize = 1 << 20;

/// The limits of the default tenant.
#[derive(Default)]
struct Book(Mutex<QueryLimits>);

impl QueryLimitSource for Book {
    fn query_limits(&self, tenant: &Tenant) -> QueryLimits {
        match *tenant == Tenant::default() {
            true => self.0.lock().clone(),
            false => QueryLimits::default(),
        }
    }
}

/// A process with 16 MiB for reads, which splits range queries by the minute.
struct Process {
    api: Api,
    book: Arc<Book>,
    budget: Arc<Budget>,
    quota: Arc<Quota>,
    registry: Registry,
}

impl Process {
    fn new(routes: impl FnOnce(ReadLimits, Frontend, &mut Registry) -> axum::Router) -> Self {
        let (budget, book, mut registry) = (Budget::new(64 * MIB + 100), Arc::<Book>::default(), Registry::default());
        let quota = Quota::new(&budget, Consumer::Reads, 0);
        let limits = ReadLimits::new(quota.clone(), book.clone(), &mut registry);
        let settings = FrontendSettings {
            split_interval: Duration::from_secs(60),
            ..Default::default()
        };
        let router = routes(limits, Frontend::new(env(), settings, &mut registry), &mut registry);
        Self {
            api: Api { router },
            book,
            budget,
            quota,
            registry,
        }
    }

    fn querier(data: Arc<dyn SelectTenants>, settings: QuerierSettings) -> Self {
        Self::new(|limits, frontend, registry| {
            let parts = QuerierParts {
                limits: Some(limits),
                frontend: Some(frontend),
                ..QuerierParts::default()
            };
            let querier = Querier::with_parts(env(), settings, data, Arc::new(Status::default()), parts, registry);
            querier::http::routes(querier)
        })
    }

    /// Returns two processes to test: a querier, and a frontend in front of another querier that has no limits of its
    /// own.
    fn both(memory: Memory, settings: QuerierSettings) -> [Self; 2] {
        let data: Arc<dyn SelectTenants> = Arc::new(
            Tenants::default()
                .with(Tenant::default(), memory.clone())
                .with(Tenant::new("other").unwrap(), memory),
        );
        let behind = Api::with(data.clone(), settings.clone()).router;
        let downstream = Downstream {
            url: "http://downstream".into(),
            transport: Arc::new(move |request| {
                let response = behind.clone().oneshot(request.map(Body::from));
                Box::pin(async { Ok(response.await.unwrap()) })
            }),
            retries: 0,
            forward_headers: Vec::new(),
        };
        let proxy = Self::new(|limits, frontend, registry| {
            proxy::routes_within(
                limits,
                env(),
                QuerierSettings::default(),
                frontend,
                downstream,
                registry,
            )
        });
        [Self::querier(data, settings), proxy]
    }

    async fn of_other_tenant(&self, uri: &str) -> Reply {
        self.api.call(Method::GET, uri, &[("x-scope-orgid", "other")], "").await
    }

    /// Checks that `uri` is refused by the limit `key`, for the default tenant only.
    async fn refuses(&self, uri: &str, key: &str) {
        let reply = self.api.get(uri).await;
        assert_eq!(
            reply.status,
            if key == "query_timeout_ms" { 503 } else { 422 },
            "{uri}: {}",
            reply.text()
        );
        assert!(
            reply.text().contains(&format!("tenant limit {key}")),
            "{uri}: {}",
            reply.text()
        );
        assert_eq!(self.of_other_tenant(uri).await.status, 200, "{uri}");
    }

    fn refusals(&self, key: &str) -> String {
        let (mut text, prefix) = (
            String::new(),
            format!("narthex_querier_limited_total{{limit=\"{key}\"}} "),
        );
        encode(&mut text, &self.registry).unwrap();
        text.lines()
            .find_map(|line| line.strip_prefix(&prefix))
            .unwrap()
            .to_owned()
    }
}

fn instant(query: &str) -> String {
    format!("/api/v1/query?query={}", encoded(query))
}

fn last_seconds(seconds: i64) -> String {
    format!("start={}&end={}", NOW / 1000 - seconds, NOW / 1000)
}

fn range(query: &str, seconds: i64) -> String {
    format!(
        "/api/v1/query_range?query={}&step=15&{}",
        encoded(query),
        last_seconds(seconds)
    )
}

#[tokio::test]
async fn range_limit_counts_query_span_selector_ranges_and_lookback() {
    for process in Process::both(ten_minutes(), QuerierSettings::default()) {
        process.book.0.lock().range_max = Some(Duration::from_secs(300));
        let labels = |seconds| format!("/api/v1/labels?{}", last_seconds(seconds));
        for uri in [
            range("up", 300),
            range("rate(up[1m])", 240),
            instant("up[5m] offset 1w"),
            labels(300),
        ] {
            process.api.get(&uri).await.data();
        }
        let too_long = [
            range("up", 315),
            range("rate(up[2m])", 240),
            instant("up[6m]"),
            instant("up") + "&lookback_delta=1h",
            instant("up[10m:1m]"),
            labels(301),
        ];
        for uri in too_long
            .iter()
            .map(String::as_str)
            .chain(["/api/v1/series?match[]=up&start=0"])
        {
            process.refuses(uri, "query_range_max_ms").await;
        }
        assert_eq!(process.refusals("query_range_max_ms"), "7");
        let matchers = format!("query=up{{{}}}[1y]", "a=~'b.*c',".repeat(400));
        assert_eq!(process.api.post("/api/v1/query", &matchers).await.status, 422);
    }
}

#[tokio::test]
async fn lookup_without_start_is_narrowed_to_the_range_limit_with_a_warning() {
    let memory = Memory::new()
        .floats(&[("__name__", "up"), ("pod", "ended")], &[(NOW - 900_000, 1.0)])
        .floats(&[("__name__", "up"), ("pod", "running")], &[(NOW, 1.0)]);
    for process in Process::both(memory, QuerierSettings::default()) {
        process.book.0.lock().range_max = Some(Duration::from_secs(300));
        for uri in ["/api/v1/series?match[]=up", "/api/v1/label/pod/values"] {
            let json: serde_json::Value = process.api.get(uri).await.text().parse().unwrap();
            let data = json["data"].to_string();
            assert!(data.contains("running") && !data.contains("ended"), "{json}");
            assert!(json["warnings"][0].to_string().contains("only the last 5m"), "{json}");
        }
    }
}

#[tokio::test]
async fn series_and_byte_limits_apply_to_the_whole_query_not_its_parts() {
    // The series are far enough apart that no one-minute part of a split query selects both.
    let memory = Memory::new()
        .floats(&[("__name__", "up"), ("pod", "a")], &[(NOW - 900_000, 1.0)])
        .floats(&[("__name__", "up"), ("pod", "b")], &[(NOW, 1.0)]);
    for process in Process::both(memory, QuerierSettings::default()) {
        let uris = [
            range("sum(up)", 900),
            instant("up[1h]"),
            "/api/v1/series?match[]=up".to_owned(),
        ];
        process.book.0.lock().series_max = Some(2);
        for uri in &uris {
            process.api.get(uri).await.data();
        }
        process.book.0.lock().series_max = Some(1);
        for uri in &uris {
            process.refuses(uri, "query_series_max").await;
        }
        process.api.get("/api/v1/series?match[]=up&limit=1").await.data();
        *process.book.0.lock() = QueryLimits::default();
        process.book.0.lock().bytes_max = Some(20);
        for uri in &uris {
            process.refuses(uri, "query_bytes_max").await;
        }
    }
}

#[tokio::test]
async fn the_byte_limit_holds_for_a_source_that_does_not_count_its_push_down() {
    struct Uncounted;

    impl Layer for Uncounted {
        const PERMITS_PUSH_DOWN: bool = true;

        async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
            Ok(Arc::new(Memory::new().floats(&[("__name__", "up")], &[(NOW, 7.0)])))
        }

        async fn on_push_down(&self, request: &SelectRequest, _: &PushDown) -> SelectResult<PushedDown> {
            self.select(request.clone()).await.map(PushedDown::Series)
        }
    }

    let data = Tenants::default().with(Tenant::default(), Uncounted);
    let process = Process::querier(Arc::new(data), QuerierSettings::default());
    process.book.0.lock().bytes_max = Some(1000);
    assert_eq!(
        process.api.get(&instant("sum(up)")).await.data()["result"][0]["value"][1],
        "7"
    );
    process.book.0.lock().bytes_max = Some(1);
    process.refuses(&instant("sum(up)"), "query_bytes_max").await;
}

#[tokio::test]
async fn series_that_are_read_again_by_replica_count_once_against_the_byte_limit() {
    // The 3 MB of labels exceed the buffer for deduplication.
    let mut memory = Memory::new();
    for (replica, pod) in ["a", "b"]
        .into_iter()
        .flat_map(|replica| (0..150).map(move |pod| (replica, pod)))
    {
        let pod = format!("{pod:010000}");
        memory = memory.floats(
            &[("__name__", "up"), ("__replica__", replica), ("pod", &pod)],
            &[(NOW, 1.0)],
        );
    }
    let data = Tenants::default().with(Tenant::default(), memory);
    let process = Process::querier(Arc::new(data), QuerierSettings::default());
    let uri = instant("count(count by (pod) (up))") + "&replicaLabels[]=__replica__";
    process.book.0.lock().bytes_max = Some(3_200_000);
    assert_eq!(process.api.get(&uri).await.data()["result"][0]["value"][1], "150");
    process.book.0.lock().bytes_max = Some(2_800_000);
    process.refuses(&uri, "query_bytes_max").await;
}

#[tokio::test]
async fn blocked_queries_are_refused_with_their_reason() {
    for process in Process::both(ten_minutes(), QuerierSettings::default()) {
        process.book.0.lock().blocked = [BlockedQuery::new("odd", "ask the owner").unwrap()].into();
        for uri in [
            &instant("sum(odd)"),
            &range("odd", 300),
            "/api/v1/series?match[]=odd",
            "/federate?match[]=odd",
        ] {
            process.refuses(uri, "blocked_queries").await;
        }
        let text = "tenant limit blocked_queries: the query is blocked: ask the owner";
        process
            .api
            .post("/api/v1/query", "query=odd")
            .await
            .fails(422, "execution", text);
        process.api.get(&instant("up")).await.data();
        process.api.get("/api/v1/format_query?query=odd").await.data();
        process.book.0.lock().blocked = [BlockedQuery::new("job=\"a\"", "").unwrap()].into();
        process.refuses(&instant("up{job = 'a'}"), "blocked_queries").await;
    }
}

#[tokio::test]
async fn tenant_timeout_error_names_the_limit() {
    let slow = Memory {
        delay: Duration::from_millis(100),
        ..ten_minutes()
    };
    for process in Process::both(slow, QuerierSettings::default()) {
        process.book.0.lock().timeout = Some(Duration::from_millis(10));
        for uri in [&range("up", 300), "/api/v1/labels"] {
            process.refuses(uri, "query_timeout_ms").await;
        }
    }
}

#[tokio::test]
async fn split_query_succeeds_when_the_querier_admits_only_one_part_at_a_time() {
    let slow = Memory {
        delay: Duration::from_millis(20),
        ..ten_minutes()
    };
    let expected = Api::new(ten_minutes()).get(&range("up", 600)).await.data();
    let settings = QuerierSettings {
        queries_max: 1,
        queue_max: 0,
        ..QuerierSettings::default()
    };
    for process in Process::both(slow, settings) {
        assert_eq!(process.api.get(&range("up", 600)).await.data(), expected);
    }
}

#[tokio::test]
async fn under_memory_pressure_large_reads_fail_small_ones_succeed_and_all_memory_is_released() {
    let pods = (0..100).fold(Memory::new(), |memory, pod| {
        memory.floats(
            &[("__name__", "busy"), ("pod", &pod.to_string())],
            &[(NOW - 250_000, 1.0)],
        )
    });
    let process = Process::querier(pods.shared(), QuerierSettings::default());
    // An evaluation thread may release its memory just after the response is sent, so wait for that.
    let assert_all_is_released = async || {
        for _ in 0..1000 {
            if process.budget.used() > 0 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        assert_eq!(process.budget.used(), 0);
    };
    let subquery = |step: &str| instant(&format!("max_over_time(sum by (pod) (busy)[200s:{step}])"));
    process.api.get(&subquery("100ms")).await.data();
    let reply = process.api.get(&subquery("1ms")).await;
    assert_eq!(
        (reply.status.as_u16(), reply.text().contains("--memory.limit")),
        (422, true)
    );
    assert_all_is_released().await;

    let noisy = process.quota.lease(&Tenant::new("noisy").unwrap());
    noisy.hold(16 * MIB).unwrap();
    process.api.get(&instant("sum(busy)")).await.data();
    let text = "memory limit reached: the 16 MiB of --memory.limit that reads may use are taken; try again later";
    process
        .api
        .get(&subquery("100ms"))
        .await
        .fails(503, "unavailable", text);
    let form = format!("query=up&padding={}", "a".repeat(MIB));
    process
        .api
        .post("/api/v1/query", &form)
        .await
        .fails(503, "unavailable", text);
    drop(noisy);
    assert_all_is_released().await;
}

#[tokio::test]
async fn overloaded_source_fails_the_read_unless_replicas_have_its_data() {
    let (busy, small) = (
        ErrorKind::MemoryShortage.because("memory limit reached; try again later"),
        ErrorKind::MemoryLimit.because("memory limit reached: select less data"),
    );
    for (fault, spare, status) in [(&busy, 1, 200), (&busy, 0, 503), (&small, 1, 200), (&small, 0, 422)] {
        let overloaded = Memory::failing(SelectError::limit(fault.clone()));
        let fanout = Fanout::new(Vec::new()).with_policy(Policy::Partial);
        let sources =
            [("a", ten_minutes()), ("b", overloaded)].map(|(name, memory)| Source::replica(name, memory.shared()));
        fanout.set_sources(sources.into(), spare);
        let api = Api::with(Arc::new(fanout), QuerierSettings::default());
        for uri in [&instant("up"), "/api/v1/labels", "/api/v1/series?match[]=up"] {
            let reply = api.get(uri).await;
            assert_eq!(
                (reply.status.as_u16(), reply.text().contains("warnings")),
                (status, false),
                "{uri}"
            );
        }
    }
}

#[tokio::test]
async fn queries_with_huge_labels_or_many_regexes_fail_with_422() {
    let long = "x".repeat(50_000);
    let info = Memory::new().floats(&[("__name__", "info"), ("z", &long)], &[(NOW, 1.0)]);
    let pods = (0..1000).fold(info, |memory, pod| {
        memory.floats(&[("__name__", "busy"), ("pod", &pod.to_string())], &[(NOW, 1.0)])
    });
    let process = Process::querier(pods.shared(), QuerierSettings::default());
    let refuses = async |path: &str, parameter: &str, text: &str, start: &str| {
        let reply = process.api.post(path, &format!("{parameter}={}", encoded(text))).await;
        let is_named = reply.text().contains(&format!("\"error\":\"{start}"));
        assert_eq!((reply.status.as_u16(), is_named), (422, true), "{:.200}", reply.text());
    };
    let matchers = format!("busy{{{}}}", "a=~'b.*c+',".repeat(400));
    refuses("/api/v1/series", "match[]", &matchers, "memory limit reached").await;
    for query in [
        &matchers,
        "count(busy * on() group_left(z) info)",
        &format!("count(label_replace(busy, '{long}', 'a', '', ''))"),
        &format!("label_replace(info, 'a', '', 'z', '{}')", "(.)".repeat(500)),
    ] {
        refuses("/api/v1/query", "query", query, "memory limit reached").await;
    }
    let wide = vec![format!("({})", ["a"; 100].join("+")); 50].join("+");
    refuses("/api/v1/parse_query", "query", &wide, "memory limit reached").await;
    let costly = "label_replace(info, 'a', '', 'z', '.*x.{1000}')";
    refuses("/api/v1/query", "query", costly, "regular expression too expensive").await;
    let nest = |inner, _| format!("label_replace({inner}, 'a', '$1', 'z', '(.).*')");
    process
        .api
        .get(&instant(&(0..20).fold("info".to_owned(), nest)))
        .await
        .data();
}

#[tokio::test]
async fn series_lookup_with_many_overlapping_selectors_returns_their_union() {
    let pods = (0..10).fold(Memory::new(), |memory, pod| {
        memory.floats(&[("__name__", "up"), ("pod", &pod.to_string())], &[(NOW, 1.0)])
    });
    let api = Api::new(pods);
    let selector = |pod: u8| format!("match[]={}&", encoded(&format!("{{pod=~'{pod}|5'}}")));
    let selectors: String = (0..10).rev().map(selector).collect();
    let all = api.get("/api/v1/series?match[]=up").await.data();
    assert_eq!(api.get(&format!("/api/v1/series?{selectors}")).await.data(), all);
}

#[tokio::test]
async fn subqueries_too_large_for_memory_fail_before_allocating() {
    let pods = (0..2000).fold(Memory::new(), |memory, pod| {
        memory.floats(
            &[("__name__", "busy"), ("pod", &pod.to_string())],
            &[(NOW - 250_000, 1.0)],
        )
    });
    let process = Process::querier(
        pods.shared(),
        QuerierSettings {
            samples_max: usize::MAX / 64,
            samples_together_max: usize::MAX,
            ..QuerierSettings::default()
        },
    );
    let nested = format!("vector({}time(){})", "time() + (".repeat(30), ")".repeat(30));
    // Without the check, the first query would allocate 1.6 GB: 2,000 series × 100,000 steps × 8 bytes.
    for inner in [&format!("busy @ {}", NOW / 1000), &nested] {
        let reply = process
            .api
            .get(&instant(&format!("max_over_time(({inner})[100s:1ms])")))
            .await;
        assert_eq!(
            (reply.status.as_u16(), reply.text().contains("--memory.limit")),
            (422, true),
            "{inner}"
        );
    }
}
