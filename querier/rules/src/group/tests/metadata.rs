//! The type, unit and help text of recorded series, and alerts without them.

use super::*;
use model::metadata::MetricType;

const INPUT: &str = r#"sent_total{__type__="counter", __unit__="bytes", job="a"} 1+1x20
    plain_total{job="a"} 1+1x20
    native {{schema:0 count:1 sum:1 buckets:[1]}}x20"#;

const LABELLED: &str = "type-and-unit-labels";
const DEDUCED: &str = "type-and-unit-labels auto-recording-metadata";

async fn start(rules: &str, features: &str) -> (Arc<Site>, Group) {
    let site = Site::new();
    for series in INPUT.lines() {
        site.storage.load(series.trim(), 0, MINUTE).await.unwrap();
    }
    let mut context = site.context();
    context.options.metadata = Features::new(|name| features.contains(name));
    (site, Group::resume(Tenant::default(), spec(rules), Arc::new(context)))
}

/// The type and unit in the labels of each series that `expr` selects.
async fn typed(site: &Site, expr: &str, at: Timestamp) -> Vec<String> {
    let found = backend::vector(site.storage.query(&Tenant::default(), expr, at, false).await.unwrap());
    let text = |it: VectorSample| {
        ["__type__", "__unit__"]
            .map(|name| it.labels.get(name).unwrap_or("-"))
            .join(" ")
    };
    found.unwrap().into_iter().map(text).collect()
}

#[tokio::test]
async fn recorded_type_and_unit_follow_the_rule_and_the_features() {
    let declared = "metadata: {type: summary, unit: s}";
    for (features, expr, keys, expected) in [
        ("", "sent_total", declared, "- -"),
        (
            "auto-recording-metadata metadata-wal-records",
            "sent_total",
            declared,
            "- -",
        ),
        (LABELLED, "sent_total", "labels: {__type__: gauge}", "- -"),
        (LABELLED, "sent_total", declared, "summary s"),
        (LABELLED, "native", declared, "summary s"),
        (LABELLED, "sent_total", "metadata: {type: unknown, unit: s}", "- s"),
        (DEDUCED, "sent_total", declared, "summary s"),
        (DEDUCED, "native", declared, "histogram s"),
        (DEDUCED, "rate(native[5m])", "", "gaugehistogram -"),
        (
            DEDUCED,
            "topk(1, 0 < (sent_total)) and on () vector(1)",
            "",
            "counter bytes",
        ),
        (
            DEDUCED,
            r#"label_replace(plain_total, "a", "b", "", "")"#,
            "",
            "counter -",
        ),
        (
            DEDUCED,
            r#"label_replace(vector(1), "__name__", "a_total", "", "")"#,
            "",
            "gauge -",
        ),
        (DEDUCED, "sum by (__name__, __unit__) (sent_total)", "", "gauge -"),
        (DEDUCED, "sent_total or on () vector(1)", "", "gauge -"),
        (DEDUCED, "sent_total >= sent_total", "", "gauge -"),
    ] {
        let (site, mut group) = start(&format!("{{record: out, expr: '{expr}', {keys}}}"), features).await;
        assert_eq!(group.evaluate_present(5 * MINUTE).await.failures, 0, "{expr}");
        assert_eq!(
            typed(&site, "out", 5 * MINUTE).await,
            [expected],
            "{features}: {expr}, {keys}"
        );
    }
}

#[tokio::test]
async fn metadata_is_written_only_with_its_feature() {
    use MetricType::*;
    let rule = "{record: out, expr: plain_total or native, metadata: {unit: s, help: Text.}}";
    for (features, expected) in [
        (DEDUCED, vec![]),
        ("metadata-wal-records", vec![Unknown]),
        ("metadata-wal-records auto-recording-metadata", vec![Counter, Histogram]),
    ] {
        let (site, mut group) = start(rule, features).await;
        group.evaluate_present(MINUTE).await;
        assert_eq!(site.value("count(out)", MINUTE).await, Some(2.0));
        let mut written = site.metadata.lock().clone();
        written.sort_by_key(|metadata| metadata.kind.as_str());
        assert!(written.iter().all(|it| it.unit == "s" && it.help == "Text."));
        assert_eq!(Vec::from_iter(written.iter().map(|it| it.kind)), expected);
    }
}

#[tokio::test]
async fn series_of_the_former_type_ends_when_the_metadata_changes() {
    let rule = |kind| format!("{{record: out, expr: vector(1), metadata: {{type: {kind}}}}}");
    let (site, mut group) = start(&rule("gauge"), LABELLED).await;
    group.evaluate_present(0).await;
    group.redefine(spec(&rule("info")));
    group.evaluate_present(MINUTE).await;
    assert_eq!(typed(&site, "out", MINUTE).await, ["info -"]);
}

#[tokio::test]
async fn alerts_have_no_type_or_unit_but_continue_stored_ones_that_do() {
    let rule = "{alert: A, expr: sent_total, for: 9m, labels: {__unit__: x}, annotations: {a: '{{$labels.__unit__}}'}}";
    let (site, mut group) = start(rule, DEDUCED).await;
    let stored = r#"ALERTS_FOR_STATE{__type__="counter", __unit__="x", alertname="A", job="a"} 0x9"#;
    site.storage.load(stored, 0, MINUTE).await.unwrap();
    group.evaluate_present(10 * MINUTE).await;
    assert_eq!(typed(&site, "ALERTS{alertstate='firing'}", 10 * MINUTE).await, ["- -"]);
    let sent = site.sent.lock();
    assert_eq!(sent[0].labels, Labels::empty().with("alertname", "A").with("job", "a"));
    assert_eq!(sent[0].annotations.get("a"), Some("bytes"));
}

#[test]
fn metadata_is_validated_and_listed() {
    let parse = |rule| {
        parse_file(
            "f",
            &format!("groups: [{{name: g, rules: [{{expr: up, {rule}}}]}}]"),
            Default::default(),
        )
    };
    for (rule, cause) in [
        ("alert: A, metadata: {}", "cannot have metadata"),
        ("record: a, metadata: {type: Gauge}", "one of unknown, counter"),
        ("record: a, metadata: {units: s}", "units"),
    ] {
        assert!(parse(rule).unwrap_err().to_string().contains(cause), "{rule}");
    }
    for (rule, expected) in [
        ("alert: A, metadata: null, labels: {metadata: a}", "null"),
        ("record: a, metadata: {type: ''}", "null"),
        (
            "record: a, metadata: {type: info, help: 'a: b'}",
            r#"{"help":"a: b","type":"info"}"#,
        ),
    ] {
        let expected: serde_json::Value = expected.parse().unwrap();
        assert_eq!(parse(rule).unwrap()[0].to_json()["rules"][0]["metadata"], expected);
    }
}
