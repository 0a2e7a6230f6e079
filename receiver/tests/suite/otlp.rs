//! Running totals of OTLP deltas, and the responses of OTLP.

use crate::common::{Fixture, NOW, env, request};
use axum::body::Body;
use formats::otlp::Delta;
use futures::future::BoxFuture;
use http_body_util::BodyExt as _;
use model::{
    push::{
        PushError, SeriesId, SeriesRef, WriteBatch, WriteOutcome,
        memory::{MemorySink, Stored},
    },
    sample::FloatSample,
    tenant::Tenant,
};
use prometheus_client::registry::Registry;
use proptest::{prelude::*, test_runner::RngSeed};
use receiver::{
    Protocol, Receiver, ReceiverParts, ReceiverSettings,
    deltas::{DeltaRing, Fingerprint},
};
use serde_json::{Value, json};
use std::{
    sync::{Arc, Weak},
    time::Duration,
};
use tower::ServiceExt as _;

/// A fake ring whose nodes share one sample store. Every node considers itself the coordinator of all running totals,
/// as can happen after a failover.
struct Shared(Arc<MemorySink>, Weak<Receiver>);

thread_local! {
    /// The last claimant, and its term.
    static TERM: std::cell::RefCell<(Weak<Receiver>, u64)> = const { std::cell::RefCell::new((Weak::new(), 0)) };
    static LOOKUPS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

impl DeltaRing for Shared {
    fn generation(&self) -> (u64, bool) {
        (1, false)
    }

    fn coordinators(&self, _: &Tenant, hashes: &[u64], _: &[Arc<str>]) -> Vec<Option<Arc<str>>> {
        vec![None; hashes.len()]
    }

    fn forward<'a>(
        &'a self,
        _: &'a str,
        _: (&'a WriteBatch, &'a [Fingerprint]),
        _: i64,
    ) -> BoxFuture<'a, Option<Result<WriteOutcome, PushError>>> {
        unreachable!("every node is the coordinator")
    }

    fn claim<'a>(&'a self, _: &'a Tenant, hashes: &'a [u64]) -> BoxFuture<'a, Vec<Option<u64>>> {
        let term = TERM.with_borrow(|(holder, term)| term + u64::from(!holder.ptr_eq(&self.1)));
        TERM.set((self.1.clone(), term));
        Box::pin(async move { vec![Some(term); hashes.len()] })
    }

    fn look_up<'a>(&'a self, wanted: &'a WriteBatch) -> BoxFuture<'a, Result<Vec<WriteBatch>, PushError>> {
        LOOKUPS.set(LOOKUPS.get() + 1);
        let handed_over = self.1.upgrade().unwrap().totals().hand_over(wanted);
        assert!(
            handed_over.is_none(),
            "no other coordinator gets a total that is being added to"
        );
        let mut found = WriteBatch::default();
        for (position, series) in (0..).zip(&wanted.series) {
            let SeriesId::New(labels) = &series.id else {
                unreachable!()
            };
            for (at, stored) in self.0.series(&wanted.tenant, labels).unwrap_or_default().samples {
                let Stored::Float(bits) = stored else { unreachable!() };
                let value = f64::from_bits(bits);
                found.floats.push(FloatSample { at, value, start: 0 });
            }
            found.finish_series(SeriesId::Known(SeriesRef(position)));
        }
        Box::pin(async { Ok(vec![found]) })
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.unwrap().block_on(future)
}

fn cumulative() -> ReceiverParts {
    let mut parts = ReceiverParts::default();
    parts.otlp.delta = Delta::Cumulative;
    parts
}

fn fixture() -> Fixture {
    fixture_with(cumulative())
}

fn fixture_with(parts: ReceiverParts) -> Fixture {
    let sink = MemorySink::new().with_out_of_order_window(3_600_000);
    Fixture::with_parts(ReceiverSettings::default(), sink, parts)
}

