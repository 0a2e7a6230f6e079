//! Remembers which classic histograms and summaries had series refused, so that queries over them warn.
//!
//! A node cannot know whether the other series of such a histogram were stored: they may be in another request, or on
//! other members. Records are merged to bound their number, which makes more queries warn, never fewer. A record is
//! withdrawn once retries have stored all the samples that it covers.

use super::family::{SUFFIXES, family_of, is_bound};
use model::{
    error::Warning,
    label::{Labels, METRIC_NAME},
    matcher::{MatchOp, Matcher},
    select::SelectRequest,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tracing_mutex::parkinglot::RwLock;

/// The maximum number of a tenant's records in all, and of those that a refusal can extend.
const RECORDS_MAX: usize = 64;
const OPEN_MAX: usize = 16;

/// A refusal extends a record that ends at most this long before it.
const OPEN_MS: i64 = 10 * 60_000;

/// Bounds on a record: its families, its labels, and the length of a name or value.
const FAMILIES_MAX: usize = 256;
const LABELS_MAX: usize = 16;
const TEXT_BYTES_MAX: usize = 200;

/// The maximum number of refusals whose retries a record awaits, and the memory for each.
const AWAITED_MAX: usize = 1024;
const AWAITED_BYTES: usize = 16;

/// Bytes for a text in a record, excluding the text itself.
const ENTRY_BYTES: usize = 64;

/// Histograms or summaries that had series refused between `min` and `max`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Record {
    min: Timestamp,
    pub(super) max: Timestamp,
    /// The names of the families, or `None` for any.
    families: Option<BTreeSet<String>>,
    /// Labels that all of them have.
    labels: BTreeMap<String, String>,
    /// The keys of the refusals that no retry has stored yet. `None` if some keys are unknown; the record is then never
    /// withdrawn.
    #[serde(skip)]
    awaited: Option<BTreeSet<u64>>,
}

impl Record {
    fn new(labels: &Labels, at: Timestamp) -> Self {
        let is_kept = |(name, value): &(&str, &str)| {
            *name != METRIC_NAME && !is_bound(name) && name.len().max(value.len()) <= TEXT_BYTES_MAX
        };
        let labels = labels.iter().filter(is_kept).take(LABELS_MAX);
        Self {
            min: at,
            max: at,
            families: Some(BTreeSet::new()),
            labels: labels.map(|(name, value)| (name.into(), value.into())).collect(),
            awaited: Some(BTreeSet::new()),
        }
    }

    fn is_open(&self, at: Timestamp) -> bool {
        (self.min.saturating_sub(OPEN_MS)..=self.max.saturating_add(OPEN_MS)).contains(&at)
    }

    fn shared_labels(&self, labels: &Labels) -> usize {
        let is_shared = |(name, value): &(&String, &String)| labels.get(name) == Some(value);
        self.labels.iter().filter(is_shared).count()
    }

    fn has_family(&self, family: &str) -> bool {
        self.families.as_ref().is_none_or(|known| known.contains(family))
    }

    fn add_family(&mut self, family: &str) {
        if !self.has_family(family) {
            let has_room = |known: &BTreeSet<_>| known.len() < FAMILIES_MAX && family.len() <= TEXT_BYTES_MAX;
            self.families = self.families.take().filter(has_room);
            self.families
                .iter_mut()
                .for_each(|known| _ = known.insert(family.into()));
        }
    }

    fn merge(&mut self, other: &Self) {
        self.awaited = None;
        (self.min, self.max) = (self.min.min(other.min), self.max.max(other.max));
        self.labels.retain(|name, value| other.labels.get(name) == Some(value));
        match &other.families {
            Some(families) => families.iter().for_each(|family| self.add_family(family)),
            None => self.families = None,
        }
    }

