//! The `series` file of a shard: the labels of each series, and the records that hold its chunks.

use super::{
    Directory, Shard, invalid,
    pages::{CONTENT_BYTES_MAX, compress, decompress},
};
use crate::{
    cursor::{Cursor, put_uvarint, put_varint},
    index::{ChunkRef, IndexWriteError, IndexWriter},
    sink::{Durability, Sink},
};
use bytes::Bytes;
use hashbrown::HashMap;
use model::{
    env::File,
    label::{Labels, LabelsBuilder},
    time::TimeRange,
};
use std::{collections::BTreeMap, io, ops::Range};
use zstd::bulk::Compressor;

const MAGIC: &[u8; 4] = b"NXS1";

/// The sections of the file: symbols, labels, pages and chunks.
const SECTIONS: usize = 4;

/// For each section, the approximate memory per uncompressed byte that parsing and indexing it take.
const EXPANSION: [usize; SECTIONS] = [6, 28, 6, 16];

fn put_counted(out: &mut Vec<u8>, bytes: &[u8]) {
    put_uvarint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// What the `series` file records about one time slice.
#[derive(Default)]
pub(super) struct SliceEntry {
    /// The time range of each timestamp record.
    pub(super) ranges: Vec<TimeRange>,
    /// For each value record, the index in `ranges` of its timestamp record.
    pub(super) times: Vec<u32>,
}

/// Collects the content of a `series` file.
#[derive(Default)]
pub(super) struct TableBuilder {
    /// Symbols, numbered in order of appearance.
    symbols: HashMap<Box<str>, u32>,
    text_len: usize,
    /// The distinct lists of label names, numbered in order of appearance.
    schemas: HashMap<Vec<u32>, u32>,
    series_schemas: Vec<u8>,
    /// For each label name, the value of each series that has it.
    values: BTreeMap<u32, Vec<u32>>,
    /// For each series, the slice of each chunk.
    slices: Vec<u8>,
}

impl TableBuilder {
    fn symbol(&mut self, text: &str) -> u32 {
        let next = self.symbols.len() as u32;
        self.symbols.get(text).copied().unwrap_or_else(|| {
            self.text_len += text.len();
            self.symbols.insert(text.into(), next);
            next
        })
    }

    pub(super) fn add(&mut self, labels: &Labels, slices: &[u8]) {
        let mut names = Vec::new();
        for (name, value) in labels.iter() {
            let (name, value) = (self.symbol(name), self.symbol(value));
            names.push(name);
            self.values.entry(name).or_default().push(value);
        }
        let next = self.schemas.len() as u32;
        put_uvarint(
            &mut self.series_schemas,
            (*self.schemas.entry(names).or_insert(next)).into(),
        );
        put_counted(&mut self.slices, slices);
    }

    /// Whether the table has so much text or so many chunks that its shard should end.
    pub(super) fn is_full(&self) -> bool {
        self.text_len >= 4 << 20 || self.slices.len() >= 1 << 20
    }

    /// Returns the file and its checksum.
    pub(super) fn finish(
        self,
        directory: Vec<u8>,
        slices: &[SliceEntry],
        compressor: &mut Compressor<'_>,
    ) -> io::Result<(Vec<u8>, u32)> {
        let (mut symbols, mut labels, mut chunks) = (Vec::new(), Vec::new(), Vec::new());
        let mut ranks = vec![0u32; self.symbols.len()];
        for (rank, (text, number)) in (0..).zip(BTreeMap::from_iter(self.symbols)) {
            put_counted(&mut symbols, text.as_bytes());
            ranks[number as usize] = rank;
        }
        let rank = |number: u32| ranks[number as usize];
        let columns = BTreeMap::from_iter(self.values.into_iter().map(|(name, values)| (rank(name), values)));
        put_uvarint(&mut labels, columns.len() as u64);
        for (name, values) in columns {
            put_uvarint(&mut labels, name.into());
            put_deltas(&mut labels, values.into_iter().map(rank));
        }
        put_uvarint(&mut labels, self.schemas.len() as u64);
        for names in BTreeMap::from_iter(self.schemas.into_iter().map(|(names, number)| (number, names))).into_values()
        {
            put_deltas(&mut labels, names.into_iter().map(rank));
        }
        labels.extend(self.series_schemas);

        put_uvarint(&mut chunks, slices.len() as u64);
        let mut previous = 0;
        for slice in slices {
            put_uvarint(&mut chunks, slice.ranges.len() as u64);
            for range in &slice.ranges {
                put_varint(&mut chunks, range.min.wrapping_sub(previous));
                put_uvarint(&mut chunks, range.max.abs_diff(range.min));
                previous = range.min;
            }
            put_uvarint(&mut chunks, slice.times.len() as u64);
            put_deltas(&mut chunks, slice.times.iter().copied());
        }
        chunks.extend(self.slices);

        let mut file = MAGIC.to_vec();
        for section in [symbols, labels, directory, chunks] {
            put_uvarint(&mut file, section.len() as u64);
            put_counted(&mut file, &compress(compressor, section)?);
        }
        let checksum = crc32c::crc32c(&file);
        file.extend(checksum.to_be_bytes());
        Ok((file, checksum))
    }
}

fn put_deltas(out: &mut Vec<u8>, numbers: impl Iterator<Item = u32>) {
    let (mut bytes, mut previous) = (Vec::new(), 0);
    for number in numbers.map(i64::from) {
        put_varint(&mut bytes, number - std::mem::replace(&mut previous, number));
    }
    put_counted(out, &bytes);
}

/// Reads what [`put_deltas`] wrote.
#[derive(Clone, Copy)]
struct Deltas<'a>(Cursor<'a>, u32);

