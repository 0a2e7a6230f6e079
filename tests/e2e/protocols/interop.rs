//! Narthex and Prometheus 3.17 get the same OTLP and must return the same samples and exemplars.

use super::{JSON, SDK_SERIES, get, latest, post, python};
use crate::interop::fleet::Node;
use anyhow::{Result, ensure};
use loadtest::harness::clock::now_ms;
use serde_json::{Value, json};

/// Starts Narthex and Prometheus with the same `otlp` configuration section and feature flags.
fn start(section: &Value, features: &str) -> Result<[Node; 2]> {
    let narthex = Node::narthex(None)?;
    let keys = section.as_object().into_iter().flatten();
    let flags: Value = keys
        .map(|(key, value)| (key.replace('_', "-"), value.clone()))
        .collect();
    let file = format!("--config.file={}", narthex.file("narthex.yml", json!({"otlp": flags}))?);
    let features = format!("--enable-feature={features}");
    let flags = [
        "--web.enable-otlp-receiver",
        "--enable-feature=exemplar-storage",
        &features,
    ];
    let prometheus = Node::prometheus(&json!({"otlp": section}).to_string())?.start(&flags)?;
    Ok([
        narthex.start(&[&file, &features, "--otlp.derive-instance=false"])?,
        prometheus,
    ])
}

