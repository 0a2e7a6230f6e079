//! Tests each requirement of the remote write 2.0 specification and of Prometheus's own receiver.

mod kinds;

use crate::common::*;
use http::StatusCode;
use model::histogram::{CUSTOM_BUCKETS_SCHEMA, Histogram, Span};
use model::label::Labels;
use model::metadata::{Metadata, MetricType};
use model::push::PushError;
use model::push::memory::{MemorySink, Stored};
use model::sample::{Exemplar, FloatSample, HistogramSample, STALE_NAN_BITS};
use model::tenant::Tenant;
use proto::compression::snappy;
use proto::protobuf::{put_bytes, put_double, put_integer, put_varint};
use proto::remote_write::encode::{Points, V2Encoder};
use receiver::{ReceiverSettings, WriteResponse};
use std::sync::Arc;
use std::time::Duration;

const UP: &[(&str, &str)] = &[("__name__", "up"), ("job", "a")];
const DOWN: &[(&str, &str)] = &[("__name__", "down"), ("job", "a")];

fn floats(series: &[FloatSeries<'_>]) -> Vec<u8> {
    let mut encoder = V2Encoder::default();
    for (labels, samples) in series {
        let floats: Vec<FloatSample> = samples.iter().map(|(at, value)| float(*at, *value)).collect();
        encoder.series(
            labels.iter().copied(),
            Points {
                floats: &floats,
                ..Points::default()
            },
            None,
        );
    }
    encoder.finish()
}

/// Encodes a message from symbols and already encoded series.
fn raw(symbols: &[&str], series: &[Vec<u8>]) -> Vec<u8> {
    let mut message = Vec::new();
    symbols
        .iter()
        .for_each(|symbol| put_bytes(&mut message, 4, symbol.as_bytes()));
    series.iter().for_each(|series| put_bytes(&mut message, 5, series));
    message
}

/// Encodes a series with packed label references and one sample.
fn raw_series(refs: &[u64]) -> Vec<u8> {
    let (mut packed, mut series) = (Vec::new(), Vec::new());
    refs.iter().for_each(|number| put_varint(&mut packed, *number));
    put_bytes(&mut series, 1, &packed);
    put_bytes(&mut series, 2, &raw_sample(NOW, 1.0));
    series
}

fn raw_sample(at: i64, value: f64) -> Vec<u8> {
    let mut sample = Vec::new();
    put_double(&mut sample, 1, value);
    put_integer(&mut sample, 2, at as u64);
    sample
}

fn check(response: &WriteResponse, status: u16, counts: [u64; 3]) {
    assert_eq!(response.status, status, "{}", response.body);
    assert_eq!(written(response), counts.map(Some), "{}", response.body);
}

fn stored(fixture: &Fixture, labels: &[(&str, &str)]) -> model::push::memory::StoredSeries {
    fixture
        .sink
        .series(&Tenant::default(), &Labels::new(labels.iter().copied()).unwrap())
        .unwrap_or_default()
}

const SYMBOLS: [&str; 5] = ["", "__name__", "up", "job", "a"];

/// Sends one bad and one good series. Asserts a 400 that contains `phrase`, and that the good one is stored and
/// counted.
fn one_bad_of_two(bad: Vec<u8>, phrase: &str) {
    let fixture = Fixture::default();
    let response = fixture.v2(&raw(&SYMBOLS, &[bad, raw_series(&[1, 2, 3, 4])]));
    check(&response, 400, [1, 0, 0]);
    assert!(response.body.contains(phrase), "{:?} lacks {phrase:?}", response.body);
    assert_eq!(fixture.floats(UP), [(NOW, 1.0)]);
    assert_eq!(fixture.sink.sample_count(), 1);
}

#[test]
fn successful_write_is_204_with_exact_counts() {
    let fixture = Fixture::default();
    let response = fixture.v2(&floats(&[(UP, &[(NOW, 1.0), (NOW + 1, 2.0)]), (DOWN, &[(NOW, 3.0)])]));
    check(&response, 204, [3, 0, 0]);
    assert_eq!(response.body, "");
    assert_eq!(fixture.floats(UP), [(NOW, 1.0), (NOW + 1, 2.0)]);
}

#[test]
fn every_response_has_written_count_headers() {
    let good = floats(&[(UP, &[(NOW, 1.0)])]);
    let fixture = Fixture::default();
    check(&fixture.v2(b""), 204, [0; 3]);
    check(&fixture.v2(b"\x2a\xff"), 400, [0; 3]);
    check(&fixture.write(request(V2, "snappy", "not snappy")), 400, [0; 3]);
    check(&fixture.write(request(V2, "br", good.clone())), 415, [0; 3]);
    let mut wrong_tenant = request(V2, "snappy", snappy(&good));
    wrong_tenant.tenant = Some("a/b".to_owned());
    check(&fixture.write(wrong_tenant), 400, [0; 3]);
    fixture.sink.fail(Some(PushError::Unavailable {
        reason: "starting".into(),
        retry_after: Duration::from_secs(1),
    }));
    let response = fixture.v2(&good);
    check(&response, 503, [0; 3]);
    assert!(response.headers.contains_key("retry-after"));
}

#[test]
fn duplicate_sample_counts_as_written() {
    let fixture = Fixture::default();
    let message = floats(&[(UP, &[(NOW, 1.0), (NOW + 1, f64::from_bits(STALE_NAN_BITS))])]);
    check(&fixture.v2(&message), 204, [2, 0, 0]);
    check(&fixture.v2(&message), 204, [2, 0, 0]);
    assert_eq!(fixture.floats(UP).len(), 2);
}

#[test]
fn a_partial_write_is_400_with_the_counts_of_what_was_stored() {
    let fixture = Fixture::new(
        ReceiverSettings::default(),
        MemorySink::new().with_out_of_order_window(0),
    );
    check(&fixture.v2(&floats(&[(UP, &[(NOW, 1.0)])])), 204, [1, 0, 0]);
    let message = floats(&[
        (UP, &[(NOW, 2.0), (NOW - 1, 1.0), (NOW + 1, 1.0)]),
        (&[("job", "nameless")], &[(NOW, 1.0)]),
        (DOWN, &[(NOW, 1.0)]),
    ]);
    let response = fixture.v2(&message);
    check(&response, 400, [2, 0, 0]);
    for phrase in [
        "rejected 3 of 5 samples",
        "out of order sample for series {__name__=\"up\", job=\"a\"}",
        "duplicate sample for timestamp for series {__name__=\"up\", job=\"a\"}",
        "invalid metric name or labels, got {job=\"nameless\"}",
    ] {
        assert!(response.body.contains(phrase), "{:?} lacks {phrase:?}", response.body);
    }
}

#[test]
fn out_of_range_label_reference_rejects_only_its_series() {
    one_bad_of_two(
        raw_series(&[1, 999, 3, 4]),
        "labelRefs 1 (name) = 999 (value) outside of symbols table (size 5)",
    );
    one_bad_of_two(
        raw_series(&[5, 2]),
        "labelRefs 5 (name) = 2 (value) outside of symbols table (size 5)",
    );
    one_bad_of_two(
        raw_series(&[1, u64::from(u32::MAX) + 3]),
        "outside of symbols table (size 5)",
    );
    one_bad_of_two(raw_series(&[1, u64::MAX]), "outside of symbols table (size 5)");
}

#[test]
fn odd_number_of_references_rejects_only_its_series() {
    one_bad_of_two(
        raw_series(&[1, 2, 3]),
        "parsing labels for series [1, 2, 3]: invalid labelRefs length 3",
    );
    one_bad_of_two(raw_series(&[1]), "invalid labelRefs length 1");
}

#[test]
fn last_metadata_of_a_family_wins() {
    let fixture = Fixture::default();
    let floats = [float(NOW, 7.0)];
    let points = Points {
        floats: &floats,
        ..Points::default()
    };
    let metadata_of = |kind, unit: &str, help: &str| Metadata {
        kind,
        unit: unit.into(),
        help: help.into(),
        ..Metadata::default()
    };
    let all = [
        metadata_of(MetricType::Gauge, "", "One."),
        metadata_of(MetricType::Counter, "", "One."),
        metadata_of(MetricType::Counter, "bytes", "One."),
        metadata_of(MetricType::Counter, "bytes", "Other."),
    ];
    for count in 1..=all.len() {
        let mut encoder = V2Encoder::default();
        for (index, metadata) in all[..count].iter().enumerate() {
            // Send each metadata value on two series in a row, since a series usually repeats the previous one's
            // metadata.
            for part in ["a", "b"] {
                let instance = format!("{count}-{index}");
                let labels = [("__name__", "sent"), ("instance", &*instance), ("part", part)];
                encoder.series(labels, points, Some(metadata));
            }
        }
        assert_eq!(fixture.v2(&encoder.finish()).status, 204);
        let (known, last) = (
            fixture.sink.metadata(&Tenant::default(), "sent").unwrap(),
            &all[count - 1],
        );
        assert_eq!(
            (known.kind, &known.unit, &known.help),
            (last.kind, &last.unit, &last.help)
        );
    }
}

#[test]
fn out_of_range_metadata_reference_rejects_only_its_series() {
    for (field, name) in [(3, "help_ref"), (4, "unit_ref")] {
        let mut metadata = Vec::new();
        put_integer(&mut metadata, 1, 1);
        put_integer(&mut metadata, field, 999);
        let mut series = raw_series(&[1, 2]);
        put_bytes(&mut series, 5, &metadata);
        one_bad_of_two(
            series,
            &format!("metadata {name} 999 outside of symbols table (size 5)"),
        );
    }
}

#[test]
fn series_without_samples_is_rejected() {
    let mut only_metadata = Vec::new();
    put_bytes(&mut only_metadata, 1, &[1, 2]);
    put_bytes(&mut only_metadata, 5, &[0x08, 0x01]);
    one_bad_of_two(
        only_metadata,
        "TimeSeries must contain at least one sample or histogram for series {__name__=\"up\"}",
    );
}

#[test]
fn missing_metric_name_and_duplicate_or_empty_labels_are_rejected() {
    one_bad_of_two(raw_series(&[3, 4]), "invalid metric name or labels, got {job=\"a\"}");
    one_bad_of_two(raw_series(&[1, 0]), "invalid metric name or labels, got {}");
    one_bad_of_two(raw_series(&[]), "invalid metric name or labels, got {}");
    one_bad_of_two(raw_series(&[1, 2, 3, 4, 3, 4]), "duplicated label job");
    one_bad_of_two(raw_series(&[1, 2, 0, 4]), "a label name is empty");
}

#[test]
fn symbol_reference_zero_resolves_to_the_empty_string() {
    let fixture = Fixture::default();
    check(
        &fixture.v2(&raw(&SYMBOLS, &[raw_series(&[1, 2, 3, 0])])),
        204,
        [1, 0, 0],
    );
    assert_eq!(fixture.floats(&[("__name__", "up")]), [(NOW, 1.0)]);
}

#[test]
fn request_whose_first_symbol_is_not_empty_is_rejected() {
    let fixture = Fixture::default();
    let response = fixture.v2(&raw(&["x", "__name__", "up"], &[raw_series(&[1, 2])]));
    check(&response, 400, [0; 3]);
    assert!(response.body.contains("symbols[0]"), "{}", response.body);
    assert_eq!(fixture.sink.sample_count(), 0);
}

#[test]
fn unsorted_labels_are_sorted() {
    let fixture = Fixture::default();
    check(
        &fixture.v2(&floats(&[(&[("job", "a"), ("__name__", "up")], &[(NOW, 1.0)])])),
        204,
        [1, 0, 0],
    );
    assert_eq!(fixture.floats(UP), [(NOW, 1.0)]);
}

#[test]
fn series_identity_depends_on_symbol_text_not_numbers() {
    let fixture = Fixture::default();
    check(
        &fixture.v2(&raw(&SYMBOLS, &[raw_series(&[1, 2, 3, 4])])),
        204,
        [1, 0, 0],
    );
    let renumbered = ["", "a", "job", "unused", "up", "__name__"];
    check(
        &fixture.v2(&raw(&renumbered, &[raw_series(&[5, 4, 2, 1])])),
        204,
        [1, 0, 0],
    );
    assert_eq!(fixture.sink.all_labels(&Tenant::default()).len(), 1);
    assert_eq!(
        fixture.metric("narthex_receiver_route_hits_total"),
        1.0,
        "the second one was known"
    );
    // The same reference numbers denote a different series if the symbols' text differs.
    let other = ["", "__name__", "down", "job", "a"];
    check(&fixture.v2(&raw(&other, &[raw_series(&[1, 2, 3, 4])])), 204, [1, 0, 0]);
    assert_eq!(fixture.floats(DOWN), [(NOW, 1.0)]);
}

#[test]
fn same_series_can_be_written_with_remote_write_1_0_and_then_2_0() {
    let fixture = Fixture::default();
    assert_eq!(fixture.v1(&v1_floats(&[(UP, &[(NOW, 1.0)])])).status, 204);
    check(
        &fixture.v2(&floats(&[(UP, &[(NOW, 1.0), (NOW + 1, 2.0)])])),
        204,
        [2, 0, 0],
    );
    assert_eq!(fixture.floats(UP), [(NOW, 1.0), (NOW + 1, 2.0)]);
}

#[test]
fn symbols_may_follow_the_series_that_use_them() {
    let mut message = raw(&[], &[raw_series(&[1, 2, 3, 4])]);
    message.extend(raw(&SYMBOLS, &[]));
    let fixture = Fixture::default();
    check(&fixture.v2(&message), 204, [1, 0, 0]);
    assert_eq!(fixture.floats(UP), [(NOW, 1.0)]);
}

#[test]
fn references_may_be_packed_or_unpacked_and_interleaved() {
    let mut series = Vec::new();
    put_bytes(&mut series, 2, &raw_sample(NOW, 1.0));
    put_integer(&mut series, 1, 1);
    put_bytes(&mut series, 1, &[2, 3]);
    put_integer(&mut series, 1, 4);
    let fixture = Fixture::default();
    check(&fixture.v2(&raw(&SYMBOLS, &[series])), 204, [1, 0, 0]);
    assert_eq!(fixture.floats(UP), [(NOW, 1.0)]);
}

#[test]
fn unknown_fields_such_as_the_removed_created_timestamp_are_ignored() {
    let mut series = raw_series(&[1, 2, 3, 4]);
    put_integer(&mut series, 6, NOW as u64);
    put_double(&mut series, 99, 1.0);
    let mut message = raw(&SYMBOLS, &[series]);
    put_bytes(&mut message, 77, b"whatever");
    let fixture = Fixture::default();
    check(&fixture.v2(&message), 204, [1, 0, 0]);
}

#[test]
fn utf8_names_and_special_values_are_accepted() {
    let fixture = Fixture::default();
    let labels: &[(&str, &str)] = &[("__name__", "größe.in bytes"), ("a b", "ü")];
    let samples: Vec<_> = [
        f64::NAN,
        f64::INFINITY,
        f64::NEG_INFINITY,
        -0.0,
        f64::from_bits(STALE_NAN_BITS),
    ]
    .into_iter()
    .zip(NOW..)
    .map(|(value, at)| (at, value))
    .collect();
    check(&fixture.v2(&floats(&[(labels, &samples)])), 204, [5, 0, 0]);
    let bits = |samples: &[(i64, f64)]| {
        samples
            .iter()
            .map(|(at, value)| (*at, value.to_bits()))
            .collect::<Vec<_>>()
    };
    assert_eq!(bits(&fixture.floats(labels)), bits(&samples));
}

#[test]
fn one_bad_series_of_four_leaves_three_written() {
    let fixture = Fixture::default();
    let name = |name| [("__name__", name)];
    let (a, b, c) = (name("a"), name("b"), name("c"));
    let message = floats(&[
        (&a, &[(NOW, 1.0)]),
        (&b, &[(NOW, 1.0)]),
        (&[("x", "y")], &[(NOW, 1.0)]),
        (&c, &[(NOW, 1.0)]),
    ]);
    check(&fixture.v2(&message), 400, [3, 0, 0]);
    assert_eq!(fixture.sink.sample_count(), 3);
}

#[test]
fn body_of_1_0_with_a_2_0_content_type_is_415() {
    let fixture = Fixture::default();
    let response = fixture.v2(&v1_floats(&[(UP, &[(NOW, 1.0)])]));
    check(&response, 415, [0; 3]);
    assert!(
        response.body.contains("the body is a remote write 1.0 message"),
        "{}",
        response.body
    );
}

#[test]
fn both_versions_are_accepted_by_the_same_receiver() {
    let fixture = Fixture::default();
    check(&fixture.v2(&floats(&[(UP, &[(NOW, 1.0)])])), 204, [1, 0, 0]);
    let response = fixture.v1(&v1_floats(&[(UP, &[(NOW + 1, 1.0)])]));
    assert_eq!(
        (response.status, written(&response)),
        (StatusCode::NO_CONTENT, [None; 3])
    );
    assert_eq!(fixture.floats(UP).len(), 2);
}

#[test]
fn corrupt_body_is_400_and_unknown_type_or_encoding_is_415() {
    let good = floats(&[(UP, &[(NOW, 1.0)])]);
    let fixture = Fixture::default();
    check(&fixture.write(request(V2, "snappy", good.clone())), 400, [0; 3]);
    check(&fixture.v2(&good[..good.len() - 3]), 400, [0; 3]);
    check(&fixture.write(request(V2, "gzip", snappy(&good))), 415, [0; 3]);
    check(&fixture.write(request(V2, "deflate", snappy(&good))), 415, [0; 3]);
    let response = fixture.write(request(
        "application/x-protobuf;proto=io.prometheus.write.v3.Request",
        "snappy",
        snappy(&good),
    ));
    assert_eq!(response.status, 415);
    assert_eq!(fixture.sink.sample_count(), 0);
}

#[test]
fn a_415_lists_the_supported_values_of_exactly_the_headers_that_caused_it() {
    let good = floats(&[(UP, &[(NOW, 1.0)])]);
    let (packed, old) = (snappy(&good), snappy(&v1_floats(&[(UP, &[(NOW, 1.0)])])));
    let mode = |mode| format!("{V2};mode={mode}");
    for (content_type, encoding, body, status, offers) in [
        (&*mode("stateless-st"), "snappy", &packed, 204, [false, false]),
        (&*mode("stateful"), "snappy", &packed, 415, [true, false]),
        (V2, "snappy", &old, 415, [true, false]),
        ("application/json", "br", &packed, 415, [true, true]),
        (V2, "br", &packed, 415, [false, true]),
        (V2, "gzip", &packed, 415, [false, true]),
        (V2, "identity", &b"\x3f\x00compressed".to_vec(), 415, [false, true]),
        (V2, "identity", &good, 204, [false, false]),
        (V2, "identity", &[&b"\x30\x01"[..], &good].concat(), 204, [false, false]),
    ] {
        let response = Fixture::default().write(request(content_type, encoding, body.clone()));
        let lists = |(name, value): (&str, &str)| {
            let header = response.headers.get(name);
            header.is_some_and(|list| list.to_str().unwrap().split(", ").any(|item| item == value))
        };
        let found = [("accept", &*mode("stateless")), ("accept-encoding", "snappy")].map(lists);
        assert_eq!(
            (response.status.as_u16(), found),
            (status, offers),
            "{content_type} {encoding}"
        );
    }
}

#[test]
fn label_expansion_from_a_shared_long_symbol_is_limited() {
    let fixture = Fixture::default();
    let long = "v".repeat(64_000);
    let numbers: Vec<String> = (0..1_100).map(|number| number.to_string()).collect();
    let fixed = ["", "__name__", "m", "a", &long, "i"];
    let symbols: Vec<&str> = fixed.into_iter().chain(numbers.iter().map(String::as_str)).collect();
    let series: Vec<Vec<u8>> = (6..1_106).map(|number| raw_series(&[1, 2, 3, 4, 5, number])).collect();
    let response = fixture.v2(&raw(&symbols, &series));
    check(&response, 400, [1_048, 0, 0]);
    assert!(response.body.contains("send smaller requests"), "{}", response.body);
}
