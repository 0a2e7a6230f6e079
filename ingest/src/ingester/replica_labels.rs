//! Finds series that queries merge as replicas of an HA pair although one scraper collected them.

use super::Ingester;
use crate::{
    head::{Head, chunk::FLAG_HISTOGRAM},
    state::Core,
};
use hashbrown::{HashMap, HashSet};
use model::{
    label::METRIC_NAME,
    matcher::Matcher,
    push::{SeriesId, SeriesRef, WriteBatch, WriteOutcome},
    sample::is_stale,
    tenant::Tenant,
    time::Timestamp,
};
use std::hash::BuildHasher as _;

/// The most series of a tenant that are compared in one round.
const COMPARED_MAX: usize = 250_000;

/// The most series that the sampled requests of one round may have, in one tenant and in all.
const SAMPLED_TENANT_MAX: usize = 16_384;
const SAMPLED_MAX: usize = 250_000;

/// A request whose first sample is older than this is not sampled. It copies history, which may include both replicas.
const SAMPLED_AGE_MAX_MS: i64 = 5 * 60_000;

/// The series of the first write requests of a round.
#[derive(Default)]
pub(super) struct Requests {
    series: usize,
    /// Each tenant's count of series, and its requests.
    tenants: HashMap<Tenant, (usize, Vec<Vec<SeriesRef>>)>,
}

impl Requests {
    pub(super) fn add(&mut self, batch: &WriteBatch, outcome: &WriteOutcome, now: Timestamp) {
        let is_live = (batch.floats.first()).is_some_and(|first| first.at > now - SAMPLED_AGE_MAX_MS);
        if !is_live || batch.series.len() < 2 || self.series >= SAMPLED_MAX {
            return;
        }
        let (count, requests) = self.tenants.entry(batch.tenant.clone()).or_default();
        if *count < SAMPLED_TENANT_MAX {
            let known = batch.series.iter().filter_map(|series| match series.id {
                SeriesId::Known(known) => Some(known),
                SeriesId::New(_) => None,
            });
            let all = known.chain(outcome.refs.iter().map(|(_, new)| *new));
            requests.push(all.take(SAMPLED_TENANT_MAX - *count).collect());
            *count += batch.series.len();
            self.series += batch.series.len().min(SAMPLED_TENANT_MAX);
        }
    }
}

/// The samples of a series in the head.
#[derive(Clone, Copy)]
struct Samples {
    first_at: Timestamp,
    last_at: Timestamp,
    /// The bits of the last value, if it is a float.
    last: Option<u64>,
}

impl Samples {
    fn of(head: &Head, slot: u32, number: u64) -> Option<Self> {
        head.with(slot, |shard, row| {
            let (flags, last_at, bits) =
                (shard.series(row, number)).map(|hot| (hot.flags, hot.last_at, hot.last_bits))?;
            Some(Self {
                first_at: shard.began(row),
                last: (flags & FLAG_HISTOGRAM == 0 && !is_stale(f64::from_bits(bits))).then_some(bits),
                last_at,
            })
        })?
    }

    fn overlap(self, other: Self) -> bool {
        self.first_at < other.last_at && other.first_at < self.last_at
    }

    fn contradict(self, other: Self) -> bool {
        self.last_at == other.last_at && self.last.zip(other.last).is_some_and(|(one, other)| one != other)
    }
}

impl Ingester {
    /// Starts keeping the series of some write requests for [`Self::metrics_with_own_label`].
    pub fn sample_requests(&self) {
        *self.requests.lock() = Some(Requests::default());
    }

