//! Detects distinct OTLP resources that write the same series at the same time.
//!
//! The derived `instance` keeps processes apart. Resources still meet if it is turned off, if they have the same
//! `service.instance.id`, or if they differ only in other attributes.
//!
//! When a second resource starts to write a series, the first may just have restarted. The overlap is confirmed only
//! when the first resource sends again.

use model::{tenant::Tenant, time::Timestamp};
use std::{collections::HashMap, hash::BuildHasher as _};
use tracing_mutex::parkinglot::Mutex;

/// The reason id under which the Senders page lists the warning that distinct resources write the same series.
pub const MERGED_RESOURCES: &str = "merged_resources";

/// Size of the table that remembers which OTLP resource began to write each recently created series. It need not hold
/// every series, because one shared series is enough to detect that two resources overlap.
const WRITERS: usize = 1 << 16;
const OVERLAPS_MAX: usize = 1_024;

/// Time, in milliseconds, after which an OTLP resource that has sent nothing no longer counts as writing the same
/// series as another resource.
const ACTIVE_MS: Timestamp = 600_000;

#[derive(Default)]
pub(crate) struct Resources {
    hasher: foldhash::quality::RandomState,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// A hash table without collision handling: each position holds a series' hash tag and the resource that last began
    /// to write it.
    writers: Vec<(u32, u32)>,
    overlaps: HashMap<(Tenant, u32), Overlap>,
}

#[derive(Clone)]
struct Overlap {
    other: u32,
    other_seen_at: Timestamp,
    series: String,
}

impl State {
    fn insert(&mut self, key: (Tenant, u32), overlap: Overlap) {
        if self.overlaps.len() >= OVERLAPS_MAX {
            let mut times = Vec::from_iter(self.overlaps.values().map(|overlap| overlap.other_seen_at));
            let median = *times.select_nth_unstable(OVERLAPS_MAX / 2).1;
            self.overlaps.retain(|_, overlap| overlap.other_seen_at > median);
        }
        self.overlaps.insert(key, overlap);
    }
}

pub(crate) const MERGED_WARNING: &str = "distinct resources write the same series, so their values are mixed; give \
    each its own service.instance.id, or use --otlp.promote-resource-attributes";

impl Resources {
    /// Records that the OTLP resource `resource` has begun to write the series with id `series`.
    pub(crate) fn note(
        &self,
        tenant: &Tenant,
        (series, resource): (u64, u32),
        now: Timestamp,
        describe: impl FnOnce() -> String,
    ) {
        let hash = self.hasher.hash_one((tenant, series));
        let (tag, state) = ((hash >> 32) as u32 | 1, &mut *self.state.lock());
        state.writers.resize(WRITERS, (0, 0));
        let before = std::mem::replace(&mut state.writers[hash as usize % WRITERS], (tag, resource));
        if before.0 != tag || before.1 == resource {
            return;
        }
        let key = (tenant.clone(), before.1);
        if let Some(overlap) = state.overlaps.get_mut(&key) {
            (overlap.other, overlap.other_seen_at) = (resource, now);
        } else {
            let overlap = Overlap {
                other: resource,
                other_seen_at: now,
                series: describe().chars().take(200).collect(),
            };
            state.insert(key, overlap);
        }
    }

    /// Returns a warning if one of a request's `resources` writes the same series as another active resource.
    pub(crate) fn check(
        &self,
        tenant: &Tenant,
        resources: impl Iterator<Item = u32>,
        now: Timestamp,
    ) -> Option<String> {
        let state = &mut *self.state.lock();
        if state.overlaps.is_empty() {
            return None;
        }
        let mut shared = None;
        for resource in resources {
            let Some(overlap) = state.overlaps.get(&(tenant.clone(), resource)).cloned() else {
                continue;
            };
            if now - overlap.other_seen_at < ACTIVE_MS {
                shared.get_or_insert_with(|| overlap.series.clone());
            }
            let reverse = Overlap {
                other: resource,
                other_seen_at: now,
                series: overlap.series,
            };
            state.insert((tenant.clone(), overlap.other), reverse);
        }
        Some(format!("{MERGED_WARNING}; example: {}", shared?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resources_sharing_a_series_get_a_warning_only_while_both_are_active() {
        let (resources, tenant, other) = (Resources::default(), Tenant::default(), Tenant::new("b").unwrap());
        let warns = |tenant, resource, now| resources.check(tenant, [resource].into_iter(), now).is_some();
        resources.note(&tenant, (7, 1), 0, String::new);
        resources.note(&other, (7, 3), 0, String::new);
        assert!(!warns(&tenant, 1, 0));
        resources.note(&tenant, (7, 2), 10, String::new);
        assert!(!warns(&tenant, 2, 10), "a restart changes the resource too");
        assert!(warns(&tenant, 1, 20) && warns(&tenant, 2, 30) && !warns(&other, 1, 30));
        assert!(!warns(&tenant, 2, 20 + ACTIVE_MS));
    }
}
