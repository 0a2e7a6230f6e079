//! OTLP and the text formats get the same treatment as remote write.

use crate::common::{NOW, Stand, request};
use cluster::limits::Limits;
use futures::executor::block_on;
use model::{push::PushError, tenant::Tenant};
use receiver::{Ingested, Protocol, WriteRequest, limits::LimitSource, relabel::Relabel, shape::Shaping};
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};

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

fn send(stand: &Stand, protocol: Protocol<'_>, body: impl Into<String>) -> Ingested {
    block_on(stand.receiver.ingest(protocol, &request("", "", body.into())))
}

fn runs(stand: &Stand, team: &str) -> Vec<(i64, f64)> {
    stand.floats(&[("__name__", "job_runs"), ("team", team)])
}

#[test]
fn known_series_skip_decoding_and_survive_a_restart_of_the_ingester() {
    for protocol in ALL {
        let stand = Stand::default();
        for (at, restarts) in [(NOW, false), (NOW, false), (NOW + 1, true), (NOW + 2, false)] {
            if restarts {
                stand.taker.restart();
            }
            assert_eq!(
                send(&stand, protocol, body(protocol, &["a", "b"], at, 1.0))
                    .answer
                    .status,
                204
            );
        }
        assert_eq!(runs(&stand, "b"), [(NOW, 1.0), (NOW + 1, 1.0), (NOW + 2, 1.0)]);
        assert_eq!(stand.metric("narthex_receiver_route_misses_total"), 2.0, "{protocol:?}");
    }
}

#[test]
fn a_body_of_several_slices_is_stored_whole() {
    let teams: Vec<String> = (0..40_000).map(|team| team.to_string()).collect();
    let teams: Vec<&str> = teams.iter().map(String::as_str).collect();
    for protocol in ALL {
        let stand = Stand::default();
        assert_eq!(
            send(&stand, protocol, body(protocol, &teams, NOW, 1.0)).answer.status,
            204
        );
        assert_eq!((stand.taker.sample_count(), stand.taker.batches()), (40_000, 2));
    }
}

#[test]
fn a_failed_push_is_retried_by_the_sender() {
    for protocol in ALL {
        let stand = Stand::default();
        stand.taker.fail(Some(PushError::Unavailable {
            reason: "the disk is full".to_owned(),
            retry_after: Duration::from_secs(1),
        }));
        let answer = send(&stand, protocol, body(protocol, &["a"], NOW, 1.0)).answer;
        assert!(
            answer.status == 503 && answer.headers.contains_key("retry-after"),
            "{answer:?}"
        );
        stand.taker.fail(None);
        assert_eq!(
            send(&stand, protocol, body(protocol, &["a"], NOW, 1.0)).answer.status,
            204
        );
        assert_eq!(runs(&stand, "a"), [(NOW, 1.0)]);
    }
}

