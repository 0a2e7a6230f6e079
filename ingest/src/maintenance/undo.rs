//! Undo blocks: copies of the samples that a deletion removes from the head and the local blocks.
//!
//! Cancelling the deletion turns its undo blocks into local blocks, which are uploaded like any other. Samples that a
//! later deletion also covers move to the undo blocks of that later deletion instead, or are dropped if it is final.
//!
//! The samples of an uploaded block are restored only to its local copy. A second upload would have no link to the
//! downsampled data made from the first upload, so the samples would count twice.

use super::rewrite::refill;
use crate::{
    head::out_of_order::merged,
    state::{
        BlockRanges, Core,
        deletions::DeletionRecord,
        local_blocks::{Copies, Health, RESTORED_HINT, Summary, UPLOADED_AS_HINT, is_process_error},
        new_ulid,
    },
    wal::tombstones::Deletion,
};
use model::{
    external::rewrite_selectors,
    label::Labels,
    matcher::Matcher,
    memory::{Charge, Consumer, Demand},
    sample::SampleBuffer,
    select::{Chunk, ExemplarSeries},
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use roaring::RoaringBitmap;
use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    fmt::Display,
    path::PathBuf,
    sync::Arc,
};
use storage::{
    block::{
        Block, BlockError, BlockMeta, BlockWriter, Partition, add_interval,
        extras::{content_span, remove_exemplars},
    },
    bucket::{DeletionState, remove_intervals},
    chunk::{Chunks, decode, encode_samples},
    index::{FoundSeries, Scan},
};
use ulid::Ulid;

/// Estimated bytes per series being copied, for its list entry and its entry in the new block's index, excluding labels
/// and chunk references.
const SERIES_BYTES: usize = 256;

const BATCH_SERIES: usize = 1024;

/// The compaction hint of an undo block whose samples are in an uploaded block too.
const IN_BUCKET_HINT: &str = "narthex-in-bucket";

fn text(error: impl Display) -> String {
    error.to_string()
}

/// Writes blocks for one tenant, within the memory budget.
struct Copier<'a> {
    core: &'a Core,
    tenant: &'a Tenant,
    memory: Charge,
}

/// The destination of a copy.
#[derive(Clone, Copy)]
enum Target {
    /// The undo blocks of the deletion with this id, and the uploaded block that the samples come from; see
    /// [`upload_of`].
    Undo(Ulid, Option<Ulid>),
    /// The local blocks.
    Local,
}

/// Returns the uploaded block that also has the samples of an undo block, if there is one. The ULID is nil if an
/// earlier release wrote the undo block.
pub(super) fn upload_of(block: &Block) -> Option<Ulid> {
    let is_in_bucket = block.meta().compaction.hints.iter().any(|hint| hint == IN_BUCKET_HINT);
    is_in_bucket.then(|| Summary::of(block.meta()).uploaded_as.map_or(Ulid::nil(), |id| *id))
}

/// The known uploaded blocks that have samples of the deletion's undo blocks.
pub(super) fn uploads(core: &Core, id: Ulid) -> BTreeSet<Ulid> {
    let undo = core.deletions.get(id).into_iter().flat_map(|record| record.undo);
    let uploads = undo.filter_map(|(ulid, _)| upload_of(&open(core, id, ulid).ok()?.ok()?));
    uploads.filter(|upload| !upload.is_nil()).collect()
}

impl<'a> Copier<'a> {
    fn new(core: &'a Core, tenant: &'a Tenant) -> Self {
        let memory = core.env.memory().charge(Consumer::Reads);
        Self { core, tenant, memory }
    }

    fn charge(&self, labels: &Labels, more: usize) -> Result<(), String> {
        let bytes = SERIES_BYTES + 2 * labels.text_len() + more;
        let demand: Demand = self.memory.budget().read_demand(self.memory.bytes() + bytes);
        self.memory.try_grow(demand, bytes).map_err(text)
    }

