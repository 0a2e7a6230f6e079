//! Second stage of replay: applies decoded steps to the head.
//!
//! Duplicate samples are skipped as in a commit, so the checkpoint and the segments may overlap. Samples that a local
//! block already holds are skipped too.

use super::{
    Stopped,
    checkpoint::restore,
    decode::Step,
    floats::{Cut, Cuts, Floats, is_cut, note},
    losses::{Losses, Order, Owner},
    selection::Selection,
    series_table::Slots,
};
use crate::{
    checkpoint::CheckpointSummary,
    codec::Damage,
    commit::{delete, out_of_order},
    head::{
        chunk::NEVER,
        extras::StoredExemplar,
        out_of_order::Plain,
        shard::{PREFETCH_SERIES, SHARD_SLOTS, Shard, row_of, shard_of},
    },
    series_admission::posting_bytes,
    state::{
        Committer, Core, TenantState,
        ended_series::identity,
        local_blocks::{BlockState, Break, Health, LocalBlock, is_absorbed},
    },
    wal::{floats::FloatRuns, histograms::HistogramEntry, out_of_order::OooEntry},
};
use model::{
    label::Labels,
    sample::{Exemplar, SampleBuffer},
    tenant::Tenant,
    time::{BLOCK_RANGE_MS, TimeRange, Timestamp, block_start},
    verdict::Verdict,
};
use rayon::iter::{IndexedParallelIterator as _, IntoParallelRefIterator as _, ParallelIterator as _};
use std::{
    collections::{BTreeMap, HashMap, HashSet},
    io,
    sync::Arc,
};
use storage::{
    block::Block,
    chunk::decode,
    index::{ChunkRef, Scan},
};
use ulid::Ulid;

/// Maximum number of `Cut` entries used to record exactly which timestamps are already in blocks. With irregular
/// timestamps there may be one entry per two samples, at 24 bytes each.
const CUTS_MAX: usize = 4_000_000;

/// `SERIES_BYTES` approximates the head's bytes per series, excluding label texts. The other two approximate the memory
/// that [`crate::HeadMemory`] does not count (posting lists and allocator overhead), per series and per distinct label
/// text.
const SERIES_BYTES: usize = 256;
const UNCOUNTED_SERIES_BYTES: usize = 48;
const UNCOUNTED_SYMBOL_BYTES: usize = 32;

/// The approximate size of an open histogram chunk's encoder.
const HISTOGRAM_ENCODER_BYTES: usize = 3 << 10;

/// The overhead in bytes of a series' entry in `Rebuild::cuts`.
const CUTS_ENTRY_BYTES: usize = 128;

/// Counts from applying the steps.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Rebuilt {
    /// Samples added to the head.
    pub(crate) samples: u64,
    /// Samples dropped because a record that they depend on was lost.
    pub(crate) dropped: u64,
    /// The number and total size of records that could not be decoded.
    pub(crate) damaged: u64,
    pub(crate) damaged_bytes: u64,
}

impl Rebuilt {
    fn damaged(&mut self, sequence: u64, bytes: u64, damage: Damage) {
        self.damaged += 1;
        self.damaged_bytes += bytes;
        tracing::error!(sequence, %damage, "invalid record in the write-ahead log");
    }
}

/// Rebuilds a head from decoded steps.
pub(crate) struct Rebuild<'a> {
    core: &'a Core,
    /// The committer, taken out of its mutex for the duration of replay. Nothing is committed or cut until replay puts
    /// it back.
    committer: Committer,
    slots: Slots,
    /// For each series slot, the timestamps whose samples are already in local blocks.
    slot_cuts: Cuts,
    /// The slot found by the previous lookup of a series number, used as a hint for the next.
    last: u32,
    /// Checkpoint payloads that are not yet applied.
    checkpoint_payloads: Vec<Vec<u8>>,
    /// Floats that are not yet applied.
    floats: Floats,
    /// For each series identity, the timestamps of samples that are already in a local block. The checkpoint or the WAL
    /// segments may hold these samples too.
    cuts: HashMap<u128, Vec<Cut>>,
    /// Local blocks that may hold samples of the WAL, by tenant. They are read when the tenant's first series is
    /// replayed.
    unread_blocks: BTreeMap<Tenant, Vec<Arc<LocalBlock>>>,
    /// Whether a quarantined block may have held samples that are in the WAL.
    is_one_missing: bool,
    /// How many more `Cut` entries may be spent on recording a block's exact timestamps rather than whole ranges.
    exact_left: usize,
    selection: &'a Selection<'a>,
    /// Sequence number of the newest local block when the WAL was opened. Later blocks come from other replay passes
    /// and hold other series.
    blocks_added: u32,
    /// `room` is the memory limit of the replay. `side_bytes` is the memory used by the tables of already cut ranges
    /// and of ended series.
    room: usize,
    side_bytes: usize,
    /// Buffers of applied records, for reuse by the decoder.
    free_buffers: Vec<FloatRuns>,
    rebuilt: Rebuilt,
    losses: Losses,
    now: Timestamp,
}

