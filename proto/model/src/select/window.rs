//! Series whose samples are chosen per evaluation window.
//!
//! Deduplication picks among the samples of HA replicas. Picking once for a whole query would make a point depend on
//! the query's range, so the engine reads such a series one window at a time.

use super::SelectError;
use crate::{
    sample::SampleBuffer,
    time::{TimeRange, Timestamp},
};

/// How a selector or function uses the samples of a window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum WindowUse {
    /// The newest sample, unless it is a stale marker: an instant selector.
    Newest,
    /// The two newest values, as `irate` does.
    NewestTwo,
    /// All values, where a decrease is a counter reset, as `rate` does.
    Counter,
    /// All values, of which at least two are needed, as `deriv` does.
    Trend,
    /// All values.
    All,
}

/// Samples that depend on the window in which they are evaluated.
pub trait WindowedSamples {
    /// Decodes `range`, which covers every window that will be read.
    fn open(&self, range: TimeRange) -> Result<Box<dyn WindowReader>, SelectError>;
}

/// Reads the windows of one series.
pub trait WindowReader {
    /// Appends the samples for `window` to `buffer`, without stale markers. Returns a time, at or after the window's
    /// end, up to which the result stays valid: the same samples serve every later window of equal width that ends by
    /// then.
    fn read(&self, window: TimeRange, usage: WindowUse, buffer: &mut SampleBuffer) -> Timestamp;
}
