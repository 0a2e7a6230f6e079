//! Every tenant's series under the label `tenant_id`, as Thanos's components show them.

use super::{Cluster, topics::Tenants};
use crate::{endpoint::EndpointStatus, tenants::labelled};
use futures::future::try_join4;
use model::{
    external::{TENANT_LABEL, is_hidden},
    matcher::Matcher,
    select::{LabelList, Layer, PushDown, PushedDown, Resolution, Select, SelectRequest, SelectResult, SelectTenants},
    tenant::Tenant,
};
use std::{collections::BTreeSet, sync::Arc};

/// A source over all tenants of `source`.
pub struct AllTenants {
    /// The source that holds the tenants' series.
    pub source: Arc<dyn SelectTenants>,
    /// If `source` reads from other processes, the cluster that is asked for their tenants.
    pub cluster: Option<Arc<Cluster>>,
    /// This tenant is always read, so that failing sources are reported even if no tenant is known.
    pub default_tenant: Tenant,
    /// The coarsest data to return.
    pub resolution: Resolution,
}

/// Lists the tenants of `source`, and those of the processes in `cluster` that respond.
pub(crate) async fn tenants_of(source: &dyn SelectTenants, cluster: Option<&Cluster>) -> BTreeSet<Tenant> {
    let mut tenants = BTreeSet::from_iter(source.tenants());
    if let Some(cluster) = cluster {
        let mut ids = Vec::from_iter(cluster.view(&Tenants).await.0.into_iter().flat_map(|(_, ids)| ids));
        let announced = cluster.statuses().into_iter().flat_map(|status| status.label_sets);
        ids.extend(announced.filter_map(|set| set.get(TENANT_LABEL).map(str::to_owned)));
        tenants.extend(ids.iter().filter_map(|id| Tenant::new(id).ok()));
    }
    tenants
}

impl AllTenants {
    /// Whether `stored`, a read of [`Tenant::all`], gives the series of `request` the same labels as this source. It
    /// does not if an endpoint exposes the labels that distinguish receivers, or if data of the default tenant was
    /// stored without the tenant label.
    async fn has_same_labels(&self, stored: &dyn Select, request: &SelectRequest) -> SelectResult<bool> {
        let may_differ = |status: &EndpointStatus| {
            let mut labels = status.label_sets.iter().flat_map(|set| set.iter());
            status.component == "query" || labels.any(|(name, _)| is_hidden(name))
        };
        if (self.cluster.as_ref()).is_none_or(|cluster| cluster.statuses().iter().any(may_differ)) {
            return Ok(false);
        }
        let with = |matcher| {
            let others = request.matchers.iter().filter(|one| *one.name != *TENANT_LABEL);
            Vec::from_iter(others.cloned().chain([matcher]))
        };
        let (default, range) = (
            self.source.tenant_at(&self.default_tenant, self.resolution),
            request.range,
        );
        let (unlabelled, self_labelled, stored_names, names) = try_join4(
            stored.label_names(with(Matcher::equal(TENANT_LABEL, "")), range, 1),
            default.label_names(with(Matcher::not_equal(TENANT_LABEL, "")), range, 1),
            stored.label_names(request.matchers.clone(), range, 0),
            self.label_names(request.matchers.clone(), range, 0),
        )
        .await?;
        let none = LabelList::default();
        Ok(unlabelled == none && self_labelled == none && stored_names == names)
    }
}

impl Layer for AllTenants {
    const PERMITS_PUSH_DOWN: bool = true;

    async fn on_push_down(&self, request: &SelectRequest, work: &PushDown) -> SelectResult<PushedDown> {
        let stored = self.source.tenant_at(&Tenant::all(), self.resolution);
        match self.has_same_labels(&*stored, request).await {
            Ok(true) => stored.select_distributed(request, work).await,
            Ok(false) | Err(_) => Ok(PushedDown::Declined),
        }
    }

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        let mut tenants = tenants_of(&*self.source, self.cluster.as_deref()).await;
        tenants.insert(self.default_tenant.clone());
        Ok(labelled(
            &*self.source,
            &Vec::from_iter(tenants),
            TENANT_LABEL,
            self.resolution,
        ))
    }
}
