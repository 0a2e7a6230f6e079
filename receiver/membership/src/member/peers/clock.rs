//! Estimates how wrong this member's clock is, from the times in the responses to its heartbeats.

use prometheus_client::{metrics::gauge::Gauge, registry::Registry};
use std::{collections::BTreeMap, sync::atomic::AtomicU64, time::Duration};
use tracing_mutex::parkinglot::Mutex;

/// How long a peer's measured clock offset stays in the estimate.
const COUNTS_FOR: Duration = Duration::from_secs(120);

pub(crate) struct ClockOffset {
    /// For each peer's disk: when the clocks were compared, and how many milliseconds this one was ahead.
    peers: Mutex<BTreeMap<u64, (Duration, i64)>>,
    seconds: Gauge<f64, AtomicU64>,
}

impl ClockOffset {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let (peers, seconds) = (Mutex::default(), Gauge::default());
        let help = "How far this member's clock is ahead of the median of its peers' clocks";
        registry.register("narthex_ring_clock_offset_seconds", help, seconds.clone());
        Self { peers, seconds }
    }

    pub(crate) fn compare(&self, disk: u64, ahead_ms: i64, now: Duration) {
        let mut peers = self.peers.lock();
        peers.insert(disk, (now, ahead_ms));
        peers.retain(|_, (at, _)| now < *at + COUNTS_FOR);
        let mut offsets = Vec::from_iter(peers.values().map(|(_, ahead_ms)| *ahead_ms));
        offsets.sort_unstable();
        // Of two middle offsets take the one closer to zero, so that one wrong clock in three does not make the others
        // look wrong.
        let [lower, upper] = [(offsets.len() - 1) / 2, offsets.len() / 2].map(|middle| offsets[middle]);
        let median = std::cmp::min_by_key(lower, upper, |offset| offset.unsigned_abs());
        self.seconds.set(median as f64 / 1000.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_member_that_differs_from_the_majority_has_an_offset() {
        for (offsets, expected) in [
            (&[60_000, 60_000][..], 60.0),
            (&[0, -60_000], 0.0),
            (&[60_000, 0, 0], 0.0),
        ] {
            let clock = ClockOffset::new(&mut Registry::default());
            clock.compare(9, 5_000_000, Duration::ZERO);
            (0..)
                .zip(offsets)
                .for_each(|(disk, ahead)| clock.compare(disk, *ahead, COUNTS_FOR));
            assert_eq!(clock.seconds.get(), expected);
        }
    }
}
