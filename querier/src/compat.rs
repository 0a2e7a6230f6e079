//! The methods of earlier releases that have new names. Re-exports stay in the modules whose paths they keep.

use crate::fanout::{FailureTolerance, Fanout};
use model::env::Clock;
use std::sync::Arc;

impl Fanout {
    #[doc(hidden)]
    pub fn with_patience(self, clock: Arc<dyn Clock>) -> Self {
        self.with_grace_period(clock)
    }

    #[doc(hidden)]
    pub fn set_lack(&self, reason: Option<&'static str>) {
        self.set_incomplete_reason(reason);
    }

    #[doc(hidden)]
    pub fn set_replicas_spare(&self, spare: FailureTolerance) {
        self.set_failure_tolerance(spare);
    }
}
