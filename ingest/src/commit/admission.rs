//! Admits the new series of a batch one by one, near a limit.

use super::{Committed, Step, TOO_MANY, is_series, lookup::Missing, series::Creation};
use crate::{
    head::{
        chunk::FLAG_CLOSED,
        shard::{row_of, shard_of},
    },
    series_admission::{Activity, Decision, Gate, Unit, group_of},
    state::Committer,
};
use hashbrown::{HashMap, HashSet};
use model::{
    push::SeriesId,
    sample::is_stale,
    time::Timestamp,
    verdict::{Reason, Verdict},
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The number of admitted series that are created at once.
const CREATED_AT_ONCE: usize = 256;

/// The entries of the batch that make up one [`Unit`].
type Entries<'a> = Vec<Missing<'a>>;

impl<'s> Step<'s> {
    /// Decides on each of the `missing` series, and creates or reopens those that are admitted.
    pub(super) fn admit_each(
        &self,
        missing: Vec<Missing<'s>>,
        gate: &mut Gate<'_>,
        creation: &mut Creation<'_>,
        committed: &mut Committed,
    ) {
        gate.begin(missing.len() as u64, self.ending(creation.committer, creation.resolved));
        let (units, entries) = self.units(missing, creation.resolved, gate);
        let mut admitted: Vec<(Missing<'s>, &Unit<'s>)> = Vec::new();
        for (unit, entries) in units.iter().zip(entries) {
            let mut decision = Decision::Admit;
            if !gate.try_admit(unit) {
                self.create_admitted(&mut admitted, gate, creation, committed);
                decision = gate.decide(unit);
            }
            match decision {
                Decision::Admit => {
                    admitted.extend(entries.iter().map(|entry| (*entry, unit)));
                    committed
                        .retry_keys
                        .extend(unit.retry_key.filter(|_| gate.may_be_retry));
                }
                Decision::Retry(reason) => committed.retry = Some(reason),
                Decision::Refuse => {}
            }
            if decision != Decision::Admit {
                let wanted = entries.iter().filter(|entry| entry.is_wanted);
                wanted.for_each(|entry| creation.resolved[entry.position] = TOO_MANY);
            } else if admitted.len() >= CREATED_AT_ONCE {
                self.create_admitted(&mut admitted, gate, creation, committed);
            }
        }
        self.create_admitted(&mut admitted, gate, creation, committed);
        gate.close_tenant_excess();
        self.refuse_closed(gate, creation.resolved, committed);
    }

    /// Withdraws the query warnings about refused histograms that this batch retries, provided that every admitted
    /// sample was stored.
    #[cold]
    pub(super) fn withdraw_warnings(&self, committed: &Committed) {
        let is_lost = |verdict| matches!(verdict, Verdict::Rejected(reason) if reason != Reason::SeriesLimit);
        let mut verdicts = committed.outcome.exceptions.iter().map(|exception| exception.verdict);
        if !committed.refused && !verdicts.any(is_lost) {
            for key in &committed.retry_keys {
                self.core.series_admission.partial.withdraw(&self.batch.tenant, *key);
            }
        }
    }

    fn create_admitted(
        &self,
        admitted: &mut Vec<(Missing<'s>, &Unit<'s>)>,
        gate: &mut Gate<'_>,
        creation: &mut Creation<'_>,
        committed: &mut Committed,
    ) {
        let (series, units): (Vec<_>, Vec<_>) = admitted.drain(..).unzip();
        self.create(&series, gate, creation, committed);
        for (series, unit) in series.iter().zip(units) {
            gate.settle(creation.resolved[series.position], series.labels, unit);
        }
    }

    /// Groups series into units, in the order of their first entries, and returns each unit's entries. The batch may
    /// list a series several times.
    fn units(&self, missing: Vec<Missing<'s>>, resolved: &[u32], gate: &Gate<'_>) -> (Vec<Unit<'s>>, Vec<Entries<'s>>) {
        let labels: Vec<_> = missing.iter().map(|series| series.labels.clone()).collect();
        let owned = gate.census.owns(&self.batch.tenant, &labels);
        let (mut units, mut entries) = (Vec::<Unit<'s>>::new(), Vec::<Entries<'s>>::new());
        let (mut positions, mut seen) = (HashMap::new(), HashSet::new());
        for (series, is_owned) in missing.into_iter().zip(owned) {
            let group = group_of(series.labels.iter());
            let position = *positions
                .entry((group.unwrap_or(series.hash), is_owned))
                .or_insert(units.len());
            if position == units.len() {
                entries.push(Vec::new());
                units.push(Unit {
                    series: Default::default(),
                    created: 0,
                    activity: Activity::OnlyStale,
                    is_owned,
                    bytes: 0,
                    span: (Timestamp::MAX, Timestamp::MIN),
                    retry_key: group,
                });
            }
            entries[position].push(series);
            let unit = &mut units[position];
            if series.is_wanted && seen.insert(series.hash) {
                unit.series.push(series.labels);
                unit.created += u64::from(resolved[series.position] != TOO_MANY);
                unit.bytes += self.bytes_max(&series);
            }
            for (at, is_stale) in self
                .samples(series.position)
                .filter(|(at, _)| *at <= self.acceptable.max)
            {
                unit.activity = match unit.activity {
                    Activity::OnlyStale if is_stale => Activity::OnlyStale,
                    Activity::Active | Activity::Ended if at < unit.span.1 => unit.activity,
                    _ if is_stale || at < unit.span.1.max(gate.active_from()) => Activity::Ended,
                    _ => Activity::Active,
                };
                unit.span = (unit.span.0.min(at), unit.span.1.max(at));
                if let Some(key) = &mut unit.retry_key {
                    *key = key.wrapping_add(xxh3_64_with_seed(&at.to_le_bytes(), series.hash));
                }
            }
        }
        let wanted = units
            .into_iter()
            .zip(entries)
            .filter(|(unit, _)| !unit.series.is_empty());
        wanted.unzip()
    }

    /// Returns the time of each sample of the batch series at `position`, and whether it is a stale marker.
    fn samples(&self, position: usize) -> impl Iterator<Item = (Timestamp, bool)> {
        let columns = self.columns(position);
        let floats = self.batch.floats[columns.floats].iter();
        let histograms = self.batch.histograms[columns.histograms].iter();
        (floats.map(|sample| (sample.at, is_stale(sample.value))))
            .chain(histograms.map(|sample| (sample.at, sample.histogram.is_stale())))
    }

    /// Returns the slots of the series in the head that the batch ends with a stale marker.
    fn ending(&self, committer: &Committer, resolved: &[u32]) -> Vec<u32> {
        let ending = |(position, series): (usize, &model::push::BatchSeries)| {
            let (at, _) = self.samples(position).last().filter(|(_, is_stale)| *is_stale)?;
            let (slot, generation) = match series.id {
                SeriesId::Known(known) => (self.core.decode_ref(known).0, Some(self.core.decode_ref(known).1)),
                SeriesId::New(_) => (resolved[position], None),
            };
            let (shard, row) = (committer.shards.get(shard_of(slot))?.lock(), row_of(slot));
            (is_series(&shard, row, generation, self.tenant) && shard.hot[row].last_at < at).then_some(slot)
        };
        self.batch.series.iter().enumerate().filter_map(ending).collect()
    }

    /// Returns whether the series in `slot` is closed.
    pub(super) fn is_closed(&self, slot: u32) -> bool {
        let is_closed = self
            .core
            .head
            .with(slot, |shard, row| shard.hot[row].flags & FLAG_CLOSED != 0);
        is_closed == Some(true)
    }

    /// Refuses the series that were resolved and then closed to make room for others of the same batch.
    fn refuse_closed(&self, gate: &mut Gate<'_>, resolved: &mut [u32], committed: &mut Committed) {
        if self.core.series_admission.has_closed() {
            committed.outcome.refs.retain(|(position, _)| {
                let slot = &mut resolved[*position as usize];
                if self.is_closed(*slot) {
                    if let SeriesId::New(labels) = &self.batch.series[*position as usize].id {
                        let times = self.samples(*position as usize).map(|(at, _)| at);
                        times.for_each(|at| gate.note_partial(labels, (at, at), None));
                        gate.explain_closed(labels);
                    }
                    *slot = TOO_MANY;
                }
                *slot != TOO_MANY
            });
        }
    }
}
