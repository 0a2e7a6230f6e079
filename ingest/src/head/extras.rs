//! The head's data other than samples: metric metadata and the newest exemplars.
//!
//! Both are bounded per tenant and logged to the WAL. A cut copies them to its block.

use model::{
    label::Labels,
    metadata::{Families, Metadata},
    sample::Exemplar,
    time::{TimeRange, Timestamp},
    verdict::{Reason, Verdict},
};
use std::collections::{BTreeMap, HashMap, VecDeque};

/// Maximum length of an exemplar's label set in characters, as specified by OpenMetrics.
const EXEMPLAR_LABELS_MAX: usize = 128;

/// How many of a tenant's newest exemplars stay in the head after they were written to a block, so that retries are
/// recognised.
const SAVED_MAX: usize = 10_000;

/// An exemplar and its series.
#[derive(Debug, Clone)]
pub(crate) struct StoredExemplar {
    pub(crate) slot: u32,
    /// The series number, which detects reuse of the slot.
    pub(crate) number: u64,
    pub(crate) exemplar: Exemplar,
}

/// Maximum metadata entries per family. Targets of different versions send different texts with every scrape.
const FAMILY_ENTRIES_MAX: usize = 4;

#[derive(Debug, Default)]
struct TenantExtras {
    /// The entries of each metric family, newest first.
    metadata: BTreeMap<String, Vec<Metadata>>,
    /// The exemplars in arrival order.
    exemplars: VecDeque<StoredExemplar>,
    /// The keys of `exemplars`, used to detect duplicates. The value is true once the exemplar has been written to a
    /// block.
    keys: HashMap<ExemplarKey, bool>,
    /// How many of `exemplars` each series has, and its slot.
    counts: HashMap<u64, (usize, u32)>,
    /// Estimated bytes of memory used by the tenant's exemplars.
    bytes: usize,
    metadata_bytes: usize,
    /// When a loss of exemplars was last logged.
    logged_at: Timestamp,
    /// Whether an exemplar was lost since then.
    has_lost: bool,
}

/// The exemplars and metadata of all tenants, keyed by tenant id.
#[derive(Debug, Default)]
pub(crate) struct Extras {
    tenants: HashMap<u32, TenantExtras>,
    /// Number of exemplars evicted before being written to a block, since the last call to `take_lost`.
    lost: u64,
    bytes: usize,
}

/// Estimates the memory of a metadata entry, including its family's entry in the map.
fn metadata_bytes(metadata: &Metadata) -> usize {
    384 + 2 * metadata.family.len() + metadata.help.len() + metadata.unit.len()
}

/// Estimates the memory of an exemplar, including its key and its series' count.
fn exemplar_bytes(exemplar: &Exemplar) -> usize {
    192 + exemplar.labels.text_len() + 8 * exemplar.labels.len()
}

impl Extras {
    /// Returns the estimated bytes of memory used by the metadata and exemplars of all tenants.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether the tenant has room for `metadata`, if series may use `share` bytes.
    pub(crate) fn admits_metadata(&self, tenant: u32, metadata: &Metadata, share: usize) -> bool {
        let (own, bytes) = (
            self.tenants.get(&tenant).map_or(0, |extras| extras.metadata_bytes),
            metadata_bytes(metadata),
        );
        own + bytes <= share / 32 && self.bytes + bytes <= share / 8
    }

    /// Evicts exemplars until the tenant has room for `exemplar`. `share` is the memory budget's share for series. If
    /// all tenants together exceed their limit, exemplars are evicted from the tenant that uses the most. The limit
    /// leaves some room for metadata.
    pub(crate) fn make_room(&mut self, tenant: u32, exemplar: &Exemplar, share: usize) {
        let (bytes, all_max) = (exemplar_bytes(exemplar), share / 9);
        let own = self.tenants.entry(tenant).or_default().bytes + bytes;
        // Metadata alone can exceed `all_max`, so free no more than the size of the new exemplar.
        let excess = (self.bytes + bytes).saturating_sub(all_max).min(bytes);
        if own > share / 12 || (excess > 0 && own > all_max / 2) {
            self.evict(tenant, bytes);
        } else if excess > 0
            && let Some((most, largest)) = self.tenants.iter().map(|(id, extras)| (extras.bytes, *id)).max()
        {
            // Freeing several at once keeps this search rare.
            self.evict(largest, excess.max((most / 64).min(64 * bytes)));
        }
    }

