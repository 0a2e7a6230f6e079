//! The `columns` file of a shard: compressed pages of records, which are numbered through the file.
//!
//! A chunk is stored as two records: its timestamps, which series share, and the rest.

use super::{
    invalid,
    parity::{correct, parity_len},
};
use crate::{
    cursor::{Cursor, put_uvarint},
    index::ChunkRef,
};
use bytes::Bytes;
use model::select::Chunk;
use std::{cell::RefCell, io, ops::Range};
use zstd::bulk::{Compressor, Decompressor};

/// A page ends with the record that reaches this size.
const PAGE_BYTES: usize = 64 << 10;

/// Limit on the uncompressed size of a page or of a section of the `series` file.
pub(super) const CONTENT_BYTES_MAX: usize = 256 << 20;

thread_local! {
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Compresses `content`, or returns it as it is if the saving is not worth the time to decompress it.
pub(super) fn compress(compressor: &mut Compressor<'_>, content: Vec<u8>) -> io::Result<Vec<u8>> {
    if content.len() > CONTENT_BYTES_MAX {
        return Err(io::Error::other("a series is too large for the columnar format"));
    }
    let compressed = compressor.compress(&content)?;
    Ok(if compressed.len() < content.len() - content.len() / 50 {
        compressed
    } else {
        content
    })
}

/// Reverses [`compress`] for content of `len` bytes.
pub(super) fn decompress(stored: Bytes, len: usize) -> Option<Bytes> {
    if stored.len() == len {
        return Some(stored);
    }
    let content = DECOMPRESSOR
        .with_borrow_mut(|decompressor| decompressor.decompress(&stored, len))
        .ok()?;
    (content.len() == len).then(|| content.into())
}

/// The location of a page.
#[derive(Debug, Clone)]
pub(crate) struct Page {
    pub(crate) records: Range<u32>,
    pub(crate) bytes: Range<u64>,
    pub(crate) content_len: usize,
    checksum: u32,
}

impl Page {
    /// Corrects the page's damaged bytes with its parity.
    pub(crate) fn correct(&self, stored: &[u8], parity: &[u8]) -> Option<Bytes> {
        correct(stored, parity, |bytes| crc32c::crc32c(bytes) == self.checksum)
    }

    /// Verifies and decompresses the page's bytes.
    pub(crate) fn open(&self, stored: Bytes) -> io::Result<Records> {
        let damaged = |what: &str| invalid(format!("the page at offset {} {what}", self.bytes.start));
        if crc32c::crc32c(&stored) != self.checksum {
            return Err(damaged("fails its checksum"));
        }
        let records = decompress(stored, self.content_len).and_then(|content| self.parse(content));
        records.ok_or_else(|| damaged("is malformed"))
    }

    /// Verifies and opens the result of [`Records::to_cached`].
    pub(crate) fn open_cached(&self, cached: &Bytes) -> Option<Records> {
        let (content, checksum) = cached.split_last_chunk()?;
        (crc32c::crc32c(content) == u32::from_be_bytes(*checksum)).then(|| self.parse(cached.slice_ref(content)))?
    }

    fn parse(&self, content: Bytes) -> Option<Records> {
        let mut cursor = Cursor::new(&content);
        let mut offsets = Vec::with_capacity(self.records.len().min(content.len()) + 1);
        offsets.push(0);
        for index in 0..self.records.len() {
            offsets.push(offsets[index] + cursor.count(content.len())?);
        }
        let start = content.len() - cursor.remaining();
        (offsets.last() == Some(&cursor.remaining())).then_some(Records {
            first: self.records.start,
            offsets,
            start,
            content,
        })
    }
}

/// The content of a page.
pub(crate) struct Records {
    first: u32,
    /// Where each record begins and the last one ends, counted from `start`.
    offsets: Vec<usize>,
    start: usize,
    content: Bytes,
}

impl Records {
    /// Returns a record, which must be one of this page.
    pub(crate) fn get(&self, record: u32) -> &[u8] {
        let index = (record - self.first) as usize;
        &self.content[self.start..][self.offsets[index]..self.offsets[index + 1]]
    }

    /// Returns the decompressed page with a checksum, which opens several times faster than the stored one.
    pub(crate) fn to_cached(&self) -> Bytes {
        [&self.content[..], &crc32c::crc32c(&self.content).to_be_bytes()]
            .concat()
            .into()
    }
}

/// The page that is being filled.
#[derive(Default)]
pub(super) struct OpenPage {
    records: u32,
    lengths: Vec<u8>,
    data: Vec<u8>,
}

impl OpenPage {
    /// Adds the concatenation of `parts` as a record. Returns whether the page is full.
    pub(super) fn add(&mut self, parts: &[&[u8]]) -> bool {
        self.records += 1;
        put_uvarint(&mut self.lengths, parts.iter().map(|part| part.len() as u64).sum());
        parts.iter().for_each(|part| self.data.extend_from_slice(part));
        self.lengths.len() + self.data.len() >= PAGE_BYTES
    }

    /// Empties the page. Returns its stored bytes, and appends its entry to `directory`. An empty page has neither.
    pub(super) fn close(&mut self, compressor: &mut Compressor<'_>, directory: &mut Vec<u8>) -> io::Result<Vec<u8>> {
        let Self { records, lengths, data } = std::mem::take(self);
        if records == 0 {
            return Ok(Vec::new());
        }
        let content_len = lengths.len() + data.len();
        let stored = compress(compressor, [lengths, data].concat())?;
        for number in [records as usize, stored.len(), content_len] {
            put_uvarint(directory, number as u64);
        }
        directory.extend(crc32c::crc32c(&stored).to_be_bytes());
        Ok(stored)
    }
}

/// The pages of a file, in order.
pub(crate) struct Directory {
    pub(crate) pages: Vec<Page>,
}

impl Directory {
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let (mut cursor, mut pages, mut record, mut offset) = (Cursor::new(bytes), Vec::new(), 0u32, 0);
        while !cursor.is_empty() {
            let mut size = || cursor.count(CONTENT_BYTES_MAX).filter(|size| *size > 0);
            let page = Page {
                records: record..record.checked_add(size()? as u32)?,
                bytes: offset..offset + size()? as u64,
                content_len: size()?,
                checksum: cursor.be32()?,
            };
            (record, offset) = (page.records.end, page.bytes.end);
            pages.push(page);
        }
        Some(Self { pages })
    }

    /// Where the parity of page `number` is. A file without parity ends before that.
    pub(crate) fn parity(&self, number: usize) -> Range<u64> {
        let len = |page: &Page| parity_len(page.bytes.end - page.bytes.start);
        let start =
            self.pages.last().map_or(0, |last| last.bytes.end) + self.pages[..number].iter().map(len).sum::<u64>();
        start..start + len(&self.pages[number])
    }

    /// Returns the number of the page that holds `record`.
    pub(crate) fn find(&self, record: u32) -> io::Result<usize> {
        let number = self.pages.partition_point(|page| page.records.end <= record);
        match number < self.pages.len() {
            true => Ok(number),
            false => Err(invalid(format!("record {record} is in no page"))),
        }
    }
}

/// The numbers of a chunk's timestamp record and value record.
pub(crate) fn records_of(chunk: &ChunkRef) -> [u32; 2] {
    [chunk.segment(), chunk.offset()]
}

/// Builds a chunk from its two records.
pub(crate) fn join(chunk: &ChunkRef, times: &[u8], values: &[u8]) -> io::Result<Chunk> {
    let (&encoding, values) = values.split_first().ok_or_else(|| invalid("a value record is empty"))?;
    Ok(Chunk {
        min_time: chunk.min_time,
        max_time: chunk.max_time,
        encoding,
        data: [times, values].concat().into(),
    })
}
