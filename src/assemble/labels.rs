//! The external labels of this process: which ones queries see, and a check that the ring members agree on them.

use crate::settings::Settings;
use anyhow::Context;
use ingest::{Ingester, Labelled};
use model::{
    env::Env,
    external::{TENANT_LABEL, is_hidden},
    label::Labels,
    select::{Resolution, Select, SelectTenants},
    tenant::Tenant,
};
use querier::{
    EndpointSet,
    cluster::{Cluster, all_tenants::AllTenants},
    endpoint::EndpointStatus,
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use storage::merge::external_labels::WithExternalLabels;
use tokio_util::sync::CancellationToken;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The `--label` values that queries show on every series of the head.
pub(super) fn visible(settings: &Settings) -> anyhow::Result<Labels> {
    if settings.is_thanos_ruler() {
        return Labels::new(settings.labels.iter().cloned()).context("the labels given by --label");
    }
    if settings.labels.iter().any(|(name, _)| name == TENANT_LABEL) {
        tracing::warn!("--label {TENANT_LABEL} has no effect: each block gets its own tenant; see --tenant.default");
    }
    let visible = settings.labels.iter().filter(|(name, _)| !is_hidden(name));
    Labels::new(visible.cloned()).context("the labels given by --label")
}

/// A query source that reads the ingester's head and local blocks.
pub(super) struct Head(pub(super) Arc<Ingester>);

impl SelectTenants for Head {
    fn tenant(&self, tenant: &Tenant) -> Arc<dyn Select> {
        if !tenant.is_all() {
            return Labelled(self.0.clone()).tenant(tenant);
        }
        let labels = |tenant: &Tenant| self.0.labels_among_all(tenant);
        let tenants = self.tenants();
        // Read the default tenant if there are no tenants, so that the read still fails while the head is not ready.
        match &tenants[..] {
            [] | [_] => {
                let only = tenants.first().cloned().unwrap_or_default();
                Arc::new(WithExternalLabels::new(self.0.tenant(&only), labels(&only)))
            }
            _ => querier::tenants::union(&*self.0, &tenants, labels, Resolution::RAW),
        }
    }

    fn tenants(&self) -> Vec<Tenant> {
        self.0.tenants()
    }

    fn evicted_until(&self) -> Option<model::time::Timestamp> {
        self.0.evicted_until()
    }
}

/// Presents series to a Thanos querier, optionally with the tenant label added. Thanos components expose that label,
/// and the querier merges replicas only if their labels are equal.
#[derive(Clone)]
pub(super) struct ThanosView {
    pub(super) inner: Arc<dyn SelectTenants>,
    /// Whether to add the tenant label. With `None`, it is added while one of `members` is a Thanos receiver.
    pub(super) show_tenant: Option<bool>,
    pub(super) members: Arc<EndpointSet>,
    /// Requests made as this tenant read the series of all tenants.
    pub(super) sees_all: Option<Tenant>,
    /// Used to list the tenants if `inner` reads from other processes.
    pub(super) cluster: Option<Arc<Cluster>>,
}

impl SelectTenants for ThanosView {
    fn tenant(&self, tenant: &Tenant) -> Arc<dyn Select> {
        self.tenant_at(tenant, Resolution::RAW)
    }

    fn tenant_at(&self, tenant: &Tenant, resolution: Resolution) -> Arc<dyn Select> {
        if tenant.is_all() {
            return self.inner.tenant_at(tenant, resolution);
        }
        if self.sees_all.as_ref() == Some(tenant) {
            return Arc::new(AllTenants {
                source: self.inner.clone(),
                cluster: self.cluster.clone(),
                default_tenant: tenant.clone(),
                resolution,
            });
        }
        let select = self.inner.tenant_at(tenant, resolution);
        match self.show_tenant.unwrap_or_else(|| self.members.has_thanos()) {
            true => Arc::new(WithExternalLabels::new(
                select,
                Labels::empty().with(TENANT_LABEL, tenant.as_str()),
            )),
            false => select,
        }
    }

    fn tenants(&self) -> Vec<Tenant> {
        self.inner.tenants()
    }
}

/// Warns once for each external label that queries show and whose value differs between this receiver and another ring
/// member, unless it is a replica label.
pub(super) fn watch_members(
    (ingester, own): (Arc<Ingester>, Labels),
    members: Arc<EndpointSet>,
    settings: &Settings,
    env: &Env,
    stop: CancellationToken,
) {
    let mut reported = BTreeSet::from_iter(settings.replica_labels());
    let clock = env.clock.clone();
    let check = async move {
        while stop.run_until_cancelled(clock.sleep(CHECK_INTERVAL)).await.is_some() {
            for EndpointStatus {
                address, label_sets, ..
            } in members.statuses()
            {
                // Compare the member's first label set. For a Narthex member it holds the head's labels; a Thanos
                // member announces one set per tenant, with the hashring's labels.
                let Some(theirs) = label_sets.first() else { continue };
                let tenant = theirs.get(TENANT_LABEL).and_then(|id| Tenant::new(id).ok());
                let ours = tenant.map_or_else(|| own.clone(), |tenant| ingester.visible_labels(&tenant));
                for (name, _) in ours.iter().chain(theirs.iter()) {
                    if !is_hidden(name) && ours.get(name) != theirs.get(name) && reported.insert(name.to_owned()) {
                        let name = name.escape_debug();
                        tracing::warn!(
                            member = address,
                            "ring members differ in external label {name}, so queries count a replicated series once \
                             per value; set --query.replica-label={name} or give all members the same value"
                        );
                    }
                }
            }
        }
    };
    env.spawn.service("member-labels", Box::pin(check));
}
