use super::*;
use crate::otlp::{
    self, Delta, Message, Options, Promoted, messages::collector::metrics::v1::ExportMetricsServiceRequest,
};
use serde_json::{Value, json};

const NOW_NANOS: u64 = NOW as u64 * 1_000_000;

fn attributes(pairs: &[(&str, &str)]) -> Value {
    let attribute = |(key, value): &(&str, &str)| json!({"key": key, "value": {"stringValue": value}});
    pairs.iter().map(attribute).collect()
}

/// Builds an OTLP/JSON metric with one data point, whose timestamp defaults to `NOW`.
fn metric(name: &str, kind: &str, temporality: u8, mut point: Value) -> Value {
    let fields = point.as_object_mut().unwrap();
    fields.entry("timeUnixNano").or_insert(NOW_NANOS.to_string().into());
    json!({"name": name, kind: {"dataPoints": [point], "aggregationTemporality": temporality, "isMonotonic": true}})
}

fn encode(resource: &[(&str, &str)], metrics: &[Value]) -> Vec<u8> {
    let scope = json!({"scope": {"name": "lib", "version": "1"}, "metrics": metrics});
    let request =
        json!({"resourceMetrics": [{"resource": {"attributes": attributes(resource)}, "scopeMetrics": [scope]}]});
    transcode(request.to_string().as_bytes()).unwrap()
}

fn transcode(json: &[u8]) -> Result<Vec<u8>, String> {
    let mut body = Vec::new();
    otlp::json::transcode(json, &mut body, 1 << 20)
        .map(|()| body)
        .map_err(|fault| fault.text)
}

fn read(body: &[u8], options: &Options) -> Result<Vec<String>, String> {
    decode(&Document::Otlp(Box::new(otlp::Document::new(body, options, NOW)?)))
}

fn every_kind() -> Vec<Value> {
    let exemplar = json!({"asDouble": 3, "timeUnixNano": 5_000_000, "traceId": "0A".repeat(16)});
    let explicit = json!({"count": "6", "sum": 9.5, "explicitBounds": [0.5, 5], "bucketCounts": [1, "2", 3], "exemplars": [exemplar]});
    let positive = json!({"offset": -1, "bucketCounts": [1, 0, 2]});
    let exponential = json!({"count": 4, "sum": 7, "scale": 0, "zeroCount": 1, "positive": positive});
    let summary = json!({"count": 2, "sum": 3, "quantileValues": [{"quantile": 0.5, "value": 1.5}]});
    let labelled = attributes(&[
        ("a_b", "2"),
        ("a.b", "1"),
        ("1st", "x"),
        ("_p", "y"),
        ("job", "replaced"),
    ]);
    vec![
        metric(
            "requests.total",
            "sum",
            2,
            json!({"asInt": "-7", "attributes": labelled}),
        ),
        metric("level", "gauge", 0, json!({"asDouble": "NaN"})),
        metric("gone", "gauge", 0, json!({"flags": 1})),
        metric("took", "histogram", 2, explicit),
        metric("size", "exponentialHistogram", 2, exponential),
        metric("pause", "summary", 0, summary),
    ]
}

#[test]
fn every_otlp_metric_type_is_translated_to_prometheus_series() {
    let body = encode(&[("service.name", "api"), ("host.name", "h")], &every_kind());
    let expected = [
        r#"requests_total{a_b="1;2",job="api",key_1st="x",key_p="y"} -7 (counter)"#,
        r#"level{job="api"} NaN (gauge)"#,
        r#"gone{job="api"} stale (gauge)"#,
        r#"took_sum{job="api"} 9.5 (histogram)"#,
        r#"took_count{job="api"} 6 (histogram)"#,
        r#"took_bucket{job="api",le="0.5"} 1 (histogram)"#,
        r#"took_bucket{job="api",le="5"} 3 # {trace_id="0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a"} 3 @5 (histogram)"#,
        r#"took_bucket{job="api",le="+Inf"} 6 (histogram)"#,
        r#"size{job="api"} {count:4, sum:7, [-0,0]:1, (0.5,1]:1, (2,4]:2} (histogram)"#,
        r#"pause_sum{job="api"} 3 (summary)"#,
        r#"pause_count{job="api"} 2 (summary)"#,
        r#"pause{job="api",quantile="0.5"} 1.5 (summary)"#,
        r#"target_info{host_name="h",job="api"} 1 (gauge  Target metadata)"#,
    ];
    let options = Options {
        derive_instance: false,
        ..Options::default()
    };
    assert_eq!(read(&body, &options).unwrap(), expected);
    // Re-encode with the generated encoder, which packs repeated fields and orders fields differently. The result must
    // not change.
    let packed = ExportMetricsServiceRequest::decode(&body[..]).unwrap().encode_to_vec();
    assert_eq!(read(&packed, &options).unwrap(), expected);
}

