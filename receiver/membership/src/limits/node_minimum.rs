//! Tracks the recent minimum node count, so that a node's share of a series limit does not shrink as soon as another
//! node joins.
//!
//! The existing nodes hold the new node's series until their next block cut. Heads survive restarts, so this history is
//! saved too: one line per node count, with the time at which that count was last seen.

use model::time::Timestamp;
use std::{collections::VecDeque, time::Duration};

/// How long a head may keep series that it no longer receives: 1.5 times the two-hour block range, plus time for the
/// cut.
pub(super) const WINDOW: Duration = Duration::from_secs(3 * 3600 + 600);

/// Maximum size of the history file, in bytes. It has one line per node count, and this is enough for the largest ring.
pub(super) const TEXT_BYTES_MAX: u64 = 64 << 10;

/// A sliding-window minimum, stored as strictly increasing node counts, each with the time when it was last seen. Times
/// are monotonic and offset by [`WINDOW`], so that entries from before process start are representable.
#[derive(Debug, Default)]
pub(super) struct NodeMinimum {
    seen: VecDeque<(usize, Duration)>,
}

impl NodeMinimum {
    /// Records `nodes` at monotonic time `now` and returns the minimum within [`WINDOW`].
    pub(super) fn observe(&mut self, nodes: usize, now: Duration) -> usize {
        self.note(nodes, now + WINDOW)
    }

    /// Restores the history that an earlier process saved. `now` and `wall` are the current monotonic and wall-clock
    /// times.
    ///
    /// The last saved node count is treated as valid until now, since it is unknown when that process stopped. If the
    /// wall clock was set back, old counts expire late, never early.
    pub(super) fn restore(&mut self, text: &str, now: Duration, wall: Timestamp) {
        let line = |line: &str| {
            let (nodes, at) = line.split_once(' ')?;
            Some((nodes.parse::<usize>().ok()?, at.parse::<Timestamp>().ok()?))
        };
        let mut entries: Vec<(usize, Duration)> = Vec::new();
        for (nodes, at) in text.lines().filter_map(line).filter(|(nodes, _)| *nodes > 0) {
            let age = Duration::from_millis(u64::try_from(wall.saturating_sub(at)).unwrap_or(0));
            entries.push((nodes, now + WINDOW - age.min(WINDOW)));
        }
        if let Some((_, at)) = entries.last_mut() {
            *at = now + WINDOW;
        }
        entries.sort_by_key(|(_, at)| *at);
        for (nodes, at) in entries {
            self.note(nodes, at);
        }
    }

    /// Serialises the history for a later process. `now` and `wall` are the current monotonic and wall-clock times.
    pub(super) fn text(&self, now: Duration, wall: Timestamp) -> String {
        let line = |(nodes, at): &(usize, Duration)| {
            let age = (now + WINDOW).saturating_sub(*at);
            let at = wall.saturating_sub(Timestamp::try_from(age.as_millis()).unwrap_or(Timestamp::MAX));
            format!("{nodes} {at}\n")
        };
        self.seen.iter().map(line).collect()
    }

    /// Returns the history without the last entry's time, which changes constantly and is ignored on restore. The file
    /// needs rewriting only when this value changes.
    pub(super) fn stable_state(&self) -> Vec<(usize, Option<Duration>)> {
        let mut stable_state: Vec<_> = self.seen.iter().map(|(nodes, at)| (*nodes, Some(*at))).collect();
        if let Some((_, at)) = stable_state.last_mut() {
            *at = None;
        }
        stable_state
    }

