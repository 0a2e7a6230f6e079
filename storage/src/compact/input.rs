//! Reads a downloaded block series by series.
//!
//! Pages of a mapping stay resident once touched. Series entries and chunks are therefore read through a [`View`],
//! which the caller replaces every few megabytes, so memory does not grow with the size of a block.

use super::error::CompactError;
use crate::{
    block::{BlockFormat, BlockMeta, CHUNKS_DIR, INDEX_FILE, add_interval, outside, read_frame, segment_name},
    bucket::BlockDeletions,
    chunk::column::expand_aggregates,
    columnar::Reader,
    index::{ChunkRef, Index, RawSeries, SeriesBytes, SeriesReader, are_in_order},
};
use bytes::Bytes;
use model::{
    env::{Fs, Mapped},
    label::Labels,
    matcher::Matcher,
    select::Chunk,
    time::TimeRange,
};
use std::{
    collections::{BTreeMap, btree_map::Entry},
    io,
    path::PathBuf,
    rc::Rc,
};

/// The offset of a series entry in the index is its ID times this alignment.
const SERIES_ALIGNMENT: usize = 16;
/// The number of series after which a pass over the index maps it anew, which bounds resident memory.
const IDS_PER_MAPPING: usize = 1 << 14;

/// Describes the data to remove from a block.
#[derive(Debug, Clone, Default)]
pub(super) struct Filter {
    pub(super) deletions: BlockDeletions,
    /// Selectors for the series that are past their retention. They match the labels in the block's index, without
    /// external labels.
    pub(super) expired: Vec<Vec<Matcher>>,
    /// Whether the block has exemplars, and all are past their retention.
    pub(super) drops_exemplars: bool,
    /// If set, everything is removed but the series that match one of these selectors, in this time range.
    pub(super) only: Option<(Vec<Vec<Matcher>>, TimeRange)>,
}

impl Filter {
    pub(super) fn is_empty(&self) -> bool {
        self.deletions.is_empty() && self.expired.is_empty() && self.only.is_none()
    }

    /// The removed intervals of a series, ascending and disjoint.
    pub(super) fn intervals(&self, labels: &Labels) -> Vec<TimeRange> {
        let matches = |matcher: &Matcher| matcher.matches(labels.get(&matcher.name).unwrap_or(""));
        let selects = |selectors: &[Vec<Matcher>]| selectors.iter().any(|selector| selector.iter().all(matches));
        if selects(&self.expired) || self.only.as_ref().is_some_and(|(selectors, _)| !selects(selectors)) {
            return vec![TimeRange::ALL];
        }
        let mut intervals = self.deletions.intervals(labels);
        for rest in self
            .only
            .iter()
            .flat_map(|(_, range)| outside(TimeRange::ALL, &[*range]))
        {
            add_interval(&mut intervals, rest);
        }
        intervals
    }
}

/// A block in the work directory.
#[derive(Debug, Clone)]
pub(super) struct LocalBlock {
    pub(super) dir: PathBuf,
    pub(super) meta: BlockMeta,
    /// The external labels that queries see on the block's series.
    pub(super) visible: Labels,
    pub(super) filter: Filter,
}

impl LocalBlock {
    pub(super) fn unfiltered(dir: PathBuf, meta: BlockMeta) -> Self {
        Self {
            dir,
            meta,
            visible: Labels::empty(),
            filter: Filter::default(),
        }
    }
}

/// An open local block of any format.
pub(super) struct Input<'a> {
    fs: &'a dyn Fs,
    pub(super) block: &'a LocalBlock,
    source: Source<'a, Box<Index>>,
}

/// Where series are read: from the index `I` of a Thanos block, or from a columnar block.
enum Source<'a, I> {
    Index(I),
    Columns(Rc<Reader<'a>>),
}

impl<'a> Input<'a> {
    pub(super) fn open(fs: &'a dyn Fs, block: &'a LocalBlock) -> Result<Self, CompactError> {
        let source = match block.meta.format() {
            BlockFormat::Columnar => Source::Columns(Rc::new(Reader::new(fs, &block.dir, block.meta.shards()))),
            BlockFormat::Thanos => {
                let index = Index::open(fs.map(&block.dir.join(INDEX_FILE))?);
                Source::Index(Box::new(
                    index.map_err(|error| CompactError::damaged(block.meta.ulid, error))?,
                ))
            }
        };
        Ok(Self { fs, block, source })
    }

