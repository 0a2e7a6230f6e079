//! Reads the chunks of a columnar shard: fetches the pages with their records in one round, through the cache.

use super::{
    Shared,
    cache::Part,
    fetch::{Want, plan},
    remote::{Caching, ChunkWant, RemoteBlock},
};
use crate::{
    bucket::block_object,
    columnar::{COLUMNS_DIR, Directory, Records, join, records_of, shard_file},
    index::ChunkRef,
    warnings::{A_CHUNK, Gaps},
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use model::{
    quota::Hold,
    select::{Chunk, SelectError},
};
use std::{io, ops::Range};

/// Maximum length of a request. Its pages are in memory together, although few of their records may be wanted.
const FETCH_BYTES_MAX: u64 = 8 << 20;

/// Typical size of a downsampling window in an aggregate chunk.
const WINDOW_BYTES: u64 = 12;

/// A shard of a columnar block in the bucket.
pub(super) struct RemoteShard<'a> {
    pub(super) block: &'a RemoteBlock,
    pub(super) number: usize,
    pub(super) directory: &'a Directory,
}

/// Builds the wanted chunks from their pages, which may arrive in any order.
struct Assembler<'a> {
    /// Sorted by their value records.
    wants: Vec<&'a ChunkWant>,
    /// The wanted timestamp records, ascending, each with its place in `copies` once it has been read.
    times: Vec<(u32, Option<Range<usize>>)>,
    /// The value records that arrived before their timestamps, each with its place in `copies`.
    early: Vec<(&'a ChunkWant, Range<usize>)>,
    copies: Vec<u8>,
    chunks: Vec<(usize, io::Result<Chunk>)>,
    /// Covers `copies`, and what chunks take beyond their estimates.
    hold: Hold,
}

impl<'a> Assembler<'a> {
    fn new(wants: &'a [ChunkWant]) -> Self {
        let mut wants = Vec::from_iter(wants);
        wants.sort_unstable_by_key(|want| records_of(&want.chunk)[1]);
        let mut times = Vec::from_iter(wants.iter().map(|want| (records_of(&want.chunk)[0], None)));
        times.sort_unstable_by_key(|(record, _)| *record);
        times.dedup();
        Self {
            chunks: Vec::with_capacity(wants.len()),
            wants,
            times,
            early: Vec::new(),
            copies: Vec::new(),
            hold: Hold::current(),
        }
    }

    fn records(&self) -> impl Iterator<Item = u32> {
        let values = self.wants.iter().map(|want| records_of(&want.chunk)[1]);
        self.times.iter().map(|(record, _)| *record).chain(values)
    }

    fn add(&mut self, numbers: &Range<u32>, page: &Records) -> Result<(), SelectError> {
        let ends = [numbers.start, numbers.end];
        let [first, end] = ends.map(|end| self.times.partition_point(|(record, _)| *record < end));
        for index in first..end {
            self.times[index].1 = Some(self.copy(page.get(self.times[index].0))?);
        }
        let [first, end] = ends.map(|end| self.wants.partition_point(|want| records_of(&want.chunk)[1] < end));
        for index in first..end {
            let want = self.wants[index];
            let values = page.get(records_of(&want.chunk)[1]);
            if let Some(chunk) = self.join(want, values) {
                self.push(want, chunk)?;
            } else {
                let place = self.copy(values)?;
                self.early.push((want, place));
            }
        }
        Ok(())
    }

    fn copy(&mut self, record: &[u8]) -> Result<Range<usize>, SelectError> {
        self.hold.grow(record.len())?;
        self.copies.extend_from_slice(record);
        Ok(self.copies.len() - record.len()..self.copies.len())
    }

    /// Returns `None` if the chunk's timestamps have not been read.
    fn join(&self, want: &ChunkWant, values: &[u8]) -> Option<io::Result<Chunk>> {
        let index = self
            .times
            .binary_search_by_key(&records_of(&want.chunk)[0], |(record, _)| *record)
            .ok()?;
        Some(join(&want.chunk, &self.copies[self.times[index].1.clone()?], values))
    }

    fn push(&mut self, want: &ChunkWant, chunk: io::Result<Chunk>) -> Result<(), SelectError> {
        let len = chunk.as_ref().map_or(0, |chunk| chunk.data.len());
        self.chunks.push((want.series, chunk));
        Ok(self.hold.grow(len.saturating_sub(want.bytes() as usize))?)
    }

    /// Returns the chunks of which both pages were added, each with its series index.
    fn finish(mut self) -> Result<Vec<(usize, io::Result<Chunk>)>, SelectError> {
        for (want, place) in std::mem::take(&mut self.early) {
            if let Some(chunk) = self.join(want, &self.copies[place]) {
                self.push(want, chunk)?;
            }
        }
        Ok(self.chunks)
    }
}

