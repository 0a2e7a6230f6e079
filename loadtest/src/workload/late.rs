//! Out-of-order samples.

use crate::workload::population::mix;

/// Extra samples between scrapes that are sent long after their timestamps, as by agents with poor connections.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Late {
    /// Share of the series that sends such a sample with each scrape, from 0 to 1.
    pub share: f64,
    /// Maximum age when sent, in milliseconds. Each series uses 1/4, 2/4, 3/4 or all of it.
    pub age_max: i64,
}

impl Late {
    /// The number of age classes. Each series belongs to one class, which decides how late its out-of-order samples
    /// are.
    pub(crate) const AGES: u64 = 4;

    /// Returns how many scrapes the samples of an age class lag behind.
    pub(crate) fn lag(self, age: u64, step: i64) -> u64 {
        (self.age_max / step) as u64 * (age + 1) / Self::AGES
    }

    /// If `series` sends an out-of-order sample with `scrape`, returns the earlier scrape that the sample precedes.
    pub fn scrape(self, series: usize, scrape: u64, step: i64) -> Option<u64> {
        let random = mix(series as u64 ^ scrape << 40);
        let is_late = ((random >> 32) as f64) < self.share * f64::from(u32::MAX);
        let age = mix(series as u64) % Self::AGES;
        is_late.then(|| scrape.checked_sub(self.lag(age, step))).flatten()
    }
}
