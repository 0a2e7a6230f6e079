//! Adds the deltas that this node coordinates: lock the series, read missing totals, compute, write, unlock.

use super::{
    part::{Part, exception_of, overlap_notice},
    ring::DeltaRing,
    rule::{self, Step},
    table::Table,
    total::{Tenure, Total},
    value::Sample,
};
use crate::series::validate::show;
use formats::otlp::Fingerprint;
use model::{
    label::Labels,
    push::{Push, PushError, SampleKind, SeriesId, SeriesRef, WriteBatch, WriteOutcome},
    sample::FloatSample,
    time::Timestamp,
    verdict::{Reason, Verdict},
};
use std::collections::{HashMap, HashSet};
use tokio::sync::Notify;
use tracing_mutex::parkinglot::Mutex;

/// Without a term, a delta that arrives more than this long after its timestamp is never added to a cached total.
const RECENT_MS: u64 = 5_000;

const WARNING_INTERVAL_MS: u64 = 600_000;
const PAUSE_WARNING_INTERVAL_MS: u64 = 86_400_000;

#[derive(Default)]
pub(super) struct TenantTotals {
    pub(super) table: Mutex<Table>,
    unlocked: Notify,
    warned_at: Mutex<Timestamp>,
    warned_of_pause_at: Mutex<Timestamp>,
}

/// A series of the batch whose sample is an OTLP delta.
#[derive(Clone, Copy)]
pub(super) struct Delta {
    pub(super) index: u32,
    pub(super) slot: u32,
    pub(super) fingerprint: Fingerprint,
}

pub(super) struct Round<'a> {
    pub(super) tenant: &'a TenantTotals,
    pub(super) ring: Option<&'a dyn DeltaRing>,
    pub(super) push: &'a dyn Push,
    pub(super) batch: &'a WriteBatch,
    pub(super) received: Timestamp,
    /// The current time. It is later than `received` if the request waited for a node that was paused.
    pub(super) now: Timestamp,
}

/// Holds the locks of some series. On drop, their cached totals are discarded unless the write was confirmed, because
/// its outcome is unknown.
struct Locks<'a> {
    tenant: &'a TenantTotals,
    deltas: &'a [Delta],
    is_confirmed: bool,
}

impl<'a> Locks<'a> {
    /// Takes all locks at once, so that requests cannot deadlock.
    async fn acquire(tenant: &'a TenantTotals, deltas: &'a [Delta]) -> Self {
        loop {
            let unlocked = tenant.unlocked.notified();
            {
                let mut table = tenant.table.lock();
                if deltas.iter().all(|delta| !table.get(delta.slot).is_locked) {
                    deltas.iter().for_each(|delta| table.get(delta.slot).is_locked = true);
                    let is_confirmed = false;
                    return Self {
                        tenant,
                        deltas,
                        is_confirmed,
                    };
                }
            }
            unlocked.await;
        }
    }
}

impl Drop for Locks<'_> {
    fn drop(&mut self) {
        let mut table = self.tenant.table.lock();
        for delta in self.deltas {
            let entry = table.get(delta.slot);
            entry.is_locked = false;
            entry.total.take_if(|_| !self.is_confirmed);
        }
        self.tenant.unlocked.notify_waiters();
    }
}

/// Maps a table slot to the stored samples of its series, for each series whose deltas cannot be added using only the
/// newest cached sample.
type Histories = HashMap<u32, Vec<Sample>>;

