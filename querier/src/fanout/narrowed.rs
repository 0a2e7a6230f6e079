//! Skips, in the reads of a tenant, the replicas that have none of its data.

use super::TenantFanout;
use model::{
    matcher::Matcher,
    metadata::Metadata,
    select::{
        DistributedSource, ExemplarSeries, LabelList, Listed, Pending, PushDown, Select, SelectRequest, SeriesSet,
    },
    time::TimeRange,
};
use std::sync::Arc;

pub(super) fn narrow(all: TenantFanout) -> Arc<dyn Select> {
    let Some(left_out) = all.options.uninvolved(&all.tenant) else {
        return Arc::new(all);
    };
    let is_kept = |index: &usize| {
        let source = &all.sources[*index];
        *index < all.topology.local_count || !source.replicated || !left_out.contains(&*source.name)
    };
    let (kept, mut some) = (Vec::from_iter((0..all.sources.len()).filter(is_kept)), all.clone());
    some.sources = kept.iter().map(|index| all.sources[*index].clone()).collect();
    some.selects = kept.iter().map(|index| all.selects[*index].clone()).collect();
    some.topology.peers = kept.iter().map(|index| all.topology.peers[*index].clone()).collect();
    some.options.left_out = Some(Arc::new(left_out));
    Arc::new(Narrowed { some, all })
}

struct Narrowed {
    some: TenantFanout,
    all: TenantFanout,
}

impl Narrowed {
    /// Reads the sources that may have the tenant's data. Repeats the read with all sources if the responses show that
    /// a skipped one may have some by now.
    fn read<'a, T: Send + 'a>(
        &'a self,
        call: impl Fn(&'a TenantFanout) -> Pending<'a, T> + Send + 'a,
    ) -> Pending<'a, T> {
        Box::pin(async move {
            let response = call(&self.some).await;
            let now = self.all.options.uninvolved(&self.all.tenant).unwrap_or_default();
            if self.some.options.left_out.iter().all(|names| names.is_subset(&now)) {
                return response;
            }
            drop(response);
            call(&self.all).await
        })
    }
}

impl Select for Narrowed {
    fn select(&self, request: SelectRequest) -> Pending<'_, Box<dyn SeriesSet>> {
        self.read(move |sources| sources.select(request.clone()))
    }

    fn select_distributed<'a>(
        &'a self,
        request: &'a SelectRequest,
        work: &'a PushDown,
    ) -> Pending<'a, Option<Box<dyn SeriesSet>>> {
        self.read(|sources| sources.select_distributed(request, work))
    }

    fn distributed(&self) -> Option<&dyn DistributedSource> {
        Some(&self.all)
    }

    fn label_names(&self, matchers: Vec<Matcher>, range: TimeRange, limit: usize) -> Pending<'_, LabelList> {
        self.read(move |sources| sources.label_names(matchers.clone(), range, limit))
    }

    fn label_values(
        &self,
        name: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> Pending<'_, LabelList> {
        self.read(move |sources| sources.label_values(name.clone(), matchers.clone(), range, limit))
    }

    fn exemplars(&self, selectors: Vec<Vec<Matcher>>, range: TimeRange) -> Pending<'_, Listed<ExemplarSeries>> {
        self.read(move |sources| sources.exemplars(selectors.clone(), range))
    }

    /// Asks all sources, because metadata stays on whichever member received it.
    fn metadata(&self, family: Option<String>) -> Pending<'_, Listed<Metadata>> {
        self.all.metadata(family)
    }
}
