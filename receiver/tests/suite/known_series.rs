//! Tests the series cache through the receiver, with steady senders, sink restarts and unusual encodings.

use crate::common::*;
use futures::executor::block_on;
use futures::future::BoxFuture;
use model::label::Labels;
use model::push::memory::MemorySink;
use model::push::{Push, PushError, SeriesId, SeriesRef, WriteBatch, WriteOutcome};
use model::tenant::Tenant;
use model::time::Timestamp;
use prometheus_client::registry::Registry;
use proptest::prelude::*;
use proto::compression::snappy;
use proto::protobuf::{put_bytes, put_double, put_integer};
use proto::remote_write::encode::{Points, V1Encoder, V2Encoder};
use receiver::{Receiver, ReceiverSettings};
use std::collections::BTreeMap;
use std::sync::Arc;
use tracing_mutex::parkinglot::Mutex;

const UP: &[(&str, &str)] = &[("__name__", "up"), ("job", "a")];

fn name(number: usize) -> [(&'static str, String); 2] {
    [("__name__", "metric".to_owned()), ("number", number.to_string())]
}

/// Encodes one sample at `at` for each series in `numbers`.
fn scrape(numbers: impl IntoIterator<Item = usize>, at: Timestamp) -> Vec<u8> {
    let mut encoder = V1Encoder::default();
    for number in numbers {
        let labels = name(number);
        let floats = [float(at, number as f64)];
        let points = Points {
            floats: &floats,
            ..Points::default()
        };
        encoder.series(labels.iter().map(|(name, value)| (*name, value.as_str())), points);
    }
    encoder.finish()
}

#[test]
fn series_is_decoded_once_and_then_cached() {
    let fixture = Fixture::default();
    for round in 0..5 {
        assert_eq!(fixture.v1(&scrape(0..100, NOW + round)).status, 204);
    }
    assert_eq!(fixture.metric("narthex_receiver_route_misses_total"), 100.0);
    assert_eq!(fixture.metric("narthex_receiver_route_hits_total"), 400.0);
    assert_eq!(fixture.metric("narthex_receiver_route_spellings"), 100.0);
    assert_eq!(fixture.sink.sample_count(), 500);
}

#[test]
fn samples_reach_their_series_in_any_request_order() {
    let fixture = Fixture::default();
    let orders: [Vec<usize>; 5] = [
        (0..50).collect(),
        (0..50).rev().collect(),
        (0..50).map(|number| number * 7 % 50).collect(),
        (25..75).collect(),
        (0..100).step_by(3).collect(),
    ];
    let mut expected: BTreeMap<usize, Vec<(Timestamp, f64)>> = BTreeMap::new();
    for (round, order) in orders.iter().cycle().take(15).enumerate() {
        let at = NOW + round as i64;
        assert_eq!(fixture.v1(&scrape(order.iter().copied(), at)).status, 204);
        order
            .iter()
            .for_each(|number| expected.entry(*number).or_default().push((at, *number as f64)));
    }
    for (number, samples) in expected {
        let labels = name(number);
        let labels: Vec<(&str, &str)> = labels.iter().map(|(name, value)| (*name, value.as_str())).collect();
        assert_eq!(fixture.floats(&labels), samples, "series {number}");
    }
}

/// The end of a predicted series' labels is cached, not parsed. A series that shares only a prefix with it must still
/// be told apart.
#[test]
fn series_whose_labels_share_a_prefix_with_the_predicted_series_is_stored_separately() {
    let fixture = Fixture::default();
    let (first, second) = (&[("__name__", "a")][..], &[("__name__", "b"), ("x", "1")][..]);
    let longer = &[("__name__", "b"), ("x", "1"), ("y", "2")][..];
    let shorter = &[("__name__", "b")][..];
    let send = |at: Timestamp, series: [&[(&str, &str)]; 3]| {
        let mut encoder = V1Encoder::default();
        for labels in series {
            let floats = [float(at, at as f64)];
            let points = Points {
                floats: &floats,
                ..Points::default()
            };
            encoder.series(labels.iter().copied(), points);
        }
        assert_eq!(fixture.v1(&encoder.finish()).status, 204);
    };
    let rounds = NOW..NOW + 4;
    rounds.clone().for_each(|at| send(at, [UP, first, second]));
    send(NOW + 4, [UP, first, longer]);
    send(NOW + 5, [UP, first, shorter]);
    send(NOW + 6, [UP, first, second]);
    let expected = |times: &[Timestamp]| -> Vec<_> { times.iter().map(|&at| (at, at as f64)).collect() };
    let rounds: Vec<_> = rounds.chain([NOW + 6]).collect();
    assert_eq!(fixture.floats(second), expected(&rounds));
    assert_eq!(fixture.floats(longer), expected(&[NOW + 4]));
    assert_eq!(fixture.floats(shorter), expected(&[NOW + 5]));
}

#[test]
fn restarted_sink_is_sent_the_labels_again() {
    let fixture = Fixture::default();
    assert_eq!(fixture.v1(&scrape(0..10, NOW)).status, 204);
    fixture.sink.restart();
    // One request mixes series with stale references and new series.
    assert_eq!(fixture.v1(&scrape(5..15, NOW + 1)).status, 204);
    assert_eq!(fixture.sink.sample_count(), 20);
    assert_eq!(fixture.metric("narthex_receiver_routes_refused_total"), 5.0);
    let batches = fixture.sink.batches();
    assert_eq!(fixture.v1(&scrape(5..15, NOW + 2)).status, 204);
    assert_eq!(fixture.sink.batches(), batches + 1, "the new numbers were learnt");
    assert_eq!(fixture.metric("narthex_receiver_routes_refused_total"), 5.0);
}

#[test]
fn samples_resent_after_a_stale_reference_are_counted_once() {
    let fixture = Fixture::default();
    let send = |at| {
        let mut encoder = V2Encoder::default();
        for labels in [UP, &[("__name__", "down")][..]] {
            let floats = [float(at, 1.0), float(at + 1, 2.0)];
            encoder.series(
                labels.iter().copied(),
                Points {
                    floats: &floats,
                    ..Points::default()
                },
                None,
            );
        }
        let response = fixture.v2(&encoder.finish());
        (response.status.as_u16(), written(&response)[0])
    };
    assert_eq!(send(NOW), (204, Some(4)));
    fixture.sink.restart();
    assert_eq!(
        send(NOW + 1),
        (400, Some(2)),
        "one of each series is there with another value"
    );
    fixture.sink.restart();
    assert_eq!(send(NOW + 10), (204, Some(4)));
}

#[test]
fn series_with_stale_references_are_not_counted_as_rejected_samples() {
    let fixture = Fixture::default();
    assert_eq!(fixture.v1(&scrape(0..3, NOW)).status, 204);
    fixture.sink.restart();
    let mut message = scrape(0..3, NOW + 1);
    message.extend(v1_floats(&[
        (UP, &[(NOW, 1.0), (NOW, 2.0)]),
        (&[("job", "x")], &[(NOW, 1.0)]),
    ]));
    let response = fixture.v1(&message);
    assert_eq!(response.status, 400);
    assert!(
        response.body.starts_with("rejected 2 of 6 samples"),
        "{}",
        response.body
    );
    assert_eq!(fixture.sink.sample_count(), 7);
}

/// A label (`Ok`) or a sample (`Err`).
type Part<'a> = Result<(&'a str, &'a str), (Timestamp, f64)>;

/// Encodes a series with its labels and samples interleaved in the given order.
fn scattered(parts: &[Part<'_>]) -> Vec<u8> {
    let mut series = Vec::new();
    for part in parts {
        let mut message = Vec::new();
        match part {
            Ok((name, value)) => {
                put_bytes(&mut message, 1, name.as_bytes());
                put_bytes(&mut message, 2, value.as_bytes());
                put_bytes(&mut series, 1, &message);
            }
            Err((at, value)) => {
                put_double(&mut message, 1, *value);
                put_integer(&mut message, 2, *at as u64);
                put_bytes(&mut series, 2, &message);
            }
        }
    }
    let mut request = Vec::new();
    put_bytes(&mut request, 1, &series);
    request
}

#[test]
fn labels_may_be_interleaved_with_samples() {
    let fixture = Fixture::default();
    let (up, job) = (Ok(("__name__", "up")), Ok(("job", "a")));
    let orders: [[_; 4]; 4] = [
        [Err((NOW, 1.0)), Err((NOW + 1, 2.0)), up, job],
        [up, Err((NOW + 2, 1.0)), job, Err((NOW + 3, 2.0))],
        [up, Err((NOW + 4, 1.0)), Err((NOW + 5, 2.0)), job],
        [Err((NOW + 6, 1.0)), job, Err((NOW + 7, 2.0)), up],
    ];
    for order in &orders {
        assert_eq!(fixture.v1(&scattered(order)).status, 204);
    }
    assert_eq!(fixture.floats(UP).len(), 8);
    // A cached label prefix must not be mistaken for the whole label set.
    assert_eq!(fixture.v1(&scattered(&[up, Err((NOW, 9.0))])).status, 204);
    assert_eq!(fixture.v1(&scattered(&[up, Err((NOW + 9, 9.0)), job])).status, 204);
    assert_eq!(fixture.floats(&[("__name__", "up")]), [(NOW, 9.0)]);
    assert_eq!(fixture.floats(UP).last(), Some(&(NOW + 9, 9.0)));
}

#[test]
fn write_gets_503_if_the_sink_reports_series_sent_with_labels_as_unknown() {
    struct AlwaysUnknown;
    impl Push for AlwaysUnknown {
        fn push<'a>(&'a self, batch: &'a WriteBatch, _: Timestamp) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
            let unknown = (0..batch.series.len() as u32).collect();
            Box::pin(async {
                Ok(WriteOutcome {
                    unknown,
                    ..WriteOutcome::default()
                })
            })
        }
    }
    let receiver = Receiver::new(
        env(),
        ReceiverSettings::default(),
        Arc::new(AlwaysUnknown),
        &mut Registry::default(),
    );
    let response = block_on(receiver.write(request(V1, "snappy", snappy(&scrape(0..3, NOW)))));
    assert_eq!(response.status, 503);
}

#[test]
fn out_of_range_indices_in_an_outcome_do_not_panic() {
    struct OutOfRangeSink;
    impl Push for OutOfRangeSink {
        fn push<'a>(&'a self, batch: &'a WriteBatch, _: Timestamp) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
            use model::push::{Exception, SampleKind};
            use model::verdict::{Reason, Verdict};
            let exception = Exception {
                series: 99,
                sample: u32::MAX,
                kind: SampleKind::Histogram,
                verdict: Verdict::Rejected(Reason::TooOld),
            };
            let first = batch.floats.len() > 1;
            Box::pin(async move {
                Ok(WriteOutcome {
                    exceptions: vec![exception],
                    refs: vec![(u32::MAX, SeriesRef(1))],
                    unknown: if first { vec![77] } else { Vec::new() },
                })
            })
        }
    }
    let receiver = Receiver::new(
        env(),
        ReceiverSettings::default(),
        Arc::new(OutOfRangeSink),
        &mut Registry::default(),
    );
    let response = block_on(receiver.write(request(V1, "snappy", snappy(&scrape(0..3, NOW)))));
    assert_eq!(response.status, 400);
}

