//! Tests the search API.

use crate::common::{
    Memory, NOW, Tenants,
    api::{Api, Reply},
    fleet,
};
use http::StatusCode;
use model::{metadata::MetricType, select::SelectError, tenant::Tenant};
use querier::QuerierSettings;
use serde_json::{Value, json};
use std::time::Duration;

fn api_of(memory: Memory) -> Api {
    let settings = QuerierSettings {
        search: true,
        items_max: 1000,
        timeout: Duration::from_secs(1),
        ..QuerierSettings::default()
    };
    Api::with(memory.shared(), settings)
}

fn api() -> Api {
    api_of(fleet())
}

/// Asserts success and parses the JSON lines of a response.
fn lines(reply: &Reply) -> Vec<Value> {
    assert_eq!(reply.status, StatusCode::OK, "{}", reply.text());
    assert_eq!(reply.headers["content-type"], "application/x-ndjson; charset=utf-8");
    assert!(reply.text().ends_with('\n'));
    reply
        .text()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

/// Returns the names found, and whether there are more.
async fn found(api: &Api, uri: &str) -> (Vec<String>, bool) {
    let mut lines = lines(&api.get(&format!("/api/v1/search/{uri}")).await);
    let end = lines.pop().unwrap();
    assert_eq!(end["status"], "success");
    let results = lines.iter().flat_map(|line| line["results"].as_array().unwrap());
    let key = if uri.starts_with("label_values") {
        "value"
    } else {
        "name"
    };
    let names = results.map(|result| result[key].as_str().unwrap().to_owned());
    (names.collect(), end["has_more"].as_bool().unwrap())
}

#[tokio::test]
async fn response_is_result_lines_followed_by_a_status_line() {
    let reply = api().get("/api/v1/search/metric_names?batch_size=3&start=0").await;
    let expected = concat!(
        r#"{"results":[{"name":"dotted.name"},{"name":"http_requests_total"},{"name":"old"}]}"#,
        "\n",
        r#"{"results":[{"name":"up"}]}"#,
        "\n",
        r#"{"status":"success","has_more":false,"returned":4}"#,
        "\n",
    );
    reply.is(expected);
    assert_eq!(lines(&reply).len(), 3);
    let form = "search[]=up&include_score=true&include_metadata=1";
    let expected = concat!(
        r#"{"results":[{"name":"up","score":1,"type":"gauge","help":"Whether it is up"}]}"#,
        "\n",
        r#"{"status":"success","has_more":false,"returned":1}"#,
        "\n",
    );
    api().post("/api/v1/search/metric_names", form).await.is(expected);
    let nothing = api().get("/api/v1/search/metric_names?search[]=nothing").await;
    nothing.is("{\"results\":[]}\n{\"status\":\"success\",\"has_more\":false,\"returned\":0}\n");
}

#[tokio::test]
async fn search_finds_matching_metric_names_label_names_and_values() {
    let cases: [(&str, &[&str]); 12] = [
        ("metric_names?search[]=total", &["http_requests_total"]),
        ("metric_names?search[]=UP", &[]),
        ("metric_names?search[]=UP&case_sensitive=false", &["up"]),
        (
            "metric_names?search[]=old&search[]=dot&start=0",
            &["dotted.name", "old"],
        ),
        ("metric_names?search[]=old", &[]),
        ("metric_names?search_expr=p+AND+NOT+total", &["up"]),
        (
            "metric_names?search_expr=UP+or+Dot&case_sensitive=false",
            &["dotted.name", "up"],
        ),
        ("metric_names?match[]={job=\"node\"}", &["up"]),
        ("metric_names?match[]=up&match[]=old&start=1709250000", &["up"]),
        ("label_names?search[]=s", &["http.status", "instance"]),
        ("label_values?label=instance&search[]=:1", &["a:1", "b:1"]),
        ("label_values?label=U__http_2e_status", &["5\"0\\0\n"]),
    ];
    for (uri, expected) in cases {
        let uri = uri.replace('{', "%7B").replace('}', "%7D").replace('"', "%22");
        let (names, has_more) = found(&api(), &uri).await;
        assert_eq!(
            (names, has_more),
            (expected.iter().map(|name| (*name).to_owned()).collect(), false),
            "{uri}"
        );
    }
}

#[tokio::test]
async fn threshold_limits_fuzzy_matches() {
    let similar = "metric_names?search[]=htpreqests&fuzz_threshold";
    assert_eq!(
        found(&api(), "metric_names?search[]=htpreqests").await.0,
        ["http_requests_total"]
    );
    assert_eq!(found(&api(), &format!("{similar}=20")).await.0, ["http_requests_total"]);
    assert_eq!(found(&api(), &format!("{similar}=99")).await.0, [""; 0]);
    let changed = "metric_names?search[]=http_reqeusts_total&fuzz_alg=jarowinkler&fuzz_threshold=95";
    assert_eq!(found(&api(), changed).await.0, ["http_requests_total"]);
}

/// Returns `count` metrics named `m_000` and so on, plus one named `m`.
fn many(count: usize) -> Memory {
    let names = (0..count).map(|index| format!("m_{index:03}"));
    names.chain(["m".to_owned()]).fold(Memory::new(), |memory, name| {
        memory.floats(&[("__name__", &name)], &[(NOW, 1.0)])
    })
}

#[tokio::test]
async fn sort_order_is_applied_before_the_limit() {
    let api = api_of(many(500));
    let (first, has_more) = found(&api, "metric_names").await;
    assert_eq!((first.len(), has_more), (100, true));
    assert_eq!((&*first[0], &*first[99]), ("m", "m_098"));
    assert_eq!(found(&api, "metric_names?limit=0").await.0.len(), 501);
    assert!(!found(&api, "metric_names?limit=501").await.1);
    for (order, expected) in [
        ("", ["m_004", "m_014"]),
        ("&sort_dir=dsc", ["m_499", "m_498"]),
        ("&sort_by=score", ["m_400", "m_401"]),
        ("&sort_by=score&search[]=m", ["m", "m_000"]),
        ("&sort_by=score&sort_dir=asc&search[]=m_004", ["m_014", "m_024"]),
    ] {
        let (names, has_more) = found(&api, &format!("metric_names?search[]=4&limit=2{order}")).await;
        assert_eq!(
            (&names[..], has_more),
            (&expected.map(str::to_owned)[..], true),
            "{order}"
        );
    }
}

#[tokio::test]
async fn search_warnings_appear_only_in_the_first_response_line() {
    let mut memory = many(1200);
    memory.warnings = vec!["a source is away".to_owned()];
    let mut output = lines(
        &api_of(memory)
            .get("/api/v1/search/metric_names?search[]=m_1&batch_size=5")
            .await,
    );
    assert_eq!(
        output.pop(),
        Some(json!({"status": "success", "has_more": true, "returned": 100}))
    );
    let text = "this server searches at most 1000 names; narrow the selectors or the time";
    assert_eq!(output[0]["warnings"], json!(["a source is away", text]));
    assert!(output[1..].iter().all(|line| line.get("warnings").is_none()));

    let mut nothing = Memory::new();
    nothing.warnings = vec!["a source is away".to_owned()];
    let output = lines(&api_of(nothing).get("/api/v1/search/label_names").await);
    assert_eq!(output[0], json!({"results": [], "warnings": ["a source is away"]}));
}

#[tokio::test]
async fn histogram_series_gets_the_metadata_of_its_family() {
    let memory = Memory::new()
        .floats(&[("__name__", "took_seconds_bucket"), ("le", "1")], &[(NOW, 1.0)])
        .floats(&[("__name__", "unheard_of")], &[(NOW, 1.0)])
        .about("took_seconds", MetricType::Histogram, "Time");
    let output = lines(
        &api_of(memory)
            .get("/api/v1/search/metric_names?include_metadata=true")
            .await,
    );
    let known = json!({"name": "took_seconds_bucket", "type": "histogram", "help": "Time"});
    assert_eq!(output[0]["results"], json!([known, {"name": "unheard_of"}]));
}

#[tokio::test]
async fn a_tenant_finds_its_own_names_only() {
    let one = |name: &str| Memory::new().floats(&[("__name__", name)], &[(NOW, 1.0)]);
    let tenants = Tenants::default()
        .with(Tenant::new("a").unwrap(), one("of_a"))
        .with(Tenant::new("b").unwrap(), one("of_b"));
    let settings = QuerierSettings {
        search: true,
        ..QuerierSettings::default()
    };
    let api = Api::with(std::sync::Arc::new(tenants), settings);
    let reply = api
        .call(
            http::Method::GET,
            "/api/v1/search/metric_names?search[]=of",
            &[("x-scope-orgid", "b")],
            "",
        )
        .await;
    assert_eq!(lines(&reply)[0]["results"], json!([{"name": "of_b"}]));
}

#[tokio::test]
async fn invalid_parameters_and_source_failures_get_error_statuses() {
    let long = "x".repeat(257);
    let cases = [
        (
            "metric_names?limit=x",
            "limit",
            "strconv.Atoi: parsing \"x\": invalid syntax",
        ),
        ("metric_names?limit=-1", "limit", "must be non-negative"),
        ("metric_names?batch_size=0", "batch_size", "must be greater than 0"),
        (
            "metric_names?fuzz_threshold=101",
            "fuzz_threshold",
            "must be between 0 and 100",
        ),
        ("metric_names?fuzz_alg=x", "fuzz_alg", "not supported value \"x\""),
        ("metric_names?sort_by=x", "sort_by", "not supported value \"x\""),
        ("metric_names?sort_dir=desc", "sort_dir", "not supported value \"desc\""),
        (
            "metric_names?include_score=x",
            "include_score",
            "cannot parse \"x\" to a bool",
        ),
        (
            "label_names?search_expr=a+b",
            "search_expr",
            "expected AND, OR or the end after a term",
        ),
        ("label_values", "label", "a label name is required"),
        (
            &format!("label_names?search[]={long}"),
            "search[]",
            "longer than 256 bytes",
        ),
        (
            &format!("label_names?{}", "search[]=a&".repeat(33)),
            "search[]",
            "more than 32 search terms",
        ),
    ];
    for (uri, name, text) in cases {
        let reply = api().get(&format!("/api/v1/search/{uri}")).await;
        reply.fails(400, "bad_data", &format!("invalid parameter \"{name}\": {text}"));
    }
    let failing = Memory::failing(SelectError::corrupt("block x is damaged"));
    let reply = api_of(failing).get("/api/v1/search/metric_names").await;
    reply.fails(500, "internal", "block x is damaged");
    let mut slow = fleet();
    slow.delay = Duration::from_secs(5);
    let reply = api_of(slow).get("/api/v1/search/metric_names").await;
    reply.fails(503, "timeout", "query timed out in query execution");
}

#[tokio::test]
async fn search_is_disabled_by_default() {
    let api = Api::new(fleet());
    let text = "the search API is experimental and disabled; start with --enable-feature=search-api to enable it";
    for path in ["metric_names", "label_names", "label_values"] {
        api.get(&format!("/api/v1/search/{path}"))
            .await
            .fails(500, "unavailable", text);
    }
}
