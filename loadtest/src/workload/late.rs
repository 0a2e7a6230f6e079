//! Out-of-order samples.

use crate::workload::population::mix;

/// Samples on top of the scrapes, in time between two of them, that are sent when they are old: what agents with bad
/// connections do.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Late {
    /// Share of the series that has such a sample in a scrape, 0 to 1.
    pub share: f64,
    /// The oldest are this many milliseconds old when they are sent, others three, two and one quarter of it.
    pub age_max: i64,
}

impl Late {
    /// How many ages there are.
    pub(crate) const AGES: u64 = 4;

    /// The scrapes by which the late samples of an age lag behind.
    pub(crate) fn lag(self, age: u64, step: i64) -> u64 {
        (self.age_max / step) as u64 * (age + 1) / Self::AGES
    }

    /// The scrape just before which the late sample lies that a series sends together with scrape `scrape`, if any.
    pub fn scrape(self, series: usize, scrape: u64, step: i64) -> Option<u64> {
        let random = mix(series as u64 ^ scrape << 40);
        let is_late = ((random >> 32) as f64) < self.share * f64::from(u32::MAX);
        let age = mix(series as u64) % Self::AGES;
        is_late.then(|| scrape.checked_sub(self.lag(age, step))).flatten()
    }
}
