//! The series of one window in a temporary file. They are added in any order and in pieces, and read back by the hash
//! of their labels, so that the series of two spools can be paired.

use crate::tools::bucket::unlinked_file;
use anyhow::{Context as _, Result};
use model::{env::Env, label::Labels, select::Chunk, time::TimeRange};
use proto::remote_read::{encode_frame, read_frame};
use std::{
    collections::{BTreeMap, HashSet},
    fs::File,
    os::unix::fs::FileExt as _,
};

const BUFFER_BYTES: usize = 1 << 20;

/// The series that have one hash, with their chunks.
pub(super) type Group = BTreeMap<Labels, Vec<Chunk>>;

/// Where a piece of a series is in the file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Piece {
    hash: u64,
    offset: u64,
    len: usize,
}

pub(super) struct Spool {
    file: File,
    /// What follows the first `written` bytes.
    buffer: Vec<u8>,
    written: u64,
    pieces: Vec<Piece>,
    /// The size of the chunks.
    pub(super) bytes: usize,
    /// The requested time. Chunks may reach beyond it.
    pub(super) range: TimeRange,
    /// The times of which the server has only downsampled data.
    pub(super) downsampled: Vec<TimeRange>,
    /// The hashes of the series that the server has for those times, at any resolution.
    pub(super) downsampled_series: HashSet<u64>,
    /// The start of the first line of an export that could not be read.
    pub(super) unreadable: Option<String>,
    /// The values that were left out because the series has another one at the same time.
    pub(super) surplus: u64,
}

impl Spool {
    pub(super) fn create(env: &Env, range: TimeRange) -> Result<Self> {
        Ok(Self {
            file: unlinked_file(env, &std::env::temp_dir())?,
            buffer: Vec::new(),
            written: 0,
            pieces: Vec::new(),
            bytes: 0,
            range,
            downsampled: Vec::new(),
            downsampled_series: HashSet::new(),
            unreadable: None,
            surplus: 0,
        })
    }

    pub(super) fn pieces(&self) -> usize {
        self.pieces.len()
    }

    pub(super) fn add(&mut self, labels: &Labels, chunks: &[Chunk]) -> Result<()> {
        let start = self.buffer.len();
        encode_frame(&mut self.buffer, 0, labels, chunks);
        self.pieces.push(Piece {
            hash: labels.stable_hash(),
            offset: self.written + start as u64,
            len: self.buffer.len() - start,
        });
        self.bytes += chunks.iter().map(|chunk| chunk.data.len()).sum::<usize>();
        match self.buffer.len() >= BUFFER_BYTES {
            true => self.flush(),
            false => Ok(()),
        }
    }

    fn flush(&mut self) -> Result<()> {
        (self.file.write_all_at(&self.buffer, self.written)).context("write a temporary file in $TMPDIR")?;
        self.written += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Makes the spool readable.
    pub(super) fn finish(&mut self) -> Result<()> {
        self.pieces.sort_unstable();
        self.flush()
    }

    /// Returns the hashes of the series, ascending and distinct.
    pub(super) fn hashes(&self) -> impl Iterator<Item = u64> {
        (self.pieces.chunk_by(|a, b| a.hash == b.hash)).map(|pieces| pieces[0].hash)
    }

    /// Returns the times at which the raw samples of a series may have expired.
    pub(super) fn expired(&self, hash: u64) -> &[TimeRange] {
        match self.downsampled_series.contains(&hash) {
            true => &self.downsampled,
            false => &[],
        }
    }

    /// Returns the series with this hash, of which there is nearly always at most one.
    pub(super) fn group(&self, hash: u64) -> Result<Group> {
        let (first, mut group) = (self.pieces.partition_point(|piece| piece.hash < hash), Group::new());
        for piece in self.pieces[first..].iter().take_while(|piece| piece.hash == hash) {
            let mut bytes = vec![0; piece.len];
            self.file.read_exact_at(&mut bytes, piece.offset)?;
            let frame = read_frame(&mut &bytes[..], piece.len)?.context("the temporary file is truncated")?;
            group
                .entry(Labels::new(frame.labels)?)
                .or_default()
                .extend(frame.chunks);
        }
        Ok(group)
    }
}
