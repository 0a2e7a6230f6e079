//! Index headers: an index without its series entries, which the gateway caches for each block.
//!
//! The symbols, postings lists and postings offset table determine which series match, and only those series' entries
//! are then read from the bucket. In blocks of a day or more, entries make up most of the index. Each part keeps its
//! checksum from the index:
//!
//! ```text
//! magic "NXHD" | version 1 | three zero bytes | size of the index (8, big-endian)
//! table of contents (52)      as at the end of the index
//! the index up to its series  with the symbols
//! the index from its postings up to the table of contents
//! ```

use super::{Index, IndexError, MAGIC, SERIES_ALIGNMENT, TOC_BYTES, Toc, VERSION, reader::SectionOffsets};
use crate::cursor::Cursor;
use model::env::Mapped;
use std::ops::Range;

const PART: &str = "index header";
const HEADER_MAGIC: &[u8; 8] = b"NXHD\x01\0\0\0";
/// Size of the header's fixed prefix: magic, index size and table of contents.
const FIXED_BYTES: u64 = 8 + 8 + TOC_BYTES as u64;
/// How many bytes of the following series entry are fetched along with a wanted entry. This usually includes its first
/// chunk reference, which shows where the wanted series' last chunk ends.
const HINT_BYTES: u64 = 512;

/// The byte ranges of an index that make up its header.
#[derive(Debug, Clone, Copy)]
pub struct HeaderPlan {
    toc: Toc,
    size: u64,
}

impl HeaderPlan {
    /// Reads the table of contents from the last bytes of an index of `size` bytes.
    pub fn read(tail: &[u8], size: u64) -> Result<Self, IndexError> {
        let truncated = IndexError::truncated("table of contents", size);
        let start = tail.len().checked_sub(TOC_BYTES).ok_or(truncated.clone())?;
        let offset = size.checked_sub(TOC_BYTES as u64).ok_or(truncated)?;
        let toc = Toc::parse(&tail[start..], offset)?;
        Ok(Self { toc, size })
    }

    /// Returns the byte range before the series section.
    pub fn before_series(&self) -> Range<u64> {
        0..self.toc.series
    }

    /// Returns the byte range from the postings up to the table of contents.
    pub fn behind_series(&self) -> Range<u64> {
        self.toc.postings..self.size - TOC_BYTES as u64
    }

    /// Returns the fixed-size start of an index header: the magic bytes, the index size and the table of contents.
    pub fn begin(&self) -> Vec<u8> {
        let mut bytes = HEADER_MAGIC.to_vec();
        bytes.extend(self.size.to_be_bytes());
        bytes.extend(self.toc.write());
        bytes
    }
}

impl Index {
    /// Opens the header of an index of `size` bytes. Series are read through [`Index::series_of`].
    pub fn open_header(bytes: Mapped, size: u64) -> Result<Self, IndexError> {
        let truncated = || IndexError::truncated(PART, 0);
        let mut cursor = Cursor::new(&bytes);
        if cursor.take(HEADER_MAGIC.len()).ok_or_else(truncated)? != HEADER_MAGIC {
            return Err(IndexError::malformed(PART, 0, "unknown format or version"));
        }
        if cursor.be64().ok_or_else(truncated)? != size {
            return Err(IndexError::malformed(PART, 0, "it belongs to an index of another size"));
        }
        let toc = cursor.take(TOC_BYTES).ok_or_else(truncated)?;
        let plan = HeaderPlan::read(toc, size)?;
        let magic = cursor.be32().ok_or_else(truncated)?;
        match cursor.take(1) {
            Some(&[VERSION]) if magic == MAGIC => {}
            Some(&[version]) if magic == MAGIC => return Err(IndexError::Version(version)),
            _ => return Err(IndexError::Magic(magic)),
        }
        let toc = plan.toc;
        let postings = FIXED_BYTES.saturating_add(toc.series);
        let behind = plan.behind_series();
        if postings.checked_add(behind.end - behind.start) != Some(bytes.len() as u64) {
            return Err(truncated());
        }
        let sections = SectionOffsets {
            symbols: FIXED_BYTES + toc.symbols,
            postings,
            table: postings + (toc.postings_table - toc.postings),
            has_series: false,
        };
        Self::assemble(bytes, toc, &sections)
    }

    /// Returns, for each of the ascending series `ids`, the byte range of its entry in the index.
    pub fn entry_ranges(&self, ids: &[u32]) -> Result<Vec<EntryRange>, IndexError> {
        let section = self.series_section();
        let Some(mut rest) = self.all()? else {
            return Ok(Vec::new());
        };
        let offset = |id: u32| u64::from(id) * SERIES_ALIGNMENT;
        let mut ranges = Vec::with_capacity(ids.len());
        for (number, &id) in ids.iter().enumerate() {
            let wrong = |reason| IndexError::malformed("postings list", offset(id), reason);
            rest = rest.from(id);
            let mut following = rest.iter();
            if following.next() != Some(id) || offset(id) < section.start {
                return Err(wrong("it names a series that does not exist"));
            }
            let next = following.next();
            let end = next.map_or(section.end, offset);
            if end <= offset(id) || end > section.end {
                return Err(wrong("series lie outside of their section"));
            }
            let behind = next.filter(|next| ids.get(number + 1) != Some(next));
            let behind = behind.map(|next| {
                let next_end = following.next().map_or(section.end, offset);
                (next, next_end.min(end + HINT_BYTES).max(end))
            });
            let range = offset(id)..end;
            ranges.push(EntryRange { id, range, behind });
        }
        Ok(ranges)
    }
}

/// The location of a series entry in an index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryRange {
    /// The series ID.
    pub id: u32,
    /// The byte range from the start of this entry to the start of the next.
    pub range: Range<u64>,
    /// The next series' ID, and the offset to read up to in order to find its first chunk. `None` if there is no next
    /// series or it is requested too.
    pub behind: Option<(u32, u64)>,
}