    /// Finds the `labels` that an exporter sets itself, so that they do not distinguish HA replicas. Returns the
    /// tenant, the label and an example metric for each.
    ///
    /// The evidence is two series that differ only in the label's value or presence, and that arrived in one request,
    /// have the same scraper according to `scraper_labels`, or have different values at the same time.
    ///
    /// Blocks while it visits the series with these labels. If there are many, each `round` visits a different part.
    pub fn metrics_with_own_label(
        &self,
        labels: &[String],
        scraper_labels: &[&str],
        round: usize,
    ) -> Vec<(Tenant, String, String)> {
        let (head, mut found) = (&self.core.head, Vec::new());
        let sampled = self.requests.lock().as_mut().map(std::mem::take).unwrap_or_default();
        let tenants = Vec::from_iter(head.index.read().tenants().iter().map(|one| one.tenant.clone()));
        for (tenant, id) in tenants.iter().zip(0..) {
            for label in labels {
                let mut requests = sampled.tenants.get(tenant).into_iter().flat_map(|(_, all)| all);
                let metric = (requests.find_map(|request| metric_sent_twice(&self.core, id, request, label)))
                    .or_else(|| metric_with_own_label(head, (tenant, id), label, scraper_labels, round));
                found.extend(metric.map(|metric| (tenant.clone(), label.clone(), metric)));
            }
        }
        found
    }
}

/// Returns the metric of two series in one `request` that differ only in `label`.
fn metric_sent_twice(core: &Core, tenant: u32, request: &[SeriesRef], label: &str) -> Option<String> {
    let mut seen = HashMap::new();
    request.iter().find_map(|series| {
        let ((slot, generation), index) = (core.decode_ref(*series), core.head.index.read());
        let labels = index.labels(slot).filter(|_| index.number(slot) as u32 == generation)?;
        let rest = labels.without(|name| name == label);
        let has_twin = seen
            .insert(index.hash(tenant, &rest), slot)
            .is_some_and(|other| other != slot);
        rest.get(METRIC_NAME).filter(|_| has_twin).map(str::to_owned)
    })
}

fn metric_with_own_label(
    head: &Head,
    (tenant, id): (&Tenant, u32),
    label: &str,
    scraper_labels: &[&str],
    round: usize,
) -> Option<String> {
    let has_label = Matcher::not_equal(label, "");
    let slots = head.find(tenant, std::slice::from_ref(&has_label)).exact(head).0;
    // Collect the label values that identify scrapers, to skip their series: HA replicas evaluate rules at the same
    // times, so their values can differ at one timestamp. A value identifies a scraper if `up` has it for the series'
    // instance, or for any instance if the series has none.
    let (mut scrapers, hasher) = (HashSet::new(), foldhash::quality::RandomState::default());
    let up = [Matcher::equal(METRIC_NAME, "up"), has_label];
    let up = head.find(tenant, &up).exact(head).0;
    for slot in up {
        let index = head.index.read();
        let instances = [index.value(slot, "instance"), None];
        scrapers.extend(instances.map(|instance| hasher.hash_one((instance, index.value(slot, label)))));
    }
    let (mut seen, parts) = (HashMap::new(), (slots.len() as usize).div_ceil(COMPARED_MAX).max(1));
    let mut compared = slots.iter().skip(round % parts * COMPARED_MAX).take(COMPARED_MAX);
    compared.find_map(|slot| {
        let index = head.index.read();
        let has_scraper = scraper_labels.iter().any(|name| index.value(slot, name).is_some());
        let source = hasher.hash_one((index.value(slot, "instance"), index.value(slot, label)));
        if !has_scraper && scrapers.contains(&source) {
            return None;
        }
        let samples_of = |slot| Samples::of(head, slot, index.number(slot));
        let (own, rest) = (samples_of(slot)?, index.labels(slot)?.without(|name| name == label));
        let key = (index.hash(id, &rest), (!has_scraper).then_some(own.last_at));
        let mut twins = [seen.insert(key, own), index.find(id, &rest).and_then(samples_of)].into_iter();
        let conflicts = if has_scraper {
            Samples::overlap
        } else {
            Samples::contradict
        };
        let is_merged = twins.any(|twin| twin.is_some_and(|twin| conflicts(own, twin)));
        rest.get(METRIC_NAME).filter(|_| is_merged).map(str::to_owned)
    })
}
