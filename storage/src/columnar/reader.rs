//! Reads a local columnar block. Read in order, it holds one shard's table and a few pages in memory.

use super::{COLUMNS_DIR, Records, SERIES_DIR, Shard, Table, invalid, join, records_of, shard_file};
use crate::index::ChunkRef;
use bytes::Bytes;
use model::{env::Fs, label::Labels, select::Chunk};
use std::{cell::RefCell, io, path::Path, rc::Rc};

/// A table that was loaded this often stays in memory, because the series are evidently not read in order.
const LOADS_MAX: u32 = 16;

/// Number of pages that are cached besides two for each time slice.
const SPARE_PAGES: usize = 8;

/// The numbers of a shard and of one of its pages.
type PageKey = (usize, usize);

/// A reader of the series of a block, which are numbered from 0 in label order.
pub(crate) struct Reader<'a> {
    fs: &'a dyn Fs,
    dir: &'a Path,
    shards: Vec<Shard>,
    /// The number of each shard's first series, followed by the total.
    starts: Vec<u32>,
    /// Each shard's table if it is in memory, and how often it was loaded.
    tables: RefCell<Vec<(Option<Rc<Table>>, u32)>>,
    /// Recently used pages, the latest last.
    pages: RefCell<Vec<(PageKey, Rc<Records>)>>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(fs: &'a dyn Fs, dir: &'a Path, shards: Vec<Shard>) -> Self {
        let mut starts = vec![0u32];
        for (number, shard) in shards.iter().enumerate() {
            starts.push(starts[number].saturating_add(shard.series));
        }
        Self {
            fs,
            dir,
            tables: RefCell::new(vec![(None, 0); shards.len()]),
            shards,
            starts,
            pages: RefCell::default(),
        }
    }

    pub(crate) fn shard_count(&self) -> usize {
        self.shards.len()
    }

    /// The series of a shard, whose table must be readable.
    pub(crate) fn series_of(&self, shard: usize) -> io::Result<std::ops::Range<u32>> {
        self.read_series(shard, Table::memory_needed)?;
        Ok(self.starts[shard]..self.starts[shard + 1])
    }

    pub(crate) fn series(&self, id: u32) -> io::Result<(Labels, Vec<ChunkRef>)> {
        let shard = self.shard_of(id);
        let (table, series) = (self.table(shard)?, (id - self.starts[shard]) as usize);
        Ok((table.labels(series), table.chunks(series)))
    }

    /// Reads a chunk of the series `id`, as it is stored.
    pub(crate) fn chunk(&self, id: u32, chunk: &ChunkRef) -> io::Result<Chunk> {
        let (shard, [times, values]) = (self.shard_of(id), records_of(chunk));
        join(
            chunk,
            self.page(shard, times)?.get(times),
            self.page(shard, values)?.get(values),
        )
    }

    /// The smallest value of the label `name`.
    pub(crate) fn first_value(&self, name: &str) -> io::Result<Option<String>> {
        let first = |shard| Ok(self.table(shard)?.first_value(name).map(str::to_owned));
        let values: io::Result<Vec<_>> = (0..self.shards.len()).map(first).collect();
        Ok(values?.into_iter().flatten().min())
    }

    fn shard_of(&self, id: u32) -> usize {
        self.starts.partition_point(|start| *start <= id) - 1
    }

    /// Maps a file for one call of `parse`, so that it does not stay resident.
    fn read<T>(&self, dir: &str, shard: usize, parse: impl FnOnce(Bytes) -> io::Result<T>) -> io::Result<T> {
        let name = shard_file(dir, shard);
        match self.fs.map(&self.dir.join(&name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(invalid(format!("{name} is missing"))),
            file => parse(Bytes::from_owner(file?)).map_err(|error| invalid(format!("{name}: {error}"))),
        }
    }

    /// Parses a `series` file, corrected if it is damaged.
    fn read_series<T>(&self, number: usize, parse: fn(&Bytes, &Shard) -> io::Result<T>) -> io::Result<T> {
        let shard = &self.shards[number];
        self.read(SERIES_DIR, number, |file| {
            parse(&file, shard).or_else(|error| {
                let corrected = self.read(COLUMNS_DIR, number, |columns| Ok(shard.correct(&file, &columns)));
                parse(&corrected.ok().flatten().ok_or(error)?, shard)
            })
        })
    }

    fn table(&self, shard: usize) -> io::Result<Rc<Table>> {
        let mut tables = self.tables.borrow_mut();
        if let Some(table) = &tables[shard].0 {
            return Ok(Rc::clone(table));
        }
        // A merge looks at the next series before it reads the chunks of the last, so the previous table stays.
        for (number, (table, loads)) in tables.iter_mut().enumerate() {
            table.take_if(|_| *loads < LOADS_MAX && number + 1 != shard);
        }
        let table = Rc::new(self.read_series(shard, Table::parse)?);
        tables[shard] = (Some(Rc::clone(&table)), tables[shard].1 + 1);
        Ok(table)
    }

    fn page(&self, shard: usize, record: u32) -> io::Result<Rc<Records>> {
        let (table, mut pages) = (self.table(shard)?, self.pages.borrow_mut());
        let number = table.directory.find(record)?;
        let records = match pages.iter().rposition(|(key, _)| *key == (shard, number)) {
            Some(position) => pages.remove(position).1,
            None => Rc::new(self.read(COLUMNS_DIR, shard, |file| {
                let page = &table.directory.pages[number];
                let part = |range: std::ops::Range<u64>| file.get(range.start as usize..range.end as usize);
                let stored = part(page.bytes.clone()).ok_or_else(|| invalid("the file is truncated"))?;
                page.open(Bytes::copy_from_slice(stored)).or_else(|error| {
                    let parity = part(table.directory.parity(number));
                    page.open(parity.and_then(|parity| page.correct(stored, parity)).ok_or(error)?)
                })
            })?),
        };
        if pages.len() >= 2 * table.slices + SPARE_PAGES {
            pages.remove(0);
        }
        pages.push(((shard, number), Rc::clone(&records)));
        Ok(records)
    }
}