fn member(fixture: &Fixture) -> Arc<Receiver> {
    let node = Receiver::with_parts(
        env(),
        ReceiverSettings::default(),
        fixture.sink.clone(),
        cumulative(),
        &mut Registry::default(),
    );
    node.totals()
        .join(Arc::new(Shared(fixture.sink.clone(), Arc::downgrade(&node))));
    node
}

/// An export whose resource gives no `instance`, so that all sources share their series.
fn export(source: &str, metric: Value) -> String {
    let resource = json!({"attributes": [{"key": "source", "value": {"stringValue": source}}]});
    json!({"resourceMetrics": [{"resource": resource, "scopeMetrics": [{"metrics": [metric]}]}]}).to_string()
}

fn nanos(interval: i64) -> i64 {
    (NOW - 600_000 + interval * 10_000) * 1_000_000
}

fn delta(source: &str, interval: i64, value: u32) -> String {
    let point = json!({"startTimeUnixNano": nanos(interval - 1), "timeUnixNano": nanos(interval), "asInt": value});
    let sum = json!({"aggregationTemporality": 1, "isMonotonic": true, "dataPoints": [point]});
    export(source, json!({"name": "orders", "sum": sum}))
}

fn send(node: &Receiver, body: String) -> u16 {
    let ingested = block_on(node.ingest(Protocol::OtlpJson, &request("", "", body)));
    ingested.answer.status.as_u16()
}

fn totals(fixture: &Fixture) -> Vec<f64> {
    let samples = fixture.floats(&[("__name__", "orders_total")]);
    samples.into_iter().map(|(_, value)| value).collect()
}

async fn post(fixture: &Fixture, path: &str, content_type: &str, body: Vec<u8>) -> (http::response::Parts, String) {
    let request = http::Request::post(path).header("content-type", content_type);
    let routes = receiver::api::otlp::routes(fixture.receiver.clone());
    let response = routes.oneshot(request.body(Body::from(body)).unwrap()).await;
    let (parts, body) = response.unwrap().into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    (parts, String::from_utf8_lossy(&body).into_owned())
}

fn post_json(fixture: &Fixture, body: String) -> (u16, String) {
    let (parts, text) = block_on(post(fixture, "/v1/metrics", "application/json", body.into()));
    (parts.status.as_u16(), text)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(57), ..ProptestConfig::default() })]

    /// Four workers with one resource export within three milliseconds, in any order and with retries.
    #[test]
    fn deltas_of_workers_never_displace_each_other(steps in prop::collection::vec((0..4i64, 0..4i64), 1..40)) {
        let (fixture, mut sent) = (fixture(), std::collections::BTreeSet::new());
        let node = member(&fixture);
        for (interval, worker) in [(-1, 0), (-1, 1)].into_iter().chain(steps) {
            let at = nanos(interval) + worker * 900_000;
            let body = delta("a", interval, 1 + worker as u32).replace(&nanos(interval).to_string(), &at.to_string());
            prop_assert_eq!(send(&node, body), 204);
            sent.insert((interval, worker));
            let expected: i64 = sent.iter().map(|(_, worker)| 1 + worker).sum();
            prop_assert_eq!(totals(&fixture).pop(), Some(expected as f64));
        }
    }

    /// Each step sends the delta of one interval to one node, optionally after a restart or a failed write.
    #[test]
    fn each_delta_counts_once_in_any_order_on_any_node(
        values in prop::collection::vec(0..4u32, 12),
        steps in prop::collection::vec((0..12usize, 0..3usize, 0..10u8), 1..40),
    ) {
        let fixture = fixture();
        let mut nodes = [(); 3].map(|()| member(&fixture));
        let mut sent = [false; 12];
        for (interval, node, event) in steps {
            let body = delta("a", interval as i64, values[interval]);
            match event {
                0 => nodes[node] = member(&fixture),
                1 => fixture.sink.restart(),
                2 => {
                    let (reason, retry_after) = ("no quorum".to_owned(), Duration::ZERO);
                    fixture.sink.fail(Some(PushError::Unavailable { reason, retry_after }));
                    prop_assert_eq!(send(&nodes[node], body.clone()), 503);
                    fixture.sink.fail(None);
                }
                _ => {}
            }
            prop_assert_eq!(send(&nodes[node], body), 204);
            sent[interval] = true;
            let expected: u32 = values.iter().zip(sent).filter(|(_, sent)| *sent).map(|(value, _)| value).sum();
            let totals = totals(&fixture);
            prop_assert_eq!(totals.last(), Some(&f64::from(expected)));
            prop_assert!(totals.is_sorted(), "{totals:?}");
        }
    }
}

