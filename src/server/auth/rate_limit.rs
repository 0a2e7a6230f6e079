//! `rate_limit` of the web configuration file: one limit on the requests of all clients.

use anyhow::{anyhow, ensure};
use serde::Deserialize;
use std::time::Duration;
use tracing_mutex::parkinglot::Mutex;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct RateLimitConfig {
    interval: String,
    burst: u32,
}

/// Allows one request per interval, and `burst` at once.
pub(super) struct RateLimit {
    interval: Duration,
    burst: u32,
    /// When the whole burst is available again, on the monotonic clock.
    refilled_at: Mutex<Duration>,
}

impl RateLimit {
    pub(super) fn new(RateLimitConfig { interval, burst }: RateLimitConfig) -> anyhow::Result<Option<Self>> {
        let interval = match &*interval {
            "" | "0" => Duration::ZERO,
            text => text
                .parse::<jiff::SignedDuration>()
                .map_err(|_| anyhow!("interval is not a duration such as 10ms"))?
                .unsigned_abs(),
        };
        if interval.is_zero() {
            if burst > 0 {
                tracing::warn!("rate_limit.burst has no effect without an interval");
            }
            return Ok(None);
        }
        ensure!(burst > 0, "burst must be at least 1, or every request is refused");
        Ok(Some(Self {
            interval,
            burst,
            refilled_at: Mutex::default(),
        }))
    }

    pub(super) fn allows(&self, now: Duration) -> bool {
        let mut refilled_at = self.refilled_at.lock();
        let next = now.max(*refilled_at).saturating_add(self.interval);
        let is_allowed = next - now <= self.interval.saturating_mul(self.burst);
        if is_allowed {
            *refilled_at = next;
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_allows_a_burst_and_then_one_request_per_interval() {
        let limit = RateLimit::new(config::parse("{interval: 1s, burst: 2}").unwrap())
            .unwrap()
            .unwrap();
        let allowed = [0, 0, 0, 1, 1, 9, 9, 9].map(|second| limit.allows(Duration::from_secs(second)));
        assert_eq!(allowed, [true, true, false, true, false, true, true, false]);
    }
}
