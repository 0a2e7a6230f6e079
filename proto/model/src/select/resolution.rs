//! Which levels of downsampled data a read may use.

use super::Hints;

/// Range functions that need two samples in their window.
const TWO_SAMPLE_FUNCTIONS: [&str; 8] = [
    "rate",
    "irate",
    "increase",
    "delta",
    "idelta",
    "deriv",
    "predict_linear",
    "double_exponential_smoothing",
];

/// The resolutions that a read accepts, as window widths in milliseconds; raw data has width 0.
///
/// A read uses the coarsest level up to the preferred one, and finer levels where that is missing. Only where all of
/// those are missing does it fall back to a coarser level, up to the maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resolution {
    preferred_ms: i64,
    max_ms: i64,
}

impl Resolution {
    /// Raw data only.
    pub const RAW: Self = Self::at_most(0);

    /// Prefers `width_ms` and accepts nothing coarser.
    pub const fn at_most(width_ms: i64) -> Self {
        Self {
            preferred_ms: width_ms,
            max_ms: width_ms,
        }
    }

    /// Also accepts levels up to `max_ms` where nothing finer exists.
    pub fn with_fallback(self, max_ms: i64) -> Self {
        Self {
            max_ms: self.max_ms.max(max_ms),
            ..self
        }
    }

    /// Lowers the preferred level until the range selector described by `hints` holds enough samples.
    pub fn for_selector(self, hints: &Hints) -> Self {
        Self {
            preferred_ms: self.preferred_ms.min(Self::coarsest_for(hints).unwrap_or(i64::MAX)),
            ..self
        }
    }

    /// The coarsest level at which a range selector holds enough samples; `None` for an instant selector.
    pub fn coarsest_for(hints: &Hints) -> Option<i64> {
        let samples = 1 + i64::from(TWO_SAMPLE_FUNCTIONS.contains(&hints.function.as_str()));
        (hints.range_ms > 0).then_some(hints.range_ms / samples)
    }

    /// Returns the preferred window width: the coarsest level that is used even where finer data exists.
    pub fn preferred_ms(self) -> i64 {
        self.preferred_ms
    }

    /// Returns the maximum window width: the coarsest level accepted as a fallback.
    pub fn max_ms(self) -> i64 {
        self.max_ms
    }
}
