//! Resolves the series of a batch that are given by labels: looks them up, and creates new ones that have an acceptable
//! sample.

use super::{Columns, Committed, NOT_CREATED, Step, TOO_MANY};
use crate::{
    head::{
        postings::NewSeries,
        shard::{row_of, shard_of},
    },
    series_admission::{Candidate, Decision, Gate, NewBatch, histogram_bytes, series_bytes_max},
    state::{
        Committer,
        ended_series::{End, Ends, identity},
    },
    wal::{format::RecordKind, log::Log, payload::SymbolsEncoder},
};
use model::{
    label::Labels,
    push::{BatchSeries, SeriesId},
    time::Timestamp,
};

/// Number of series that are looked up and created as one group, so that the data read by the lookup is still cached
/// for the creation. Queries wait about 0.3 ms for the index lock per group. Larger groups look up shared labels less
/// often.
const GROUP_SERIES: usize = 256;

/// Maximum number of labels of new series that may wait to be added to the posting lists. The memory limit does not see
/// these labels until they are added.
const UNPOSTED_LABELS_MAX: usize = 8192;

/// A series given by labels: its position in the batch, its hash and its labels.
type Missing<'a> = (usize, u64, &'a Labels);

/// The series of the current lookup group (a slice of the batch) that have not been admitted yet.
struct Pending<'a> {
    series: &'a [Missing<'a>],
    returning: &'a [(usize, End)],
    /// Estimated number of new series in the batch's later groups.
    later: usize,
}

