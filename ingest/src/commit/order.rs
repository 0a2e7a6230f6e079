//! Chooses the order in which the series of a batch are committed.
//!
//! Batch order is usually best: series that arrive together were numbered together, so they share a shard and their hot
//! states are adjacent. A batch whose order keeps changing, or that merges many senders, is "scattered" and would cost
//! a lock and a cache miss per sample. It is committed shard by shard, and the state of many series is prefetched at
//! once so that the cache misses overlap. Samples of one series keep their order.

use super::{ShardWalk, Step};
use crate::head::shard::{Shard, row_of, shard_of};
use model::push::{BatchSeries, SeriesId};

/// Number of leading series examined to decide whether a batch is scattered, meaning that its series keep switching
/// between shards.
const PROBE_SERIES: usize = 64;

/// The number of shard changes among the examined series above which a batch counts as scattered.
const SHARD_CHANGES_MAX: usize = PROBE_SERIES / 8;

/// Number of series prefetched at once. Their state takes 128 KiB, which fits a core's cache.
const PREFETCH_SERIES: usize = 1024;

impl Step<'_> {
    /// Returns the slot of a batch series, from its reference or from `resolved`.
    #[inline]
    fn slot(&self, series: &BatchSeries, position: usize, resolved: &[u32]) -> u32 {
        match series.id {
            SeriesId::Known(known) => self.core.decode_ref(known).0,
            SeriesId::New(_) => resolved.get(position).copied().unwrap_or(u32::MAX),
        }
    }

    /// Returns the commit order of a scattered batch, or `None` to commit in batch order.
    pub(super) fn order(&self, resolved: &[u32]) -> Option<Order> {
        let series = self.batch.series.get(..PROBE_SERIES)?;
        let shard = |(position, series): (usize, &BatchSeries)| shard_of(self.slot(series, position, resolved));
        let mut shards = series.iter().enumerate().map(shard);
        let mut before = shards.next()?;
        let changes = shards.filter(|shard| std::mem::replace(&mut before, *shard) != *shard);
        if changes.count() <= SHARD_CHANGES_MAX {
            return None;
        }
        let keyed = self.batch.series.iter().enumerate();
        let mut keyed: Vec<u64> = keyed
            .map(|(position, series)| (shard((position, series)) as u64) << 32 | position as u64)
            .collect();
        // The position is part of the key, so batch order is kept within a shard.
        keyed.sort_unstable();
        Some(Order {
            positions: keyed.into_iter().map(|key| key as u32).collect(),
        })
    }
}

/// The commit order of a scattered batch: one whose consecutive series are often in different shards.
pub(super) struct Order {
    positions: Vec<u32>,
}

impl Order {
    /// Returns the batch position of the `nth` series to commit. Every `PREFETCH_SERIES` series, it also prefetches the
    /// state of the upcoming ones.
    #[inline]
    pub(super) fn position(&self, nth: usize, step: &Step<'_>, walk: &mut ShardWalk<'_>, resolved: &[u32]) -> usize {
        if nth.is_multiple_of(PREFETCH_SERIES) {
            self.prefetch(nth, step, walk, resolved);
        }
        self.positions[nth] as usize
    }

    /// Prefetches the hot states first and then the chunk blocks, whose addresses are stored in the hot states.
    #[inline(never)]
    fn prefetch(&self, nth: usize, step: &Step<'_>, walk: &mut ShardWalk<'_>, resolved: &[u32]) {
        let upcoming = self.positions.iter().skip(nth).take(PREFETCH_SERIES);
        for prefetch in [Shard::prefetch_hot, Shard::prefetch_end] {
            for position in upcoming.clone().map(|position| *position as usize) {
                let slot = step.slot(&step.batch.series[position], position, resolved);
                if let Some(shard) = walk.shard(slot) {
                    prefetch(shard, row_of(slot));
                }
            }
        }
    }
}
