//! Compares old samples with the bucket, and after a ring change with the other members, before they are committed. So a
//! timestamp keeps its first value although this node does not have it.

use super::{Ingester, Probe, ProbeValue, verdict_of};
use model::{
    env::within,
    label::Labels,
    memory::{Consumer, Demand},
    push::{SampleKind, WriteBatch, WriteOutcome},
    sample::SampleBuffer,
    select::{Select, SelectError, Series},
    tenant::Tenant,
    time::{BLOCK_RANGE_MS, TimeRange, Timestamp, block_start},
    verdict::{Reason, Verdict},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use storage::gateway::{Gateway, read_chosen};

/// Younger samples are compared only with this node's own data.
const OLD_MS: i64 = 10 * 60_000;

/// Like [`OLD_MS`], after a ring change. It is above the usual lag of senders, whose writes must not wait for reads.
const MOVED_OLD_MS: i64 = 60_000;

/// Samples within this time of each other are looked up together.
const LOOKUP_MS: i64 = 168 * BLOCK_RANGE_MS;

/// The longest time for a batch's lookups. It is below the timeouts of senders, so that they get the reason.
const TIME_MAX: Duration = Duration::from_secs(20);

/// The approximate memory per sample and per series of a comparison, including a copy of the batch.
const SAMPLE_BYTES: usize = 128;
const SERIES_BYTES: usize = 512;

/// The timestamp that makes a commit reject a sample without storing or creating anything.
const REJECTED_AT: Timestamp = Timestamp::MAX;

/// Returns a reader of the ring, if its other members may have samples of a tenant's series here in a time range.
pub(super) type FormerOwners = dyn Fn(&Tenant, TimeRange) -> Option<Arc<dyn Select>> + Send + Sync;

/// Limits the time that writes spend reading from the ring. Such reads cost far more than the writes, and a ring often
/// grows just because it has a backlog.
#[derive(Default)]
pub(super) struct RingBudget {
    /// The monotonic time at which the budget is full again.
    full_at: Duration,
}

impl RingBudget {
    /// The reads may take one part in this many of all time, after a burst.
    const PARTS: u32 = 20;
    const BURST: Duration = Duration::from_secs(5);

    fn is_left(&self, now: Duration) -> bool {
        self.full_at < now + Self::BURST * Self::PARTS
    }

    fn spend(&mut self, began: Duration, now: Duration) {
        self.full_at = self.full_at.max(now) + now.saturating_sub(began) * Self::PARTS;
    }
}

/// A batch with samples for which another value is stored.
pub(super) struct Conflicting {
    /// The batch to commit, in which those samples keep their places but cannot be stored.
    pub(super) batch: WriteBatch,
    /// Their indexes, counting the floats and then the histograms.
    samples: BTreeSet<usize>,
}

impl Conflicting {
    fn new(batch: &WriteBatch, samples: BTreeSet<usize>) -> Self {
        let mut batch = batch.clone();
        for &index in &samples {
            match index.checked_sub(batch.floats.len()) {
                None => batch.floats[index].at = REJECTED_AT,
                Some(index) => batch.histograms[index].at = REJECTED_AT,
            }
        }
        Self { batch, samples }
    }

    /// Gives the conflicting samples their reason in the `outcome` of the commit.
    pub(super) fn set_verdicts(&self, outcome: &mut WriteOutcome) {
        for exception in &mut outcome.exceptions {
            let first = match exception.kind {
                SampleKind::Float => 0,
                SampleKind::Histogram => self.batch.floats.len(),
                SampleKind::Exemplar => continue,
            };
            if self.samples.contains(&(first + exception.sample as usize)) {
                exception.verdict = Verdict::Rejected(Reason::DuplicateTimestamp);
            }
        }
    }
}

impl Ingester {
    /// Makes writes of old samples compare them with the reader that `of` returns for their tenant and times, if any.
    pub fn set_former_owners(
        &self,
        of: impl Fn(&Tenant, TimeRange) -> Option<Arc<dyn Select>> + Send + Sync + 'static,
    ) {
        self.former_owners.get_or_init(|| Box::new(of));
    }

    /// Finds the samples of `batch` that contradict those stored elsewhere. Fails if the sender must retry.
    pub(super) async fn conflicts_elsewhere(&self, batch: &WriteBatch) -> Result<Option<Conflicting>, String> {
        let Some(gateway) = &self.gateway else { return Ok(None) };
        let now = self.core.env.clock.now();
        let floats = batch.floats.iter().map(|sample| sample.at);
        let times = floats.chain(batch.histograms.iter().map(|sample| sample.at));
        let (oldest, newest) = times.fold((now, Timestamp::MIN), |(min, max), at| (min.min(at), max.max(at)));
        let mut old = TimeRange::new(oldest, newest.min(now.saturating_sub(MOVED_OLD_MS)));
        if old.is_empty() {
            return Ok(None);
        }
        let began = self.core.env.clock.monotonic();
        let former_owners = (self.former_owners.get()).filter(|_| self.ring_budget.lock().is_left(began));
        let ring = former_owners.and_then(|of| of(&batch.tenant, old));
        let is_budgeted = ring.is_some();
        if ring.is_none() {
            old.max = old.max.min(now.saturating_sub(OLD_MS));
        }
        let old = self.core.retained(&batch.tenant, old);
        if old.is_empty() {
            return Ok(None);
        }
        let mut samples = BTreeSet::new();
        let compared = Box::pin(self.compare(gateway, ring, batch, old, &mut samples));
        let compared = within(&*self.core.env.clock, TIME_MAX, compared).await;
        if is_budgeted {
            self.ring_budget.lock().spend(began, self.core.env.clock.monotonic());
        }
        // Only backfill waits for other sources. A live sender would retry the request, and hold back all its later samples.
        let is_live = newest >= now.saturating_sub(BLOCK_RANGE_MS);
        match compared.unwrap_or_else(|| Err("the read takes too long".to_owned())) {
            Err(reason) if !is_live => Err(format!("cannot compare old samples with the stored ones: {reason}")),
            _ => Ok((!samples.is_empty()).then(|| Conflicting::new(batch, samples))),
        }
    }

    /// Adds the samples in `old` for which another value is stored to `conflicts`.
    async fn compare(
        &self,
        gateway: &Gateway,
        ring: Option<Arc<dyn Select>>,
        batch: &WriteBatch,
        old: TimeRange,
        conflicts: &mut BTreeSet<usize>,
    ) -> Result<(), String> {
        if ring.is_none() && !gateway.may_have_more(&batch.tenant, old).await {
            return Ok(());
        }
        let charge = self.core.env.memory().charge(Consumer::Backfill);
        let bytes = (batch.floats.len() + batch.histograms.len()) * SAMPLE_BYTES + batch.series.len() * SERIES_BYTES;
        (charge.try_grow(Demand::Backfill, bytes)).map_err(|error| error.to_string())?;
        for probes in self.probes(batch, old).into_values() {
            let times = || probes.values().flatten().map(|probe| probe.at);
            let range = TimeRange::new(times().min().unwrap_or(0), times().max().unwrap_or(0));
            let mut stored = SampleBuffer::default();
            let mut compare = |series: &Series| -> Result<(), SelectError> {
                let own = probes.get(&series.labels).map_or(&[][..], Vec::as_slice);
                // Decode one window at a time, so that two samples of a request cannot cost weeks of stored ones.
                for window in own.chunk_by(|one, next| block_start(one.at) == block_start(next.at)) {
                    stored.clear();
                    (series.samples).read(TimeRange::new(window[0].at, window[window.len() - 1].at), &mut stored)?;
                    let differs = |probe: &&Probe| matches!(verdict_of(&stored, probe), Some(Verdict::Rejected(_)));
                    conflicts.extend(window.iter().filter(differs).map(|probe| probe.index));
                }
                Ok(())
            };
            let series = Vec::from_iter(probes.keys());
            if let Some(ring) = &ring {
                let gaps = read_chosen(&**ring, &series, range, &mut compare).await;
                let gaps = gaps.map_err(|error| error.to_string())?;
                // A recorded loss is no reason to refuse the samples that make up for it.
                if let Some(failed) = gaps.into_iter().find(|gap| gap.source.is_some()) {
                    return Err(failed.text);
                }
            }
            let read = gateway.read_stored(&batch.tenant, &series, range, compare).await;
            read.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Returns the samples in `old` in time order, grouped by lookup and by the labels that queries show.
    fn probes(&self, batch: &WriteBatch, old: TimeRange) -> BTreeMap<i64, BTreeMap<Labels, Vec<Probe>>> {
        let (visible, mut lookups) = (
            self.visible_labels(&batch.tenant),
            BTreeMap::<_, BTreeMap<_, Vec<_>>>::new(),
        );
        // Series whose own labels are overwritten look like others in the bucket, so a difference proves nothing.
        let mut ambiguous = BTreeSet::new();
        for position in 0..batch.series.len() {
            let [floats, histograms, _] = batch.columns(position);
            let floats = floats.filter_map(|index| {
                let sample = batch.floats.get(index)?;
                Some((index, sample.at, ProbeValue::Float(sample.value.to_bits())))
            });
            let histograms = histograms.filter_map(|index| {
                let sample = batch.histograms.get(index)?;
                let value = ProbeValue::Histogram(Arc::clone(&sample.histogram));
                Some((batch.floats.len() + index, sample.at, value))
            });
            let mut samples = floats
                .chain(histograms)
                .filter(|(_, at, _)| old.contains(*at))
                .peekable();
            let Some(labels) = samples.peek().and_then(|_| self.labels_of(batch, position as u32)) else {
                continue;
            };
            let is_overwritten = visible.iter().any(|(name, _)| labels.get(name).is_some());
            let labels = (visible.iter()).fold(labels, |labels, (name, value)| labels.with(name, value));
            ambiguous.extend(is_overwritten.then(|| labels.clone()));
            for (index, at, sample) in samples {
                let lookup = lookups.entry(at.div_euclid(LOOKUP_MS)).or_default();
                lookup
                    .entry(labels.clone())
                    .or_default()
                    .push(Probe { index, at, sample });
            }
        }
        (lookups.values_mut()).for_each(|lookup| lookup.retain(|labels, _| !ambiguous.contains(labels)));
        let all = lookups.values_mut().flat_map(BTreeMap::values_mut);
        all.for_each(|probes| probes.sort_by_key(|probe| probe.at));
        lookups
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constant_demand_gets_a_burst_and_then_a_small_share_of_the_time() {
        let (mut budget, second) = (RingBudget::default(), Duration::from_secs(1));
        let mut is_granted = |at: &u32| {
            let is_left = budget.is_left(second * *at);
            if is_left {
                budget.spend(second * *at, second * (at + 1));
            }
            is_left
        };
        let granted = Vec::from_iter((0..2000).filter(&mut is_granted));
        assert_eq!((&granted[..5], granted.len()), (&[0, 1, 2, 3, 4][..], 105));
    }
}
