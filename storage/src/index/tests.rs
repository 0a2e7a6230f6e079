//! Tests that an index with invalid content but valid checksums causes no panic and no oversized allocation.

use super::*;
use crate::disk::Disk;
use model::{
    env::{Fs as _, Mapped},
    label::Labels,
    matcher::{MatchOp, Matcher, Pace},
    time::TimeRange,
};
use proptest::prelude::*;
use std::ops::Range;

/// A small index with several names, values and chunks.
fn small_index() -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("index");
    let mut symbols: Vec<String> = (0..70).map(|value| format!("v{value:02}")).collect();
    symbols.extend(["__name__", "job", "up", "zone"].map(str::to_owned));
    symbols.sort();
    let mut writer = IndexWriter::create(&Disk, &path, &symbols).unwrap();
    for series in 0..70u64 {
        let value = format!("v{series:02}");
        let mut pairs = vec![("__name__", "up"), ("job", &value)];
        if series % 2 == 0 {
            pairs.push(("zone", "v00"));
        }
        let chunk = |number: u64| ChunkRef {
            min_time: number as i64 * 100,
            max_time: number as i64 * 100 + 50,
            reference: series * 1000 + number * 100,
        };
        writer
            .add_series(&Labels::new(pairs).unwrap(), &[chunk(0), chunk(1), chunk(2)])
            .unwrap();
    }
    let stats = writer.finish().unwrap();
    let bytes = Disk.read(&path).unwrap();
    assert_eq!((stats.series, stats.size), (70, bytes.len() as u64));
    bytes
}

/// Runs every kind of read against an index.
fn exercise(bytes: Vec<u8>) {
    let size = bytes.len();
    let Ok(index) = Index::open(Mapped::new(bytes)) else {
        return;
    };
    let matchers = [
        Matcher::equal("job", "v07"),
        Matcher::new(MatchOp::Regex, "job", "v1.*").unwrap(),
        Matcher::new(MatchOp::NotRegex, "zone", ".+").unwrap(),
        Matcher::not_equal("zone", "v00"),
    ];
    assert!(index.symbols().count() <= size);
    for name in index.label_names() {
        assert!(index.label_values(name).count() <= size);
    }
    for matcher in &matchers {
        let matchers = std::slice::from_ref(matcher);
        if let Ok(matching) = index.matching(matchers) {
            assert!(matching.ids.len() <= size);
        }
        let _ = index.matching_exactly(matchers);
        let _ = Pace::at_once(async |pace| index.names_except(matchers, &[], pace).await);
        let _ = Pace::at_once(async |pace| index.values_except("zone", matchers, &[], pace).await);
        let _ = Pace::at_once(async |pace| index.values_except("job", matchers, &[], pace).await);
    }
    if let Ok(mut scan) = Scan::new(&index, &[], TimeRange::ALL, false) {
        while scan.next_batch(&index, 10).is_ok_and(|found| !found.is_empty()) {}
    }
}

/// Returns each checksummed part of the index as its content range and its checksum offset.
fn checksummed(bytes: &[u8]) -> Vec<(Range<usize>, usize)> {
    let toc = Toc::read(bytes).unwrap();
    let be32 = |at: usize| u32::from_be_bytes(bytes[at..at + 4].try_into().unwrap()) as usize;
    let section = |at: u64| {
        let start = at as usize + 4;
        let end = start + be32(at as usize);
        (start..end, end)
    };
    let mut parts = vec![section(toc.symbols), section(toc.postings_table)];
    let mut at = toc.postings;
    while at + 8 < toc.postings_table {
        let list = section(at);
        at = (list.1 as u64 + 4).next_multiple_of(4);
        parts.push(list);
    }
    let mut at = toc.series as usize;
    while at < toc.postings as usize && bytes[at] != 0 {
        let len = usize::from(bytes[at]);
        assert!(len < 0x80, "the series of this index are short");
        parts.push((at + 1..at + 1 + len, at + 1 + len));
        at = (at + 1 + len + 4).next_multiple_of(16);
    }
    let toc_start = bytes.len() - TOC_BYTES;
    parts.push((toc_start..bytes.len() - 4, bytes.len() - 4));
    parts
}

