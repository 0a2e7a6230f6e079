//! The commit turns an accepted batch into per-sample verdicts. It is the only code that changes both WAL and head.
//!
//! Labels are looked up first. One pass under one short lock then creates the new series, checks each sample, and
//! appends it to the head and the WAL buffer. The order in the WAL therefore equals the order in the head. The buffer
//! is not durable yet, so the caller waits for it before responding: a client sees a verdict only after everything it
//! depends on is on disk.

mod order;
mod floats;
mod others;
pub(crate) mod lookup;
mod series;
mod admission;
pub(crate) mod out_of_order;
pub(crate) mod delete;

use crate::{
    head::{
        chunk::{FLAG_CLOSED, FLAG_FREE},
        out_of_order::OooValue,
        shard::{Shard, row_of, shard_of},
    },
    lock::{Mutex, MutexGuard},
    state::{Acceptable, Committer, Core, starts::StartUse},
    wal::log::Log,
};
use lookup::Lookup;
use model::{
    push::{Exception, Origin, SampleKind, SeriesId, WriteBatch, WriteOutcome},
    time::{SECONDS, TimeRange, Timestamp},
    verdict::{Reason, Verdict},
};
use out_of_order::{Judged, OooStep};
use std::{ops::Range, sync::Arc};

/// Placeholder for the slot of a series that was given by labels and was not created.
const NOT_CREATED: u32 = u32::MAX;
/// Placeholder for the slot of a new series that a series limit refused.
const TOO_MANY: u32 = u32::MAX - 1;

/// The result of a commit, which is not yet durable.
#[derive(Debug, Default)]
pub(crate) struct Committed {
    pub(crate) outcome: WriteOutcome,
    /// The WAL sequence number that must be durable before the outcome is returned to the client.
    pub(crate) sequence: u64,
    /// Rejected samples whose "out of order" or "too old" verdict is provisional, because a local block may already
    /// contain the sample.
    pub(crate) undecided: Vec<UndecidedSample>,
    /// Number of floats and histograms stored.
    pub(crate) written: u64,
    /// Number of stored samples that took the out-of-order path.
    pub(crate) ooo: u64,
    /// Whether some samples were refused for now and can be retried. The rest of the batch is still stored.
    pub(crate) refused: bool,
    /// If some series were not admitted for now, the reason why the sender must retry. The rest of the batch is still
    /// stored.
    pub(crate) retry: Option<&'static str>,
    /// The keys of the admitted histograms and summaries that may have been refused before.
    retry_keys: Vec<u64>,
}

/// A sample whose verdict depends on whether a local block has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct UndecidedSample {
    /// The sample's index in `WriteOutcome::exceptions`.
    pub(crate) exception: u32,
    /// Whether the sample is to be stored if no block has it.
    pub(crate) storable: bool,
}

/// Commits a batch that arrived at `now`.
pub(crate) fn commit(core: &Core, origin: Origin, batch: &WriteBatch, now: Timestamp) -> Committed {
    let mut committed = Committed::default();
    let Some(wal) = core.wal() else { return committed };
    let durable = wal.durable();
    let (starts, lookup) = (core.starts.use_for(batch), Lookup::of(&core.head, batch));
    let mut committer = core.committer.lock();
    if !core
        .series_admission
        .admit_tenant(&core.head, committer.tenants.len(), &batch.tenant)
    {
        committed.outcome = refuse_all(batch);
        return committed;
    }
    let mut log = wal.log();
    let tenant = core.ensure_tenant(&mut committer, &batch.tenant, now);
    let state = &mut committer.tenants[tenant as usize];
    let newest_before = state.newest;
    log.advance(now, newest_before);
    log.prepare();
    if !state.has_lag_estimate() && newest_before > i64::MIN {
        // This is the tenant's first write since the restart. Estimate how far its timestamps lag behind the clock from
        // its replayed samples.
        state.update_lag(now);
    }
    let acceptable = state.advance(now, &core.settings);
    let open_windows = state.windows.len();
    let mut step = Step {
        core,
        batch,
        tenant,
        acceptable,
        durable,
        starts,
    };
    if state.has_no_data() && core.settings.age_max.is_none() {
        step.admit_history();
    }
    let oldest_before = std::mem::replace(&mut state.oldest, i64::MAX);
    let mut ooo = OooStep::new(core, &batch.tenant, step.acceptable, None, open_windows);
    // Create series first, so that they precede their samples in the WAL.
    step.resolve(origin, lookup, &mut committer, &mut log, &mut committed);
    step.floats(&mut committer, &mut log, &mut committed, &mut ooo);
    step.histograms(&mut committer, &mut log, &mut committed, &mut ooo);
    step.ooo(ooo, &mut committer, &mut log, &mut committed);
    step.exemplars(&mut committer, &mut log, &mut committed);
    step.metadata(&mut log);
    if !committed.retry_keys.is_empty() {
        step.withdraw_warnings(&committed);
    }
    let state = &mut committer.tenants[tenant as usize];
    state.end_commit(oldest_before);
    if state.newest > newest_before {
        state.update_lag(now);
    }
    committed.sequence = log.sequence();
    wal.submit(&mut log);
    drop(log);
    drop(committer);
    committed
}

