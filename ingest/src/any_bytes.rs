//! Fuzzes replay. Records of every kind are taken from a real WAL and checkpoint, corrupted by a seeded generator and
//! given valid checksums, so that the corruption reaches the record decoders. Samples may be lost, but the ingester
//! must always start, serve queries, accept writes and cut blocks.

use crate::{
    state::ended_series::{End, Ends, identity},
    support::*,
    wal::{
        format::{FileKind, RecordHeader, RecordKind, SEGMENT_HEADER_BYTES, SegmentHeader},
        reader::Records,
    },
};
use model::{
    admin::Administer as _,
    env::{Fs as _, memory::MemoryFs},
    histogram::{Histogram, Span},
    label::Labels,
    matcher::Matcher,
    metadata::{Metadata, MetricType},
    push::{SeriesId, WriteBatch},
    sample::{Exemplar, HistogramSample, SampleBuffer},
    select::{SelectRequest, SelectTenants as _},
    tenant::Tenant,
    time::TimeRange,
};
use std::{path::Path, sync::Arc};

const WAL: &str = "/data/wal";

struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ mixed >> 31) % bound.max(1) as u64) as usize
    }

    /// Corrupts `out` by flipping a bit, overwriting a range, forging large numbers, truncating or repeating a range.
    fn mutate(&mut self, out: &mut Vec<u8>) {
        for _ in 0..=self.below(3) {
            let (at, len) = (self.below(out.len()), 1 + self.below(12));
            let end = (at + len).min(out.len());
            match self.below(6) {
                _ if out.is_empty() => {}
                0 | 1 => out[at] ^= 1 << self.below(8),
                2 => out[at..end].fill(self.below(256) as u8),
                3 => out[at..end].fill(0xff),
                4 => out.truncate(at),
                _ => out.extend_from_within(at..end),
            }
        }
    }
}

fn histogram(count: f64) -> Arc<Histogram> {
    Arc::new(Histogram {
        integer: true,
        count,
        sum: count / 3.0,
        positive_spans: vec![Span { offset: 0, length: 1 }],
        positive_buckets: vec![count],
        ..Histogram::default()
    })
}

/// Returns a batch with a float and a histogram series, in-order and out-of-order samples, an exemplar and metadata.
fn batch_of_every_kind(at: i64) -> WriteBatch {
    let mut batch = batch(&[(series(1), &[(at, 1.5), (at + 15_000, 7.0), (at - 60_000, 3.0)])]);
    for (offset, count) in [(0, 4.0), (15_000, 9.0), (-60_000, 2.0)] {
        batch.histograms.push(HistogramSample {
            at: at + offset,
            start: 0,
            histogram: histogram(count),
        });
    }
    batch.exemplars.push(Exemplar {
        at,
        value: 0.25,
        labels: Labels::new([("trace_id", "abc")]).unwrap(),
    });
    batch.finish_series(SeriesId::New(series(2)));
    batch.metadata.push(Metadata {
        family: "metric".into(),
        kind: MetricType::Counter,
        unit: String::new(),
        help: "helps".into(),
    });
    batch
}

/// Returns the kind and payload of each record in the WAL files of one kind.
fn records(fs: &MemoryFs, kind: FileKind) -> Vec<(RecordKind, Vec<u8>)> {
    let mut found = Vec::new();
    for entry in fs.list(Path::new(WAL)).unwrap() {
        if kind.number_of(&entry.name).is_some() {
            let bytes = fs.read(&Path::new(WAL).join(&entry.name)).unwrap();
            let records = Records::new(&bytes, SEGMENT_HEADER_BYTES, 0);
            found.extend(records.map(|record| (record.header.kind, record.payload().to_vec())));
        }
    }
    found
}

/// Encodes a file of records with valid checksums, whatever their payloads.
fn file(kind: FileKind, records: &[(RecordKind, Vec<u8>)]) -> Vec<u8> {
    let header = SegmentHeader {
        number: 1,
        first_sequence: 1,
        previous_end: 0,
        continues: false,
    };
    let mut out = header.encode(kind);
    for (sequence, (kind, payload)) in (1..).zip(records) {
        out.extend_from_slice(&RecordHeader::new(payload.len(), sequence, *kind, 0).encode(payload));
        out.extend_from_slice(payload);
    }
    out
}

