//! Resolves the series of a batch that are given by labels, and creates new ones that have an acceptable sample.

use super::{
    Committed, NOT_CREATED, Step, TOO_MANY,
    lookup::{Lookup, Missing},
};
use crate::{
    head::{
        chunk::NEVER,
        postings::NewSeries,
        shard::{row_of, shard_of},
    },
    series_admission::{Gate, NewBatch, histogram_bytes, series_bytes_max},
    state::{
        Committer,
        ended_series::{End, Ends, identity},
    },
    wal::{log::Log, payload::SymbolsEncoder},
};
use model::{label::Labels, push::Origin, time::Timestamp};

/// Number of series that are created as one group. Queries wait about 0.3 ms for the index lock per group. Larger
/// groups look up shared labels less often.
const GROUP_SERIES: usize = 256;

/// Maximum number of labels of new series that may wait to be added to the posting lists. The memory limit does not see
/// these labels until they are added.
const UNPOSTED_LABELS_MAX: usize = 8192;

/// The state that creating series modifies.
pub(super) struct Creation<'a> {
    pub(super) committer: &'a mut Committer,
    log: &'a mut Log,
    /// The slots of the batch's series that are given by labels.
    pub(super) resolved: &'a mut [u32],
    created: NewSeries,
}

impl<'s> Step<'s> {
    /// Fills `committer.resolved` with the slots of the series given by labels, creating new series that have an
    /// acceptable sample.
    pub(super) fn resolve(
        &self,
        origin: Origin,
        lookup: Option<Lookup<'s>>,
        committer: &mut Committer,
        log: &mut Log,
        committed: &mut Committed,
    ) {
        let mut resolved = std::mem::take(&mut committer.resolved);
        resolved.clear();
        if let Some(Lookup { found, mut missing, .. }) =
            lookup.and_then(|lookup| lookup.confirm(&self.core.head, self.batch))
        {
            resolved.resize(self.batch.series.len(), NOT_CREATED);
            committed.outcome.refs.reserve(found.len() + missing.len());
            self.take_found(found, &mut missing, &mut resolved, committed);
            let mut creation = Creation {
                committer,
                log,
                resolved: &mut resolved,
                created: NewSeries::default(),
            };
            self.resolve_missing(origin, &mut missing, &mut creation, committed);
        }
        committer.resolved = resolved;
    }