impl<'a> Rebuild<'a> {
    pub(crate) fn new(core: &'a Core, selection: &'a Selection<'a>, blocks_added: u32, room: usize) -> Self {
        let mut committer = std::mem::take(&mut *core.committer.lock());
        committer.next_number = committer.next_number.max(1);
        core.head.index.write().defer_postings();
        let mut slots = Slots::default();
        slots.skips_unknown = !selection.is_final();
        Self {
            core,
            committer,
            slots,
            unread_blocks: BTreeMap::new(),
            is_one_missing: false,
            exact_left: CUTS_MAX.min(room / 4 / size_of::<Cut>()),
            selection,
            blocks_added,
            room,
            side_bytes: 0,
            slot_cuts: Cuts::default(),
            last: 0,
            checkpoint_payloads: Vec::new(),
            floats: Floats::default(),
            cuts: HashMap::new(),
            free_buffers: Vec::new(),
            rebuilt: Rebuilt::default(),
            losses: Losses::default(),
            now: core.env.clock.now(),
        }
    }

    /// Applies the checkpoint's summary and finds the local blocks that are not in `summary.absorbed`. Their samples
    /// may still be in the checkpoint or the segments, and must not enter the head again.
    pub(crate) fn begin(&mut self, summary: &CheckpointSummary) -> io::Result<()> {
        self.committer.reserve_through(summary.next_number.saturating_sub(1));
        for (tenant, until) in &summary.cut_until {
            self.tenant(tenant).cut_until = Some(*until);
        }
        let absorbed: HashSet<Ulid> = summary.absorbed.iter().copied().collect();
        for local in self.core.blocks.all() {
            // If the block must be read from the bucket, switch to it without the usual delay, since readers of the
            // bucket list its blocks when they start.
            local.leave_to_bucket(&self.core.external_labels(&local.tenant), self.now);
            if is_absorbed(local.block.meta(), &absorbed) {
                local.change(BlockState::set_absorbed);
            }
            let is_relevant = local.added <= u64::from(self.blocks_added) && self.selection.has_tenant(&local.tenant);
            if is_relevant && !local.state().is_absorbed() {
                self.unread_blocks.entry(local.tenant.clone()).or_default().push(local);
            } else {
                self.note_block(&local);
            }
        }
        // `absorbed` lists the blocks whose samples are no longer in the WAL. It includes the blocks that were
        // quarantined before the checkpoint was written.
        self.is_one_missing = self.core.blocks.find_quarantined_in_wal(&absorbed)?;
        Ok(())
    }

    fn note_block(&mut self, local: &LocalBlock) {
        if local.block.meta().is_restored {
            return;
        }
        let window = block_start(local.range().max);
        let tenant = self.tenant(&local.tenant);
        tenant.cut_until = tenant.cut_until.max(Some(window + BLOCK_RANGE_MS));
        if local.range() != TimeRange::new(window, window + BLOCK_RANGE_MS - 1) {
            tenant.partly_cut.insert(window);
        }
    }

    fn tenant(&mut self, tenant: &Tenant) -> &mut TenantState {
        let id = self.core.ensure_tenant(&mut self.committer, tenant, self.now);
        &mut self.committer.tenants[id as usize]
    }

