//! Writes an index sequentially, series by series in label order.
//!
//! The writer holds the symbols and one integer per label of each series. At the end it builds the postings from these,
//! in bounded parts. Series are added either with label strings or, more cheaply, with symbol numbers, which avoids
//! hashing and comparing strings.

use super::{ChunkRef, HEADER_BYTES, MAGIC, POSTINGS_ALIGNMENT, SERIES_ALIGNMENT, Toc, VERSION, series};
use crate::{
    chunk::put_uvarint,
    sink::{Durability, Sink},
};
use hashbrown::{HashMap, HashTable};
use model::{
    env::Fs,
    label::{Labels, LabelsBuilder},
};
use std::{
    hash::{BuildHasher as _, RandomState},
    io,
    path::Path,
};

/// An error writing an index.
#[derive(Debug, thiserror::Error)]
pub enum IndexWriteError {
    /// The file could not be written.
    #[error("write index: {0}")]
    Io(#[from] io::Error),
    /// Symbols were not given in strictly ascending order.
    #[error("symbol {0:?} is out of order")]
    SymbolOrder(String),
    /// A label of a series was not among the symbols.
    #[error("label text {0:?} is not among the symbols")]
    UnknownSymbol(String),
    /// A series does not come after the one before it.
    #[error("series {0} is out of order")]
    SeriesOrder(Labels),
    /// Chunks of a series overlap or are not in order of time.
    #[error("chunks of series {0} overlap or are out of order")]
    ChunkOrder(Labels),
    /// The index exceeds a limit of the format.
    #[error("{0}; write several smaller blocks instead")]
    TooLarge(&'static str),
}

/// Statistics of a written index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IndexStats {
    /// Number of series.
    pub series: u64,
    /// Size of the file in bytes.
    pub size: u64,
    /// Size of the largest series entry in bytes, including its length, checksum and padding.
    pub series_max_size: u64,
}

/// Terminates each series in the flat list of pair numbers.
const SERIES_END: u32 = u32::MAX;

/// Maximum number of series IDs in the postings lists that are built in memory at once (16 MiB). Each such batch costs
/// one pass over the labels of all series.
const LIST_IDS_MAX: usize = 4 << 20;

/// Writes an index file.
pub struct IndexWriter {
    out: Sink,
    symbols: SymbolNumbers,
    toc: Toc,
    pair_numbers: PairNumbers,
    /// The pair numbers of all series, concatenated, each series terminated by [`SERIES_END`].
    series_pairs: Vec<u32>,
    /// Id of every series.
    series_ids: Vec<u32>,
    series_max_size: u64,
    /// The label pairs of the previous series, most of which the next one shares.
    previous: Vec<Pair>,
    /// The current series' labels as symbol numbers; `pairs` adds their pair numbers.
    symbol_pairs: Vec<(u32, u32)>,
    pairs: Vec<Pair>,
    scratch: Vec<u8>,
}

/// A label's name and value symbols, and its pair number.
#[derive(Debug, Clone, Copy)]
struct Pair {
    name: u32,
    value: u32,
    number: u32,
}

impl IndexWriter {
    /// Creates the file and writes `symbols`, which must be sorted and include every label name and value to be added.
    pub fn create<S: AsRef<str>>(
        fs: &dyn Fs,
        path: &Path,
        symbols: impl IntoIterator<Item = S>,
    ) -> Result<Self, IndexWriteError> {
        Self::over(Sink::create(fs, path)?, symbols)
    }

    /// Like [`Self::create`], for an open file.
    pub(crate) fn over<S: AsRef<str>>(
        mut out: Sink,
        symbols: impl IntoIterator<Item = S>,
    ) -> Result<Self, IndexWriteError> {
        out.write(&MAGIC.to_be_bytes())?;
        out.write(&[VERSION])?;
        let (symbols, section) = SymbolNumbers::gather(symbols)?;
        let pair_numbers = PairNumbers::new(symbols.len());
        out.write_section(&section)?;
        out.align(SERIES_ALIGNMENT)?;
        let series = out.position();
        let toc = Toc {
            symbols: HEADER_BYTES,
            series,
            label_indices: 0,
            label_table: 0,
            postings: 0,
            postings_table: 0,
        };
        Ok(Self {
            out,
            symbols,
            toc,
            pair_numbers,
            series_pairs: Vec::new(),
            series_ids: Vec::new(),
            series_max_size: 0,
            previous: Vec::new(),
            symbol_pairs: Vec::new(),
            pairs: Vec::new(),
            scratch: Vec::new(),
        })
    }

