//! Exponential backoff between retries.

use std::time::Duration;

/// Delays that double from a first one up to a maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    max: Duration,
}

impl Backoff {
    /// Creates a backoff that starts at `first` and never exceeds `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max }
    }

    /// Returns the delay before retry number `retry`, counted from zero.
    pub fn delay(self, retry: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(retry)).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_maximum_without_overflow() {
        let backoff = Backoff::new(Duration::from_millis(250), Duration::from_millis(1500));
        let delays = [0, 1, 2, 3, 31, 32, u32::MAX].map(|retry| backoff.delay(retry).as_millis());
        assert_eq!(delays, [250, 500, 1000, 1500, 1500, 1500, 1500]);
        assert_eq!(Backoff::new(Duration::MAX, Duration::MAX).delay(9), Duration::MAX);
    }
}