impl RemoteShard<'_> {
    /// Describes a chunk to read. Its size is estimated from the mean record in its pages.
    pub(super) fn want(&self, chunk: &ChunkRef) -> ChunkWant {
        let pages = records_of(chunk)
            .into_iter()
            .filter_map(|record| self.directory.find(record).ok());
        let pages = pages.map(|page| &self.directory.pages[page]);
        let stored: usize = pages.map(|page| page.content_len / page.records.len()).sum();
        let windows = chunk
            .max_time
            .abs_diff(chunk.min_time)
            .checked_div(self.block.meta().resolution() as u64);
        let bytes = (stored as u64).max(windows.unwrap_or(0).min(u16::MAX.into()) * WINDOW_BYTES);
        ChunkWant {
            chunk: *chunk,
            end: u64::from(chunk.offset()) + bytes,
            series: 0,
        }
    }

    /// Returns the wanted chunks, each with its series index. Damaged pages are skipped and recorded in `gaps`.
    pub(super) async fn read(
        &self,
        shared: &Shared,
        wants: &[ChunkWant],
        streams: usize,
        caching: Caching,
        gaps: &Gaps,
    ) -> Result<Vec<(usize, Chunk)>, SelectError> {
        let mut assembler = Assembler::new(wants);
        let missing = self.read_cached(shared, &mut assembler, gaps)?;

        let file = shard_file(COLUMNS_DIR, self.number);
        let (object, mut bounds) = (
            block_object(self.block.ulid(), &file),
            shared.settings.plan_bounds(streams),
        );
        bounds.fetch_bytes_max = bounds.fetch_bytes_max.min(FETCH_BYTES_MAX);
        let reads = plan(missing, &bounds).into_iter().map(|fetch| async {
            let read = shared.reads.runs(&object, &fetch.runs).await;
            let read = gaps.tolerate(
                "a part of a block",
                read.map_err(|error| self.block.read_error(&file, error)),
            );
            read.map(|bytes| (bytes, fetch))
        });
        let mut reads = futures::stream::iter(reads).buffer_unordered(shared.reads.concurrency());
        while let Some((bytes, fetch)) = reads.try_next().await? {
            let Some(mut bytes) = bytes else { continue };
            shared.metrics.needed_bytes.inc_by(bytes.len() as u64);
            for want in &fetch.wants {
                let (page, stored) = (
                    &self.directory.pages[want.number],
                    bytes.split_to((want.end - want.begin) as usize),
                );
                let mut opened = page.open(stored.clone());
                if opened.is_err()
                    && let Some(corrected) = Box::pin(self.correct(shared, want.number, &stored)).await
                {
                    opened = page.open(corrected);
                }
                let opened = opened.map_err(|error| self.damaged(error));
                let Some(records) = gaps.tolerate("a part of a block", opened)? else {
                    continue;
                };
                assembler.add(&page.records, &records)?;
                if caching == Caching::On {
                    shared.cache.put(self.part(want.number), records.to_cached());
                }
            }
        }

        // A chunk is absent only if one of its pages has been reported.
        let mut chunks = Vec::with_capacity(wants.len());
        for (series, chunk) in assembler.finish()? {
            let chunk = gaps.tolerate(A_CHUNK, chunk.map_err(|error| self.damaged(error)))?;
            chunks.extend(chunk.map(|chunk| (series, chunk)));
        }
        Ok(chunks)
    }

    /// Fetches the parity of a damaged page, and returns the page as it was written.
    async fn correct(&self, shared: &Shared, page: usize, stored: &[u8]) -> Option<Bytes> {
        let (file, range) = (shard_file(COLUMNS_DIR, self.number), self.directory.parity(page));
        self.block.known.files.get(&file).filter(|size| range.end <= **size)?;
        let parity = shared.reads.range(&block_object(self.block.ulid(), &file), range).await;
        self.directory.pages[page].correct(stored, &parity.ok()?)
    }

    /// Takes records from cached pages, and returns the pages that must be fetched.
    fn read_cached(
        &self,
        shared: &Shared,
        assembler: &mut Assembler<'_>,
        gaps: &Gaps,
    ) -> Result<Vec<Want>, SelectError> {
        let (mut numbers, mut missing) = (Vec::new(), Vec::new());
        for record in assembler.records() {
            numbers.extend(gaps.tolerate(
                A_CHUNK,
                self.directory.find(record).map_err(|error| self.damaged(error)),
            )?);
        }
        numbers.sort_unstable();
        numbers.dedup();
        let size = self.block.known.files.get(&shard_file(COLUMNS_DIR, self.number));
        for number in numbers {
            let page = &self.directory.pages[number];
            match shared
                .cache
                .get_intact(&self.part(number), |cached| page.open_cached(cached))
            {
                Some((_, records)) => {
                    shared.metrics.cache_hits.inc();
                    assembler.add(&page.records, &records)?;
                }
                None if size < Some(&page.bytes.end) => {
                    gaps.note("a part of a block", &self.damaged("the file is missing or truncated"))
                }
                None => missing.push(Want {
                    file: 0,
                    begin: page.bytes.start,
                    end: page.bytes.end,
                    number,
                }),
            }
        }
        Ok(missing)
    }

    fn part(&self, page: usize) -> Part {
        Part::chunk(self.block.ulid(), self.number as u32, page as u32)
    }

    fn damaged(&self, error: impl std::fmt::Display) -> SelectError {
        self.block
            .corrupt(format_args!("{}: {error}", shard_file(COLUMNS_DIR, self.number)))
    }
}