    /// Reserves memory for `series` series with `labels` labels in total, to avoid over-allocation while growing.
    pub fn expect(&mut self, series: usize, labels: usize) {
        self.series_ids.reserve_exact(series);
        self.series_pairs.reserve_exact(series + labels);
    }

    /// Resolves symbol numbers to labels, for error messages.
    pub(crate) fn labels(&self, pairs: &[(u32, u32)]) -> Labels {
        let mut builder = LabelsBuilder::default();
        for &(name, value) in pairs
            .iter()
            .filter(|(name, value)| (*name).max(*value) < self.symbols.len())
        {
            builder.push(self.symbols.get(name), self.symbols.get(value));
        }
        builder.build_sorted()
    }

    /// Adds a series. Series come sorted by labels, their chunks sorted by time and not overlapping.
    pub fn add_series(&mut self, labels: &Labels, chunks: &[ChunkRef]) -> Result<(), IndexWriteError> {
        let mut pairs = std::mem::take(&mut self.symbol_pairs);
        pairs.clear();
        for (name, value) in labels.iter() {
            pairs.push((self.symbols.number(name)?, self.symbols.number(value)?));
        }
        let added = self.add_numbered_series(&pairs, chunks);
        self.symbol_pairs = pairs;
        added
    }

    /// Like [`Self::add_series`], with label names and values given as zero-based symbol numbers.
    pub fn add_numbered_series(&mut self, pairs: &[(u32, u32)], chunks: &[ChunkRef]) -> Result<(), IndexWriteError> {
        if let Some(&(name, value)) = pairs
            .iter()
            .find(|(name, value)| (*name).max(*value) >= self.symbols.len())
        {
            return Err(IndexWriteError::UnknownSymbol(format!("number {}", name.max(value))));
        }
        // Symbols are sorted, so comparing numbers compares the strings.
        let before = self.previous.iter().map(|pair| (pair.name, pair.value));
        if !self.series_ids.is_empty() && before.cmp(pairs.iter().copied()).is_ge() {
            return Err(IndexWriteError::SeriesOrder(self.labels(pairs)));
        }
        let ordered = chunks.windows(2).all(|pair| pair[0].max_time < pair[1].min_time);
        if !ordered || chunks.iter().any(|chunk| chunk.min_time > chunk.max_time) {
            return Err(IndexWriteError::ChunkOrder(self.labels(pairs)));
        }
        self.write_series(pairs, chunks)
    }

    /// Writes an entry, whatever the order of its labels and chunks.
    pub(crate) fn write_series(&mut self, pairs: &[(u32, u32)], chunks: &[ChunkRef]) -> Result<(), IndexWriteError> {
        self.number_pairs(pairs)?;
        self.out.align(SERIES_ALIGNMENT)?;
        let position = self.out.position();
        let id = u32::try_from(position / SERIES_ALIGNMENT)
            .map_err(|_| IndexWriteError::TooLarge("the series section of the index exceeds 64 GiB"))?;
        series::write(&mut self.scratch, pairs, chunks);
        self.out.write_counted(&self.scratch)?;
        self.series_max_size = self
            .series_max_size
            .max((self.out.position() - position).next_multiple_of(SERIES_ALIGNMENT));
        self.series_ids.push(id);
        self.series_pairs.extend(self.pairs.iter().map(|pair| pair.number));
        self.series_pairs.push(SERIES_END);
        std::mem::swap(&mut self.previous, &mut self.pairs);
        Ok(())
    }

    /// Looks up or assigns the pair number of each label, and stores the result in `self.pairs`.
    fn number_pairs(&mut self, pairs: &[(u32, u32)]) -> Result<(), IndexWriteError> {
        self.pairs.clear();
        for (index, &(name, value)) in pairs.iter().enumerate() {
            let same = |pair: &&Pair| (pair.name, pair.value) == (name, value);
            let number = match self.previous.get(index).filter(same) {
                Some(pair) => pair.number,
                None => self.pair_numbers.number(name, value)?,
            };
            self.pairs.push(Pair { name, value, number });
        }
        Ok(())
    }

    /// Writes postings and tables, and makes the file durable.
    pub fn finish(self) -> Result<IndexStats, IndexWriteError> {
        self.complete(Durability::Now)
    }

    /// Writes postings and tables.
    pub(crate) fn complete(mut self, durability: Durability) -> Result<IndexStats, IndexWriteError> {
        let series = self.series_ids.len() as u64;
        self.out.align(POSTINGS_ALIGNMENT)?;
        // Old readers expect a label indices section; give them an empty one before the postings.
        self.toc.label_indices = self.out.position();
        self.toc.postings = self.out.position();
        let table = self.write_postings()?;
        self.toc.postings_table = self.out.position();
        self.toc.label_table = self.toc.postings_table;
        self.out.write_section(&table)?;
        self.out.write(&self.toc.write())?;
        let size = self.out.finish(durability)?;
        Ok(IndexStats {
            series,
            size,
            series_max_size: self.series_max_size,
        })
    }