impl Step<'_> {
    /// Fills `committer.resolved` with the slots of the series given by labels, creating new series that have an
    /// acceptable sample.
    pub(super) fn resolve(&self, committer: &mut Committer, log: &mut Log, committed: &mut Committed) {
        let mut resolved = std::mem::take(&mut committer.resolved);
        resolved.clear();
        let by_labels = |(position, series): (usize, &'_ BatchSeries)| match series.id {
            SeriesId::New(_) => Some(position),
            SeriesId::Known(_) => None,
        };
        let new: Vec<usize> = self.batch.series.iter().enumerate().filter_map(by_labels).collect();
        if !new.is_empty() {
            resolved.resize(self.batch.series.len(), NOT_CREATED);
            committed.outcome.refs.reserve(new.len());
            let mut created = NewSeries::default();
            let ends = self.relevant_ends(committer);
            let (mut gate, mut later) = (None, new.len());
            for part in new.chunks(GROUP_SERIES) {
                let missing = self.find(part, &mut resolved, committed);
                later -= part.len();
                if missing.is_empty() {
                    continue;
                }
                let gate = gate.get_or_insert_with(|| self.open_gate(committer, missing.len() + later));
                let returning = ends
                    .as_ref()
                    .map_or_else(Vec::new, |ends| self.returning_series(&missing, ends));
                let mut pending = Pending {
                    series: &missing,
                    returning: &returning,
                    later: later * missing.len() / part.len(),
                };
                while !pending.series.is_empty() {
                    self.create(&mut pending, gate, &mut resolved, committer, committed, &mut created);
                    self.register_created(&created, committer, log);
                    created.clear();
                }
                for (position, end) in returning {
                    let slot = resolved[position];
                    if slot != TOO_MANY {
                        let mut shard = committer.shards[shard_of(slot)].lock();
                        shard.catch_up(row_of(slot), end.at, end.bits());
                    }
                }
            }
        }
        committer.resolved = resolved;
    }

    /// Resolves the series that are already in the index and returns the others.
    fn find(&self, positions: &[usize], resolved: &mut [u32], committed: &mut Committed) -> Vec<Missing<'_>> {
        let index = self.core.head.index.read();
        let by_labels = positions
            .iter()
            .filter_map(|&position| match &self.batch.series[position].id {
                SeriesId::New(labels) => Some((position, index.hash(self.tenant, labels), labels)),
                SeriesId::Known(_) => None,
            });
        // Prefetch each hash bucket while the following series are hashed.
        let mut missing: Vec<Missing<'_>> = by_labels.inspect(|(_, hash, _)| index.prefetch_hash(*hash)).collect();
        for &(position, hash, labels) in &missing {
            if let Some(slot) = index.find_hashed(hash, self.tenant, labels) {
                resolved[position] = slot;
                let series_ref = self.core.series_ref(slot, index.number(slot));
                committed.outcome.refs.push((position as u32, series_ref));
            }
        }
        missing.retain(|(position, ..)| resolved[*position] == NOT_CREATED);
        missing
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

    /// Finds the `missing` series that ended, left the head and are now written again. Returns their batch positions in
    /// ascending order, each with the series' last sample.
    fn returning_series(&self, missing: &[Missing<'_>], ends: &Ends) -> Vec<(usize, End)> {
        let with_end = |&(position, _, labels): &Missing<'_>| {
            let end = ends.find(identity(&self.batch.tenant, labels))?;
            (end.at >= self.acceptable.min).then_some((position, end))
        };
        missing.iter().filter_map(with_end).collect()
    }

    fn open_gate(&self, committer: &Committer, by_labels: usize) -> Gate<'_> {
        let core = self.core;
        let batch = NewBatch {
            tenant: &self.batch.tenant,
            id: self.tenant,
            by_labels: by_labels as u64,
            next_number: committer.next_number,
            now: core.env.clock.monotonic(),
        };
        Gate::open(&core.series_admission, &core.head, &core.settings, batch)
    }

    /// Returns the memory needed for the largest histogram of the series at `position`, or 0 if it has none.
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

    /// Adds pending series to the index under one write lock. Stops early if `gate` cannot decide on the next series
    /// until those created so far are in the posting lists.
    fn create(
        &self,
        pending: &mut Pending<'_>,
        gate: &mut Gate<'_>,
        resolved: &mut [u32],
        committer: &mut Committer,
        committed: &mut Committed,
        created: &mut NewSeries,
    ) {
        let mut index = self.core.head.index.write();
        let bytes = |&(position, _, labels): &Missing<'_>| series_bytes_max(labels) + self.histogram_bytes(position);
        let in_bulk = gate.admit_all(
            &index,
            pending.series.len() as u64,
            pending.series.iter().map(bytes).sum(),
        );
        // Recreate a series that ended and left the head even if none of its samples is recent enough to start a new
        // series. Its samples are checked against its remembered last sample instead.
        let returning = pending.returning;
        let is_returning = |position| {
            returning
                .binary_search_by_key(&position, |(position, _)| *position)
                .is_ok()
        };
        while let Some((missing @ &(position, hash, labels), rest)) = pending.series.split_first() {
            // The batch may contain the same new series twice.
            let mut found = index
                .find_hashed(hash, self.tenant, labels)
                .map(|slot| (slot, index.number(slot)));
            if found.is_none() && (self.has_acceptable(position) || is_returning(position)) {
                let candidate = || Candidate {
                    labels,
                    hash,
                    bytes: bytes(missing),
                    remaining: (pending.series.len() + pending.later) as u64,
                };
                match if in_bulk {
                    Decision::Admit
                } else {
                    gate.decide(&index, &candidate())
                } {
                    Decision::PostFirst => break,
                    Decision::Refuse => resolved[position] = TOO_MANY,
                    Decision::Admit => {
                        let number = committer.next_number;
                        committer.next_number += 1;
                        let slot = index.create_unposted(hash, self.tenant, number, labels, created);
                        found = Some((slot, number));
                        if let bytes @ 1.. = self.histogram_bytes(position) {
                            gate.add_histogram(slot, number, bytes);
                        }
                        if !in_bulk {
                            gate.record(&index, 1);
                        }
                    }
                }
            }
            if let Some((slot, number)) = found {
                resolved[position] = slot;
                let series_ref = self.core.series_ref(slot, number);
                committed.outcome.refs.push((position as u32, series_ref));
            }
            pending.series = rest;
            if created.label_count() > UNPOSTED_LABELS_MAX {
                break;
            }
        }
        index.post(self.tenant, created);
        gate.record(&index, if in_bulk { created.len() as u64 } else { 0 });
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
        log.record(RecordKind::Series, self.durable, |out| {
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
    fn has_acceptable(&self, position: usize) -> bool {
        let fits = |at: Timestamp| at <= self.acceptable.max && (at >= self.acceptable.min || self.may_backfill(at));
        let Columns { floats, histograms, .. } = self.columns(position);
        self.batch.floats[floats].iter().any(|sample| fits(sample.at))
            || self.batch.histograms[histograms].iter().any(|sample| fits(sample.at))
    }
}
