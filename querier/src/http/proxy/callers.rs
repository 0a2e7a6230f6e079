//! Remembers recent facts about callers, such as that the downstream accepted them. A caller is identified by a digest
//! of its forwarded headers and parameters.

use crate::frontend::{Key, Lru};
use std::time::Duration;
use tracing_mutex::parkinglot::Mutex;

/// Memory limit of one [`Recent`]. Evicting a caller early only costs an extra request to the downstream server.
const BYTES_MAX: usize = 1 << 20;

/// A set of callers whose entries expire after `period`. Times are monotonic.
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

    /// Adds `caller` to the set until `period` after `at`.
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