    /// Evicts the tenant's oldest exemplars until `bytes` are freed or it has none.
    fn evict(&mut self, tenant: u32, bytes: usize) {
        let extras = self.tenants.entry(tenant).or_default();
        let goal = extras.bytes.saturating_sub(bytes);
        while extras.bytes > goal
            && let Some(oldest) = extras.exemplars.pop_front()
        {
            let is_lost = extras.keys.remove(&key(oldest.number, &oldest.exemplar)) == Some(false);
            self.lost += u64::from(is_lost);
            extras.has_lost |= is_lost;
            extras.bytes -= exemplar_bytes(&oldest.exemplar);
            self.bytes -= exemplar_bytes(&oldest.exemplar);
            if let Some((count, _)) = extras.counts.get_mut(&oldest.number) {
                *count -= 1;
                if *count == 0 {
                    extras.counts.remove(&oldest.number);
                }
            }
        }
    }

    /// Returns whether a loss of the tenant's exemplars should be logged `now`.
    pub(crate) fn is_log_due(&mut self, tenant: u32, now: Timestamp) -> bool {
        let extras = self.tenants.entry(tenant).or_default();
        let is_due = extras.has_lost && now.abs_diff(extras.logged_at) >= 60_000;
        if is_due {
            (extras.logged_at, extras.has_lost) = (now, false);
        }
        is_due
    }

    /// Returns whether `metadata` equals the newest stored entry of its metric family.
    pub(crate) fn has_metadata(&self, tenant: u32, metadata: &Metadata) -> bool {
        let entries = self
            .tenants
            .get(&tenant)
            .and_then(|extras| extras.metadata.get(&metadata.family));
        entries.is_some_and(|entries| entries.first() == Some(metadata))
    }

    /// Stores metadata and returns whether anything changed. New families beyond `max` are ignored. An older entry that
    /// is sent again, as after a rollback, becomes the newest.
    pub(crate) fn put_metadata(&mut self, tenant: u32, metadata: &Metadata, max: usize) -> bool {
        let extras = self.tenants.entry(tenant).or_default();
        let known = &mut extras.metadata;
        let is_new = match known.get(&metadata.family) {
            Some(entries) => entries.first() != Some(metadata),
            None => known.len() < max,
        };
        if is_new {
            let entries = known.entry(metadata.family.clone()).or_default();
            let before: usize = entries.iter().map(metadata_bytes).sum();
            entries.retain(|entry| entry != metadata);
            entries.truncate(FAMILY_ENTRIES_MAX - 1);
            entries.insert(0, metadata.clone());
            let after: usize = entries.iter().map(metadata_bytes).sum();
            extras.metadata_bytes = extras.metadata_bytes + after - before;
            self.bytes = self.bytes + after - before;
        }
        is_new
    }

    /// Removes the tenant's metadata of `families`.
    pub(crate) fn delete_metadata(&mut self, tenant: u32, families: &Families) {
        let extras = self.tenants.entry(tenant).or_default();
        let removed = extras.metadata.extract_if(.., |family, _| families.contains(family));
        let bytes: usize = removed.flat_map(|(_, all)| all).map(|one| metadata_bytes(&one)).sum();
        extras.metadata_bytes -= bytes;
        self.bytes -= bytes;
    }

    /// Returns the metadata of one family or of all, newest first within a family.
    pub(crate) fn metadata(&self, tenant: u32, family: Option<&str>) -> Vec<Metadata> {
        let Some(extras) = self.tenants.get(&tenant) else {
            return Vec::new();
        };
        match family {
            Some(family) => extras.metadata.get(family).cloned().unwrap_or_default(),
            None => extras.metadata.values().flatten().cloned().collect(),
        }
    }

    /// Returns whether any exemplar of series `number` is stored.
    pub(crate) fn has_exemplars(&self, tenant: u32, number: u64) -> bool {
        let extras = self.tenants.get(&tenant);
        extras.is_some_and(|extras| extras.counts.contains_key(&number))
    }

    /// Returns the verdict for an exemplar of series `number`. Time order is not required: a native histogram lists its
    /// exemplars by bucket, and reads sort them.
    pub(crate) fn judge(&self, tenant: u32, number: u64, exemplar: &Exemplar) -> Verdict {
        let length: usize = exemplar
            .labels
            .iter()
            .map(|(name, value)| name.chars().count() + value.chars().count())
            .sum();
        if length > EXEMPLAR_LABELS_MAX {
            return Verdict::Rejected(Reason::InvalidExemplar);
        }
        match self.tenants.get(&tenant) {
            Some(extras) if extras.keys.contains_key(&key(number, exemplar)) => Verdict::Duplicate,
            _ => Verdict::Written,
        }
    }

    /// Stores an exemplar, evicting the oldest ones to stay within `max`.
    pub(crate) fn put_exemplar(&mut self, tenant: u32, stored: StoredExemplar, max: usize) {
        while self.tenants.entry(tenant).or_default().exemplars.len() >= max.max(1) {
            self.evict(tenant, 1);
        }
        let extras = self.tenants.entry(tenant).or_default();
        extras.bytes += exemplar_bytes(&stored.exemplar);
        self.bytes += exemplar_bytes(&stored.exemplar);
        extras.keys.insert(key(stored.number, &stored.exemplar), false);
        extras.counts.entry(stored.number).or_insert((0, stored.slot)).0 += 1;
        extras.exemplars.push_back(stored);
    }

