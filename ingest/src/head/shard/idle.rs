//! Series that hold no samples, and know of their newest one all the same.

use super::Shard;
use crate::head::chunk::{FLAG_FREE, FLAG_HISTOGRAM, FLAG_OPEN_HISTOGRAMS};
use model::time::Timestamp;

/// A series without samples.
pub(crate) struct Idle {
    pub(crate) place: usize,
    pub(crate) tenant: u32,
    /// When its newest sample was.
    pub(crate) last_at: Timestamp,
    /// The bits of it, if it is a float that is known here.
    pub(crate) last_bits: Option<u64>,
}

impl Shard {
    /// Whether a series is at this place that holds no samples.
    pub(crate) fn is_idle(&self, place: usize) -> bool {
        let hot = &self.hot[place];
        hot.flags & (FLAG_FREE | FLAG_OPEN_HISTOGRAMS) == 0
            && hot.open_count() == 0
            && self.cold[place].sealed.is_empty()
            && !self.late.has_any(place)
    }

    /// The series that hold no samples and got none since `before` gives for their tenant.
    pub(crate) fn idle(&self, before: impl Fn(u32) -> Timestamp) -> Vec<Idle> {
        let series = self.hot.iter().enumerate();
        series
            .filter(|(place, hot)| self.is_idle(*place) && hot.last_at < before(hot.tenant))
            .map(|(place, hot)| Idle {
                place,
                tenant: hot.tenant,
                last_at: hot.last_at,
                last_bits: (hot.flags & FLAG_HISTOGRAM == 0).then_some(hot.last_bits),
            })
            .collect()
    }

    /// Lets a series go on behind a sample that a block has, unless it is that far already. Without `bits` only the block tells its value.
    pub(crate) fn catch_up(&mut self, place: usize, at: Timestamp, bits: Option<u64>) {
        if at <= self.hot[place].last_at {
            return;
        }
        self.seal(place);
        let hot = &mut self.hot[place];
        hot.last_at = at;
        match bits {
            Some(bits) => (hot.last_bits, hot.flags) = (bits, hot.flags & !FLAG_HISTOGRAM),
            None => hot.flags |= FLAG_HISTOGRAM,
        }
    }
}
