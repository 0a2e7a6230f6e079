//! The methods of earlier releases that have been replaced. Re-exports stay in the modules whose paths they keep.

use crate::{
    cluster::Cluster,
    fanout::{FailureTolerance, Fanout},
    frontend::Frontend,
    limits::ReadLimits,
    service::Querier,
    usage::Tracker,
};
use model::env::Clock;
use std::sync::{Arc, atomic::Ordering};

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

impl Querier {
    #[doc(hidden)]
    pub fn detect_thanos_by(&self, has_thanos: impl Fn() -> bool + Send + Sync + 'static) {
        self.has_thanos_source.get_or_init(|| Box::new(has_thanos));
    }

    #[doc(hidden)]
    pub fn set_auto_downsampling(&self, enabled: bool) {
        self.auto_downsampling.store(enabled, Ordering::Relaxed);
    }

    #[doc(hidden)]
    pub fn set_frontend(&self, frontend: Frontend) {
        self.frontend.get_or_init(|| frontend);
    }

    #[doc(hidden)]
    pub fn set_cluster(&self, cluster: Arc<Cluster>) {
        self.activity.serve(self.cluster.get_or_init(|| cluster));
    }

    #[doc(hidden)]
    pub fn set_limits(&self, limits: ReadLimits) {
        self.limits.get_or_init(|| limits);
    }

    #[doc(hidden)]
    pub fn set_usage(&self, tracker: Arc<Tracker>) {
        self.usage.get_or_init(|| tracker);
    }
}
