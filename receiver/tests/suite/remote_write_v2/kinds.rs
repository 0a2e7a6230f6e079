//! Start timestamps, metadata, exemplars and native histograms in remote write 2.0.

use super::*;

fn histogram(schema: i32) -> Histogram {
    Histogram {
        integer: true,
        schema,
        count: 6.0,
        sum: 3.5,
        positive_spans: vec![Span { offset: 0, length: 3 }],
        positive_buckets: vec![1.0, 2.0, 3.0],
        ..Histogram::default()
    }
}

#[test]
fn start_timestamps_are_stored_and_no_value_is_rejected() {
    for start in [0, NOW - 1_000, NOW, NOW + 1_000_000, -5] {
        let fixture = Fixture::default();
        let sample = FloatSample {
            at: NOW,
            value: 1.0,
            start,
        };
        let mut encoder = V2Encoder::default();
        encoder.series(
            UP.iter().copied(),
            Points {
                floats: &[sample],
                ..Points::default()
            },
            None,
        );
        check(&fixture.v2(&encoder.finish()), 204, [1, 0, 0]);
        assert_eq!(stored(&fixture, UP).starts.get(&NOW).copied().unwrap_or(0), start);
    }
    let fixture = Fixture::default();
    let sample = HistogramSample {
        at: NOW,
        start: NOW - 7,
        histogram: Arc::new(histogram(0)),
    };
    let mut encoder = V2Encoder::default();
    encoder.series(
        UP.iter().copied(),
        Points {
            histograms: &[sample],
            ..Points::default()
        },
        None,
    );
    check(&fixture.v2(&encoder.finish()), 204, [0, 1, 0]);
    assert_eq!(stored(&fixture, UP).starts.get(&NOW), Some(&(NOW - 7)));
}

#[test]
fn histograms_are_counted_separately_from_float_samples() {
    let fixture = Fixture::default();
    let sample = |at, histogram| HistogramSample {
        at,
        start: 0,
        histogram: Arc::new(histogram),
    };
    let custom = Histogram {
        custom_values: vec![1.0, 2.0],
        ..histogram(CUSTOM_BUCKETS_SCHEMA)
    };
    let stale = Histogram {
        sum: f64::from_bits(STALE_NAN_BITS),
        ..Histogram::default()
    };
    let histograms = [
        sample(NOW, histogram(3)),
        sample(NOW + 1, custom),
        sample(NOW + 2, stale),
        sample(NOW + 3, histogram(20)),
    ];
    let mut encoder = V2Encoder::default();
    encoder.series(
        UP.iter().copied(),
        Points {
            histograms: &histograms,
            ..Points::default()
        },
        None,
    );
    encoder.series(
        DOWN.iter().copied(),
        Points {
            floats: &[float(NOW, 1.0)],
            ..Points::default()
        },
        None,
    );
    check(&fixture.v2(&encoder.finish()), 204, [1, 4, 0]);
    assert_eq!(
        stored(&fixture, UP).samples[&NOW],
        Stored::Histogram(Arc::new(histogram(3)))
    );
}

#[test]
fn a_series_with_both_samples_and_histograms_is_accepted() {
    let fixture = Fixture::default();
    let sample = HistogramSample {
        at: NOW + 1,
        start: 0,
        histogram: Arc::new(histogram(0)),
    };
    let mut encoder = V2Encoder::default();
    let points = Points {
        floats: &[float(NOW, 1.0)],
        histograms: &[sample],
        ..Points::default()
    };
    encoder.series(UP.iter().copied(), points, None);
    check(&fixture.v2(&encoder.finish()), 204, [1, 1, 0]);
}

