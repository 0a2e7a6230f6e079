//! The bodies of the fuzz targets for columnar blocks, with valid inputs written from
//! docs/internals/columnar-format.md.
//! `storage/tests/suite/any_bytes.rs` runs them too.
#![allow(dead_code, reason = "each fuzz target uses a part")]

use model::{
    env::{Fs as _, memory::MemoryFs},
    sample::SampleBuffer,
    select::Chunk,
    time::TimeRange,
};
use std::path::Path;
use storage::{
    block::BlockMeta,
    bucket::remove_intervals,
    chunk,
    compact::verify_local,
    cursor::put_uvarint,
    downsample::{Overlapping, Projection, Spacing},
};

/// Separates the parts of a [`shard`] input.
const SEPARATOR: u8 = b'|';

/// The timestamps 10, 20 and 30, from one chunk.
const TIMES: &[u8] = &[0, 3, 6, 1, 1, 20, 0, 20, 6];

/// The same timestamps, for a counter with one window.
const WINDOW_TIMES: &[u8] = &[0, 1, 6, 1, 1, 20, 0, 20, 2];

/// The values 0.1, 0.2 and 0.4.
const VALUES: &[u8] = &[0, 1, 0, 1, 2, 2, 0b11_01_00, 0, 0];

pub(crate) fn column_seed() -> Vec<u8> {
    [TIMES, VALUES].concat()
}

/// One window at the timestamp 20.
pub(crate) fn aggregates_seed() -> Vec<u8> {
    [WINDOW_TIMES, &[0, 0, 2, 0, 0].repeat(4), VALUES].concat()
}

/// The series `{a="b"}` with a column of floats, and with a column of aggregates.
pub(crate) fn shard_seeds() -> [Vec<u8>; 2] {
    let windows = [&[0xfd], &aggregates_seed()[WINDOW_TIMES.len()..]].concat();
    [(TIMES, [&[0xfe], VALUES].concat()), (WINDOW_TIMES, windows)].map(|(times, values)| {
        let page = |record: &[u8]| [&[1, record.len() as u8], record].concat();
        let (labels, chunks) = ([1, 0, 1, 2, 1, 1, 0, 0], [1, 1, 20, 20, 1, 1, 0, 1, 0]);
        [&b"\x01\x01a\x01b"[..], &labels, &chunks, &page(times), &page(&values)].join(&SEPARATOR)
    })
}

/// Decodes a column of floats, and checks that the chunks restored from it have the same samples.
pub(crate) fn column(bytes: &[u8]) -> Option<SampleBuffer> {
    let (mut samples, mut again, mut chunks) = (SampleBuffer::default(), SampleBuffer::default(), Vec::new());
    let range = TimeRange::new(i64::MIN + 1, i64::MAX);
    chunk::decode(0xfe, bytes, range, &mut samples).ok()?;
    let column = Chunk {
        min_time: i64::MIN,
        max_time: i64::MAX,
        encoding: 0xfe,
        data: bytes.to_vec().into(),
    };
    remove_intervals(column, &[TimeRange::new(i64::MIN, i64::MIN)], &mut chunks).ok()?;
    for chunk in chunks {
        chunk::decode(chunk.encoding, &chunk.data, range, &mut again).ok()?;
    }
    let bits = |samples: &SampleBuffer| Vec::from_iter(samples.values.iter().map(|value| value.to_bits()));
    assert!(samples.timestamps == again.timestamps && bits(&samples) == bits(&again));
    Some(samples)
}

/// Reads each aggregate of a column as queries do.
pub(crate) fn aggregates(bytes: &[u8]) -> Option<SampleBuffer> {
    let column = Chunk {
        min_time: 20,
        max_time: 1 << 40,
        encoding: 0xfd,
        data: bytes.to_vec().into(),
    };
    let (mut all, mut out) = (Overlapping::default(), SampleBuffer::default());
    all.add_chunks(0, &[column]);
    let resolved = all.resolve(TimeRange::ALL).ok()?;
    for projection in [
        Projection::Counter,
        Projection::Average,
        Projection::Min,
        Projection::Max,
    ] {
        resolved
            .read(
                (projection, Spacing::Stored),
                &SampleBuffer::default(),
                TimeRange::ALL,
                &mut out,
            )
            .ok()?;
    }
    Some(out)
}

/// Reads a shard with correct checksums, and returns its numbers of series and samples. The input is the number of
/// series, the sections of symbols, labels and chunks, and pages that each start with their number of records.
pub(crate) fn shard(bytes: &[u8]) -> Option<(u64, u64)> {
    let (series, rest) = bytes.split_first()?;
    let mut parts = rest.split(|byte| *byte == SEPARATOR);
    let (symbols, labels, chunks) = (parts.next()?, parts.next()?, parts.next()?);
    let (mut table, mut directory, mut columns) = (b"NXS1".to_vec(), Vec::new(), Vec::new());
    for (records, page) in parts.filter_map(<[u8]>::split_first) {
        for number in [usize::from(*records), page.len(), page.len()] {
            put_uvarint(&mut directory, number as u64);
        }
        directory.extend(crc32c::crc32c(page).to_be_bytes());
        columns.extend(page);
    }
    for section in [symbols, labels, &directory, chunks] {
        (0..2).for_each(|_| put_uvarint(&mut table, section.len() as u64));
        table.extend(section);
    }
    let checksum = crc32c::crc32c(&table);
    table.extend(checksum.to_be_bytes());
    let fs = MemoryFs::new();
    for (dir, bytes) in [(Path::new("/b/series"), table), (Path::new("/b/columns"), columns)] {
        fs.create_dir(dir)
            .and_then(|()| fs.create(&dir.join("000001"))?.append(&bytes))
            .unwrap();
    }
    let meta = format!(
        r#"{{"ulid": "01M38JHC709MT8XC2S4RTM7S74", "minTime": -1000000, "maxTime": 1000000000000, "version": 2,
            "shards": [{{"series": {series}, "names": ["", ""], "checksum": {checksum}}}]}}"#
    );
    verify_local(&fs, Path::new("/b"), BlockMeta::from_json(meta.as_bytes()).unwrap()).ok()
}
