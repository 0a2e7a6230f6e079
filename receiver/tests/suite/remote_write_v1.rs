//! Tests each requirement of the remote write 1.0 specification and of Prometheus's own receiver.

mod kinds;

use crate::common::*;
use http::StatusCode;
use model::histogram::{CUSTOM_BUCKETS_SCHEMA, Histogram, Span};
use model::label::Labels;
use model::metadata::{Metadata, MetricType};
use model::push::PushError;
use model::push::memory::{MemorySink, Stored};
use model::sample::{Exemplar, HistogramSample, STALE_NAN_BITS};
use model::tenant::Tenant;
use proto::compression::snappy;
use proto::remote_write::encode::{Points, V1Encoder};
use receiver::ReceiverSettings;
use std::sync::Arc;
use std::time::Duration;

const UP: &[(&str, &str)] = &[("__name__", "up"), ("job", "a")];
const DOWN: &[(&str, &str)] = &[("__name__", "down"), ("job", "a")];

/// Sends one bad and one good series. Asserts that the good one is stored and that the error contains `phrases`.
fn one_bad_of_two(bad: &[u8], phrases: &[&str]) {
    let fixture = Fixture::default();
    let mut message = bad.to_vec();
    message.extend(v1_floats(&[(DOWN, &[(NOW, 5.0)])]));
    let response = fixture.v1(&message);
    assert_eq!(response.status, StatusCode::BAD_REQUEST, "{}", response.body);
    for phrase in phrases {
        assert!(response.body.contains(phrase), "{:?} lacks {phrase:?}", response.body);
    }
    assert_eq!(fixture.floats(DOWN), [(NOW, 5.0)], "the good series is stored");
    assert_eq!(fixture.sink.all_labels(&Tenant::default()).len(), 1, "and nothing else");
}

#[test]
fn successful_write_is_204_without_a_body() {
    let fixture = Fixture::default();
    let response = fixture.v1(&v1_floats(&[
        (UP, &[(NOW, 1.0), (NOW + 1, 2.0)]),
        (DOWN, &[(NOW, 3.0)]),
    ]));
    assert_eq!((response.status, response.body.as_str()), (StatusCode::NO_CONTENT, ""));
    assert_eq!(fixture.floats(UP), [(NOW, 1.0), (NOW + 1, 2.0)]);
    assert_eq!(fixture.floats(DOWN), [(NOW, 3.0)]);
}

#[test]
fn responses_to_1_0_have_no_written_count_headers() {
    let fixture = Fixture::default();
    let good = v1_floats(&[(UP, &[(NOW, 1.0)])]);
    let bad = v1_floats(&[(&[("job", "a")], &[(NOW, 1.0)])]);
    let check = |response: receiver::WriteResponse, status: u16| {
        assert_eq!(response.status, status);
        assert_eq!(written(&response), [None; 3], "{status}");
    };
    check(fixture.v1(&good), 204);
    check(fixture.v1(&bad), 400);
    check(fixture.v1(b"\x0a\xff"), 400);
    check(fixture.write(request(V1, "br", good.clone())), 415);
    fixture.sink.fail(Some(PushError::Unavailable {
        reason: "full".into(),
        retry_after: Duration::ZERO,
    }));
    check(fixture.v1(&good), 503);
}

#[test]
fn a_missing_content_type_or_proto_parameter_means_1_0() {
    let message = snappy(&v1_floats(&[(UP, &[(NOW, 1.0)])]));
    for content_type in [
        "",
        "application/x-protobuf",
        V1,
        "application/x-protobuf; charset=utf-8",
    ] {
        let fixture = Fixture::default();
        assert_eq!(
            fixture.write(request(content_type, "snappy", message.clone())).status,
            204,
            "{content_type}"
        );
        assert_eq!(fixture.floats(UP), [(NOW, 1.0)]);
    }
}

