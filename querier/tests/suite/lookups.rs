//! Tests lookups as Grafana, promtool, pint and other clients make them.

use crate::common::{
    Memory, NOW,
    api::{Api, encoded},
    fleet,
};
use http::{Method, StatusCode};
use querier::QuerierSettings;
use serde_json::json;

fn api() -> Api {
    Api::new(fleet())
}

// --- Grafana -----------------------------------------------------------------------------------------------------

#[tokio::test]
async fn label_names_with_grafana_parameters_are_listed_by_get_and_post() {
    let form = format!(
        "start=1709250000&end=1709251200&limit=40000&match[]={}",
        encoded("{__name__!=\"\"}")
    );
    let expected = r#"{"status":"success","data":["__name__","code","http.status","instance","job"]}"#;
    api().post("/api/v1/labels", &form).await.is(expected);
    api().get(&format!("/api/v1/labels?{form}")).await.is(expected);
}

#[tokio::test]
async fn label_names_beyond_the_limit_are_truncated_with_a_warning() {
    let reply = api().post("/api/v1/labels", "limit=2").await;
    let expected = concat!(
        r#"{"status":"success","data":["__name__","code"],"#,
        r#""warnings":["results truncated due to limit"]}"#
    );
    reply.is(expected);
    assert_eq!(reply.headers["cache-control"], "no-store");
    let whole = api().post("/api/v1/labels", "limit=0").await.json();
    assert_eq!(
        (whole["data"].as_array().unwrap().len(), &whole["warnings"]),
        (5, &json!(null))
    );
    let exact = api().post("/api/v1/labels", "limit=5").await.json();
    assert_eq!(exact["warnings"], json!(null), "nothing was cut");
}

#[tokio::test]
async fn values_of_the_name_label_list_all_metric_names() {
    let reply = api()
        .get("/api/v1/label/__name__/values?start=1709250000&end=1709251200&limit=40000")
        .await;
    assert_eq!(reply.data(), json!(["dotted.name", "http_requests_total", "up"]));
}

#[tokio::test]
async fn label_values_accept_escaped_plain_and_percent_encoded_utf8_names() {
    let expected = json!(["5\"0\\0\n"]);
    assert_eq!(
        api().get("/api/v1/label/U__http_2e_status/values").await.data(),
        expected
    );
    assert_eq!(api().get("/api/v1/label/http.status/values").await.data(), expected);
    assert_eq!(api().get("/api/v1/label/http%2Estatus/values").await.data(), expected);
}

#[tokio::test]
async fn series_lookup_by_post_returns_matching_label_sets() {
    let form = format!("match[]={}&limit=40000&start=1709250000&end=1709251200", encoded("up"));
    let expected = concat!(
        r#"{"status":"success","data":[{"__name__":"up","instance":"a:1","job":"node"},"#,
        r#"{"__name__":"up","instance":"b:1","job":"node"}]}"#
    );
    api().post("/api/v1/series", &form).await.is(expected);
    let everything = format!("match[]={}&limit=40000", encoded("{__name__!=\"\"}"));
    assert_eq!(
        api()
            .post("/api/v1/series", &everything)
            .await
            .data()
            .as_array()
            .unwrap()
            .len(),
        5
    );
}

#[tokio::test]
async fn metadata_is_filtered_by_metric_and_cut_by_limits() {
    let expected = concat!(
        r#"{"status":"success","data":{"http_requests_total":[{"type":"counter","unit":"","help":"Requests"},"#,
        r#"{"type":"counter","unit":"","help":"Requests, differently"}],"#,
        r#""up":[{"type":"gauge","unit":"","help":"Whether it is up"}]}}"#
    );
    api().get("/api/v1/metadata?limit=40000").await.is(expected);
    let one = api().get("/api/v1/metadata?metric=up").await.data();
    assert_eq!(
        one,
        json!({"up": [{"type": "gauge", "help": "Whether it is up", "unit": ""}]})
    );
    let cut = api().get("/api/v1/metadata?limit=1&limit_per_metric=1").await.data();
    assert_eq!(
        cut,
        json!({"http_requests_total": [{"type": "counter", "help": "Requests", "unit": ""}]})
    );
    assert_eq!(api().get("/api/v1/metadata?metric=none").await.data(), json!({}));
}

