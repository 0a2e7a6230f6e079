//! Postings lists (the series IDs for each label value) and the offset table that locates them.

use super::{IndexError, SAMPLING, escapes::Escapes};
use crate::cursor::{Cursor, checked_section};
use std::ops::Range;

const TABLE: &str = "postings offset table";
const LIST: &str = "postings list";

/// A postings list in its file format: ascending big-endian 32-bit series IDs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Postings<'a>(&'a [[u8; 4]]);

impl<'a> Postings<'a> {
    /// Reads the list at `offset` and checks it.
    pub(super) fn open(bytes: &'a [u8], offset: u64) -> Result<Self, IndexError> {
        let (content, intact) = checked_section(bytes, offset).ok_or(IndexError::truncated(LIST, offset))?;
        if !intact {
            return Err(IndexError::Checksum { part: LIST, offset });
        }
        let mut cursor = Cursor::new(content);
        let count = cursor.be32().ok_or(IndexError::truncated(LIST, offset))?;
        let (ids, odd) = content[4..].as_chunks::<4>();
        if ids.len() != count as usize || !odd.is_empty() {
            return Err(IndexError::malformed(LIST, offset, "length and count differ"));
        }
        Ok(Self(ids))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = u32> + use<'a> {
        self.0.iter().map(|id| u32::from_be_bytes(*id))
    }

    /// Returns the suffix that starts at the first ID not less than `id`.
    pub(super) fn from(&self, id: u32) -> Self {
        // Galloping search, since the target is usually close.
        let mut step = 1;
        while self.0.get(step).is_some_and(|at| u32::from_be_bytes(*at) < id) {
            step *= 2;
        }
        let window = &self.0[step / 2..self.0.len().min(step + 1)];
        let skip = step / 2 + window.partition_point(|at| u32::from_be_bytes(*at) < id);
        Self(&self.0[skip..])
    }

    /// Retains the ascending `ids` that are in this list if `keep`, or those that are not otherwise.
    pub(super) fn retain(&self, ids: &mut Vec<u32>, keep: bool) {
        let mut rest = *self;
        ids.retain(|&id| {
            rest = rest.from(id);
            let found = rest.0.first().is_some_and(|first| u32::from_be_bytes(*first) == id);
            found == keep
        });
    }

    /// Returns whether this list contains any of the ascending `ids`.
    pub(super) fn intersects(&self, ids: &[u32]) -> bool {
        let (mut rest, mut ids) = (*self, ids);
        while let (Some(first), Some(&id)) = (rest.0.first(), ids.first()) {
            let first = u32::from_be_bytes(*first);
            if first == id {
                return true;
            }
            if first < id {
                rest = rest.from(id);
            } else {
                ids = &ids[ids.partition_point(|&id| id < first)..];
            }
        }
        false
    }
}

/// The location of one label name's entries in the offset table.
#[derive(Debug)]
struct Name {
    name: String,
    /// The range of `PostingsTable::samples` that holds this label name's sampled entry offsets.
    samples: Range<usize>,
    /// Number of values.
    values: usize,
    /// End offset of the name's entries in the table content.
    end: u32,
}

/// The postings offset table. Keeps the offset of every 32nd entry of each name in memory and scans the file for the
/// others.
#[derive(Debug)]
pub(super) struct PostingsTable {
    /// Byte range of the entries, excluding the length, count and checksum.
    content: Range<usize>,
    /// The label names, sorted.
    names: Vec<Name>,
    /// Offset into the content of the entries 0, 32, 64, … of each name.
    samples: Vec<u32>,
    /// Offset of the list of all series.
    all: Option<u64>,
    escapes: Escapes,
}

/// An entry of the table.
#[derive(Debug, Clone, Copy)]
struct Entry<'a> {
    name: &'a [u8],
    value: &'a [u8],
    list: u64,
}

fn read_entry<'a>(cursor: &mut Cursor<'a>) -> Option<Entry<'a>> {
    if cursor.uvarint()? != 2 {
        return None;
    }
    Some(Entry {
        name: cursor.counted()?,
        value: cursor.counted()?,
        list: cursor.uvarint()?,
    })
}

impl PostingsTable {
    /// Opens the table at `offset`, verifying its checksum and the order of all entries.
    pub(super) fn open(bytes: &[u8], offset: u64) -> Result<Self, IndexError> {
        let (section, intact) = checked_section(bytes, offset).ok_or(IndexError::truncated(TABLE, offset))?;
        if !intact {
            return Err(IndexError::Checksum { part: TABLE, offset });
        }
        let mut cursor = Cursor::new(section);
        let count = cursor.be32().ok_or(IndexError::truncated(TABLE, offset))?;
        let (start, total) = (offset as usize + 8, cursor.remaining());
        let mut table = Self {
            content: start..start + total,
            names: Vec::new(),
            samples: Vec::new(),
            all: None,
            escapes: Escapes::default(),
        };
        let mut previous: Option<Entry<'_>> = None;
        for _ in 0..count {
            let at = (total - cursor.remaining()) as u32;
            let entry = read_entry(&mut cursor).ok_or(IndexError::truncated(TABLE, offset))?;
            if previous.is_some_and(|previous| (previous.name, previous.value) >= (entry.name, entry.value)) {
                return Err(IndexError::malformed(TABLE, offset, "entries are not sorted"));
            }
            previous = Some(entry);
            table.note(entry, at, (total - cursor.remaining()) as u32);
        }
        Ok(table)
    }