    /// Verifies a tenant's local blocks and loads which samples they hold, so that replay can skip those. Runs before
    /// the tenant's first series.
    fn read_blocks(&mut self, tenant: &Tenant) -> Result<(), Stopped> {
        let (mut intact, mut is_one_missing) = (Vec::new(), self.is_one_missing);
        for local in self.unread_blocks.remove(tenant).unwrap_or_default() {
            if (local.state().health != Health::Verified || local.block.is_damaged())
                && let Err(reason) = local.verify()?
            {
                // The damaged block's samples are still in the WAL, so they are replayed and cut again.
                self.core.blocks.quarantine_block(local.ulid, &reason);
                tracing::warn!("a block was quarantined; replaying its samples to cut it again");
                is_one_missing = true;
                continue;
            }
            local.change(BlockState::set_verified);
            self.note_block(&local);
            intact.push(local);
        }
        for local in intact {
            if let Err(reason) = self.load_cuts(&local, is_one_missing) {
                tracing::warn!(block = %local.ulid, reason, "cannot determine the contents of a block; replaying its samples to cut it again");
            }
            if self.side_bytes > self.room {
                return Err(Stopped::Full);
            }
        }
        Ok(())
    }

    /// Records which samples an intact block has, stopping if the replay's memory limit is reached. With `one_by_one`,
    /// records exact timestamps instead of ranges, because a range may include samples that only a missing block had.
    fn load_cuts(&mut self, local: &LocalBlock, one_by_one: bool) -> Result<(), String> {
        let block = local.block.open().map_err(|error| error.to_string())?;
        let index = block.index();
        let mut scan = Scan::new(index, &[], TimeRange::ALL, false).map_err(|error| error.to_string())?;
        while self.side_bytes <= self.room {
            let batch = scan.next_batch(index, 1024).map_err(|error| error.to_string())?;
            if batch.is_empty() {
                break;
            }
            let mut bytes = 0;
            for series in batch {
                let identity = identity(&local.tenant, &series.labels);
                if !self.selection.has_series(|| identity) {
                    continue;
                }
                let cuts = match one_by_one.then(|| exactly(&block, &series.chunks)) {
                    None => spans(&series.chunks),
                    Some(Ok(cuts)) if cuts.len() <= self.exact_left => {
                        self.exact_left -= cuts.len();
                        cuts
                    }
                    // The block's exact timestamps are not available, so skip none of its samples: they are replayed
                    // and cut a second time.
                    Some(_) => spans(&series.chunks).into_iter().map(Cut::end_only).collect(),
                };
                let known = self.cuts.entry(identity).or_default();
                bytes += CUTS_ENTRY_BYTES * usize::from(known.is_empty()) + 2 * size_of_val(&cuts[..]);
                known.reserve_exact(cuts.len());
                known.extend(cuts);
            }
            self.add_side_bytes(&local.tenant, bytes);
        }
        Ok(())
    }

    fn add_side_bytes(&mut self, tenant: &Tenant, bytes: usize) {
        self.side_bytes += bytes;
        self.tenant(tenant).replayed_bytes += bytes;
    }

    /// Returns how many more bytes the replay may use, given that its decoder holds `decoder_bytes`, or `None` if it is
    /// over the limit.
    pub(crate) fn room_left(&self, decoder_bytes: usize) -> Option<usize> {
        if self.room == usize::MAX {
            return Some(usize::MAX);
        }
        // Posting lists that are not built yet do not count towards the memory limit, so build them once they could
        // take more than a quarter of it.
        let deferred = self.core.head.index.read().deferred_postings_max();
        if posting_bytes(deferred) > self.room / 4 {
            self.core.head.index.write().build_postings();
        }
        let head = self.core.head.memory();
        let shards = self.committer.shards.iter();
        let encoders = shards.map(|shard| shard.lock().open_histograms()).sum::<usize>() * HISTOGRAM_ENCODER_BYTES;
        let ledger = self.core.series_admission.ledger.lock();
        let index = self.core.head.index.read();
        let uncounted = index.len() * UNCOUNTED_SERIES_BYTES + index.symbol_bound() as usize * UNCOUNTED_SYMBOL_BYTES;
        let uncounted = uncounted.max(posting_bytes(index.posting_counts()));
        let used = head.index + head.samples + uncounted + encoders + self.core.head.ooo_bytes();
        // Series that stay in the head are charged to the memory budget in advance for their future samples. That
        // charge must also fit the limit, to leave room for writes.
        let charged = match self.selection.is_final() {
            true => (ledger.footprint.bytes(&index) + encoders) / 10 * 9,
            false => 0,
        };
        // Subtract the decoder's memory, but keep at least a third of the limit: replaying fewer series would not make
        // the decoder smaller.
        let room = self.room.saturating_sub(decoder_bytes).max(self.room / 3);
        let left = room.checked_sub(used + self.slots.memory() + self.side_bytes + self.losses.memory())?;
        Some(left.min(self.room.checked_sub(charged)?))
    }

