//! Merges local input blocks into one new local block, series by series, and verifies the result.

use super::{
    error::CompactError,
    extras,
    fill::Mending,
    input::{Input, LocalBlock, View},
    replicas::{ReplicaHistory, are_distinct_series},
    revision::{is_manual_revision, is_revision},
    series::{Merged, Part, Relations, check_chunk, merge_aggregates, merge_raw},
    settings::{Deduplication, Reduction, ReplicaMerge},
    thinning::{Thinning, with_replica},
};
use crate::{
    block::{BlockFormat, BlockMeta, BlockWriter},
    bucket::remove_intervals,
    chunk::column::{Packing, expand_all, expand_verified},
    downsample::{Backfill, downsample, record_gaps},
    index::ChunkRef,
    merge::SeriesMerge,
};
use model::{
    env::Fs,
    label::Labels,
    select::{Chunk, replicas::kept_value},
    time::TimeRange,
};
use std::{
    borrow::Cow,
    collections::BTreeSet,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// Number of input bytes, approximately, after which the input files are unmapped and mapped again. This bounds
/// resident memory.
const BATCH_BYTES: usize = 4 << 20;

/// Estimated size of a series entry in bytes, excluding its chunks.
const ENTRY_BYTES: usize = 64;

/// Changes the labels of a series, or drops it by returning `None`.
pub type Relabel = Arc<dyn Fn(&Labels) -> Option<Labels> + Send + Sync>;

/// The part of a block that one [`Build`] writes.
#[derive(Clone)]
pub(super) enum Share {
    Whole,
    /// Only the series of one portion, given by its number and the number of portions.
    Portion(usize, usize),
    /// The whole block, with the series taken from these portions.
    Join(Vec<LocalBlock>),
}

/// Everything needed to write a block.
#[derive(Clone)]
pub(super) struct Build {
    pub(super) fs: Arc<dyn Fs>,
    /// The parent directory of the new block, which is written to a subdirectory named by its ULID.
    pub(super) dir: PathBuf,
    /// The input blocks, all of the same resolution. They are downsampled if `meta` has a coarser one.
    pub(super) inputs: Vec<LocalBlock>,
    /// The new block's metadata, which also decides its format.
    pub(super) meta: BlockMeta,
    /// Whether only the format changes, so that `meta` already describes the samples.
    pub(super) is_conversion: bool,
    /// Maximum number of series in a shard of a columnar block.
    pub(super) shard_series: usize,
    pub(super) packing: Packing,
    pub(super) share: Share,
    pub(super) deduplication: Option<Deduplication>,
    pub(super) relabel: Option<Relabel>,
    /// If set, damaged series and chunks are left out instead of causing an error.
    pub(super) mending: Option<Arc<tracing_mutex::parkinglot::Mutex<Mending>>>,
    pub(super) cancelled: Arc<AtomicBool>,
}

/// A series of one input whose chunks have not been read.
struct Entry {
    input: usize,
    id: u32,
    replica: Vec<String>,
    chunks: Vec<ChunkRef>,
    removed: Vec<TimeRange>,
}

/// Counts the series whose merged windows may be inexact, and keeps the first as an example for the log.
#[derive(Default)]
struct Inexact {
    windows: Option<(u64, Labels, TimeRange)>,
}

impl Inexact {
    fn add(&mut self, labels: &Labels, merged: &Merged) {
        if let Some(window) = merged.uncertain {
            self.windows.get_or_insert_with(|| (0, labels.clone(), window)).0 += 1;
        }
    }

    fn log(&self, block: ulid::Ulid) {
        if let Some((series, example, window)) = &self.windows {
            tracing::warn!(%block, series, %example, window_start_ms = window.min, "overlapping windows may repeat only some samples; their merged counts and sums may be inexact");
        }
    }
}

/// The ids of the series of an input that are still to be read.
type Ids = std::vec::IntoIter<u32>;

impl Build {
    /// Writes the block. Returns its `meta.json`, or `None` if no sample is left.
    pub(super) fn run(&self) -> Result<Option<BlockMeta>, CompactError> {
        let mut history = ReplicaHistory::of(&self.meta);
        (self.inputs.iter()).for_each(|block| history.extend(ReplicaHistory::of(&block.meta)));
        // A thinned block has the replica labels in its series, so the next merge must look for them there.
        let is_external = |name: &&String| self.inputs.iter().any(|block| block.visible.get(name).is_some());
        let external = self
            .replica_labels()
            .iter()
            .filter(is_external)
            .filter(|_| !self.thins());
        history.external.extend(external.cloned());
        let mut attempt = Attempt {
            build: self,
            history,
            thinning: None,
        };
        if self.thins() {
            attempt.thinning = Some(attempt.repeat(Attempt::survey)?);
        }
        let written = attempt.repeat(Attempt::write)?;
        if let Some(meta) = &written {
            let verified = self.verify(meta);
            verified.map_err(|error| match error {
                CompactError::Damaged { reason, .. } => CompactError::Verification(reason),
                other => other,
            })?;
        }
        Ok(written)
    }

    fn verify(&self, meta: &BlockMeta) -> Result<(), CompactError> {
        let block = LocalBlock::unfiltered(self.dir.join(meta.ulid.to_string()), meta.clone());
        if meta.format() == BlockFormat::Columnar {
            // The writer has compared every column with its samples, and read every shard back.
            return extras::verify(&*self.fs, &block);
        }
        let (series, chunks) = read_all(&*self.fs, &block, |_| Ok(()))?;
        match (series, chunks) == (meta.stats.num_series, meta.stats.num_chunks) {
            true => Ok(()),
            false => Err(CompactError::Verification(format!(
                "it has {series} series and {chunks} chunks"
            ))),
        }
    }

    fn replica_labels(&self) -> &[String] {
        self.deduplication.as_ref().map_or(&[], |pairs| &pairs.labels)
    }

    fn thins(&self) -> bool {
        (self.deduplication.as_ref()).is_some_and(|pairs| matches!(pairs.reduction, Reduction::Thin))
    }

    fn replica_merge(&self) -> Option<ReplicaMerge> {
        match self.deduplication.as_ref()?.reduction {
            Reduction::Thin => None,
            Reduction::Merge(merge) => Some(merge),
        }
    }
}

/// The names of metrics whose series differ in a replica label, but are not HA replicas.
type Distinct = BTreeSet<String>;

/// One pass over the series of the inputs.
struct Attempt<'a> {
    build: &'a Build,
    history: ReplicaHistory,
    /// If set, series keep their replica labels. Otherwise the replicas of a series are read together.
    thinning: Option<Thinning>,
}