/// Builds the outcome for a new tenant that is not admitted: series references are unknown, and all other samples are
/// rejected.
#[cold]
fn refuse_all(batch: &WriteBatch) -> WriteOutcome {
    let mut outcome = WriteOutcome::default();
    for (position, series) in batch.series.iter().enumerate() {
        if matches!(series.id, SeriesId::Known(_)) {
            outcome.unknown.push(position as u32);
            continue;
        }
        let kinds = [SampleKind::Float, SampleKind::Histogram, SampleKind::Exemplar];
        for (kind, samples) in kinds.into_iter().zip(batch.columns(position)) {
            outcome.exceptions.extend(samples.map(|sample| Exception {
                series: position as u32,
                sample: sample as u32,
                kind,
                verdict: Verdict::Rejected(Reason::SeriesLimit),
            }));
        }
    }
    outcome
}

/// Runs the second pass of a commit: stores the undecided samples that the caller did not find in the local blocks with
/// sequence numbers up to `read_until`. Each gets a final verdict, unless a block cut in the meantime may contain it.
pub(crate) fn commit_undecided(
    core: &Core,
    batch: &WriteBatch,
    committed: &mut Committed,
    read_until: u32,
    now: Timestamp,
) {
    let Some(wal) = core.wal() else { return };
    let durable = wal.durable();
    let starts = core.starts.use_for(batch);
    let mut committer = core.committer.lock();
    let mut log = wal.log();
    log.prepare();
    let tenant = core.ensure_tenant(&mut committer, &batch.tenant, now);
    let acceptable = committer.tenants[tenant as usize].advance(now, &core.settings);
    let step = Step {
        core,
        batch,
        tenant,
        acceptable,
        durable,
        starts,
    };
    let oldest_before = std::mem::replace(&mut committer.tenants[tenant as usize].oldest, i64::MAX);
    let mut ooo = OooStep::new(core, &batch.tenant, acceptable, Some(read_until), 0);
    for pending in std::mem::take(&mut committed.undecided) {
        let exception = &mut committed.outcome.exceptions[pending.exception as usize];
        match step.recheck_sample(&committer, exception, pending, &mut ooo) {
            Some(Judged::Verdict(verdict)) => exception.verdict = verdict,
            Some(Judged::Open { verdict, storable }) => {
                exception.verdict = verdict;
                if storable {
                    committed.undecided.push(pending);
                }
            }
            // The series was dropped in the meantime. The client's retry will recreate it.
            None => committed.refused |= pending.storable,
        }
    }
    step.ooo(ooo, &mut committer, &mut log, committed);
    committer.tenants[tenant as usize].end_commit(oldest_before);
    committed.sequence = log.sequence();
    wal.submit(&mut log);
}

/// Appends samples of known series that were copied from other replicas, and returns the number stored. Samples older
/// than their series' newest sample are skipped, because they would go to the out-of-order buffers.
pub(crate) fn append_missed(core: &Core, batch: &WriteBatch) -> u64 {
    let Some(wal) = core.wal() else { return 0 };
    let (durable, now, mut committed) = (wal.durable(), core.env.clock.now(), Committed::default());
    if core.starts.prepare_for(batch).is_err() {
        return 0;
    }
    // The other replicas already added zero samples at start timestamps, and this batch includes them.
    let starts = StartUse {
        adds_zeros: false,
        ..core.starts.use_for(batch)
    };
    let lookup = Lookup::of(&core.head, batch);
    let mut committer = core.committer.lock_fair();
    let mut log = wal.log();
    log.prepare();
    let tenant = core.ensure_tenant(&mut committer, &batch.tenant, now);
    let state = &mut committer.tenants[tenant as usize];
    let acceptable = state.advance(now, &core.settings);
    let step = Step {
        core,
        batch,
        tenant,
        acceptable,
        durable,
        starts,
    };
    let oldest_before = std::mem::replace(&mut state.oldest, i64::MAX);
    let mut ooo = OooStep::refusing(core, &batch.tenant, acceptable);
    step.resolve(Origin::Admitted, lookup, &mut committer, &mut log, &mut committed);
    step.floats(&mut committer, &mut log, &mut committed, &mut ooo);
    step.histograms(&mut committer, &mut log, &mut committed, &mut ooo);
    committer.tenants[tenant as usize].end_commit(oldest_before);
    wal.submit(&mut log);
    committed.written
}