    /// Applies steps in order. Returns the float buffers for reuse.
    pub(crate) fn take(&mut self, steps: Vec<Step>) -> Result<Vec<FloatRuns>, Stopped> {
        steps.into_iter().try_for_each(|step| self.take_step(step))?;
        self.flush_pending();
        Ok(std::mem::take(&mut self.free_buffers))
    }

    fn take_step(&mut self, step: Step) -> Result<(), Stopped> {
        // Floats and checkpoint series are applied in batches. Flush those before any step that must be ordered after
        // them.
        let must_flush = match step {
            Step::Histograms(_) | Step::Started(_) | Step::OutOfOrder(_) | Step::Delete(_) => true,
            // The extent of a loss depends on the newest sample of each series.
            Step::Dropped(_) | Step::Break(..) | Step::Damaged(..) => true,
            Step::Floats(_) | Step::Exemplars(_) => !self.checkpoint_payloads.is_empty(),
            Step::CheckpointSeries(_) => !self.floats.is_empty(),
            _ => false,
        };
        if must_flush {
            self.flush_pending();
        }
        if self.selection.is_final() {
            self.follow_losses(&step);
        }
        match step {
            Step::Series(tenant, mut series) | Step::RepeatedSeries(tenant, mut series) => {
                self.select(&tenant, &mut series);
                if !series.is_empty() {
                    self.read_blocks(&tenant)?;
                    self.series(&tenant, &series);
                }
            }
            Step::Metadata(..) | Step::Exemplars(_) | Step::Ends(..) if !self.selection.is_final() => {}
            Step::Ends(tenant, _) if !self.selection.has_tenant(&tenant) => {}
            Step::Floats(record) => self.queue_floats(record),
            Step::Histograms(entries) => entries.iter().for_each(|entry| self.histogram(entry)),
            Step::Started(entries) => entries.iter().for_each(|entry| self.started(entry)),
            Step::Metadata(tenant, all) => {
                let id = self.core.ensure_tenant(&mut self.committer, &tenant, self.now);
                let max = self.core.settings.tenant_metadata_max;
                let mut extras = self.core.extras.lock();
                for metadata in &all {
                    let admission = &self.core.series_admission;
                    if extras.admits_metadata(id, metadata, admission.memory_share()) {
                        extras.put_metadata(id, metadata, max);
                    } else if !extras.has_metadata(id, metadata) {
                        admission.count_dropped_metadata(1);
                    }
                }
            }
            Step::Exemplars(all) => all
                .into_iter()
                .for_each(|(number, exemplar)| self.exemplar(number, exemplar)),
            Step::OutOfOrder(entries) => entries.into_iter().for_each(|entry| self.ooo(entry)),
            Step::Delete(deletion) => {
                self.core.head.index.write().build_postings();
                delete::apply(self.core, &mut self.committer, &deletion);
            }
            Step::CheckpointSeries(payload) => self.checkpoint_payloads.push(payload),
            Step::Ends(tenant, ends) => {
                self.add_side_bytes(&tenant, size_of_val(&ends[..]));
                self.tenant(&tenant).ends.restore(&ends);
            }
            Step::Dropped(record) => self.rebuilt.dropped += record.bits.len() as u64,
            Step::Damaged(sequence, bytes, damage) => self.rebuilt.damaged(sequence, bytes, damage),
            Step::Break(..) | Step::LateNote(..) | Step::Nothing => {}
        }
        Ok(())
    }

