//! Reading an index that is mapped into memory.

use super::{
    HEADER_BYTES, IndexError, MAGIC, SERIES_ALIGNMENT, Toc, VERSION,
    describer::Describer,
    postings::{Postings, PostingsTable},
    series::{self, ChunkRef, RawSeries},
    symbols::{RecentSymbols, Symbols},
};
use crate::cursor::Cursor;
use model::{
    env::Mapped,
    identity::{Description, Identifier, Identity, SharedLabels},
    label::{Labels, LabelsBuilder},
    matcher::Matcher,
};
use std::{cell::RefCell, ops::Range};

/// An open index or index header ([`Index::open_header`]). Only sampled symbol and postings offsets are held on the
/// heap.
pub struct Index {
    pub(super) bytes: Mapped,
    toc: Toc,
    /// Offset of the postings in `bytes`. `has_series` is false for an index header.
    pub(super) postings_at: u64,
    pub(super) has_series: bool,
    symbols: Symbols,
    pub(super) table: PostingsTable,
    series_count: usize,
}

impl Index {
    /// Opens an index and verifies its header, table of contents, symbols and postings offset table. Series entries and
    /// postings lists are verified when read.
    pub fn open(bytes: Mapped) -> Result<Self, IndexError> {
        let mut cursor = Cursor::new(&bytes);
        let magic = cursor.be32().ok_or(IndexError::truncated("header", 0))?;
        if magic != MAGIC {
            return Err(IndexError::Magic(magic));
        }
        match cursor.take(1) {
            Some(&[VERSION]) => {}
            Some(&[version]) => return Err(IndexError::Version(version)),
            _ => return Err(IndexError::truncated("header", HEADER_BYTES - 1)),
        }
        let toc = Toc::read(&bytes)?;
        let sections = SectionOffsets {
            symbols: toc.symbols,
            postings: toc.postings,
            table: toc.postings_table,
            has_series: true,
        };
        Self::assemble(bytes, toc, &sections)
    }

    /// Opens an index whose sections are at the given offsets in `bytes`.
    pub(super) fn assemble(bytes: Mapped, toc: Toc, sections: &SectionOffsets) -> Result<Self, IndexError> {
        let symbols = Symbols::open(&bytes, sections.symbols)?;
        let table = PostingsTable::open(&bytes, sections.table)?;
        let mut index = Self {
            bytes,
            toc,
            postings_at: sections.postings,
            has_series: sections.has_series,
            symbols,
            table,
            series_count: 0,
        };
        index.series_count = index.all()?.map_or(0, |all| all.len());
        Ok(index)
    }

    /// Number of series.
    pub fn series_count(&self) -> usize {
        self.series_count
    }

    /// Size of the index in bytes.
    pub fn size(&self) -> u64 {
        self.bytes.len() as u64
    }

    /// Returns the bytes of the index file.
    pub(crate) fn content(&self) -> Mapped {
        self.bytes.clone()
    }

    /// The list of all series; `None` in an index without any.
    pub(super) fn all(&self) -> Result<Option<Postings<'_>>, IndexError> {
        self.table.all().map(|offset| self.postings(offset)).transpose()
    }

    /// Returns the postings list at `offset` in the original index file.
    pub(super) fn postings(&self, offset: u64) -> Result<Postings<'_>, IndexError> {
        let inside = offset
            .checked_sub(self.toc.postings)
            .ok_or(IndexError::truncated("postings list", offset))?;
        Postings::open(&self.bytes, self.postings_at.saturating_add(inside))
    }

    /// Returns the byte range of the series section.
    pub(super) fn series_section(&self) -> Range<u64> {
        self.toc.series..self.toc.series_end()
    }

    /// Returns the mean size of a series entry in bytes.
    pub fn entry_bytes_mean(&self) -> u64 {
        let section = self.series_section();
        section.end.saturating_sub(section.start) / (self.series_count as u64).max(1)
    }

    /// Every symbol, ascending.
    pub fn symbols(&self) -> impl Iterator<Item = &str> {
        (0..self.symbols.count()).filter_map(|number| self.symbols.get(&self.bytes, number))
    }

    /// Returns the number of `symbol`, if it exists.
    pub(crate) fn symbol_number(&self, symbol: &str) -> Option<u32> {
        self.symbols.find(&self.bytes, symbol)
    }

    /// Every label name, ascending.
    pub fn label_names(&self) -> impl Iterator<Item = &str> {
        self.table.names()
    }

    /// Every value of a label, ascending.
    pub fn label_values(&self, name: &str) -> impl Iterator<Item = &str> {
        self.table.values_from(&self.bytes, name, b"").map(|(value, _)| value)
    }

    /// Returns a reader for the series entries.
    pub fn series(&self) -> SeriesReader<'_> {
        self.series_of(self)
    }

    /// Returns a reader for series entries that come from `entries`, such as those fetched from a bucket.
    pub fn series_of<'a>(&'a self, entries: &'a dyn SeriesBytes) -> SeriesReader<'a> {
        SeriesReader {
            index: self,
            entries,
            recent: RecentSymbols::default(),
            builder: RefCell::default(),
        }
    }
}

