//! One tenant's series on a store gateway that shows all tenants.
//!
//! The tenant label of a block names its tenant. In a block without one it is a series label, as in the output of
//! `sum by (tenant_id)`, and the gateway's response does not tell the two apart. So each kind of block is read by itself.

use super::lookup::Lookup;
use crate::merge::{FailAlways, MergedSet};
use futures::future::{try_join, try_join_all};
use model::{
    external::TENANT_LABEL,
    matcher::Matcher,
    select::{LabelList, LabelQuery, Layer, Select, SelectRequest, SelectResult, SeriesSet},
    tenant::Tenant,
};
use std::sync::Arc;

pub(super) struct ByBlockLabel {
    pub(super) tenant: Tenant,
    /// Whether the tenant is the default one, which also owns the blocks without the tenant label.
    pub(super) is_default: bool,
    /// A source that selects the tenant's series by a matcher on the tenant label, and removes that label from them.
    pub(super) labelled: Arc<dyn Select>,
    /// A source over all data of the gateway, whatever its tenant.
    pub(super) all: Arc<dyn Select>,
    /// One source for each kind of the tenant's blocks (with or without the tenant label). Set only if the gateway
    /// accepts block matchers in label lookups.
    pub(super) lookups: Option<Vec<Arc<dyn Select>>>,
}

impl Layer for ByBlockLabel {
    const PERMITS_PUSH_DOWN: bool = false;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(self.labelled.clone())
    }

    async fn on_select(&self, request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
        let of_blocks = |tenant: &str| {
            let mut part = request.clone();
            part.blocks.push(Matcher::equal(TENANT_LABEL, tenant));
            part.sorted |= self.is_default;
            part
        };
        let labelled = self.labelled.select(of_blocks(self.tenant.as_str()));
        if !self.is_default {
            return labelled.await;
        }
        let (labelled, unlabelled) = try_join(labelled, self.all.select(of_blocks(""))).await?;
        let sets = vec![Some(labelled), Some(unlabelled)];
        Ok(Box::new(MergedSet::new(sets, request.limit, FailAlways)))
    }

    async fn on_labels(&self, query: LabelQuery) -> SelectResult<LabelList> {
        let mut found = Lookup::new(&query);
        if let Some(kinds) = &self.lookups {
            let lists = try_join_all(kinds.iter().map(|kind| query.clone().run(&**kind))).await?;
            lists.into_iter().for_each(|list| found.add_list(list));
            return Ok(found.finish());
        }
        // First check whether any series has the tenant label as an ordinary series label. Only then must the result be
        // built by listing series, which is slow.
        let label = match self.is_default {
            true => Matcher::not_equal(TENANT_LABEL, ""),
            false => Matcher::equal(TENANT_LABEL, self.tenant.as_str()),
        };
        let others = query.matchers.iter().filter(|matcher| *matcher.name != *TENANT_LABEL);
        let mut probe = found.listing(others.cloned().chain([label]));
        (probe.blocks, probe.limit) = (vec![Matcher::equal(TENANT_LABEL, "")], 1);
        let mut set = self.all.select(probe).await?;
        if set.next().await.transpose()?.is_none() {
            found.add_list(query.clone().run(&*self.labelled).await?);
        } else {
            set = self.select(found.listing(query.matchers.clone())).await?;
            while let Some(batch) = set.next().await {
                batch?.iter().try_for_each(|series| found.add_series(&series.labels))?;
            }
        }
        found.warnings.extend(set.warnings());
        Ok(found.finish())
    }
}