/// The context of one commit.
struct Step<'a> {
    core: &'a Core,
    batch: &'a WriteBatch,
    tenant: u32,
    acceptable: Acceptable,
    durable: u64,
    starts: StartUse,
}

impl Step<'_> {
    /// Lifts the age limit for a tenant's first batch if that batch is a backfill, meaning that it begins with an old
    /// sample or that one of its series has several old samples. A stray old sample among current ones is still
    /// rejected as too old, and so are timestamps mistakenly given in seconds.
    #[cold]
    fn admit_history(&mut self) {
        let times = |position| {
            let Columns { floats, histograms, .. } = self.columns(position);
            let floats = self.batch.floats[floats].iter().map(|sample| sample.at);
            floats.chain(self.batch.histograms[histograms].iter().map(|sample| sample.at))
        };
        let series = || (0..self.batch.series.len()).map(times);
        let min = match series().flatten().max() {
            Some(newest) if newest >= SECONDS.end => SECONDS.end,
            Some(newest) if newest < SECONDS.start => 0,
            _ => return,
        };
        let min = min.max(self.core.expired_before(&self.batch.tenant, self.acceptable.now));
        let is_old = |at: &Timestamp| (min..self.acceptable.min).contains(at);
        let first = series().flatten().find(|at| *at >= min);
        if first.as_ref().is_some_and(is_old) || series().any(|times| times.filter(is_old).count() > 1) {
            self.acceptable.min = min;
        }
    }

    /// Returns the column ranges of a batch series. Invalid offsets (descending or out of bounds) are clamped.
    fn columns(&self, position: usize) -> Columns {
        let series = &self.batch.series;
        let before = position.checked_sub(1).map(|before| &series[before]);
        let range = |begin: Option<u32>, end: u32, len: usize| {
            let end = (end as usize).min(len);
            (begin.unwrap_or(0) as usize).min(end)..end
        };
        let this = &series[position];
        Columns {
            floats: range(before.map(|b| b.floats_end), this.floats_end, self.batch.floats.len()),
            histograms: range(
                before.map(|b| b.histograms_end),
                this.histograms_end,
                self.batch.histograms.len(),
            ),
            exemplars: range(
                before.map(|b| b.exemplars_end),
                this.exemplars_end,
                self.batch.exemplars.len(),
            ),
        }
    }

    /// Re-checks a sample that the first pass left undecided. Returns `None` if its series no longer exists.
    fn recheck_sample(
        &self,
        committer: &Committer,
        exception: &Exception,
        pending: UndecidedSample,
        ooo: &mut OooStep<'_>,
    ) -> Option<Judged> {
        let series = self.batch.series.get(exception.series as usize)?;
        let (slot, generation) = match &series.id {
            SeriesId::Known(known) => {
                let (slot, generation) = self.core.decode_ref(*known);
                (slot, Some(generation))
            }
            SeriesId::New(labels) => (self.core.head.index.read().find(self.tenant, labels)?, None),
        };
        let mut shard = committer.shards.get(shard_of(slot))?.lock();
        let row = row_of(slot);
        if !is_series(&shard, row, generation, self.tenant) {
            return None;
        }
        let index = exception.sample as usize;
        let (at, value) = match exception.kind {
            SampleKind::Float => {
                let sample = self.batch.floats.get(index)?;
                (
                    sample.at,
                    OooValue::Float(sample.value.to_bits()).starting(self.starts.stored(sample.start)),
                )
            }
            SampleKind::Histogram => {
                let sample = self.batch.histograms.get(index)?;
                (
                    sample.at,
                    OooValue::Histogram(Arc::clone(&sample.histogram)).starting(self.starts.stored(sample.start)),
                )
            }
            SampleKind::Exemplar => return None,
        };
        if pending.storable {
            return Some(ooo.sample(&mut shard, row, at, value));
        }
        // The sample is too old to store, but it may duplicate a sample of this batch that was stored after its first
        // check.
        let verdict = out_of_order::known(&shard, row, at, &value).unwrap_or(exception.verdict);
        Some(Judged::Verdict(verdict))
    }

    /// Logs the stored out-of-order samples to the WAL and updates the tenant's state.
    fn ooo(&self, ooo: OooStep<'_>, committer: &mut Committer, log: &mut Log, committed: &mut Committed) {
        committed.refused |= ooo.refused;
        if ooo.taken.is_empty() {
            return;
        }
        let tenant = &mut committer.tenants[self.tenant as usize];
        let mut range = TimeRange::new(Timestamp::MAX, Timestamp::MIN);
        for &at in &ooo.taken {
            (range.min, range.max) = (range.min.min(at), range.max.max(at));
            tenant.note_chunk(at);
            tenant.newest = tenant.newest.max(at);
            tenant.oldest = tenant.oldest.min(at);
        }
        log.late(&tenant.tenant, range, self.durable, ooo.encoder.payload());
        committed.ooo += ooo.encoder.samples();
        committed.written += ooo.encoder.samples();
    }

    /// Returns whether to insert a zero sample at the start timestamp `start` of a sample at `at`. The zero must be
    /// newer than the series' `newest` sample, so a retry does not add it again.
    fn needs_zero(&self, newest: Timestamp, start: Timestamp, at: Timestamp) -> bool {
        self.starts.adds_zeros
            && start != 0
            && (newest < start && start < at)
            && (self.acceptable.min <= start && at <= self.acceptable.max)
    }

    /// Returns the rejection reason for a sample whose series was not created.
    fn reason_not_created(&self, slot: u32, at: Timestamp) -> Reason {
        match slot {
            TOO_MANY => Reason::SeriesLimit,
            _ if at > self.acceptable.max => Reason::TooFarInFuture,
            _ => Reason::TooOld,
        }
    }
}