    fn note(&mut self, entry: Entry<'_>, at: u32, end: u32) {
        let (name, value) = (self.escapes.add(entry.name), self.escapes.add(entry.value));
        if name.is_empty() && value.is_empty() {
            self.all = Some(entry.list);
            return;
        }
        if self.names.last().is_none_or(|last| last.name != name) {
            let samples = self.samples.len()..self.samples.len();
            self.names.push(Name {
                name: name.into_owned(),
                samples,
                values: 0,
                end,
            });
        }
        let Some(last) = self.names.last_mut() else {
            return;
        };
        if last.values.is_multiple_of(SAMPLING) {
            self.samples.push(at);
            last.samples.end = self.samples.len();
        }
        last.values += 1;
        last.end = end;
    }

    /// Returns the offset of the list of all series.
    pub(super) fn all(&self) -> Option<u64> {
        self.all
    }

    /// Every label name, ascending.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(|name| name.name.as_str())
    }

    fn name(&self, name: &str) -> Option<&Name> {
        let index = self
            .names
            .binary_search_by(|probe| probe.name.as_str().cmp(name))
            .ok()?;
        self.names.get(index)
    }

    /// How many values a name has.
    pub(super) fn value_count(&self, name: &str) -> usize {
        self.name(name).map_or(0, |name| name.values)
    }

    /// Returns the offset of the postings list for `name` and `value`.
    pub(super) fn find(&self, bytes: &[u8], name: &str, value: &str) -> Option<u64> {
        let (found, list) = self.values_from(bytes, name, value.as_bytes()).next()?;
        (found == value).then_some(list)
    }

    /// Iterates over the values of `name` that are not less than `from`, each with its postings offset.
    pub(super) fn values_from<'a>(
        &'a self,
        bytes: &'a [u8],
        name: &str,
        from: &'a [u8],
    ) -> impl Iterator<Item = (&'a str, u64)> + use<'a> {
        let content = bytes.get(self.content.clone()).unwrap_or_default();
        let mut cursor = Cursor::new(match self.name(name) {
            Some(name) => {
                let samples = &self.samples[name.samples.clone()];
                let below = samples.partition_point(|&sample| {
                    entry_at(content, sample).is_some_and(|e| self.escapes.bytes(e.value) <= from)
                });
                // `samples` is never empty, since a name's first value is always sampled.
                let start = samples.get(below.saturating_sub(1)).copied().unwrap_or(name.end);
                content.get(start as usize..name.end as usize).unwrap_or_default()
            }
            None => &[],
        });
        // `open` validated the table, so every entry can be read.
        std::iter::from_fn(move || read_entry(&mut cursor))
            .skip_while(move |entry| self.escapes.bytes(entry.value) < from)
            .filter_map(|entry| Some((self.escapes.text(entry.value)?, entry.list)))
    }
}

fn entry_at(content: &[u8], offset: u32) -> Option<Entry<'_>> {
    read_entry(&mut Cursor::at(content, u64::from(offset))?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn list(ids: &BTreeSet<u32>) -> Vec<[u8; 4]> {
        ids.iter().map(|id| id.to_be_bytes()).collect()
    }

    proptest! {
        #[test]
        fn postings_filtering_and_overlap_checks_agree_with_set_operations(
            a in proptest::collection::btree_set(0u32..300, 0..100),
            b in proptest::collection::btree_set(0u32..300, 0..100),
        ) {
            let bytes = list(&b);
            let postings = Postings(&bytes);
            let sorted: Vec<u32> = a.iter().copied().collect();
            let mut both = sorted.clone();
            postings.retain(&mut both, true);
            prop_assert_eq!(&both, &a.intersection(&b).copied().collect::<Vec<_>>());
            let mut left = sorted.clone();
            postings.retain(&mut left, false);
            prop_assert_eq!(left, a.difference(&b).copied().collect::<Vec<_>>());
            prop_assert_eq!(postings.intersects(&sorted), !both.is_empty());
        }
    }

    #[test]
    fn postings_with_bad_count_checksum_or_length_are_rejected() {
        let mut content = 2u32.to_be_bytes().to_vec();
        content.extend([0, 0, 0, 1]);
        let mut bytes = (content.len() as u32).to_be_bytes().to_vec();
        bytes.extend(&content);
        bytes.extend(crc32c::crc32c(&content).to_be_bytes());
        assert!(matches!(Postings::open(&bytes, 0), Err(IndexError::Malformed { .. })));
        bytes[5] ^= 1;
        assert!(matches!(Postings::open(&bytes, 0), Err(IndexError::Checksum { .. })));
        assert!(matches!(Postings::open(&bytes, 4), Err(IndexError::Truncated { .. })));
    }
}
