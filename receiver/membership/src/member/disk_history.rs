//! The part of a disk record that says since when the disk's samples are zoned, and up to when it was drained.

use model::time::Timestamp;
use serde::{Deserialize, Serialize};

/// Within this time every writer places series by a changed ring.
const SETTLE_MS: i64 = 120_000;

/// A disk's own account of its samples. Released versions publish none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct History {
    pub(super) zone: String,
    /// The copy label of its blocks.
    #[serde(default)]
    pub(super) replica: String,
    /// Every write quorum that it took part in, for samples from this time on, had no other member of its zone.
    pub(super) zoned_since: Option<Timestamp>,
    /// Its newest sample, once it is drained.
    pub(super) drained_until: Option<Timestamp>,
}

impl History {
    /// The account that follows `before`. `newest` is the time of the disk's newest sample.
    pub(super) fn next(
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
            replica: String::new(),
            zoned_since: is_zoned.then(|| unchanged.unwrap_or_else(from_now)),
            drained_until: None,
        }
    }

    /// Its zone, if that counts for samples from `at` on.
    pub(super) fn zone_at(&self, at: Timestamp) -> Option<&str> {
        self.zoned_since.filter(|since| *since <= at).map(|_| &*self.zone)
    }

    /// The account of a disk that has uploaded everything, up to `newest`.
    pub(super) fn drained(self, newest: Option<Timestamp>) -> Self {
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
    fn samples_from_before_the_ring_had_its_zones_are_not_zoned() {
        let mut before = None;
        // The zone, whether the ring is zoned, the newest sample, the time, and the result.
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