    /// Returns whether `matchers` may select a series of these histograms.
    fn may_match(&self, matchers: &[Matcher]) -> bool {
        let accepts = |name: &str, value: &str| {
            let mut on_label = matchers.iter().filter(|matcher| &*matcher.name == name);
            on_label.all(|matcher| matcher.matches(value))
        };
        let is_named = |family: &String| {
            let mut suffixes = SUFFIXES.iter().chain(&[""]);
            suffixes.any(|suffix| accepts(METRIC_NAME, &format!("{family}{suffix}")))
        };
        self.labels.iter().all(|(name, value)| accepts(name, value))
            && (self.families.as_ref()).is_none_or(|families| match metric_of(matchers) {
                Some(metric) => families.contains(metric) || families.contains(family_of(metric)),
                None => families.iter().any(is_named),
            })
    }

    /// Returns whether `matchers` select series of every one of these histograms.
    fn is_selected(&self, matchers: &[Matcher]) -> bool {
        let is_named = |matcher: &Matcher, family: &str| {
            let mut suffixes = SUFFIXES.iter().chain(&[""]);
            suffixes.any(|suffix| matcher.matches(&format!("{family}{suffix}")))
        };
        matchers.iter().all(|matcher| match &*matcher.name {
            METRIC_NAME => (self.families.as_ref()).is_some_and(|all| all.iter().all(|one| is_named(matcher, one))),
            name => self.labels.get(name).is_some_and(|value| matcher.matches(value)),
        })
    }

    fn memory(&self) -> usize {
        let labels = self.labels.iter().flat_map(|(name, value)| [name, value]);
        let texts = labels.chain(self.families.iter().flatten());
        let awaited = self.awaited.as_ref().map_or(0, BTreeSet::len) * AWAITED_BYTES;
        size_of::<Self>() + awaited + texts.map(|text| ENTRY_BYTES + text.len()).sum::<usize>()
    }
}

/// Returns the metric that `matchers` name exactly.
fn metric_of(matchers: &[Matcher]) -> Option<&str> {
    let is_name = |matcher: &&Matcher| matcher.op == MatchOp::Equal && &*matcher.name == METRIC_NAME;
    matchers.iter().find(is_name).map(|matcher| &*matcher.value)
}

/// The records of each tenant, oldest first.
#[derive(Debug, Default)]
pub(crate) struct PartialHistograms(pub(super) RwLock<BTreeMap<Tenant, Vec<Arc<Record>>>>);

impl PartialHistograms {
    /// Drops the records of purged histograms, because they hold their labels.
    pub(crate) fn purge(&self, tenant: &Tenant, selectors: &[Vec<Matcher>], range: TimeRange) {
        if let Some(records) = self.0.write().get_mut(tenant) {
            records.retain(|record| {
                let is_within = range.contains(record.min) && range.contains(record.max);
                !(is_within && selectors.iter().any(|matchers| record.is_selected(matchers)))
            });
        }
    }

    /// Records that a series of a histogram or summary was refused with samples from `min` to `max`. Returns whether
    /// additional queries now get a warning, other than through a longer time range. `key` identifies a retry.
    pub(super) fn note(
        &self,
        tenant: &Tenant,
        labels: &Labels,
        (min, max): (Timestamp, Timestamp),
        key: Option<u64>,
    ) -> bool {
        let mut all = self.0.write();
        let records = all.entry(tenant.clone()).or_default();
        let open = records.iter().enumerate().filter(|(_, record)| record.is_open(max));
        let likeness = |record: &Record| {
            let shared = record.shared_labels(labels);
            (shared == record.labels.len(), shared)
        };
        let nearest = open
            .clone()
            .map(|(position, record)| (likeness(record), position))
            .max();
        let (position, is_covered) = match nearest {
            Some(((is_covered, _), position)) if is_covered || open.count() >= OPEN_MAX => (position, is_covered),
            _ => {
                if records.len() == RECORDS_MAX {
                    let oldest = records.remove(0);
                    Arc::make_mut(&mut records[0]).merge(&oldest);
                }
                records.push(Arc::new(Record::new(labels, max)));
                (records.len() - 1, false)
            }
        };
        let (record, family) = (Arc::make_mut(&mut records[position]), family_of(labels.metric_name()));
        let is_news = !is_covered || !record.has_family(family);
        (record.min, record.max) = (record.min.min(min), record.max.max(max));
        record.labels.retain(|name, value| labels.get(name) == Some(value));
        record.add_family(family);
        match (&mut record.awaited, key) {
            (Some(awaited), Some(key)) if awaited.len() < AWAITED_MAX => _ = awaited.insert(key),
            _ => record.awaited = None,
        }
        is_news
    }