impl<'a> Deltas<'a> {
    fn read(cursor: &mut Cursor<'a>) -> Option<Self> {
        Some(Self(Cursor::new(cursor.counted()?), 0))
    }

    /// The next number, if there is one and it is less than `end`.
    fn below(&mut self, end: usize) -> Option<u32> {
        self.1 = u32::try_from(self.0.varint()?.checked_add(self.1.into())?).ok()?;
        ((self.1 as usize) < end).then_some(self.1)
    }
}

/// A decoded `series` file.
pub(crate) struct Table {
    symbols: Vec<Box<str>>,
    /// The name and value symbols of all series.
    labels: Lists,
    /// For each chunk of all series, its index in `times` and its value record.
    chunks: Lists,
    /// The number and time range of each timestamp record.
    times: Vec<(u32, TimeRange)>,
    pub(super) slices: usize,
    pub(super) directory: Directory,
    /// The bytes from which `directory` was parsed.
    pub(crate) directory_bytes: Vec<u8>,
}

/// A list of pairs for each series.
#[derive(Default)]
struct Lists {
    pairs: Vec<(u32, u32)>,
    ends: Vec<u32>,
}

impl Lists {
    fn end_series(&mut self) {
        self.ends.push(self.pairs.len() as u32);
    }

    fn get(&self, series: usize) -> &[(u32, u32)] {
        let start = series.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.pairs[start as usize..self.ends[series] as usize]
    }
}

/// Verifies the file, and returns the stored bytes and the uncompressed length of each section.
fn sections(file: &Bytes, shard: &Shard) -> io::Result<[(Bytes, usize); SECTIONS]> {
    if !shard.is_intact(file) {
        return Err(invalid("the file fails its checksum"));
    }
    let content = &file[..file.len() - 4];
    let mut cursor = Cursor::new(
        content
            .strip_prefix(MAGIC)
            .ok_or_else(|| invalid("unknown format or version"))?,
    );
    let mut next = || {
        let (len, stored) = cursor
            .count(CONTENT_BYTES_MAX)
            .zip(cursor.counted())
            .ok_or_else(malformed)?;
        io::Result::Ok((file.slice_ref(stored), len))
    };
    Ok([next()?, next()?, next()?, next()?])
}

fn malformed() -> io::Error {
    invalid("the file is malformed")
}

impl Table {
    /// Estimates the memory that [`Self::parse`] and [`Self::write_index`] need together, with the index in memory.
    pub(crate) fn memory_needed(file: &Bytes, shard: &Shard) -> io::Result<usize> {
        Ok(sections(file, shard)?
            .iter()
            .zip(EXPANSION)
            .map(|((_, len), factor)| len * factor)
            .sum())
    }

    pub(crate) fn parse(file: &Bytes, shard: &Shard) -> io::Result<Self> {
        let [symbols, labels, pages, chunks] = sections(file, shard)?.map(|(stored, len)| decompress(stored, len));
        let parse = || {
            let (symbols, pages) = (parse_symbols(&symbols?)?, pages?);
            let mut table = Self {
                labels: parse_labels(&labels?, symbols.len())?,
                symbols,
                chunks: Lists::default(),
                times: Vec::new(),
                slices: 0,
                directory: Directory::parse(&pages)?,
                directory_bytes: pages.to_vec(),
            };
            table.parse_chunks(&chunks?)?;
            ([table.labels.ends.len(), table.chunks.ends.len()] == [shard.series as usize; 2]).then_some(table)
        };
        parse().ok_or_else(malformed)
    }

