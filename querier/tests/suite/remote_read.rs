//! Tests remote read: both response types, their negotiation, and failures.

use crate::common::{Memory, NOW, Tenants, api::Api};
use axum::body::Body;
use futures::future::{Either, select};
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use model::env::testing::TestClock;
use model::{
    env::Clock,
    histogram::{Histogram, Span},
    label::Labels,
    matcher::MatchOp,
    sample::{HistogramSample, SampleBuffer},
    select::SelectError,
    tenant::Tenant,
    time::TimeRange,
};
use proto::{
    compression::{Decompressor, Encoding, snappy},
    remote_read::{FramedSeries, Hints, LabelMatcher, Query, ReadRequest, decode_samples, read_frame},
};
use querier::{Fanout, Policy, QuerierSettings};
use std::{pin::pin, sync::Arc, time::Duration};
use storage::chunk::{self, encode_floats};
use tower::ServiceExt;

pub(crate) const URI: &str = "/api/v1/read";

fn histogram(at: i64, count: f64) -> HistogramSample {
    let histogram = Histogram {
        integer: true,
        count,
        sum: count * 2.0,
        zero_threshold: 0.001,
        positive_spans: vec![Span { offset: 0, length: 1 }],
        positive_buckets: vec![count],
        ..Histogram::default()
    };
    HistogramSample {
        at,
        start: 0,
        histogram: Arc::new(histogram),
    }
}

/// Returns two counters of one hour, and a native histogram.
fn world() -> Memory {
    let samples: Vec<_> = (0..240)
        .map(|index| (NOW - 3_600_000 + index * 15_000, index as f64 * 1.5))
        .collect();
    Memory::new()
        .floats(&[("__name__", "up"), ("job", "b")], &samples)
        .floats(&[("__name__", "up"), ("job", "a")], &samples)
        .histograms(
            &[("__name__", "latency")],
            vec![histogram(NOW - 60_000, 1.0), histogram(NOW - 30_000, 2.0)],
        )
}

pub(crate) fn query(name: &str, min: i64, max: i64) -> Query {
    Query {
        range: TimeRange::new(min, max),
        matchers: vec![LabelMatcher {
            op: MatchOp::Equal,
            name: "__name__".into(),
            value: name.into(),
        }],
        hints: None,
    }
}

pub(crate) fn request(accepted: &[u64], queries: Vec<Query>) -> Vec<u8> {
    let request = ReadRequest {
        queries,
        accepted: accepted.to_vec(),
    };
    snappy(&request.encode())
}

pub(crate) async fn post(api: &Api, uri: &str, body: Vec<u8>) -> crate::common::api::Reply {
    let request = Request::post(uri)
        .header("content-type", "application/x-protobuf")
        .header("content-encoding", "snappy")
        .header("accept-encoding", "snappy")
        .header("x-prometheus-remote-read-version", "0.1.0");
    api.send(request.body(Body::from(body)).unwrap()).await
}

pub(crate) fn frames(mut body: &[u8]) -> Vec<FramedSeries> {
    let mut all = Vec::new();
    while let Some(frame) = read_frame(&mut body, 50 << 20).unwrap() {
        all.push(frame);
    }
    all
}

pub(crate) fn decoded(frame: &FramedSeries) -> SampleBuffer {
    let mut buffer = SampleBuffer::default();
    for chunk in &frame.chunks {
        chunk::decode(chunk.encoding, &chunk.data, TimeRange::ALL, &mut buffer).unwrap();
    }
    buffer
}

fn label<'a>(frame: &'a FramedSeries, name: &str) -> &'a str {
    frame
        .labels
        .iter()
        .find(|(n, _)| n == name)
        .map_or("", |(_, value)| value)
}

// --- Both response types ---

