//! The constructors and setters that earlier releases had in place of [`IngesterParts`].

use crate::{
    ingester::{Ingester, IngesterParts, OpenError},
    settings::{IngestSettings, TenantLabels, ThanosRole},
};
use model::{env::Env, tenant::Tenant};
use prometheus_client::registry::Registry;
use std::{
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use storage::bucket::ObjectStore;

fn parts(tenant_labels: TenantLabels, is_replica: bool, thanos: Option<ThanosRole>) -> IngesterParts {
    IngesterParts {
        tenant_labels,
        is_replica,
        thanos,
        ..IngesterParts::default()
    }
}

impl Ingester {
    #[doc(hidden)]
    pub fn open_with_labels(
        env: Env,
        settings: IngestSettings,
        tenant_labels: TenantLabels,
        bucket: Arc<dyn ObjectStore>,
        registry: &mut Registry,
    ) -> Result<Arc<Self>, OpenError> {
        Self::with_parts(env, settings, parts(tenant_labels, false, None), bucket, registry)
    }

    #[doc(hidden)]
    pub fn open_replica(
        env: Env,
        settings: IngestSettings,
        tenant_labels: TenantLabels,
        bucket: Arc<dyn ObjectStore>,
        registry: &mut Registry,
    ) -> Result<Arc<Self>, OpenError> {
        Self::with_parts(env, settings, parts(tenant_labels, true, None), bucket, registry)
    }

    #[doc(hidden)]
    pub fn open_for_thanos(
        env: Env,
        settings: IngestSettings,
        (tenant_labels, role): (TenantLabels, ThanosRole),
        bucket: Arc<dyn ObjectStore>,
        registry: &mut Registry,
    ) -> Result<Arc<Self>, OpenError> {
        let is_replica = role == ThanosRole::Receiver;
        Self::with_parts(
            env,
            settings,
            parts(tenant_labels, is_replica, Some(role)),
            bucket,
            registry,
        )
    }

    #[doc(hidden)]
    pub fn set_retention(&self, of_tenant: impl Fn(&Tenant) -> Option<Duration> + Send + Sync + 'static) {
        *self.core.retention.lock() = Some(Arc::new(of_tenant));
    }

    #[doc(hidden)]
    pub fn set_exemplar_retention(&self, of_tenant: impl Fn(&Tenant) -> Option<Duration> + Send + Sync + 'static) {
        self.core.exemplar_retention.get_or_init(|| Box::new(of_tenant));
    }

    #[doc(hidden)]
    pub fn store_start_timestamps(&self, prepare: impl Fn() -> io::Result<()> + Send + Sync + 'static) {
        self.core.starts.prepare.get_or_init(|| Box::new(prepare));
    }

    #[doc(hidden)]
    pub fn add_zeros_at_start_timestamps(&self) {
        self.core.starts.adds_zeros.store(true, Ordering::Relaxed);
    }
}
