//! The series of a batch that came by labels: found, or taken in when they are new and have a sample that can be stored.

use super::{Columns, Committed, NOT_TAKEN, Step, TOO_MANY};
use crate::{
    head::{
        postings::NewSeries,
        shard::{place, shard_of},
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

/// So many series are looked up, and taken in when they are new, before the next ones: what is read for the one is still near for the
/// other. Queries wait some 0.3 ms for the lock of the index meanwhile. The more, the less often is a label that they share looked up.
const AT_ONCE: usize = 256;

/// Posting lists are charged when they are made, so no more labels than this wait for theirs.
const UNPOSTED_LABELS_MAX: usize = 8192;

/// A series that came by labels: its position in the batch and its hash.
type Missing<'a> = (usize, u64, &'a Labels);

/// The series of a part that are still to be admitted.
struct Pending<'a> {
    series: &'a [Missing<'a>],
    back: &'a [(usize, End)],
    /// An estimate of the new series in later parts.
    later: usize,
}

impl Step<'_> {
    /// Finds the slots of the series that came by labels, taking in those that are new and have a sample that can be stored.
    pub(super) fn resolve(&self, committer: &mut Committer, log: &mut Log, committed: &mut Committed) {
        let mut resolved = std::mem::take(&mut committer.resolved);
        resolved.clear();
        let by_labels = |(position, series): (usize, &'_ BatchSeries)| match series.id {
            SeriesId::New(_) => Some(position),
            SeriesId::Known(_) => None,
        };
        let new: Vec<usize> = self.batch.series.iter().enumerate().filter_map(by_labels).collect();
        if !new.is_empty() {
            resolved.resize(self.batch.series.len(), NOT_TAKEN);
            committed.outcome.refs.reserve(new.len());
            let mut created = NewSeries::default();
            let ends = self.ends_in_reach(committer);
            let (mut gate, mut later) = (None, new.len());
            for part in new.chunks(AT_ONCE) {
                let missing = self.find(part, &mut resolved, committed);
                later -= part.len();
                if missing.is_empty() {
                    continue;
                }
                let gate = gate.get_or_insert_with(|| self.open_gate(committer, missing.len() + later));
                let back = ends
                    .as_ref()
                    .map_or_else(Vec::new, |ends| self.coming_back(&missing, ends));
                let mut pending = Pending {
                    series: &missing,
                    back: &back,
                    later: later * missing.len() / part.len(),
                };
                while !pending.series.is_empty() {
                    self.create(&mut pending, gate, &mut resolved, committer, committed, &mut created);
                    self.settle(&created, committer, log);
                    created.clear();
                }
                for (position, end) in back {
                    let slot = resolved[position];
                    if slot != TOO_MANY {
                        let mut shard = committer.shards[shard_of(slot)].lock();
                        shard.catch_up(place(slot), end.at, end.bits());
                    }
                }
            }
        }
        committer.resolved = resolved;
    }

    /// Finds the slots of those series that are there; gives the others.
    fn find(&self, positions: &[usize], resolved: &mut [u32], committed: &mut Committed) -> Vec<Missing<'_>> {
        let index = self.core.head.index.read();
        let by_labels = positions
            .iter()
            .filter_map(|&position| match &self.batch.series[position].id {
                SeriesId::New(labels) => Some((position, index.hash(self.tenant, labels), labels)),
                SeriesId::Known(_) => None,
            });
        // The place of each is on its way while the next ones are hashed.
        let mut missing: Vec<Missing<'_>> = by_labels.inspect(|(_, hash, _)| index.fetch(*hash)).collect();
        for &(position, hash, labels) in &missing {
            if let Some(slot) = index.find_hashed(hash, self.tenant, labels) {
                resolved[position] = slot;
                let series_ref = self.core.series_ref(slot, index.number(slot));
                committed.outcome.refs.push((position as u32, series_ref));
            }
        }
        missing.retain(|(position, ..)| resolved[*position] == NOT_TAKEN);
        missing
    }

    /// The ends of the tenant's series, unless the batch has only floats that are newer, as nearly always. A histogram may turn out to be
    /// invalid, and leave its series without a sample; an exemplar may come by itself.
    fn ends_in_reach(&self, committer: &Committer) -> Option<Ends> {
        let ends = &committer.tenants[self.tenant as usize].ends;
        let newest = ends.newest()?;
        let reaches = self.batch.floats.iter().any(|sample| sample.at <= newest)
            || !self.batch.histograms.is_empty()
            || !self.batch.exemplars.is_empty();
        reaches.then(|| ends.clone())
    }

    /// Those of the series that were here before and ended: their positions, in order, and where they go on.
    fn coming_back(&self, missing: &[Missing<'_>], ends: &Ends) -> Vec<(usize, End)> {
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

    /// What the largest histogram of a series needs; 0 without one.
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

    /// Takes pending series into the index under one lock of it, until the gate needs to see them posted.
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
        // How old their samples may be hangs on their end.
        let back = pending.back;
        let is_back = |position| back.binary_search_by_key(&position, |(position, _)| *position).is_ok();
        while let Some((missing @ &(position, hash, labels), rest)) = pending.series.split_first() {
            // The batch may name a new series twice.
            let mut found = index
                .find_hashed(hash, self.tenant, labels)
                .map(|slot| (slot, index.number(slot)));
            if found.is_none() && (self.has_acceptable(position) || is_back(position)) {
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

    /// Gives series that were taken in their places in the shards, and writes them down.
    fn settle(&self, created: &NewSeries, committer: &mut Committer, log: &mut Log) {
        if created.len() == 0 {
            return;
        }
        for (slot, number) in created.placed() {
            self.core.settle_series(committer, self.tenant, number, slot);
        }
        let index = self.core.head.index.read();
        log.record(RecordKind::Series, self.durable, |out| {
            // From symbols: a text that stays the same from series to series is not even looked at.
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

    /// Whether a series of the batch has a sample that a new series can begin with.
    fn has_acceptable(&self, position: usize) -> bool {
        let fits = |at: Timestamp| at <= self.acceptable.max && (at >= self.acceptable.min || self.may_backfill(at));
        let Columns { floats, histograms, .. } = self.columns(position);
        self.batch.floats[floats].iter().any(|sample| fits(sample.at))
            || self.batch.histograms[histograms].iter().any(|sample| fits(sample.at))
    }
}
