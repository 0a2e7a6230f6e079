//! The part of a disk record that holds three times: since when the disk's samples have had a copy in another zone, when
//! its series last changed owners, and, once the disk is drained, the time of its newest sample.

use model::time::Timestamp;
use serde::{Deserialize, Serialize};

/// Time within which every writer is assumed to have applied a ring change.
const SETTLE_MS: i64 = 120_000;

/// A disk's zone and drain history, as published in its record. Earlier releases do not publish this.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct History {
    pub(crate) zone: String,
    /// The value of the replica label on the disk's blocks.
    #[serde(default)]
    pub(crate) replica: String,
    /// The sample time from which every write quorum that included this disk had its other members in other zones.
    pub(crate) zoned_since: Option<Timestamp>,
    /// The time of the disk's newest sample, set once it is drained.
    pub(crate) drained_until: Option<Timestamp>,
    /// Identifies the version of the ring that the disk's node last knew.
    #[serde(default)]
    pub(crate) ring: Option<u64>,
    /// The first and the last time at which the disk may have samples of series that a later version of the ring
    /// places elsewhere.
    #[serde(default)]
    pub(crate) moved: Option<(Timestamp, Timestamp)>,
}

impl History {
    /// Returns the history that follows `before`, given the current zone and whether the ring places copies in distinct
    /// zones. `newest` is the time of the disk's newest sample.
    pub(crate) fn next(
        before: Option<&Self>,
        zone: &str,
        is_zoned: bool,
        newest: Option<Timestamp>,
        now: Timestamp,
    ) -> Self {
        let unchanged = before
            .filter(|before| before.zone == zone)
            .and_then(|before| before.zoned_since);
        let from_now = || newest.map_or(Timestamp::MIN, |newest| newest.max(now).saturating_add(SETTLE_MS));
        Self {
            zone: zone.to_owned(),
            zoned_since: is_zoned.then(|| unchanged.unwrap_or_else(from_now)),
            ring: before.and_then(|before| before.ring),
            moved: before.and_then(|before| before.moved),
            ..Self::default()
        }
    }

    /// Returns this history under the version `ring`. `oldest` is the time from which the disk's samples may not be
    /// uploaded yet, if it has any.
    pub(crate) fn in_ring(mut self, ring: u64, oldest: Option<Timestamp>, now: Timestamp) -> Self {
        if self.ring.replace(ring).is_some_and(|before| before != ring)
            && let Some(oldest) = oldest
        {
            self.moved = Some((oldest, now.saturating_add(SETTLE_MS)));
        }
        self
    }

    /// Returns the disk's zone, if all its samples from `at` on were replicated across zones.
    pub(crate) fn zone_at(&self, at: Timestamp) -> Option<&str> {
        self.zoned_since.filter(|since| *since <= at).map(|_| &*self.zone)
    }

    /// Returns this history marked as drained: all samples, up to `newest`, are uploaded.
    pub(crate) fn drained(self, newest: Option<Timestamp>) -> Self {
        Self {
            drained_until: Some(newest.unwrap_or(Timestamp::MIN)),
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zoned_since_moves_past_existing_samples_when_the_zone_changes_or_the_ring_becomes_zoned_again() {
        let mut before = None;
        // Each step holds: the disk's zone, whether the ring places copies in distinct zones, the newest sample's time,
        // the current time, and the expected `zoned_since`.
        let steps = [
            ("a", false, None, 0, None),
            ("a", true, None, 10, Some(Timestamp::MIN)),
            ("a", true, Some(20), 20, Some(Timestamp::MIN)),
            ("b", true, Some(35), 30, Some(35 + SETTLE_MS)),
            ("b", true, Some(40), 40, Some(35 + SETTLE_MS)),
            ("b", false, Some(50), 50, None),
            ("b", true, Some(50), 60, Some(60 + SETTLE_MS)),
        ];
        for (zone, is_zoned, newest, now, expected) in steps {
            let next = History::next(before.as_ref(), zone, is_zoned, newest, now);
            assert_eq!(next.zoned_since, expected, "at {now}");
            before = Some(next);
        }
    }
}
