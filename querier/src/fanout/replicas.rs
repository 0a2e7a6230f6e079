//! Chooses the replicas that the reads of a tenant query, and repeats a read that has missed one.
//!
//! A read skips the replicas that have none of the tenant's data, and cannot query a member that this process has not
//! discovered yet. Only the responses show whether either choice was out of date.

use super::{Fanout, Groups, Source, TenantFanout, observed::Trace, plan::Repeat};
use futures::{FutureExt as _, future::select};
use model::{
    matcher::Matcher,
    metadata::Metadata,
    select::{
        DistributedSource, ExemplarSeries, LabelList, Listed, Pending, PushDown, PushedDown, Select, SelectRequest,
        SelectResult, SeriesSet,
    },
    time::TimeRange,
};
use std::{
    collections::BTreeSet,
    pin::pin,
    sync::{Arc, OnceLock, atomic::Ordering},
};

/// Wraps `all`, which has the current sources of `fanout`, if a read of it can miss a replica.
pub(super) fn checked(fanout: &Fanout, all: TenantFanout) -> Arc<dyn Select> {
    let some = narrowed(&all);
    if some.is_none() && (all.topology.is_local() || all.options.replica_check.read().is_none()) {
        return Arc::new(all);
    }
    Arc::new(Replicas::new(fanout, some, all))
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

/// The sources that a call goes to.
#[derive(Clone, Copy)]
enum Scope {
    /// Those that may have series of the tenant.
    Involved,
    All,
}

struct Replicas {
    fanout: Fanout,
    /// The sources that may have the tenant's data; `None` if all may.
    some: Option<TenantFanout>,
    /// The sources that were known when the query started.
    all: TenantFanout,
    /// What replaces this value once a further member is discovered.
    successor: OnceLock<Box<Self>>,
}

impl Replicas {
    fn new(fanout: &Fanout, some: Option<TenantFanout>, all: TenantFanout) -> Self {
        let (groups, options) = (fanout.groups.clone(), fanout.options.clone());
        Self {
            fanout: Fanout { groups, options },
            some,
            all,
            successor: OnceLock::new(),
        }
    }

    /// Makes `call` to the sources that may have the tenant's data, and repeats it as long as the responses show that
    /// there are others. `request` is the selector that it reads, if any.
    async fn read<'a, T>(
        &'a self,
        mut scope: Scope,
        request: Option<&SelectRequest>,
        call: impl Fn(&'a TenantFanout) -> Pending<'a, T>,
    ) -> SelectResult<T> {
        let mut current = self;
        loop {
            while let Some(successor) = current.successor.get() {
                current = successor;
            }
            let sources = match (scope, &current.some) {
                (Scope::Involved, Some(some)) => some,
                _ => &current.all,
            };
            let response = call(sources).await;
            let is_current = |left_out: &Arc<BTreeSet<String>>| {
                left_out.is_subset(&sources.options.uninvolved(&sources.tenant).unwrap_or_default())
            };
            let reason = if !sources.options.left_out.iter().all(is_current) {
                Repeat::TenantMoved
            } else if current.discover().await {
                Repeat::MemberDiscovered
            } else {
                return response;
            };
            scope = Scope::All;
            if let Some(request) = request {
                Trace::latest(&sources.tenant, request).add_repeat(reason);
            }
        }
    }

    /// If a read needed a member that it did not query, waits for the grace period for the fan-out to gain a replica.
    /// Returns whether it did, and then sets the successor.
    async fn discover(&self) -> bool {
        let Self { fanout, all, .. } = self;
        if !all.options.needs_unqueried.load(Ordering::SeqCst) {
            return false;
        }
        let is_new = |new: &Source| new.replicated && all.sources.iter().all(|known| known.name != new.name);
        let has_new = |groups: &Groups| groups.all.iter().any(is_new);
        if let Some(grace_period) = &all.options.grace_period {
            let mut groups = fanout.groups.subscribe();
            let ended = groups.wait_for(|groups| groups.has_discovery_timed_out || has_new(groups));
            select(pin!(ended.map(drop)), grace_period.full()).await;
        }
        fanout.groups.send_if_modified(|groups| {
            let is_first_timeout = !groups.has_discovery_timed_out && !has_new(groups);
            groups.has_discovery_timed_out |= is_first_timeout;
            is_first_timeout
        });
        let is_found = has_new(&fanout.groups.borrow());
        if is_found {
            let current = || fanout.current(&all.tenant, all.resolution);
            self.successor
                .get_or_init(|| Box::new(Self::new(fanout, None, current())));
        }
        is_found
    }
}

impl Select for Replicas {
    fn select(&self, request: SelectRequest) -> Pending<'_, Box<dyn SeriesSet>> {
        Box::pin(async move {
            self.read(Scope::Involved, Some(&request), |sources| {
                sources.select(request.clone())
            })
            .await
        })
    }

    fn select_distributed<'a>(&'a self, request: &'a SelectRequest, work: &'a PushDown) -> Pending<'a, PushedDown> {
        Box::pin(self.read(Scope::Involved, Some(request), |sources| {
            sources.select_distributed(request, work)
        }))
    }

    fn distributed(&self) -> Option<&dyn DistributedSource> {
        Some(&self.all)
    }

    fn label_names(&self, matchers: Vec<Matcher>, range: TimeRange, limit: usize) -> Pending<'_, LabelList> {
        Box::pin(self.read(Scope::Involved, None, move |sources| {
            sources.label_names(matchers.clone(), range, limit)
        }))
    }

    fn label_values(
        &self,
        name: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> Pending<'_, LabelList> {
        Box::pin(self.read(Scope::Involved, None, move |sources| {
            sources.label_values(name.clone(), matchers.clone(), range, limit)
        }))
    }

    fn exemplars(&self, selectors: Vec<Vec<Matcher>>, range: TimeRange) -> Pending<'_, Listed<ExemplarSeries>> {
        Box::pin(self.read(Scope::Involved, None, move |sources| {
            sources.exemplars(selectors.clone(), range)
        }))
    }

    /// Asks all sources, because metadata stays on whichever member received it.
    fn metadata(&self, family: Option<String>) -> Pending<'_, Listed<Metadata>> {
        Box::pin(self.read(Scope::All, None, move |sources| sources.metadata(family.clone())))
    }
}
