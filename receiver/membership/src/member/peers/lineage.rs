//! The history of a data directory, by which an outdated copy of it is recognised. A pure value, without I/O.
//!
//! Each start adds a *run* with a random id. A copy shares the runs before it was made, but lacks later ones and the
//! WAL records that the original has written since.

use serde::{Deserialize, Serialize};

/// Maximum number of process runs kept in a data directory's history.
const RUNS_MAX: usize = 16;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Run {
    id: u64,
    /// The sequence number of the last WAL record written before this run began.
    start: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lineage {
    /// The number of older runs that have been dropped from `runs`.
    forgotten: u64,
    runs: Vec<Run>,
    /// The sequence number of the last WAL record.
    end: u64,
}

/// The default history has one placeholder run, which represents the time before the directory kept a history.
impl Default for Lineage {
    fn default() -> Self {
        Self {
            forgotten: 0,
            runs: vec![Run::default()],
            end: 0,
        }
    }
}

impl Lineage {
    /// Adds a run that continues after WAL record `start`.
    pub(crate) fn begin_run(&mut self, id: u64, start: u64) {
        self.runs.push(Run { id, start });
        if self.runs.len() > RUNS_MAX {
            self.runs.remove(0);
            self.forgotten += 1;
        }
    }

    /// Returns a copy of this history in which `end` is the sequence number of the last WAL record.
    pub(crate) fn until(&self, end: u64) -> Self {
        Self { end, ..self.clone() }
    }

    pub(crate) fn last_run(&self) -> u64 {
        self.runs.last().map_or(0, |run| run.id)
    }

    /// Returns whether this history includes the last run and all WAL records of `other`. Also returns true if that run
    /// is so old that it was dropped from this history.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        let last = other
            .forgotten
            .saturating_add(other.runs.len() as u64)
            .saturating_sub(1);
        let Some(index) = last.checked_sub(self.forgotten) else {
            return true;
        };
        let mut runs = self.runs.iter().skip(usize::try_from(index).unwrap_or(usize::MAX));
        runs.next().is_some_and(|run| run.id == other.last_run())
            && runs.map(|later| later.start).fold(self.end, u64::min) >= other.end
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn restarted(lineage: &Lineage, id: u64, written: u64) -> Lineage {
        let mut next = lineage.until(lineage.end + written);
        next.begin_run(id, lineage.end);
        next
    }

    #[test]
    fn history_of_a_copied_directory_lacks_later_runs_and_wal_records_of_the_original() {
        let original = restarted(&Lineage::default(), 1, 100);
        assert!(original.covers(&original) && original.covers(&Lineage::default()));
        assert!(!original.covers(&restarted(&original, 2, 0)), "copied before a restart");
        let snapshot = original.until(60);
        assert!(original.covers(&snapshot) && !snapshot.covers(&original));
        let diverged = restarted(&snapshot, 3, 500);
        assert!(!diverged.covers(&original) && !original.covers(&diverged));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn directory_history_includes_its_earlier_states_but_not_later_ones(writes in prop::collection::vec(0..3_u64, 1..40)) {
            let mut states = vec![Lineage::default()];
            for (id, written) in (1..).zip(writes) {
                states.push(restarted(&states[states.len() - 1], id, written));
            }
            for (a, first) in states.iter().enumerate() {
                for (b, second) in states.iter().enumerate() {
                    prop_assert_eq!(first.covers(second), a >= b);
                }
            }
        }
    }
}