    /// Returns the series of a block that match any selector and overlap `range`, in label order.
    fn find(&self, block: &Block, selectors: &[Vec<Matcher>], range: TimeRange) -> Result<Vec<FoundSeries>, String> {
        let (index, mut found) = (block.index(), BTreeMap::new());
        self.memory.set(0);
        for selector in selectors {
            let mut scan = Scan::new(index, selector, range, false).map_err(text)?;
            loop {
                let batch = scan.next_batch(index, BATCH_SERIES).map_err(text)?;
                if batch.is_empty() {
                    break;
                }
                for series in batch {
                    if let Entry::Vacant(entry) = found.entry(series.id) {
                        self.charge(&series.labels, size_of_val(&*series.chunks))?;
                        entry.insert(series);
                    }
                }
            }
        }
        Ok(found.into_values().collect())
    }

    /// Writes a block with the chunks that `chunks_of` gives for each position in `labels`; `None` if it is empty.
    fn write(
        &self,
        target: Target,
        (span, partition): (TimeRange, Partition),
        (labels, mut exemplars): (&[&Labels], Vec<ExemplarSeries>),
        mut chunks_of: impl FnMut(usize) -> Result<Vec<Chunk>, String>,
    ) -> Result<Option<Ulid>, String> {
        // Only series with samples contribute symbols, so that a purge leaves no label behind.
        let mut kept = Vec::new();
        for position in 0..labels.len() {
            kept.extend((!chunks_of(position)?.is_empty()).then_some(position));
        }
        if kept.is_empty() {
            return Ok(None);
        }
        let pairs = kept.iter().flat_map(|position| labels[*position].iter());
        let symbols: BTreeSet<&str> = pairs.flat_map(|(name, value)| [name, value]).collect();
        let core = self.core;
        let meta = BlockMeta::new(new_ulid(core), span.min, span.max.saturating_add(1));
        let mut meta = meta.with_thanos(core.external_labels(self.tenant), "receive");
        partition.store(&mut meta);
        meta.compaction.hints.push(RESTORED_HINT.to_owned());
        if let Target::Undo(_, Some(upload)) = target {
            meta.compaction.hints.push(format!("{UPLOADED_AS_HINT}{upload}"));
            meta.compaction.hints.push(IN_BUCKET_HINT.to_owned());
        }
        let folder: PathBuf = match target {
            Target::Undo(id, _) => core.deletions.create_undo_dir(id).map_err(text)?,
            Target::Local => core.blocks.folder().to_owned(),
        };
        let mut writer = BlockWriter::create(Arc::clone(&core.env.fs), &folder, meta, symbols).map_err(text)?;
        let written = BTreeSet::from_iter(kept.iter().map(|position| labels[*position]));
        exemplars.retain(|series| written.contains(&series.labels));
        writer.add_exemplars(exemplars).map_err(text)?;
        for position in kept {
            let added = writer.add_series(labels[position], &chunks_of(position)?);
            added.map_err(text)?;
        }
        Ok(writer.finish().map_err(text)?.map(|meta| meta.ulid))
    }

