//! Iterates over matching series in batches, so that large results need little memory.

use super::{ChunkRef, Describer, Index, IndexError, Matching, RawSeries, SeriesBytes, reader::SeriesReader};
use model::{
    cpu::prefetch::prefetch_all,
    identity::{Description, Identifier, Identity, SharedLabels},
    label::Labels,
    matcher::Matcher,
    time::TimeRange,
};
use std::ops::Range;

/// Prefetch distance, in series entries.
const PREFETCH_AHEAD: usize = 8;

/// A matching series with a chunk that overlaps the query range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundSeries {
    /// The series ID in the index.
    pub id: u32,
    /// The stored labels, or the subset selected by [`Scan::showing`].
    pub labels: Labels,
    /// The identity hash of all stored labels, if requested with [`Scan::identifying`].
    pub identity: Identity,
    /// The chunks that overlap the range; empty for a labels-only scan.
    pub chunks: Vec<ChunkRef>,
    /// The chunk after the last of `chunks`, in this series or the next. Its offset is the likely end of that last
    /// chunk.
    pub behind: Option<ChunkRef>,
}

/// A scan over the matching series of one index.
pub struct Scan {
    ids: Vec<u32>,
    rest: Vec<Matcher>,
    range: TimeRange,
    labels_only: bool,
    /// Index of the next candidate in `ids`.
    position: usize,
    shown: Option<Projection>,
    identifier: Option<Identifier>,
    /// Whether [`FoundSeries::behind`] is looked up.
    finds_next_chunks: bool,
}

/// A projection of series labels onto some names.
struct Projection {
    /// Symbol numbers of the names to keep.
    names: Vec<u32>,
    shared: SharedLabels,
    pairs: Vec<(u32, u32)>,
}

impl Projection {
    fn labels(&mut self, reader: &SeriesReader<'_>, series: &RawSeries) -> Result<Labels, IndexError> {
        self.pairs.clear();
        let shown = series.labels.iter().filter(|pair| self.names.contains(&pair.0));
        self.pairs.extend(shown);
        reader.labels_of(series, &self.pairs, &mut self.shared)
    }
}

impl Scan {
    /// Evaluates `matchers` and starts a scan, which skips series that have no chunk overlapping `range`.
    pub fn new(index: &Index, matchers: &[Matcher], range: TimeRange, labels_only: bool) -> Result<Self, IndexError> {
        Ok(Self::over(index.matching(matchers)?, range, labels_only))
    }

    /// Starts a scan over already evaluated matchers.
    pub fn over(matching: Matching, range: TimeRange, labels_only: bool) -> Self {
        Self {
            ids: matching.ids,
            rest: matching.rest,
            range,
            labels_only,
            position: 0,
            shown: None,
            identifier: None,
            finds_next_chunks: true,
        }
    }

    /// Restricts the returned labels to `names`, if given.
    pub fn showing(mut self, index: &Index, names: Option<&[String]>) -> Self {
        self.shown = names.map(|names| Projection {
            names: names.iter().filter_map(|name| index.symbol_number(name)).collect(),
            shared: SharedLabels::default(),
            pairs: Vec::new(),
        });
        self
    }

    /// Computes series identities with `key`, if given.
    pub fn identifying(mut self, key: Option<u64>) -> Self {
        self.identifier = key.map(Identifier::new);
        self
    }

    /// Skips the lookup of the following chunk ([`FoundSeries::behind`]), which is needed only to fetch chunks by byte
    /// range.
    pub(crate) fn without_next_chunks(mut self) -> Self {
        self.finds_next_chunks = false;
        self
    }

    /// Restarts the scan over the series `ids`, which must already be known to match.
    pub(crate) fn restart(&mut self, ids: impl Iterator<Item = u32>) {
        (self.ids, self.rest, self.position) = (ids.collect(), Vec::new(), 0);
    }