#[tokio::test(flavor = "multi_thread")]
async fn samples_response_is_one_message_with_a_result_per_query() {
    let api = Api::new(world());
    let queries = vec![
        query("up", NOW - 60_000, NOW),
        query("nothing", 0, NOW),
        query("latency", 0, NOW),
    ];
    for accepted in [&[][..], &[0], &[0, 1], &[7, 0]] {
        let reply = post(&api, URI, request(accepted, queries.clone())).await;
        assert_eq!(reply.status, StatusCode::OK);
        assert_eq!(reply.headers["content-type"], "application/x-protobuf");
        assert_eq!(reply.headers["content-encoding"], "snappy");
        let mut decompressor = Decompressor::default();
        let message = decompressor.decompress(Encoding::Snappy, &reply.body, 1 << 20).unwrap();
        let results = decode_samples(message).unwrap();
        let shape: Vec<usize> = results.iter().map(Vec::len).collect();
        assert_eq!(shape, [2, 0, 1]);
        let times: Vec<i64> = results[0][0].floats.iter().map(|(at, _)| *at).collect();
        assert_eq!(times, [NOW - 60_000, NOW - 45_000, NOW - 30_000, NOW - 15_000]);
        assert_eq!(results[0][0].floats[0].1, 236.0 * 1.5);
        assert_eq!(
            results[2][0].histograms,
            [histogram(NOW - 60_000, 1.0), histogram(NOW - 30_000, 2.0)]
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn streamed_response_has_chunk_frames_sorted_by_labels() {
    let api = Api::new(world());
    let queries = vec![query("latency", 0, NOW), query("up", NOW - 60_000, NOW)];
    let reply = post(&api, URI, request(&[1, 0], queries)).await;
    assert_eq!(reply.status, StatusCode::OK);
    assert_eq!(
        reply.headers["content-type"],
        "application/x-streamed-protobuf; proto=prometheus.ChunkedReadResponse"
    );
    assert!(!reply.headers.contains_key("content-encoding"));
    let frames = frames(&reply.body);
    let shown: Vec<(u64, &str, &str)> = frames
        .iter()
        .map(|frame| (frame.query, label(frame, "__name__"), label(frame, "job")))
        .collect();
    assert_eq!(shown, [(0, "latency", ""), (1, "up", "a"), (1, "up", "b")]);
    assert_eq!(decoded(&frames[0]).histograms.len(), 2);
    assert_eq!(frames[0].chunks[0].encoding, 2);
    // Only the chunk that overlaps the range is sent, and it is sent whole.
    assert_eq!(frames[1].chunks.len(), 1);
    assert_eq!(decoded(&frames[1]).timestamps.len(), 120);
    assert_eq!(frames[1].chunks[0].max_time, NOW - 15_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn long_series_spans_several_frames() {
    let settings = QuerierSettings {
        remote_read_frame_bytes_max: 100,
        ..QuerierSettings::default()
    };
    let api = Api::with(world().shared(), settings);
    let reply = post(&api, URI, request(&[1], vec![query("up", 0, NOW)])).await;
    let frames = frames(&reply.body);
    let jobs: Vec<&str> = frames.iter().map(|frame| label(frame, "job")).collect();
    assert_eq!(jobs, ["a", "a", "b", "b"], "one chunk of 120 samples reaches the bound");
    let mut all = decoded(&frames[0]);
    all.timestamps.extend(decoded(&frames[1]).timestamps);
    assert_eq!(all.timestamps.len(), 240);
    assert!(all.timestamps.is_sorted());
}

#[tokio::test(flavor = "multi_thread")]
async fn read_hints_narrow_the_time_range() {
    let api = Api::new(world());
    let mut narrowed = query("up", 0, NOW);
    narrowed.hints = Some(Hints {
        start_ms: NOW - 30_000,
        end_ms: NOW,
        function: "rate".into(),
        ..Hints::default()
    });
    let reply = post(&api, URI, request(&[], vec![narrowed.clone()])).await;
    let floats = |reply: &crate::common::api::Reply| {
        let mut decompressor = Decompressor::default();
        let message = decompressor.decompress(Encoding::Snappy, &reply.body, 1 << 20).unwrap();
        decode_samples(message).unwrap()[0][0].floats.len()
    };
    assert_eq!(floats(&reply), 2);
    // Empty hints do not narrow the range.
    narrowed.hints = Some(Hints::default());
    let reply = post(&api, URI, request(&[], vec![narrowed])).await;
    assert_eq!(floats(&reply), 240);
}

/// Chunks that overlap, or whose encoding old clients do not know, are re-encoded.
#[tokio::test(flavor = "multi_thread")]
async fn overlapping_chunks_are_reencoded_without_overlap_in_a_streamed_response() {
    let half = |first: i64, count: i64| {
        let samples: Vec<_> = (0..count)
            .map(|index| (NOW - 600_000 + (first + index) * 1000, (first + index) as f64))
            .collect();
        Memory::new().floats(&[("__name__", "up")], &samples)
    };
    let sources = vec![
        ("one".into(), half(0, 200).shared()),
        ("two".into(), half(100, 200).shared()),
    ];
    let api = Api::with(Arc::new(Fanout::new(sources)), QuerierSettings::default());
    let reply = post(&api, URI, request(&[1], vec![query("up", 0, NOW)])).await;
    let frames = frames(&reply.body);
    assert_eq!(frames.len(), 1);
    let ends: Vec<_> = frames[0]
        .chunks
        .iter()
        .map(|chunk| (chunk.min_time, chunk.max_time))
        .collect();
    assert!(ends.windows(2).all(|pair| pair[0].1 < pair[1].0), "{ends:?}");
    let samples = decoded(&frames[0]);
    let expected: Vec<f64> = (0..300).map(f64::from).collect();
    assert_eq!(samples.values, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn large_response_is_streamed_in_pieces() {
    let samples: Vec<_> = (0..600)
        .map(|index| (NOW - 600_000 + index * 1000, (index as f64).sqrt()))
        .collect();
    let many = (0..400).fold(Memory::new(), |memory, index| {
        memory.floats(&[("__name__", "big"), ("index", &format!("{index:03}"))], &samples)
    });
    let api = Api::new(many);
    let reply = post(&api, URI, request(&[1], vec![query("big", 0, NOW)])).await;
    assert!(reply.body.len() > 1 << 20, "{}", reply.body.len());
    let frames = frames(&reply.body);
    let names: Vec<&str> = frames.iter().map(|frame| label(frame, "index")).collect();
    assert!(names.is_sorted());
    assert_eq!(names.len(), 400);
    assert!(frames.iter().all(|frame| decoded(frame).values.len() == 600));
}

// --- Failures ---

#[tokio::test(flavor = "multi_thread")]
async fn malformed_requests_are_rejected() {
    let api = Api::new(world());
    let refused = async |body: Vec<u8>, text: &str| {
        let reply = post(&api, URI, body).await;
        assert_eq!(reply.status, StatusCode::BAD_REQUEST, "{}", reply.text());
        assert!(
            reply.headers["content-type"]
                .to_str()
                .unwrap()
                .starts_with("text/plain")
        );
        assert!(reply.text().contains(text), "{} lacks {text}", reply.text());
    };
    refused(b"no snappy".to_vec(), "read request:").await;
    refused(snappy(b"\x0a\xff"), "invalid protobuf in ReadRequest").await;
    // A snappy header that declares four gigabytes.
    refused(vec![0xff, 0xff, 0xff, 0xff, 0x0f, 0, 0], "limit of 33554432 bytes").await;
    refused(
        request(&[5, 6], vec![query("up", 0, NOW)]),
        "server does not support any of the requested response types",
    )
    .await;
    let mut bad = query("up", 0, NOW);
    bad.matchers[0].op = MatchOp::Regex;
    bad.matchers[0].value = "a(".into();
    refused(request(&[1], vec![bad]), "error parsing regexp").await;
    assert_eq!(api.get(URI).await.status, StatusCode::METHOD_NOT_ALLOWED);
}

#[tokio::test(flavor = "multi_thread")]
async fn sample_limit_applies_only_to_unstreamed_responses() {
    let settings = QuerierSettings {
        remote_read_samples_max: 481,
        ..QuerierSettings::default()
    };
    let api = Api::with(world().shared(), settings);
    let both = vec![query("up", 0, NOW), query("latency", 0, NOW)];
    let reply = post(&api, URI, request(&[], both.clone())).await;
    assert_eq!(
        (reply.status, reply.text()),
        (StatusCode::BAD_REQUEST, "exceeded sample limit (481)\n")
    );
    assert_eq!(
        post(&api, URI, request(&[], both[..1].to_vec())).await.status,
        StatusCode::OK
    );
    assert_eq!(post(&api, URI, request(&[1], both)).await.status, StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn unstreamed_responses_are_charged_to_the_query_memory() {
    let with = |samples_together_max| {
        let settings = QuerierSettings {
            samples_together_max,
            ..QuerierSettings::default()
        };
        Api::with(world().shared(), settings)
    };
    let read = || request(&[], vec![query("up", 0, NOW)]);
    let refused = post(&with(500), URI, read()).await;
    assert_eq!(refused.status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(
        refused.text().contains("together would hold more than 500 samples"),
        "{}",
        refused.text()
    );
    assert!(refused.headers.contains_key("retry-after"));
    // A response's memory is released once it is sent.
    let api = with(2000);
    for _ in 0..5 {
        assert_eq!(post(&api, URI, read()).await.status, StatusCode::OK);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn incomplete_result_is_an_error_unless_partial_is_requested() {
    let bad = Memory::failing(SelectError::unavailable("connection refused"));
    let sources = vec![("good".into(), world().shared()), ("bad".into(), bad.shared())];
    let api = Api::with(
        Arc::new(Fanout::new(sources).with_policy(Policy::Partial)),
        QuerierSettings::default(),
    );
    for accepted in [&[][..], &[1]] {
        let body = request(accepted, vec![query("latency", 0, NOW)]);
        let partial = post(&api, &format!("{URI}?partial_response=true"), body.clone()).await;
        assert_eq!(partial.status, StatusCode::OK);
        let strict = post(&api, URI, body).await;
        assert_eq!(strict.status, StatusCode::SERVICE_UNAVAILABLE);
        assert!(strict.text().contains("connection refused"), "{}", strict.text());
        assert!(strict.headers.contains_key("retry-after"));
    }
}

/// Sends a request whose response is aborted, and returns the bytes received before that.
async fn torn(api: &Api, body: Vec<u8>) -> Vec<u8> {
    let request = Request::post(URI).body(Body::from(body)).unwrap();
    let mut response = api.router.clone().oneshot(request).await.unwrap();
    assert_eq!(response.status(), StatusCode::OK);
    let mut before = Vec::new();
    loop {
        match response.body_mut().frame().await {
            Some(Ok(frame)) => before.extend_from_slice(frame.data_ref().unwrap()),
            Some(Err(_)) => return before,
            None => panic!("an answer that broke off was taken for whole"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn source_failure_mid_stream_aborts_the_response() {
    let late = Memory {
        late_error: Some(SelectError::unavailable("connection reset")),
        batch: 1,
        ..world()
    };
    let api = Api::new(late);
    let before = torn(&api, request(&[1], vec![query("up", 0, NOW)])).await;
    assert_eq!(frames(&before).len(), 1, "what came before the failure is well-formed");
    let reply = post(&api, URI, request(&[0], vec![query("up", 0, NOW)])).await;
    assert_eq!(reply.status, StatusCode::SERVICE_UNAVAILABLE);
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnected_or_stalled_reader_releases_its_permit() {
    let settings = |send_timeout| QuerierSettings {
        remote_reads_max: 1,
        queue_max: 1,
        send_timeout,
        ..QuerierSettings::default()
    };
    let samples: Vec<_> = (0..6000)
        .map(|index| (NOW - 6_000_000 + index * 1000, (index as f64).sqrt()))
        .collect();
    let many = (0..200).fold(Memory::new(), |memory, index| {
        memory.floats(&[("__name__", "big"), ("index", &format!("{index:03}"))], &samples)
    });
    let many = many.shared();
    let api = Api::with(many.clone(), settings(Duration::from_millis(1500)));
    let send_read = |api: &Api| {
        let body = request(&[0], vec![query("big", NOW - 10_000, NOW)]);
        api.router
            .clone()
            .oneshot(Request::post(URI).body(Body::from(body)).unwrap())
    };
    let big = |api: &Api| {
        let body = request(&[1], vec![query("big", 0, NOW)]);
        api.router
            .clone()
            .oneshot(Request::post(URI).body(Body::from(body)).unwrap())
    };
    // The first client does not read, so it holds the only permit until the send timeout.
    let sleeping = big(&api).await.unwrap();
    let clock = TestClock::new(NOW);
    let started = clock.monotonic();
    let next = send_read(&api).await.unwrap();
    assert_eq!(next.status(), StatusCode::OK);
    assert!(
        clock.monotonic() - started >= Duration::from_millis(1000),
        "two reads ran at once"
    );
    assert!(sleeping.into_body().collect().await.is_err(), "a torn answer was whole");
    // This client disconnects, so the next need not wait for the send timeout.
    let api = Api::with(many, settings(Duration::from_secs(3600)));
    drop(big(&api).await.unwrap());
    assert_eq!(send_read(&api).await.unwrap().status(), StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_stalls_while_sending_its_request_does_not_block_other_reads() {
    let settings = QuerierSettings {
        remote_reads_max: 1,
        queue_max: 0,
        ..QuerierSettings::default()
    };
    let api = Api::with(world().shared(), settings);
    let endless = Body::from_stream(futures::stream::pending::<Result<Vec<u8>, std::io::Error>>());
    let stalled = api.router.clone().oneshot(Request::post(URI).body(endless).unwrap());
    let next = post(&api, URI, request(&[0], vec![query("up", 0, NOW)]));
    match select(pin!(stalled), pin!(next)).await {
        Either::Left(_) => panic!("a request without an end was answered"),
        Either::Right((reply, _)) => assert_eq!(reply.status, StatusCode::OK),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_reads_its_own_series_only() {
    let tenant = |name: &str| Tenant::new(name).unwrap();
    let own = |name: &str| Memory::new().floats(&[("__name__", "up"), ("owner", name)], &[(NOW, 1.0)]);
    let api = Api::tenants(
        Tenants::default()
            .with(tenant("a"), own("a"))
            .with(tenant("b"), own("b")),
    );
    let send_read = async |carrier: &str, name: &str| {
        let body = request(&[1], vec![query("up", 0, NOW)]);
        let request = Request::post(URI).header(carrier, name).body(Body::from(body)).unwrap();
        api.send(request).await
    };
    for carrier in ["thanos-tenant", "x-scope-orgid"] {
        let frames = frames(&send_read(carrier, "a").await.body);
        assert_eq!(frames.len(), 1);
        assert_eq!(label(&frames[0], "owner"), "a");
        assert!(send_read(carrier, "nobody").await.body.is_empty());
    }
    assert_eq!(send_read("thanos-tenant", "../b").await.status, StatusCode::BAD_REQUEST);
}

/// Checks the test helpers that decode frames and chunks.
#[tokio::test]
async fn test_helpers_decode_an_encoded_chunk() {
    let chunk = encode_floats(&[1, 2], &[1.0, 2.0]);
    let labels = Labels::new([("a", "b")]).unwrap();
    let mut out = Vec::new();
    proto::remote_read::encode_frame(&mut out, 0, &labels, &[chunk]);
    assert_eq!(decoded(&frames(&out)[0]).values, [1.0, 2.0]);
}
