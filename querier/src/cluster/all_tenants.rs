//! Every tenant's series under the label `tenant_id`, as Thanos's components show them.

use super::{Cluster, topics::Tenants};
use crate::tenants::labelled;
use model::{
    external::TENANT_LABEL,
    select::{Layer, Resolution, Select, SelectResult, SelectTenants},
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

impl Layer for AllTenants {
    const PERMITS_PUSH_DOWN: bool = false;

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