    /// Copies the samples of `found` in `range`, except those in the intervals that `omitted` gives for a series.
    fn copy(
        &self,
        (block, found): (&Block, &[FoundSeries]),
        range: TimeRange,
        target: Target,
        omitted: impl Fn(&Labels, &SampleBuffer) -> Vec<TimeRange>,
    ) -> Result<Option<Ulid>, String> {
        let (span, tombstones) = (range.intersect(block.meta().range()), block.tombstones());
        let labels: Vec<&Labels> = found.iter().map(|series| &series.labels).collect();
        let exemplars = futures::executor::block_on(block.find_exemplars(&[Vec::new()], range));
        let mut exemplars = exemplars.map_err(text)?.items;
        remove_exemplars(&mut exemplars, |labels| omitted(labels, &SampleBuffer::default()));
        self.write(
            target,
            (span, Partition::of(block.meta())),
            (&labels, exemplars),
            |position| {
                let (series, mut samples) = (&found[position], SampleBuffer::default());
                for reference in series.chunks.iter().filter(|chunk| chunk.range().overlaps(span)) {
                    let chunk = block.chunk(reference).map_err(text);
                    let read =
                        chunk.and_then(|chunk| decode(chunk.encoding, &chunk.data, span, &mut samples).map_err(text));
                    if let Err(error) = read {
                        // Skip the damaged chunk. Queries cannot read it either, so the copy loses nothing.
                        block.mark_damaged(&error);
                    }
                }
                let mut intervals = tombstones.of(series.id).to_vec();
                for interval in omitted(&series.labels, &samples) {
                    add_interval(&mut intervals, interval);
                }
                let mut chunks = Vec::new();
                for chunk in encode_samples(&samples) {
                    remove_intervals(chunk, &intervals, &mut chunks).map_err(text)?;
                }
                Ok(chunks)
            },
        )
    }
}

/// Copies what the deletion removes from the local blocks to undo blocks of `id`.
pub(super) fn copy_blocks(core: &Core, deletion: &Deletion, id: Ulid) -> Result<Vec<Ulid>, String> {
    let (copier, mut written) = (Copier::new(core, &deletion.tenant), Vec::new());
    let blocks = core.blocks.of(&deletion.tenant, deletion.range);
    for local in blocks.iter().filter(|local| !local.state().is_bucket_only()) {
        let copy = || {
            let block = local.block.open().map_err(text)?;
            let found = copier.find(&block, &deletion.selectors, deletion.range)?;
            let target = Target::Undo(id, local.state().shipped().map(|_| local.bucket_id()));
            copier.copy((&block, &found), deletion.range, target, |_, _| Vec::new())
        };
        written.extend(copy().map_err(|reason| format!("block {}: {reason}", local.ulid))?);
    }
    Ok(written)
}

/// Copies what the deletion removes from the head, which must not change meanwhile.
pub(super) fn copy_head(core: &Core, deletion: &Deletion, id: Ulid) -> Result<Vec<Ulid>, String> {
    let (tenant, now) = (&deletion.tenant, core.env.clock.now());
    let (copier, mut slots) = (Copier::new(core, tenant), RoaringBitmap::new());
    for selector in &deletion.selectors {
        slots |= core.head.find(tenant, selector).exact(&core.head).0;
    }
    let read = |slot: u32, range: TimeRange| {
        let (mut open, mut chunks) = (Vec::new(), Chunks::new());
        core.head.with(slot, |shard, row| {
            shard.copy_open_in(row, range, &mut open);
            shard.copy_chunks(row, range, std::mem::take(&mut open).into(), &mut chunks);
        });
        let mut inside = SampleBuffer::default();
        for chunk in encode_samples(&merged(&mut chunks).map_err(text)?) {
            decode(chunk.encoding, &chunk.data, range, &mut inside).map_err(text)?;
        }
        Ok::<_, String>(inside)
    };
    // Write one undo block per time range that a cut would use, so that a compactor can merge the blocks once they are
    // restored.
    let ranges = BlockRanges::new(now, core.expired_before(tenant, now));
    let (mut series, mut spans) = (Vec::new(), BTreeMap::<Timestamp, TimeRange>::new());
    for slot in &slots {
        let samples = read(slot, deletion.range)?;
        let labels = core.head.index.read().labels(slot);
        let Some(labels) = labels.filter(|_| !samples.is_empty()) else {
            continue;
        };
        copier.charge(&labels, 0)?;
        series.push((labels, slot));
        let histograms = samples.histograms.iter().map(|sample| sample.at);
        for at in samples.timestamps.iter().copied().chain(histograms) {
            let span = spans.entry(ranges.start(at)).or_insert(TimeRange::new(at, at));
            *span = TimeRange::new(span.min.min(at), span.max.max(at));
        }
    }
    series.sort_unstable();
    let tenant_id = core.head.index.read().tenant_id(tenant);
    let mut exemplars = tenant_id.map_or_else(Vec::new, |id| core.extras.lock().exemplars(id, deletion.range));
    exemplars.retain(|stored| slots.contains(stored.slot));
    for at in exemplars.iter().map(|stored| stored.exemplar.at) {
        spans
            .entry(ranges.start(at))
            .and_modify(|span| span.min = span.min.min(at));
    }
    let (labels, mut written) = (Vec::from_iter(series.iter().map(|(labels, _)| labels)), Vec::new());
    for span in spans.into_values() {
        let chunks_of = |position: usize| Ok(encode_samples(&read(series[position].1, span)?));
        written.extend(copier.write(
            Target::Undo(id, None),
            (span, Partition::default()),
            (&labels, core.with_labels(&exemplars)),
            chunks_of,
        )?);
    }
    Ok(written)
}

