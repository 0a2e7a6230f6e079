//! Second stage of replay: applies decoded steps to the head.
//!
//! Duplicate samples are skipped as in a commit, so the checkpoint and the segments may overlap. Samples that a local
//! block already holds are skipped too.

use super::{
    checkpoint::restore,
    decode::Step,
    floats::{Cut, Cuts, Floats, is_cut, note},
    series_table::Slots,
};
use crate::{
    checkpoint::ImageSummary,
    codec::Damage,
    commit::{delete, out_of_order},
    head::{
        chunk::NEVER,
        extras::StoredExemplar,
        shard::{FETCHED, SHARD_SLOTS, place, shard_of},
    },
    state::{
        Committer, Core, TenantState,
        ended_series::identity,
        local_blocks::{LocalBlock, is_absorbed},
    },
    wal::{floats::FloatRuns, histograms::HistogramEntry, late::LateEntry},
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
    cell::Cell,
    collections::{HashMap, HashSet},
    io,
};
use storage::{
    chunk::decode,
    index::{ChunkRef, Scan},
};
use ulid::Ulid;

/// Cuts that are learnt one by one: with uneven times there may be half as many as samples, of 24 bytes each.
const CUTS_MAX: usize = 4_000_000;

/// What became of the steps.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Rebuilt {
    /// Samples put into the head.
    pub(crate) samples: u64,
    /// Samples dropped because something that they depend on was lost.
    pub(crate) dropped: u64,
    /// Records that made no sense, and their bytes.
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

/// Puts a head together.
pub(crate) struct Rebuild<'a> {
    core: &'a Core,
    /// Taken out of its lock: nothing is committed or cut before replay has put it back.
    committer: Committer,
    slots: Slots,
    /// Which samples of a slot are in blocks.
    slot_cuts: Cuts,
    /// The slot found last.
    last: u32,
    /// Payloads of an image that are not in the head yet.
    images: Vec<Vec<u8>>,
    /// Floats that are not in the head yet.
    floats: Floats,
    /// Cuts by a hash of tenant and labels, of blocks whose samples may still be in image or segments.
    cuts: HashMap<u128, Vec<Cut>>,
    /// Memory of records that are in the head.
    spare: Vec<FloatRuns>,
    rebuilt: Rebuilt,
    now: Timestamp,
}

impl<'a> Rebuild<'a> {
    pub(crate) fn new(core: &'a Core) -> Self {
        let mut committer = std::mem::take(&mut *core.committer.lock());
        committer.next_number = committer.next_number.max(1);
        core.head.index.write().defer_lists();
        Self {
            core,
            committer,
            slots: Slots::default(),
            slot_cuts: Cuts::default(),
            last: 0,
            images: Vec::new(),
            floats: Floats::default(),
            cuts: HashMap::new(),
            spare: Vec::new(),
            rebuilt: Rebuilt::default(),
            now: core.env.clock.now(),
        }
    }

    /// Takes over what an image says about itself, and learns which samples are in blocks that the image does not know to be safe:
    /// they may still be in image or segments, and must not come into the head again.
    pub(crate) fn begin(&mut self, summary: &ImageSummary) -> io::Result<()> {
        self.committer.reserve_through(summary.next_number.saturating_sub(1));
        for (tenant, until) in &summary.cut_until {
            self.tenant(tenant).cut_until = Some(*until);
        }
        let absorbed: HashSet<Ulid> = summary.absorbed.iter().copied().collect();
        let mut is_one_missing = false;
        for local in self.core.blocks.all() {
            // Readers of the bucket look at it when they start.
            local.leave_to_bucket(&self.core.external_labels(&local.tenant), self.now);
            if is_absorbed(local.block.meta(), &absorbed) {
                local.change(|state| state.absorbed = true);
            } else if let Err(reason) = local.verify().and_then(|()| self.learn_cuts(&local, &spans)) {
                // Its samples are still in the WAL, so they are replayed and cut again.
                self.core.blocks.set_aside(local.ulid, &reason);
                is_one_missing = true;
                continue;
            }
            let window = block_start(local.range().max);
            let tenant = self.tenant(&local.tenant);
            tenant.cut_until = tenant.cut_until.max(Some(window + BLOCK_RANGE_MS));
            if local.range() != TimeRange::new(window, window + BLOCK_RANGE_MS - 1) {
                tenant.partly_cut.insert(window);
            }
        }
        // One that was set aside before the image was written is named by it.
        is_one_missing |= self.core.blocks.is_one_missing(&absorbed)?;
        if is_one_missing {
            tracing::warn!("a block was quarantined; replaying its samples to cut it again");
            self.look_closer();
        }
        Ok(())
    }