#[test]
fn other_content_types_and_messages_are_415() {
    let message = snappy(&v1_floats(&[(UP, &[(NOW, 1.0)])]));
    for content_type in [
        "application/json",
        "image/png",
        "text/plain",
        "application/x-protobuf;proto=prometheus.Other",
        "application/x-protobuf;proto=",
    ] {
        let fixture = Fixture::default();
        let response = fixture.write(request(content_type, "snappy", message.clone()));
        assert_eq!(response.status, StatusCode::UNSUPPORTED_MEDIA_TYPE, "{content_type}");
        assert_eq!(fixture.sink.sample_count(), 0);
    }
}

#[test]
fn content_type_takes_precedence_over_the_version_header() {
    let message = snappy(&v1_floats(&[(UP, &[(NOW, 1.0)])]));
    for version in ["0.1.0", "2.0.0", "nonsense"] {
        let fixture = Fixture::default();
        let mut request = request(V1, "snappy", message.clone());
        request
            .headers
            .insert("x-prometheus-remote-write-version", version.parse().unwrap());
        assert_eq!(fixture.write(request).status, 204, "{version}");
    }
}

#[test]
fn vmagent_with_zstd_gets_409_instead_of_400() {
    let fixture = Fixture::default();
    let message = v1_floats(&[(&[("job", "nameless")], &[(NOW, 1.0)]), (DOWN, &[(NOW, 5.0)])]);
    let packed = zstd::bulk::compress(&message, 1).unwrap();
    let own = |encoding, body: Vec<u8>| {
        let mut request = request(V1, encoding, body);
        let header = "x-victoriametrics-remote-write-version";
        request.headers.insert(header, "1".parse().unwrap());
        fixture.write(request).status
    };
    assert_eq!(own("zstd", packed.clone()), StatusCode::CONFLICT);
    assert_eq!(fixture.floats(DOWN), [(NOW, 5.0)], "the good series is stored");
    assert_eq!(own("snappy", snappy(&message)), StatusCode::BAD_REQUEST);
    assert_eq!(
        fixture.write(request(V1, "zstd", packed)).status,
        StatusCode::BAD_REQUEST
    );
}

#[test]
fn an_empty_message_is_a_success() {
    assert_eq!(Fixture::default().v1(b"").status, 204);
    assert_eq!(Fixture::default().write(request(V1, "identity", "")).status, 204);
}

#[test]
fn all_compression_encodings_that_known_senders_use_are_accepted() {
    use std::io::Write;
    let message = v1_floats(&[(UP, &[(NOW, 1.0)])]);
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&message).unwrap();
    let bodies = [
        ("snappy", snappy(&message)),
        ("", snappy(&message)),
        ("", message.clone()),
        ("identity", message.clone()),
        ("gzip", gzip.finish().unwrap()),
        ("zstd", zstd::bulk::compress(&message, 1).unwrap()),
        ("SNAPPY", snappy(&message)),
    ];
    for (encoding, body) in bodies {
        let fixture = Fixture::default();
        let response = fixture.write(request(V1, encoding, body));
        assert_eq!(response.status, 204, "{encoding}: {}", response.body);
        assert_eq!(fixture.floats(UP), [(NOW, 1.0)]);
    }
}

#[test]
fn unsorted_labels_are_sorted() {
    let fixture = Fixture::default();
    let unsorted: &[(&str, &str)] = &[("job", "a"), ("zone", "z"), ("__name__", "up"), ("instance", "i")];
    assert_eq!(fixture.v1(&v1_floats(&[(unsorted, &[(NOW, 1.0)])])).status, 204);
    let labels = fixture.sink.all_labels(&Tenant::default());
    assert_eq!(
        labels[0].to_string(),
        r#"{__name__="up", instance="i", job="a", zone="z"}"#
    );
}

#[test]
fn label_order_does_not_affect_series_identity() {
    let fixture = Fixture::default();
    let unsorted: &[(&str, &str)] = &[("job", "a"), ("__name__", "up")];
    for round in 0..3 {
        assert_eq!(
            fixture.v1(&v1_floats(&[(unsorted, &[(NOW + 2 * round, 1.0)])])).status,
            204
        );
        assert_eq!(
            fixture.v1(&v1_floats(&[(UP, &[(NOW + 2 * round + 1, 1.0)])])).status,
            204
        );
    }
    assert_eq!(fixture.floats(UP).len(), 6);
    assert_eq!(fixture.sink.all_labels(&Tenant::default()).len(), 1);
}