impl Round<'_> {
    fn sample(&self, delta: &Delta) -> Sample {
        let sample = Sample::all_of(self.batch, delta.index as usize).next();
        sample.expect("a delta has one sample")
    }

    #[cold]
    fn warn(&self, labels: &Labels, cause: &str) {
        let mut warned_at = self.tenant.warned_at.lock();
        if self.now.abs_diff(*warned_at) >= WARNING_INTERVAL_MS {
            *warned_at = self.now;
            let (tenant, series) = (&self.batch.tenant, show(labels));
            tracing::warn!(%tenant, series, "a running total may become inexact: {cause}");
        }
    }

    /// Logs a rate-limited warning that pauses in deltas distort `increase` and `rate`. Adding samples during a pause
    /// would prevent the distortion, but would distort the rates of senders that are merely late.
    #[cold]
    fn warn_of_pause(&self, labels: &Labels) {
        let mut warned_at = self.tenant.warned_of_pause_at.lock();
        if self.now.abs_diff(*warned_at) >= PAUSE_WARNING_INTERVAL_MS {
            *warned_at = self.now;
            let (tenant, series) = (&self.batch.tenant, show(labels));
            tracing::warn!(
                %tenant, series,
                "when OTLP deltas pause, `increase` and `rate` can show the last delta of a burst at twice its size, \
                 and `irate` keeps its last value; \
                 for exact values, query `increase(x[5m] anchored)`, \
                 or send cumulative points"
            );
        }
    }

    /// Writes the running totals of `deltas`, and writes the series at the indices `others` unchanged. Returns the
    /// deltas whose reference the replicator did not know; a second round sends them with labels.
    pub(super) async fn run(
        &self,
        deltas: &[Delta],
        others: &[u32],
        merged: &mut WriteOutcome,
    ) -> Result<Vec<Delta>, PushError> {
        let mut locks = Locks::acquire(self.tenant, deltas).await;
        let tenures = self.tenures(deltas).await;
        let histories = self.histories(deltas, &tenures).await?;
        let mut part = Part::of(self.batch, deltas.len() + others.len());
        let written = self.compute(deltas, histories, &tenures, &mut part, merged);
        for &index in others {
            part.copy(self.batch, index, self.batch.series[index as usize].id.clone());
        }
        let outcome = match part.origins.is_empty() {
            true => WriteOutcome::default(),
            false => self.push.push(&part.batch, self.received).await?,
        };
        part.translate(self.batch, &outcome, merged);
        let mut table = self.tenant.table.lock();
        let (mut is_stored, mut again) = (vec![true; written.len()], Vec::new());
        for &(series, reference) in &outcome.refs {
            match written.get(series as usize) {
                Some(delta) => table.get(delta.slot).reference = Some(reference),
                None => merged.refs.push((part.origins[series as usize], reference)),
            }
        }
        for series in outcome.unknown.iter().map(|series| *series as usize) {
            let Some(delta) = written.get(series) else {
                merged.unknown.push(part.origins[series]);
                continue;
            };
            (table.get(delta.slot).reference, is_stored[series]) = (None, false);
            again.push(*delta);
        }
        let rejected = outcome.exceptions.iter().filter(|exception| {
            matches!(exception.verdict, Verdict::Rejected(_)) && exception.kind != SampleKind::Exemplar
        });
        for exception in rejected {
            let series = exception.series as usize;
            let [floats, histograms, _] = crate::decode::columns(&part.batch, series);
            let end = if histograms.is_empty() {
                floats.end
            } else {
                histograms.end
            };
            // The total was stored unless the series' last sample was rejected.
            if series < written.len() && exception.sample as usize + 1 == end {
                is_stored[series] = false;
            } else if let Some(delta) = written.get(series)
                && matches!(
                    exception.verdict,
                    Verdict::Rejected(Reason::TooOld | Reason::OutOfOrder)
                )
            {
                let cause = "a delta begins outside --write.out-of-order-window, so its increase may not show or its \
                             retry may count twice";
                self.warn(&table.get(delta.slot).labels, cause);
            }
        }
        for (delta, is_stored) in written.iter().zip(is_stored) {
            let entry = table.get(delta.slot);
            entry.is_admitted |= is_stored;
            entry.total.take_if(|_| !is_stored);
        }
        drop(table);
        locks.is_confirmed = true;
        again.sort_by_key(|delta| delta.index);
        Ok(again)
    }

    /// Claims the sources of `deltas`, and returns the tenure for each delta.
    async fn tenures(&self, deltas: &[Delta]) -> Vec<Tenure> {
        let (generation, is_alone) = self.ring.map_or((0, true), DeltaRing::generation);
        let Some(ring) = self.ring.filter(|_| !is_alone && !deltas.is_empty()) else {
            return vec![(generation, Some(0)); deltas.len()];
        };
        let hashes = {
            let mut table = self.tenant.table.lock();
            Vec::from_iter(deltas.iter().map(|delta| table.get(delta.slot).placement_hash))
        };
        let mut sources = hashes.clone();
        sources.sort_unstable();
        sources.dedup();
        let terms = ring.claim(&self.batch.tenant, &sources).await;
        let term = |hash| *terms.get(sources.binary_search(hash).ok()?)?;
        hashes.iter().map(|hash| (generation, term(hash))).collect()
    }

    /// Returns the samples of each series whose deltas cannot be added using only the newest cached sample. The samples
    /// are read from storage if the cached ones are missing, may be outdated, or do not reach back far enough.
    async fn histories(&self, deltas: &[Delta], tenures: &[Tenure]) -> Result<Histories, PushError> {
        let (mut histories, mut unknown) = (Histories::new(), HashSet::new());
        let mut wanted = WriteBatch {
            tenant: self.batch.tenant.clone(),
            ..WriteBatch::default()
        };
        let mut slots = Vec::new();
        {
            let mut table = self.tenant.table.lock();
            // For each series that occurs several times, the timestamp of its previous delta in this loop.
            let mut newest = HashMap::<u32, Timestamp, foldhash::fast::RandomState>::default();
            for (delta, tenure) in deltas.iter().zip(tenures) {
                let (entry, sample) = (table.get(delta.slot), self.sample(delta));
                let before = entry.has_several_users().then(|| newest.insert(delta.slot, sample.at));
                let last = |total: &Total| before.flatten().unwrap_or(total.sample.at);
                let current = entry.total.as_ref().filter(|total| match tenure {
                    (_, Some(_)) => total.tenure == *tenure,
                    // Without a term, another coordinator is ruled out only if this delta directly follows the previous
                    // one from the series' only source, and is so recent that no later delta can have been processed
                    // elsewhere.
                    (generation, None) => {
                        let is_recent =
                            self.now.abs_diff(sample.at) <= (sample.at.abs_diff(last(total)) / 2).min(RECENT_MS);
                        total.tenure.0 == *generation && sample.start == last(total) && total.is_one_run() && is_recent
                    }
                });
                if current.is_some_and(|total| sample.at > last(total)) {
                    continue;
                }
                if !current.is_some_and(|total| total.samples().any(|known| known.at < sample.at)) {
                    unknown.insert(delta.slot);
                }
                let cached = entry.total.iter().flat_map(Total::samples).cloned();
                histories.entry(delta.slot).or_insert_with(|| cached.collect());
            }
            if unknown.is_empty() {
                return Ok(histories);
            }
            for delta in deltas.iter().filter(|delta| unknown.contains(&delta.slot)) {
                wanted.floats.push(FloatSample {
                    at: self.sample(delta).at,
                    ..FloatSample::default()
                });
                wanted.finish_series(SeriesId::New(table.get(delta.slot).labels.clone()));
                slots.push(delta.slot);
            }
        }
        let Some(ring) = self.ring else { return Ok(histories) };
        for found in ring.look_up(&wanted).await? {
            for (index, series) in found.series.iter().enumerate() {
                if let SeriesId::Known(SeriesRef(position)) = series.id
                    && let Some(history) = slots.get(position as usize).and_then(|slot| histories.get_mut(slot))
                {
                    Sample::all_of(&found, index).for_each(|sample| rule::insert(history, sample));
                }
            }
        }
        Ok(histories)
    }

    /// Appends the totals to `part` and updates the cached ones. Returns the delta of each appended series.
    fn compute(
        &self,
        deltas: &[Delta],
        mut histories: Histories,
        tenures: &[Tenure],
        part: &mut Part,
        merged: &mut WriteOutcome,
    ) -> Vec<Delta> {
        let mut table = self.tenant.table.lock();
        let (mut written, mut seen) = (Vec::with_capacity(deltas.len()), HashSet::new());
        let mut overlapping = None;
        for (delta, &tenure) in deltas.iter().zip(tenures) {
            let (entry, sample) = (table.get(delta.slot), self.sample(delta));
            let history = if histories.is_empty() {
                None
            } else {
                histories.get_mut(&delta.slot)
            };
            let newest = history
                .as_ref()
                .and_then(|history| history.last())
                .map_or(Timestamp::MIN, |last| last.at);
            // If storage has a newer total, another coordinator has added deltas that the cache does not know.
            entry.total.take_if(|total| total.sample.at < newest);
            let last = entry.total.as_ref().map_or(newest, |total| total.sample.at);
            let step = match (&history, &entry.total) {
                _ if sample.value.is_stale() => Step::Repeat(None, sample.clone()),
                (None, total) => {
                    let (baseline, total) = rule::next_total(total.as_ref().map(|total| &total.sample), &sample);
                    Step::Add(baseline, total)
                }
                // The same point twice in one request is a conflict, not a retry.
                _ if !seen.insert((delta.slot, sample.at, delta.fingerprint.0)) => {
                    Step::Reject(Reason::DuplicateTimestamp)
                }
                (Some(history), Some(total)) => total.step(history, &sample, delta.fingerprint),
                (Some(history), None) => rule::step(history, &sample, false),
            };
            let (first, second) = match step {
                Step::Add(extra, sum) => {
                    let added = (&sample, delta.fingerprint);
                    if let Some(total) = &mut entry.total {
                        total.tenure = tenure;
                        if total.add((extra.as_ref(), sum.clone()), added) {
                            overlapping = Some(delta.index);
                        }
                    } else {
                        entry.total = Some(Total::new(sum.clone(), added, newest, tenure));
                    }
                    (extra, sum)
                }
                Step::Repeat(first, second) => {
                    let is_known = |total: &Total| total.knows(sample.at);
                    if !sample.value.is_stale() && !entry.total.as_ref().is_some_and(is_known) {
                        let cause = "a delta equals a stored one and counts as a retry, but may be from another source";
                        self.warn(&entry.labels, cause);
                    }
                    (first, second)
                }
                Step::Reject(reason) => {
                    let verdict = Verdict::Rejected(reason);
                    merged.exceptions.push(exception_of(self.batch, delta.index, verdict));
                    continue;
                }
            };
            if let Some(first) = &first {
                // Warn for a new series too, because it looks the same as one that has paused for longer than the
                // lookback.
                if first.at > last {
                    self.warn_of_pause(&entry.labels);
                }
                first.append_to(&mut part.batch);
                rule::copies(first, last, &second).for_each(|copy| copy.append_to(&mut part.batch));
            }
            second.append_to(&mut part.batch);
            if let Some(history) = history.filter(|_| !sample.value.is_stale()) {
                first
                    .into_iter()
                    .chain([second])
                    .for_each(|sample| rule::insert(history, sample));
            }
            let id = entry
                .reference
                .map_or_else(|| SeriesId::New(entry.labels.clone()), SeriesId::Known);
            part.finish(self.batch, delta.index, id);
            written.push(*delta);
        }
        merged.exceptions.extend(overlapping.map(overlap_notice));
        written
    }
}