    pub(super) fn damaged(&self, reason: impl std::fmt::Display) -> CompactError {
        CompactError::damaged(self.block.meta.ulid, reason)
    }

    /// Tells damage in a columnar block from a failure of the local disk.
    fn failed(&self, error: io::Error) -> CompactError {
        if error.kind() == io::ErrorKind::InvalidData {
            self.damaged(error)
        } else {
            error.into()
        }
    }

    /// The ids of all series, in the order of their labels as stored.
    pub(super) fn series_ids(&self) -> Result<Vec<u32>, CompactError> {
        self.readable_ids(Err)
    }

    /// Like [`Self::series_ids`], but leaves out a shard that cannot be read if `tolerate` accepts the error.
    pub(super) fn readable_ids(
        &self,
        tolerate: impl Fn(CompactError) -> Result<(), CompactError>,
    ) -> Result<Vec<u32>, CompactError> {
        let reader = match &self.source {
            Source::Index(index) => return index.matching_exactly(&[]).map_err(|error| self.damaged(error)),
            Source::Columns(reader) => reader,
        };
        let mut ids = Vec::new();
        for shard in 0..reader.shard_count() {
            match reader.series_of(shard) {
                Ok(series) => ids.extend(series),
                Err(error) => tolerate(self.failed(error))?,
            }
        }
        Ok(ids)
    }