    /// Tells `losses` about a step that is not applied yet.
    fn follow_losses(&mut self, step: &Step) {
        let (losses, committer, slots) = (&mut self.losses, &self.committer, &self.slots);
        let owner = |number| Owner::of(number, slots, committer);
        match step {
            Step::Break(place) => losses.begin(*place, committer),
            Step::LateNote(tenant, range) => losses.noted(tenant, *range, committer),
            Step::Damaged(first, ..) => {
                let (first, next) = (*first, first.saturating_add(1));
                losses.begin(Break::Records { first, next }, committer);
            }
            Step::Series(_, series) => losses.created(series.iter().map(|(number, _)| *number)),
            Step::Floats(record) => losses.samples(Order::InOrder, record.spans(), owner),
            Step::Dropped(record) => losses.dropped(record.spans(), owner),
            Step::Histograms(all) => {
                let spans = all.iter().map(|one| (one.number, 1, TimeRange::new(one.at, one.at)));
                losses.samples(Order::InOrder, spans, owner);
            }
            Step::Started(all) | Step::OutOfOrder(all) => {
                let spans = all.iter().map(|one| (one.number, 1, TimeRange::new(one.at, one.at)));
                let is_late = matches!(step, Step::OutOfOrder(_));
                losses.samples(if is_late { Order::Late } else { Order::InOrder }, spans, owner);
            }
            _ => {}
        }
    }

    /// Removes from `series` those that this replay does not load.
    fn select(&mut self, tenant: &Tenant, series: &mut Vec<(u64, Labels)>) {
        let has_tenant = self.selection.has_tenant(tenant);
        series.retain(|(number, labels)| {
            let is_selected = has_tenant && self.selection.has_series(|| identity(tenant, labels));
            if !is_selected && self.selection.is_final() {
                self.committer.reserve_through(*number);
                self.slots.skipped.insert(*number);
            }
            is_selected
        });
    }

    fn series(&mut self, tenant: &Tenant, series: &[(u64, Labels)]) {
        let id = self.core.ensure_tenant(&mut self.committer, tenant, self.now);
        let hashes: Vec<u64> = {
            let index = self.core.head.index.read();
            let index = &*index;
            let hash = |(_, labels): &(u64, Labels)| index.hash(id, labels);
            series.par_iter().with_min_len(64).map(hash).collect()
        };
        for (index, ((number, labels), &hash)) in series.iter().zip(&hashes).enumerate() {
            if index.is_multiple_of(PREFETCH_SERIES) {
                let group = hashes[index..].iter().take(PREFETCH_SERIES);
                let index = self.core.head.index.read();
                group.for_each(|hash| index.prefetch_hash(*hash));
            }
            if self.slots.contains(*number) {
                continue;
            }
            // A series that was dropped and recreated has two numbers, which map to the same slot.
            let slot = self
                .core
                .find_or_create_series(&mut self.committer, id, *number, hash, labels);
            self.slots.add(*number, slot);
            self.committer.tenants[id as usize].replayed_bytes += SERIES_BYTES + labels.raw().0.len();
            if !self.cuts.is_empty()
                && let Some(cuts) = self.cuts.get(&identity(tenant, labels))
            {
                self.slot_cuts.0.insert(slot, cuts.clone());
            }
        }
    }

    /// Resolves the series of a float record and queues its samples for [`Self::flush_pending`].
    fn queue_floats(&mut self, record: FloatRuns) {
        let mut from = 0;
        for run in &record.runs {
            let mut skip = 0;
            while skip < run.count {
                // A run with its own timestamps (a column) belongs to one series. Any other run has one sample for each
                // of several consecutive series.
                let (number, wanted) = match run.times {
                    Some(_) => (run.first, 1),
                    None => (run.first.wrapping_add(u64::from(skip)), run.count - skip),
                };
                let found = self.slots.find_run(&mut self.last, number, wanted);
                let count = match run.times {
                    Some(_) => run.count,
                    None => found.map_or(1, |(_, count)| count),
                };
                match found {
                    Some((slot, _)) => self.floats.add(slot, run, from, skip, count),
                    None => self.unknown(number, u64::from(count)),
                }
                skip += count;
            }
            from += run.count;
        }
        self.floats.end_record(record);
    }

    /// Drops samples of an unknown series number. If its series record was lost, reserves the number so that it is
    /// never reused.
    fn unknown(&mut self, number: u64, samples: u64) {
        if self.slots.is_lost(number) {
            self.committer.reserve_through(number);
            self.rebuilt.dropped += samples;
        }
    }

