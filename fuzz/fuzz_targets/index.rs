//! Fuzzes the index reader with the raw input, and again with its checksums corrected so that mutations reach the
//! parsers.
#![no_main]
#[path = "../readers.rs"]
mod readers;
#[path = "../seeds.rs"]
mod seeds;

use model::{
    env::{Fs as _, memory::MemoryFs},
    label::Labels,
};
use std::path::Path;
use storage::index::{ChunkRef, IndexWriter};

/// Size of the index's table of contents: six 8-byte offsets and a 4-byte checksum.
const TOC_BYTES: usize = 52;

fn seed(series: u64) -> Vec<u8> {
    let (fs, path) = (MemoryFs::new(), Path::new("/block/index"));
    fs.create_dir(Path::new("/block")).unwrap();
    let paths: Vec<String> = (0..series).map(|number| format!("/api/{number}")).collect();
    let mut symbols: Vec<&str> = paths.iter().map(String::as_str).collect();
    symbols.sort_unstable();
    let names = ["__name__", "float", "kind", "path", "up"];
    let mut writer = IndexWriter::create(&fs, path, symbols.iter().chain(&names)).unwrap();
    for (number, value) in (0..).zip(symbols) {
        let labels = Labels::new([
            ("__name__", "up"),
            ("kind", if number == 0 { "float" } else { "up" }),
            ("path", value),
        ]);
        let chunks = [0, 1].map(|chunk| ChunkRef {
            min_time: chunk * 100,
            max_time: chunk * 100 + 50,
            reference: number * 1000 + chunk as u64 * 100,
        });
        writer.add_series(&labels.unwrap(), &chunks).unwrap();
    }
    writer.finish().unwrap();
    fs.read(path).unwrap()
}

/// Writes the checksum after the `len` bytes at `start`, and returns the offset after it.
fn seal(bytes: &mut [u8], start: usize, len: usize) -> Option<usize> {
    let (content, rest) = bytes.get_mut(start..)?.split_at_mut_checked(len)?;
    *rest.first_chunk_mut()? = crc32c::crc32c(content).to_be_bytes();
    Some(start + len + 4)
}

/// Like [`seal`], for a section that starts with its length.
fn seal_section(bytes: &mut [u8], at: usize) -> Option<usize> {
    let len = u32::from_be_bytes(*bytes.get(at..)?.first_chunk()?);
    seal(bytes, at + 4, len as usize)
}

/// Returns a copy with correct checksums in all sections that the table of contents refers to.
fn sealed(bytes: &[u8]) -> Option<Vec<u8>> {
    let toc = bytes.len().checked_sub(TOC_BYTES)?;
    let offset = |entry: usize| u64::from_be_bytes(*bytes[toc + entry * 8..].first_chunk().unwrap()) as usize;
    let [symbols, mut series, postings, table] = [0, 1, 4, 5].map(offset);
    let mut bytes = bytes.to_vec();
    while series < postings.min(toc) {
        let len = bytes[series].into();
        series = seal(&mut bytes, series + 1, len).unwrap_or(toc).next_multiple_of(16);
    }
    let mut list = postings;
    while list < table.min(toc).saturating_sub(8) {
        list = seal_section(&mut bytes, list).unwrap_or(toc).next_multiple_of(4);
    }
    seal_section(&mut bytes, symbols);
    seal_section(&mut bytes, table);
    seal(&mut bytes, toc, TOC_BYTES - 4);
    Some(bytes)
}

fn seeds() -> [Vec<u8>; 3] {
    let seeds = [1, 5, 40].map(seed);
    assert!(seeds.iter().all(|seed| sealed(seed).as_ref() == Some(seed)));
    seeds
}

libfuzzer_sys::fuzz_target!(init: seeds::write(seeds()), |bytes: &[u8]| {
    readers::index(bytes);
    readers::index(&sealed(bytes).unwrap_or_default());
});