#[test]
fn all_samples_are_stored_when_the_cache_is_too_small() {
    let settings = ReceiverSettings {
        spellings_max: 20,
        ..ReceiverSettings::default()
    };
    let fixture = Fixture::new(settings, MemorySink::new());
    for round in 0..6 {
        assert_eq!(fixture.v1(&scrape(0..50, NOW + round)).status, 204);
        assert_eq!(fixture.v1(&scrape(0..5, NOW + 100 + round)).status, 204);
    }
    assert_eq!(fixture.sink.sample_count(), 6 * 55);
    assert!(fixture.metric("narthex_receiver_route_spellings") <= 110.0);
}

#[test]
fn large_request_is_pushed_in_bounded_slices() {
    struct SizeRecorder(MemorySink, Mutex<Vec<usize>>);
    impl Push for SizeRecorder {
        fn push<'a>(&'a self, batch: &'a WriteBatch, at: Timestamp) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
            self.1.lock().push(batch.floats.len());
            self.0.push(batch, at)
        }
    }
    let sink = Arc::new(SizeRecorder(MemorySink::new(), Mutex::default()));
    let receiver = Receiver::new(
        env(),
        ReceiverSettings::default(),
        sink.clone(),
        &mut Registry::default(),
    );
    let response = block_on(receiver.write(request(V1, "snappy", snappy(&scrape(0..200_000, NOW)))));
    assert_eq!(response.status, 204);
    let parts = sink.1.lock();
    assert!(
        parts.len() > 3 && parts.iter().all(|floats| *floats <= 65_536),
        "{parts:?}"
    );
    assert_eq!(sink.0.sample_count(), 200_000);
}