#[tokio::test]
async fn exemplar_query_with_millisecond_times_returns_an_empty_list() {
    let form = format!("query=test&start={}&end={}", NOW - 3_600_000, NOW);
    api()
        .post("/api/v1/query_exemplars", &form)
        .await
        .is(r#"{"status":"success","data":[]}"#);
}

#[tokio::test]
async fn exemplar_query_returns_exemplars_of_its_selectors_within_the_range() {
    let query = encoded("rate(http_requests_total{code=\"200\"}[5m]) > 0");
    let reply = api()
        .get(&format!(
            "/api/v1/query_exemplars?query={query}&start=1709250000&end=1709251200"
        ))
        .await;
    let expected = concat!(
        r#"{"status":"success","data":[{"seriesLabels":{"__name__":"http_requests_total","code":"200"},"#,
        r#""exemplars":[{"labels":{"trace_id":"abc"},"value":"0.25","timestamp":1709251170}]}]}"#
    );
    reply.is(expected);
    let earlier = api()
        .get(&format!("/api/v1/query_exemplars?query={query}&start=0&end=10"))
        .await;
    assert_eq!(earlier.data(), json!([]));
}

#[tokio::test]
async fn rules_and_alerts_are_empty_and_validate_parameters() {
    api()
        .get("/api/v1/rules")
        .await
        .is(r#"{"status":"success","data":{"groups":[]}}"#);
    api()
        .get("/api/v1/rules?type=alert")
        .await
        .is(r#"{"status":"success","data":{"groups":[]}}"#);
    api()
        .get("/api/v1/alerts")
        .await
        .is(r#"{"status":"success","data":{"alerts":[]}}"#);
    let wrong = [
        ("type=foo", "type", "not supported value \"foo\""),
        (
            "exclude_alerts=x",
            "exclude_alerts",
            "error converting exclude_alerts: strconv.ParseBool: parsing \"x\": invalid syntax",
        ),
        (
            "group_next_token=a",
            "group_next_token",
            "group_limit needs to be present in order to paginate over the groups",
        ),
        ("group_limit=0", "group_limit", "group_limit needs to be greater than 0"),
        (
            "group_limit=x",
            "group_limit",
            "group_limit needs to be a valid number: strconv.ParseInt: parsing \"x\": invalid syntax",
        ),
        (
            "group_limit=1&group_next_token=a",
            "group_next_token",
            "invalid group_next_token 'a'. were rule groups changed?",
        ),
    ];
    for (parameters, name, reason) in wrong {
        let reply = api().get(&format!("/api/v1/rules?{parameters}")).await;
        reply.fails(400, "bad_data", &format!("invalid parameter \"{name}\": {reason}"));
    }
}

#[tokio::test]
async fn buildinfo_response_makes_grafana_detect_prometheus_rather_than_mimir() {
    let info = api().get("/api/v1/status/buildinfo").await.data();
    let version: Vec<u32> = info["version"]
        .as_str()
        .unwrap()
        .split('.')
        .map(|part| part.parse().unwrap())
        .collect();
    assert!(version >= vec![2, 24, 0], "{version:?}");
    assert_eq!(info["narthexVersion"], "0.1.0");
    assert_eq!(info["revision"], "abc");
    assert_eq!(info.get("features"), None, "Grafana would take us for Mimir");
    assert!(
        info.as_object().unwrap().values().all(|value| value.is_string()),
        "{info}"
    );
}

// --- pint, promtool, the Prometheus UI -------------------------------------------------------------------------------

#[tokio::test]
async fn status_routes_return_flags_and_config() {
    let reply = api().get("/api/v1/status/flags").await;
    reply.is(r#"{"status":"success","data":{"data.dir":"./data","http.address":"127.0.0.1:10902"}}"#);
    let config = api().get("/api/v1/status/config").await.data();
    assert_eq!(config, json!({"yaml": "data:\n  dir: ./data\n"}));
}

#[tokio::test]
async fn promtool_extreme_time_bounds_are_accepted() {
    let window = "start=-9223309901257974&end=9223309901257974";
    let series = api().get(&format!("/api/v1/series?match[]=old&{window}")).await.data();
    assert_eq!(series, json!([{"__name__": "old", "job": "gone"}]));
    let values = api().get(&format!("/api/v1/label/job/values?{window}")).await.data();
    assert_eq!(values, json!(["gone", "node"]));
    let names = "start=-292273086-05-16T16%3A47%3A06Z&end=292277025-08-18T07%3A12%3A54.999999999Z";
    assert_eq!(
        api().get(&format!("/api/v1/labels?match[]=old&{names}")).await.data(),
        json!(["__name__", "job"])
    );
}

#[tokio::test]
async fn status_routes_return_runtime_info_and_head_statistics() {
    let info = api().get("/api/v1/status/runtimeinfo").await.data();
    assert_eq!(info["startTime"], "2024-02-29T23:59:00Z");
    assert_eq!(info["serverTime"], "2024-03-01T00:00:00Z");
    assert_eq!(
        (&info["storageRetention"], &info["reloadConfigSuccess"]),
        (&json!("15d"), &json!(true))
    );
    let expected = concat!(
        r#"{"status":"success","data":{"headStats":{"numSeries":3,"numLabelPairs":4,"chunkCount":5,"minTime":6,"#,
        r#""maxTime":7},"seriesCountByMetricName":[{"name":"up","value":2}],"labelValueCountByLabelName":[],"#,
        r#""memoryInBytesByLabelName":[],"seriesCountByLabelValuePair":[]}}"#
    );
    api().get("/api/v1/status/tsdb?limit=1").await.is(expected);
    for limit in ["0", "-1", "x"] {
        let reply = api().get(&format!("/api/v1/status/tsdb?limit={limit}")).await;
        reply.fails(400, "bad_data", "limit must be a positive number");
    }
}

#[tokio::test]
async fn status_lists_local_blocks() {
    let blocks = api().get("/api/v1/status/tsdb/blocks").await.data();
    assert_eq!(blocks, json!({"blocks": [{"level": 1}, {"level": 2}]}));
}

#[tokio::test]
async fn self_metrics_are_served_as_json() {
    let tasks = json!({"name": "tasks", "labels": {"kind": "a"}, "value": "2"});
    assert_eq!(
        api().get("/api/v1/status/self_metrics").await.data(),
        json!([{"name": "tasks", "type": "gauge", "help": "What is to do.", "unit": "", "metrics": [tasks]}])
    );
}

#[tokio::test]
async fn status_reports_wal_replay_and_features() {
    assert_eq!(
        api().get("/api/v1/status/walreplay").await.data(),
        json!({"min": 0, "max": 0, "current": 0})
    );
    let features = api().get("/api/v1/features").await.data();
    assert_eq!(features["promql_functions"]["rate"], true);
    assert_eq!(features["promql_operators"]["bitand"], true);
    assert_eq!(
        features["promql_functions"]["info"], false,
        "experimental functions are off"
    );
    assert_eq!(
        (&features["promql"]["anchored"], &features["api"]["search"]),
        (&json!(true), &json!(false))
    );
}

#[tokio::test]
async fn target_and_notification_routes_return_empty_results() {
    let targets =
        |counts: serde_json::Value| json!({"activeTargets": [], "droppedTargets": [], "droppedTargetCounts": counts});
    for (state, counts) in [("any", json!({})), ("Dropped", json!({})), ("active", json!(null))] {
        let reply = api().get(&format!("/api/v1/targets?state={state}")).await;
        assert_eq!(reply.data(), targets(counts), "{state}");
    }
    let alertmanagers = json!({"activeAlertmanagers": [], "droppedAlertmanagers": []});
    assert_eq!(api().get("/api/v1/alertmanagers").await.data(), alertmanagers);
    assert_eq!(
        api().get("/api/v1/scrape_pools").await.data(),
        json!({"scrapePools": []})
    );
    let uri = "/api/v1/targets/metadata?match_target={job=%22a%22}&limit=1";
    assert_eq!(api().get(uri).await.data(), json!([]));
    assert_eq!(api().get("/api/v1/notifications").await.data(), json!([]));
    let live = api().get("/api/v1/notifications/live").await;
    assert_eq!((live.status, live.body.len()), (StatusCode::NO_CONTENT, 0));
}

#[tokio::test]
async fn parse_query_returns_the_syntax_tree() {
    let query = encoded("sum by (job) (rate(up{job=~\"n.*\"}[5m] offset 1m)) / on (job) group_left () -(up) > bool 2");
    let tree = api().get(&format!("/api/v1/parse_query?query={query}")).await.data();
    let rate = &tree["lhs"]["lhs"]["expr"];
    assert_eq!(tree["op"], ">");
    assert_eq!(tree["bool"], true);
    assert_eq!(tree["rhs"], json!({"type": "numberLiteral", "val": "2"}));
    assert_eq!(tree["lhs"]["lhs"]["grouping"], json!(["job"]));
    let matching = &tree["lhs"]["matching"];
    assert_eq!(
        (&matching["card"], &matching["labels"], &matching["on"]),
        (&json!("many-to-one"), &json!(["job"]), &json!(true))
    );
    let function = json!({"name": "rate", "argTypes": ["matrix"], "variadic": 0, "returnType": "vector"});
    assert_eq!(rate["func"], function);
    let selector = json!({
        "type": "matrixSelector",
        "name": "up",
        "range": 300_000,
        "offset": 60_000,
        "rangeExpr": null,
        "offsetExpr": null,
        "matchers": [
            {"name": "job", "value": "n.*", "type": "=~"},
            {"name": "__name__", "value": "up", "type": "="},
        ],
        "timestamp": null,
        "startOrEnd": null,
        "anchored": false,
        "smoothed": false,
    });
    assert_eq!(rate["args"], json!([selector]));
    let at = api()
        .post(
            "/api/v1/parse_query",
            "query=topk(3, max_over_time(x[1h:5m] @ start())) or y @ 12.5",
        )
        .await
        .data();
    assert_eq!(
        (&at["rhs"]["timestamp"], &at["rhs"]["startOrEnd"]),
        (&json!(12_500), &json!(null))
    );
    let subquery = &at["lhs"]["expr"]["args"][0];
    assert_eq!(
        (&subquery["type"], &subquery["step"]),
        (&json!("subquery"), &json!(300_000))
    );
    assert_eq!(subquery["startOrEnd"], "start");
    assert_eq!(at["lhs"]["param"], json!({"type": "numberLiteral", "val": "3"}));
    let wrong = api().get("/api/v1/parse_query?query=sum(").await;
    wrong.fails(
        400,
        "bad_data",
        "invalid parameter \"query\": 1:5: parse error: unclosed left parenthesis",
    );
}

#[tokio::test]
async fn format_query_pretty_prints_or_reports_the_parse_error() {
    let expected = r#"{"status":"success","data":"sum by (job) (rate(up{a=\"b\"}[5m]))"}"#;
    api()
        .post("/api/v1/format_query", "query=sum(rate(up{a='b'}[5m]))by(job)")
        .await
        .is(expected);
    let wrong = api().get("/api/v1/format_query?query=invalid_expression/").await;
    wrong.fails(
        400,
        "bad_data",
        "invalid parameter \"query\": 1:20: parse error: unexpected end of input",
    );
}

// --- Federation ----------------------------------------------------------------------------------------------------

#[tokio::test]
async fn federate_returns_the_newest_sample_of_each_series() {
    let all = encoded("{__name__=~\".+\"}");
    let reply = api().get(&format!("/federate?match[]={all}&match[]=up")).await;
    assert_eq!(reply.status, StatusCode::OK);
    assert!(
        reply.headers["content-type"]
            .to_str()
            .unwrap()
            .starts_with("text/plain; version=0.0.4")
    );
    let expected = concat!(
        "# TYPE dotted_name untyped\n",
        "dotted_name{http_status=\"5\\\"0\\\\0\\n\",instance=\"\"} 3 1709251170000\n",
        "# TYPE http_requests_total untyped\n",
        "http_requests_total{code=\"200\",instance=\"\"} 1.23456785e+07 1709251170000\n",
        "# TYPE up untyped\n",
        "up{instance=\"a:1\",job=\"node\"} 1 1709251185000\n",
        "up{instance=\"b:1\",job=\"node\"} 0 1709251170000\n",
    );
    assert_eq!(reply.text(), expected);
    let accept = [(
        "accept",
        "text/plain;version=1.0.0;escaping=allow-utf-8;q=0.4,*/*;q=0.2",
    )];
    let reply = api()
        .call(Method::GET, &format!("/federate?match[]={all}"), &accept, "")
        .await;
    let expected = "{\"dotted.name\",\"http.status\"=\"5\\\"0\\\\0\\n\",instance=\"\"} 3 1709251170000\n";
    assert!(reply.text().contains(expected), "{}", reply.text());
    assert!(
        reply.text().contains("# TYPE \"dotted.name\" untyped\n"),
        "{}",
        reply.text()
    );
    let everything = api().get("/federate?match[]={__name__=~%22.*%22}").await;
    assert_eq!(everything.status, StatusCode::OK, "{}", everything.text());
    assert!(everything.text().contains("up{instance=\"b:1\",job=\"node\"} 0"));
    // An empty selector matches every series.
    let everything = api().get("/federate?match[]={}").await;
    assert!(everything.text().contains("up{instance=\"b:1\",job=\"node\"} 0"));
    let wrong = api().get("/federate?match[]={a=1}").await;
    assert_eq!(wrong.status, StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn federation_keeps_colons_in_metric_names() {
    let rule = Memory::new().floats(
        &[("__name__", "job:rate:sum"), ("instance", "a")],
        &[(NOW - 1_000, 1.0)],
    );
    let api = Api::with(rule.shared(), QuerierSettings::default());
    let expected = "# TYPE job:rate:sum untyped\njob:rate:sum{instance=\"a\"} 1 1709251199000\n";
    for accept in ["*/*", "text/plain;version=1.0.0;escaping=allow-utf-8"] {
        let reply = api
            .call(Method::GET, "/federate?match[]=job:rate:sum", &[("accept", accept)], "")
            .await;
        assert_eq!(reply.text(), expected, "{accept}");
    }
}
