//! Reads a downloaded block series by series.
//!
//! Pages of a mapping stay resident once touched. Series entries and chunks are therefore read through a [`View`],
//! which the caller replaces every few megabytes, so memory does not grow with the size of a block.

use super::error::CompactError;
use crate::{
    block::{BlockMeta, CHUNKS_DIR, INDEX_FILE, read_frame, segment_name},
    bucket::BlockDeletions,
    index::{ChunkRef, Index, RawSeries, SeriesBytes, SeriesReader},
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
};

/// The offset of a series entry in the index is its ID times this alignment.
const SERIES_ALIGNMENT: usize = 16;

/// Describes the data to remove from a block.
#[derive(Debug, Clone, Default)]
pub(super) struct Filter {
    pub(super) deletions: BlockDeletions,
    /// Selectors for the series that are past their retention. They match the labels in the block's index, without
    /// external labels.
    pub(super) expired: Vec<Vec<Matcher>>,
    /// Whether the block has exemplars, and all are past their retention.
    pub(super) drops_exemplars: bool,
}

impl Filter {
    pub(super) fn is_empty(&self) -> bool {
        self.deletions.is_empty() && self.expired.is_empty()
    }

    /// The removed intervals of a series, ascending and disjoint.
    pub(super) fn intervals(&self, labels: &Labels) -> Vec<TimeRange> {
        let matches = |matcher: &Matcher| matcher.matches(labels.get(&matcher.name).unwrap_or(""));
        match self.expired.iter().any(|selector| selector.iter().all(matches)) {
            true => vec![TimeRange::ALL],
            false => self.deletions.intervals(labels),
        }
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

/// A local block with its index open.
pub(super) struct Input<'a> {
    fs: &'a dyn Fs,
    pub(super) block: &'a LocalBlock,
    pub(super) index: Index,
}

impl<'a> Input<'a> {
    pub(super) fn open(fs: &'a dyn Fs, block: &'a LocalBlock) -> Result<Self, CompactError> {
        let index = Index::open(fs.map(&block.dir.join(INDEX_FILE))?);
        let index = index.map_err(|error| CompactError::damaged(block.meta.ulid, error))?;
        Ok(Self { fs, block, index })
    }

    pub(super) fn damaged(&self, reason: impl std::fmt::Display) -> CompactError {
        CompactError::damaged(self.block.meta.ulid, reason)
    }

    /// The ids of all series, in label order.
    pub(super) fn series_ids(&self) -> Result<Vec<u32>, CompactError> {
        self.index.matching_exactly(&[]).map_err(|error| self.damaged(error))
    }

    /// A new mapping of the series entries, for [`Self::view`].
    pub(super) fn map_entries(&self) -> io::Result<Entries> {
        self.fs.map(&self.block.dir.join(INDEX_FILE)).map(Entries)
    }

    pub(super) fn view<'v>(&'v self, entries: &'v Entries) -> View<'v> {
        View {
            input: self,
            series: self.index.series_of(entries),
            segments: BTreeMap::new(),
        }
    }

    /// Whether the filter may remove a sample. Reads only the index.
    pub(super) fn is_affected(&self) -> Result<bool, CompactError> {
        let filter = &self.block.filter;
        let deleted = filter
            .deletions
            .selectors()
            .iter()
            .map(|(selector, range)| (selector, *range));
        let expired = filter.expired.iter().map(|selector| (selector, TimeRange::ALL));
        let (reader, mut series) = (self.index.series(), RawSeries::default());
        for (selector, range) in deleted.chain(expired) {
            for id in self
                .index
                .matching_exactly(selector)
                .map_err(|error| self.damaged(error))?
            {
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
    series: SeriesReader<'a>,
    segments: BTreeMap<u32, Bytes>,
}

impl View<'_> {
    pub(super) fn series(&self, id: u32) -> Result<(Labels, Vec<ChunkRef>), CompactError> {
        let mut series = RawSeries::default();
        let labels = self
            .series
            .read(id, &mut series)
            .and_then(|()| self.series.labels(&series));
        Ok((labels.map_err(|error| self.input.damaged(error))?, series.chunks))
    }

    /// Reads a chunk and verifies its checksum.
    pub(super) fn chunk(&mut self, reference: &ChunkRef) -> Result<Chunk, CompactError> {
        let (input, number) = (self.input, reference.segment());
        let meta = &input.block.meta;
        if reference.min_time < meta.min_time || reference.max_time >= meta.max_time {
            return Err(input.damaged("a chunk lies outside the time range of the block"));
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