    /// Writes all postings lists and returns the content of the offset table.
    fn write_postings(&mut self) -> Result<Vec<u8>, IndexWriteError> {
        let order = std::mem::take(&mut self.pair_numbers).into_order();
        let entries = u32::try_from(order.len() + 1)
            .map_err(|_| IndexWriteError::TooLarge("the index has 2^32 different labels"))?;
        let mut table = entries.to_be_bytes().to_vec();
        let all = std::mem::take(&mut self.series_ids);
        let offset = self.write_list(&all)?;
        put_entry(&mut table, "", "", offset);
        let pairs = std::mem::take(&mut self.series_pairs);
        let ranks = Ranks::new(&order, &pairs);
        let mut begin = 0;
        while begin < order.len() {
            let end = ranks.part_from(begin);
            let lists = ranks.lay_out(begin..end, &pairs, &all);
            for (rank, ((name, value), _)) in (begin..end).zip(&order[begin..end]) {
                let offset = self.write_list(lists.get(rank))?;
                put_entry(&mut table, self.symbols.get(*name), self.symbols.get(*value), offset);
            }
            begin = end;
        }
        Ok(table)
    }

    fn write_list(&mut self, ids: &[u32]) -> Result<u64, IndexWriteError> {
        self.out.align(POSTINGS_ALIGNMENT)?;
        let offset = self.out.position();
        self.scratch.clear();
        self.scratch.extend_from_slice(&(ids.len() as u32).to_be_bytes());
        self.scratch.extend(ids.iter().flat_map(|id| id.to_be_bytes()));
        self.out.write_section(&self.scratch)?;
        Ok(offset)
    }
}

fn put_entry(table: &mut Vec<u8>, name: &str, value: &str, offset: u64) {
    put_uvarint(table, 2);
    put_uvarint(table, name.len() as u64);
    table.extend(name.as_bytes());
    put_uvarint(table, value.len() as u64);
    table.extend(value.as_bytes());
    put_uvarint(table, offset);
}

/// Numbers the distinct label pairs in order of first appearance.
#[derive(Default)]
struct PairNumbers {
    /// Indexed by value symbol: the first name seen with that value, and the pair's number. Few values occur under
    /// several names, and adjacent series have nearby value symbols, so this is cache-friendly.
    first: Vec<(u32, u32)>,
    others: HashMap<(u32, u32), u32>,
    next: u32,
}

/// Placeholder for the label name in `PairNumbers::first` while a symbol has not yet appeared as a label value.
const NO_NAME: u32 = u32::MAX;

impl PairNumbers {
    fn new(symbols: u32) -> Self {
        Self {
            first: vec![(NO_NAME, 0); symbols as usize],
            ..Self::default()
        }
    }

    fn number(&mut self, name: u32, value: u32) -> Result<u32, IndexWriteError> {
        if self.next == SERIES_END {
            return Err(IndexWriteError::TooLarge("the index has 2^32 different labels"));
        }
        let first = &mut self.first[value as usize];
        let number = match first.0 {
            known if known == name => return Ok(first.1),
            NO_NAME => {
                *first = (name, self.next);
                self.next
            }
            _ => *self.others.entry((name, value)).or_insert(self.next),
        };
        self.next += u32::from(number == self.next);
        Ok(number)
    }

    /// All pairs with their numbers, sorted by name and value.
    fn into_order(self) -> Vec<((u32, u32), u32)> {
        let first = (0u32..).zip(self.first).filter(|(_, (name, _))| *name != NO_NAME);
        let first = first.map(|(value, (name, number))| ((name, value), number));
        let mut order = Vec::with_capacity(self.next as usize);
        order.extend(first.chain(self.others));
        order.sort_unstable();
        order
    }
}

/// Maps each label pair to its rank: the position of its postings list in the index.
struct Ranks {
    /// The rank of each pair, indexed by pair number.
    ranks: Vec<u32>,
    /// The length of each postings list, indexed by rank.
    counts: Vec<u32>,
}

impl Ranks {
    fn new(order: &[((u32, u32), u32)], series_pairs: &[u32]) -> Self {
        let mut ranks = vec![0u32; order.len()];
        for (rank, (_, number)) in (0u32..).zip(order) {
            ranks[*number as usize] = rank;
        }
        let mut counts = vec![0u32; order.len()];
        for &pair in series_pairs.iter().filter(|&&pair| pair != SERIES_END) {
            counts[ranks[pair as usize] as usize] += 1;
        }
        Self { ranks, counts }
    }

