//! Estimates a peer's response latency, for adaptive timeouts.

use std::time::Duration;

/// Smoothed latency and its mean deviation in seconds, computed like TCP's round-trip time.
#[derive(Debug, Default)]
pub(super) struct Latency {
    smooth: Option<f64>,
    deviation: f64,
}

impl Latency {
    pub(super) fn observe(&mut self, taken: Duration) {
        let taken = taken.as_secs_f64();
        match &mut self.smooth {
            None => (self.smooth, self.deviation) = (Some(taken), taken / 2.0),
            Some(smooth) => {
                self.deviation += ((taken - *smooth).abs() - self.deviation) / 4.0;
                *smooth += (taken - *smooth) / 8.0;
            }
        }
    }

    /// Returns a high estimate of the peer's latency (the smoothed latency plus four deviations), or `None` before the
    /// first observation.
    pub(super) fn usual_max(&self) -> Option<Duration> {
        let seconds = self.smooth? + 4.0 * self.deviation;
        Duration::try_from_secs_f64(seconds).ok()
    }
}