    /// Applies the queued checkpoint payloads and floats to the head.
    fn flush_pending(&mut self) {
        if !self.checkpoint_payloads.is_empty() {
            self.put_checkpoint_payloads();
        }
        let Committer { shards, tenants, .. } = &mut self.committer;
        self.rebuilt.samples += self
            .floats
            .put(shards, tenants, &self.slot_cuts, &mut self.free_buffers);
    }

    fn histogram(&mut self, entry: &HistogramEntry) {
        let HistogramEntry { number, at, histogram } = entry;
        self.append(*number, *at, None, |shard, row| {
            shard.append_histogram(row, *at, histogram)
        });
    }

    fn started(&mut self, OooEntry { number, at, value }: &OooEntry) {
        let bits = match value.plain() {
            Plain::Float(bits) => Some(bits),
            Plain::Histogram(_) => None,
        };
        self.append(*number, *at, bits, |shard, row| shard.append(row, *at, value));
    }

    /// Calls `append` for an in-order sample, unless the head or a block already has the sample. `bits` is the value of
    /// a float, or `None` for a histogram.
    fn append(
        &mut self,
        number: u64,
        at: Timestamp,
        bits: Option<u64>,
        append: impl FnOnce(&mut Shard, usize) -> bool,
    ) {
        let Some(slot) = self.slots.find(&mut self.last, number) else {
            return self.unknown(number, 1);
        };
        let Committer { shards, tenants, .. } = &mut self.committer;
        let (mut shard, row) = (shards[shard_of(slot)].lock(), row_of(slot));
        if at <= shard.hot[row].last_at {
            return;
        }
        if is_cut(self.slot_cuts.of(slot), at) {
            return shard.catch_up(row, at, bits);
        }
        self.rebuilt.samples += 1;
        let tenant = &mut tenants[shard.hot[row].tenant as usize];
        let begins = append(&mut shard, row);
        note(tenant, begins.then_some(at), (at, at));
    }

    fn ooo(&mut self, OooEntry { number, at, value }: OooEntry) {
        let Some(slot) = self.slots.find(&mut self.last, number) else {
            return self.unknown(number, 1);
        };
        let Committer { shards, tenants, .. } = &mut self.committer;
        let (mut shard, row) = (shards[shard_of(slot)].lock(), row_of(slot));
        let tenant = &mut tenants[shard.hot[row].tenant as usize];
        self.rebuilt.samples += u64::from(out_of_order::restore(&mut shard, row, at, value, tenant));
    }

    /// Applies the queued checkpoint payloads to the head.
    fn put_checkpoint_payloads(&mut self) {
        let (payloads, mut has_damage) = (std::mem::take(&mut self.checkpoint_payloads), false);
        let Committer { shards, tenants, .. } = &mut self.committer;
        for mut restored in restore(&payloads, shards, &self.slots, &self.slot_cuts) {
            restored.update_tenants(tenants);
            self.rebuilt.samples += restored.samples;
            self.rebuilt.dropped += restored.dropped;
            if let Some((bytes, damage)) = restored.damage {
                self.rebuilt.damaged(0, bytes, damage);
                has_damage = true;
            }
        }
        if has_damage {
            self.losses.begin(Break::Checkpoint(0), &self.committer);
        }
    }

    fn exemplar(&mut self, number: u64, exemplar: Exemplar) {
        let Some(slot) = self.slots.find(&mut self.last, number) else {
            return;
        };
        let tenant = self.committer.shards[shard_of(slot)].lock().hot[row_of(slot)].tenant;
        let max = self
            .core
            .settings
            .exemplars_max(&self.committer.tenants[tenant as usize].tenant);
        if max == 0 {
            return;
        }
        let mut extras = self.core.extras.lock();
        // Store the exemplar under the series' current number, which differs from the logged one if the series was
        // dropped and recreated.
        let number = self.core.head.index.read().number(slot);
        if extras.judge(tenant, number, &exemplar) == Verdict::Written {
            extras.make_room(tenant, &exemplar, self.core.series_admission.memory_share());
            extras.put_exemplar(tenant, StoredExemplar { slot, number, exemplar }, max);
        }
    }

    /// Advances each series' newest timestamp to that of its newest sample in a local block. A block may have newer
    /// samples than the checkpoint and segments: unacknowledged ones that were cut before they reached the WAL. A new
    /// sample that is not newer than those must not be appended in order, because the next replay would skip it as
    /// already cut.
    fn catch_up_with_blocks(&mut self) {
        for (slot, cuts) in &self.slot_cuts.0 {
            let (mut shard, row) = (self.committer.shards[shard_of(*slot)].lock(), row_of(*slot));
            let until = cuts.iter().map(|cut| cut.until).max().unwrap_or(NEVER);
            shard.catch_up(row, until, None);
        }
    }

