//! Removes purged series from a group.
//!
//! A purge is no change with a version: every member applies it to the groups that it holds and to those that it
//! receives. So it needs no tombstone, which would keep the grouping key.

use super::{
    body::labels_of,
    group::{FAILURE_TIME, Family, Group, PUSH_TIME},
};
use model::{
    label::Labels,
    matcher::Matcher,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use proto::protobuf::{Reader, put_bytes};

/// The field of a remote write request that holds a series.
const SERIES_FIELD: u32 = 1;

/// A range that ends this shortly before the request is meant to end at the present.
const PRESENT_MS: i64 = 5 * 60_000;

/// A purge of series.
#[derive(Debug, Clone)]
pub struct Purge {
    /// The id of the deletion.
    pub id: u128,
    /// The tenant of the series.
    pub tenant: Tenant,
    /// The selectors, over labels as they are pushed.
    pub selectors: Vec<Vec<Matcher>>,
    /// The time range of the purged samples.
    pub range: TimeRange,
    /// When the purge was requested. What is pushed later stays.
    pub at: Timestamp,
}

impl Purge {
    fn matches(&self, labels: &Labels) -> bool {
        let holds = |matcher: &Matcher| matcher.matches(labels.get(&matcher.name).unwrap_or_default());
        self.selectors.iter().any(|all| all.iter().all(holds))
    }

    /// Whether the purge selects an encoded series.
    pub(super) fn selects(&self, series: &[u8]) -> bool {
        labels_of(series).is_some_and(|labels| self.matches(&labels))
    }

    /// Returns what the purge leaves of a group or a tombstone. A range that ends before the group does leaves all of it.
    pub(super) fn apply(&self, mut group: Group) -> Option<Group> {
        let newest = group.newest().at;
        let until = self.range.max.clamp(self.at - PRESENT_MS, self.at);
        let end = if group.is_live() { until } else { newest.min(until) };
        if group.tenant != self.tenant || !self.range.contains(end) {
            return Some(group);
        }
        (group.families)
            .retain(|_, family| family.version.at > self.at || strip(family, |series| self.selects(series)));
        let is_purged = |name| self.matches(&group.gauge_labels(name));
        let is_gone = newest <= self.at && group.families.is_empty() && is_purged(PUSH_TIME) && is_purged(FAILURE_TIME);
        (!is_gone).then_some(group)
    }
}

/// Removes the selected series from a family. Returns `false` if those were its last.
pub(super) fn strip(family: &mut Family, selects: impl Fn(&[u8]) -> bool) -> bool {
    if !family.series().any(&selects) {
        return true;
    }
    let (mut reader, mut data) = (Reader::new(&family.data), Vec::new());
    while let Ok(Some(tag)) = reader.tag()
        && let Ok(message) = reader.bytes()
    {
        if tag.field != SERIES_FIELD || !selects(message) {
            put_bytes(&mut data, tag.field, message);
        }
    }
    family.data = data.into();
    family.series().next().is_some()
}
