//! Replays a WAL segment or head checkpoint with arbitrary records and valid checksums. The ingester must start, serve
//! reads, accept samples and cut a block.
//!
//! The input is a list of records: a kind byte, a two-byte length and the payload. Any kind from 32 up makes the file a
//! checkpoint.
#![no_main]
#![allow(dead_code, unused_imports, reason = "the ingester uses more of its modules")]
#[path = "../../ingest/src/codec.rs"]
mod codec;
#[path = "../../ingest/src/wal"]
mod wal {
    pub(crate) mod format;
    pub(crate) mod reader;
    mod repair;
}
#[path = "../samples.rs"]
mod samples;
#[path = "../seeds.rs"]
mod seeds;
#[path = "../../ingest/tests/support/mod.rs"]
mod support;

use model::{
    env::{Fs as _, memory::MemoryFs},
    matcher::Matcher,
    sample::SampleBuffer,
    select::{SelectRequest, SelectTenants as _},
    tenant::Tenant,
    time::TimeRange,
};
use std::{path::Path, time::Duration};
use support::{NOW, World, batch_of, content, push, series, wait_until};
use wal::{
    format::{FileKind, RecordHeader, RecordKind, SEGMENT_HEADER_BYTES, SegmentHeader},
    reader::Records,
};

const DIR: &str = "/data/wal";

const KINDS: [RecordKind; 10] = {
    use RecordKind::*;
    [
        Series,
        Floats,
        Metadata,
        Histograms,
        Exemplars,
        Tombstones,
        OutOfOrder,
        CheckpointSummary,
        CheckpointSeries,
        CheckpointEnds,
    ]
};

fn run<T>(work: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().start_paused(true).build().unwrap().block_on(work)
}

/// Returns the records of all files of `kind`, in the format of the fuzz input.
fn input_of(fs: &MemoryFs, kind: FileKind) -> Vec<u8> {
    let mut input = Vec::new();
    for entry in fs
        .list(Path::new(DIR))
        .unwrap()
        .iter()
        .filter(|entry| kind.number_of(&entry.name).is_some())
    {
        let bytes = fs.read(&Path::new(DIR).join(&entry.name)).unwrap();
        for record in Records::new(&bytes, SEGMENT_HEADER_BYTES, 0) {
            input.push(record.header.kind as u8);
            input.extend((record.payload().len() as u16).to_le_bytes());
            input.extend(record.payload());
        }
    }
    input
}

async fn seeds() -> [Vec<u8>; 2] {
    let fs = MemoryFs::new();
    let mut world = World::in_memory(&fs);
    let ingester = world.open().await;
    push(&ingester, &samples::batch(NOW)).await;
    push(&ingester, &samples::batch(NOW + 120_000)).await;
    let segment = input_of(&fs, FileKind::Segment);
    ingester.shutdown().await;
    drop(ingester);
    (world.settings.image_bytes, world.settings.maintenance_interval) = (1, Duration::from_millis(10));
    let _ingester = world.open_when_free().await;
    wait_until("there is a checkpoint", || {
        !input_of(&fs, FileKind::Checkpoint).is_empty()
    })
    .await;
    [segment, input_of(&fs, FileKind::Checkpoint)]
}

async fn replay(mut input: &[u8]) {
    let mut records = Vec::new();
    while let [kind, low, high, rest @ ..] = input {
        let payload;
        (payload, input) = rest.split_at(rest.len().min(u16::from_le_bytes([*low, *high]).into()));
        records.extend(
            KINDS
                .into_iter()
                .find(|known| *known as u8 == *kind)
                .map(|kind| (kind, payload)),
        );
    }
    let is_checkpoint = records.iter().any(|(kind, _)| *kind as u8 >= 32);
    let kind = if is_checkpoint {
        FileKind::Checkpoint
    } else {
        FileKind::Segment
    };
    let header = SegmentHeader {
        number: 1,
        first_sequence: 1,
        previous_end: 0,
        continues: false,
    };
    let mut file = header.encode(kind);
    for (sequence, (kind, payload)) in (1..).zip(records) {
        file.extend(RecordHeader::new(payload.len(), sequence, kind, 0).encode(payload));
        file.extend(payload);
    }
    let fs = MemoryFs::new();
    fs.create_dir(Path::new(DIR)).unwrap();
    fs.create(&Path::new(DIR).join(kind.file_name(1)))
        .unwrap()
        .append(&file)
        .unwrap();

    let ingester = World::in_memory(&fs).open().await;
    let request = SelectRequest::new(vec![Matcher::not_equal("__name__", "")], TimeRange::ALL);
    let select = ingester.tenant(&Tenant::default());
    let mut set = select.select(request).await.unwrap();
    while let Some(batch) = set.next().await {
        for series in batch.into_iter().flatten() {
            let _ = series.samples.read(TimeRange::ALL, &mut SampleBuffer::default());
        }
    }
    push(&ingester, &batch_of("other", &[(series(9), &[(NOW, 1.0)])])).await;
    let _ = ingester.cut_now().await;
    assert_eq!(content(&ingester, "other").await.len(), 1);
    ingester.shutdown().await;
}

libfuzzer_sys::fuzz_target!(init: seeds::write(run(seeds())), |bytes: &[u8]| run(replay(bytes)));