#[test]
fn only_the_first_push_of_a_series_carries_labels() {
    struct LabelRecorder(MemorySink, Mutex<Vec<bool>>);
    impl Push for LabelRecorder {
        fn push<'a>(&'a self, batch: &'a WriteBatch, at: Timestamp) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
            self.1
                .lock()
                .extend(batch.series.iter().map(|series| matches!(series.id, SeriesId::New(_))));
            self.0.push(batch, at)
        }
    }
    let sink = Arc::new(LabelRecorder(MemorySink::new(), Mutex::default()));
    let receiver = Receiver::new(
        env(),
        ReceiverSettings::default(),
        sink.clone(),
        &mut Registry::default(),
    );
    for round in 0..2 {
        block_on(receiver.write(request(V1, "snappy", snappy(&scrape(0..2, NOW + round)))));
    }
    assert_eq!(*sink.1.lock(), [true, true, false, false]);

    // Mix stretches in the usual series order with jumps, so that the cache's prediction of the next series repeatedly
    // fails and recovers.
    let count = 5_000;
    block_on(receiver.write(request(V1, "snappy", snappy(&scrape(0..count, NOW + 2)))));
    sink.1.lock().clear();
    let mut state = 7usize;
    let mut random = |below: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % below
    };
    for round in 0..40 {
        let mut order = Vec::new();
        while order.len() < count {
            let (begin, run) = (random(count), if random(3) == 0 { 30 } else { 1 });
            order.extend((begin..count).take(1 + random(run)));
        }
        order.sort_by_key(|number| number / 50 * 7_919 % 101);
        order.dedup();
        let response = block_on(receiver.write(request(V1, "snappy", snappy(&scrape(order, NOW + 3 + round)))));
        assert_eq!(response.status, 204);
    }
    assert!(!sink.1.lock().contains(&true), "a known series came with its labels");
}