#[test]
fn equal_deltas_of_several_sources_are_each_added_once() {
    let fixture = fixture();
    let node = member(&fixture);
    let added = [("a", 0), ("a", 1), ("a", 2), ("b", 4), ("c", 3), ("a", 5)];
    for (source, interval) in added {
        assert_eq!(send(&node, delta(source, interval, 10)), 204);
    }
    for (source, interval) in added.repeat(2) {
        assert_eq!(send(&node, delta("d", interval, 10)), 204, "{interval}");
        assert_eq!(send(&node, delta(source, interval, 10)), 204, "{interval}");
    }
    assert_eq!(totals(&fixture).last(), Some(&120.0));
}

#[test]
fn delta_after_a_pause_gets_a_baseline_and_only_overlaps_cause_a_warning() {
    let fixture = fixture();
    for interval in [0, 1, 40] {
        assert_eq!(post_json(&fixture, delta("a", interval, 5)), (200, "{}".to_owned()));
    }
    let at = |interval| nanos(interval) / 1_000_000;
    let expected = [
        (at(-1) + 1, 0.0),
        (at(-1) + 3, 0.0),
        (at(-1) + 5, 0.0),
        (at(-1) + 7, 0.0),
        (at(0), 5.0),
        (at(1), 10.0),
        (at(39) + 1, 10.0),
        (at(39) + 3, 10.0),
        (at(39) + 5, 10.0),
        (at(39) + 7, 10.0),
        (at(40), 15.0),
    ];
    assert_eq!(fixture.floats(&[("__name__", "orders_total")]), expected);
    assert_eq!(post_json(&fixture, delta("a", 39, 1)), (200, "{}".to_owned()));
    let (status, text) = post_json(&fixture, delta("a", 40, 2));
    assert!(status == 200 && text.contains("several workers"), "{text}");
    assert_eq!(totals(&fixture).last(), Some(&18.0));
}

#[test]
fn baseline_gets_copies_after_two_omitted_exports() {
    for (omitted, baselines) in [(0, 0), (1, 1), (2, 4), (3, 4)] {
        let fixture = fixture();
        for interval in [0, omitted + 1] {
            assert_eq!(send(&fixture.receiver, delta("a", interval, 1)), 204);
        }
        assert_eq!(
            totals(&fixture)[5..],
            [vec![1.0; baselines], vec![2.0]].concat(),
            "{omitted}"
        );
    }
}

#[test]
fn regular_deltas_that_start_at_their_timestamp_get_only_a_first_baseline() {
    let fixture = fixture();
    for interval in 0..3 {
        let body = delta("a", interval, 1).replace(&nanos(interval - 1).to_string(), &nanos(interval).to_string());
        assert_eq!(send(&fixture.receiver, body), 204);
    }
    assert_eq!(totals(&fixture), [0.0, 0.0, 0.0, 0.0, 1.0, 2.0, 3.0]);
}

#[test]
fn delta_of_a_few_milliseconds_gets_all_copies_of_its_baseline() {
    for milliseconds in 0..10 {
        let (fixture, start) = (fixture(), nanos(0) - milliseconds * 1_000_000);
        let body = delta("a", 0, 1).replace(&nanos(-1).to_string(), &start.to_string());
        assert_eq!(send(&fixture.receiver, body), 204);
        assert_eq!(totals(&fixture), [0.0, 0.0, 0.0, 0.0, 1.0], "{milliseconds}");
        // An earlier baseline would hide the event from short ranges.
        let samples = fixture.floats(&[("__name__", "orders_total")]);
        assert!(milliseconds < 3 || samples[4].0 - samples[0].0 < 10, "{samples:?}");
    }
}