    fn parse_chunks(&mut self, bytes: &[u8]) -> Option<()> {
        let (mut cursor, mut record, mut min) = (Cursor::new(bytes), 0u32, 0i64);
        // For each slice: its part of `times`, its unused value records, and their timestamp records.
        let mut slices: Vec<(Range<u32>, Range<u32>, Deltas<'_>)> = Vec::new();
        self.slices = cursor.count(256)?;
        for _ in 0..self.slices {
            let first = self.times.len() as u32;
            for _ in 0..cursor.uvarint()? {
                min = min.wrapping_add(cursor.varint()?);
                self.times.push((
                    record,
                    TimeRange::new(min, min.checked_add_unsigned(cursor.uvarint()?)?),
                ));
                record = record.checked_add(1)?;
            }
            let values = record..record.checked_add(cursor.count(bytes.len())? as u32)?;
            record = values.end;
            slices.push((first..self.times.len() as u32, values, Deltas::read(&mut cursor)?));
        }
        while !cursor.is_empty() {
            for slice in cursor.counted()? {
                let (times, values, indexes) = slices.get_mut(usize::from(*slice))?;
                self.chunks
                    .pairs
                    .push((times.start + indexes.below(times.len())?, values.next()?));
            }
            self.chunks.end_series();
        }
        slices.iter().all(|(_, unused, _)| unused.is_empty()).then_some(())
    }

    pub(super) fn labels(&self, series: usize) -> Labels {
        let mut builder = LabelsBuilder::default();
        for (name, value) in self.labels.get(series) {
            builder.push(&self.symbols[*name as usize], &self.symbols[*value as usize]);
        }
        builder.build_sorted()
    }

    pub(super) fn chunks(&self, series: usize) -> Vec<ChunkRef> {
        let chunk = |(times, values): &(u32, u32)| {
            let (times, range) = self.times[*times as usize];
            ChunkRef {
                min_time: range.min,
                max_time: range.max,
                reference: u64::from(times) << 32 | u64::from(*values),
            }
        };
        self.chunks.get(series).iter().map(chunk).collect()
    }

    /// The smallest value of the label `name`.
    pub(super) fn first_value(&self, name: &str) -> Option<&str> {
        let name = self.symbols.binary_search_by(|symbol| (**symbol).cmp(name)).ok()? as u32;
        let (_, value) = self.labels.pairs.iter().filter(|pair| pair.0 == name).min()?;
        Some(&self.symbols[*value as usize])
    }

    /// Appends the table to `file` as an ordinary index, which has the postings that queries need.
    pub(crate) fn write_index(&self, file: Box<dyn File>) -> Result<(), IndexWriteError> {
        let mut index = IndexWriter::over(Sink::over(file), &self.symbols)?;
        index.expect(self.labels.ends.len(), self.labels.pairs.len());
        for series in 0..self.labels.ends.len() {
            index.add_numbered_series(self.labels.get(series), &self.chunks(series))?;
        }
        index.complete(Durability::Later).map(drop)
    }
}

fn parse_symbols(bytes: &[u8]) -> Option<Vec<Box<str>>> {
    let (mut cursor, mut symbols) = (Cursor::new(bytes), Vec::<Box<str>>::new());
    while !cursor.is_empty() {
        let symbol = std::str::from_utf8(cursor.counted()?).ok()?;
        symbols.push(
            symbols
                .last()
                .is_none_or(|last| **last < *symbol)
                .then(|| symbol.into())?,
        );
    }
    Some(symbols)
}

fn parse_labels(bytes: &[u8], symbols: usize) -> Option<Lists> {
    let (mut cursor, mut columns, mut schemas) = (Cursor::new(bytes), HashMap::new(), Vec::new());
    for _ in 0..cursor.count(symbols)? {
        columns.insert(cursor.count(symbols)? as u32, Deltas::read(&mut cursor)?);
    }
    for _ in 0..cursor.uvarint()? {
        schemas.push(Deltas::read(&mut cursor)?);
    }
    let mut labels = Lists::default();
    while !cursor.is_empty() {
        let (mut names, mut previous) = (*schemas.get(cursor.count(schemas.len())?)?, None);
        while !names.0.is_empty() {
            let name = names
                .below(symbols)
                .filter(|name| previous.replace(*name) < Some(*name))?;
            labels.pairs.push((name, columns.get_mut(&name)?.below(symbols)?));
        }
        labels.end_series();
    }
    Some(labels)
}
