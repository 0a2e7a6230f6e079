//! Series whose samples are chosen per evaluation window.
//!
//! The samples that stand for downsampled windows are estimated from where a PromQL window falls in them, so the engine
//! reads such a series one window at a time.

use super::SelectError;
use crate::{
    sample::SampleBuffer,
    time::{TimeRange, Timestamp},
};

/// How a selector or function uses the samples of a PromQL evaluation window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WindowUse {
    /// The selector uses only the newest sample, or none if that is a stale marker. This is the case for instant
    /// selectors.
    Newest,
    /// The function uses the two newest values, like `irate`.
    NewestTwo,
    /// The function uses all values and treats a decrease as a counter reset, like `rate`.
    Counter,
    /// The function uses all values and needs at least two, like `deriv`.
    Trend,
    /// All values.
    All,
}

/// The samples of a series whose values depend on the PromQL window in which they are evaluated, such as a downsampled
/// series.
pub trait WindowedSamples {
    /// Decodes `range`, which covers every window that will be read.
    fn open(&self, range: TimeRange) -> Result<Box<dyn WindowReader>, SelectError>;
}

/// Reads the samples of one series, one PromQL evaluation window at a time.
pub trait WindowReader {
    /// Appends the samples for `window` to `buffer`, without stale markers. Returns a time, at or after the window's
    /// end, up to which the result stays valid: the same samples serve every later window of equal width that ends by
    /// then.
    fn read(&self, window: TimeRange, usage: WindowUse, buffer: &mut SampleBuffer) -> Timestamp;
}