#[test]
fn written_index_returns_its_labels_symbols_and_chunk_references() {
    let bytes = small_index();
    let index = Index::open(Mapped::new(bytes)).unwrap();
    assert_eq!(index.series_count(), 70);
    assert_eq!(index.label_names().collect::<Vec<_>>(), ["__name__", "job", "zone"]);
    assert_eq!(index.label_values("job").count(), 70);
    assert_eq!(index.symbols().count(), 74);
    let mut scan = Scan::new(&index, &[Matcher::equal("job", "v68")], TimeRange::new(60, 120), false).unwrap();
    let found = scan.next_batch(&index, 10).unwrap().remove(0);
    assert_eq!(found.labels.to_string(), r#"{__name__="up", job="v68", zone="v00"}"#);
    assert_eq!(
        found.chunks.iter().map(|chunk| chunk.reference).collect::<Vec<_>>(),
        [68_100]
    );
    assert_eq!(found.behind.map(|chunk| chunk.reference), Some(68_200));
    let mut scan = Scan::new(&index, &[Matcher::equal("job", "v68")], TimeRange::ALL, false).unwrap();
    let found = scan.next_batch(&index, 10).unwrap().remove(0);
    assert_eq!(
        found.behind.map(|chunk| chunk.reference),
        Some(69_000),
        "the next series' first chunk"
    );
}

#[test]
fn wrong_magic_and_version_have_specific_errors() {
    let mut bytes = small_index();
    bytes[4] = 3;
    assert_eq!(
        Index::open(Mapped::new(bytes.clone())).err(),
        Some(IndexError::Version(3))
    );
    bytes[0] = 0;
    assert!(matches!(
        Index::open(Mapped::new(bytes)).err(),
        Some(IndexError::Magic(_))
    ));
    assert!(Index::open(Mapped::new(Vec::new())).is_err());
}

#[test]
fn every_truncation_of_an_index_fails_to_open() {
    let bytes = small_index();
    for end in 0..bytes.len() {
        assert!(Index::open(Mapped::new(bytes[..end].to_vec())).is_err(), "cut at {end}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    #[test]
    fn invalid_content_with_valid_checksums_never_panics(
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<prop::sample::Index>(), any::<u8>()), 1..6),
    ) {
        let mut bytes = small_index();
        let parts = checksummed(&bytes);
        for (part, position, value) in changes {
            let (content, sum) = part.get(&parts).clone();
            bytes[content.start + position.index(content.len())] = value;
            let crc = crc32c::crc32c(&bytes[content]).to_be_bytes();
            bytes[sum..sum + 4].copy_from_slice(&crc);
        }
        exercise(bytes);
    }
}

#[test]
fn names_and_values_that_are_not_utf8_are_read_escaped() {
    let mut bytes = small_index();
    let toc = Toc::read(&bytes).unwrap();
    for table in [toc.symbols as usize, toc.postings_table as usize] {
        let len = u32::from_be_bytes(bytes[table..table + 4].try_into().unwrap());
        let (content, rest) = bytes[table + 4..].split_at_mut(len as usize);
        for (old, new) in [(b"v68", b"v6\xe8"), (b"v69", b"v6\xe9"), (b"zon", b"z\xf6n")] {
            let at = content.windows(3).position(|window| window == old).unwrap();
            content[at..at + 3].copy_from_slice(new);
        }
        rest[..4].copy_from_slice(&crc32c::crc32c(content).to_be_bytes());
    }
    let index = Index::open(Mapped::new(bytes)).unwrap();
    let select = |matcher: Matcher| {
        let mut scan = Scan::new(&index, &[matcher], TimeRange::ALL, false).unwrap();
        scan.next_batch(&index, 100).unwrap()
    };
    let all = select(Matcher::equal("__name__", "up"));
    assert_eq!((all.len(), index.label_values("job").count()), (70, 70));
    assert!(all.is_sorted_by(|a, b| a.labels < b.labels));
    for (series, value) in all.iter().zip(index.label_values("job")) {
        assert_eq!(series.labels.get("job"), Some(value));
        assert_eq!(select(Matcher::equal("job", value)), std::slice::from_ref(series));
    }
    assert_eq!(select(Matcher::new(MatchOp::Regex, "job", "v6.+").unwrap()).len(), 10);
    let zone = model::label::escape_invalid_utf8(b"z\xf6ne");
    assert_eq!(select(Matcher::equal(&zone, "v00")).len(), 35);
}