/// The index ranges of one series' samples in the columns of its batch.
struct Columns {
    floats: Range<usize>,
    histograms: Range<usize>,
    exemplars: Range<usize>,
}

/// Keeps the current shard locked, so that consecutive series in one shard need only one lock.
struct ShardWalk<'a> {
    shards: &'a [Arc<Mutex<Shard>>],
    current: Option<(usize, MutexGuard<'a, Shard>)>,
}

impl<'a> ShardWalk<'a> {
    #[inline(always)]
    fn shard(&mut self, slot: u32) -> Option<&mut Shard> {
        let number = shard_of(slot);
        if self.current.as_ref().is_none_or(|(current, _)| *current != number) {
            // Release the old lock before taking the new one, so that two are never held.
            self.current = None;
            let shards: &'a [Arc<Mutex<Shard>>] = self.shards;
            self.current = Some((number, shards.get(number)?.lock()));
        }
        self.current.as_mut().map(|(_, shard)| &mut **shard)
    }
}

/// Returns whether `row` holds an open series of this tenant. If the series was given by reference, the low 32 bits of
/// its number must also equal `generation`.
#[inline(always)]
fn is_series(shard: &Shard, row: usize, generation: Option<u32>, tenant: u32) -> bool {
    shard.hot.get(row).is_some_and(|hot| {
        hot.flags & (FLAG_FREE | FLAG_CLOSED) == 0
            && hot.tenant == tenant
            && generation.is_none_or(|generation| generation == hot.number as u32)
    })
}

/// Returns a provisional verdict for a sample that will not be stored, but that a local block may show to be a
/// duplicate or conflict.
fn open(verdict: Verdict) -> Judged {
    Judged::Open {
        verdict,
        storable: false,
    }
}

/// Adds a sample that was not written, with its verdict, to `WriteOutcome::exceptions`.
#[cold]
fn record_exception(committed: &mut Committed, position: usize, sample: usize, kind: SampleKind, judged: Judged) {
    let exception = committed.outcome.exceptions.len() as u32;
    let verdict = match judged {
        Judged::Verdict(verdict) => verdict,
        Judged::Open { verdict, storable } => {
            committed.undecided.push(UndecidedSample { exception, storable });
            verdict
        }
    };
    let exception = Exception {
        series: position as u32,
        sample: sample as u32,
        kind,
        verdict,
    };
    committed.outcome.exceptions.push(exception);
}
