//! Reads the chunks of a columnar shard: fetches the pages with their records in one round, through the cache.

use super::{
    Shared,
    cache::Part,
    fetch::{Want, plan},
    remote::{Caching, ChunkWant, RemoteBlock},
};
use crate::{
    bucket::block_object,
    chunk::column::expand_aggregates,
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
use std::ops::Range;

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

/// The wanted records, copied out of their pages.
struct Gathered {
    /// The numbers of the records, ascending, each with its place in `bytes` once it has been read.
    records: Vec<(u32, Option<Range<usize>>)>,
    bytes: Vec<u8>,
    hold: Hold,
}

impl Gathered {
    fn add(&mut self, numbers: &Range<u32>, page: &Records) -> Result<(), SelectError> {
        let first = self.records.partition_point(|(record, _)| *record < numbers.start);
        for (record, place) in self.records[first..]
            .iter_mut()
            .take_while(|(record, _)| *record < numbers.end)
        {
            let start = self.bytes.len();
            self.bytes.extend_from_slice(page.get(*record));
            *place = Some(start..self.bytes.len());
        }
        Ok(self.hold.set(self.bytes.len())?)
    }

    fn get(&self, record: u32) -> Option<&[u8]> {
        let index = self.records.binary_search_by_key(&record, |(record, _)| *record).ok()?;
        self.bytes.get(self.records[index].1.clone()?)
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
        let mut records = Vec::from_iter(
            wants
                .iter()
                .flat_map(|want| records_of(&want.chunk))
                .map(|record| (record, None)),
        );
        records.sort_unstable_by_key(|(record, _)| *record);
        records.dedup();
        let bytes = Vec::with_capacity(wants.iter().map(|want| want.bytes() as usize).sum());
        let mut gathered = Gathered {
            records,
            bytes,
            hold: Hold::current(),
        };
        let missing = self.read_cached(shared, &mut gathered, gaps)?;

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
                let opened = page.open(stored.clone()).map_err(|error| self.damaged(error));
                let Some(records) = gaps.tolerate("a part of a block", opened)? else {
                    continue;
                };
                gathered.add(&page.records, &records)?;
                if caching == Caching::On {
                    shared
                        .cache
                        .put(self.part(want.number), Bytes::copy_from_slice(&stored));
                }
            }
        }

        let (mut chunks, mut excess) = (Vec::with_capacity(wants.len()), Hold::current());
        for want in wants {
            // A record is absent only if its page has been reported.
            let [Some(times), Some(values)] = records_of(&want.chunk).map(|record| gathered.get(record)) else {
                continue;
            };
            let chunk = join(&want.chunk, times, values).map_err(|error| self.damaged(error));
            let chunk = chunk.and_then(|chunk| expand_aggregates(chunk).map_err(|error| self.damaged(error)));
            if let Some(chunk) = gaps.tolerate(A_CHUNK, chunk)? {
                excess.grow(chunk.data.len().saturating_sub(want.bytes() as usize))?;
                chunks.push((want.series, chunk));
            }
        }
        Ok(chunks)
    }

    /// Takes records from cached pages, and returns the pages that must be fetched.
    fn read_cached(&self, shared: &Shared, gathered: &mut Gathered, gaps: &Gaps) -> Result<Vec<Want>, SelectError> {
        let (mut numbers, mut missing) = (Vec::new(), Vec::new());
        for (record, _) in &gathered.records {
            numbers.extend(gaps.tolerate(
                A_CHUNK,
                self.directory.find(*record).map_err(|error| self.damaged(error)),
            )?);
        }
        numbers.dedup();
        let size = self.block.known.files.get(&shard_file(COLUMNS_DIR, self.number));
        for number in numbers {
            let page = &self.directory.pages[number];
            match shared
                .cache
                .get_intact(&self.part(number), |stored| page.open(stored.clone()).ok())
            {
                Some((_, records)) => {
                    shared.metrics.cache_hits.inc();
                    gathered.add(&page.records, &records)?;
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
