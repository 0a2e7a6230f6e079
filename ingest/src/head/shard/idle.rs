//! Idle series, which hold no samples but still remember their newest one.

use super::Shard;
use crate::head::chunk::{FLAG_FREE, FLAG_HISTOGRAM, FLAG_OPEN_HISTOGRAMS};
use model::time::Timestamp;

/// A series without samples.
pub(crate) struct Idle {
    pub(crate) row: usize,
    pub(crate) tenant: u32,
    /// The timestamp of the newest sample that the series received.
    pub(crate) last_at: Timestamp,
    /// The value bits of the series' newest sample, if it is a float whose value is still known.
    pub(crate) last_bits: Option<u64>,
}

impl Shard {
    /// Returns whether `row` holds a series without samples.
    pub(crate) fn is_idle(&self, row: usize) -> bool {
        let hot = &self.hot[row];
        hot.flags & (FLAG_FREE | FLAG_OPEN_HISTOGRAMS) == 0
            && hot.open_count() == 0
            && self.cold[row].sealed.is_empty()
            && !self.ooo.has_any(row)
    }

    /// Returns the idle series whose rows `is_wanted` accepts.
    pub(crate) fn idle(&self, is_wanted: impl Fn(usize) -> bool) -> Vec<Idle> {
        let series = self.hot.iter().enumerate();
        series
            .filter(|(row, _)| self.is_idle(*row) && is_wanted(*row))
            .map(|(row, hot)| Idle {
                row,
                tenant: hot.tenant,
                last_at: hot.last_at,
                last_bits: (hot.flags & FLAG_HISTOGRAM == 0).then_some(hot.last_bits),
            })
            .collect()
    }

    /// Sets the series' newest timestamp and value to those of a sample stored elsewhere, such as in a block, unless
    /// the series already has one as new. `bits` is `None` if the value is unknown or not a float.
    pub(crate) fn catch_up(&mut self, row: usize, at: Timestamp, bits: Option<u64>) {
        if at <= self.hot[row].last_at {
            return;
        }
        self.seal(row);
        let hot = &mut self.hot[row];
        hot.last_at = at;
        match bits {
            Some(bits) => (hot.last_bits, hot.flags) = (bits, hot.flags & !FLAG_HISTOGRAM),
            None => hot.leave_floats(false),
        }
    }
}