fn compare(nodes: &[Node; 2], case: &str) -> Result<()> {
    let read = |node: &Node| -> Result<Vec<String>> {
        let mut samples = get(&node.launch, "/api/v1/query", r#"{__name__=~".+"}[1h]"#, "")?;
        // Prometheus stores no zero at the start of a total.
        for series in samples["result"]
            .as_array_mut()
            .into_iter()
            .flatten()
            .filter(|_| case.contains("deltatocumulative"))
        {
            for key in ["values", "histograms"] {
                if let Some(Value::Array(points)) = series.get_mut(key) {
                    points.retain(|point| point[1] != "0" && point[1]["count"] != "0");
                }
            }
        }
        // When converting deltas, Prometheus keeps only the exemplars of a series' first delta, so they are not
        // compared.
        let with_exemplars = if case.contains("deltatocumulative") {
            "none"
        } else {
            r#"{__name__=~".+"}"#
        };
        let exemplars = get(&node.launch, "/api/v1/query_exemplars", with_exemplars, "")?;
        let series = [&samples["result"], &exemplars]
            .into_iter()
            .filter_map(Value::as_array)
            .flatten();
        Ok(series.map(Value::to_string).collect())
    };
    let (ours, theirs) = (read(&nodes[0])?, read(&nodes[1])?);
    let only = |one: &[String], other: &[String]| {
        let lines = one.iter().filter(|line| !other.contains(line));
        lines.take(8).map(|line| format!("\n{line}")).collect::<String>()
    };
    let (extra, missing) = (only(&ours, &theirs), only(&theirs, &ours));
    ensure!(
        ours.len() > 5 && extra.is_empty() && missing.is_empty(),
        "{case}\nonly in Narthex:{extra}\nonly in Prometheus:{missing}"
    );
    Ok(())
}

/// Returns an OTLP request with every combination of hard-to-translate names, units and attributes, and with the metric
/// kinds that the Python SDK cannot send.
fn awkward_request() -> Vec<u8> {
    let now = now_ms() * 1_000_000;
    let attribute = |key: &str, value: Value| json!({"key": key, "value": value});
    let text = |key: &str| attribute(key, json!({"stringValue": key}));
    let names = [
        "a.b",
        "a__b.",
        "1st",
        "x.total",
        "total.x",
        "x_ratio",
        "x.seconds",
        "größe",
        "x_per_second",
        "a:b",
    ];
    let units = [
        "", "1", "s", "By/s", "{x}/s", "1/d", "%", "TiBy", "m/s2", "°C", "a b/{c}", "$/€",
    ];
    let mut metrics = Vec::new();
    for (name, unit) in names.iter().flat_map(|name| units.map(|unit| (name, unit))) {
        for (kind, is_monotonic) in [("gauge", false), ("sum", false), ("sum", true)] {
            let case = attribute("case", json!({"intValue": metrics.len()}));
            let points = [json!({"timeUnixNano": now, "asInt": "1", "attributes": [case]})];
            let data = json!({"dataPoints": points, "aggregationTemporality": 2, "isMonotonic": is_monotonic});
            metrics.push(json!({"name": name, "unit": unit, kind: data}));
        }
    }
    let mut attributes: Vec<_> = ["a.b", "a_b", "a..b", "_x", "__y__", "1z", "job", "zone", "ü.v"]
        .map(text)
        .into();
    let list = [
        attribute("z", json!({"doubleValue": 1e21})),
        attribute("a", json!({"boolValue": true})),
    ];
    attributes.extend([
        attribute("map", json!({"kvlistValue": {"values": list}})),
        attribute("bytes", json!({"bytesValue": "AQID/w=="})),
        attribute("empty", json!({})),
    ]);
    let quantiles = json!([{"value": 1}, {"quantile": 0.999, "value": "Infinity"}]);
    let summary = |at: i64| json!({"timeUnixNano": at, "attributes": attributes, "count": 2, "sum": 3, "quantileValues": quantiles});
    let points = [summary(now - 400_000_000_000), summary(now)];
    metrics.push(json!({"name": "summary", "summary": {"dataPoints": points}}));
    let side = |offset: i32| json!({"offset": offset, "bucketCounts": [1, 2, 3, 4, 5, 6]});
    let points = [
        json!({"timeUnixNano": now, "scale": 10, "count": 43, "zeroCount": 1, "positive": side(-3), "negative": side(7)}),
    ];
    metrics.push(json!({"name": "fine", "exponentialHistogram": {"aggregationTemporality": 2, "dataPoints": points}}));
    let resource = json!({"attributes": [text("service.name"), text("zone"), text("k8s.pod.name")]});
    let request = json!({"resourceMetrics": [{"resource": resource, "scopeMetrics": [{"metrics": metrics}]}]});
    request.to_string().into_bytes()
}

#[test]
#[ignore = "needs Prometheus 3.17: make interop"]
fn otlp_is_translated_as_in_prometheus() -> Result<()> {
    let strategy = |name: &str| json!({"translation_strategy": name});
    let promoted = json!({
        "promote_resource_attributes": ["cloud.zone", "zone"], "promote_scope_metadata": true,
        "keep_identifying_resource_attributes": true, "convert_histograms_to_nhcb": true,
    });
    let all = json!({
        "promote_all_resource_attributes": true, "ignore_resource_attributes": ["service.name"],
        "label_name_underscore_sanitization": false, "label_name_preserve_multiple_underscores": false,
    });
    let cases = [
        (strategy("UnderscoreEscapingWithSuffixes"), "search-api", "cumulative"),
        (
            strategy("UnderscoreEscapingWithoutSuffixes"),
            "otlp-deltatocumulative",
            "delta",
        ),
        (
            strategy("NoUTF8EscapingWithSuffixes"),
            "otlp-native-delta-ingestion",
            "delta",
        ),
        (strategy("NoTranslation"), "search-api", "cumulative"),
        (promoted, "type-and-unit-labels", "cumulative"),
        (all, "search-api", "cumulative"),
    ];
    for (number, (section, features, temporality)) in cases.into_iter().enumerate() {
        let (nodes, path) = (start(&section, features)?, "/api/v1/otlp/v1/metrics");
        let [ours, theirs] = nodes
            .each_ref()
            .map(|node| format!("http://{}{path}", node.launch.url.authority));
        python("otel_sdk.py", &[temporality, &ours, &theirs], "none")?;
        if number == 0 {
            assert_eq!(latest(&nodes[1].launch, "")?, SDK_SERIES);
        }
        let request = awkward_request();
        for node in &nodes {
            let response = post(&node.launch, path, JSON, &request)?;
            ensure!(
                response.status == 200 && response.body.len() <= 2,
                "{}",
                response.text()
            );
        }
        compare(&nodes, &format!("{section} with {features}"))?;
    }
    Ok(())
}