    /// Returns whether a batch with samples up to `at` may be a retry that withdraws a record.
    pub(super) fn awaits_retry(&self, tenant: &Tenant, at: Timestamp) -> bool {
        let awaits = |record: &Arc<Record>| record.awaited.is_some() && record.is_open(at);
        self.0
            .read()
            .get(tenant)
            .is_some_and(|records| records.iter().any(awaits))
    }

    /// Records that the samples with this `key` are stored.
    pub(crate) fn withdraw(&self, tenant: &Tenant, key: u64) {
        let mut all = self.0.write();
        let Some(records) = all.get_mut(tenant) else { return };
        records.retain_mut(|record| {
            if record.awaited.as_ref().is_some_and(|awaited| awaited.contains(&key))
                && let Some(awaited) = &mut Arc::make_mut(record).awaited
            {
                awaited.remove(&key);
                return !awaited.is_empty();
            }
            true
        });
    }

    /// Returns a warning if a request may read a histogram or summary that had series refused.
    pub(crate) fn warning(&self, tenant: &Tenant, request: &SelectRequest) -> Option<Warning> {
        let overlaps = |record: &&Arc<Record>| record.min <= request.range.max && request.range.min <= record.max;
        let records: Vec<_> = self.0.read().get(tenant)?.iter().filter(overlaps).cloned().collect();
        let is_affected = !request.labels_only && records.iter().any(|record| record.may_match(&request.matchers));
        // Only the query's own text is named, because its caller may not be allowed to see other metrics.
        is_affected.then(|| Warning::partial_histogram(metric_of(&request.matchers).map(family_of)))
    }

    pub(crate) fn memory(&self) -> usize {
        self.0.read().values().flatten().map(|record| record.memory()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::time::TimeRange;
    use proptest::prelude::*;

    fn bucket(family: u8, pod: u8, job: u8) -> Labels {
        let pairs = [("pod", pod), ("job", job), ("le", 1)].map(|(name, value)| (name, value.to_string()));
        Labels::new(pairs)
            .unwrap()
            .with(METRIC_NAME, &format!("h{family}_bucket"))
    }

    fn warns(partial: &PartialHistograms, labels: &Labels, at: Timestamp) -> bool {
        let matchers = labels.iter().map(|(name, value)| Matcher::equal(name, value)).collect();
        let request = SelectRequest::new(matchers, TimeRange::new(at, at));
        partial.warning(&Tenant::default(), &request).is_some()
    }

    #[test]
    fn queries_of_other_metrics_targets_and_times_do_not_warn() {
        let partial = PartialHistograms::default();
        for pod in 0..200 {
            partial.note(&Tenant::default(), &bucket(1, pod, 1), (1000, 2000), None);
        }
        assert!(warns(&partial, &bucket(1, 7, 1).with(METRIC_NAME, "h1_sum"), 1500));
        assert!(!warns(&partial, &bucket(2, 7, 1), 1500));
        assert!(!warns(&partial, &bucket(1, 7, 2), 1500));
        assert!(!warns(&partial, &bucket(1, 7, 1), 2001));
    }

    proptest! {
        #[test]
        fn every_refused_series_still_warns_after_records_are_merged_and_others_retried(
            refused in proptest::collection::vec((any::<u8>(), any::<u8>(), 0u8..3, 0i64..100 * OPEN_MS), 1..300),
        ) {
            let partial = PartialHistograms::default();
            for &(family, pod, job, at) in &refused {
                partial.note(&Tenant::default(), &bucket(family, pod, job), (at, at), Some(at as u64));
            }
            prop_assert!(partial.0.read()[&Tenant::default()].len() <= RECORDS_MAX);
            let (retried, refused): (Vec<_>, Vec<_>) = refused.into_iter().partition(|(.., at)| at % 3 == 0);
            for (.., at) in retried {
                partial.withdraw(&Tenant::default(), at as u64);
            }
            for &(family, pod, job, at) in &refused {
                prop_assert!(warns(&partial, &bucket(family, pod, job), at));
            }
        }
    }
}
