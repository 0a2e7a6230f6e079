//! What series limits need to know about a series: when it began, and whether it has ended.

use super::Shard;
use crate::head::chunk::{FLAG_CLOSED, FLAG_HISTOGRAM, MARK_GONE, NEVER};
use model::{sample::is_stale, time::Timestamp};

const MINUTE_MS: i64 = 60_000;

impl Shard {
    /// Returns whether a series has ended: it is closed, or its newest sample is a stale marker, was deleted, or is
    /// older than `active_from`.
    #[inline]
    pub(crate) fn has_ended(&self, row: usize, active_from: Timestamp) -> bool {
        let hot = &self.hot[row];
        let is_gone = match hot.flags & FLAG_HISTOGRAM {
            0 => is_stale(f64::from_bits(hot.last_bits)),
            _ => hot.marks & MARK_GONE != 0,
        };
        is_gone || hot.last_at < active_from || hot.flags & FLAG_CLOSED != 0
    }

    /// Returns the time of the oldest sample that the series has had since it was created or replayed, or
    /// `Timestamp::MAX` if the running commit has just created it.
    pub(crate) fn began(&self, row: usize) -> Timestamp {
        let span = self.extent(row).and_then(|(_, span)| span);
        match (self.cold[row].began_minute, span, self.hot[row].last_at) {
            (0, None, NEVER) => Timestamp::MAX,
            (0, None, first) | (0, Some((first, _)), _) => first,
            (minute, ..) => i64::from(minute) * MINUTE_MS,
        }
    }

    /// Remembers [`Self::began`] before the series' oldest chunks leave the head.
    pub(super) fn keep_beginning(&mut self, row: usize) {
        self.cold[row].began_minute = u32::try_from(self.began(row) / MINUTE_MS).unwrap_or(1).max(1);
    }
}
