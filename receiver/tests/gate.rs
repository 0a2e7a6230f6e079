//! Workloads whose instructions `make gate` counts: decompression, the protobuf walk, and the whole write path into a
//! no-op sink.

mod common;

use common::{NOW, V1, V2, env, float, request};
use futures::{executor::block_on, future::BoxFuture};
use model::{
    push::{Push, PushError, SeriesId, SeriesRef, WriteBatch, WriteOutcome},
    time::Timestamp,
};
use prometheus_client::registry::Registry;
use proto::{
    compression::{Decompressor, Encoding, snappy},
    remote_write::{
        encode::{Points, V1Encoder, V2Encoder},
        v1,
    },
};
use receiver::{Receiver, ReceiverSettings, WriteRequest};
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

const SERIES: usize = 2_000;
const ROUNDS: i64 = 20;

/// A sink that assigns references to new series and discards all samples.
#[derive(Default)]
struct NullSink(AtomicU64);

impl Push for NullSink {
    fn push<'a>(&'a self, batch: &'a WriteBatch, _: Timestamp) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        let mut outcome = WriteOutcome::default();
        let series = (0u32..).zip(&batch.series);
        for (index, _) in series.filter(|(_, series)| matches!(series.id, SeriesId::New(_))) {
            let number = self.0.fetch_add(1, Ordering::Relaxed);
            outcome.refs.push((index, SeriesRef(number)));
        }
        Box::pin(async { Ok(outcome) })
    }
}

/// Returns ten labels typical of a container exporter.
fn labels(index: usize) -> Vec<(&'static str, String)> {
    let target = index / 50;
    vec![
        (
            "__name__",
            format!("container_network_receive_{:02}_bytes_total", index % 50),
        ),
        ("cluster", "production-eu-1".to_owned()),
        ("container", format!("service-{:02}", target % 37)),
        ("image", "registry.example/app:1.42".to_owned()),
        ("instance", format!("10.0.{}.{}:9100", target / 256, target % 256)),
        ("interface", format!("eth{}", target % 3)),
        ("job", "kubelet-cadvisor".to_owned()),
        ("namespace", format!("team-{:02}", target % 23)),
        ("node", format!("worker-{target:04}")),
        ("pod", format!("service-{:02}-{:08x}", target % 37, target * 0x9e37)),
    ]
}

/// Whether the 2.0 symbol table is the same in every round.
#[derive(Clone, Copy, PartialEq)]
enum Table {
    Same,
    Other,
}

/// Encodes a request with one sample for each of `SERIES` series, numbered from `first`.
fn body(version: &str, table: Table, first: usize, round: i64) -> Vec<u8> {
    let (mut one, mut two) = (V1Encoder::default(), V2Encoder::default());
    if table == Table::Other {
        two.symbol(&format!("of round {round}"));
    }
    for index in first..first + SERIES {
        let labels = labels(index);
        let labels = labels.iter().map(|(name, value)| (*name, value.as_str()));
        let floats = [float(NOW + round * 15_000, (index as i64 * 7_919 + round * 13) as f64)];
        let points = Points {
            floats: &floats,
            ..Points::default()
        };
        match version {
            V1 => one.series(labels, points),
            _ => two.series(labels, points, None),
        }
    }
    match version {
        V1 => one.finish(),
        _ => two.finish(),
    }
}

/// Returns one uncompressed body per round.
fn bodies(version: &str, table: Table) -> Vec<Vec<u8>> {
    (0..ROUNDS).map(|round| body(version, table, 0, round)).collect()
}

#[inline(never)]
fn counted_walk(bodies: &[Vec<u8>]) -> i64 {
    let mut sum = 0;
    for body in bodies {
        let mut entries = v1::entries(body);
        while let Some(entry) = entries.next_entry().unwrap() {
            let v1::Entry::Series(series) = entry else { continue };
            let mut points = series.points();
            while let Some(v1::Point::Sample(sample)) = points.next_point().unwrap() {
                sum += sample.at;
            }
            sum += series.leading_labels().len() as i64;
        }
    }
    sum
}

#[inline(never)]
fn counted_decompress(decompressor: &mut Decompressor, wire: &[Vec<u8>]) -> usize {
    let len = |body: &Vec<u8>| decompressor.decompress(Encoding::Snappy, body, 32 << 20).unwrap().len();
    wire.iter().map(len).sum()
}

#[inline(never)]
fn counted_write(receiver: &Receiver, requests: Vec<WriteRequest>) {
    for request in requests {
        assert_eq!(block_on(receiver.write(request)).status, 204);
    }
}

fn print_sample_count() {
    eprintln!("samples {}", SERIES as i64 * ROUNDS);
}

fn write(version: &'static str, table: Table) {
    let sink = Arc::new(NullSink::default());
    let receiver = Receiver::new(
        env(),
        ReceiverSettings::default(),
        sink.clone(),
        &mut Registry::default(),
    );
    let mut requests: Vec<_> = bodies(version, table)
        .iter()
        .map(|body| request(version, "snappy", snappy(body)))
        .collect();
    assert_eq!(block_on(receiver.write(requests[0].clone())).status, 204);
    requests.rotate_left(1);
    counted_write(&receiver, requests);
    assert_eq!(
        sink.0.load(Ordering::Relaxed),
        SERIES as u64,
        "every series was known the second time"
    );
    print_sample_count();
}

#[test]
#[ignore = "counted by `make gate`"]
fn decode() {
    let bodies = bodies(V1, Table::Same);
    let wire: Vec<_> = bodies.iter().map(|body| snappy(body)).collect();
    let unpacked = counted_decompress(&mut Decompressor::default(), &wire);
    assert_eq!(unpacked, bodies.iter().map(Vec::len).sum::<usize>());
    print_sample_count();
}

#[test]
#[ignore = "counted by `make gate`"]
fn scan_request_protobuf() {
    assert!(counted_walk(&bodies(V1, Table::Same)) > 0);
    print_sample_count();
}

#[test]
#[ignore = "counted by `make gate`"]
fn write_cached_series_v1() {
    write(V1, Table::Same);
}

#[test]
#[ignore = "counted by `make gate`"]
fn write_cached_series_v2() {
    write(V2, Table::Same);
}

#[test]
#[ignore = "counted by `make gate`"]
fn write_cached_series_v2_with_another_symbol_table() {
    write(V2, Table::Other);
}

/// Measures series seen for the first time: decoding, validation, reference assignment and cache insertion.
#[test]
#[ignore = "counted by `make gate`"]
fn write_new_series() {
    let sink = Arc::new(NullSink::default());
    let receiver = Receiver::new(
        env(),
        ReceiverSettings::default(),
        sink.clone(),
        &mut Registry::default(),
    );
    let requests = (0..ROUNDS).map(|round| body(V1, Table::Same, round as usize * SERIES, round));
    let requests = requests.map(|body| request(V1, "snappy", snappy(&body))).collect();
    counted_write(&receiver, requests);
    assert_eq!(sink.0.load(Ordering::Relaxed), SERIES as u64 * ROUNDS as u64);
    print_sample_count();
}
