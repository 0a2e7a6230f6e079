//! Adapts a read to an endpoint that separates tenants differently, such as a Thanos component with a tenant label.

#[cfg(test)]
mod tests;

use super::{
    Endpoint, Reach, RemoteSelect,
    by_block::ByBlockLabel,
    by_label_set::{ByLabelSet, LabelSets},
};
use crate::{endpoint::scope::may_have_tenants, narrowed::Narrowed};
use model::{
    external::{COPY_LABELS, TENANT_LABEL},
    label::Labels,
    matcher::Matcher,
    select::{Resolution, Select, SelectError, SelectTenants},
    tenant::Tenant,
};
use proto::thanos::EndpointInfo;
use std::sync::Arc;

impl Endpoint {
    /// Returns this endpoint as a source for a fan-out. `all` lists every endpoint of that fan-out.
    pub(crate) fn source(&self, all: &Arc<[Endpoint]>) -> Arc<dyn SelectTenants> {
        Arc::new(Adapted(self.clone(), all.clone()))
    }

    /// Returns the tenant to use when a read of `tenant` requests data without tenant labels, such as rules and
    /// metadata. On Thanos, a read of all tenants uses the default tenant.
    pub(crate) fn unlabelled_for<'a>(&'a self, tenant: &'a Tenant) -> &'a Tenant {
        match tenant.is_all() && self.is_thanos() {
            true => &self.shared.settings.default_tenant,
            false => tenant,
        }
    }

    /// Returns whether the endpoint is a store gateway that may hold several tenants' data and may have blocks without
    /// the tenant label.
    fn has_unlabelled_blocks(&self) -> bool {
        let has_some = |info: &Arc<EndpointInfo>| {
            let (sets, is_unlabelled) = (&info.label_sets, |set: &Labels| set.get(TENANT_LABEL).is_none());
            info.component == "store"
                && may_have_tenants(sets, TENANT_LABEL)
                && (sets.is_empty() || sets.iter().any(is_unlabelled))
        };
        self.shared.settings.tenant_label == TENANT_LABEL
            && self.shared.health.read().info.as_ref().is_some_and(has_some)
    }

    /// Returns the announced label sets if the endpoint is a Thanos querier that may hold several tenants' data.
    fn querier_label_sets(&self) -> Option<LabelSets> {
        let info = self.shared.health.read().info.clone()?;
        let has_tenants =
            self.shared.settings.tenant_label == TENANT_LABEL && may_have_tenants(&info.label_sets, TENANT_LABEL);
        (!info.isolates_tenants && info.component == "query" && has_tenants)
            .then(|| LabelSets::new(self.shared.origin.clone(), &info.label_sets))
    }

    fn reaching(&self, tenant: &Tenant, resolution: Resolution, reach: Reach) -> Arc<dyn Select> {
        Arc::new(RemoteSelect {
            endpoint: self.shared.clone(),
            tenant: tenant.clone(),
            resolution,
            reach,
        })
    }

    /// Returns whether the endpoint is not a ring member and announces label sets with both a tenant label and a
    /// receiver replica label (`COPY_LABELS`), as Thanos does.
    fn announces_copies(&self) -> bool {
        let is_copy =
            |set: &Labels| set.get(TENANT_LABEL).is_some() && COPY_LABELS.iter().any(|name| set.get(name).is_some());
        let has_copies = |info: &Arc<EndpointInfo>| info.label_sets.iter().any(is_copy);
        self.shared.settings.between_nodes.is_none() && self.shared.health.read().info.as_ref().is_some_and(has_copies)
    }
}

impl RemoteSelect {
    /// Returns a replacement for this source if the endpoint has turned out to be a Thanos component since the read
    /// began.
    pub(super) async fn revised(&self) -> Result<Option<Arc<dyn Select>>, SelectError> {
        if !matches!(self.reach, Reach::Presumed) || self.endpoint.info().await?.isolates_tenants {
            return Ok(None);
        }
        let shared = self.endpoint.clone();
        let adapted = Adapted(Endpoint { shared }, Arc::default());
        Ok(Some(adapted.tenant_at(&self.tenant, self.resolution)))
    }
}

/// An endpoint, together with all endpoints of the same fan-out.
struct Adapted(Endpoint, Arc<[Endpoint]>);

impl Adapted {
    /// Returns whether this Narthex endpoint must return receiver replica labels because a Thanos endpoint in the
    /// fan-out does. Thanos cannot hide them, so the same series would otherwise arrive with and without them.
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
            (false, true) => match endpoint.querier_label_sets() {
                Some(sets) => {
                    let sources = (
                        endpoint.reaching(tenant, resolution, Reach::Everything),
                        endpoint.tenant(tenant),
                    );
                    return Arc::new(ByLabelSet::new(sources, (tenant, default), sets));
                }
                None => endpoint.tenant_at(tenant, resolution),
            },
            (false, false) if self.must_show_copies() => {
                Arc::new(Narrowed::hiding((all(), endpoint.tenant(tenant)), (tenant, default)))
            }
            (_, false) => return endpoint.reaching(tenant, resolution, Reach::Presumed),
        };
        if !endpoint.has_unlabelled_blocks() {
            return labelled;
        }
        let of_blocks = |reader: &Tenant, label: &str| {
            endpoint.reaching(reader, resolution, Reach::Blocks(Matcher::equal(TENANT_LABEL, label)))
        };
        let lookups = endpoint.is_thanos().then(|| {
            let unlabelled = (tenant == default).then(|| of_blocks(&Tenant::all(), ""));
            unlabelled
                .into_iter()
                .chain([of_blocks(tenant, tenant.as_str())])
                .collect()
        });
        Arc::new(ByBlockLabel {
            tenant: tenant.clone(),
            is_default: tenant == default,
            labelled,
            all: all(),
            lookups,
        })
    }

    fn tenants(&self) -> Vec<Tenant> {
        Vec::new()
    }
}
