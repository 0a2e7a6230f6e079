//! When a consensus ring changes over to placing classic histograms and HA pairs together.
//!
//! A moved series is in two members' heads until the next cut, so series move in steps. The starting time spreads in the
//! disk records, which also reach routers, and the earliest one applies.

use crate::member::{Membership, peers::heartbeat::Capability};
use model::time::Timestamp;
use receiver::ring::series_hash::GROUPING_STEPS;

/// The time between two steps. It lets the series of a step end on their former owners, which can then cut them.
const STEP_MS: i64 = 15 * 60_000;

fn step_at(since: Timestamp, now: Timestamp) -> u8 {
    (now.saturating_sub(since) / STEP_MS).clamp(0, GROUPING_STEPS.into()) as u8
}

impl Membership {
    fn grouped_since(&self) -> Option<Timestamp> {
        if self.is_new && self.id().is_some() && self.founder() == self.id() {
            return Some(Timestamp::MIN);
        }
        let disks = self.gossip.disks.read();
        disks.records.values().filter_map(|disk| disk.grouped_since).min()
    }

    /// Returns the starting time to publish: the known one, or a new one once all members can group series.
    pub(crate) fn grouping_to_publish(&self) -> Option<Timestamp> {
        // While every member has every series, nothing moves.
        let (copies, nodes) = self.copies_and_nodes();
        let start = if nodes <= copies {
            Timestamp::MIN
        } else {
            self.env.clock.now()
        };
        (self.grouped_since()).or_else(|| self.all_members_have(Capability::Grouping).then_some(start))
    }

    pub(crate) fn grouping_step(&self) -> u8 {
        self.grouped_since()
            .map_or(0, |since| step_at(since, self.env.clock.now()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_takes_four_hours_and_begins_after_all_members_have_heard_of_it() {
        let steps = [-60, 14, 15, 239, 240, 9000].map(|minutes| step_at(0, minutes * 60_000));
        assert_eq!((steps, step_at(Timestamp::MIN, 5)), ([0, 0, 1, 15, 16, 16], 16));
    }
}