impl std::ops::Deref for Attempt<'_> {
    type Target = Build;

    fn deref(&self) -> &Build {
        self.build
    }
}

impl Attempt<'_> {
    /// Runs `pass` until it finds no more metrics whose series are not HA replicas.
    fn repeat<T>(&mut self, pass: fn(&Self, &mut Distinct) -> Result<T, CompactError>) -> Result<T, CompactError> {
        loop {
            let mut metrics = Distinct::new();
            let result = pass(self, &mut metrics)?;
            if metrics.is_empty() {
                return Ok(result);
            }
            tracing::warn!(
                ?metrics,
                "series that differ in a replica label are not HA replicas, and keep the label"
            );
            self.history.distinct_metrics.append(&mut metrics);
        }
    }

    /// The replica labels that this pass removes.
    fn removed_labels(&self) -> &[String] {
        if self.thinning.is_some() {
            &[]
        } else {
            self.replica_labels()
        }
    }

    /// Builds the new block's `meta.json`.
    fn describe(&self, inputs: &[Input<'_>]) -> Result<BlockMeta, CompactError> {
        let (mut meta, mut history) = (self.meta.clone(), self.history.clone());
        if self.is_conversion {
            return Ok(meta);
        }
        for input in inputs {
            let first = |name: &String| match history.external.contains(name) {
                true => Ok(self.external_value(input.block, name).unwrap_or("").to_owned()),
                false => input.first_value(name).map(Option::unwrap_or_default),
            };
            let preferred = self.removed_labels().iter().map(first).collect::<Result<Vec<_>, _>>()?;
            if preferred.iter().any(|value| !value.is_empty()) {
                history.extend(ReplicaHistory {
                    preferred,
                    ..ReplicaHistory::default()
                });
            }
        }
        history.store(&mut meta);
        let metas = Vec::from_iter(self.inputs.iter().map(|block| &block.meta));
        Backfill::record(&metas, &mut meta, is_revision);
        record_gaps(&metas, &mut meta);
        Ok(meta)
    }

    /// Returns the block's value of the replica label `name`, if that is an external label.
    fn external_value<'b>(&self, block: &'b LocalBlock, name: &str) -> Option<&'b str> {
        let thanos = block
            .meta
            .thanos
            .as_ref()
            .filter(|_| self.history.external.contains(name) || block.visible.get(name).is_some())?;
        thanos.labels.get(name).map(String::as_str)
    }

    fn open(&self) -> Result<Vec<Input<'_>>, CompactError> {
        self.inputs.iter().map(|block| Input::open(&*self.fs, block)).collect()
    }

    /// Finds the samples to drop. Downsampled blocks are not thinned.
    fn survey(&self, distinct: &mut Distinct) -> Result<Thinning, CompactError> {
        let mut thinning = Thinning::default();
        if self.meta.resolution() == 0 {
            let inputs = self.open()?;
            let ids = inputs.iter().map(|input| self.prepare(input, &mut BTreeSet::new()));
            self.for_each_series(&inputs, ids.collect::<Result<_, _>>()?, distinct, |labels, parts| {
                let added = thinning.add(parts, self.meta.range());
                added.map_err(|reason| self.blame(labels, parts, CompactError::Verification(reason)))
            })?;
        }
        Ok(thinning)
    }

    /// Writes the block, unless it finds `distinct` metrics.
    fn write(&self, distinct: &mut Distinct) -> Result<Option<BlockMeta>, CompactError> {
        let inputs = self.open()?;
        let mut symbols = BTreeSet::new();
        let ids = inputs.iter().map(|input| self.prepare(input, &mut symbols));
        let mut ids = ids.collect::<Result<Vec<Ids>, _>>()?;
        if let Share::Portion(portion, count) = self.share {
            keep_portion(&inputs, &mut ids, portion, count)?;
        }
        let meta = self.describe(&inputs)?;
        let mut writer = match meta.format() {
            BlockFormat::Thanos => BlockWriter::create(Arc::clone(&self.fs), &self.dir, meta, symbols)?,
            BlockFormat::Columnar => {
                BlockWriter::columnar(Arc::clone(&self.fs), &self.dir, meta, self.shard_series, self.packing)?
            }
        };
        if let Share::Join(portions) = &self.share {
            portions
                .iter()
                .try_for_each(|portion| writer.adopt(&portion.dir, &portion.meta))?;
        }
        let relations = Relations {
            may_repeat: self.may_repeat(),
            related: self.related_inputs(),
            containing: self.containing_inputs(),
            has_backfill: self.overlaps_backfill(),
        };
        let mut inexact = Inexact::default();
        self.for_each_series(&inputs, ids, distinct, |labels, parts| {
            if let Some(mending) = &self.mending {
                let filled = mending.lock().fill(parts, self.meta.resolution());
                filled.map_err(|error| CompactError::Verification(format!("series {labels}: {error}")))?;
            }
            let merged = self.merge(parts, &relations);
            let merged = merged.map_err(|reason| self.blame(labels, parts, CompactError::Verification(reason)))?;
            inexact.add(labels, &merged);
            let added = writer.add_series(labels, &merged.chunks);
            added.map(drop).map_err(|error| self.blame(labels, parts, error.into()))
        })?;
        if !distinct.is_empty() {
            return Ok(None);
        }
        if !matches!(self.share, Share::Portion(..)) {
            self.carry_extras(&mut writer)?;
        }
        Ok(writer.finish()?.inspect(|meta| inexact.log(meta.ulid)))
    }

    /// Whether two parts of a series can contain the same sample.
    fn may_repeat(&self) -> bool {
        self.relabel.is_some() || self.deduplication.is_some() || self.inputs_overlap()
    }

    /// Calls `visit` with the parts of each series. Once it has found `distinct` metrics, it only looks for more.
    fn for_each_series(
        &self,
        inputs: &[Input<'_>],
        mut ids: Vec<Ids>,
        distinct: &mut Distinct,
        mut visit: impl FnMut(&Labels, &mut Vec<Part>) -> Result<(), CompactError>,
    ) -> Result<(), CompactError> {
        let (mut merge, may_repeat): (Option<SeriesMerge<Entry>>, _) = (None, self.may_repeat());
        loop {
            self.check_cancelled()?;
            let entries = inputs.iter().map(Input::map_entries).collect::<Result<Vec<_>, _>>()?;
            let views = inputs.iter().zip(&entries).map(|(input, entries)| input.view(entries));
            let mut views: Vec<View<'_>> = views.collect();
            let merge = match &mut merge {
                Some(merge) => merge,
                None => merge.insert(self.start(&views, &mut ids)?),
            };
            let mut bytes = 0;
            while bytes < BATCH_BYTES {
                let advance =
                    |input: usize, last: &Labels| self.next(input, &views[input], &mut ids[input], Some(last));
                let Some((labels, entries)) = merge.next(advance)? else {
                    return Ok(());
                };
                let mut parts = Vec::with_capacity(entries.len());
                let may_overlap = !self.removed_labels().is_empty() || (may_repeat && entries.len() > 1);
                for entry in entries {
                    let view = &mut views[entry.input];
                    let mut part = self.read_part(entry, view, &mut bytes)?;
                    if may_overlap && view.input.block.meta.format() == BlockFormat::Columnar {
                        // Overlaps are resolved chunk by chunk, with the same result in either format.
                        part.chunks =
                            expand_all(&part.chunks, TimeRange::ALL).map_err(|error| view.input.damaged(error))?;
                    }
                    parts.push(part);
                }
                if self.has_distinct_series(&parts) {
                    distinct.insert(labels.metric_name().to_owned());
                }
                if distinct.is_empty() {
                    visit(&labels, &mut parts)?;
                }
            }
        }
    }

    /// Whether two of `parts` differ only in a replica label of their series, but are not HA replicas of each other.
    fn has_distinct_series(&self, parts: &[Part]) -> bool {
        // Receivers can put such series into different blocks. A part from an earlier merge no longer has the label.
        let is_merged = |part: &Part| !ReplicaHistory::of(&self.inputs[part.input].meta).preferred.is_empty();
        let is_split = |a: &Part, b: &Part| {
            let names = self.replica_labels().iter().zip(a.replica.iter().zip(&b.replica));
            let mut differing = names.filter(|(_, (one, other))| one != other);
            let is_external = |name: &String| {
                self.history.external.contains(name)
                    || [a, b]
                        .iter()
                        .any(|part| self.inputs[part.input].visible.get(name).is_some())
            };
            differing.all(|(name, _)| !is_external(name))
                && [a, b]
                    .iter()
                    .all(|part| part.replica.iter().any(|value| !value.is_empty()) || !is_merged(part))
                && !parts.iter().any(|own| own.input == a.input && own.replica == b.replica)
        };
        parts.iter().enumerate().any(|(index, a)| {
            let others = parts[..index].iter().filter(|b| a.replica != b.replica);
            let mut compared = others.filter(|b| a.input == b.input || is_split(a, b));
            compared.any(|b| are_distinct_series(&a.chunks, &b.chunks))
        })
    }

    fn carry_extras(&self, writer: &mut BlockWriter) -> Result<(), CompactError> {
        let rename = |block: &LocalBlock, labels: &Labels| self.renamed(block, labels.clone());
        let inputs = (&self.inputs[..], self.mending.is_some());
        extras::carry(&*self.fs, inputs, rename, || self.check_cancelled(), writer)
    }

    fn is_replica_label(&self, block: &LocalBlock, labels: &Labels, name: &str) -> bool {
        self.removed_labels().iter().any(|replica| replica == name)
            && block.visible.get(name).is_none()
            && self.history.is_replica_label(labels, name)
    }

    /// The labels of a series in the result; `None` if relabelling drops it.
    fn renamed(&self, block: &LocalBlock, mut labels: Labels) -> Option<Labels> {
        if self.thinning.is_some() {
            labels = with_replica(labels, &block.visible, self.replica_labels());
        } else if !self.replica_labels().is_empty() {
            // Queries keep the shards of the Prometheus Operator apart, so one must not be thinned for another.
            let shard = self.replica_labels().iter().filter(|_| self.thins()).find_map(|name| {
                let value = block.visible.get(name).or(labels.get(name))?;
                Some((name, kept_value(name, value)?))
            });
            let shared = labels.without(|name| self.is_replica_label(block, &labels, name));
            labels = shard
                .into_iter()
                .fold(shared, |shared, (name, value)| shared.with(name, value));
        }
        match &self.relabel {
            Some(relabel) => relabel(&labels).filter(|labels| !labels.is_empty()),
            None => Some(labels),
        }
    }

    fn check_cancelled(&self) -> Result<(), CompactError> {
        match self.cancelled.load(Ordering::Relaxed) {
            true => Err(CompactError::Obsolete),
            false => Ok(()),
        }
    }

    fn inputs_overlap(&self) -> bool {
        let mut ranges: Vec<TimeRange> = self.inputs.iter().map(|block| block.meta.range()).collect();
        ranges.sort_by_key(|range| range.min);
        !ranges.is_sorted_by(|a, b| a.max < b.min)
    }

    /// Whether an input overlaps a time range in which backfill was added to another input.
    fn overlaps_backfill(&self) -> bool {
        let metas = || self.inputs.iter().map(|block| &block.meta);
        metas().any(|meta| {
            let is_met =
                |late: &Backfill| metas().any(|other| other.ulid != meta.ulid && other.range().overlaps(late.span()));
            Backfill::of(meta).iter().any(is_met)
        })
    }

    /// The pairs of inputs that have a source block in common.
    fn related_inputs(&self) -> Vec<(usize, usize)> {
        let sources = |input: usize| &self.inputs[input].meta.compaction.sources;
        let mut pairs = Vec::new();
        for a in 0..self.inputs.len() {
            let own = BTreeSet::from_iter(sources(a));
            let others = (0..a).filter(|b| sources(*b).iter().any(|source| own.contains(source)));
            pairs.extend(others.map(|b| (a, b)));
        }
        pairs
    }

    /// Returns the pairs of inputs of which the first has all uploads and manual changes of the second.
    fn containing_inputs(&self) -> Vec<(usize, usize)> {
        let contains = |&(whole, part): &(usize, usize)| {
            let (whole, part) = (&self.inputs[whole].meta, &self.inputs[part].meta);
            let is_held = |id| whole.compaction.sources.contains(id) || (is_revision(id) && !is_manual_revision(id));
            whole.losses().is_empty() && part.compaction.sources.iter().all(is_held)
        };
        let pairs = self.related_inputs().into_iter().flat_map(|(a, b)| [(a, b), (b, a)]);
        pairs.filter(contains).collect()
    }

    /// Adds the label names and values that `input` contributes to `symbols`, and returns its series IDs sorted by the
    /// labels that the series will have in the new block.
    fn prepare<'a>(&self, input: &'a Input<'_>, symbols: &mut BTreeSet<Cow<'a, str>>) -> Result<Ids, CompactError> {
        if let Share::Join(_) = self.share {
            return Ok(Ids::default());
        }
        let ids = input
            .readable_ids(|error| self.tolerate::<()>(input, None, Err(error)).map(drop))?
            .into_iter();
        let mut sorts = self.relabel.is_some() || self.mending.is_some() || !input.are_in_order(ids.as_slice())?;
        for name in self.replica_labels() {
            let is_removed = self.thinning.is_none() && !self.history.external.contains(name);
            let is_added = self.thins() && input.block.visible.get(name).is_some();
            sorts = sorts || is_added || (is_removed && input.first_value(name)?.is_some());
        }
        if !sorts && self.meta.format() == BlockFormat::Columnar {
            return Ok(ids);
        }
        if let Some(all) = input.symbols().filter(|_| !sorts && input.block.filter.is_empty()) {
            symbols.extend(all.map(Cow::Borrowed));
            return Ok(ids);
        }
        // Collect the symbols from the remaining series only, so that the label values of deleted series do not stay in
        // the new index.
        let (all, entries) = (ids.clone(), input.map_entries()?);
        let (view, mut order) = (input.view(&entries), Vec::new());
        for id in ids {
            self.check_cancelled()?;
            let Some((labels, _)) = self.read_entry(0, &view, id)? else {
                continue;
            };
            for symbol in labels.iter().flat_map(|(name, value)| [name, value]) {
                if !symbols.contains(symbol) {
                    symbols.insert(Cow::Owned(symbol.to_owned()));
                }
            }
            order.extend(sorts.then_some((labels, id)));
        }
        order.sort_unstable();
        let sorted = order.into_iter().map(|(_, id)| id).collect::<Vec<_>>();
        Ok(if sorts { sorted.into_iter() } else { all })
    }

    fn start(&self, views: &[View<'_>], ids: &mut [Ids]) -> Result<SeriesMerge<Entry>, CompactError> {
        let mut merge = SeriesMerge::default();
        for (input, (view, ids)) in views.iter().zip(ids).enumerate() {
            if let Some((labels, entry)) = self.next(input, view, ids, None)? {
                merge.push(input, labels, entry);
            }
        }
        Ok(merge)
    }

    /// Returns the next series of an input, skipping series whose samples are all removed.
    fn next(
        &self,
        input: usize,
        view: &View<'_>,
        ids: &mut Ids,
        last: Option<&Labels>,
    ) -> Result<Option<(Labels, Entry)>, CompactError> {
        for id in ids {
            match self.read_entry(input, view, id)? {
                Some((labels, _)) if last.is_some_and(|last| *last > labels) => {
                    return Err(view.input.damaged(format!("series {labels} is out of order")));
                }
                Some(series) => return Ok(Some(series)),
                None => {}
            }
        }
        Ok(None)
    }

    fn read_entry(&self, input: usize, view: &View<'_>, id: u32) -> Result<Option<(Labels, Entry)>, CompactError> {
        let Some((labels, mut chunks)) = self.tolerate(view.input, None, view.series(id))? else {
            return Ok(None);
        };
        let block = view.input.block;
        let removed = block.filter.intervals(&labels);
        chunks.retain(|chunk| {
            !removed
                .iter()
                .any(|range| range.min <= chunk.min_time && chunk.max_time <= range.max)
        });

        let value = |name: &String| {
            let own = || labels.get(name).filter(|_| self.is_replica_label(block, &labels, name));
            self.external_value(block, name).or_else(own).unwrap_or("").to_owned()
        };
        let replica: Vec<String> = self.removed_labels().iter().map(value).collect();
        let labels = self.renamed(block, labels).filter(|_| !chunks.is_empty());
        let entry = Entry {
            input,
            id,
            replica,
            chunks,
            removed,
        };
        Ok(labels.map(|labels| (labels, entry)))
    }

    fn read_part(&self, mut entry: Entry, view: &mut View<'_>, bytes: &mut usize) -> Result<Part, CompactError> {
        if let Some(thinning) = &self.thinning {
            thinning.apply((entry.input, entry.id), &mut entry.removed);
        }
        let mut chunks = Vec::with_capacity(entry.chunks.len());
        *bytes += ENTRY_BYTES;
        // Downsampling reads columns of aggregates, but merging does not.
        let only_downsamples = self.inputs.len() == 1 && self.meta.resolution() > self.inputs[0].meta.resolution();
        let read = if only_downsamples {
            View::stored_chunk
        } else {
            View::chunk
        };
        for reference in &entry.chunks {
            let chunk = read(view, entry.id, reference).and_then(|chunk| match self.mending.is_some() {
                true => check_chunk(&chunk)
                    .map(|()| chunk)
                    .map_err(|reason| view.input.damaged(reason)),
                false => Ok(chunk),
            });
            if let Some(chunk) = self.tolerate(view.input, Some(reference.range()), chunk)? {
                *bytes += chunk.data.len();
                remove_intervals(chunk, &entry.removed, &mut chunks).map_err(|error| view.input.damaged(error))?;
            }
        }
        Ok(Part {
            input: entry.input,
            replica: entry.replica,
            id: entry.id,
            chunks,
        })
    }

    fn tolerate<T>(
        &self,
        input: &Input<'_>,
        chunk: Option<TimeRange>,
        read: Result<T, CompactError>,
    ) -> Result<Option<T>, CompactError> {
        match (read, &self.mending) {
            (Err(error @ CompactError::Damaged { .. }), Some(mending)) => {
                tracing::debug!(%error, "leaving out a damaged series or chunk");
                mending.lock().note_damage(input.block, chunk);
                Ok(None)
            }
            (read, _) => read.map(Some),
        }
    }

    fn merge(&self, parts: &[Part], relations: &Relations) -> Result<Merged, String> {
        let (from, to) = (self.inputs[0].meta.resolution(), self.meta.resolution());
        let mut merged = match from {
            0 => merge_raw(parts, self.replica_merge())?,
            _ => merge_aggregates(parts, from, relations)?,
        };
        if to > from {
            merged.chunks = downsample(&merged.chunks, to).map_err(|error| error.to_string())?;
        } else if self.meta.format() == BlockFormat::Thanos {
            merged.chunks = expand_verified(merged.chunks).map_err(|error| error.to_string())?;
        }
        Ok(merged)
    }

    /// Attributes a failure to the input that has an undecodable chunk, if there is one.
    fn blame(&self, labels: &Labels, parts: &[Part], otherwise: CompactError) -> CompactError {
        let damage = |part: &Part| {
            let reason = part.chunks.iter().try_for_each(check_chunk).err()?;
            let ulid = self.inputs[part.input].meta.ulid;
            Some(CompactError::damaged(ulid, format!("series {labels}: {reason}")))
        };
        parts.iter().find_map(damage).unwrap_or(otherwise)
    }
}