/// The section offsets within an index file or an index header.
pub(super) struct SectionOffsets {
    pub(super) symbols: u64,
    pub(super) postings: u64,
    pub(super) table: u64,
    pub(super) has_series: bool,
}

/// A source of series entries.
pub trait SeriesBytes {
    /// Returns bytes that start with the entry of series `id`, or `None` if it is not available.
    fn entry(&self, id: u32) -> Option<&[u8]>;
}

impl SeriesBytes for Index {
    fn entry(&self, id: u32) -> Option<&[u8]> {
        let section = self.series_section();
        let begin = u64::from(id) * SERIES_ALIGNMENT;
        if !self.has_series || begin < section.start {
            return None;
        }
        self.bytes
            .get(usize::try_from(begin).ok()?..usize::try_from(section.end).ok()?)
    }
}

/// Reads series entries, caching recently used symbols.
pub struct SeriesReader<'a> {
    index: &'a Index,
    entries: &'a dyn SeriesBytes,
    recent: RecentSymbols<'a>,
    /// A label builder, reused to avoid allocations.
    builder: RefCell<LabelsBuilder>,
}

impl<'a> SeriesReader<'a> {
    /// Reads the series `id` into `series`.
    pub fn read(&self, id: u32, series: &mut RawSeries) -> Result<(), IndexError> {
        let offset = u64::from(id) * SERIES_ALIGNMENT;
        let entry = self.entries.entry(id).ok_or(IndexError::truncated("series", offset))?;
        series::read(entry, offset, series)
    }

    /// The label set of a series.
    pub fn labels(&self, series: &RawSeries) -> Result<Labels, IndexError> {
        let mut builder = self.builder.borrow_mut();
        for &(name, value) in &series.labels {
            match (self.symbol(name, series), self.symbol(value, series)) {
                (Ok(name), Ok(value)) => builder.push(name, value),
                (Err(error), _) | (_, Err(error)) => {
                    // Reset the builder, so that these labels do not leak into the next set.
                    builder.build_sorted();
                    return Err(error);
                }
            }
        }
        // The names are sorted: their numbers were verified to ascend, and the symbol table is sorted.
        Ok(builder.build_sorted())
    }

    /// Builds a label set from `pairs`, a subset of the series' name and value symbol numbers.
    pub(super) fn labels_of(
        &self,
        series: &RawSeries,
        pairs: &[(u32, u32)],
        shared: &mut SharedLabels,
    ) -> Result<Labels, IndexError> {
        shared.labels(pairs, |number| self.symbol(number, series))
    }

    /// Returns the identity hash of a series.
    pub(super) fn identity(&self, series: &RawSeries, identifier: &mut Identifier) -> Result<Identity, IndexError> {
        identifier.identify(&series.labels, |number| self.symbol(number, series))
    }

    /// Returns the identity hashes and the size of a series' labels, without building the label set.
    pub(super) fn describe(&self, series: &RawSeries, describer: &mut Describer) -> Result<Description, IndexError> {
        describer.describe(&series.labels, |number| self.symbol(number, series))
    }

    /// Whether a series satisfies all of `matchers`.
    pub fn matches(&self, series: &RawSeries, matchers: &[Matcher]) -> Result<bool, IndexError> {
        for matcher in matchers {
            if !matcher.matches(self.value(series, &matcher.name)?.unwrap_or_default()) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The value of a label of a series, if it is there.
    pub fn value(&self, series: &RawSeries, name: &str) -> Result<Option<&'a str>, IndexError> {
        for &(number, value) in &series.labels {
            if self.symbol(number, series)? == name {
                return self.symbol(value, series).map(Some);
            }
        }
        Ok(None)
    }

    /// The symbol numbers of a series' label names.
    pub fn name_numbers(&self, series: &RawSeries) -> impl Iterator<Item = u32> {
        series.labels.iter().map(|&(name, _)| name)
    }

    /// Resolves a symbol number from [`Self::name_numbers`].
    pub fn name(&self, number: u32) -> Result<&'a str, IndexError> {
        let missing = IndexError::malformed(
            "series",
            self.index.toc.series,
            "a label points outside the symbol table",
        );
        self.recent
            .get(&self.index.symbols, &self.index.bytes, number)
            .ok_or(missing)
    }

    /// Returns the first chunk of the next series in the index. Writers store chunks in series order, so its offset
    /// usually marks the end of the last chunk of `series`. If not, the reader finds out from that chunk's length
    /// field.
    pub fn chunk_behind(&self, series: &RawSeries) -> Option<ChunkRef> {
        let offset = series.end.next_multiple_of(SERIES_ALIGNMENT);
        let next = u32::try_from(offset / SERIES_ALIGNMENT).ok()?;
        series::first_chunk(self.entries.entry(next)?)
    }

    fn symbol(&self, number: u32, series: &RawSeries) -> Result<&'a str, IndexError> {
        let missing = || IndexError::malformed("series", series.end, "a label points outside the symbol table");
        self.recent
            .get(&self.index.symbols, &self.index.bytes, number)
            .ok_or_else(missing)
    }
}
