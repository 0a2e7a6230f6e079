//! Names that earlier releases published. An alias inside a module has to stay there, as a hidden re-export.

pub use crate::{
    api::{http, thanos},
    replicate::transport as reach,
    series::{relabel, rewrite as shape},
    write::response::WriteResponse as WriteAnswer,
};

use crate::{limits::LimitSource, replicate::Replicator, series::rewrite::RewriteRules, write::Receiver};
use formats::{otlp::Options, text::prometheus::Created};
use model::{label::Labels, push::Push, tenant::Tenant};
use std::{collections::BTreeMap, sync::Arc};

impl Receiver {
    #[doc(hidden)]
    pub fn set_limit_source(&self, source: Arc<dyn LimitSource>) {
        self.limits.follow(source);
    }

    #[doc(hidden)]
    pub fn set_visible_labels(&self, of: impl Fn(&Tenant) -> Labels + Send + Sync + 'static) {
        self.filters.visible.get_or_init(|| Box::new(of));
    }

    #[doc(hidden)]
    pub fn translate_otlp_by(&self, options: Options) {
        *self.otlp.write() = Arc::new(options);
        self.series_cache.forget();
    }

    #[doc(hidden)]
    pub fn read_created_as_starts(&self, keeps_series: bool) {
        *self.created.write() = if keeps_series {
            Created::SampleAndStart
        } else {
            Created::Start
        };
    }

    #[doc(hidden)]
    pub fn beside(&self, push: Arc<dyn Push>) -> Arc<Self> {
        self.for_replicas(push)
    }

    #[doc(hidden)]
    pub fn limit_by(&self, source: Arc<dyn LimitSource>) {
        self.set_limit_source(source)
    }

    #[doc(hidden)]
    pub fn shape_by(&self, rules: RewriteRules) {
        self.set_rewrite_rules(rules)
    }
}

impl Replicator {
    /// Returns an empty map, because undelivered stale markers are not counted. [`Self::take_missed_writes`] names the
    /// owners that may lack some.
    #[doc(hidden)]
    pub fn take_undelivered(&self) -> BTreeMap<(Tenant, String), u64> {
        BTreeMap::new()
    }

    #[doc(hidden)]
    pub fn away(&self) -> usize {
        self.unreachable_count()
    }
}
