//! Every tenant's series under the label `tenant_id`, as Thanos's components show them.

use super::{Cluster, topics::Tenants};
use crate::tenants::labelled;
use futures::future::BoxFuture;
use model::{
    external::TENANT_LABEL,
    matcher::Matcher,
    metadata::Metadata,
    select::{
        ExemplarSeries, LabelList, Listed, Resolution, Select, SelectError, SelectRequest, SelectTenants, SeriesSet,
    },
    tenant::Tenant,
    time::TimeRange,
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

impl AllTenants {
    async fn open(&self) -> Arc<dyn Select> {
        let mut tenants = BTreeSet::from_iter(self.source.tenants());
        tenants.insert(self.default_tenant.clone());
        if let Some(cluster) = &self.cluster {
            let mut ids = Vec::from_iter(cluster.view(&Tenants).await.0.into_iter().flat_map(|(_, ids)| ids));
            let announced = cluster.statuses().into_iter().flat_map(|status| status.label_sets);
            ids.extend(announced.filter_map(|set| set.get(TENANT_LABEL).map(str::to_owned)));
            tenants.extend(ids.iter().filter_map(|id| Tenant::new(id).ok()));
        }
        labelled(&*self.source, &Vec::from_iter(tenants), TENANT_LABEL, self.resolution)
    }
}

type Pending<'a, T> = BoxFuture<'a, Result<T, SelectError>>;

impl Select for AllTenants {
    fn select(&self, request: SelectRequest) -> Pending<'_, Box<dyn SeriesSet>> {
        Box::pin(async move { self.open().await.select(request).await })
    }

    fn label_names(&self, matchers: Vec<Matcher>, range: TimeRange, limit: usize) -> Pending<'_, LabelList> {
        Box::pin(async move { self.open().await.label_names(matchers, range, limit).await })
    }

    fn label_values(
        &self,
        name: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> Pending<'_, LabelList> {
        Box::pin(async move { self.open().await.label_values(name, matchers, range, limit).await })
    }

    fn exemplars(&self, selectors: Vec<Vec<Matcher>>, range: TimeRange) -> Pending<'_, Listed<ExemplarSeries>> {
        Box::pin(async move { self.open().await.exemplars(selectors, range).await })
    }

    fn metadata(&self, family: Option<String>) -> Pending<'_, Listed<Metadata>> {
        Box::pin(async move { self.open().await.metadata(family).await })
    }
}
