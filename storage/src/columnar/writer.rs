//! Writes the shards of a columnar block series by series, and reads each back.
//!
//! Pages of all time slices fill at once. They go to a spool file, and are sorted by slice when the shard ends.

use super::{
    COLUMNS_DIR, Reader, SERIES_DIR, Shard,
    pages::OpenPage,
    parity::parity_of,
    shard_file,
    table::{SliceEntry, TableBuilder},
};
use crate::{
    chunk::column::{Packer, Packing, SLICE_MS, split},
    sink::{Durability, Sink},
};
use hashbrown::HashMap;
use model::{env::Fs, label::Labels, select::Chunk, time::TimeRange};
use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};
use zstd::bulk::Compressor;

const SPOOL_FILE: &str = "spool";
const ZSTD_LEVEL: i32 = 3;

/// Limit on the time slices of a block. A series takes two requests per slice, and a read decompresses the whole slice.
const SLICES_MAX: i64 = 3;

/// A shard ends with the series that takes its pages to this size.
const SHARD_BYTES: u64 = 2 << 30;

/// Writes the `series` and `columns` files of a block.
pub(crate) struct Writer {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    /// The days since the epoch that the block touches.
    days: Range<i64>,
    shard_series: usize,
    packer: Packer,
    last: Option<Labels>,
    open: Option<OpenShard>,
    shards: Vec<Shard>,
}

struct OpenShard {
    entry: Shard,
    table: TableBuilder,
    slices: Vec<Slice>,
    spool: Spool,
    /// A hash of all labels and chunks.
    digest: Xxh3,
}

struct Spool {
    file: Sink,
    compressor: Compressor<'static>,
}

#[derive(Default)]
struct Slice {
    entry: SliceEntry,
    /// The index of each timestamp record, by its hash and time range.
    known_times: HashMap<(u128, i64, i64), u32>,
    times: Pages,
    values: Pages,
}

/// Pages that are consecutive in the final file.
#[derive(Default)]
struct Pages {
    open: OpenPage,
    directory: Vec<u8>,
    spooled: Vec<Range<usize>>,
}

impl Pages {
    fn add(&mut self, parts: &[&[u8]], spool: &mut Spool) -> io::Result<()> {
        if self.open.add(parts) {
            self.close(spool)
        } else {
            Ok(())
        }
    }

    fn close(&mut self, spool: &mut Spool) -> io::Result<()> {
        let stored = self.open.close(&mut spool.compressor, &mut self.directory)?;
        let start = spool.file.position() as usize;
        self.spooled
            .extend((!stored.is_empty()).then_some(start..start + stored.len()));
        spool.file.write(&stored)
    }
}

fn add_to_digest(digest: &mut Xxh3, labels: &Labels, chunks: &[Chunk]) {
    digest.update(&labels.stable_hash().to_le_bytes());
    for chunk in chunks {
        let outline = [
            chunk.min_time,
            chunk.max_time,
            chunk.encoding.into(),
            chunk.data.len() as i64,
        ];
        digest.update(outline.map(i64::to_le_bytes).as_flattened());
        digest.update(&chunk.data);
    }
}

impl Writer {
    /// Starts a block for `range` in `dir`, with at most `shard_series` series in a shard.
    pub(crate) fn create(
        fs: Arc<dyn Fs>,
        dir: &Path,
        range: TimeRange,
        shard_series: usize,
        packing: Packing,
    ) -> io::Result<Self> {
        fs.create_dir(&dir.join(SERIES_DIR))?;
        fs.create_dir(&dir.join(COLUMNS_DIR))?;
        Ok(Self {
            fs,
            dir: dir.to_owned(),
            days: range.min.div_euclid(SLICE_MS)..range.max.div_euclid(SLICE_MS) + 1,
            shard_series,
            packer: Packer::new(packing),
            last: None,
            open: None,
            shards: Vec::new(),
        })
    }

    /// Adds a series, whose chunks must lie within the block's time range.
    pub(crate) fn add(&mut self, labels: &Labels, chunks: &[Chunk]) -> io::Result<()> {
        let is_sorted = chunks.is_sorted_by(|a, b| a.max_time < b.min_time)
            && chunks.iter().all(|chunk| chunk.min_time <= chunk.max_time);
        if !is_sorted || self.last.replace(labels.clone()).is_some_and(|last| last >= *labels) {
            return Err(io::Error::other(format!(
                "series {labels} or its chunks are out of order"
            )));
        }
        let chunks = self
            .packer
            .pack(chunks)
            .map_err(|error| io::Error::other(format!("series {labels}: {error}")))?;
        let name = labels.get("__name__").unwrap_or("");
        let shard = match &mut self.open {
            Some(shard) => shard,
            None => self.open.insert(OpenShard::create(&*self.fs, &self.dir, name)?),
        };
        let slice_days = (self.days.end - self.days.start - 1) / SLICES_MAX + 1;
        let slice_of = |chunk: &Chunk| ((chunk.min_time.div_euclid(SLICE_MS) - self.days.start) / slice_days) as u8;
        let slices = Vec::from_iter(chunks.iter().map(slice_of));
        for (chunk, slice) in chunks.iter().zip(&slices) {
            shard.add_chunk(chunk, usize::from(*slice))?;
        }
        shard.table.add(labels, &slices);
        add_to_digest(&mut shard.digest, labels, &chunks);
        let Shard { series, names, .. } = &mut shard.entry;
        *series += 1;
        if *name < *names.0 {
            name.clone_into(&mut names.0);
        } else if *name > *names.1 {
            name.clone_into(&mut names.1);
        }
        if *series as usize >= self.shard_series || shard.table.is_full() || shard.spool.file.position() >= SHARD_BYTES
        {
            self.end_shard()?;
        }
        Ok(())
    }

