//! Time, randomness and tasks for the tests of this crate.

use model::env::Rng;
pub(crate) use model::env::testing::{TestClock, TestSpawn};
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Instant,
};

/// A deterministic random number generator (SplitMix64).
pub(crate) struct TestRng(AtomicU64);

impl TestRng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(AtomicU64::new(seed))
    }
}

impl Rng for TestRng {
    fn next_u64(&self) -> u64 {
        let mut bits = self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    }
}

/// Returns the real time, for test deadlines.
#[expect(clippy::disallowed_methods, reason = "the tests' own deadlines")]
pub(crate) fn now() -> Instant {
    Instant::now()
}