#[test]
fn backlog_needs_no_further_lookup_even_out_of_order() {
    let fixture = fixture();
    let (node, before) = (member(&fixture), LOOKUPS.get());
    for interval in [0, 1, 4, 2, 3, 6, 5, 7] {
        assert_eq!(send(&node, delta("a", interval, 1)), 204);
    }
    assert_eq!((LOOKUPS.get() - before, totals(&fixture).pop()), (1, Some(8.0)));
}

#[test]
fn late_delta_at_the_timestamp_of_the_initial_zero_sample_is_added_once() {
    let fixture = fixture();
    for (interval, value) in [(0, 0), (1, 10), (0, 7), (0, 7)] {
        assert_eq!(send(&member(&fixture), delta("a", interval, value)), 204);
    }
    assert_eq!(totals(&fixture), [0.0, 0.0, 0.0, 0.0, 0.0, 10.0, 17.0]);
}

#[test]
fn delta_running_total_resets_after_an_idle_hour_and_moves_to_another_node_only_once() {
    let fixture = fixture();
    let node = member(&fixture);
    for (interval, value) in [(-400, 10), (0, 3)] {
        assert_eq!(send(&node, delta("a", interval, value)), 204);
    }
    assert_eq!(totals(&fixture), [0.0, 0.0, 0.0, 0.0, 10.0, 0.0, 0.0, 0.0, 0.0, 3.0]);
    let mut wanted = WriteBatch::default();
    wanted.finish_series(SeriesId::New(fixture.sink.all_labels(&Tenant::default()).remove(0)));
    assert_eq!(node.totals().hand_over(&wanted).unwrap().floats[0].value, 3.0);
    assert!(node.totals().hand_over(&wanted).unwrap().series.is_empty());
}

#[test]
fn metrics_in_the_deprecated_instrumentation_library_field_are_stored() {
    let fixture = fixture();
    let body = delta("a", 0, 4).replace("scopeMetrics", "instrumentationLibraryMetrics");
    assert_eq!(send(&fixture.receiver, body), 204);
    assert_eq!(totals(&fixture), [0.0, 0.0, 0.0, 0.0, 4.0]);
}

#[test]
fn exponential_deltas_add_up_across_scales_and_keep_their_zero_threshold() {
    let fixture = fixture();
    for (interval, scale) in [(0, 1), (1, 0)] {
        let point = json!({"timeUnixNano": nanos(interval), "count": 3, "sum": 5, "scale": scale, "zeroCount": 1,
            "zeroThreshold": 0.25, "positive": {"offset": 1, "bucketCounts": [2]}});
        let data = json!({"aggregationTemporality": 1, "dataPoints": [point]});
        let body = export("a", json!({"name": "wait", "exponentialHistogram": data}));
        assert_eq!(send(&fixture.receiver, body), 204);
    }
    let labels = fixture.sink.all_labels(&Tenant::default()).remove(0);
    let last = fixture
        .sink
        .series(&Tenant::default(), &labels)
        .unwrap()
        .samples
        .pop_last();
    let Some((_, Stored::Histogram(total))) = last else {
        panic!("{last:?}")
    };
    assert_eq!(
        (total.count, total.zero_count, total.zero_threshold, total.schema),
        (6.0, 2.0, 0.25, 0)
    );
    assert_eq!(total.positive_buckets, [2.0, 2.0]);
}

#[test]
fn resources_sharing_a_series_cause_a_warning() {
    let fixture = fixture();
    let responses = [("a", 0), ("b", 1), ("a", 2)].map(|(source, at)| post_json(&fixture, delta(source, at, 1)));
    assert_eq!(responses[1], (200, "{}".to_owned()));
    assert!(responses[2].1.contains("distinct resources"), "{responses:?}");
    let mut reasons = Vec::new();
    let collect =
        |sender: &receiver::senders::Sender| reasons.extend(sender.rejections.iter().map(|one| one.reason.clone()));
    fixture.receiver.senders().for_each(NOW, collect);
    assert_eq!(reasons, ["merged_resources"]);
}

