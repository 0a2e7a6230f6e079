//! Chooses the replicas that the reads of a tenant query, and repeats a read that has missed one.
//!
//! A read skips the replicas that have none of the tenant's data, and cannot query a member that this process has not
//! discovered yet. Only the responses show whether either choice was out of date.

use super::{Fanout, Groups, Source, TenantFanout};
use futures::future::{Either, select};
use model::{
    matcher::Matcher,
    metadata::Metadata,
    select::{
        DistributedSource, ExemplarSeries, LabelList, Listed, Pending, PushDown, Select, SelectRequest, SeriesSet,
    },
    time::TimeRange,
};
use std::{
    pin::pin,
    sync::{Arc, OnceLock, atomic::Ordering},
};

/// The name under which the grace period tracks the wait for undiscovered members. It is no valid address.
const UNDISCOVERED: &str = "undiscovered members";

/// Wraps `all`, which has the current sources of `fanout`, if a read of it can miss a replica.
pub(super) fn checked(fanout: &Fanout, all: TenantFanout) -> Arc<dyn Select> {
    let some = narrowed(&all);
    if some.is_none() && (all.topology.is_local() || all.options.replica_check.read().is_none()) {
        return Arc::new(all);
    }
    Arc::new(Replicas {
        fanout: Fanout {
            groups: fanout.groups.clone(),
            options: fanout.options.clone(),
        },
        some,
        all,
        discovered: OnceLock::new(),
    })
}

/// Returns `all` without the replicas that have no data of its tenant, if there are any.
fn narrowed(all: &TenantFanout) -> Option<TenantFanout> {
    let left_out = all.options.uninvolved(&all.tenant)?;
    let is_kept = |index: &usize| {
        let source = &all.sources[*index];
        *index < all.topology.local_count || !source.replicated || !left_out.contains(&*source.name)
    };
    let (kept, mut some) = (Vec::from_iter((0..all.sources.len()).filter(is_kept)), all.clone());
    some.sources = kept.iter().map(|index| all.sources[*index].clone()).collect();
    some.selects = kept.iter().map(|index| all.selects[*index].clone()).collect();
    some.topology.peers = kept.iter().map(|index| all.topology.peers[*index].clone()).collect();
    some.options.left_out = Some(Arc::new(left_out));
    Some(some)
}

struct Replicas {
    fanout: Fanout,
    /// The sources that may have the tenant's data; `None` if all may.
    some: Option<TenantFanout>,
    /// The sources that were known when the query started.
    all: TenantFanout,
    /// The sources after a further member was discovered.
    discovered: OnceLock<TenantFanout>,
}

impl Replicas {
    /// Reads the sources that may have the tenant's data. Repeats the read with all sources if the responses show that
    /// a skipped one may have some by now, or that an undiscovered member is needed.
    fn read<'a, T: Send + 'a>(
        &'a self,
        call: impl Fn(&'a TenantFanout) -> Pending<'a, T> + Send + 'a,
    ) -> Pending<'a, T> {
        if let Some(discovered) = self.discovered.get() {
            return call(discovered);
        }
        Box::pin(async move {
            let response = call(self.some.as_ref().unwrap_or(&self.all)).await;
            let sources = if self.all.options.needs_unqueried.load(Ordering::SeqCst) && self.discover().await {
                (self.discovered).get_or_init(|| self.fanout.current(&self.all.tenant, self.all.resolution))
            } else if self.has_skipped_too_many() {
                &self.all
            } else {
                return response;
            };
            drop(response);
            call(sources).await
        })
    }

    fn has_skipped_too_many(&self) -> bool {
        let left_out = self.some.as_ref().and_then(|some| some.options.left_out.as_ref());
        left_out
            .is_some_and(|names| !names.is_subset(&self.all.options.uninvolved(&self.all.tenant).unwrap_or_default()))
    }

    /// Returns whether the fan-out gains a replica within the grace period.
    async fn discover(&self) -> bool {
        let is_new = |new: &Source| new.replicated && self.all.sources.iter().all(|known| known.name != new.name);
        let has_new = |groups: &Groups| groups.all.iter().any(is_new);
        let Some(grace_period) = &self.all.options.grace_period else {
            return has_new(&self.fanout.groups.borrow());
        };
        let (name, mut groups) = (Arc::from(UNDISCOVERED), self.fanout.groups.subscribe());
        let found = pin!(async { groups.wait_for(has_new).await.is_ok() });
        let Either::Left((true, _)) = select(found, grace_period.enough([&name].into_iter())).await else {
            grace_period.given_up(&name);
            return false;
        };
        grace_period.responded(&name);
        true
    }
}

impl Select for Replicas {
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