    /// Returns and resets the number of exemplars that were evicted before being written to a block.
    pub(crate) fn take_lost(&mut self) -> u64 {
        std::mem::take(&mut self.lost)
    }

    /// Returns whether the exemplar has been written to a block.
    pub(crate) fn is_saved(&self, tenant: u32, stored: &StoredExemplar) -> bool {
        let extras = self.tenants.get(&tenant);
        extras.is_some_and(|extras| extras.keys.get(&key(stored.number, &stored.exemplar)) == Some(&true))
    }

    /// Records that a block has these exemplars.
    pub(crate) fn mark_saved(&mut self, tenant: u32, saved: &[StoredExemplar]) {
        let Some(extras) = self.tenants.get_mut(&tenant) else {
            return;
        };
        for stored in saved {
            if let Some(is_saved) = extras.keys.get_mut(&key(stored.number, &stored.exemplar)) {
                *is_saved = true;
            }
        }
    }

    /// Frees the tenant's older exemplars that are already in a block.
    pub(crate) fn release_saved(&mut self, tenant: u32) {
        let Some(extras) = self
            .tenants
            .get(&tenant)
            .filter(|extras| extras.exemplars.len() > SAVED_MAX)
        else {
            return;
        };
        let older = extras.exemplars.range(..extras.exemplars.len() - SAVED_MAX);
        let mut is_saved = Vec::from_iter(older.map(|stored| self.is_saved(tenant, stored))).into_iter();
        self.delete_exemplars(tenant, |_| is_saved.next() == Some(true));
    }

    /// Removes the tenant's exemplars for which `is_deleted` holds. It sees them in arrival order.
    pub(crate) fn delete_exemplars(&mut self, tenant: u32, mut is_deleted: impl FnMut(&StoredExemplar) -> bool) {
        let Some(extras) = self.tenants.get_mut(&tenant) else {
            return;
        };
        extras.counts.clear();
        extras.exemplars.retain(|stored| {
            let is_deleted = is_deleted(stored);
            if is_deleted {
                extras.keys.remove(&key(stored.number, &stored.exemplar));
                extras.bytes -= exemplar_bytes(&stored.exemplar);
                self.bytes -= exemplar_bytes(&stored.exemplar);
            } else {
                extras.counts.entry(stored.number).or_insert((0, stored.slot)).0 += 1;
            }
            !is_deleted
        });
        extras.exemplars.shrink_to(2 * extras.exemplars.len());
        extras.keys.shrink_to(2 * extras.keys.len());
    }

    /// Returns a tenant's exemplars in `range`, in arrival order.
    pub(crate) fn exemplars(&self, tenant: u32, range: TimeRange) -> Vec<StoredExemplar> {
        self.exemplars_where(tenant, |stored| range.contains(stored.exemplar.at))
    }

    /// Returns the slot and number of each of the tenant's series that has exemplars.
    pub(crate) fn series(&self, tenant: u32) -> Vec<(u32, u64)> {
        let counts = self.tenants.get(&tenant).into_iter().flat_map(|extras| &extras.counts);
        counts.map(|(number, (_, slot))| (*slot, *number)).collect()
    }

    /// Returns the tenant's exemplars for which `is_wanted` holds, in arrival order.
    pub(crate) fn exemplars_where(
        &self,
        tenant: u32,
        is_wanted: impl Fn(&StoredExemplar) -> bool,
    ) -> Vec<StoredExemplar> {
        let Some(extras) = self.tenants.get(&tenant) else {
            return Vec::new();
        };
        extras
            .exemplars
            .iter()
            .filter(|stored| is_wanted(stored))
            .cloned()
            .collect()
    }
}

/// Identifies an exemplar for duplicate detection: series number, timestamp, value bits and labels.
type ExemplarKey = (u64, Timestamp, u64, Labels);

