//! A token bucket that limits samples per second.
//!
//! An admitted request is never truncated, so the balance can go negative. Later requests wait until it is repaid.

use std::time::Duration;

/// The default burst, in seconds at the full rate. Lets a sender catch up after a brief outage.
pub(crate) const BURST_SECONDS: f64 = 10.0;

/// Maximum retry delay returned to a sender.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Time constant of the exported rate's moving average, in seconds.
const AVERAGE_SECONDS: f64 = 10.0;

/// A bucket's refill rate and capacity, in samples.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Rate {
    pub(crate) per_second: f64,
    pub(crate) burst: f64,
    /// The part of `burst` that the request must leave to others.
    pub(crate) reserved: f64,
}

impl Rate {
    /// Creates a rate. `burst` is raised to one second's worth, since less would reject senders that stay within the
    /// rate.
    pub(crate) fn new(per_second: f64, burst: Option<f64>) -> Self {
        let burst = burst.map_or(per_second * BURST_SECONDS, |burst| burst.max(per_second));
        Self {
            per_second,
            burst,
            reserved: 0.0,
        }
    }
}

/// The state of a token bucket.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bucket {
    /// Samples that may be sent now. Negative after a request larger than the balance.
    tokens: f64,
    filled: Duration,
    /// Moving average of samples per second, as of the last refill.
    sent_per_second: f64,
    /// The rate used for the last refill.
    pub(crate) rate: Rate,
    /// Number of rejected requests.
    pub(crate) refused: u64,
}

impl Bucket {
    pub(crate) fn full(rate: Rate, now: Duration) -> Self {
        Self {
            tokens: rate.burst,
            filled: now,
            sent_per_second: 0.0,
            rate,
            refused: 0,
        }
    }

    /// Returns the monotonic time of the last refill.
    pub(crate) fn filled(&self) -> Duration {
        self.filled
    }

    /// Refills the bucket and admits a request if any tokens remain that are not reserved. Otherwise returns how long
    /// to wait.
    pub(crate) fn may_send(&mut self, rate: Rate, now: Duration) -> Result<(), Duration> {
        self.fill(rate, now);
        if self.tokens > rate.reserved {
            return Ok(());
        }
        self.refused += 1;
        let wait = (1.0 + rate.reserved - self.tokens) / rate.per_second;
        Err(Duration::try_from_secs_f64(wait).unwrap_or(WAIT_MAX).min(WAIT_MAX))
    }

    pub(crate) fn sent(&mut self, samples: u64) {
        self.tokens -= samples as f64;
        self.sent_per_second += samples as f64 / AVERAGE_SECONDS;
    }

    /// Returns the moving average of samples per second at `now`.
    pub(crate) fn sent_per_second(&self, now: Duration) -> f64 {
        self.sent_per_second * decay(now.saturating_sub(self.filled))
    }

    fn fill(&mut self, rate: Rate, now: Duration) {
        let passed = now.saturating_sub(self.filled);
        self.tokens = (self.tokens + passed.as_secs_f64() * rate.per_second).min(rate.burst);
        self.sent_per_second *= decay(passed);
        self.filled = self.filled.max(now);
        self.rate = rate;
    }
}

/// Returns the factor by which the moving average decays over `passed`.
fn decay(passed: Duration) -> f64 {
    (-passed.as_secs_f64() / AVERAGE_SECONDS).exp()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overdrawn_bucket_rejects_until_refilled() {
        let at = Duration::from_secs;
        let rate = Rate::new(100.0, None);
        let mut bucket = Bucket::full(rate, at(0));
        assert_eq!(bucket.may_send(rate, at(0)), Ok(()));
        bucket.sent(1_500);
        assert_eq!(bucket.may_send(rate, at(1)).unwrap_err().as_secs(), 4);
        assert_eq!(bucket.refused, 1);
        assert_eq!(bucket.may_send(rate, at(6)), Ok(()));
        // A clock that goes backwards and then forwards again does not refill the bucket twice for the same time.
        assert_eq!(bucket.may_send(rate, at(2)), Ok(()));
        bucket.sent(2_000);
        assert!(bucket.may_send(rate, at(7)).is_err());
        // The wait is capped, however far the bucket is overdrawn.
        bucket.sent(u64::MAX);
        assert_eq!(bucket.may_send(rate, at(7)), Err(WAIT_MAX));
    }

    #[test]
    fn burst_is_at_least_one_second_of_the_rate() {
        assert_eq!(Rate::new(100.0, Some(300.0)).burst, 300.0);
        assert_eq!(Rate::new(100.0, Some(1.0)).burst, 100.0);
    }

    #[test]
    fn reported_rate_tracks_recent_traffic_and_decays() {
        let rate = Rate::new(1e9, None);
        let mut bucket = Bucket::full(rate, Duration::ZERO);
        for second in 0..100 {
            bucket.may_send(rate, Duration::from_secs(second)).unwrap();
            bucket.sent(1_000);
        }
        let shown = bucket.sent_per_second(Duration::from_secs(99));
        assert!((900.0..1_100.0).contains(&shown), "{shown}");
        assert!(bucket.sent_per_second(Duration::from_secs(200)) < 1.0);
    }
}
