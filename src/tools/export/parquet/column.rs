//! Buffers the values of a nullable column, and encodes them as a version 1 data page.

use parquet::{basic::Encoding, data_type::ByteArray, file::statistics::Statistics};
use proto::protobuf::{put_varint, zigzag};
use std::collections::BTreeMap;

/// The longest text in the statistics, which stay in memory until the file ends.
const STATISTIC_BYTES_MAX: usize = 128;

/// The estimated memory of a dictionary entry besides its text.
const ENTRY_BYTES: usize = 64;

const BLOCK_VALUES: usize = 128;
const MINIBLOCKS: usize = 4;

/// The uncompressed pages of a column.
pub(super) struct Encoded {
    /// The number of entries, and the page.
    pub(super) dictionary: Option<(u32, Vec<u8>)>,
    pub(super) encoding: Encoding,
    pub(super) data: Vec<u8>,
    pub(super) statistics: Option<Statistics>,
}

/// Integers with their repeat counts.
#[derive(Default)]
struct Runs(Vec<(u32, u32)>);

impl Runs {
    fn push(&mut self, value: u32, count: u32) {
        match self.0.last_mut() {
            Some(last) if last.0 == value => last.1 += count,
            _ => self.0.push((value, count)),
        }
    }

    /// Appends the `RLE` encoding for values of `bits` bits.
    fn encode(&self, bits: u32, out: &mut Vec<u8>) {
        for (value, count) in &self.0 {
            put_varint(out, u64::from(*count) << 1);
            out.extend_from_slice(&value.to_le_bytes()[..bits.div_ceil(8) as usize]);
        }
    }
}

/// Definition levels: which rows have a value.
#[derive(Default)]
struct Levels {
    runs: Runs,
    nulls: u64,
}

impl Levels {
    fn push(&mut self, has_value: bool, rows: u32) {
        self.runs.push(has_value.into(), rows);
        self.nulls += if has_value { 0 } else { u64::from(rows) };
    }

    /// Returns a page to which values can be appended. It is complete if all rows are null.
    fn begin_page(&self) -> Encoded {
        let mut levels = Vec::new();
        self.runs.encode(1, &mut levels);
        Encoded {
            dictionary: None,
            encoding: Encoding::PLAIN,
            data: [&(levels.len() as u32).to_le_bytes()[..], &levels].concat(),
            statistics: None,
        }
    }
}

/// A column in the `PLAIN` encoding. It has no statistics, since readers disagree on how those treat NaN.
#[derive(Default)]
pub(super) struct Floats {
    levels: Levels,
    bytes: Vec<u8>,
}

impl Floats {
    pub(super) fn push(&mut self, value: Option<f64>) {
        self.levels.push(value.is_some(), 1);
        if let Some(value) = value {
            self.bytes.extend_from_slice(&value.to_le_bytes());
        }
    }

    pub(super) fn encode(self) -> Encoded {
        let mut page = self.levels.begin_page();
        page.data.extend(self.bytes);
        page
    }
}

/// A column in the `DELTA_BINARY_PACKED` encoding. Its bit widths are whole bytes, which suits the compressor.
#[derive(Default)]
pub(super) struct Times {
    levels: Levels,
    values: Vec<i64>,
}

impl Times {
    pub(super) fn push(&mut self, value: Option<i64>) {
        self.levels.push(value.is_some(), 1);
        self.values.extend(value);
    }

    pub(super) fn encode(self) -> Encoded {
        let mut page = self.levels.begin_page();
        let Some((&first, rest)) = self.values.split_first() else {
            return page;
        };
        let (min, max) = (self.values.iter().min().copied(), self.values.iter().max().copied());
        page.statistics = Some(Statistics::int64(min, max, None, Some(self.levels.nulls), false));
        page.encoding = Encoding::DELTA_BINARY_PACKED;
        for number in [BLOCK_VALUES, MINIBLOCKS, self.values.len()] {
            put_varint(&mut page.data, number as u64);
        }
        put_varint(&mut page.data, zigzag(first));
        for (block, previous) in rest.chunks(BLOCK_VALUES).zip(self.values.chunks(BLOCK_VALUES)) {
            let deltas = block
                .iter()
                .zip(previous)
                .map(|(value, previous)| value.wrapping_sub(*previous));
            put_block(&mut page.data, &Vec::from_iter(deltas));
        }
        page
    }
}

/// Appends the smallest delta, the bit width of each miniblock, and the miniblocks that have values.
fn put_block(out: &mut Vec<u8>, deltas: &[i64]) {
    let min = deltas.iter().copied().min().unwrap_or(0);
    put_varint(out, zigzag(min));
    let (widths, size) = (out.len(), BLOCK_VALUES / MINIBLOCKS);
    out.extend([0; MINIBLOCKS]);
    for (index, miniblock) in deltas.chunks(size).enumerate() {
        let offsets = miniblock.iter().map(|delta| delta.wrapping_sub(min) as u64);
        let bytes = 8 - offsets.clone().max().unwrap_or(0).leading_zeros() as usize / 8;
        out[widths + index] = 8 * bytes as u8;
        let padded = out.len() + size * bytes;
        offsets.for_each(|offset| out.extend_from_slice(&offset.to_le_bytes()[..bytes]));
        out.resize(padded, 0);
    }
}

/// A column in the `RLE_DICTIONARY` encoding.
#[derive(Default)]
pub(super) struct Texts {
    levels: Levels,
    indexes: Runs,
    index_of: BTreeMap<String, u32>,
    dictionary: Vec<u8>,
}

impl Texts {
    /// Adds `rows` rows with the same value. Returns an estimate of the memory that this took.
    pub(super) fn push(&mut self, value: Option<&str>, rows: u32) -> usize {
        self.levels.push(value.is_some(), rows);
        let Some(text) = value else { return 0 };
        if let Some(index) = self.index_of.get(text) {
            self.indexes.push(*index, rows);
            return size_of::<(u32, u32)>();
        }
        let index = self.index_of.len() as u32;
        self.indexes.push(index, rows);
        self.index_of.insert(text.to_owned(), index);
        self.dictionary.extend_from_slice(&(text.len() as u32).to_le_bytes());
        self.dictionary.extend_from_slice(text.as_bytes());
        2 * text.len() + ENTRY_BYTES
    }

    pub(super) fn encode(self) -> Encoded {
        let mut page = self.levels.begin_page();
        let (Some((min, _)), Some((max, _))) = (self.index_of.first_key_value(), self.index_of.last_key_value()) else {
            return page;
        };
        if min.len().max(max.len()) <= STATISTIC_BYTES_MAX {
            let [min, max] = [min, max].map(|text| Some(ByteArray::from(text.as_str())));
            page.statistics = Some(Statistics::byte_array(min, max, None, Some(self.levels.nulls), false));
        }
        let entries = self.index_of.len() as u32;
        let bits = entries.ilog2() + 1;
        page.data.push(bits as u8);
        self.indexes.encode(bits, &mut page.data);
        page.encoding = Encoding::RLE_DICTIONARY;
        page.dictionary = Some((entries, self.dictionary));
        page
    }
}
