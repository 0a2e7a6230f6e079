//! OTLP and the text formats get the same treatment as remote write.

use crate::common::{Fixture, NOW, request};
use axum::body::Body;
use cluster::limits::Limits;
use futures::executor::block_on;
use model::{push::PushError, tenant::Tenant};
use receiver::{
    Ingested, Protocol, WriteRequest, api::text, limits::LimitSource, series::relabel::Relabel,
    series::rewrite::RewriteRules,
};
use serde_json::{Value, json};
use std::time::Duration;
use tower::ServiceExt as _;

const TEXT: Protocol<'_> = Protocol::Text { query: "" };
const INFLUX: Protocol<'_> = Protocol::Influx { query: "precision=ms" };
const ALL: [Protocol<'_>; 3] = [TEXT, INFLUX, Protocol::OtlpJson];

fn otlp(metrics: Value) -> String {
    json!({"resourceMetrics": [{"scopeMetrics": [{"metrics": metrics}]}]}).to_string()
}

/// A body with one sample of `job_runs{team="…"}` for each team.
fn body(protocol: Protocol<'_>, teams: &[&str], at: i64, value: f64) -> String {
    let teams = teams.iter();
    match protocol {
        TEXT => teams
            .map(|team| format!("job_runs{{team=\"{team}\"}} {value} {at}\n"))
            .collect(),
        INFLUX => teams
            .map(|team| format!("job,team={team} runs={value} {at}\n"))
            .collect(),
        _ => {
            let points = teams.map(|team| {
                let attributes = [json!({"key": "team", "value": {"stringValue": team}})];
                json!({"attributes": attributes, "timeUnixNano": at * 1_000_000, "asDouble": value})
            });
            otlp(json!([{"name": "job.runs", "gauge": {"dataPoints": points.collect::<Value>()}}]))
        }
    }
}

fn send(fixture: &Fixture, protocol: Protocol<'_>, body: impl Into<String>) -> Ingested {
    block_on(fixture.receiver.ingest(protocol, &request("", "", body.into())))
}

fn runs(fixture: &Fixture, team: &str) -> Vec<(i64, f64)> {
    fixture.floats(&[("__name__", "job_runs"), ("team", team)])
}

#[test]
fn known_series_skip_decoding_and_survive_a_restart_of_the_ingester() {
    for protocol in ALL {
        let fixture = Fixture::default();
        for (at, restarts) in [(NOW, false), (NOW, false), (NOW + 1, true), (NOW + 2, false)] {
            if restarts {
                fixture.sink.restart();
            }
            assert_eq!(
                send(&fixture, protocol, body(protocol, &["a", "b"], at, 1.0))
                    .answer
                    .status,
                204
            );
        }
        assert_eq!(runs(&fixture, "b"), [(NOW, 1.0), (NOW + 1, 1.0), (NOW + 2, 1.0)]);
        assert_eq!(
            fixture.metric("narthex_receiver_route_misses_total"),
            2.0,
            "{protocol:?}"
        );
    }
}

#[test]
fn body_too_large_for_one_batch_is_stored_completely_in_two_batches() {
    let teams: Vec<String> = (0..40_000).map(|team| team.to_string()).collect();
    let teams: Vec<&str> = teams.iter().map(String::as_str).collect();
    for protocol in ALL {
        let fixture = Fixture::default();
        assert_eq!(
            send(&fixture, protocol, body(protocol, &teams, NOW, 1.0)).answer.status,
            204
        );
        assert_eq!((fixture.sink.sample_count(), fixture.sink.batches()), (40_000, 2));
    }
}

#[test]
fn composite_values_are_stored_across_batches_and_found_in_the_cache() {
    let fixture = Fixture::default();
    let buckets: String = (0..10_000).map(|bound| format!("{bound}:{bound},")).collect();
    let value = format!("{{count:1e4,sum:1,schema:0,zero_threshold:0,zero_count:1e4,bucket:[{buckets}+Inf:1e4]}}");
    for at in [NOW, NOW + 1] {
        let lines = (0..5).map(|team| format!("took{{team=\"{team}\"}} {value} {at}\n"));
        let answer = send(&fixture, TEXT, lines.collect::<String>()).answer;
        assert_eq!(answer.status, 204, "{}", answer.body);
    }
    let last = fixture.floats(&[("__name__", "took_bucket"), ("le", "9999.0"), ("team", "4")]);
    assert_eq!(last, [(NOW, 9999.0), (NOW + 1, 9999.0)]);
    assert_eq!(fixture.sink.sample_count(), 2 * 5 * 10_004);
    assert_eq!(fixture.metric("narthex_receiver_route_misses_total"), 5.0 * 10_004.0);
}

#[test]
fn failed_push_returns_503_and_the_retry_is_stored() {
    for protocol in ALL {
        let fixture = Fixture::default();
        fixture.sink.fail(Some(PushError::Unavailable {
            reason: "the disk is full".to_owned(),
            retry_after: Duration::from_secs(1),
        }));
        let response = send(&fixture, protocol, body(protocol, &["a"], NOW, 1.0)).answer;
        assert!(
            response.status == 503 && response.headers.contains_key("retry-after"),
            "{response:?}"
        );
        fixture.sink.fail(None);
        assert_eq!(
            send(&fixture, protocol, body(protocol, &["a"], NOW, 1.0)).answer.status,
            204
        );
        assert_eq!(runs(&fixture, "a"), [(NOW, 1.0)]);
    }
}

#[test]
fn relabelling_and_the_tenant_label_apply_to_otlp_and_text_formats() {
    for protocol in ALL {
        let fixture = Fixture::default();
        let rules = serde_json::from_str(r#"[{"source_labels":["team"],"regex":"gone","action":"drop"}]"#).unwrap();
        fixture.receiver.set_rewrite_rules(RewriteRules {
            relabel: Relabel::new(rules).unwrap(),
            tenant_label: Some("team".to_owned()),
        });
        assert_eq!(
            send(&fixture, protocol, body(protocol, &["gone", "b"], NOW, 1.0))
                .answer
                .status,
            204
        );
        assert_eq!(fixture.floats_of("b", &[("__name__", "job_runs")]), [(NOW, 1.0)]);
        // Credentials that name a tenant cannot write to another.
        let bound = WriteRequest {
            bound: true,
            ..request("", "", body(protocol, &["b"], NOW + 1, 1.0))
        };
        assert_eq!(block_on(fixture.receiver.ingest(protocol, &bound)).answer.status, 400);
        assert_eq!(fixture.sink.sample_count(), 1);
    }
}

struct OneSample;

impl LimitSource for OneSample {
    fn limits(&self, _: &Tenant) -> Limits {
        Limits {
            request_samples_max: Some(1),
            ..Limits::default()
        }
    }

    fn nodes(&self) -> usize {
        1
    }
}

#[test]
fn tenant_sample_limit_applies_to_otlp_and_text_formats() {
    for protocol in ALL {
        let fixture = Fixture::limited_by(OneSample);
        let response = send(&fixture, protocol, body(protocol, &["a", "b"], NOW, 1.0)).answer;
        assert!(
            !response.is_partial && response.body.contains("limit of 1 samples"),
            "{response:?}"
        );
    }
}

#[test]
fn text_format_errors_name_the_line_of_each_rejected_sample() {
    let fixture = Fixture::default();
    let text = "good 1\nbad one\ntwice{a=\"1\",a=\"2\"} 1\ngood 2\nlast 3";
    let response = send(&fixture, TEXT, text).answer;
    assert_eq!(response.status, 400);
    for expected in [
        "rejected 3 of 5 samples, the others are stored",
        "line 2: invalid value \"one\"",
        "line 3: invalid labels",
        "line 4: duplicate sample",
    ] {
        assert!(response.body.contains(expected), "{}", response.body);
    }
    assert_eq!(fixture.floats(&[("__name__", "last")]), [(NOW, 3.0)]);
}

#[test]
fn changed_help_text_updates_the_stored_metadata() {
    let fixture = Fixture::default();
    for help in ["Old.", "New."] {
        send(&fixture, TEXT, format!("# HELP up {help}\nup 1"));
        assert_eq!(fixture.sink.metadata(&Tenant::default(), "up").unwrap().help, help);
    }
}

#[test]
fn otlp_counts_rejected_points_not_samples() {
    let fixture = Fixture::default();
    let histogram = |count: u64| {
        let point = json!({"timeUnixNano": NOW * 1_000_000, "count": count, "sum": count, "bucketCounts": [count]});
        json!({"name": "took", "histogram": {"aggregationTemporality": 2, "dataPoints": [point]}})
    };
    let delta = json!({"name": "delta", "sum": {"aggregationTemporality": 1, "dataPoints": [{"asInt": 1}]}});
    let result = send(
        &fixture,
        Protocol::OtlpJson,
        otlp(json!([histogram(1), histogram(2), delta])),
    );
    assert_eq!((result.rejected_points, result.answer.is_partial), (2, true));
    assert!(result.answer.body.contains("rejected 4 of 7 samples"), "{result:?}");
}

#[test]
fn series_with_large_labels_are_split_over_several_pushes_and_all_stored() {
    let fixture = Fixture::default();
    let fields: Vec<String> = (0..300).map(|field| format!("f{field}={field}")).collect();
    let team = "t".repeat(50_000);
    // Put a cached series between new ones, to check that it keeps its own sample when the slice is split.
    send(&fixture, INFLUX, body(INFLUX, &["known"], NOW - 1, 1.0));
    let wide = |job: &str| format!("{job},team={team} {} {NOW}\n", fields.join(","));
    let text = wide("first") + &body(INFLUX, &["known"], NOW, 2.0) + &wide("second");
    assert_eq!(send(&fixture, INFLUX, text).answer.status, 204);
    assert_eq!(runs(&fixture, "known"), [(NOW - 1, 1.0), (NOW, 2.0)]);
    for (job, field) in ["first", "second"]
        .into_iter()
        .flat_map(|job| (0..300).map(move |field| (job, field)))
    {
        let labels = [("__name__", &*format!("{job}_f{field}")), ("team", &*team)];
        assert_eq!(fixture.floats(&labels), [(NOW, f64::from(field))]);
    }
    assert_eq!(fixture.metric("narthex_receiver_route_misses_total"), 601.0);
}

#[test]
fn decoding_invalid_series_still_yields_to_other_tasks_and_stops_at_the_label_byte_limit() {
    let fixture = Fixture::default();
    let fields: Vec<String> = (0..10_000).map(|field| format!("f{field}=1")).collect();
    // The duplicate tag makes every series invalid, so that nothing is pushed.
    let line = format!("wide,a={},a=b {}\n", "v".repeat(60_000), fields.join(","));
    let request = request("", "", line.repeat(3));
    let mut ingest = std::pin::pin!(fixture.receiver.ingest(INFLUX, &request));
    let mut polls = 0;
    let ingested = block_on(std::future::poll_fn(|context| {
        polls += 1;
        ingest.as_mut().poll(context)
    }));
    let text = ingested.answer.body;
    assert!(
        text.contains("rejected 30000 of 30000 samples") && text.contains("1118 duplicate_label"),
        "{text}"
    );
    assert!(text.contains("exceed 67108864 bytes"), "{text}");
    assert!(polls >= 15, "{polls}");
}

#[test]
fn after_a_refused_write_later_requests_are_pushed_in_small_batches_and_stored_completely() {
    let fixture = Fixture::default();
    let teams: Vec<String> = (0..4096).map(|team| team.to_string()).collect();
    let teams: Vec<&str> = teams.iter().map(String::as_str).collect();
    let pushes = |at| {
        let before = fixture.sink.batches();
        assert_eq!(send(&fixture, TEXT, body(TEXT, &teams, at, 1.0)).answer.status, 204);
        fixture.sink.batches() - before
    };
    fixture.sink.fail(Some(PushError::Unavailable {
        reason: "backfill is at its limit".to_owned(),
        retry_after: Duration::from_secs(1),
    }));
    assert_eq!(send(&fixture, TEXT, body(TEXT, &teams, NOW, 1.0)).answer.status, 503);
    fixture.sink.fail(None);
    assert_eq!((pushes(NOW), pushes(NOW + 1)), (16, 2), "new series, then known ones");
    assert_eq!(fixture.sink.sample_count(), 2 * teams.len());
}

#[test]
fn doubtful_text_is_accepted_with_a_warning() {
    for (protocol, body, warnings) in [
        (TEXT, "", 1),
        (TEXT, "# EOF\n", 1),
        (INFLUX, "log text=\"a\"", 1),
        (INFLUX, "", 0),
        (INFLUX, r"job,filter=a\,b=c runs=1", 1),
        (INFLUX, r"job,filter=a\,b\=c runs=1", 0),
    ] {
        let (fixture, mut reasons) = (Fixture::default(), Vec::new());
        assert_eq!(send(&fixture, protocol, body).answer.status, 204);
        fixture.receiver.senders().for_each(NOW, |sender| {
            reasons.extend(sender.rejections.iter().map(|one| one.reason.clone()))
        });
        assert_eq!(reasons, ["doubtful_body"].repeat(warnings), "{body}");
    }
}

#[test]
fn influx_retention_policies_do_not_share_a_series() {
    let fixture = Fixture::default();
    for (query, value) in [("", 1), ("rp=year", 2), ("rp=autogen", 1)] {
        let body = format!("job runs={value} {NOW}000000");
        assert_eq!(send(&fixture, Protocol::Influx { query }, body).answer.status, 204);
    }
    assert_eq!(fixture.floats(&[("__name__", "job_runs")]), [(NOW, 1.0)]);
    assert_eq!(
        fixture.floats(&[("__name__", "job_runs"), ("rp", "year")]),
        [(NOW, 2.0)]
    );
}

#[tokio::test]
async fn json_import_refuses_a_second_value_for_a_timestamp_but_not_a_repeated_one() {
    let fixture = Fixture::default();
    for (values, status) in [([1, 1, 3], 204), ([1, 2, 3], 400)] {
        let line = json!({"metric": {"__name__": "m"}, "values": values, "timestamps": [NOW, NOW, NOW + 1]});
        let request = http::Request::post(text::JSON_PATH).body(Body::from(line.to_string()));
        let response = text::routes(fixture.receiver.clone()).oneshot(request.unwrap()).await;
        assert_eq!(response.unwrap().status(), status);
        assert_eq!(fixture.floats(&[("__name__", "m")]), [(NOW, 1.0), (NOW + 1, 3.0)]);
    }
}
