//! Failover and native histograms, against queriers on loopback.

use super::*;
use crate::testing::{Time, serve};
use model::{
    env::memory::MemoryFs,
    histogram::{Histogram, ResetHint, Span},
};

#[test]
fn response_is_charged_to_the_memory_quota_before_it_is_decoded() {
    let quota = Quota::new(&model::memory::Budget::new(16 << 20), Consumer::Reads, 0);
    let received = |bytes: usize| {
        let response = axum::http::Response::new(vec![b' '; bytes]).into();
        futures::executor::block_on(receive(response, "url", &quota.lease(&Tenant::default())))
    };
    assert_eq!(received(500_000).unwrap().len(), 500_000);
    assert!(
        matches!(received(2 << 20), Err(Failure::Permanent(text)) if text.text.starts_with("memory limit reached"))
    );
}
/// Returns a `RemoteQuery` for `servers` mock queriers. `respond` maps a server's index and the queried expression to
/// the response's status and body.
async fn source(servers: usize, respond: fn(usize, &str) -> (u16, String)) -> RemoteQuery {
    let handle = async move |uri: axum::http::Uri, body: String| {
        let expr = form_urlencoded::parse(body.as_bytes()).next().map(|(_, expr)| expr);
        let (status, body) = respond(uri.path()[1..2].parse().unwrap(), expr.as_deref().unwrap_or("/stores"));
        (axum::http::StatusCode::from_u16(status).unwrap(), body)
    };
    let (address, env) = (
        serve(axum::Router::new().fallback(handle)).await,
        Time::new().env(MemoryFs::new()),
    );
    let client = Arc::new(Client::new(Default::default(), Duration::from_secs(20), &env).unwrap());
    let servers = (0..servers).map(|number| (format!("http://{address}/{number}"), client.clone()));
    RemoteQuery {
        sends_extensions: true.into(),
        servers: RwLock::new(servers.collect()),
        preferred: 0.into(),
        partial_results: Counter::default(),
        default_tenant: Tenant::default(),
        quota: Quota::new(env.memory(), Consumer::Reads, 0),
        expired: Expired::default(),
    }
}

fn result(series: &[String]) -> (u16, String) {
    (
        200,
        format!(
            r#"{{"data":{{"resultType":"vector","result":[{}]}}}}"#,
            series.join(",")
        ),
    )
}

