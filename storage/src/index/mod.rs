//! The index of a block: its series, their labels and their chunk references.
//!
//! `BlockWriter` writes it. [`Index`] reads both local blocks and the gateway's cached headers. The format is
//! Prometheus's index version 2 without label index sections. Readers verify all lengths and checksums, and report
//! corruption as an [`IndexError`] with its offset.

mod escapes;
mod symbols;
mod candidates;
mod postings;
mod series;
mod describer;
mod reader;
mod header;
mod evaluate;
mod scan;
mod labels;
mod writer;

pub use candidates::{Candidates, candidates};
pub use describer::Describer;
pub use evaluate::Matching;
pub use header::{EntryRange, HeaderPlan};
pub(crate) use reader::SeriesReader;
pub use reader::{Index, SeriesBytes};
pub(crate) use scan::overlapping;
pub use scan::{FoundSeries, Scan};
pub(crate) use series::are_in_order;
pub use series::{ChunkRef, RawSeries, is_entry_intact};
pub use writer::{IndexStats, IndexWriteError, IndexWriter};

use crate::cursor::Cursor;

/// First four bytes of an index.
const MAGIC: u32 = 0xBAAA_D700;
/// The version that is written and read.
const VERSION: u8 = 2;
/// Size of the magic number and version.
const HEADER_BYTES: u64 = 5;
/// Size of the table of contents at the end of the file: six offsets and a checksum.
const TOC_BYTES: usize = 6 * 8 + 4;
/// Alignment of series entries, which lets 32-bit IDs address 64 GiB.
const SERIES_ALIGNMENT: u64 = 16;
/// Alignment of postings lists.
const POSTINGS_ALIGNMENT: u64 = 4;
/// One in this many offsets of the postings table is kept in memory; the others are found by scanning from it.
const SAMPLING: usize = 32;

/// An error reading an index.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IndexError {
    /// The magic number is wrong.
    #[error("not an index: it begins with {0:#010x}")]
    Magic(u32),
    /// The index version is not supported.
    #[error("index version {0} is not supported, only version 2 is")]
    Version(u8),
    /// A part ends too early or points outside the file.
    #[error("{part} at offset {offset} is truncated or points outside the index")]
    Truncated {
        /// The part of the index being read.
        part: &'static str,
        /// The part's byte offset.
        offset: u64,
    },
    /// A part does not match its checksum.
    #[error("{part} at offset {offset} fails its checksum")]
    Checksum {
        /// The part of the index being read.
        part: &'static str,
        /// The part's byte offset.
        offset: u64,
    },
    /// A part has invalid content.
    #[error("{part} at offset {offset}: {reason}")]
    Malformed {
        /// The part of the index being read.
        part: &'static str,
        /// The part's byte offset.
        offset: u64,
        /// Why the content is invalid.
        reason: &'static str,
    },
}

impl IndexError {
    fn truncated(part: &'static str, offset: u64) -> Self {
        Self::Truncated { part, offset }
    }

    fn malformed(part: &'static str, offset: u64, reason: &'static str) -> Self {
        Self::Malformed { part, offset, reason }
    }
}

/// The table of contents: the offset of each section.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Toc {
    symbols: u64,
    series: u64,
    label_indices: u64,
    label_table: u64,
    postings: u64,
    postings_table: u64,
}

impl Toc {
    /// Reads the table from the end of `bytes` and checks that the sections lie in order inside the file.
    fn read(bytes: &[u8]) -> Result<Self, IndexError> {
        let start = bytes
            .len()
            .checked_sub(TOC_BYTES)
            .ok_or(IndexError::truncated("table of contents", 0))?;
        Self::parse(&bytes[start..], start as u64)
    }

    /// Parses and validates the table of contents in `bytes`, which are located at `offset` in the index.
    fn parse(bytes: &[u8], offset: u64) -> Result<Self, IndexError> {
        let truncated = IndexError::truncated("table of contents", offset);
        let mut cursor = Cursor::new(bytes);
        let content = cursor.take(TOC_BYTES - 4).ok_or(truncated.clone())?;
        if cursor.be32() != Some(crc32c::crc32c(content)) {
            return Err(IndexError::Checksum {
                part: "table of contents",
                offset,
            });
        }
        let mut cursor = Cursor::new(content);
        let mut next = || cursor.be64().ok_or(truncated.clone());
        let toc = Self {
            symbols: next()?,
            series: next()?,
            label_indices: next()?,
            label_table: next()?,
            postings: next()?,
            postings_table: next()?,
        };
        let ordered = [
            HEADER_BYTES,
            toc.symbols,
            toc.series,
            toc.postings,
            toc.postings_table,
            offset,
        ];
        if !ordered.is_sorted() || toc.label_indices < toc.series {
            return Err(IndexError::malformed(
                "table of contents",
                offset,
                "sections are out of order",
            ));
        }
        Ok(toc)
    }

    fn write(&self) -> [u8; TOC_BYTES] {
        let mut bytes = [0; TOC_BYTES];
        let offsets = [
            self.symbols,
            self.series,
            self.label_indices,
            self.label_table,
            self.postings,
            self.postings_table,
        ];
        for (slot, offset) in bytes.chunks_exact_mut(8).zip(offsets) {
            slot.copy_from_slice(&offset.to_be_bytes());
        }
        let sum = crc32c::crc32c(&bytes[..TOC_BYTES - 4]);
        bytes[TOC_BYTES - 4..].copy_from_slice(&sum.to_be_bytes());
        bytes
    }

    /// Returns the end of the series section: the label indices if an old writer added them, otherwise the postings.
    fn series_end(&self) -> u64 {
        self.label_indices.min(self.postings)
    }
}

#[cfg(test)]
mod tests;