    fn note(&mut self, nodes: usize, now: Duration) -> usize {
        while self.seen.back().is_some_and(|(before, _)| *before >= nodes) {
            self.seen.pop_back();
        }
        self.seen.push_back((nodes, now));
        while self.seen.front().is_some_and(|(_, last)| *last + WINDOW < now) {
            self.seen.pop_front();
        }
        self.seen.front().map_or(nodes, |(fewest, _)| *fewest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn node_minimum_drops_immediately_but_rises_only_after_the_lower_count_has_expired() {
        let mut fewest = NodeMinimum::default();
        let hours = |hours: u64| Duration::from_secs(hours * 3600);
        assert_eq!(fewest.observe(3, hours(0)), 3);
        assert_eq!(fewest.observe(4, hours(1)), 3);
        assert_eq!(fewest.observe(4, hours(3)), 3);
        assert_eq!(fewest.observe(4, hours(4)), 4);
        assert_eq!(fewest.observe(2, hours(5)), 2);
        assert_eq!(fewest.observe(4, hours(6)), 2);
        assert_eq!(fewest.observe(4, hours(9)), 4);
    }

    const WALL: Timestamp = 1_790_000_000_000;
    const HOUR: Timestamp = 3_600_000;

    fn minutes(minutes: u64) -> Duration {
        Duration::from_secs(minutes * 60)
    }

    /// Returns the restored history of a node that saw three members for hours, then four for its last ten minutes.
    /// `downtime` is how long it was stopped, in wall-clock milliseconds.
    fn restarted(downtime: Timestamp) -> NodeMinimum {
        let mut before = NodeMinimum::default();
        before.observe(3, minutes(0));
        before.observe(3, minutes(300));
        before.observe(4, minutes(310));
        let text = before.text(minutes(310), WALL);
        assert_eq!(before.stable_state(), [(3, Some(minutes(300) + WINDOW)), (4, None)]);
        assert_eq!(text.lines().count(), 2);
        let mut after = NodeMinimum::default();
        after.restore(&text, minutes(0), WALL + downtime);
        after
    }

    #[test]
    fn node_count_from_before_a_join_survives_restart() {
        let mut after = restarted(HOUR / 60);
        assert_eq!(after.observe(4, minutes(1)), 3);
        assert_eq!(after.observe(4, minutes(170)), 3);
        assert_eq!(after.observe(4, minutes(185)), 4);
        // After a downtime longer than `WINDOW`, the node count from before the join has expired.
        assert_eq!(restarted(HOUR * 4).observe(4, minutes(1)), 4);
        // A node joined while this one was stopped. It is unknown when this one stopped, so the old node count is kept
        // for a full `WINDOW` after the restart.
        let mut before = NodeMinimum::default();
        before.observe(3, minutes(0));
        let mut after = NodeMinimum::default();
        after.restore(&before.text(minutes(0), WALL), minutes(0), WALL + 50 * HOUR);
        assert_eq!(after.observe(4, minutes(1)), 3);
        assert_eq!(after.observe(4, minutes(189)), 3);
        assert_eq!(after.observe(4, minutes(191)), 4);
    }

    #[test]
    fn wall_clock_jump_shifts_expiry_by_at_most_the_jump() {
        // Clock set back an hour: the old count is kept longer.
        let mut after = restarted(-HOUR);
        assert_eq!(after.observe(4, minutes(180)), 3);
        // Clock set forward an hour: the old count expires an hour earlier.
        let mut after = restarted(HOUR);
        assert_eq!(after.observe(4, minutes(115)), 3);
        assert_eq!(after.observe(4, minutes(125)), 4);
    }

    #[test]
    fn restore_skips_malformed_lines() {
        let mut fewest = NodeMinimum::default();
        fewest.restore("", minutes(0), WALL);
        for text in ["x", "3", "0 1", "-1 5", "3 x\n 4 4", "99999999999999999999999 1"] {
            fewest.restore(text, minutes(0), WALL);
        }
        assert_eq!(fewest.observe(4, minutes(0)), 4);
        let wild = format!("7 {}\n5 {}\n6 0\n", Timestamp::MAX, Timestamp::MIN);
        fewest.restore(&wild, minutes(0), WALL);
        assert_eq!(fewest.observe(8, minutes(1)), 4);
    }

    proptest! {
        /// Compares with a linear scan of all observations.
        #[test]
        fn node_minimum_matches_a_brute_force_scan_of_the_window(entries in prop::collection::vec((1..9_usize, 0..9000_u64), 1..50)) {
            let (mut fewest, mut now, mut all) = (NodeMinimum::default(), Duration::ZERO, Vec::new());
            for (nodes, passed) in entries {
                now += Duration::from_secs(passed);
                all.push((nodes, now));
                let expected = all.iter().filter(|(_, at)| *at + WINDOW >= now).map(|(nodes, _)| *nodes).min();
                prop_assert_eq!(Some(fewest.observe(nodes, now)), expected);
                prop_assert!(fewest.seen.len() < 9, "it holds each number once at most");
            }
        }
    }
}
