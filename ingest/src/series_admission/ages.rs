//! Tells young series from established ones.
//!
//! A series is as old as its first sample. After a restart the head may no longer have that sample, so the ledger also
//! keeps the times at which series numbers were reached.

use crate::head::shard::Shard;
use model::time::Timestamp;
use serde::{Deserialize, Serialize};

/// The age at which a series is established, and can no longer be closed.
pub(super) const ESTABLISHED_MS: i64 = 60 * 60_000;

/// The least time between two milestones.
const MILESTONE_MS: i64 = 10 * 60_000;

/// Times, each with the highest series number at that time, both ascending.
#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Milestones(Vec<(Timestamp, u64)>);

impl Milestones {
    /// Records that the series up to `number` exist at `now`.
    pub(crate) fn note(&mut self, now: Timestamp, number: u64) {
        let (at, reached) = self.0.last().copied().unwrap_or((Timestamp::MIN, 0));
        if number > reached && now >= at + MILESTONE_MS {
            let established = self.0.partition_point(|(at, _)| *at < now - ESTABLISHED_MS);
            self.0.drain(..established.saturating_sub(1));
            self.0.push((now, number));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns when the series in `row` began.
    pub(super) fn began(&self, shard: &Shard, row: usize) -> Timestamp {
        let first = self.0.iter().find(|(_, number)| shard.hot[row].number <= *number);
        first.map_or(Timestamp::MAX, |(at, _)| *at).min(shard.began(row))
    }
}