#[test]
fn labels_with_empty_values_are_dropped() {
    let fixture = Fixture::default();
    let padded: &[(&str, &str)] = &[("__name__", "up"), ("empty", ""), ("job", "a")];
    assert_eq!(fixture.v1(&v1_floats(&[(padded, &[(NOW, 1.0)])])).status, 204);
    assert_eq!(fixture.floats(UP), [(NOW, 1.0)]);
}

#[test]
fn utf8_names_are_accepted() {
    let fixture = Fixture::default();
    for name in ["with.dots", "with spaces", "größe", "日本", "a-b/c", "\u{0}nul", "<b>"] {
        let labels: &[(&str, &str)] = &[("__name__", name), ("a label.with é", "x")];
        assert_eq!(
            fixture.v1(&v1_floats(&[(labels, &[(NOW, 1.0)])])).status,
            204,
            "{name:?}"
        );
        assert_eq!(fixture.floats(labels), [(NOW, 1.0)], "{name:?}");
    }
}

#[test]
fn a_series_without_a_name_is_400_and_the_rest_stored() {
    let nameless = v1_floats(&[(&[("job", "x")], &[(NOW, 1.0), (NOW + 1, 2.0)])]);
    one_bad_of_two(
        &nameless,
        &[
            "rejected 2 of 3 samples, the others are stored: 2 missing_metric_name",
            &format!("at timestamp {NOW}: invalid metric name or labels, got {{job=\"x\"}}"),
        ],
    );
    one_bad_of_two(
        &v1_floats(&[(&[], &[(NOW, 1.0)])]),
        &["1 missing_metric_name", "got {}"],
    );
    one_bad_of_two(
        &v1_floats(&[(&[("__name__", "")], &[(NOW, 1.0)])]),
        &["1 missing_metric_name"],
    );
}

#[test]
fn duplicate_label_is_400_and_the_rest_stored() {
    let twice: &[(&str, &str)] = &[("__name__", "up"), ("a", "1"), ("a", "1")];
    one_bad_of_two(
        &v1_floats(&[(twice, &[(NOW, 1.0)])]),
        &["1 duplicate_label", "duplicated label a"],
    );
}

#[test]
fn an_empty_label_name_is_400_and_the_rest_stored() {
    let unnamed: &[(&str, &str)] = &[("__name__", "up"), ("", "1")];
    one_bad_of_two(
        &v1_floats(&[(unnamed, &[(NOW, 1.0)])]),
        &["1 invalid_label", "a label name is empty"],
    );
}

#[test]
fn resending_an_identical_sample_succeeds() {
    let fixture = Fixture::default();
    let message = v1_floats(&[(UP, &[(NOW, f64::NAN), (NOW + 1, 2.0)])]);
    for _ in 0..3 {
        assert_eq!(fixture.v1(&message).status, 204);
    }
    assert_eq!(fixture.floats(UP).len(), 2);
}

#[test]
fn conflicting_value_is_400_with_the_prometheus_error_text() {
    let fixture = Fixture::default();
    assert_eq!(fixture.v1(&v1_floats(&[(UP, &[(NOW, 1.0)])])).status, 204);
    let response = fixture.v1(&v1_floats(&[(UP, &[(NOW, 2.0), (NOW + 1, 3.0)])]));
    assert_eq!(response.status, 400);
    let expected = format!(
        "rejected 1 of 2 samples, the others are stored: 1 duplicate_timestamp\nfirst at timestamp {NOW}: duplicate \
         sample for timestamp for series {{__name__=\"up\", job=\"a\"}}\n"
    );
    assert_eq!(response.body, expected);
    assert_eq!(fixture.floats(UP), [(NOW, 1.0), (NOW + 1, 3.0)]);
}

