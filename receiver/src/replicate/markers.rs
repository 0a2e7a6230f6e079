//! Finds the stale markers of an acknowledged batch that did not reach their owners.

use super::part::Part;
use crate::ring::{NodeIndex, Owners, Placement};
use model::{
    push::{SampleKind, WriteBatch, WriteOutcome},
    stale::is_stale,
    tenant::Tenant,
    verdict::Verdict,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tracing_mutex::parkinglot::Mutex;

/// Further markers are counted for [`Tenant::all`].
const COUNTS_MAX: usize = 16_384;

/// The numbers of undelivered markers, by tenant and by the name of their owner.
pub(super) type Counts = BTreeMap<(Tenant, String), u64>;

/// The markers of one batch that their owners have not confirmed yet.
pub(super) struct Markers {
    tenant: Tenant,
    placement: Arc<Placement>,
    /// Owners, each with the index of a series.
    unconfirmed: BTreeSet<(NodeIndex, u32)>,
}

impl Markers {
    /// Returns `None` if `batch` has no markers. `owners` is given the index of a series.
    pub(super) fn of(batch: &WriteBatch, placement: &Arc<Placement>, owners: impl Fn(usize) -> Owners) -> Option<Self> {
        let floats = (0..).zip(&batch.floats).filter(|(_, sample)| is_stale(sample.value));
        let floats = floats.map(|(at, _)| batch.series.partition_point(|series| series.floats_end <= at));
        let histograms = (0..).zip(&batch.histograms).filter(|(_, one)| one.histogram.is_stale());
        let histograms = histograms.map(|(at, _)| batch.series.partition_point(|series| series.histograms_end <= at));
        let mut unconfirmed = BTreeSet::new();
        for series in floats.chain(histograms).filter(|series| *series < batch.series.len()) {
            unconfirmed.extend(owners(series).iter().map(|owner| (*owner, series as u32)));
        }
        (!unconfirmed.is_empty()).then(|| Self {
            tenant: batch.tenant.clone(),
            placement: Arc::clone(placement),
            unconfirmed,
        })
    }

    /// Records a node's response to `part`.
    pub(super) fn confirm(&mut self, part: &Part, outcome: &WriteOutcome) {
        let unknown = BTreeSet::from_iter(&outcome.unknown);
        for (_, series) in (0..).zip(&part.series).filter(|(at, _)| !unknown.contains(at)) {
            self.unconfirmed.remove(&(part.node, *series));
        }
    }

    /// Forgets the series that the quorum rejected, or that the caller sends again.
    pub(super) fn forget(&mut self, outcome: &WriteOutcome) {
        let exceptions = outcome.exceptions.iter().filter(|one| one.kind != SampleKind::Exemplar);
        let rejected = exceptions.filter(|one| matches!(one.verdict, Verdict::Rejected(_)));
        let series = BTreeSet::from_iter(rejected.map(|one| &one.series).chain(&outcome.unknown));
        self.unconfirmed.retain(|(_, index)| !series.contains(index));
    }

    /// Adds the unconfirmed markers to `counts`, except those of the owners that are still `awaited`.
    pub(super) fn give_up(&mut self, counts: &Mutex<Counts>, awaited: impl Fn(NodeIndex) -> bool) {
        let mut lacking = BTreeMap::<NodeIndex, u64>::new();
        for (owner, _) in self.unconfirmed.extract_if(.., |(owner, _)| !awaited(*owner)) {
            *lacking.entry(owner).or_default() += 1;
        }
        for (owner, count) in lacking {
            let (mut counts, name) = (counts.lock(), self.placement.nodes()[usize::from(owner)].name());
            let has_room = counts.len() < COUNTS_MAX;
            let tenant = if has_room { self.tenant.clone() } else { Tenant::all() };
            *counts.entry((tenant, name)).or_default() += count;
        }
    }
}
