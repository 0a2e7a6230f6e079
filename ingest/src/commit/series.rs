//! The series of a batch that came by labels: found, or taken in when they are new and have a sample that can be stored.

use super::{Columns, Committed, NOT_TAKEN, Step, TOO_MANY};
use crate::{
    head::{
        postings::NewSeries,
        shard::{place, shard_of},
    },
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

/// A series that came by labels: its position in the batch and its hash.
type Missing<'a> = (usize, u64, &'a Labels);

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
            for part in new.chunks(AT_ONCE) {
                let missing = self.find(part, &mut resolved, committed);
                let back = ends
                    .as_ref()
                    .map_or_else(Vec::new, |ends| self.coming_back(&missing, ends));
                self.create(&missing, &back, &mut resolved, committer, committed, &mut created);
                self.settle(&created, committer, log);
                created.clear();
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

    /// Takes some series into the index under one lock of it.
    fn create(
        &self,
        missing: &[Missing<'_>],
        back: &[(usize, End)],
        resolved: &mut [u32],
        committer: &mut Committer,
        committed: &mut Committed,
        created: &mut NewSeries,
    ) {
        if missing.is_empty() {
            return;
        }
        let settings = &self.core.settings;
        let (limit, limit_of_all) = (settings.tenant_series_max(&self.batch.tenant), settings.series_max());
        let mut index = self.core.head.index.write();
        let count_before = index.tenant_series(self.tenant);
        // How old their samples may be hangs on their end.
        let is_back = |position| back.binary_search_by_key(&position, |(position, _)| *position).is_ok();
        for &(position, hash, labels) in missing {
            let count = count_before + created.len() as u64;
            // The batch may name a new series twice.
            let (slot, number) = match index.find_hashed(hash, self.tenant, labels) {
                Some(slot) => (slot, index.number(slot)),
                None if !self.has_acceptable(position) && !is_back(position) => continue,
                None if count >= limit || index.len() as u64 >= limit_of_all => {
                    resolved[position] = TOO_MANY;
                    continue;
                }
                None => {
                    let number = committer.next_number;
                    committer.next_number += 1;
                    let slot = index.create_unposted(hash, self.tenant, number, labels, created);
                    (slot, number)
                }
            };
            resolved[position] = slot;
            let series_ref = self.core.series_ref(slot, number);
            committed.outcome.refs.push((position as u32, series_ref));
        }
        index.post(self.tenant, created);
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