    /// Creates or reopens the series in `all`. Admits them in groups while the whole batch stays well below every
    /// limit, and one by one from then on.
    fn resolve_missing(
        &self,
        origin: Origin,
        all: &mut [Missing<'s>],
        creation: &mut Creation<'_>,
        committed: &mut Committed,
    ) {
        if all.is_empty() {
            return;
        }
        let ends = self.relevant_ends(creation.committer);
        let (gate, mut later) = (&mut self.open_gate(origin, creation.committer), all.len());
        let (mut undecided, mut returning) = (Vec::new(), Vec::new());
        for missing in all.chunks_mut(GROUP_SERIES) {
            later -= missing.len();
            for series in &mut *missing {
                // Recreate a series that ended and left the head even if none of its samples is recent enough to start
                // a new series. Its samples are checked against its remembered last sample instead.
                let end = ends.as_ref().and_then(|ends| self.end_of(series.labels, ends));
                returning.extend(end.map(|end| (series.position, end)));
                series.is_wanted |= end.is_some() || self.has_acceptable(series.position);
            }
            let bytes = missing.iter().map(|series| self.bytes_max(series)).sum();
            let has_closed = self.core.series_admission.has_closed()
                && missing
                    .iter()
                    .any(|series| creation.resolved[series.position] == TOO_MANY);
            match undecided.is_empty() && !has_closed && gate.admit_all(missing.len(), later, bytes) {
                true => self.create(missing, gate, creation, committed),
                false => undecided.extend_from_slice(missing),
            }
        }
        if !undecided.is_empty() {
            self.find_again(&mut undecided, creation.resolved, committed);
        }
        if !undecided.is_empty() {
            self.admit_each(undecided, gate, creation, committed);
        }
        if gate.wants_cut() {
            self.core.ooo_memory.pressure.notify_one();
        }
        for (position, end) in returning {
            let slot = creation.resolved[position];
            if let Some(shard) = creation.committer.shards.get(shard_of(slot)) {
                shard.lock().catch_up(row_of(slot), end.at, end.bits());
            }
        }
    }

    /// Resolves the `found` series that are open, and adds the closed ones that have samples to `missing`.
    fn take_found(
        &self,
        found: Vec<(Missing<'s>, u32, u64)>,
        missing: &mut Vec<Missing<'s>>,
        resolved: &mut [u32],
        committed: &mut Committed,
    ) {
        let (has_closed, before) = (self.core.series_admission.has_closed(), missing.len());
        for (series, slot, number) in found {
            if has_closed && self.is_closed(slot) {
                resolved[series.position] = TOO_MANY;
                // Labels without samples only look a series up, and must not reopen it.
                let is_wanted = !self.has_only_labels(series.position);
                missing.extend(is_wanted.then_some(Missing { is_wanted, ..series }));
            } else {
                resolved[series.position] = slot;
                let series_ref = self.core.series_ref(slot, number);
                committed.outcome.refs.push((series.position as u32, series_ref));
            }
        }
        if missing.len() > before {
            missing.sort_unstable_by_key(|series| series.position);
        }
    }

    /// Resolves those of `missing` that were created since the lookup, so that no limit refuses them as new.
    #[cold]
    fn find_again(&self, missing: &mut Vec<Missing<'s>>, resolved: &mut [u32], committed: &mut Committed) {
        let (index, mut found) = (self.core.head.index.read(), Vec::new());
        missing.retain(|series| {
            let slot = index.find_hashed(series.hash, self.tenant, series.labels);
            found.extend(slot.map(|slot| (*series, slot, index.number(slot))));
            slot.is_none()
        });
        drop(index);
        self.take_found(found, missing, resolved, committed);
    }

    #[cold]
    fn has_only_labels(&self, position: usize) -> bool {
        self.batch.columns(position).iter().all(|column| column.is_empty())
    }

    /// Returns the last samples of the tenant's ended series if the batch must be checked against them. Returns `None`
    /// in the common case that the batch has only floats, all newer than those samples. Histograms and exemplars always
    /// need the check, because an invalid histogram or a lone exemplar can create a series without giving it a sample.
    fn relevant_ends(&self, committer: &Committer) -> Option<Ends> {
        let ends = &committer.tenants[self.tenant as usize].ends;
        let newest = ends.newest()?;
        let is_relevant = self.batch.floats.iter().any(|sample| sample.at <= newest)
            || !self.batch.histograms.is_empty()
            || !self.batch.exemplars.is_empty();
        is_relevant.then(|| ends.clone())
    }

    /// Returns the last sample of a series that ended, left the head and is now written again.
    fn end_of(&self, labels: &Labels, ends: &Ends) -> Option<End> {
        let end = ends.find(identity(&self.batch.tenant, labels))?;
        (end.at >= self.acceptable.min).then_some(end)
    }

    fn open_gate(&self, origin: Origin, committer: &Committer) -> Gate<'s> {
        let (core, tenant) = (self.core, &committer.tenants[self.tenant as usize]);
        let times = self.batch.floats.iter().map(|sample| sample.at);
        let times = times.chain(self.batch.histograms.iter().map(|sample| sample.at));
        let newest = times.max().unwrap_or(NEVER).min(self.acceptable.now);
        let batch = NewBatch {
            tenant: &self.batch.tenant,
            id: self.tenant,
            delay_ms: tenant.delay_with(newest, core.env.clock.now()),
            newest,
            origin,
        };
        Gate::open(
            &core.series_admission,
            (&core.head, &core.settings, &*core.env.clock),
            batch,
        )
    }

    /// Returns the most memory that a new series needs.
    #[inline]
    pub(super) fn bytes_max(&self, series: &Missing<'_>) -> usize {
        series_bytes_max(series.labels) + self.histogram_bytes(series.position)
    }

    /// Returns the memory needed for the largest histogram of the series at `position`, or 0 if it has none.
    #[inline(always)]
    fn histogram_bytes(&self, position: usize) -> usize {
        if self.batch.histograms.is_empty() {
            return 0;
        }
        let samples = self.batch.histograms[self.columns(position).histograms].iter();
        samples
            .map(|sample| histogram_bytes(&sample.histogram))
            .max()
            .unwrap_or(0)
    }

    /// Creates admitted series, unless they exist. Takes the index's write lock for a limited number of labels at a
    /// time.
    pub(super) fn create(
        &self,
        mut series: &[Missing<'_>],
        gate: &mut Gate<'_>,
        creation: &mut Creation<'_>,
        committed: &mut Committed,
    ) {
        let Creation {
            committer,
            log,
            resolved,
            created,
        } = creation;
        while !series.is_empty() {
            let mut index = self.core.head.index.write();
            while let Some(missing) = series.split_off_first() {
                let &Missing {
                    position, hash, labels, ..
                } = missing;
                // The batch may contain the same new series twice.
                let mut found = index
                    .find_hashed(hash, self.tenant, labels)
                    .map(|slot| (slot, index.number(slot)));
                if found.is_none() && missing.is_wanted {
                    let number = committer.next_number;
                    committer.next_number += 1;
                    let slot = index.create_unposted(hash, self.tenant, number, labels, created);
                    found = Some((slot, number));
                    if let bytes @ 1.. = self.histogram_bytes(position) {
                        gate.add_histogram(slot, number, bytes);
                    }
                }
                if let Some((slot, number)) = found {
                    resolved[position] = slot;
                    let series_ref = self.core.series_ref(slot, number);
                    committed.outcome.refs.push((position as u32, series_ref));
                }
                if created.label_count() > UNPOSTED_LABELS_MAX {
                    break;
                }
            }
            index.post(self.tenant, created);
            gate.record(&index);
            drop(index);
            self.register_created(created, committer, log);
            created.clear();
        }
    }

    /// Initialises the shard state of newly created series and logs them to the WAL.
    fn register_created(&self, created: &NewSeries, committer: &mut Committer, log: &mut Log) {
        if created.len() == 0 {
            return;
        }
        for (slot, number) in created.slots_and_numbers() {
            self.core.init_series(committer, self.tenant, number, slot);
        }
        let index = self.core.head.index.read();
        log.series(self.durable, |out| {
            // Encode from symbols, so that strings repeated from the previous series are never read.
            let mut encoder = SymbolsEncoder::new(out, &self.batch.tenant);
            for (number, pairs) in created.iter() {
                encoder.push(out, number, pairs, |symbol| index.text(symbol));
            }
        });
    }

    #[cold]
    fn may_backfill(&self, at: Timestamp) -> bool {
        self.acceptable.is_backfill(at) && at >= self.core.expired_before(&self.batch.tenant, self.acceptable.now)
    }

    /// Returns whether the batch series at `position` has a sample that may start a new series.
    #[inline]
    fn has_acceptable(&self, position: usize) -> bool {
        let fits = |at: Timestamp| at <= self.acceptable.max && (at >= self.acceptable.min || self.may_backfill(at));
        let histograms = || &self.batch.histograms[self.columns(position).histograms];
        self.batch.floats[self.floats_of(position)]
            .iter()
            .any(|sample| fits(sample.at))
            || histograms().iter().any(|sample| fits(sample.at))
    }
}