    /// Moves the shards of the block in `dir` to the end of this one. Their series must follow those added so far.
    pub(crate) fn adopt(&mut self, dir: &Path, shards: Vec<Shard>) -> io::Result<()> {
        self.end_shard()?;
        for (number, shard) in shards.into_iter().enumerate() {
            for kind in [SERIES_DIR, COLUMNS_DIR] {
                self.fs
                    .rename(&dir.join(shard_file(kind, number)), &self.next_path(kind))?;
            }
            self.shards.push(shard);
        }
        Ok(())
    }

    /// Completes the files without syncing them.
    pub(crate) fn finish(mut self) -> io::Result<Vec<Shard>> {
        self.end_shard()?;
        Ok(self.shards)
    }

    fn next_path(&self, kind: &str) -> PathBuf {
        self.dir.join(shard_file(kind, self.shards.len()))
    }

    fn end_shard(&mut self) -> io::Result<()> {
        let Some(OpenShard {
            mut entry,
            table,
            slices,
            mut spool,
            digest,
        }) = self.open.take()
        else {
            return Ok(());
        };
        let (mut directory, mut spooled, mut entries) = (Vec::new(), Vec::new(), Vec::new());
        for slice in slices {
            for mut pages in [slice.times, slice.values] {
                pages.close(&mut spool)?;
                directory.append(&mut pages.directory);
                spooled.append(&mut pages.spooled);
            }
            entries.push(slice.entry);
        }
        spool.file.finish(Durability::Later)?;
        let (fs, spool_path) = (&*self.fs, self.dir.join(SPOOL_FILE));
        let mut columns = Sink::create(fs, &self.next_path(COLUMNS_DIR))?;
        // Map the spool again every few pages, so that it does not stay resident.
        for pages in spooled.chunks(16) {
            let file = fs.map(&spool_path)?;
            pages.iter().try_for_each(|page| columns.write(&file[page.clone()]))?;
        }
        for pages in spooled.chunks(16) {
            let file = fs.map(&spool_path)?;
            pages
                .iter()
                .try_for_each(|page| columns.write(&parity_of(&file[page.clone()])))?;
        }
        fs.remove_file(&spool_path)?;
        let file;
        (file, entry.checksum) = table.finish(directory, &entries, &mut spool.compressor)?;
        columns.write(&parity_of(&file))?;
        columns.finish(Durability::Later)?;
        fs.create(&self.next_path(SERIES_DIR))?.append(&file)?;
        self.shards.push(entry);
        self.verify_last(digest.digest128())
    }

    fn verify_last(&self, expected: u128) -> io::Result<()> {
        let (reader, mut digest) = (Reader::new(&*self.fs, &self.dir, self.shards.clone()), Xxh3::new());
        for id in reader.series_of(self.shards.len() - 1)? {
            let (labels, references) = reader.series(id)?;
            let chunks: io::Result<Vec<_>> = references.iter().map(|chunk| reader.chunk(id, chunk)).collect();
            add_to_digest(&mut digest, &labels, &chunks?);
        }
        match digest.digest128() == expected {
            true => Ok(()),
            false => Err(io::Error::other(
                "a shard differs from the series that were written to it",
            )),
        }
    }
}

impl OpenShard {
    fn create(fs: &dyn Fs, dir: &Path, name: &str) -> io::Result<Self> {
        Ok(Self {
            entry: Shard {
                names: (name.to_owned(), name.to_owned()),
                ..Shard::default()
            },
            table: TableBuilder::default(),
            slices: Vec::new(),
            spool: Spool {
                file: Sink::create(fs, &dir.join(SPOOL_FILE))?,
                compressor: Compressor::new(ZSTD_LEVEL)?,
            },
            digest: Xxh3::new(),
        })
    }

    fn add_chunk(&mut self, chunk: &Chunk, slice: usize) -> io::Result<()> {
        self.slices
            .resize_with(self.slices.len().max(slice + 1), Slice::default);
        let (slice, (times, values)) = (&mut self.slices[slice], split(chunk));
        let next = slice.entry.ranges.len() as u32;
        let index = *slice
            .known_times
            .entry((xxh3_128(times), chunk.min_time, chunk.max_time))
            .or_insert(next);
        if index == next {
            slice.entry.ranges.push(TimeRange::new(chunk.min_time, chunk.max_time));
            slice.times.add(&[times], &mut self.spool)?;
        }
        slice.entry.times.push(index);
        slice.values.add(&[&[chunk.encoding], values], &mut self.spool)
    }
}