/// Reduces the series of each input to one of `count` ranges of labels, which divide the largest input evenly.
fn keep_portion(inputs: &[Input<'_>], ids: &mut [Ids], portion: usize, count: usize) -> Result<(), CompactError> {
    let labels = |input: &Input<'_>, id: u32| input.view(&input.map_entries()?).series(id).map(|(labels, _)| labels);
    let Some((largest, all)) = inputs.iter().zip(&*ids).max_by_key(|(_, ids)| ids.len()) else {
        return Ok(());
    };
    let start_of = |portion: usize| match all.as_slice().get(all.len() * portion / count) {
        _ if portion == 0 => Ok(Some(Labels::empty())),
        id => id.map(|id| labels(largest, *id)).transpose(),
    };
    let (start, end) = (start_of(portion)?, start_of(portion + 1)?);
    for (input, ids) in inputs.iter().zip(ids) {
        let position = |bound: &Option<Labels>| {
            let (mut low, mut high) = (0, ids.len());
            while let Some(bound) = bound.as_ref().filter(|_| low < high) {
                let middle = low.midpoint(high);
                if labels(input, ids.as_slice()[middle])? < *bound {
                    low = middle + 1
                } else {
                    high = middle
                }
            }
            Ok::<_, CompactError>(high)
        };
        let (first, last) = (position(&start)?, position(&end)?);
        let kept = ids
            .as_slice()
            .get(first..last)
            .ok_or_else(|| input.damaged("its series are out of order"))?;
        *ids = Vec::from(kept).into_iter();
    }
    Ok(())
}

/// Verifies the checksum of every series entry and chunk, and passes each chunk to `check`. Returns the numbers of
/// series and chunks.
pub(super) fn read_all(
    fs: &dyn Fs,
    block: &LocalBlock,
    mut check: impl FnMut(&Chunk) -> Result<(), String>,
) -> Result<(u64, u64), CompactError> {
    let input = Input::open(fs, block)?;
    let mut ids = input.series_ids()?.into_iter().peekable();
    let (mut series, mut chunks) = (0, 0);
    while ids.peek().is_some() {
        let entries = input.map_entries()?;
        let (mut view, mut bytes) = (input.view(&entries), 0);
        while let Some(id) = ids.next_if(|_| bytes < BATCH_BYTES) {
            let (labels, references) = view.series(id)?;
            for reference in &references {
                let chunk = view.chunk(id, reference)?;
                check(&chunk).map_err(|reason| input.damaged(format!("series {labels}: {reason}")))?;
                bytes += chunk.data.len();
            }
            (series, chunks, bytes) = (series + 1, chunks + references.len() as u64, bytes + ENTRY_BYTES);
        }
    }
    extras::verify(fs, block)?;
    Ok((series, chunks))
}