fn matches_any(selectors: &[Vec<Matcher>], labels: &Labels) -> bool {
    let matches = |matcher: &Matcher| matcher.matches(labels.get(&matcher.name).unwrap_or(""));
    selectors.iter().any(|selector| selector.iter().all(matches))
}

/// Opens an undo block. The inner error means that it is permanently damaged.
pub(super) fn open(core: &Core, id: Ulid, ulid: Ulid) -> Result<Result<Block, String>, String> {
    match Block::open(&*core.env.fs, &core.deletions.undo_dir(id).join(ulid.to_string())) {
        Err(BlockError::Io(error)) if is_process_error(&error) => Err(error.to_string()),
        opened => Ok(opened.map_err(text)),
    }
}

/// Applies `deletion`, which cannot be cancelled, to the undo blocks of earlier deletions, so that cancelling those
/// does not restore its samples.
pub(super) fn erase(core: &Core, deletion: &Deletion) -> Result<(), String> {
    let copier = Copier::new(core, &deletion.tenant);
    let is_relevant = |record: &Arc<DeletionRecord>| record.request.tenant() == deletion.tenant.as_str();
    for record in core.deletions.all().into_iter().filter(is_relevant) {
        let (id, mut undo) = (record.request.id(), Vec::new());
        for &(ulid, sequence) in &record.undo {
            let Ok(block) = open(core, id, ulid)? else {
                tracing::error!(deletion = %id, block = %ulid, "removing a damaged undo block");
                continue;
            };
            // Search all times if the block has exemplars, because a series can have exemplars in a time range where it
            // has no chunk.
            let has_exemplars = block.has_exemplars() && content_span(block.meta()).overlaps(deletion.range);
            let range = if has_exemplars { TimeRange::ALL } else { deletion.range };
            if copier.find(&block, &deletion.selectors, range)?.is_empty() {
                undo.push((ulid, sequence));
                continue;
            }
            let all = copier.find(&block, &[Vec::new()], TimeRange::ALL)?;
            let omitted = |labels: &Labels, _: &SampleBuffer| {
                Vec::from_iter(matches_any(&deletion.selectors, labels).then_some(deletion.range))
            };
            let target = Target::Undo(id, upload_of(&block));
            let rest = copier.copy((&block, &all), TimeRange::ALL, target, omitted)?;
            undo.extend(rest.map(|ulid| (ulid, sequence)));
        }
        match undo == record.undo {
            // The record is unchanged, but an earlier attempt may have left a replaced undo block on disk.
            true => core.deletions.sweep(id).map_err(text)?,
            false => {
                let record = DeletionRecord {
                    undo,
                    ..(*record).clone()
                };
                core.deletions.save(record).map_err(text)?;
            }
        }
    }
    Ok(())
}