/// Returns the records of a WAL segment and of a checkpoint, which together include every kind.
async fn real_records() -> [Vec<(RecordKind, Vec<u8>)>; 2] {
    let fs = MemoryFs::new();
    let mut world = World::in_memory(&fs);
    let ingester = world.open().await;
    push(&ingester, &batch_of_every_kind(NOW)).await;
    push(&ingester, &batch_of_every_kind(NOW + 120_000)).await;
    let selector = vec![Matcher::equal("series", "1")];
    let tenant = Tenant::default();
    let deleted = ingester.delete_series(&tenant, vec![selector], TimeRange::new(NOW, NOW));
    deleted.await.unwrap();
    let log = records(&fs, FileKind::Segment);
    ingester.shutdown().await;
    drop(ingester);
    world.settings.image_bytes = 1;
    world.settings.maintenance_interval = std::time::Duration::from_millis(10);
    let ingester = world.open_when_free().await;
    wait_until("there is an image", || !records(&fs, FileKind::Checkpoint).is_empty()).await;
    ingester.shutdown().await;
    let mut checkpoint = records(&fs, FileKind::Checkpoint);
    let end = |number| End::new(identity(&tenant, &series(number)), NOW + 500_000, Some(1));
    let ends = Ends::default().with(vec![end(1), end(2), end(3)], 0);
    checkpoint.extend(
        ends.encode(&tenant)
            .map(|payload| (RecordKind::CheckpointEnds, payload)),
    );
    [log, checkpoint]
}

/// Reads all data of the tenant whose records were corrupted. A corrupt chunk may cause an error, but no panic.
async fn read(ingester: &crate::Ingester) {
    let select = ingester.tenant(&Tenant::default());
    let matchers = vec![Matcher::not_equal("__name__", "")];
    let mut set = select
        .select(SelectRequest::new(matchers, TimeRange::ALL))
        .await
        .unwrap();
    while let Some(batch) = set.next().await {
        for series in batch.into_iter().flatten() {
            let _ = series.samples.read(TimeRange::ALL, &mut SampleBuffer::default());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn replay_survives_corrupt_payloads_with_valid_checksums() {
    let [log, checkpoint] = real_records().await;
    for kind in (1..=7).chain(32..=34) {
        let found = log.iter().chain(&checkpoint).any(|(found, _)| *found as u8 == kind);
        assert!(found, "no record of kind {kind} is there to be damaged");
    }
    let seeds = std::env::var("NARTHEX_SEEDS").ok().and_then(|text| text.parse().ok());
    for seed in 0..seeds.unwrap_or(600u64) {
        let mut rng = Rng(seed);
        let (mut log, mut checkpoint) = (log.clone(), checkpoint.clone());
        let damaged = if seed % 2 == 0 { &mut log } else { &mut checkpoint };
        for _ in 0..=rng.below(2) {
            let index = rng.below(damaged.len());
            rng.mutate(&mut damaged[index].1);
        }
        let fs = MemoryFs::new();
        fs.create_dir(Path::new(WAL)).unwrap();
        let put = |name: String, bytes: Vec<u8>| fs.create(&Path::new(WAL).join(name)).unwrap().append(&bytes).unwrap();
        put(FileKind::Segment.file_name(1), file(FileKind::Segment, &log));
        if seed % 2 == 1 {
            put(
                FileKind::Checkpoint.file_name(1),
                file(FileKind::Checkpoint, &checkpoint),
            );
        }
        let world = World::in_memory(&fs);
        let ingester = world.open().await;
        read(&ingester).await;
        push(&ingester, &batch_of("other", &[(series(9), &[(NOW, 1.0)])])).await;
        // Corrupt data may fail to become a block. That error must not affect other tenants.
        let _ = ingester.cut_now().await;
        assert_eq!(content(&ingester, "other").await.len(), 1, "seed {seed}");
        ingester.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_huge_series_number_does_not_make_new_series_collide_with_old_ones() {
    let fs = MemoryFs::new();
    let ingester = World::in_memory(&fs).open().await;
    push(&ingester, &batch_of("old", &[(series(1), &[(NOW, 1.0)])])).await;
    let mut log = records(&fs, FileKind::Segment);
    ingester.shutdown().await;
    // An out-of-order float at time 0, whose delta-encoded series number wraps around to `u64::MAX`.
    log.push((RecordKind::OutOfOrder, [&[1, 0, 0][..], &[0; 8]].concat()));
    let fs = MemoryFs::new();
    fs.create_dir(Path::new(WAL)).unwrap();
    let mut segment = fs.create(&Path::new(WAL).join(FileKind::Segment.file_name(1))).unwrap();
    segment.append(&file(FileKind::Segment, &log)).unwrap();

    let world = World::in_memory(&fs);
    let ingester = world.open().await;
    for number in 1..=3 {
        push(&ingester, &batch_of("new", &[(series(number), &[(NOW + 1, 2.0)])])).await;
    }
    let before = [content(&ingester, "old").await, content(&ingester, "new").await];
    assert_eq!([before[0].len(), before[1].len()], [1, 3]);
    ingester.shutdown().await;
    drop(ingester);
    let ingester = world.open_when_free().await;
    assert_eq!(
        [content(&ingester, "old").await, content(&ingester, "new").await],
        before
    );
}