fn series(pod: &str, buckets: &str) -> String {
    format!(r#"{{"metric":{{"pod":"{pod}"}},"histogram":[0,{{"count":"1","sum":"3","buckets":[{buckets}]}}]}}"#)
}

async fn recorded(expr: &str, respond: fn(usize, &str) -> (u16, String)) -> Result<Vec<Histogram>, Failure> {
    let value = source(1, respond)
        .await
        .query_exact(&Tenant::default(), expr, 0, false)
        .await?;
    let histogram = |sample: VectorSample| match sample.value {
        Point::Histogram(histogram) => (*histogram).clone(),
        Point::Float(_) => panic!("a float"),
    };
    Ok(crate::backend::vector(value)?.into_iter().map(histogram).collect())
}

#[tokio::test]
async fn query_fails_over_to_the_next_querier_when_a_store_is_unreachable() {
    let respond = |server, expr: &str| match (server, expr) {
        (_, "wrong") => (422, "found duplicate series for the match group".to_owned()),
        (0, "partial") => (
            200,
            r#"{"data":{"resultType":"scalar","result":[0,"1"]},"warnings":["lost"]}"#.to_owned(),
        ),
        (0, _) | (_, "down") => (
            422,
            "proxy Series(): rpc error: code = Aborted desc = receive series".to_owned(),
        ),
        _ => result(&[]),
    };
    let query = async |servers, expr, partial| {
        source(servers, respond)
            .await
            .query(&Tenant::default(), expr, 0, partial)
            .await
    };
    assert!(matches!(query(2, "up", false).await, Ok(Value::Vector(_))));
    assert!(matches!(query(2, "partial", true).await, Ok(Value::Vector(_))));
    assert!(matches!(query(1, "partial", true).await, Ok(Value::Scalar { .. })));
    assert!(matches!(query(1, "partial", false).await, Err(Failure::Temporary(_))));
    assert!(matches!(query(2, "down", false).await, Err(Failure::Temporary(_))));
    assert!(matches!(query(2, "wrong", false).await, Err(Failure::Permanent(_))));
}

#[tokio::test]
async fn labels_in_an_error_do_not_decide_whether_it_is_temporary() {
    let respond = |_, error: &str| (422, serde_json::json!({"status": "error", "error": error}).to_string());
    let (source, tenant) = (source(1, respond).await, Tenant::default());
    for value in [
        "timeout",
        "connection refused",
        "\"} rpc error",
        "limit",
        &"rpc error ".repeat(9000),
    ] {
        let faulty = format!("found duplicate series: [{{error={value:?}}}];many-to-many matching not allowed");
        assert!(
            matches!(
                source.query(&tenant, &faulty, 0, false).await,
                Err(Failure::Permanent(_))
            ),
            "{value}"
        );
        let outage = format!("proxy Series(): receive series from {{zone={value:?}}}: EOF");
        assert!(
            matches!(
                source.query(&tenant, &outage, 0, false).await,
                Err(Failure::Temporary(_))
            ),
            "{value}"
        );
    }
}

#[tokio::test]
async fn error_kind_crosses_http_whatever_the_message() {
    let response = axum::http::Response::builder()
        .status(422)
        .header(KIND_HEADER, "only_downsampled");
    let error = client::refusal(response.body(r#"{"error":"no raw samples"}"#).unwrap().into()).await;
    assert_eq!(error.kind, model::error::ErrorKind::OnlyDownsampled, "{error}");
}

#[tokio::test]
async fn empty_rate_histogram_gets_the_schema_of_its_source_series() {
    const FINE: &str = r#"[0,"1","1.0905077326652577","1"]"#;
    let respond = |_, expr: &str| match expr {
        "sum by (pod) (last_over_time (h[5m]))" => result(&[series("idle", r#"[0,"1","1.414213562373095","1"]"#)]),
        _ => result(&[series("busy", FINE), series("idle", ""), series("new", "")]),
    };
    let found = recorded("sum by (pod) (rate (h[5m]))", respond).await.unwrap();
    assert_eq!(
        found.iter().map(|histogram| histogram.schema).collect::<Vec<_>>(),
        [3, 1, 3]
    );
    assert_eq!(found[0].reset_hint, ResetHint::Gauge);
}

#[tokio::test]
async fn custom_bucket_histograms_are_recorded_only_if_all_bounds_are_known() {
    let respond = |_, expr: &str| {
        let variance = |value| format!(r#"{{"metric":{{"pod":"a"}},"value":[0,"{value}"]}}"#);
        let layout = r#"{"layout":{"schema":-53,"zeroThreshold":"0","gauge":true,"customValues":["1","2","4"]},"#;
        result(&[match expr {
            "whole" => series("a", r#"[3,"-Inf","0.1","1"],[0,"0.1","+Inf","5"]"#),
            "partial" => series("a", r#"[3,"-Inf","0.1","1"],[0,"0.5","+Inf","5"]"#),
            "reported" => series("a", r#"[0,"2","4","1"]"#).replacen('{', layout, 1),
            "histogram_stdvar(custom\n)" => variance("0"),
            "histogram_stdvar(exponential\n)" => variance("0.0294"),
            _ => series("a", r#"[0,"2","4","1"]"#),
        }])
    };
    assert_eq!(recorded("whole", respond).await.unwrap()[0].custom_values, [0.1]);
    assert_eq!(
        recorded("reported", respond).await.unwrap()[0].custom_values,
        [1.0, 2.0, 4.0]
    );
    assert_eq!(recorded("exponential", respond).await.unwrap()[0].schema, 0);
    for expr in ["partial", "custom"] {
        assert!(
            matches!(recorded(expr, respond).await, Err(Failure::Permanent(_))),
            "{expr}"
        );
    }
}

#[test]
fn exponential_histograms_round_trip_through_api_json() {
    for seed in (1..2000u64).map(|seed| seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 8) {
        let span = |bits: u64| {
            let offset = (bits % 60) as i32 - 30;
            vec![Span { offset, length: 2 }]
        };
        let mut original = Histogram {
            schema: (seed % 13) as i32 - 4,
            positive_spans: span(seed >> 8),
            positive_buckets: vec![1.0, 2.0],
            negative_spans: span(seed >> 16),
            negative_buckets: vec![3.0, 4.0],
            zero_count: (seed >> 24 & 1) as f64,
            ..Histogram::default()
        };
        if seed >> 25 & 1 == 1 {
            let (positive, negative) = (original.positive().next().unwrap(), original.negative().next().unwrap());
            original.zero_threshold = (positive.lower.min(-negative.upper)) * 1.001;
        }
        let bucket = |b: model::histogram::buckets::Bucket| {
            let rule = u8::from(b.lower_inclusive) + 2 * u8::from(b.lower_inclusive && b.upper_inclusive);
            format!(r#"[{rule},"{}","{}","{}"]"#, b.lower, b.upper, b.count)
        };
        let buckets: Vec<_> = original.buckets().map(bucket).collect();
        let json = serde_json::from_str(&format!(
            r#"{{"count":"0","sum":"0","buckets":[{}]}}"#,
            buckets.join(",")
        ));
        assert_eq!(histogram::rebuild(&json.unwrap(), None).unwrap().0, original);
    }
}

#[tokio::test]
async fn query_sends_a_custom_default_tenant_in_all_tenant_headers() {
    let handle = async |headers: axum::http::HeaderMap| {
        let named = ["x-scope-orgid", "x-team"]
            .iter()
            .filter(|name| headers.get(**name).is_some_and(|v| v == "acme"));
        format!(
            r#"{{"data":{{"resultType":"scalar","result":[0,"{}"]}}}}"#,
            named.count()
        )
    };
    let (address, env) = (
        serve(axum::Router::new().fallback(handle)).await,
        Time::new().env(MemoryFs::new()),
    );
    let mut client = Client::new(Default::default(), Duration::from_secs(20), &env).unwrap();
    client.add_tenant_headers(&["X-Team".to_owned()]).unwrap();
    let source = RemoteQuery {
        servers: RwLock::new(vec![(format!("http://{address}"), Arc::new(client))]),
        default_tenant: Tenant::new("acme").unwrap(),
        ..source(0, |_, _| result(&[])).await
    };
    let value = source.query(&source.default_tenant, "up", 0, false).await;
    assert!(matches!(value, Ok(Value::Scalar { value: 2.0, .. })), "{value:?}");
}

#[tokio::test]
async fn querier_with_fewer_unreachable_stores_is_preferred() {
    let respond = |server, expr: &str| match (server, expr) {
        (0 | 1, "/stores") => (
            200,
            r#"{"data":{"sidecar":[{"lastError":null},{"lastError":"refused"}]}}"#.to_owned(),
        ),
        (_, "/stores") => (404, String::new()),
        _ => (
            200,
            format!(r#"{{"data":{{"resultType":"scalar","result":[0,"{server}"]}}}}"#),
        ),
    };
    for (servers, expected) in [(2, 0.0), (3, 2.0)] {
        let value = source(servers, respond)
            .await
            .query(&Tenant::default(), "up", 0, false)
            .await;
        assert!(
            matches!(value, Ok(Value::Scalar { value, .. }) if value == expected),
            "{value:?}"
        );
    }
}