    /// Returns the end of the longest sequence of postings lists that starts at `begin` and has at most `LIST_IDS_MAX`
    /// IDs. The sequence always has at least one list.
    fn part_from(&self, begin: usize) -> usize {
        let (mut end, mut ids) = (begin, 0);
        while end < self.counts.len() && (end == begin || ids + self.counts[end] as usize <= LIST_IDS_MAX) {
            ids += self.counts[end] as usize;
            end += 1;
        }
        end
    }

    /// Builds the postings lists of the label pairs whose positions in sorted order lie in `part`.
    fn lay_out(&self, part: std::ops::Range<usize>, series_pairs: &[u32], series_ids: &[u32]) -> Lists {
        let mut start = 0;
        let mut next = self.counts[part.clone()].to_vec();
        for count in &mut next {
            start += std::mem::replace(count, start);
        }
        let mut ids = vec![0; start as usize];
        let mut series = 0;
        for &pair in series_pairs {
            if pair == SERIES_END {
                series += 1;
                continue;
            }
            let rank = (self.ranks[pair as usize] as usize).wrapping_sub(part.start);
            if let Some(next) = next.get_mut(rank) {
                ids[*next as usize] = series_ids[series];
                *next += 1;
            }
        }
        // Each write position has advanced to the end of its list.
        Lists {
            first: part.start,
            ids,
            ends: next,
        }
    }
}

/// Consecutive postings lists in one buffer.
struct Lists {
    /// Position of the buffer's first list among all postings lists of the index.
    first: usize,
    ids: Vec<u32>,
    /// End offset of each list in `ids`.
    ends: Vec<u32>,
}

impl Lists {
    fn get(&self, rank: usize) -> &[u32] {
        let index = rank - self.first;
        let start = index.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.ids[start as usize..self.ends[index] as usize]
    }
}

/// The symbols and their numbers.
struct SymbolNumbers {
    text: String,
    /// End of each symbol in `text`.
    ends: Vec<usize>,
    /// Symbol numbers by string hash, built on the first lookup. The hasher is keyed because clients control the label
    /// strings.
    table: HashTable<u32>,
    hasher: RandomState,
}

impl SymbolNumbers {
    /// Collects the symbols, and also returns the encoded symbol table section.
    fn gather<S: AsRef<str>>(symbols: impl IntoIterator<Item = S>) -> Result<(Self, Vec<u8>), IndexWriteError> {
        let mut gathered = Self {
            text: String::new(),
            ends: Vec::new(),
            table: HashTable::new(),
            hasher: RandomState::new(),
        };
        let mut section = vec![0; 4];
        for symbol in symbols {
            let symbol = symbol.as_ref();
            let number = gathered.ends.len() as u32;
            if number > 0 && gathered.get(number - 1) >= symbol {
                return Err(IndexWriteError::SymbolOrder(symbol.to_owned()));
            }
            put_uvarint(&mut section, symbol.len() as u64);
            section.extend(symbol.as_bytes());
            if section.len() > u32::MAX as usize {
                return Err(IndexWriteError::TooLarge("the symbol table exceeds 4 GiB"));
            }
            gathered.text.push_str(symbol);
            gathered.ends.push(gathered.text.len());
        }
        section[..4].copy_from_slice(&(gathered.ends.len() as u32).to_be_bytes());
        Ok((gathered, section))
    }

    fn fill_table(&mut self) {
        let Self {
            text,
            ends,
            table,
            hasher,
        } = self;
        let hash = |number: u32| hasher.hash_one(symbol(text, ends, number));
        table.reserve(ends.len(), |&number| hash(number));
        for number in 0..ends.len() as u32 {
            table.insert_unique(hash(number), number, |&number| hash(number));
        }
    }

    fn get(&self, number: u32) -> &str {
        symbol(&self.text, &self.ends, number)
    }

    /// Returns the number of symbols.
    fn len(&self) -> u32 {
        self.ends.len() as u32
    }

    fn number(&mut self, symbol: &str) -> Result<u32, IndexWriteError> {
        if self.table.is_empty() {
            self.fill_table();
        }
        let found = self
            .table
            .find(self.hasher.hash_one(symbol), |&number| self.get(number) == symbol);
        found
            .copied()
            .ok_or_else(|| IndexWriteError::UnknownSymbol(symbol.to_owned()))
    }
}

fn symbol<'a>(text: &'a str, ends: &[usize], number: u32) -> &'a str {
    let number = number as usize;
    let start = if number == 0 { 0 } else { ends[number - 1] };
    &text[start..ends[number]]
}
