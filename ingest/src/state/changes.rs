//! Tracks how far back in time a tenant's data has changed, so that cached query results can be validated.

use model::time::Timestamp;

/// The time resolution of the change list. A change is merged into the previous entry if their oldest timestamps are
/// less than this far apart.
const GRANULARITY_MS: i64 = 60_000;

/// The maximum number of entries in the change list. When it is reached, neighbouring entries are merged. Merging is
/// safe: it only invalidates more cached results than necessary.
const ENTRIES_MAX: usize = 1024;

/// Records the writes and deletions that affect time ranges for which the query cache was already given a data version.
#[derive(Debug, Clone)]
pub(crate) struct Changes {
    /// The latest time for which a version was issued. Writes after it, which are nearly all, need no entry.
    observed_until: Timestamp,
    /// For each change, the oldest timestamp that it touched and its sequence number. Both ascend along the list.
    entries: Vec<(Timestamp, u64)>,
}

impl Default for Changes {
    fn default() -> Self {
        Self {
            observed_until: i64::MIN,
            entries: Vec::new(),
        }
    }
}

impl Changes {
    /// Records that samples at or after `from` were written or deleted.
    #[inline]
    pub(crate) fn record(&mut self, from: Timestamp) {
        if from <= self.observed_until {
            self.push(from);
        }
    }

    #[cold]
    fn push(&mut self, mut from: Timestamp) {
        let number = self.entries.last().map_or(0, |(_, number)| *number) + 1;
        while let Some((last, _)) = self
            .entries
            .pop_if(|(last, _)| from.saturating_sub(*last) < GRANULARITY_MS)
        {
            from = from.min(last);
        }
        if self.entries.len() == ENTRIES_MAX {
            self.entries = self.entries.chunks(2).map(|pair| (pair[0].0, pair[1].1)).collect();
        }
        self.entries.push((from, number));
    }

    /// Returns a number that grows whenever a sample at or before `until` changes.
    pub(crate) fn version(&mut self, until: Timestamp) -> u64 {
        self.observed_until = self.observed_until.max(until);
        let reaching = self.entries.partition_point(|(from, _)| *from <= until);
        self.entries[..reaching].last().map_or(0, |(_, number)| *number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_grows_after_every_change_at_or_before_its_time_but_not_after_later_ones() {
        let (mut changes, mut seed) = (Changes::default(), 7u64);
        let times: Vec<Timestamp> = (0..40).map(|index| index * 100 * GRANULARITY_MS).collect();
        let versions = |changes: &mut Changes| Vec::from_iter(times.iter().map(|at| changes.version(*at)));
        let mut before = versions(&mut changes);
        for round in 1..4000 {
            seed = seed.wrapping_mul(6364136223846793005).wrapping_add(1);
            // The first 3,000 rounds imitate a lagging sender, whose ascending writes exceed `ENTRIES_MAX`. Later
            // rounds write at random times.
            let from = if round < 3000 { round } else { (seed >> 52) as i64 } * GRANULARITY_MS;
            changes.record(from);
            let after = versions(&mut changes);
            for (index, at) in times.iter().enumerate() {
                assert!(from > *at || after[index] > before[index], "round {round} at {at}");
                assert!(from <= *at || round > 1000 || after[index] == before[index]);
            }
            assert!(changes.entries.len() <= ENTRIES_MAX);
            before = after;
        }
    }
}