/// Turns the undo blocks of a cancelled deletion into local blocks and returns warnings. Repeating the call after a
/// failure is safe: it can only create duplicate samples. `in_bucket` are the [`uploads`] that the bucket has
/// confirmed.
pub(super) fn restore(
    core: &Core,
    tenant: &Tenant,
    cancelled: &DeletionRecord,
    in_bucket: &BTreeSet<Ulid>,
) -> Result<Vec<String>, String> {
    let (copier, id, mut warnings) = (Copier::new(core, tenant), cancelled.request.id(), Vec::new());
    let (mut others, visible) = (Vec::new(), cancelled.visible());
    for record in core.deletions.all() {
        if record.state != DeletionState::Cancelled && record.request.tenant() == tenant.as_str() {
            let selectors = rewrite_selectors(record.request.matchers().map_err(text)?, &record.visible());
            others.push((record, selectors));
        }
    }
    others.sort_by_key(|(record, _)| record.sequence);
    for &(ulid, sequence) in &cancelled.undo {
        let damaged = |reason: &str| format!("undo block {ulid} is damaged, and not all of it is restored: {reason}");
        let block = match open(core, id, ulid)? {
            Ok(block) => block,
            Err(reason) => {
                warnings.push(damaged(&reason));
                continue;
            }
        };
        let mut later = Vec::from_iter(&others);
        later.retain(|(record, _)| record.sequence > sequence && record.range().overlaps(content_span(block.meta())));
        // Returns the time ranges of a series that must not be restored: those covered by the first `count` later
        // deletions, and those replaced by corrections.
        let omitted = |count: usize, labels: &Labels, samples: &SampleBuffer| {
            let mut intervals = Vec::new();
            if !cancelled.corrections.is_empty() {
                let shown = (visible.iter()).fold(labels.clone(), |labels, (name, value)| labels.with(name, value));
                intervals = cancelled.corrections.replaced(&shown, samples);
            }
            let covering = later[..count].iter().filter(|(_, own)| matches_any(own, labels));
            intervals.extend(covering.map(|(record, _)| record.range()));
            intervals
        };
        for (position, (record, selectors)) in later.iter().enumerate() {
            let Some(mut heir) = core.deletions.get(record.request.id()) else {
                continue;
            };
            if heir.state == DeletionState::Undecided {
                let found = copier.find(&block, selectors, heir.range())?;
                let target = Target::Undo(heir.request.id(), upload_of(&block));
                let omitted = |labels: &Labels, samples: &SampleBuffer| omitted(position, labels, samples);
                if let Some(ulid) = copier.copy((&block, &found), heir.range(), target, omitted)? {
                    heir.undo.push((ulid, heir.sequence));
                    core.deletions.save(heir).map_err(text)?;
                }
            }
        }
        let all = copier.find(&block, &[Vec::new()], TimeRange::ALL)?;
        let omitted = |labels: &Labels, samples: &SampleBuffer| omitted(later.len(), labels, samples);
        let copy = |target| copier.copy((&block, &all), TimeRange::ALL, target, omitted);
        let (upload, locals) = (upload_of(&block), core.blocks.of(tenant, block.meta().range()));
        let is_restored = match locals.iter().find(|local| Some(local.bucket_id()) == upload) {
            // No record lists this copy, so it is removed together with the undo blocks.
            Some(local) => match copy(Target::Undo(id, None))? {
                Some(rest) => refill(core, local, &open(core, id, rest)??)?,
                None => true,
            },
            None => upload.is_some_and(|upload| in_bucket.contains(&upload)),
        };
        if !is_restored && let Some(ulid) = copy(Target::Local)? {
            let opened = core.blocks.open_block(ulid);
            let (block, tenant) = opened.inspect_err(|error| core.blocks.quarantine_block(ulid, &error.to_string()))?;
            let local = core.blocks.add_marked(core.blocks.next_mark(), block, tenant);
            local.change(|state| (state.health, state.copies) = (Health::Verified, Copies::None));
        }
        warnings.extend(block.is_damaged().then(|| damaged("a chunk is unreadable")));
    }
    Ok(warnings)
}
