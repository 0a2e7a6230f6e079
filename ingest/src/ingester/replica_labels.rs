//! Finds series that queries merge as replicas of an HA pair although one scraper collected them.

use super::Ingester;
use crate::head::chunk::FLAG_HISTOGRAM;
use hashbrown::{HashMap, HashSet};
use model::{label::METRIC_NAME, matcher::Matcher, sample::is_stale, tenant::Tenant};
use std::hash::BuildHasher as _;

/// The most series of a tenant that are compared in one round.
const COMPARED_MAX: usize = 250_000;

impl Ingester {
    /// Returns one metric of each tenant in which `label` does not tell scrapers apart: two series that differ only in
    /// it have different values at the same time. It blocks while it visits the series with that label, of which
    /// each `round` takes another part if they are many.
    pub fn metrics_with_own_label(&self, label: &str, round: usize) -> Vec<(Tenant, String)> {
        let tenants = Vec::from_iter(
            self.core
                .head
                .index
                .read()
                .tenants()
                .iter()
                .map(|one| one.tenant.clone()),
        );
        let found = |tenant: Tenant| {
            self.metric_with_own_label(&tenant, label, round)
                .map(|metric| (tenant, metric))
        };
        tenants.into_iter().filter_map(found).collect()
    }

    fn metric_with_own_label(&self, tenant: &Tenant, label: &str, round: usize) -> Option<String> {
        let (head, has_label) = (&self.core.head, Matcher::not_equal(label, ""));
        let slots = head.find(tenant, std::slice::from_ref(&has_label)).exact(head).0;
        // The replicas of a pair evaluate rules at the same times. They are known by the value that `up` has: that of
        // the series' own instance, or of any for a series without one.
        let (mut scrapers, hasher) = (HashSet::new(), foldhash::quality::RandomState::default());
        let up = [Matcher::equal(METRIC_NAME, "up"), has_label];
        let up = head.find(tenant, &up).exact(head).0;
        for slot in up {
            let index = head.index.read();
            let instances = [index.value(slot, "instance"), None];
            scrapers.extend(instances.map(|instance| hasher.hash_one((instance, index.value(slot, label)))));
        }
        let (mut values, parts) = (HashMap::new(), (slots.len() as usize).div_ceil(COMPARED_MAX).max(1));
        slots
            .iter()
            .skip(round % parts * COMPARED_MAX)
            .take(COMPARED_MAX)
            .find_map(|slot| {
                let index = head.index.read();
                if scrapers.contains(&hasher.hash_one((index.value(slot, "instance"), index.value(slot, label)))) {
                    return None;
                }
                let (flags, at, bits) = head.with(slot, |shard, row| {
                    (shard.series(row, index.number(slot))).map(|hot| (hot.flags, hot.last_at, hot.last_bits))
                })??;
                let metric = index.value(slot, METRIC_NAME)?;
                let others = Vec::from_iter(index.texts(slot).filter(|(name, _)| *name != label));
                let is_float = flags & FLAG_HISTOGRAM == 0 && !is_stale(f64::from_bits(bits));
                (is_float && *values.entry((hasher.hash_one(others), at)).or_insert(bits) != bits)
                    .then(|| metric.to_owned())
            })
    }
}
