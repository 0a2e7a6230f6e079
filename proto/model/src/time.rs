//! Timestamps and time ranges in milliseconds since the Unix epoch, as in Prometheus. Timestamps may be negative.

mod calendar;
mod duration;

pub use calendar::{Date, Moment};
pub use duration::{DURATION_UNITS, DurationError, parse_duration, parse_duration_setting};
use std::ops::Range;

/// A point in time in milliseconds since the Unix epoch.
pub type Timestamp = i64;

/// The block range of two hours. No chunk or newly cut block crosses a multiple of it.
pub const BLOCK_RANGE_MS: i64 = 2 * 60 * 60 * 1000;

/// Timestamps that were probably meant as seconds: the years 2001 to 2286 in seconds, but early 1970 in milliseconds.
pub const SECONDS: Range<Timestamp> = 1_000_000_000..10_000_000_000;

/// A time range, inclusive at both ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimeRange {
    /// The first timestamp in the range.
    pub min: Timestamp,
    /// The last timestamp in the range.
    pub max: Timestamp,
}

impl TimeRange {
    /// The range of all timestamps.
    pub const ALL: TimeRange = TimeRange {
        min: i64::MIN,
        max: i64::MAX,
    };

    /// Creates the range from `min` to `max` inclusive, which is empty if `min > max`.
    pub const fn new(min: Timestamp, max: Timestamp) -> Self {
        Self { min, max }
    }

    /// Returns whether the range contains no timestamp.
    pub const fn is_empty(&self) -> bool {
        self.min > self.max
    }

    /// Returns whether the range contains `at`.
    pub const fn contains(&self, at: Timestamp) -> bool {
        self.min <= at && at <= self.max
    }

    /// Returns whether the two ranges overlap.
    pub const fn overlaps(&self, other: TimeRange) -> bool {
        self.min <= other.max && other.min <= self.max
    }

    /// Returns the range with `margin_ms` added at each end.
    #[must_use]
    pub const fn widened(&self, margin_ms: i64) -> TimeRange {
        TimeRange::new(self.min.saturating_sub(margin_ms), self.max.saturating_add(margin_ms))
    }

    /// Returns the intersection, which is empty if the ranges do not overlap.
    pub fn intersect(&self, other: TimeRange) -> TimeRange {
        TimeRange::new(self.min.max(other.min), self.max.min(other.max))
    }
}

/// Returns the start of the aligned two-hour block range that contains `at`.
pub const fn block_start(at: Timestamp) -> Timestamp {
    at - at.rem_euclid(BLOCK_RANGE_MS)
}
