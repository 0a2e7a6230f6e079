//! Turns OTLP deltas into running totals, on whichever node they arrive.
//!
//! One node, the coordinator, adds all deltas of a `job` and `instance`, and the others forward to it. The totals are
//! ordinary replicated samples, so a new coordinator continues from what it reads from the ring.

mod value;
mod rule;
mod lookup;
mod total;
mod table;
mod part;
mod ring;
mod round;

pub use formats::otlp::Fingerprint;
pub use lookup::read_totals;
pub(crate) use part::overlap_notice;
pub use ring::DeltaRing;

use crate::ring::series_hash::SeriesHasher;
use futures::future::{join, join_all};
use model::{
    env::Env,
    label::Labels,
    memory::{Charge, Consumer, Demand},
    push::{Push, PushError, SeriesId, SeriesRef, WriteBatch, WriteOutcome},
    tenant::Tenant,
    time::Timestamp,
};
use part::Part;
use round::{Delta, Round, TenantTotals};
use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};
use tracing_mutex::parkinglot::Mutex;

const SWEEP_INTERVAL_MS: Timestamp = 60_000;

/// The running totals of a process.
pub struct Totals {
    env: Env,
    push: Arc<dyn Push>,
    ring: OnceLock<Arc<dyn DeltaRing>>,
    /// Each tenant's totals, and the time when idle ones were last removed.
    tenants: Mutex<(HashMap<Tenant, Arc<TenantTotals>>, Timestamp)>,
    serial: AtomicU32,
    charge: Charge,
}

/// Holds the table entries of a batch's deltas, and releases them when dropped.
struct Held<'a> {
    totals: &'a Totals,
    tenant: Arc<TenantTotals>,
    deltas: Vec<Delta>,
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        let (charge, now) = (&self.totals.charge, self.totals.env.clock.now());
        let mut table = self.tenant.table.lock();
        let (budget, before) = (charge.budget(), table.bytes);
        // All tenants' totals together may use half of the memory share for series. One tenant may use at most seven
        // times as much as then remains free of that half, which leaves room for other tenants.
        let free = (budget.share(Consumer::Series) / 2).saturating_sub(charge.bytes());
        let mut room = (free - free / 8).saturating_sub(before / 8);
        room = room.min(budget.available(Demand::NewSeries));
        for delta in &self.deltas {
            table.release(delta.slot, now, &mut room);
        }
        charge.grow(table.bytes);
        charge.shrink(before);
    }
}

impl Totals {
    pub(crate) fn new(env: Env, push: Arc<dyn Push>) -> Self {
        Self {
            charge: env.memory().charge(Consumer::Series),
            env,
            push,
            ring: OnceLock::new(),
            tenants: Mutex::default(),
            serial: AtomicU32::new(0),
        }
    }

    /// Starts coordinating totals through `ring`. Without a ring, totals are kept only in memory.
    pub fn join(&self, ring: Arc<dyn DeltaRing>) {
        self.ring.get_or_init(|| ring);
    }

    /// Removes the cached totals of the series that another coordinator is looking up, and returns them in the format
    /// of [`read_totals`].
    ///
    /// Returns `None` while this node is adding to one of them. Each coordinator locks its totals before it looks them
    /// up, so two that can reach each other never add to the same total.
    pub fn hand_over(&self, wanted: &WriteBatch) -> Option<WriteBatch> {
        let mut found = WriteBatch {
            tenant: wanted.tenant.clone(),
            ..WriteBatch::default()
        };
        let Some(tenant) = self.tenants.lock().0.get(&wanted.tenant).cloned() else {
            return Some(found);
        };
        let mut table = tenant.table.lock();
        for (position, series) in (0..).zip(&wanted.series) {
            if let SeriesId::New(labels) = &series.id
                && let Some(entry) = table.find(labels)
            {
                if entry.is_locked {
                    return None;
                }
                if let Some(total) = entry.total.take() {
                    total.sample.append_to(&mut found);
                    found.finish_series(SeriesId::Known(SeriesRef(position)));
                }
            }
        }
        Some(found)
    }