#[test]
fn concurrent_senders_lose_and_misroute_no_samples() {
    // Use a small cache, so that entries are inserted, aged and evicted during concurrent reads.
    let settings = ReceiverSettings {
        spellings_max: 150,
        ..ReceiverSettings::default()
    };
    let fixture = Fixture::new(settings, MemorySink::new());
    std::thread::scope(|scope| {
        for sender in 0..4 {
            let fixture = &fixture;
            scope.spawn(move || {
                for round in 0..60 {
                    // Half of the series overlap with the next sender's, at different timestamps.
                    let series = sender * 20..sender * 20 + 40;
                    let at = NOW - 100_000 + (round * 4 + sender) as i64;
                    assert_eq!(fixture.v1(&scrape(series, at)).status, 204);
                    if round % 20 == 10 {
                        fixture.sink.restart();
                    }
                }
            });
        }
    });
    assert_eq!(fixture.sink.sample_count(), 4 * 60 * 40);
    for number in 0..100 {
        let labels = name(number);
        let labels: Vec<(&str, &str)> = labels.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let samples = fixture.floats(&labels);
        assert!(
            !samples.is_empty() && samples.iter().all(|(_, value)| *value == number as f64),
            "{number}"
        );
    }
}

#[derive(Debug, Clone)]
struct Sent {
    order: Vec<usize>,
    version_2: bool,
    restart: bool,
    shuffled_labels: bool,
}

fn sent() -> impl Strategy<Value = Sent> {
    (
        prop::collection::vec(0usize..30, 0..60),
        any::<bool>(),
        prop::bool::weighted(0.2),
        any::<bool>(),
    )
        .prop_map(|(order, version_2, restart, shuffled_labels)| Sent {
            order,
            version_2,
            restart,
            shuffled_labels,
        })
}

proptest! {
    /// The property holds for any series order, protocol version and label encoding, and across sink restarts and cache
    /// eviction.
    #[test]
    fn every_sample_lands_in_its_own_series(requests in prop::collection::vec(sent(), 1..12), spellings_max in 2usize..100) {
        let fixture = Fixture::new(ReceiverSettings { spellings_max, ..ReceiverSettings::default() }, MemorySink::new());
        let mut expected: BTreeMap<usize, BTreeMap<Timestamp, f64>> = BTreeMap::new();
        let mut at = NOW - 1_000_000;
        for sent in requests {
            if sent.restart {
                fixture.sink.restart();
            }
            let (mut v1, mut v2) = (V1Encoder::default(), V2Encoder::default());
            for number in &sent.order {
                at += 1;
                let owned = name(*number);
                let mut labels: Vec<(&str, &str)> = owned.iter().map(|(name, value)| (*name, value.as_str())).collect();
                if sent.shuffled_labels {
                    labels.reverse();
                }
                let floats = [float(at, *number as f64)];
                let points = Points { floats: &floats, ..Points::default() };
                if sent.version_2 { v2.series(labels, points, None) } else { v1.series(labels, points) }
                expected.entry(*number).or_default().insert(at, *number as f64);
            }
            let response = if sent.version_2 { fixture.v2(&v2.finish()) } else { fixture.v1(&v1.finish()) };
            prop_assert_eq!(response.status.as_u16(), 204, "{}", response.body);
        }
        let stored = fixture.sink.all_labels(&Tenant::default());
        prop_assert_eq!(stored.len(), expected.len());
        for (number, samples) in expected {
            let labels = Labels::new(name(number)).unwrap();
            let pairs: Vec<(&str, &str)> = labels.iter().collect();
            prop_assert_eq!(fixture.floats(&pairs), samples.into_iter().collect::<Vec<_>>());
        }
    }
}