#[test]
fn relabelling_and_the_tenant_label_apply() {
    for protocol in ALL {
        let stand = Stand::default();
        let rules = serde_json::from_str(r#"[{"source_labels":["team"],"regex":"gone","action":"drop"}]"#).unwrap();
        stand.receiver.shape_by(Shaping {
            relabel: Relabel::new(rules).unwrap(),
            tenant_label: Some("team".to_owned()),
        });
        assert_eq!(
            send(&stand, protocol, body(protocol, &["gone", "b"], NOW, 1.0))
                .answer
                .status,
            204
        );
        assert_eq!(stand.floats_of("b", &[("__name__", "job_runs")]), [(NOW, 1.0)]);
        // Credentials that name a tenant cannot write to another.
        let bound = WriteRequest {
            bound: true,
            ..request("", "", body(protocol, &["b"], NOW + 1, 1.0))
        };
        assert_eq!(block_on(stand.receiver.ingest(protocol, &bound)).answer.status, 400);
        assert_eq!(stand.taker.sample_count(), 1);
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
fn tenant_limits_apply() {
    for protocol in ALL {
        let stand = Stand::default();
        stand.receiver.limit_by(Arc::new(OneSample));
        let answer = send(&stand, protocol, body(protocol, &["a", "b"], NOW, 1.0)).answer;
        assert!(
            !answer.is_partial && answer.body.contains("limit of 1 samples"),
            "{answer:?}"
        );
    }
}

#[test]
fn every_rejection_names_its_line() {
    let stand = Stand::default();
    let text = "good 1\nbad one\ntwice{a=\"1\",a=\"2\"} 1\ngood 2\nlast 3";
    let answer = send(&stand, TEXT, text).answer;
    assert_eq!(answer.status, 400);
    for expected in [
        "rejected 3 of 5 samples, the others are stored",
        "line 2: invalid value \"one\"",
        "line 3: invalid labels",
        "line 4: duplicate sample",
    ] {
        assert!(answer.body.contains(expected), "{}", answer.body);
    }
    assert_eq!(stand.floats(&[("__name__", "last")]), [(NOW, 3.0)]);
}

#[test]
fn changed_help_text_reaches_the_metadata() {
    let stand = Stand::default();
    for help in ["Old.", "New."] {
        send(&stand, TEXT, format!("# HELP up {help}\nup 1"));
        assert_eq!(stand.taker.metadata(&Tenant::default(), "up").unwrap().help, help);
    }
}

#[test]
fn otlp_counts_rejected_points_not_samples() {
    let stand = Stand::default();
    let histogram = |count: u64| {
        let point = json!({"timeUnixNano": NOW * 1_000_000, "count": count, "sum": count, "bucketCounts": [count]});
        json!({"name": "took", "histogram": {"aggregationTemporality": 2, "dataPoints": [point]}})
    };
    let delta = json!({"name": "delta", "sum": {"aggregationTemporality": 1, "dataPoints": [{"asInt": 1}]}});
    let result = send(
        &stand,
        Protocol::OtlpJson,
        otlp(json!([histogram(1), histogram(2), delta])),
    );
    assert_eq!((result.rejected_points, result.answer.is_partial), (2, true));
    assert!(result.answer.body.contains("rejected 4 of 7 samples"), "{result:?}");
}

#[test]
fn series_with_large_labels_are_pushed_in_parts_and_stored_whole() {
    let stand = Stand::default();
    let fields: Vec<String> = (0..300).map(|field| format!("f{field}={field}")).collect();
    let team = "t".repeat(50_000);
    // A known series between new ones must stay with its sample when the slice is split.
    send(&stand, INFLUX, body(INFLUX, &["known"], NOW - 1, 1.0));
    let wide = |job: &str| format!("{job},team={team} {} {NOW}\n", fields.join(","));
    let text = wide("first") + &body(INFLUX, &["known"], NOW, 2.0) + &wide("second");
    assert_eq!(send(&stand, INFLUX, text).answer.status, 204);
    assert_eq!(runs(&stand, "known"), [(NOW - 1, 1.0), (NOW, 2.0)]);
    for (job, field) in ["first", "second"]
        .into_iter()
        .flat_map(|job| (0..300).map(move |field| (job, field)))
    {
        let labels = [("__name__", &*format!("{job}_f{field}")), ("team", &*team)];
        assert_eq!(stand.floats(&labels), [(NOW, f64::from(field))]);
    }
    assert_eq!(stand.metric("narthex_receiver_route_misses_total"), 601.0);
}

#[test]
fn decoding_yields_and_stops_at_its_limit_also_for_invalid_series() {
    let stand = Stand::default();
    let fields: Vec<String> = (0..10_000).map(|field| format!("f{field}=1")).collect();
    // The duplicate tag makes every series invalid, so that nothing is pushed.
    let line = format!("wide,a={},a=b {}\n", "v".repeat(60_000), fields.join(","));
    let request = request("", "", line.repeat(3));
    let mut ingest = std::pin::pin!(stand.receiver.ingest(INFLUX, &request));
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
fn after_a_refusal_requests_are_pushed_in_small_slices_and_stored_whole() {
    let stand = Stand::default();
    let teams: Vec<String> = (0..4096).map(|team| team.to_string()).collect();
    let teams: Vec<&str> = teams.iter().map(String::as_str).collect();
    let pushes = |at| {
        let before = stand.taker.batches();
        assert_eq!(send(&stand, TEXT, body(TEXT, &teams, at, 1.0)).answer.status, 204);
        stand.taker.batches() - before
    };
    stand.taker.fail(Some(PushError::Unavailable {
        reason: "backfill is at its limit".to_owned(),
        retry_after: Duration::from_secs(1),
    }));
    assert_eq!(send(&stand, TEXT, body(TEXT, &teams, NOW, 1.0)).answer.status, 503);
    stand.taker.fail(None);
    assert_eq!((pushes(NOW), pushes(NOW + 1)), (16, 2), "new series, then known ones");
    assert_eq!(stand.taker.sample_count(), 2 * teams.len());
}