    /// Examines up to `count` further candidate series without building their labels. Calls `visit` with the ID, label
    /// summary and chunks of each series that [`Self::next_batch`] would return.
    pub(crate) fn describe(
        &mut self,
        index: &Index,
        count: usize,
        describer: &mut Describer,
        mut visit: impl FnMut(u32, Description, &[ChunkRef]),
    ) -> Result<(), IndexError> {
        let (reader, mut series) = (index.series(), RawSeries::default());
        for &id in self.ids[self.position..].iter().take(count) {
            self.position += 1;
            self.prefetch(index);
            reader.read(id, &mut series)?;
            let inside = overlapping(&series.chunks, self.range);
            if !inside.is_empty() && reader.matches(&series, &self.rest)? {
                visit(id, reader.describe(&series, describer)?, &series.chunks[inside]);
            }
        }
        Ok(())
    }

    /// Returns an upper bound on the number of remaining series.
    pub fn series_max(&self) -> usize {
        self.ids.len() - self.position
    }

    /// Returns the next `count` series in label order. A shorter or empty batch means that the scan has ended.
    pub fn next_batch(&mut self, index: &Index, count: usize) -> Result<Vec<FoundSeries>, IndexError> {
        self.next_batch_of(index, index, count, &mut Err)
    }

    /// Like [`Self::next_batch`], reading series entries from `entries`. `damaged` is called for each unreadable
    /// series: `Ok` skips it, and `Err` fails the batch.
    pub fn next_batch_of(
        &mut self,
        index: &Index,
        entries: &dyn SeriesBytes,
        count: usize,
        damaged: &mut dyn FnMut(IndexError) -> Result<(), IndexError>,
    ) -> Result<Vec<FoundSeries>, IndexError> {
        let (reader, mut series) = (index.series_of(entries), RawSeries::default());
        let mut batch = Vec::new();
        while batch.len() < count {
            let Some(&id) = self.ids.get(self.position) else { break };
            self.position += 1;
            self.prefetch(index);
            match self.read_if_matching(id, &reader, &mut series) {
                Ok(found) => batch.extend(found),
                Err(error) => damaged(error)?,
            }
        }
        Ok(batch)
    }

    /// Prefetches the start of a series entry that will be read soon. Does nothing for an index header, which has no
    /// series entries.
    #[inline]
    fn prefetch(&self, index: &Index) {
        let entry = self
            .ids
            .get(self.position + PREFETCH_AHEAD)
            .and_then(|id| index.entry(*id));
        entry
            .and_then(|entry| entry.get(..64))
            .into_iter()
            .for_each(prefetch_all);
    }

    /// Reads series `id` into `series`, and returns it if it matches.
    fn read_if_matching(
        &mut self,
        id: u32,
        reader: &SeriesReader<'_>,
        series: &mut RawSeries,
    ) -> Result<Option<FoundSeries>, IndexError> {
        reader.read(id, series)?;
        let inside = overlapping(&series.chunks, self.range);
        if inside.is_empty() || !reader.matches(series, &self.rest)? {
            return Ok(None);
        }
        let mut found = FoundSeries {
            id,
            labels: match &mut self.shown {
                Some(shown) => shown.labels(reader, series)?,
                None => reader.labels(series)?,
            },
            identity: match &mut self.identifier {
                Some(identifier) => reader.identity(series, identifier)?,
                None => Identity::default(),
            },
            chunks: Vec::new(),
            behind: None,
        };
        if !self.labels_only {
            found.behind = match series.chunks.get(inside.end) {
                _ if !self.finds_next_chunks => None,
                Some(chunk) => Some(*chunk),
                None => reader.chunk_behind(series),
            };
            found.chunks = series.chunks[inside].to_vec();
        }
        Ok(Some(found))
    }
}

/// Returns the positions from the first to the last of `chunks` that overlaps `range`. They are sorted by their start,
/// but one may contain another.
pub(crate) fn overlapping(chunks: &[ChunkRef], range: TimeRange) -> Range<usize> {
    let start = chunks.iter().take_while(|chunk| chunk.max_time < range.min).count();
    let end = chunks.partition_point(|chunk| chunk.min_time <= range.max);
    start..end.max(start)
}
