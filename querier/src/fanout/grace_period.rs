//! How long to wait for a redundant source once the others have responded.
//!
//! A hung process or vanished host takes many seconds to break its connection. The first query waits one second for it,
//! and later ones only briefly, until it responds in time again.

use futures::future::BoxFuture;
use model::env::Clock;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// How long a source may go on being silent.
const PATIENCE: Duration = Duration::from_secs(1);

/// The same for one that was given up lately: enough for an answer that needs no thought.
const PATIENCE_AGAIN: Duration = Duration::from_millis(50);

/// For so long it counts as given up lately.
const MEMORY: Duration = Duration::from_secs(10);

/// Knows who was silent lately.
pub(super) struct GracePeriod {
    clock: Arc<dyn Clock>,
    /// Sources that were given up, and until when that is remembered.
    given_up: Mutex<BTreeMap<Arc<str>, Duration>>,
}

impl GracePeriod {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            given_up: Mutex::default(),
        }
    }

    /// Ends when the sources with these names were silent for long enough.
    pub(super) fn enough<'a>(&self, mut silent: impl Iterator<Item = &'a Arc<str>>) -> BoxFuture<'static, ()> {
        let (now, given_up) = (self.clock.monotonic(), self.given_up.lock());
        let is_known = |name| given_up.get(name).is_some_and(|until| now < *until);
        self.clock.sleep(match silent.all(is_known) {
            true => PATIENCE_AGAIN,
            false => PATIENCE,
        })
    }

    /// It was silent for long enough.
    pub(super) fn given_up(&self, name: &Arc<str>) {
        let (now, mut given_up) = (self.clock.monotonic(), self.given_up.lock());
        given_up.retain(|_, until| now < *until);
        // Not prolonged by the next questions, so that one that is only slow gets its second again.
        given_up.entry(name.clone()).or_insert(now.saturating_add(MEMORY));
    }

    /// It answered.
    pub(super) fn answered(&self, name: &Arc<str>) {
        self.given_up.lock().remove(name);
    }
}
