//! What the downstream server recently told each caller. A caller is a digest of forwarded headers and parameters.

use crate::frontend::{Key, Lru};
use parking_lot::Mutex;
use std::time::Duration;

/// Memory of one [`Recent`]. A caller that is forgotten early only causes another request.
const BYTES_MAX: usize = 1 << 20;

/// A fact about callers that expires. Times are monotonic.
pub(super) struct Recent {
    period: Duration,
    until: Mutex<Lru>,
}

fn encoded(time: Duration) -> [u8; 16] {
    time.as_millis().to_be_bytes()
}

impl Recent {
    pub(super) fn new(period: Duration) -> Self {
        let until = Mutex::new(Lru::new(BYTES_MAX));
        Self { period, until }
    }

    /// Records that it held at `at`.
    pub(super) fn record(&self, caller: Key, at: Duration) {
        self.until
            .lock()
            .insert(caller, encoded(at + self.period).to_vec().into());
    }

    pub(super) fn forget(&self, caller: &Key) {
        self.until.lock().remove(caller);
    }

    pub(super) fn holds(&self, caller: &Key, now: Duration) -> bool {
        self.until
            .lock()
            .get(caller)
            .is_some_and(|until| *until > encoded(now)[..])
    }
}