#[test]
fn ids_of_an_exemplar_replace_attributes_of_the_same_name() {
    // The replaced attribute does not count towards the length limit either.
    let long = "x".repeat(200);
    let others = attributes(&[("trace_id", &long), ("span_id", "logged")]);
    let exemplar = json!({"asInt": 3, "traceId": "0a".repeat(16), "filteredAttributes": others});
    let body = encode(
        &[],
        &[metric("n", "sum", 2, json!({"asInt": 1, "exemplars": [exemplar]}))],
    );
    let labels = format!(r#"{{span_id="logged",trace_id="{}"}}"#, "0a".repeat(16));
    let expected = format!("n_total{{}} 1 # {labels} 3 @0 (counter)");
    assert_eq!(read(&body, &Options::default()).unwrap(), [expected]);
}

#[test]
fn resource_with_only_identifying_attributes_has_a_target_info_if_they_are_kept() {
    let infos = |resource: &[(&str, &str)], keep_identifying_attributes| {
        let options = Options {
            keep_identifying_attributes,
            ..Options::default()
        };
        let body = encode(resource, &[metric("level", "gauge", 0, json!({"asInt": 1}))]);
        read(&body, &options).unwrap().split_off(1)
    };
    let expected = r#"target_info{job="api",service_name="api"} 1 (gauge  Target metadata)"#;
    assert_eq!(infos(&[("service.name", "api")], true), [expected]);
    assert_eq!(infos(&[("service.name", "api")], false), [""; 0]);
    assert_eq!(infos(&[("service.namespace", "shop")], true), [""; 0]);
}

/// Returns the `instance` of a gauge with these resource and point attributes, and that of its `target_info`.
fn instances(resource: &[(&str, &str)], own: &[(&str, &str)], options: &Options) -> Vec<String> {
    let point = json!({"asDouble": 1, "attributes": attributes(own)});
    let lines = read(&encode(resource, &[metric("level", "gauge", 0, point)]), options).unwrap();
    let instance = |line: &String| {
        let (_, rest) = line.split_once("{instance=\"").or(line.split_once(",instance=\""))?;
        Some(rest.split_once('"')?.0.to_owned())
    };
    Vec::from_iter(lines.iter().map(|line| instance(line).unwrap_or_default()))
}

#[test]
fn instance_is_derived_from_the_process_and_is_the_same_on_target_info() {
    let (namespace, pod, host) = (
        ("k8s.namespace.name", "shop"),
        ("k8s.pod.name", "web-0"),
        ("host.name", "web-0"),
    );
    let (service, pid, long) = (("service.name", "api"), ("process.pid", "7"), "é".repeat(2000));
    let derived = |resource: &[(&str, &str)]| {
        let found = instances(resource, &[], &Options::default());
        assert_eq!(found, [&*found[0]; 2]);
        found[0].clone()
    };
    for (resource, expected) in [
        (&[service, namespace][..], ""),
        (&[service, ("host.name", "")], ""),
        (&[host], "web-0"),
        (&[service, ("k8s.node.name", "node-1")], "node-1"),
        (&[service, host, pid], "web-0/7"),
        (&[pid, ("service.version", "2"), host], "web-0/7"),
        (
            &[pid, ("k8s.container.name", "app"), pod, host, namespace],
            "shop/web-0/app/7",
        ),
        (&[host, ("service.instance.id", "")], "web-0"),
        (&[host, ("service.instance.id", "own")], "own"),
        (&[host, ("container.id", "a")], "web-0/1128683d3baec00d"),
    ] {
        assert_eq!(derived(resource), expected);
    }
    let distinct = [
        derived(&[("container.id", "a")]),
        derived(&[("host.id", "a")]),
        derived(&[("k8s.pod.ip", "a")]),
        derived(&[("aws.ecs.task.arn", "a")]),
        derived(&[pod, ("k8s.pod.uid", "a")]),
        derived(&[pod, ("k8s.pod.uid", "b")]),
        derived(&[("host.name", &long), pid]),
        derived(&[("host.name", &long), ("process.pid", "8")]),
    ];
    assert!(distinct.iter().all(|value| (16..128).contains(&value.len())));
    assert_eq!(std::collections::BTreeSet::from_iter(&distinct).len(), distinct.len());
}

#[test]
fn derived_instance_yields_to_every_other_source_of_the_label() {
    let resource = [("host.name", "h"), ("process.pid", "7"), ("instance", "given")];
    let (own, mut options) = ([("instance", "own")], Options::default());
    assert_eq!(instances(&resource, &own, &options), ["own", "h/7"]);
    options.promoted = Promoted::AllExcept(Default::default());
    assert_eq!(instances(&resource, &[], &options), ["given", "given"]);
    options.host_as_instance = true;
    assert_eq!(instances(&resource, &own, &options), ["h", "h"]);
}

#[test]
fn metric_names_follow_the_escape_and_suffix_options() {
    for (kind, name, unit, expected) in [
        (
            "sum",
            "http.sent",
            "By",
            ["http_sent_bytes_total", "http_sent", "http.sent_bytes_total"],
        ),
        (
            "sum",
            "total.jobs",
            "{job}",
            ["jobs_total", "total_jobs", "total.jobs_total"],
        ),
        (
            "gauge",
            "1cpu__use",
            "1",
            ["_1cpu_use_ratio", "_1cpu__use", "1cpu__use_ratio"],
        ),
        (
            "gauge",
            "speed.meters",
            "m/s",
            ["speed_meters_per_second", "speed_meters", "speed.meters_per_second"],
        ),
    ] {
        let mut metric = metric(name, kind, 2, json!({"asInt": 1}));
        metric["unit"] = unit.into();
        let body = encode(&[], &[metric]);
        let strategies = [(true, true), (true, false), (false, true), (false, false)];
        for ((escape_names, add_suffixes), expected) in strategies.into_iter().zip(expected.into_iter().chain([name])) {
            let options = Options {
                escape_names,
                add_suffixes,
                ..Options::default()
            };
            assert_eq!(read(&body, &options).unwrap()[0].split('{').next(), Some(expected));
        }
    }
}

#[test]
fn promoted_resource_and_scope_attributes_become_labels() {
    let resource = [
        ("service.namespace", "shop"),
        ("service.name", "api"),
        ("zone", "a"),
        ("own", "no"),
    ];
    let point = json!({"asInt": 1, "attributes": attributes(&[("own", "yes")])});
    let options = Options {
        promoted: Promoted::AllExcept(["service.name".to_owned(), "service.namespace".to_owned()].into()),
        promote_scope: true,
        ..Options::default()
    };
    assert_eq!(
        read(&encode(&resource, &[metric("m", "gauge", 0, point)]), &options).unwrap()[0],
        r#"m{job="shop/api",otel_scope_name="lib",otel_scope_version="1",own="yes",zone="a"} 1 (gauge)"#
    );
}

#[test]
fn invalid_point_is_rejected_with_its_cause_and_other_points_are_kept() {
    let buckets = |count: usize| json!({"bucketCounts": vec![0; count]});
    for (kind, temporality, point, cause) in [
        ("sum", 1, json!({"asInt": 1}), "otlp-deltatocumulative"),
        ("sum", 0, json!({"asInt": 1}), "temporality is unspecified"),
        ("gauge", 0, json!({}), "no value"),
        (
            "gauge",
            0,
            json!({"asInt": 1, "attributes": attributes(&[("..", "x")])}),
            "no valid label name",
        ),
        ("histogram", 2, buckets(3), "3 bucket counts for 0 bounds"),
        ("histogram", 2, buckets(20_000), "more than 16384 buckets"),
        ("exponentialHistogram", 2, json!({"scale": -5}), "below the minimum"),
        (
            "exponentialHistogram",
            2,
            json!({"count": 1, "zeroCount": 2}),
            "the count is 1",
        ),
    ] {
        let good = metric("good", "gauge", 0, json!({"asInt": 1}));
        let lines = read(
            &encode(&[], &[metric("bad", kind, temporality, point), good]),
            &Options::default(),
        )
        .unwrap();
        assert!(
            lines[0].contains("metric \"bad\"") && lines[0].contains(cause),
            "{lines:?}"
        );
        assert_eq!(lines[1..], ["good{} 1 (gauge)"]);
    }
}

#[test]
fn a_delta_from_the_future_is_rejected() {
    let options = Options {
        delta: Delta::Cumulative,
        ..Options::default()
    };
    let send = |second: u64| {
        let point = json!({"asInt": 5, "timeUnixNano": NOW_NANOS + second * 1_000_000_000});
        read(&encode(&[], &[metric("m", "sum", 1, point)]), &options).unwrap()
    };
    assert!(send(1)[0].contains("} 5 @"));
    assert!(send(9_999)[0].contains("future"));
}

#[test]
fn invalid_json_is_rejected_with_an_error_that_names_the_field() {
    let point = |point: &str| {
        format!(
            r#"{{"resource_metrics":[{{"scopeMetrics":[{{"metrics":[{{"gauge":{{"dataPoints":[{point}]}}}}]}}]}}]}}"#
        )
    };
    assert!(transcode(point(r#"{"asDouble":null,"future":[{}]}"#).as_bytes()).is_ok());
    for (body, cause) in [
        (point(r#"{"asInt":1.5}"#), "an integer for asInt"),
        (point(r#"{"asDouble":"many"}"#), "a number for asDouble"),
        (point(r#"{"timeUnixNano":-1}"#), "timeUnixNano"),
        (point(r#"{"attributes":{"a":"b"}}"#), "an array for attributes"),
        (r#"{"resourceSpans":[]}"#.to_owned(), "resourceMetrics"),
        ("{} {}".to_owned(), "trailing"),
    ] {
        let error = transcode(body.as_bytes()).unwrap_err();
        assert!(error.contains(cause), "{body}: {error}");
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn json_transcoding_preserves_arbitrary_floats_and_strings(value in any::<f64>(), text in ".{1,200}") {
        let point = json!({"asDouble": value, "attributes": attributes(&[("l", &text)])});
        let lines = read(&encode(&[], &[metric("m", "gauge", 0, point)]), &Options::default());
        prop_assert_eq!(lines, Ok(vec![format!("m{{l={text:?}}} {value} (gauge)")]));
    }

    #[test]
    fn converted_exponential_histogram_bucket_still_contains_the_observed_value(scale in -3..=20i32, exponent in -60.0..60.0f64, padding in 0..40usize) {
        let index = (exponent * 2f64.powi(scale)).ceil() as i32 - 1;
        let positive = json!({"offset": index - padding as i32, "bucketCounts": ([vec![0; padding], vec![1, 0]].concat())});
        let point = json!({"count": 1, "scale": scale, "positive": positive});
        let line = read(&encode(&[], &[metric("m", "exponentialHistogram", 2, point)]), &Options::default()).unwrap().remove(0);
        let bounds: Vec<f64> = line.split(['(', ']']).nth(1).unwrap().split(',').map(|bound| bound.parse().unwrap()).collect();
        prop_assert!(bounds[0] < exponent.exp2() && exponent.exp2() <= bounds[1], "{}", line);
    }

    /// The `decode` helper makes the main assertions: series keys are consistent, histograms are valid, and pausing the
    /// decoder does not change the result.
    #[test]
    fn corrupted_protobuf_decodes_to_valid_samples_or_fails_as_invalid_protobuf(
        body in damaged(encode(&[("service.name", "api"), ("a", "b")], &every_kind())),
        flags in any::<[bool; 3]>(),
    ) {
        let [escape_names, histograms_to_nhcb, promote_scope] = flags;
        let options = Options { escape_names, histograms_to_nhcb, promote_scope, delta: Delta::Native, ..Options::default() };
        if let Err(error) = read(&body, &options) {
            prop_assert!(error.starts_with("invalid protobuf"), "{}", error);
        }
    }

    #[test]
    fn corrupted_json_that_is_accepted_transcodes_to_valid_protobuf(
        json in damaged(json!({"resourceMetrics": [{"scopeMetrics": [{"metrics": every_kind()}]}]}).to_string().into()),
    ) {
        if let Ok(body) = transcode(&json) {
            prop_assert!(ExportMetricsServiceRequest::decode(&body[..]).is_ok());
        }
    }
}

#[test]
fn target_info_samples_fill_short_gaps_between_points_but_not_long_ones() {
    let point = |ms_ago: u64| json!({"asDouble": 1, "timeUnixNano": NOW_NANOS - ms_ago * 1_000_000});
    let year = 365 * 86_400_000;
    let metrics = [0, year, 200_000].map(|ms_ago| metric("reading", "gauge", 0, point(ms_ago)));
    let body = encode(&[("service.name", "meter"), ("host.name", "cellar")], &metrics);
    let lines = read(&body, &Options::default()).unwrap();
    let infos = lines.iter().filter(|line| line.starts_with("target_info"));
    let time = |line: &String| line.split_once('@').map(|(_, rest)| rest[..13].parse::<i64>().unwrap());
    let ms_ago: Vec<i64> = infos.map(|line| NOW - time(line).unwrap_or(NOW)).collect();
    assert_eq!(ms_ago, [year as i64, 200_000, 50_000, 0]);
}