    fn tenant(&mut self, tenant: &Tenant) -> &mut TenantState {
        let id = self.core.ensure_tenant(&mut self.committer, tenant, self.now);
        &mut self.committer.tenants[id as usize]
    }

    /// Learns anew which samples the blocks have, one by one: between the first and the last that they have of a series may lie some that
    /// only a missing block had.
    fn look_closer(&mut self) {
        self.cuts.clear();
        let left = Cell::new(CUTS_MAX);
        let cuts_of = |local: &LocalBlock, chunks: &[ChunkRef]| {
            let exact = exactly(local, chunks).ok().filter(|cuts| cuts.len() <= left.get());
            if let Some(cuts) = &exact {
                left.set(left.get() - cuts.len());
            }
            // What cannot be known is replayed and cut twice.
            exact.map_or_else(
                || spans(local, chunks).map(|cuts| cuts.into_iter().map(Cut::doubted).collect()),
                Ok,
            )
        };
        let blocks = self.core.blocks.all();
        for local in blocks.iter().filter(|local| !local.state().absorbed) {
            if let Err(reason) = self.learn_cuts(local, &cuts_of) {
                tracing::warn!(block = %local.ulid, reason, "cannot determine the contents of a block; replaying its samples to cut it again");
            }
        }
    }

    /// Learns which samples a block has that is in order.
    fn learn_cuts(&mut self, local: &LocalBlock, cuts_of: CutsOf<'_>) -> Result<(), String> {
        local.change(|state| state.verified = true);
        let index = local.block.index();
        let mut scan = Scan::new(index, &[], TimeRange::ALL, false).map_err(|error| error.to_string())?;
        let mut learnt = Vec::new();
        loop {
            let batch = scan.next_batch(index, 1024).map_err(|error| error.to_string())?;
            if batch.is_empty() {
                break;
            }
            for series in batch {
                let cuts = cuts_of(local, &series.chunks)?;
                learnt.push((identity(&local.tenant, &series.labels), cuts));
            }
        }
        learnt
            .into_iter()
            .for_each(|(identity, cuts)| self.cuts.entry(identity).or_default().extend(cuts));
        Ok(())
    }

    /// Takes steps in order; gives back the memory that floats came in.
    pub(crate) fn take(&mut self, steps: Vec<Step>) -> Vec<FloatRuns> {
        steps.into_iter().for_each(|step| self.take_step(step));
        self.put_gathered();
        std::mem::take(&mut self.spare)
    }

