//! Tests that readers survive arbitrary input, using seeded mutations of real files. The same functions are fuzz
//! targets in `fuzz/`.

#[path = "../../../fuzz/readers.rs"]
mod readers;
#[path = "../../../fuzz/columnar.rs"]
mod columnar;

use model::env::{Fs as _, memory::MemoryFs};
use std::path::{Path, PathBuf};
use storage::disk::Disk;
use ulid::Ulid;

struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ mixed >> 31) % bound.max(1) as u64) as usize
    }

    /// Returns `bytes` with random damage: bit flips, overwritten ranges, truncation or duplicated ranges.
    fn mutate(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut out = bytes.to_vec();
        for _ in 0..=self.below(3) {
            let (at, len) = (self.below(out.len()), 1 + self.below(16));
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
        out
    }
}

fn fixture() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/prometheus/3.5")
}

fn block_dir() -> PathBuf {
    let entries = Disk.list(&fixture()).unwrap();
    let block = entries
        .iter()
        .find(|entry| Ulid::from_string(&entry.name).is_ok())
        .unwrap();
    fixture().join(&block.name)
}

#[test]
fn mutated_block_files_never_panic() {
    let (dir, mut rng) = (block_dir(), Rng(1));
    let files =
        ["index", "chunks/000001", "meta.json", "tombstones"].map(|name| (name, Disk.read(&dir.join(name)).unwrap()));
    for round in 0..1500 {
        let fs = MemoryFs::new();
        let copy = Path::new("/block");
        fs.create_dir(&copy.join("chunks")).unwrap();
        for (number, (name, bytes)) in files.iter().enumerate() {
            let bytes = if round % files.len() == number {
                rng.mutate(bytes)
            } else {
                bytes.clone()
            };
            readers::block_files(&bytes);
            fs.create(&copy.join(name)).unwrap().append(&bytes).unwrap();
        }
        readers::block(&fs, copy);
        readers::index(&rng.mutate(&files[0].1));
    }
}

#[test]
fn mutated_chunks_never_panic() {
    let (segment, mut rng) = (Disk.read(&block_dir().join("chunks/000001")).unwrap(), Rng(2));
    for round in 0..6000 {
        let begin = 8 + rng.below(segment.len() - 8);
        let end = (begin + rng.below(400)).min(segment.len());
        let mut bytes = rng.mutate(&segment[begin..end]);
        if let Some(encoding) = bytes.first_mut() {
            *encoding = round as u8;
        }
        readers::chunk(&bytes);
    }
}

#[test]
fn mutated_prometheus_wal_segments_never_panic() {
    let mut rng = Rng(3);
    for name in ["wal/00000005", "wbl/00000004"] {
        let bytes = Disk.read(&fixture().join(name)).unwrap();
        for _ in 0..400 {
            readers::prometheus_wal(&rng.mutate(&bytes));
        }
    }
}

#[test]
fn columnar_files_written_from_the_format_description_are_read_and_never_panic_when_mutated() {
    let (column, shards, mut rng) = (columnar::column_seed(), columnar::shard_seeds(), Rng(4));
    let samples = columnar::column(&column).unwrap();
    assert_eq!(
        (samples.timestamps, samples.values),
        (vec![10, 20, 30], vec![0.1, 0.2, 0.4])
    );
    assert_eq!(
        shards.each_ref().map(|shard| columnar::shard(shard)),
        [Some((1, 3)), Some((1, 1))]
    );
    let windows = columnar::aggregates_seed();
    assert!(
        columnar::aggregates(&windows)
            .unwrap()
            .values
            .starts_with(&[0.1, 0.2, 0.4, 1.0])
    );
    for round in 0..2000 {
        columnar::aggregates(&rng.mutate(&windows));
        columnar::column(&rng.mutate(&column));
        columnar::shard(&rng.mutate(&shards[round % 2]));
    }
}
