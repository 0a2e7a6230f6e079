//! The container format of the exemplars and metadata files: checksummed pages, a directory and a trailer.

use crate::{
    cursor::{Cursor, put_uvarint, put_varint},
    sink::{Durability, Sink},
};
use model::{
    env::Fs,
    label::METRIC_NAME,
    matcher::{MatchOp, Matcher},
    time::TimeRange,
};
use std::{io, ops::Range, path::Path};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Target page size. A page ends with the record that reaches it.
const PAGE_BYTES: usize = 32 << 10;
const FILTER_BYTES: usize = 256;
const MAGIC: [u8; 4] = *b"NXE1";

/// Size of the trailer: the length and checksum of the directory, and the magic number.
pub(crate) const TRAILER_BYTES: usize = 12;

/// A page's entry in the directory.
#[derive(Debug, Clone)]
pub(crate) struct Page {
    /// The page's byte range in the file.
    pub(crate) bytes: Range<u64>,
    /// The time range of the page's exemplars.
    pub(crate) range: TimeRange,
    pub(crate) checksum: u32,
    /// A Bloom filter of the label pairs of the page's series.
    filter: [u8; FILTER_BYTES],
}

fn filter_bits(name: &str, value: &str) -> [usize; 3] {
    let hash = xxh3_64_with_seed(value.as_bytes(), xxh3_64(name.as_bytes()));
    [0, 16, 32].map(|shift| usize::from((hash >> shift) as u16) % (FILTER_BYTES * 8))
}

impl Page {
    fn empty() -> Self {
        Self {
            bytes: 0..0,
            range: TimeRange::new(i64::MAX, i64::MIN),
            checksum: 0,
            filter: [0; FILTER_BYTES],
        }
    }

    fn may_have(&self, name: &str, value: &str) -> bool {
        (filter_bits(name, value).iter()).all(|bit| self.filter[bit / 8] & (1 << (bit % 8)) != 0)
    }

    /// Whether the page may hold exemplars in `range` of a series that matches one of `selectors`.
    pub(crate) fn may_match(&self, selectors: &[Vec<Matcher>], range: TimeRange) -> bool {
        let may_match = |matcher: &Matcher| {
            matcher.op != MatchOp::Equal || matcher.value.is_empty() || self.may_have(&matcher.name, &matcher.value)
        };
        self.range.overlaps(range) && selectors.iter().any(|selector| selector.iter().all(may_match))
    }

    /// Whether the page may hold metadata of `family`. Always true for `None`, which selects all families.
    pub(crate) fn may_describe(&self, family: Option<&str>) -> bool {
        family.is_none_or(|family| self.may_have(METRIC_NAME, family))
    }

    /// Returns this page's bytes from the whole `file`.
    pub(crate) fn within<'a>(&self, file: &'a [u8]) -> &'a [u8] {
        &file[self.bytes.start as usize..self.bytes.end as usize]
    }

    pub(super) fn check(&self, bytes: &[u8]) -> Result<(), String> {
        match crc32c::crc32c(bytes) == self.checksum {
            true => Ok(()),
            false => Err(format!("the page at offset {} fails its checksum", self.bytes.start)),
        }
    }
}

/// Returns the byte range of the directory plus the trailer in a file of `size` bytes.
pub(crate) fn directory_range(trailer: &[u8], size: u64) -> Result<Range<u64>, String> {
    let length = Cursor::new(trailer).be32().filter(|_| trailer.ends_with(&MAGIC));
    let start = length.and_then(|length| size.checked_sub(u64::from(length) + TRAILER_BYTES as u64));
    Ok(start.ok_or("the file is missing, truncated or of an unknown version")?..size)
}

/// Reads the directory, which starts at the offset `start` and is followed by the trailer.
pub(crate) fn read_directory(bytes: &[u8], start: u64) -> Result<Vec<Page>, String> {
    let read = || {
        let (directory, trailer) = bytes.split_at_checked(bytes.len().checked_sub(TRAILER_BYTES)?)?;
        (Cursor::at(trailer, 4)?.be32()? == crc32c::crc32c(directory)).then_some(())?;
        let (mut cursor, mut pages, mut offset) = (Cursor::new(directory), Vec::new(), 0u64);
        while !cursor.is_empty() {
            let end = offset.checked_add(cursor.uvarint()?)?;
            pages.push(Page {
                bytes: std::mem::replace(&mut offset, end)..end,
                range: TimeRange::new(cursor.varint()?, cursor.varint()?),
                checksum: cursor.be32()?,
                filter: cursor.array()?,
            });
        }
        (offset == start).then_some(pages)
    };
    read().ok_or_else(|| "its directory is damaged".to_owned())
}

/// Writes a paged exemplars or metadata file.
pub(crate) struct PageWriter {
    sink: Sink,
    directory: Vec<u8>,
    page: Page,
    /// The records of the current page.
    pub(super) records: Vec<u8>,
}

impl PageWriter {
    pub(crate) fn create(fs: &dyn Fs, path: &Path) -> io::Result<Self> {
        Ok(Self {
            sink: Sink::create(fs, path)?,
            directory: Vec::new(),
            page: Page::empty(),
            records: Vec::new(),
        })
    }

    /// Ends the record that was appended to [`Self::records`].
    pub(super) fn end_record<'a>(
        &mut self,
        labels: impl Iterator<Item = (&'a str, &'a str)>,
        range: TimeRange,
    ) -> io::Result<()> {
        let page = &mut self.page;
        for bit in labels.flat_map(|(name, value)| filter_bits(name, value)) {
            page.filter[bit / 8] |= 1 << (bit % 8);
        }
        page.range = TimeRange::new(page.range.min.min(range.min), page.range.max.max(range.max));
        match self.records.len() >= PAGE_BYTES {
            true => self.end_page(),
            false => Ok(()),
        }
    }

    pub(super) fn end_page(&mut self) -> io::Result<()> {
        if !self.records.is_empty() {
            let page = std::mem::replace(&mut self.page, Page::empty());
            put_uvarint(&mut self.directory, self.records.len() as u64);
            put_varint(&mut self.directory, page.range.min);
            put_varint(&mut self.directory, page.range.max);
            self.directory.extend(crc32c::crc32c(&self.records).to_be_bytes());
            self.directory.extend(page.filter);
            self.sink.write(&self.records)?;
            self.records.clear();
        }
        Ok(())
    }

    /// Completes the file and returns its size.
    pub(crate) fn finish(mut self, durability: Durability) -> io::Result<u64> {
        self.end_page()?;
        let length = u32::try_from(self.directory.len()).map_err(io::Error::other)?;
        self.sink.write(&self.directory)?;
        let checksum = crc32c::crc32c(&self.directory);
        (self.sink).write(&[length.to_be_bytes(), checksum.to_be_bytes(), MAGIC].concat())?;
        self.sink.finish(durability)
    }
}
