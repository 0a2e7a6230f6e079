//! Series whose samples are chosen per evaluation window.
//!
//! Deduplication picks among the samples of HA replicas. Picking once for a whole query would make a point depend on
//! the query's range, so the engine reads such a series one window at a time.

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

/// The samples of a series whose values depend on the PromQL window in which they are evaluated, such as a deduplicated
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

    /// Like [`Self::read`], for a caller that goes on to the `later` windows, which ascend and have the same width. The
    /// result is also valid for each later window that ends by the returned time.
    fn read_run(
        &self,
        window: TimeRange,
        _later: &mut dyn Iterator<Item = TimeRange>,
        usage: WindowUse,
        buffer: &mut SampleBuffer,
    ) -> Timestamp {
        self.read(window, usage, buffer)
    }
}
