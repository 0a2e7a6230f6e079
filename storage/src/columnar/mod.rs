//! The files of columnar blocks. docs/internals/columnar-format.md has the layout.
//!
//! A block's series are divided, in label order, into shards. Each shard has a `series` file with the labels and a
//! `columns` file with the samples. Readers see the same model as in a Thanos block: labels with chunk references.

mod parity;
mod pages;
mod table;
mod reader;
mod writer;

pub(crate) use pages::{Directory, Records, join, records_of};
pub(crate) use parity::parity_len;
pub(crate) use reader::Reader;
pub(crate) use table::Table;
pub(crate) use writer::Writer;

use model::matcher::{MatchOp, Matcher};
use serde::{Deserialize, Serialize};
use std::io;

pub(crate) const SERIES_DIR: &str = "series";
pub(crate) const COLUMNS_DIR: &str = "columns";

/// The default limit on the series of a shard, which bounds the memory needed to write or index it.
pub(crate) const SHARD_SERIES: usize = 1 << 17;

/// A shard's entry in `meta.json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Shard {
    pub(crate) series: u32,
    /// The smallest and the largest metric name.
    pub(crate) names: (String, String),
    /// The checksum that ends the `series` file.
    pub(crate) checksum: u32,
}

impl Shard {
    /// Whether `file` is the shard's `series` file, undamaged.
    pub(crate) fn is_intact(&self, file: &[u8]) -> bool {
        let checksums = file
            .split_last_chunk()
            .map(|(content, sum)| [u32::from_be_bytes(*sum), crc32c::crc32c(content)]);
        checksums == Some([self.checksum; 2])
    }

    /// Corrects a damaged `series` file. `columns` is the end of the `columns` file, which holds the parity.
    pub(crate) fn correct(&self, file: &[u8], columns: &[u8]) -> Option<bytes::Bytes> {
        let start = columns.len().checked_sub(parity_len(file.len() as u64) as usize)?;
        parity::correct(file, &columns[start..], |file| self.is_intact(file))
    }

    /// Whether the shard can have a series that matches, judging by the metric name.
    pub(crate) fn may_match(&self, matchers: &[Matcher]) -> bool {
        let mut names = matchers
            .iter()
            .filter(|matcher| matcher.op == MatchOp::Equal && &*matcher.name == "__name__");
        names.all(|name| (&*self.names.0..=&*self.names.1).contains(&&*name.value))
    }
}

/// The path within a block of the zero-based `shard`'s file in `dir`.
pub(crate) fn shard_file(dir: &str, shard: usize) -> String {
    format!("{dir}/{:06}", shard + 1)
}

/// Builds the error for damaged content, which callers tell from other I/O errors by its kind.
fn invalid(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}

#[cfg(test)]
mod tests;