    fn take_step(&mut self, step: Step) {
        // Floats wait for one another, as series of an image do, but what else changes samples comes behind those that stand before it.
        let goes_before = match step {
            Step::Histograms(_) | Step::Late(_) | Step::Delete(_) => true,
            Step::Floats(_) | Step::Exemplars(_) => !self.images.is_empty(),
            Step::ImageSeries(_) => !self.floats.is_empty(),
            _ => false,
        };
        if goes_before {
            self.put_gathered();
        }
        match step {
            Step::Series(tenant, series) => self.series(&tenant, &series),
            Step::Floats(record) => self.place_floats(record),
            Step::Histograms(entries) => entries.iter().for_each(|entry| self.histogram(entry)),
            Step::Metadata(tenant, all) => {
                let id = self.core.ensure_tenant(&mut self.committer, &tenant, self.now);
                let max = self.core.settings.tenant_metadata_max;
                let mut extras = self.core.extras.lock();
                for metadata in &all {
                    extras.put_metadata(id, metadata, max);
                }
            }
            Step::Exemplars(all) => all
                .into_iter()
                .for_each(|(number, exemplar)| self.exemplar(number, exemplar)),
            Step::Late(entries) => entries.into_iter().for_each(|entry| self.late(entry)),
            Step::Delete(deletion) => {
                self.core.head.index.write().list();
                delete::apply(self.core, &mut self.committer, &deletion);
            }
            Step::ImageSeries(payload) => self.images.push(payload),
            Step::Ends(tenant, ends) => self.tenant(&tenant).ends.restore(&ends),
            Step::Dropped(samples) => self.rebuilt.dropped += samples,
            Step::Damaged(sequence, bytes, damage) => self.rebuilt.damaged(sequence, bytes, damage),
            Step::Nothing => {}
        }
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
            if index.is_multiple_of(FETCHED) {
                let near = hashes[index..].iter().take(FETCHED);
                let index = self.core.head.index.read();
                near.for_each(|hash| index.fetch(*hash));
            }
            if self.slots.knows(*number) {
                continue;
            }
            // A series may have left the head and come back under another number; both mean the same.
            let slot = self
                .core
                .find_or_create_series(&mut self.committer, id, *number, hash, labels);
            self.slots.add(*number, slot);
            if !self.cuts.is_empty()
                && let Some(cuts) = self.cuts.get(&identity(tenant, labels))
            {
                self.slot_cuts.0.insert(slot, cuts.clone());
            }
        }
    }

    /// Finds the series of floats, which [`Self::put_gathered`] puts into the head.
    fn place_floats(&mut self, record: FloatRuns) {
        let mut from = 0;
        for run in &record.runs {
            let mut skip = 0;
            while skip < run.count {
                // All samples of a column are of one series.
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

    /// Samples of a number that is not known: its series record is lost. The number must never mean another series.
    fn unknown(&mut self, number: u64, samples: u64) {
        self.committer.reserve_through(number);
        self.rebuilt.dropped += samples;
    }

    /// Puts what has gathered into the head.
    fn put_gathered(&mut self) {
        if !self.images.is_empty() {
            self.put_images();
        }
        let Committer { shards, tenants, .. } = &mut self.committer;
        self.rebuilt.samples += self.floats.put(shards, tenants, &self.slot_cuts, &mut self.spare);
    }

    fn histogram(&mut self, entry: &HistogramEntry) {
        let HistogramEntry { number, at, histogram } = entry;
        let Some(slot) = self.slots.find(&mut self.last, *number) else {
            return self.unknown(*number, 1);
        };
        let Committer { shards, tenants, .. } = &mut self.committer;
        let (mut shard, place) = (shards[shard_of(slot)].lock(), place(slot));
        if *at <= shard.hot[place].last_at {
            return;
        }
        if is_cut(self.slot_cuts.of(slot), *at) {
            return shard.catch_up(place, *at, None);
        }
        self.rebuilt.samples += 1;
        let tenant = &mut tenants[shard.hot[place].tenant as usize];
        let begins = shard.append_histogram(place, *at, histogram);
        note(tenant, begins.then_some(*at), (*at, *at));
    }

    fn late(&mut self, LateEntry { number, at, value }: LateEntry) {
        let Some(slot) = self.slots.find(&mut self.last, number) else {
            return self.unknown(number, 1);
        };
        let Committer { shards, tenants, .. } = &mut self.committer;
        let (mut shard, place) = (shards[shard_of(slot)].lock(), place(slot));
        let tenant = &mut tenants[shard.hot[place].tenant as usize];
        self.rebuilt.samples += u64::from(out_of_order::restore(&mut shard, place, at, value, tenant));
    }

    /// Puts the payloads of an image that have gathered into the head.
    fn put_images(&mut self) {
        let payloads = std::mem::take(&mut self.images);
        let Committer { shards, tenants, .. } = &mut self.committer;
        for mut restored in restore(&payloads, shards, &self.slots, &self.slot_cuts) {
            restored.tell(tenants);
            self.rebuilt.samples += restored.samples;
            self.rebuilt.dropped += restored.dropped;
            if let Some((bytes, damage)) = restored.damage {
                self.rebuilt.damaged(0, bytes, damage);
            }
        }
    }

    fn exemplar(&mut self, number: u64, exemplar: Exemplar) {
        let max = self.core.settings.tenant_exemplars_max;
        let Some(slot) = self.slots.find(&mut self.last, number).filter(|_| max > 0) else {
            return;
        };
        let tenant = self.committer.shards[shard_of(slot)].lock().hot[place(slot)].tenant;
        let mut extras = self.core.extras.lock();
        // Stored under the number that the series has now.
        let number = self.core.head.index.read().number(slot);
        if extras.judge(tenant, number, &exemplar) == Verdict::Written {
            extras.put_exemplar(tenant, StoredExemplar { slot, number, exemplar }, max);
        }
    }

    /// Moves the newest time of series up to what blocks have of them. A block may know newer samples than image and segments: ones
    /// that nobody was told of, since they were cut before they were in the log. What comes now and is not newer than those must not
    /// pass for news, because the next replay takes it for a part of the block.
    fn catch_up_with_blocks(&mut self) {
        for (slot, cuts) in &self.slot_cuts.0 {
            let (mut shard, place) = (self.committer.shards[shard_of(*slot)].lock(), place(*slot));
            let until = cuts.iter().map(|cut| cut.until).max().unwrap_or(NEVER);
            shard.catch_up(place, until, None);
        }
    }

    /// The same for series that came back after their end with nothing newer: the log does not say where they went on from.
    fn catch_up_with_ends(&mut self) {
        let Committer { shards, tenants, .. } = &self.committer;
        let index = self.core.head.index.read();
        for (number, shard) in shards.iter().enumerate() {
            let mut shard = shard.lock();
            for place in 0..shard.hot.len() {
                let hot = &shard.hot[place];
                if let Some(TenantState { tenant, ends, .. }) = tenants.get(hot.tenant as usize)
                    && ends.newest().is_some_and(|newest| hot.last_at < newest)
                    && let Some(labels) = index.labels((number * SHARD_SLOTS + place) as u32)
                    && let Some(end) = ends.find(identity(tenant, &labels))
                {
                    shard.catch_up(place, end.at, end.bits());
                }
            }
        }
    }

    /// The head is complete.
    pub(crate) fn finish(mut self) -> Rebuilt {
        self.core.head.index.write().list();
        self.catch_up_with_ends();
        self.catch_up_with_blocks();
        for tenant in &mut self.committer.tenants {
            // A tenant without blocks was never cut: its oldest samples say how far back it goes.
            if let Some((&first, _)) = tenant.windows.first_key_value() {
                tenant.since = tenant.since.min(first);
            }
        }
        *self.core.committer.lock() = self.committer;
        out_of_order::forget_cut(self.core);
        self.rebuilt
    }
}

/// What the chunks of a series have.
type CutsOf<'a> = &'a dyn Fn(&LocalBlock, &[ChunkRef]) -> Result<Vec<Cut>, String>;

/// All of the time that they span: what was cut together lies together.
fn spans(_: &LocalBlock, chunks: &[ChunkRef]) -> Result<Vec<Cut>, String> {
    let from = chunks.iter().map(|chunk| chunk.min_time).min();
    let until = chunks.iter().map(|chunk| chunk.max_time).max();
    let cut = |(from, until)| Cut { from, until, step: 1 };
    Ok(from.zip(until).map(cut).into_iter().collect())
}

/// Sample by sample.
fn exactly(local: &LocalBlock, chunks: &[ChunkRef]) -> Result<Vec<Cut>, String> {
    let mut samples = SampleBuffer::default();
    for reference in chunks {
        let chunk = local.block.chunk(reference).map_err(|error| error.to_string())?;
        let decoded = decode(chunk.encoding, &chunk.data, TimeRange::ALL, &mut samples);
        decoded.map_err(|error| error.to_string())?;
    }
    let mut times = samples.timestamps;
    times.extend(samples.histograms.iter().map(|sample| sample.at));
    times.sort_unstable();
    Ok(Cut::exactly(&times))
}