#[test]
fn inconsistent_histogram_is_rejected_and_the_rest_stored() {
    let fixture = Fixture::default();
    let sample = |at, histogram| HistogramSample {
        at,
        start: 0,
        histogram: Arc::new(histogram),
    };
    let bad = Histogram {
        count: 99.0,
        ..histogram(0)
    };
    let mut encoder = V2Encoder::default();
    let mixed = [sample(NOW, bad.clone()), sample(NOW + 1, histogram(0))];
    encoder.series(
        UP.iter().copied(),
        Points {
            histograms: &mixed,
            ..Points::default()
        },
        None,
    );
    encoder.series(
        DOWN.iter().copied(),
        Points {
            histograms: &[sample(NOW, bad)],
            ..Points::default()
        },
        None,
    );
    let response = fixture.v2(&encoder.finish());
    check(&response, 400, [0, 1, 0]);
    assert!(
        response
            .body
            .contains("rejected 2 of 3 samples, the others are stored: 2 invalid_histogram"),
        "{}",
        response.body
    );
    assert_eq!(fixture.sink.all_labels(&Tenant::default()).len(), 1);
}

fn exemplar(trace: &str, at: i64) -> Exemplar {
    Exemplar {
        labels: Labels::new([("trace_id", trace)]).unwrap(),
        value: 0.5,
        at,
    }
}

fn with_exemplars(exemplars: &[Exemplar]) -> Vec<u8> {
    of_up(&[float(NOW, 1.0)], exemplars)
}

fn of_up(floats: &[FloatSample], exemplars: &[Exemplar]) -> Vec<u8> {
    let mut encoder = V2Encoder::default();
    let points = Points {
        floats,
        exemplars,
        ..Points::default()
    };
    encoder.series(UP.iter().copied(), points, None);
    encoder.finish()
}

#[test]
fn exemplars_without_samples_are_accepted() {
    let fixture = Fixture::default();
    check(&fixture.v2(&of_up(&[float(NOW, 1.0)], &[])), 204, [1, 0, 0]);
    check(&fixture.v2(&of_up(&[], &[exemplar("a", NOW)])), 204, [0, 0, 1]);
    assert_eq!(stored(&fixture, UP).exemplars, [exemplar("a", NOW)]);
    assert_eq!(fixture.floats(UP), [(NOW, 1.0)]);
}

#[test]
fn exemplars_are_stored_and_counted_with_or_without_a_timestamp() {
    let fixture = Fixture::default();
    check(
        &fixture.v2(&with_exemplars(&[exemplar("a", NOW - 1), exemplar("b", NOW)])),
        204,
        [1, 0, 2],
    );
    assert_eq!(
        stored(&fixture, UP).exemplars,
        [exemplar("a", NOW - 1), exemplar("b", NOW)]
    );
    let fixture = Fixture::default();
    check(&fixture.v2(&with_exemplars(&[exemplar("a", 0)])), 204, [1, 0, 1]);
    assert_eq!(stored(&fixture, UP).exemplars, [exemplar("a", NOW)]);
}

#[test]
fn duplicate_exemplar_counts_as_written() {
    let fixture = Fixture::default();
    check(&fixture.v2(&with_exemplars(&[exemplar("a", NOW)])), 204, [1, 0, 1]);
    check(&fixture.v2(&with_exemplars(&[exemplar("a", NOW)])), 204, [1, 0, 1]);
}

#[test]
fn rejected_exemplar_is_400_and_the_samples_are_stored() {
    let cases = [
        with_exemplars(&[exemplar("b", NOW), exemplar("a", NOW - 10)]),
        with_exemplars(&[exemplar("b", NOW), exemplar(&"x".repeat(129), NOW)]),
    ];
    for message in cases {
        let fixture = Fixture::default();
        let response = fixture.v2(&message);
        check(&response, 400, [1, 0, 1]);
        assert!(
            response
                .body
                .contains("rejected 1 of 3 samples, the others are stored: 1 invalid_exemplar"),
            "{}",
            response.body
        );
        assert_eq!(fixture.floats(UP), [(NOW, 1.0)]);
    }
}

#[test]
fn exemplar_with_invalid_references_is_rejected_individually() {
    for refs in [&[1u8, 99][..], &[1]] {
        let mut exemplar = Vec::new();
        put_bytes(&mut exemplar, 1, refs);
        put_double(&mut exemplar, 2, 1.0);
        put_integer(&mut exemplar, 3, NOW as u64);
        let mut series = raw_series(&[1, 2, 3, 4]);
        put_bytes(&mut series, 4, &exemplar);
        let fixture = Fixture::default();
        let response = fixture.v2(&raw(&SYMBOLS, &[series]));
        check(&response, 400, [1, 0, 0]);
        assert!(response.body.contains("1 invalid_exemplar"), "{}", response.body);
    }
}

