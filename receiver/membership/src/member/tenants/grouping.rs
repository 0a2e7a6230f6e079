//! When a consensus ring changes over to placing classic histograms and HA pairs together.
//!
//! A moved series is in two members' heads until the next cut, so series move in steps. The starting time spreads in
//! the disk records, which also reach routers, and the earliest one applies.

use crate::member::{Membership, records::disks::Grouping};
use model::select::replicas::SCRAPER_LABELS;
use model::{
    push::{SeriesId, WriteBatch},
    tenant::Tenant,
    time::Timestamp,
};
use receiver::ring::series_hash::GROUPING_STEPS;
use std::collections::HashSet;
use tracing_mutex::parkinglot::RwLock;

/// The time between two steps. It lets the series of a step end on their former owners, which can then cut them.
const STEP_MS: i64 = 15 * 60_000;

/// The assumed number of series that share a hash: for an HA pair of plain series, and for a pair of wide histograms.
const PAIR_SERIES: u32 = 2;
const HISTOGRAM_SERIES: u32 = 64;

/// Once this many tenants have histograms, all are assumed to.
const TENANTS_MAX: usize = 10_000;

/// The tenants that have sent this process a bucket of a classic histogram.
#[derive(Default)]
pub(crate) struct HistogramTenants(RwLock<HashSet<Tenant>>);

impl HistogramTenants {
    fn contains(&self, tenant: &Tenant) -> bool {
        let tenants = self.0.read();
        tenants.len() >= TENANTS_MAX || tenants.contains(tenant)
    }

    pub(crate) fn note(&self, batch: &WriteBatch) {
        let is_bucket =
            |id: &SeriesId| matches!(id, SeriesId::New(labels) if labels.iter().any(|(name, _)| name == "le"));
        if !self.contains(&batch.tenant) && batch.series.iter().any(|series| is_bucket(&series.id)) {
            self.0.write().insert(batch.tenant.clone());
        }
    }
}

pub(crate) fn step_at(since: Timestamp, now: Timestamp) -> u8 {
    (now.saturating_sub(since) / STEP_MS).clamp(0, GROUPING_STEPS.into()) as u8
}

impl Membership {
    fn own_grouping(&self, since: Timestamp) -> Grouping {
        let replica_labels = [&self.replica_labels[..], &SCRAPER_LABELS.map(str::to_owned)].concat();
        Grouping { since, replica_labels }
    }

    pub(crate) fn is_founding(&self) -> bool {
        self.standing.is_new && self.id().is_some() && self.founder() == self.id()
    }

    fn known_grouping(&self) -> Option<Grouping> {
        let is_founding = self.is_founding();
        let disks = self.gossip.disks.read();
        let published = disks.records.values().filter_map(|disk| disk.grouping.as_ref()).min();
        published
            .cloned()
            .or_else(|| is_founding.then(|| self.own_grouping(Timestamp::MIN)))
    }

    /// Returns the known grouping, or a new one once all members are running.
    pub(crate) fn grouping_to_publish(&self) -> Option<Grouping> {
        (self.known_grouping()).or_else(|| Some(self.own_grouping(self.changeover_start()?)))
    }

    /// Returns the starting time of a changeover to another placement, once all members are running.
    pub(crate) fn changeover_start(&self) -> Option<Timestamp> {
        // If every member has every series, no series moves, so all steps apply at once. Adding 1 lets the founder's
        // `Timestamp::MIN` take precedence.
        let (copies, nodes) = self.copies_and_nodes();
        let since = if nodes <= copies {
            Timestamp::MIN + 1
        } else {
            self.env.clock.now()
        };
        self.has_heard_all_members().then_some(since)
    }

    /// Returns the current step and the replica labels.
    pub(crate) fn grouping(&self) -> (u8, Vec<String>) {
        let current = |known: Grouping| (step_at(known.since, self.env.clock.now()), known.replica_labels);
        self.known_grouping().map(current).unwrap_or_default()
    }

    /// Returns the replica labels that the ring omits from series hashes, or will omit once it groups series.
    pub(crate) fn unhashed_labels(&self) -> Vec<String> {
        let grouping = self.known_grouping();
        grouping.unwrap_or_else(|| self.own_grouping(0)).replica_labels
    }

    /// Returns how many series of `tenant` are assumed to share a hash, which makes its placement less even.
    pub(crate) fn group_size(&self, tenant: &Tenant) -> u32 {
        match self
            .replicator
            .placement()
            .is_some_and(|placement| placement.is_grouped())
        {
            true if self.gate.histogram_tenants.contains(tenant) => HISTOGRAM_SERIES,
            true => PAIR_SERIES,
            false => 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::label::Labels;
    use receiver::ring::series_hash::series_hash;
    use storage::block::Partition;

    #[test]
    fn partitions_hash_a_series_as_the_ring_does() {
        let long = "é".repeat(40);
        let (texts, all) = (
            ["__name__", "le", "pod", &long],
            Partition::all("a", vec!["le".to_owned()]),
        );
        let (text, mut hash) = (|symbol: u32| texts[symbol as usize], all.hasher());
        for pairs in [
            &[(0, 0), (1, 3), (2, 3)][..],
            &[(0, 0), (2, 3)],
            &[(0, 3), (1, 0), (2, 3)],
        ] {
            let labels = Labels::new(pairs.iter().map(|(name, value)| (text(*name), text(*value)))).unwrap();
            assert_eq!(
                hash(pairs, &text),
                series_hash("a", &labels.without(|name| name == "le"))
            );
        }
    }

    #[test]
    fn change_takes_four_hours_and_begins_after_all_members_have_heard_of_it() {
        let steps = [-60, 14, 15, 239, 240, 9000].map(|minutes| step_at(0, minutes * 60_000));
        assert_eq!((steps, step_at(Timestamp::MIN, 5)), ([0, 0, 1, 15, 16, 16], 16));
    }
}