    /// Adds the deltas that another node forwarded. Each series has labels, one sample and a fingerprint.
    pub async fn add_forwarded(
        &self,
        batch: &WriteBatch,
        fingerprints: &[Fingerprint],
        received: Timestamp,
    ) -> Result<WriteOutcome, PushError> {
        let is_delta = |index: usize| {
            let [floats, histograms, _] = crate::decode::columns(batch, index);
            floats.len() + histograms.len() == 1 && matches!(batch.series[index].id, SeriesId::New(_))
        };
        if fingerprints.len() != batch.series.len() || !(0..batch.series.len()).all(is_delta) {
            return Err(unavailable("the forwarded deltas are malformed"));
        }
        let mut merged = WriteOutcome::default();
        let (held, _) = self.hold(batch, fingerprints.iter().copied().map(Some), &mut merged);
        self.add_here(&held, (batch, received), (&held.deltas, &[])).await
    }

    /// Writes a batch whose series each have one sample. Those with a fingerprint are deltas.
    pub(crate) async fn push(
        &self,
        batch: &WriteBatch,
        fingerprints: Vec<Option<Fingerprint>>,
        received: Timestamp,
    ) -> Result<WriteOutcome, PushError> {
        let mut merged = WriteOutcome::default();
        let (held, mut others) = self.hold(batch, fingerprints.into_iter(), &mut merged);
        let (mut pending, mut excluded) = (held.deltas.clone(), Vec::new());
        while !(pending.is_empty() && others.is_empty()) {
            let (own, remote) = self.route(&held, &batch.tenant, std::mem::take(&mut pending), &excluded);
            let forwards = remote
                .iter()
                .map(|(address, deltas)| self.forward(&held, (batch, received), address, deltas));
            let here = self.add_here(&held, (batch, received), (&own, &others));
            let (here, forwarded) = join(here, join_all(forwards)).await;
            merge(&mut merged, here?);
            others.clear();
            for ((address, deltas), outcome) in remote.into_iter().zip(forwarded) {
                if let Some(outcome) = outcome {
                    merge(&mut merged, outcome?);
                } else {
                    excluded.push(address);
                    pending.extend(deltas);
                }
            }
        }
        let mut table = held.tenant.table.lock();
        for delta in &held.deltas {
            if matches!(batch.series[delta.index as usize].id, SeriesId::New(_)) && table.get(delta.slot).is_admitted {
                merged.refs.push((delta.index, table.reference(delta.slot)));
            }
        }
        drop(table);
        Ok(merged)
    }

    /// Finds or creates the table entry of each delta series in `batch`. Returns those entries, and the indices of the
    /// series that are not deltas.
    fn hold(
        &self,
        batch: &WriteBatch,
        fingerprints: impl Iterator<Item = Option<Fingerprint>>,
        merged: &mut WriteOutcome,
    ) -> (Held<'_>, Vec<u32>) {
        let tenant = self.tenant(&batch.tenant);
        let mut table = tenant.table.lock();
        let create = |labels: &Labels| {
            let source = ["job", "instance"].map(|name| (name, labels.get(name).unwrap_or_default()));
            let hash = SeriesHasher::new(batch.tenant.as_str()).hash(source);
            (self.serial.fetch_add(1, Ordering::Relaxed), hash)
        };
        let (mut deltas, mut others) = (Vec::with_capacity(batch.series.len()), Vec::new());
        for ((index, series), fingerprint) in (0..).zip(&batch.series).zip(fingerprints) {
            match fingerprint.map(|fingerprint| (fingerprint, table.hold(&series.id, create))) {
                None => others.push(index),
                Some((_, None)) => merged.unknown.push(index),
                Some((fingerprint, Some(slot))) => deltas.push(Delta {
                    index,
                    slot,
                    fingerprint,
                }),
            }
        }
        drop(table);
        let totals = self;
        (Held { totals, tenant, deltas }, others)
    }

