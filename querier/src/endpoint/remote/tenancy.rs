//! Reads an endpoint that keeps tenants apart in another way than the read does.

use super::Endpoint;
use crate::narrowed::{ByBlockLabel, Narrowed};
use model::{
    external::{COPY_LABELS, TENANT_LABEL},
    label::Labels,
    select::{Resolution, Select, SelectTenants},
    tenant::Tenant,
};
use proto::thanos::EndpointInfo;
use std::sync::Arc;

impl Endpoint {
    /// The endpoint as a source of a fan-out that also reads the others of `all`.
    pub(crate) fn source(&self, all: &Arc<[Endpoint]>) -> Arc<dyn SelectTenants> {
        Arc::new(Adapted(self.clone(), all.clone()))
    }

    /// The tenant that gets what has no tenant label, such as rules and metadata, in a read of `tenant`.
    pub(crate) fn unlabelled_for<'a>(&'a self, tenant: &'a Tenant) -> &'a Tenant {
        match tenant.is_all() && self.is_thanos() {
            true => &self.shared.settings.default_tenant,
            false => tenant,
        }
    }

    /// Whether it is a store gateway with blocks that have the tenant label, and others that do not.
    fn has_both_kinds_of_blocks(&self) -> bool {
        let has_both = |info: &Arc<EndpointInfo>| {
            let labelled = info.label_sets.iter().filter(|set| set.get(TENANT_LABEL).is_some());
            info.component == "store" && (1..info.label_sets.len()).contains(&labelled.count())
        };
        self.shared.health.read().info.as_ref().is_some_and(has_both)
    }

    /// Whether it is no ring member and announces receivers' streams with their copy labels, as Thanos does.
    fn announces_copies(&self) -> bool {
        let is_copy =
            |set: &Labels| set.get(TENANT_LABEL).is_some() && COPY_LABELS.iter().any(|name| set.get(name).is_some());
        let has_copies = |info: &Arc<EndpointInfo>| info.label_sets.iter().any(is_copy);
        self.shared.settings.between_nodes.is_none() && self.shared.health.read().info.as_ref().is_some_and(has_copies)
    }
}

/// An endpoint, and all of its fan-out.
struct Adapted(Endpoint, Arc<[Endpoint]>);

impl Adapted {
    /// Whether it has a Thanos command line, and another endpoint is Thanos. That one cannot hide copy labels, so the
    /// same series would otherwise come with and without them.
    fn must_show_copies(&self) -> bool {
        let is_thanos_with_copies = |other: &Endpoint| other.is_thanos() && other.announces_copies();
        !self.0.is_thanos() && self.0.announces_copies() && self.1.iter().any(is_thanos_with_copies)
    }
}

impl SelectTenants for Adapted {
    fn tenant(&self, tenant: &Tenant) -> Arc<dyn Select> {
        self.tenant_at(tenant, Resolution::RAW)
    }

    fn tenant_at(&self, tenant: &Tenant, resolution: Resolution) -> Arc<dyn Select> {
        let (endpoint, default) = (&self.0, &self.0.shared.settings.default_tenant);
        let all = || endpoint.tenant_at(&Tenant::all(), resolution);
        let labelled: Arc<dyn Select> = match (tenant.is_all(), endpoint.is_thanos()) {
            (true, true) => return Arc::new(Narrowed::with_metadata(all(), endpoint.tenant(default))),
            (false, true) => endpoint.tenant_at(tenant, resolution),
            (false, false) if self.must_show_copies() => {
                Arc::new(Narrowed::hiding(endpoint, (tenant, default), resolution))
            }
            (_, false) => return endpoint.tenant_at(tenant, resolution),
        };
        if !endpoint.has_both_kinds_of_blocks() {
            return labelled;
        }
        Arc::new(ByBlockLabel {
            tenant: tenant.clone(),
            labelled,
            unlabelled: (tenant == default).then(all),
        })
    }

    fn tenants(&self) -> Vec<Tenant> {
        Vec::new()
    }
}