fn key(number: u64, exemplar: &Exemplar) -> ExemplarKey {
    (number, exemplar.at, exemplar.value.to_bits(), exemplar.labels.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exemplar(at: i64, value: f64) -> Exemplar {
        Exemplar {
            labels: Labels::new([("trace_id", "x")]).unwrap(),
            value,
            at,
        }
    }

    fn stored(number: u64, at: i64) -> StoredExemplar {
        StoredExemplar {
            slot: number as u32,
            number,
            exemplar: exemplar(at, 1.0),
        }
    }

    #[test]
    fn exemplars_are_validated_deduplicated_and_bounded() {
        let mut extras = Extras::default();
        assert_eq!(extras.judge(0, 1, &exemplar(10, 1.0)), Verdict::Written);
        for at in 10..20 {
            extras.put_exemplar(0, stored(1, at), 5);
        }
        assert_eq!(extras.exemplars(0, TimeRange::ALL).len(), 5);
        assert_eq!(extras.exemplars(0, TimeRange::new(18, 100)).len(), 2);
        assert_eq!(extras.judge(0, 1, &exemplar(19, 1.0)), Verdict::Duplicate);
        assert_eq!(extras.judge(0, 1, &exemplar(17, 1.0)), Verdict::Duplicate);
        assert_eq!(extras.judge(0, 1, &exemplar(17, 2.0)), Verdict::Written);
        assert_eq!(extras.judge(0, 1, &exemplar(20, 2.0)), Verdict::Written);
        assert_eq!(
            extras.judge(1, 1, &exemplar(3, 2.0)),
            Verdict::Written,
            "tenants do not see one another"
        );
        let long = Exemplar {
            labels: Labels::new([("a", "x".repeat(128))]).unwrap(),
            value: 1.0,
            at: 30,
        };
        assert_eq!(extras.judge(0, 1, &long), Verdict::Rejected(Reason::InvalidExemplar));
        for at in 0..5 {
            extras.put_exemplar(0, stored(2, at), 5);
        }
        assert!(
            extras.tenants[&0].counts.keys().eq([&2]) && extras.tenants[&0].keys.len() == 5,
            "what is gone is not remembered"
        );
    }

    #[test]
    fn three_hours_at_seven_a_second_fit_a_small_node_and_a_cut_frees_only_the_saved() {
        let (mut extras, count) = (Extras::default(), 7 * 3 * 3600);
        for at in 0..count {
            extras.make_room(0, &exemplar(at, 1.0), 256 << 20);
            extras.put_exemplar(0, stored(1, at), usize::MAX);
        }
        assert!(extras.take_lost() == 0 && extras.admits_metadata(0, &Metadata::default(), 256 << 20));
        extras.mark_saved(0, &extras.exemplars(0, TimeRange::new(5, count)));
        extras.release_saved(0);
        assert_eq!(extras.exemplars(0, TimeRange::new(0, 100)).len(), 5);
        assert_eq!(extras.bytes(), (5 + SAVED_MAX) * exemplar_bytes(&exemplar(0, 1.0)));
    }

    #[test]
    fn busy_tenants_give_way_to_a_small_one_and_longer_exemplars_take_no_more_memory() {
        let (mut extras, share) = (Extras::default(), 1 << 20);
        for (tenant, count, length) in [(0, 1000, 1), (1, 1000, 1), (2, 50, 1), (0, 1000, 120)] {
            for at in 0..count {
                let mut stored = stored(1, at);
                stored.exemplar.labels = Labels::new([("id", &*"x".repeat(length))]).unwrap();
                extras.make_room(tenant, &stored.exemplar, share);
                extras.put_exemplar(tenant, stored, usize::MAX);
                assert!(extras.bytes() <= share / 9);
            }
        }
        assert_eq!(extras.exemplars(2, TimeRange::ALL).len(), 50);
        assert!(extras.is_log_due(0, 60_000) && !extras.is_log_due(2, 60_000));
    }

    #[test]
    fn metadata_is_deduplicated_and_bounded() {
        let mut extras = Extras::default();
        let metadata = |family: &str, help: &str| Metadata {
            family: family.into(),
            help: help.into(),
            ..Metadata::default()
        };
        assert!(extras.put_metadata(0, &metadata("a", "x"), 2));
        assert!(!extras.put_metadata(0, &metadata("a", "x"), 2));
        assert!(extras.put_metadata(0, &metadata("a", "y"), 2));
        assert!(extras.put_metadata(0, &metadata("b", ""), 2));
        assert!(!extras.put_metadata(0, &metadata("c", ""), 2));
        assert_eq!(extras.metadata(0, Some("a")), [metadata("a", "y"), metadata("a", "x")]);
        assert!(extras.put_metadata(0, &metadata("a", "x"), 2), "said again");
        assert_eq!(extras.metadata(0, Some("a")), [metadata("a", "x"), metadata("a", "y")]);
        assert_eq!(extras.metadata(0, None).len(), 3);
        for text in ["1", "2", "3", "4"] {
            assert!(extras.put_metadata(0, &metadata("a", text), 2));
        }
        let texts: Vec<String> = extras.metadata(0, Some("a")).into_iter().map(|one| one.help).collect();
        assert_eq!(texts, ["4", "3", "2", "1"]);
        assert!(extras.metadata(1, None).is_empty());
    }
}
