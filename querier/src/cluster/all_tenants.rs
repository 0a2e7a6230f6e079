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

impl Layer for AllTenants {
    const PERMITS_PUSH_DOWN: bool = false;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        let mut tenants = BTreeSet::from_iter(self.source.tenants());
        tenants.insert(self.default_tenant.clone());
        if let Some(cluster) = &self.cluster {
            let mut ids = Vec::from_iter(cluster.view(&Tenants).await.0.into_iter().flat_map(|(_, ids)| ids));
            let announced = cluster.statuses().into_iter().flat_map(|status| status.label_sets);
            ids.extend(announced.filter_map(|set| set.get(TENANT_LABEL).map(str::to_owned)));
            tenants.extend(ids.iter().filter_map(|id| Tenant::new(id).ok()));
        }
        Ok(labelled(
            &*self.source,
            &Vec::from_iter(tenants),
            TENANT_LABEL,
            self.resolution,
        ))
    }
}