#[test]
fn out_of_order_sample_is_400_and_the_rest_stored() {
    let fixture = Fixture::new(
        ReceiverSettings::default(),
        MemorySink::new().with_out_of_order_window(0),
    );
    let response = fixture.v1(&v1_floats(&[
        (UP, &[(NOW, 1.0), (NOW - 1, 2.0), (NOW + 1, 3.0)]),
        (DOWN, &[(NOW, 4.0)]),
    ]));
    assert_eq!(response.status, 400);
    let phrase = format!(
        "at timestamp {}: out of order sample for series {{__name__=\"up\", job=\"a\"}}",
        NOW - 1
    );
    assert!(response.body.contains(&phrase), "{}", response.body);
    assert_eq!(fixture.floats(UP), [(NOW, 1.0), (NOW + 1, 3.0)]);
    assert_eq!(fixture.floats(DOWN), [(NOW, 4.0)]);
}

#[test]
fn sample_too_far_in_the_future_is_400() {
    for at in [NOW + 11 * 60_000, i64::MAX] {
        let fixture = Fixture::default();
        let response = fixture.v1(&v1_floats(&[(UP, &[(at, 1.0), (NOW, 2.0)])]));
        assert_eq!(response.status, 400);
        assert!(
            response
                .body
                .contains("out of bounds: timestamp is too far in the future"),
            "{}",
            response.body
        );
        assert_eq!(fixture.floats(UP), [(NOW, 2.0)]);
    }
}

#[test]
fn extreme_and_negative_timestamps_are_preserved() {
    let fixture = Fixture::default();
    let times = [i64::MIN, -1, 0, 1, NOW, NOW + 60_000];
    let samples: Vec<_> = times.iter().map(|at| (*at, 1.5)).collect();
    assert_eq!(fixture.v1(&v1_floats(&[(UP, &samples)])).status, 204);
    assert_eq!(fixture.floats(UP), samples);
}

#[test]
fn values_are_preserved_bit_for_bit() {
    let bits = [
        STALE_NAN_BITS,
        f64::NAN.to_bits(),
        0x7ff8_0000_dead_beef,
        0xfff0_0000_0000_0001,
        f64::INFINITY.to_bits(),
        f64::NEG_INFINITY.to_bits(),
        5e-324f64.to_bits(),
        (-0.0f64).to_bits(),
        0,
        f64::MAX.to_bits(),
    ];
    let fixture = Fixture::default();
    let samples: Vec<_> = bits
        .iter()
        .zip(NOW..)
        .map(|(bits, at)| (at, f64::from_bits(*bits)))
        .collect();
    assert_eq!(fixture.v1(&v1_floats(&[(UP, &samples)])).status, 204);
    let stored: Vec<u64> = fixture.floats(UP).iter().map(|(_, value)| value.to_bits()).collect();
    assert_eq!(stored, bits);
}

#[test]
fn unavailable_sink_is_503_with_jittered_retry_after() {
    let fixture = Fixture::default();
    let retry_after = Duration::from_secs(7);
    fixture.sink.fail(Some(PushError::Unavailable {
        reason: "disk full".into(),
        retry_after,
    }));
    let mut seen = std::collections::BTreeSet::new();
    for _ in 0..50 {
        let response = fixture.v1(&v1_floats(&[(UP, &[(NOW, 1.0)])]));
        assert_eq!(
            (response.status, response.body.as_str()),
            (StatusCode::SERVICE_UNAVAILABLE, "disk full\n")
        );
        let seconds: u64 = response.headers["retry-after"].to_str().unwrap().parse().unwrap();
        assert!((7..=14).contains(&seconds), "{seconds}");
        seen.insert(seconds);
    }
    assert!(seen.len() > 3, "senders do not come back all at once: {seen:?}");
    fixture.sink.fail(None);
    assert_eq!(fixture.v1(&v1_floats(&[(UP, &[(NOW, 1.0)])])).status, 204);
}