    /// For each series that ended and was then recreated, restores its remembered last sample as its newest, unless it
    /// has a newer one. The WAL does not record this step.
    fn catch_up_with_ends(&mut self) {
        let Committer { shards, tenants, .. } = &self.committer;
        let index = self.core.head.index.read();
        for (number, shard) in shards.iter().enumerate() {
            let mut shard = shard.lock();
            for row in 0..shard.hot.len() {
                let hot = &shard.hot[row];
                if let Some(TenantState { tenant, ends, .. }) = tenants.get(hot.tenant as usize)
                    && ends.newest().is_some_and(|newest| hot.last_at < newest)
                    && let Some(labels) = index.labels((number * SHARD_SLOTS + row) as u32)
                    && let Some(end) = ends.find(identity(tenant, &labels))
                {
                    shard.catch_up(row, end.at, end.bits());
                }
            }
        }
    }

    /// Ends an unfinished replay. The incomplete head stays in place, so that the caller can measure and clear it.
    pub(crate) fn abandon(self) {
        *self.core.committer.lock() = self.committer;
    }

    /// Finishes rebuilding the head, including its posting lists, and returns the committer to its mutex. Records
    /// what damage has cost; the records up to sequence number `durable` are known to have been on disk.
    pub(crate) fn finish(mut self, durable: u64) -> Rebuilt {
        for local in std::mem::take(&mut self.unread_blocks).into_values().flatten() {
            // This block was never read, because the WAL has no series of its tenant.
            if self.selection.is_final() {
                local.change(BlockState::set_absorbed);
            }
            self.note_block(&local);
        }
        if self.selection.is_final() {
            // Blocks that were cut from the undamaged head have the samples.
            let cut = |tenant: &Tenant| {
                let mut blocks = self.core.blocks.of(tenant, TimeRange::ALL);
                blocks.retain(|local| self.selection.has_tenant(tenant) && !local.state().is_absorbed());
                Vec::from_iter(blocks.iter().map(|local| local.range()))
            };
            let owner = |number| Owner::of(number, &self.slots, &self.committer);
            std::mem::take(&mut self.losses).record(self.core, &self.committer, durable, owner, cut);
        }
        self.cuts = HashMap::new();
        self.core.head.index.write().build_postings();
        self.catch_up_with_ends();
        self.catch_up_with_blocks();
        for tenant in &mut self.committer.tenants {
            // The tenant's oldest uncut window shows how far back its data goes.
            if let Some((&first, _)) = tenant.windows.first_key_value() {
                tenant.since = tenant.since.min(first);
            }
        }
        *self.core.committer.lock() = self.committer;
        out_of_order::forget_cut(self.core, self.blocks_added);
        self.core.ooo_memory.recount(&self.core.head);
        self.rebuilt
    }
}

/// Returns one `Cut` that covers the whole time range of `chunks`. A block normally has all of a series' in-order
/// samples in that range.
fn spans(chunks: &[ChunkRef]) -> Vec<Cut> {
    let from = chunks.iter().map(|chunk| chunk.min_time).min();
    let until = chunks.iter().map(|chunk| chunk.max_time).max();
    let cut = |(from, until)| Cut { from, until, step: 1 };
    from.zip(until).map(cut).into_iter().collect()
}

/// Returns `Cut`s (sets of timestamps that a block already has) with exactly the timestamps of the samples in
/// `chunks`.
fn exactly(block: &Block, chunks: &[ChunkRef]) -> Result<Vec<Cut>, String> {
    let mut samples = SampleBuffer::default();
    for reference in chunks {
        let chunk = block.chunk(reference).map_err(|error| error.to_string())?;
        let decoded = decode(chunk.encoding, &chunk.data, TimeRange::ALL, &mut samples);
        decoded.map_err(|error| error.to_string())?;
    }
    let mut times = samples.timestamps;
    times.extend(samples.histograms.iter().map(|sample| sample.at));
    times.sort_unstable();
    Ok(Cut::exactly(&times))
}
