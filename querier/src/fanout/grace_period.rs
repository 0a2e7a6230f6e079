//! How long to wait for a redundant source once the others have responded.
//!
//! A hung process or vanished host takes many seconds to break its connection. The first query waits one second for it,
//! and later ones only briefly, until it responds in time again.

use futures::future::BoxFuture;
use model::env::Clock;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tracing_mutex::parkinglot::Mutex;

/// How long to wait for a redundant source.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The grace period for a source that timed out recently. It is long enough only for a trivial response.
const SHORT_GRACE_PERIOD: Duration = Duration::from_millis(50);

/// How long a timeout counts as recent.
const TIMEOUT_EXPIRY: Duration = Duration::from_secs(10);

/// Tracks the sources that timed out recently.
pub(super) struct GracePeriod {
    clock: Arc<dyn Clock>,
    /// The sources that timed out, each with the monotonic time at which its entry expires.
    given_up: Mutex<BTreeMap<Arc<str>, Duration>>,
}

impl GracePeriod {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            given_up: Mutex::default(),
        }
    }

    /// Returns a timer that ends when the `silent` sources, which have not responded yet, should no longer be waited
    /// for. The wait is short if all of them timed out recently.
    pub(super) fn enough<'a>(&self, mut silent: impl Iterator<Item = &'a Arc<str>>) -> BoxFuture<'static, ()> {
        let (now, given_up) = (self.clock.monotonic(), self.given_up.lock());
        let is_known = |name| given_up.get(name).is_some_and(|until| now < *until);
        self.clock.sleep(match silent.all(is_known) {
            true => SHORT_GRACE_PERIOD,
            false => GRACE_PERIOD,
        })
    }

    /// Returns a timer for the whole grace period.
    pub(super) fn full(&self) -> BoxFuture<'static, ()> {
        self.clock.sleep(GRACE_PERIOD)
    }

    /// Records that a source exceeded its grace period.
    pub(super) fn given_up(&self, name: &Arc<str>) {
        let (now, mut given_up) = (self.clock.monotonic(), self.given_up.lock());
        given_up.retain(|_, until| now < *until);
        // Keep an existing expiry time, so that a source that is merely slow eventually gets the full grace period
        // again.
        given_up
            .entry(name.clone())
            .or_insert(now.saturating_add(TIMEOUT_EXPIRY));
    }

    /// Records that a source responded in time.
    pub(super) fn responded(&self, name: &Arc<str>) {
        self.given_up.lock().remove(name);
    }
}