#[test]
fn first_256_bytes_of_an_error_name_reason_time_and_series() {
    let fixture = Fixture::default();
    let long = "v".repeat(60_000);
    let labels: &[(&str, &str)] = &[("__name__", "up"), ("long", &long)];
    assert_eq!(fixture.v1(&v1_floats(&[(labels, &[(NOW, 1.0)])])).status, 204);
    let response = fixture.v1(&v1_floats(&[(labels, &[(NOW, 2.0)])]));
    let head = &response.body[..response.body.len().min(256)];
    for phrase in [
        "rejected 1 of 1",
        "duplicate sample for timestamp",
        &NOW.to_string(),
        "__name__=\"up\"",
    ] {
        assert!(head.contains(phrase), "{head}");
    }
    assert!(response.body.len() < 2_000, "{}", response.body.len());
}

#[test]
fn concatenated_messages_are_one_request() {
    let fixture = Fixture::default();
    let mut encoder = V1Encoder::default();
    encoder.metadata(&Metadata {
        family: "up".into(),
        ..Metadata::default()
    });
    let mut message = v1_floats(&[(UP, &[(NOW, 1.0)])]);
    message.extend(encoder.finish());
    message.extend(v1_floats(&[(DOWN, &[(NOW, 2.0)])]));
    assert_eq!(fixture.v1(&message).status, 204);
    assert_eq!(
        (fixture.floats(UP), fixture.floats(DOWN)),
        (vec![(NOW, 1.0)], vec![(NOW, 2.0)])
    );
    assert!(fixture.sink.metadata(&Tenant::default(), "up").is_some());
}

#[test]
fn series_without_samples_is_ignored() {
    let fixture = Fixture::default();
    assert_eq!(fixture.v1(&v1_floats(&[(UP, &[]), (DOWN, &[(NOW, 1.0)])])).status, 204);
    assert_eq!(fixture.sink.all_labels(&Tenant::default()).len(), 1);
}

#[test]
fn body_of_2_0_with_a_1_0_content_type_is_415() {
    use proto::remote_write::encode::V2Encoder;
    let fixture = Fixture::default();
    let mut encoder = V2Encoder::default();
    encoder.series(
        UP.iter().copied(),
        Points {
            floats: &[float(NOW, 1.0)],
            ..Points::default()
        },
        None,
    );
    let response = fixture.v1(&encoder.finish());
    assert_eq!(response.status, StatusCode::UNSUPPORTED_MEDIA_TYPE);
    assert!(
        response.body.contains("the body is a remote write 2.0 message"),
        "{}",
        response.body
    );
}

#[test]
fn tenants_are_isolated_and_conflicting_names_are_400() {
    let fixture = Fixture::default();
    let send = |tenant: Option<&str>, headers: &[(&'static str, &str)], value| {
        let mut request = request(V1, "snappy", snappy(&v1_floats(&[(UP, &[(NOW, value)])])));
        request.tenant = tenant.map(str::to_owned);
        headers
            .iter()
            .for_each(|(name, value)| drop(request.headers.insert(*name, value.parse().unwrap())));
        fixture.write(request).status.as_u16()
    };
    assert_eq!(send(None, &[], 0.0), 204);
    assert_eq!(send(None, &[("thanos-tenant", "one")], 1.0), 204);
    assert_eq!(send(None, &[("x-scope-orgid", "two")], 2.0), 204);
    assert_eq!(send(Some("three"), &[], 3.0), 204);
    assert_eq!(send(Some("three"), &[("x-scope-orgid", "two")], 9.0), 400);
    assert_eq!(
        send(None, &[("thanos-tenant", "one"), ("x-scope-orgid", "two")], 9.0),
        400
    );
    assert_eq!(send(Some("../etc"), &[], 9.0), 400);
    for (tenant, value) in [("default-tenant", 0.0), ("one", 1.0), ("two", 2.0), ("three", 3.0)] {
        assert_eq!(fixture.floats_of(tenant, UP), [(NOW, value)], "{tenant}");
    }
    assert_eq!(fixture.sink.sample_count(), 4);
}
