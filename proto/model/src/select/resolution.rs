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

/// The resolutions that a read accepts, as downsampling intervals in milliseconds; raw data has interval 0.
///
/// A read uses the coarsest resolution up to the preferred one, and finer ones where that is missing. Only where all of
/// those are missing does it fall back to a coarser resolution, up to the maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resolution {
    preferred_ms: i64,
    max_ms: i64,
}

impl Resolution {
    /// Raw data only.
    pub const RAW: Self = Self::at_most(0);

    /// Creates a resolution that prefers the downsampling interval `width_ms` and accepts nothing coarser.
    pub const fn at_most(width_ms: i64) -> Self {
        Self {
            preferred_ms: width_ms,
            max_ms: width_ms,
        }
    }

    /// Also accepts downsampling intervals up to `max_ms`, for times at which no finer data exists.
    pub fn with_fallback(self, max_ms: i64) -> Self {
        Self {
            max_ms: self.max_ms.max(max_ms),
            ..self
        }
    }

    /// Lowers the preferred downsampling interval so that the range selector described by `hints` contains as many
    /// samples as its function needs.
    pub fn for_selector(self, hints: &Hints) -> Self {
        Self {
            preferred_ms: self.preferred_ms.min(Self::coarsest_for(hints).unwrap_or(i64::MAX)),
            ..self
        }
    }

    /// Returns the largest downsampling interval at which a range selector contains as many samples as its function
    /// needs, or `None` for an instant selector.
    pub fn coarsest_for(hints: &Hints) -> Option<i64> {
        let samples = 1 + i64::from(TWO_SAMPLE_FUNCTIONS.contains(&hints.function.as_str()));
        (hints.range_ms > 0).then_some(hints.range_ms / samples)
    }

    /// Returns the preferred downsampling interval: the coarsest one that is used even where finer data exists.
    pub fn preferred_ms(self) -> i64 {
        self.preferred_ms
    }

    /// Returns the maximum downsampling interval: the coarsest one that is accepted where no finer data exists.
    pub fn max_ms(self) -> i64 {
        self.max_ms
    }
}