#[test]
fn metadata_of_every_metric_type_is_stored() {
    let types = [
        MetricType::Unknown,
        MetricType::Counter,
        MetricType::Gauge,
        MetricType::Histogram,
        MetricType::GaugeHistogram,
        MetricType::Summary,
        MetricType::Info,
        MetricType::StateSet,
    ];
    for kind in types {
        for (help, unit) in [("Some help.", "seconds"), ("", ""), ("Only help.", "")] {
            let fixture = Fixture::default();
            let metadata = Metadata {
                family: "up".into(),
                kind,
                help: help.into(),
                unit: unit.into(),
            };
            let mut encoder = V2Encoder::default();
            encoder.series(
                UP.iter().copied(),
                Points {
                    floats: &[float(NOW, 1.0)],
                    ..Points::default()
                },
                Some(&metadata),
            );
            check(&fixture.v2(&encoder.finish()), 204, [1, 0, 0]);
            let has_metadata = kind != MetricType::Unknown || !help.is_empty();
            assert_eq!(
                fixture.sink.metadata(&Tenant::default(), "up"),
                has_metadata.then_some(metadata)
            );
        }
    }
}

#[test]
fn metadata_is_decoded_again_only_when_it_changes() {
    let fixture = Fixture::default();
    let send = |help: &str, at| {
        let metadata = Metadata {
            kind: MetricType::Counter,
            help: help.into(),
            ..Metadata::default()
        };
        let mut encoder = V2Encoder::default();
        encoder.series(
            UP.iter().copied(),
            Points {
                floats: &[float(at, 1.0)],
                ..Points::default()
            },
            Some(&metadata),
        );
        check(&fixture.v2(&encoder.finish()), 204, [1, 0, 0]);
        fixture.sink.metadata(&Tenant::default(), "up").unwrap().help
    };
    assert_eq!(send("old", NOW), "old");
    assert_eq!(send("old", NOW + 1), "old");
    assert_eq!(fixture.metric("narthex_receiver_route_hits_total"), 1.0);
    assert_eq!(send("new", NOW + 2), "new");
    assert_eq!(fixture.metric("narthex_receiver_route_misses_total"), 2.0);
    assert_eq!(fixture.floats(UP).len(), 3);
}

#[test]
fn type_and_unit_become_labels_when_enabled() {
    let settings = ReceiverSettings {
        type_and_unit_labels: true,
        ..ReceiverSettings::default()
    };
    let fixture = Fixture::new(settings, MemorySink::default());
    let send = |kind, unit: &str, at| {
        let metadata = Metadata {
            kind,
            unit: unit.into(),
            ..Metadata::default()
        };
        let mut encoder = V2Encoder::default();
        encoder.series(
            UP.iter().copied(),
            Points {
                floats: &[float(at, 1.0)],
                ..Points::default()
            },
            Some(&metadata),
        );
        check(&fixture.v2(&encoder.finish()), 204, [1, 0, 0]);
    };
    let typed = |more: &[(&'static str, &'static str)]| fixture.floats(&[UP, more].concat()).len();
    send(MetricType::Counter, "bytes", NOW);
    send(MetricType::Counter, "bytes", NOW + 1);
    // A different type is a different series, even with the same labels and symbols.
    send(MetricType::Gauge, "bytes", NOW + 2);
    send(MetricType::Unknown, "", NOW + 3);
    assert_eq!(typed(&[("__type__", "counter"), ("__unit__", "bytes")]), 2);
    assert_eq!(typed(&[("__type__", "gauge"), ("__unit__", "bytes")]), 1);
    assert_eq!(typed(&[]), 1);
}

#[test]
fn series_without_metadata_and_without_start_timestamps_are_accepted() {
    check(
        &Fixture::default().v2(&floats(&[(&[("__name__", "requests_total")], &[(NOW, 1.0)])])),
        204,
        [1, 0, 0],
    );
}