    /// Whether the series `ids` are in label order.
    pub(super) fn are_in_order(&self, ids: &[u32]) -> io::Result<bool> {
        let Source::Index(index) = &self.source else {
            return Ok(true);
        };
        for ids in ids.chunks(IDS_PER_MAPPING) {
            let entries = self.map_entries()?;
            if !are_in_order(ids.iter().filter_map(|id| entries.entry(*id)), index.symbol_number("")) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The time ranges of the readable chunks among the series `ids` that reach outside the block's.
    pub(super) fn outside_chunks(&self, ids: &[u32]) -> io::Result<Vec<TimeRange>> {
        let (range, mut found) = (self.block.meta.range(), Vec::new());
        for ids in ids.chunks(IDS_PER_MAPPING) {
            let entries = self.map_entries()?;
            let view = self.view(&entries);
            let chunks = ids
                .iter()
                .flat_map(|id| view.series(*id))
                .flat_map(|(_, chunks)| chunks);
            for chunk in chunks.filter(|chunk| chunk.range().intersect(range) != chunk.range()) {
                add_interval(&mut found, chunk.range());
            }
        }
        Ok(found)
    }

    /// All label names and values, if the block has one list of them.
    pub(super) fn symbols(&self) -> Option<impl Iterator<Item = &str>> {
        match &self.source {
            Source::Index(index) => Some(index.symbols()),
            Source::Columns(_) => None,
        }
    }

    /// The smallest value of the series label `name`.
    pub(super) fn first_value(&self, name: &str) -> Result<Option<String>, CompactError> {
        match &self.source {
            Source::Index(index) => Ok(index.label_values(name).next().map(str::to_owned)),
            Source::Columns(reader) => reader.first_value(name).map_err(|error| self.failed(error)),
        }
    }

    /// A new mapping of the series entries, for [`Self::view`].
    pub(super) fn map_entries(&self) -> io::Result<Entries> {
        match self.source {
            Source::Index(_) => self.fs.map(&self.block.dir.join(INDEX_FILE)).map(Entries),
            Source::Columns(_) => Ok(Entries(Mapped::new(Vec::new()))),
        }
    }

    pub(super) fn view<'v>(&'v self, entries: &'v Entries) -> View<'v> {
        View {
            input: self,
            source: match &self.source {
                Source::Index(index) => Source::Index(index.series_of(entries)),
                Source::Columns(reader) => Source::Columns(Rc::clone(reader)),
            },
            segments: BTreeMap::new(),
        }
    }

    /// Like [`Self::is_affected`], for a block without postings.
    fn scan_for_affected(&self, reader: &Reader<'_>) -> Result<bool, CompactError> {
        for id in self.series_ids()? {
            let (labels, chunks) = reader.series(id).map_err(|error| self.failed(error))?;
            let is_hit = |range: &TimeRange| chunks.iter().any(|chunk| range.overlaps(chunk.range()));
            if self.block.filter.intervals(&labels).iter().any(is_hit) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The fraction of the chunks that may keep a sample after the filter. Reads only the index.
    pub(super) fn remaining_share(&self) -> Result<f64, CompactError> {
        let (mut remaining, mut all) = (0, 0);
        for ids in self.series_ids()?.chunks(IDS_PER_MAPPING) {
            let entries = self.map_entries()?;
            let view = self.view(&entries);
            for id in ids {
                let (labels, chunks) = view.series(*id)?;
                let removed = self.block.filter.intervals(&labels);
                all += chunks.len();
                remaining += chunks
                    .iter()
                    .filter(|chunk| outside(chunk.range(), &removed).into_iter().next().is_some())
                    .count();
            }
        }
        Ok(remaining as f64 / all.max(1) as f64)
    }

    /// Whether the filter may remove a sample. Reads only the index.
    pub(super) fn is_affected(&self) -> Result<bool, CompactError> {
        let index = match &self.source {
            Source::Index(index) => index,
            Source::Columns(reader) => return self.scan_for_affected(reader),
        };
        let filter = &self.block.filter;
        let deleted = filter
            .deletions
            .selectors()
            .iter()
            .map(|(selector, range)| (selector, *range));
        let expired = filter.expired.iter().map(|selector| (selector, TimeRange::ALL));
        let (reader, mut series) = (index.series(), RawSeries::default());
        for (selector, range) in deleted.chain(expired) {
            for id in index.matching_exactly(selector).map_err(|error| self.damaged(error))? {
                reader.read(id, &mut series).map_err(|error| self.damaged(error))?;
                if series.chunks.iter().any(|chunk| range.overlaps(chunk.range())) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

pub(super) struct Entries(Mapped);

impl SeriesBytes for Entries {
    fn entry(&self, id: u32) -> Option<&[u8]> {
        self.0.get(id as usize * SERIES_ALIGNMENT..)
    }
}

/// A reader of an input block's series and chunks. It is short-lived, so that the files that it maps do not stay
/// resident in memory.
pub(super) struct View<'a> {
    pub(super) input: &'a Input<'a>,
    source: Source<'a, SeriesReader<'a>>,
    segments: BTreeMap<u32, Bytes>,
}

impl View<'_> {
    pub(super) fn series(&self, id: u32) -> Result<(Labels, Vec<ChunkRef>), CompactError> {
        let reader = match &self.source {
            Source::Index(reader) => reader,
            Source::Columns(reader) => return reader.series(id).map_err(|error| self.input.failed(error)),
        };
        let mut series = RawSeries::default();
        let labels = reader.read(id, &mut series).and_then(|()| reader.labels(&series));
        Ok((labels.map_err(|error| self.input.damaged(error))?, series.chunks))
    }

    /// Reads a chunk of the series `id` and verifies its checksum.
    pub(super) fn chunk(&mut self, id: u32, reference: &ChunkRef) -> Result<Chunk, CompactError> {
        expand_aggregates(self.stored_chunk(id, reference)?).map_err(|error| self.input.damaged(error))
    }

    /// Like [`Self::chunk`], but returns a column of aggregates as it is.
    pub(super) fn stored_chunk(&mut self, id: u32, reference: &ChunkRef) -> Result<Chunk, CompactError> {
        let (input, number) = (self.input, reference.segment());
        let meta = &input.block.meta;
        if reference.min_time < meta.min_time || reference.max_time >= meta.max_time {
            return Err(input.damaged("a chunk lies outside the time range of the block"));
        }
        if let Source::Columns(reader) = &self.source {
            return reader.chunk(id, reference).map_err(|error| input.failed(error));
        }
        if let Entry::Vacant(slot) = self.segments.entry(number) {
            let name = segment_name(number);
            let mapped = match input.fs.map(&input.block.dir.join(CHUNKS_DIR).join(&name)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    return Err(input.damaged(format!("chunk segment {name} is missing")));
                }
                mapped => mapped?,
            };
            slot.insert(Bytes::from_owner(mapped));
        }
        let frame = read_frame(&self.segments[&number], reference.offset() as usize);
        let frame = frame.map_err(|error| input.damaged(error))?;
        Ok(Chunk {
            min_time: reference.min_time,
            max_time: reference.max_time,
            encoding: frame.encoding,
            data: frame.data,
        })
    }
}
