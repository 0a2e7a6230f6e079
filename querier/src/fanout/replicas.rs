//! Chooses the replicas that the reads of a tenant query.
//!
//! A read skips the replicas that have none of the tenant's data, and cannot query a member that this process has not
//! discovered yet. Only the responses show whether either choice was out of date.

use super::{Groups, Source, TenantFanout, plan::Repeat};
use futures::{FutureExt as _, future::select};
use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
};

impl TenantFanout {
    /// Leaves out the replicas that have no data of the tenant.
    pub(super) fn narrowed(mut self) -> Self {
        let Some(left_out) = self.options.uninvolved(&self.tenant) else {
            return self;
        };
        let is_kept = |index: &usize| {
            let source = &self.sources[*index];
            *index < self.topology.local_count || !source.replicated || !left_out.contains(&*source.name)
        };
        let kept = Vec::from_iter((0..self.sources.len()).filter(is_kept));
        self.sources = kept.iter().map(|index| self.sources[*index].clone()).collect();
        self.selects = kept.iter().map(|index| self.selects[*index].clone()).collect();
        self.topology.peers = kept.iter().map(|index| self.topology.peers[*index].clone()).collect();
        self.options.left_out = Some(Arc::new(left_out));
        self
    }

    /// Returns the view over all sources that are known by now.
    pub(super) fn widened(&self) -> Self {
        self.fanout.current(&self.tenant, self.resolution)
    }

    /// After the sources have responded, returns why the read must be repeated with [`Self::widened`], if it must.
    pub(super) async fn missed_replica(&self) -> Option<Repeat> {
        if let Some(left_out) = &self.options.left_out
            && !left_out.is_subset(&self.options.uninvolved(&self.tenant).unwrap_or_default())
        {
            return Some(Repeat::TenantMoved);
        }
        let is_found = self.options.needs_unqueried.load(Ordering::SeqCst) && self.discover().await;
        is_found.then_some(Repeat::MemberDiscovered)
    }

    /// Waits for the grace period for the fan-out to gain a replica. Returns whether it did.
    async fn discover(&self) -> bool {
        let is_new = |new: &Source| {
            let is_left_out = self.options.left_out.iter().any(|names| names.contains(&*new.name));
            new.replicated && !is_left_out && self.sources.iter().all(|known| known.name != new.name)
        };
        let has_new = |groups: &Groups| groups.all.iter().any(is_new);
        if let Some(grace_period) = &self.options.grace_period {
            let mut groups = self.fanout.groups.subscribe();
            let ended = groups.wait_for(|groups| groups.has_discovery_timed_out || has_new(groups));
            select(pin!(ended.map(drop)), grace_period.full()).await;
        }
        self.fanout.groups.send_if_modified(|groups| {
            let is_first_timeout = !groups.has_discovery_timed_out && !has_new(groups);
            groups.has_discovery_timed_out |= is_first_timeout;
            is_first_timeout
        });
        has_new(&self.fanout.groups.borrow())
    }
}
