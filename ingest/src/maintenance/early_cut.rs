//! Decides whether the head must be cut before its two-hour window ends.
//!
//! The memory budget charges each series for chunks of typical size. Values that do not compress take several times as
//! much, and only a cut frees that memory while writes continue.

use crate::{series_admission::CHUNK_BYTES, state::Core};
use model::memory::{Consumer, Demand};

/// Returns whether memory is short even after subtracting what reads, writes and caches use, and a cut would free a
/// large amount.
pub(super) fn is_due(core: &Core) -> bool {
    let budget = core.env.memory();
    let passing = [Consumer::Reads, Consumer::Writes, Consumer::Caches].map(|consumer| budget.charged(consumer));
    if budget.used().saturating_sub(passing.iter().sum()) <= budget.threshold(Demand::LargeRead) {
        return false;
    }
    let uncut: usize = core.head.shards().iter().map(|shard| shard.lock().uncut_bytes()).sum();
    uncut > (core.head.index.read().len() * CHUNK_BYTES).max(budget.limit() / 10)
}