    fn tenant(&self, tenant: &Tenant) -> Arc<TenantTotals> {
        let (now, (tenants, swept_at)) = (self.env.clock.now(), &mut *self.tenants.lock());
        if now.abs_diff(*swept_at) >= SWEEP_INTERVAL_MS as u64 {
            *swept_at = now;
            tenants.retain(|_, totals| {
                let mut table = totals.table.lock();
                let before = table.bytes;
                table.sweep(now);
                self.charge.shrink(before - table.bytes);
                !table.is_empty() || Arc::strong_count(totals) > 1
            });
        }
        Arc::clone(tenants.entry(tenant.clone()).or_default())
    }

    /// Splits deltas into those that this node coordinates and those of other nodes.
    fn route(
        &self,
        held: &Held<'_>,
        tenant: &Tenant,
        deltas: Vec<Delta>,
        excluded: &[Arc<str>],
    ) -> (Vec<Delta>, BTreeMap<Arc<str>, Vec<Delta>>) {
        let (mut own, mut remote) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
        let Some(ring) = self.ring.get().filter(|ring| !ring.generation().1) else {
            return (deltas, remote);
        };
        let mut table = held.tenant.table.lock();
        let hashes = Vec::from_iter(deltas.iter().map(|delta| table.get(delta.slot).placement_hash));
        drop(table);
        for (delta, coordinator) in deltas.into_iter().zip(ring.coordinators(tenant, &hashes, excluded)) {
            match coordinator {
                Some(address) => remote.entry(address).or_default().push(delta),
                None => own.push(delta),
            }
        }
        (own, remote)
    }

    async fn add_here(
        &self,
        held: &Held<'_>,
        (batch, received): (&WriteBatch, Timestamp),
        (deltas, others): (&[Delta], &[u32]),
    ) -> Result<WriteOutcome, PushError> {
        let round = Round {
            tenant: &held.tenant,
            ring: self.ring.get().map(|ring| &**ring),
            push: &*self.push,
            batch,
            received,
            now: self.env.clock.now(),
        };
        let mut merged = WriteOutcome::default();
        let again = round.run(deltas, others, &mut merged).await?;
        if !again.is_empty() && !round.run(&again, &[], &mut merged).await?.is_empty() {
            return Err(unavailable(
                "the series references changed during the request; retry it",
            ));
        }
        Ok(merged)
    }

    async fn forward(
        &self,
        held: &Held<'_>,
        (batch, received): (&WriteBatch, Timestamp),
        address: &str,
        deltas: &[Delta],
    ) -> Option<Result<WriteOutcome, PushError>> {
        let mut part = Part::of(batch, deltas.len());
        {
            let mut table = held.tenant.table.lock();
            for delta in deltas {
                let entry = table.get(delta.slot);
                entry.total.take_if(|_| !entry.is_locked);
                part.copy(batch, delta.index, SeriesId::New(entry.labels.clone()));
            }
        }
        let fingerprints = Vec::from_iter(deltas.iter().map(|delta| delta.fingerprint));
        let forwarded = self
            .ring
            .get()?
            .forward(address, (&part.batch, &fingerprints), received);
        Some(forwarded.await?.map(|outcome| {
            let mut is_stored = vec![true; deltas.len()];
            for exception in &outcome.exceptions {
                let is_rejected = matches!(exception.verdict, model::verdict::Verdict::Rejected(_));
                if let Some(is_stored) = is_stored.get_mut(exception.series as usize) {
                    *is_stored &= !is_rejected;
                }
            }
            let mut table = held.tenant.table.lock();
            for (delta, is_stored) in deltas.iter().zip(is_stored) {
                table.get(delta.slot).is_admitted |= is_stored;
            }
            let mut merged = WriteOutcome::default();
            part.translate(batch, &outcome, &mut merged);
            merged
        }))
    }
}

fn merge(merged: &mut WriteOutcome, outcome: WriteOutcome) {
    merged.exceptions.extend(outcome.exceptions);
    merged.refs.extend(outcome.refs);
    merged.unknown.extend(outcome.unknown);
}

fn unavailable(reason: &str) -> PushError {
    PushError::Unavailable {
        reason: reason.to_owned(),
        retry_after: Duration::from_secs(1),
    }
}