#[test]
fn deltas_of_different_hosts_have_their_own_totals() {
    for host_as_instance in [false, true] {
        let mut parts = cumulative();
        parts.otlp.host_as_instance = host_as_instance;
        let fixture = fixture_with(parts);
        for (host, interval, value) in [("a", 0, 1), ("b", 0, 7), ("a", 1, 1), ("b", 1, 7)] {
            let body = delta(host, interval, value).replace("\"source\"", "\"host.name\"");
            assert_eq!(post_json(&fixture, body), (200, "{}".to_owned()));
        }
        let total = |host| {
            fixture
                .floats(&[("__name__", "orders_total"), ("instance", host)])
                .pop()
        };
        assert_eq!(["a", "b"].map(|host| total(host).unwrap().1), [2.0, 14.0]);
    }
}

#[test]
fn otlp_request_whose_content_cannot_be_stored_gets_400_with_the_cause() {
    let fixture = Fixture::default();
    for (body, status, cause) in [
        (delta("a", 0, 1), 400, "delta temporality is not enabled"),
        (r#"{"resourceLogs": [{}]}"#.to_owned(), 400, "resourceMetrics"),
        (r#"{"resourceMetrics": []}"#.to_owned(), 200, "{}"),
    ] {
        let response = post_json(&fixture, body);
        assert!(response.0 == status && response.1.contains(cause), "{response:?}");
    }
    let (parts, text) = block_on(post(
        &fixture,
        "/v1/metrics",
        "application/x-protobuf",
        b"\x22\x00".to_vec(),
    ));
    assert!(parts.status == 400 && text.contains("another message"), "{text}");
}

#[test]
fn oversized_and_throttled_requests_get_the_status_codes_that_otlp_specifies() {
    let settings = ReceiverSettings {
        body_bytes_max: 1_000,
        ..ReceiverSettings::default()
    };
    let fixture = Fixture::new(settings, MemorySink::new());
    let grpc = |body| {
        block_on(post(&fixture, receiver::api::otlp::GRPC_PATH, "application/grpc", body))
            .0
            .headers
    };
    assert_eq!(post_json(&fixture, " ".repeat(2_000)).0, 413);
    let headers = grpc(vec![0; 2_000]);
    assert!(headers["grpc-status"] == "8" && !headers.contains_key("grpc-status-details-bin"));

    let (reason, retry_after) = ("no quorum".to_owned(), Duration::from_secs(1));
    fixture.sink.fail(Some(PushError::Unavailable { reason, retry_after }));
    let gauge = json!({"name": "up", "gauge": {"dataPoints": [{"timeUnixNano": nanos(0), "asInt": 1}]}});
    let (body, mut message) = (export("a", gauge), Vec::new());
    formats::otlp::json::transcode(body.as_bytes(), &mut message, 1_000).unwrap();
    let (status, text) = post_json(&fixture, body);
    assert!(status == 503 && text.contains("google.rpc.RetryInfo"), "{text}");
    let headers = grpc([&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat());
    assert!(headers["grpc-status"] == "14" && headers.contains_key("grpc-status-details-bin"));
}

#[test]
fn otlp_or_unknown_protobuf_at_the_remote_write_url_is_rejected_with_an_explanation() {
    let (fixture, mut message) = (Fixture::default(), Vec::new());
    formats::otlp::json::transcode(delta("a", 0, 1).as_bytes(), &mut message, 1_000).unwrap();
    for response in [fixture.v1(&message), fixture.v2(&message)] {
        assert!(
            response.status.is_client_error() && response.body.contains("the body is OTLP"),
            "{response:?}"
        );
    }
    let response = fixture.v1(b"\x4a\x01x");
    assert!(
        response.status == 400 && response.body.contains("another protobuf message"),
        "{response:?}"
    );
}
