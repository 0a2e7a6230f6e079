//! Adds the deltas that this node coordinates: lock the series, read missing totals, compute, write, unlock.

use super::{
    part::{Part, exception_of},
    ring::DeltaRing,
    rule::{self, Step},
    table::{Claim, Entry, Table, Total},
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
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use tokio::sync::Notify;

/// In a ring, a delta that arrives more than this long after its timestamp is never added to a cached total; the stored
/// samples are read instead.
const RECENT_MS: u64 = 5_000;

/// Maximum number of claims (records of which source wrote which samples) kept for one cached total.
const CLAIMS_MAX: usize = 64;

const WARNING_INTERVAL_MS: u64 = 600_000;

#[derive(Default)]
pub(super) struct TenantTotals {
    pub(super) table: Mutex<Table>,
    unlocked: Notify,
    warned_at: Mutex<Timestamp>,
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

/// Maps a table slot to the stored samples of its series, for each series whose cached total cannot be relied on.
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

    /// Writes the running totals of `deltas`, and writes the series at the indices `others` unchanged. Returns the
    /// deltas whose reference the replicator did not know; a second round sends them with labels.
    pub(super) async fn run(
        &self,
        deltas: &[Delta],
        others: &[u32],
        merged: &mut WriteOutcome,
    ) -> Result<Vec<Delta>, PushError> {
        let mut locks = Locks::acquire(self.tenant, deltas).await;
        let (generation, is_alone) = self.ring.map_or((0, true), DeltaRing::generation);
        let histories = self.histories(deltas, generation, is_alone).await?;
        let mut part = Part::of(self.batch, deltas.len() + others.len());
        let written = self.compute(deltas, histories, generation, &mut part, merged);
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
            // The total was stored unless the series' last sample was rejected. A late delta writes two samples, a
            // marker and then the adjusted total, and rejecting only the marker still stores the total.
            if series < written.len() && exception.sample as usize + 1 == end {
                is_stored[series] = false;
            } else if let Some(delta) = written.get(series) {
                let cause = "a late delta is outside --write.out-of-order-window, so its retry may count twice";
                self.warn(&table.get(delta.slot).labels, cause);
            }
        }
        for (delta, is_stored) in written.iter().zip(is_stored) {
            let entry = table.get(delta.slot);
            entry.is_admitted |= is_stored;
            entry.total.take_if(|_| !is_stored);
            if !is_alone && entry.total.as_ref().is_some_and(|total| total.is_shared) {
                let cause = "deltas of one series overlap in time, so a network partition may lose one; give each \
                             source its own service.instance.id";
                self.warn(&entry.labels, cause);
            }
        }
        drop(table);
        locks.is_confirmed = true;
        again.sort_by_key(|delta| delta.index);
        Ok(again)
    }

    /// Reads the stored samples of each series whose cached total is not enough to add its deltas: the total is
    /// missing, may be outdated, or has a timestamp at or after a delta's.
    async fn histories(&self, deltas: &[Delta], generation: u64, is_alone: bool) -> Result<Histories, PushError> {
        let mut histories = Histories::new();
        let mut wanted = WriteBatch {
            tenant: self.batch.tenant.clone(),
            ..WriteBatch::default()
        };
        let mut slots = Vec::new();
        {
            let mut table = self.tenant.table.lock();
            // For each series that occurs several times, the timestamp of its previous delta in this loop.
            let mut newest = HashMap::<u32, Timestamp, foldhash::fast::RandomState>::default();
            for delta in deltas {
                let (entry, sample) = (table.get(delta.slot), self.sample(delta));
                let before = entry.has_several_users().then(|| newest.insert(delta.slot, sample.at));
                let is_enough = entry.total.as_ref().is_some_and(|total| {
                    let last = before.flatten().unwrap_or(total.sample.at);
                    // Another coordinator may have added to the total. That is ruled out only if this delta directly
                    // follows the previous one from the series' only source, and is so recent that no later delta can
                    // have been processed elsewhere.
                    let is_recent = self.now.abs_diff(sample.at) <= (sample.at.abs_diff(last) / 2).min(RECENT_MS);
                    let is_current = is_alone || (sample.start == last && !total.is_shared && is_recent);
                    total.generation == generation && sample.at > last && is_current
                });
                if !is_enough {
                    let cached = entry.total.iter().map(|total| total.sample.clone());
                    histories.entry(delta.slot).or_insert_with(|| cached.collect());
                }
            }
            if histories.is_empty() {
                return Ok(histories);
            }
            for delta in deltas.iter().filter(|delta| histories.contains_key(&delta.slot)) {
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
        generation: u64,
        part: &mut Part,
        merged: &mut WriteOutcome,
    ) -> Vec<Delta> {
        let mut table = self.tenant.table.lock();
        let (mut written, mut seen) = (Vec::with_capacity(deltas.len()), HashSet::new());
        for delta in deltas {
            let (entry, sample) = (table.get(delta.slot), self.sample(delta));
            let history = if histories.is_empty() {
                None
            } else {
                histories.get_mut(&delta.slot)
            };
            if let Some(last) = history.as_ref().and_then(|history| history.last())
                && let Some(total) = entry.total.as_mut().filter(|total| total.sample.at < last.at)
            {
                // The stored total is newer than the cached one, so another coordinator has added deltas. The cached
                // claims (records of which source wrote which samples) lack those deltas, so discard them.
                total.claims.clear();
            }
            let step = match &history {
                _ if sample.value.is_stale() => Step::Repeat(sample.clone(), None),
                None => Step::Add(rule::next_total(
                    entry.total.as_ref().map(|total| &total.sample),
                    &sample,
                )),
                // The same series and timestamp twice in one request is a conflict, not a retry.
                Some(_) if !seen.insert((delta.slot, sample.at)) => Step::Reject(Reason::DuplicateTimestamp),
                Some(history) => checked_step(entry.total.as_ref(), history, &sample, delta.fingerprint),
            };
            let (first, second) = match step {
                Step::Add(total) => {
                    record(entry, total.clone(), (&sample, delta.fingerprint), generation);
                    (total, None)
                }
                Step::AddLate { marker, adjustment } => {
                    record(entry, adjustment.clone(), (&sample, delta.fingerprint), generation);
                    (marker, Some(adjustment))
                }
                Step::Repeat(first, second) => {
                    let is_known = |total: &Total| total.same_resource_since <= sample.at;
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
            first.append_to(&mut part.batch);
            second.iter().for_each(|second| second.append_to(&mut part.batch));
            if let Some(history) = history.filter(|_| !sample.value.is_stale()) {
                [first]
                    .into_iter()
                    .chain(second)
                    .for_each(|sample| rule::insert(history, sample));
            }
            let id = entry
                .reference
                .map_or_else(|| SeriesId::New(entry.labels.clone()), SeriesId::Known);
            part.finish(self.batch, delta.index, id);
            written.push(*delta);
        }
        written
    }
}

/// Decides like [`rule::step`], but also compares fingerprints, so that an equal delta from another source is not
/// mistaken for a retry.
fn checked_step(total: Option<&Total>, history: &[Sample], delta: &Sample, fingerprint: Fingerprint) -> Step {
    let step = rule::step(history, delta);
    let Some(total) = total else { return step };
    let (latest, latest_at) = total.latest;
    let is_same = |claim: &Claim| (claim.fingerprint, claim.at) == (fingerprint, delta.at);
    if (latest, latest_at) == (fingerprint, delta.at) || total.claims.iter().any(is_same) {
        return Step::Repeat(total.sample.clone(), None);
    }
    let Step::Repeat(_, adjustment) = &step else {
        return step;
    };
    let is_known = (total.same_resource_since..=total.sample.at).contains(&delta.at);
    let is_other = latest_at == delta.at || (is_known && !latest.has_resource_of(fingerprint));
    let is_claimed = total.claims.iter().any(|claim| {
        let is_within = (claim.from..claim.at).contains(&delta.at);
        let is_adjustment = adjustment.as_ref().is_some_and(|one| one.at == claim.at);
        claim.at == delta.at
            || (is_within && !claim.fingerprint.has_resource_of(fingerprint))
            || (is_adjustment && claim.fingerprint != fingerprint)
    });
    match is_other || is_claimed {
        true => Step::Reject(Reason::DuplicateTimestamp),
        false => step,
    }
}

#[inline]
fn record(entry: &mut Entry, sample: Sample, (delta, fingerprint): (&Sample, Fingerprint), generation: u64) {
    let mut claims = entry
        .total
        .as_mut()
        .map(|total| std::mem::take(&mut total.claims))
        .unwrap_or_default();
    let before = entry.total.as_ref();
    let overlaps = |total: &Total| delta.at < total.sample.at || (delta.start != 0 && delta.start < total.sample.at);
    let same_resource = before.filter(|total| total.latest.0.has_resource_of(fingerprint));
    let is_late = sample.at != delta.at;
    // Record which source wrote the samples up to the previous delta (a claim). Skip that if the previous delta was
    // late, because its claims were recorded when it was added.
    if let Some(total) = before.filter(|total| total.latest.1 == total.sample.at)
        && (is_late || same_resource.is_none())
    {
        add_claim(&mut claims, total.same_resource_since, total.latest);
    }
    if is_late {
        add_claim(&mut claims, delta.at, (fingerprint, delta.at));
        add_claim(&mut claims, sample.at, (fingerprint, sample.at));
    }
    entry.total = Some(Total {
        generation,
        latest: (fingerprint, delta.at),
        same_resource_since: same_resource.map_or(sample.at, |total| total.same_resource_since),
        is_shared: before.is_some_and(|total| total.is_shared || overlaps(total)),
        claims,
        sample,
    });
}

fn add_claim(claims: &mut Vec<Claim>, from: Timestamp, (fingerprint, at): (Fingerprint, Timestamp)) {
    if claims.len() == CLAIMS_MAX {
        claims.remove(0);
    }
    claims.push(Claim { from, at, fingerprint });
}
