//! Lets a read leave out the members that are outside its tenant's shard.
//!
//! For each epoch of the ring, a member publishes a [`Promise`]: it neither holds nor accepts a tenant whose shard
//! excludes it, except for the tenants that the promise lists. A promise stays true while its member is down.

use crate::member::{
    Membership,
    records::disks::{Promise, Records},
};
use cluster::{document::Document, member::MemberId};
use model::{
    env::{Clock, within},
    select::SelectTenants as _,
    tenant::Tenant,
};
use receiver::ring::{Node, Placement};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::sync::watch;
use tracing_mutex::parkinglot::Mutex;

/// How often a member checks which tenants it still holds.
const INTERVAL: Duration = Duration::from_secs(10);

/// How often to check whether the others know a new epoch, and whether the writes in progress have ended.
const DRAIN_PAUSE: Duration = Duration::from_millis(50);

/// The time within which a reader that is cut off from most members detects the partition, and resumes querying all
/// members.
const PARTITION_NOTICED: Duration = Duration::from_secs(30);

/// How long a write waits for this member to enter its tenant's shard.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(3);

/// A member with more exceptions than this makes no promise, which keeps the disk records small.
const EXCEPTIONS_MAX: usize = 256;

pub(crate) fn has_shards(document: &Document) -> bool {
    let mut limits = document.tenants.values().chain([&document.limits]);
    limits.any(|limits| limits.shard_size > Some(0))
}

/// Returns whether every complete read of a shard of `before` gets a response that reports `epoch` or a later one.
fn is_superseded_for_readers(before: &Placement, epoch: u64, records: &Records) -> bool {
    let is_behind = |promise: &Promise| promise.known_epoch < epoch;
    let behind = (records.values()).filter(|disk| !disk.drained && disk.promise.as_ref().is_some_and(is_behind));
    let behind = BTreeSet::<MemberId>::from_iter(behind.filter_map(|disk| disk.member.parse().ok()));
    let zones = BTreeSet::from_iter(before.nodes().iter().map(|node| &*node.zone));
    let is_zoned = zones.len() >= before.replication_factor() && !zones.contains("");
    let nodes = before
        .nodes()
        .iter()
        .filter(|node| node.id.is_some_and(|id| behind.contains(&id)));
    let domains = BTreeSet::from_iter(nodes.map(|node| if is_zoned { &node.zone } else { &node.address }));
    domains.len() <= before.replication_factor() / 2
}

/// The tenants that a member accepts. Each write keeps the fence that admitted it until the write ends.
#[derive(Default)]
pub(crate) struct Fence {
    /// The placement and this member's id; `None` if every tenant is accepted.
    ring: Option<(Arc<Placement>, MemberId)>,
    exceptions: BTreeSet<String>,
}

impl Fence {
    fn admits(&self, tenant: &Tenant) -> bool {
        let Some((placement, id)) = &self.ring else { return true };
        self.exceptions.contains(tenant.as_str())
            || placement.outside_shard(tenant).iter().all(|node| node.id != Some(*id))
    }

    fn epoch(&self) -> Option<u64> {
        self.ring.as_ref().map(|(placement, _)| placement.epoch())
    }
}

/// A member's promise, and the fence that enforces it.
pub(crate) struct Confinement {
    fence: watch::Sender<Arc<Fence>>,
    promise: Mutex<Option<Promise>>,
    serves_whole_bucket: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    pub(crate) clock: Arc<dyn Clock>,
}

impl Confinement {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            fence: watch::Sender::default(),
            promise: Mutex::default(),
            serves_whole_bucket: OnceLock::new(),
            clock,
        }
    }

    /// Returns the fence if it admits `tenant`.
    pub(crate) fn admit(&self, tenant: &Tenant) -> Option<Arc<Fence>> {
        Some(self.fence.borrow().clone()).filter(|fence| fence.admits(tenant))
    }

    /// Waits for a fence that admits `tenant`, since the writer may know a newer ring than this member. Returns false
    /// on timeout.
    pub(crate) async fn wait_for_entry(&self, tenant: &Tenant) -> bool {
        let mut fences = self.fence.subscribe();
        let admitted = async { fences.wait_for(|fence| fence.admits(tenant)).await.is_ok() };
        within(&*self.clock, ENTRY_TIMEOUT, admitted).await == Some(true)
    }
}

impl Membership {
    /// Sets the function that checks whether this member can serve every block of its bucket now. A read omits a member
    /// only if that member and all members of the tenant's shard pass the check.
    pub fn set_bucket_check(&self, check: impl Fn() -> bool + Send + Sync + 'static) {
        if let Some(confinement) = &self.gate.confinement {
            confinement.serves_whole_bucket.get_or_init(|| Box::new(check));
        }
    }

    pub(crate) fn promise(&self) -> Option<Promise> {
        let own = self.gate.confinement.as_ref()?;
        let mut promise = own.promise.lock().clone()?;
        promise.known_epoch = self.replicator.placement()?.epoch();
        self.serves_whole_bucket().then_some(promise)
    }

    /// Whether this member can serve every block of the ring's bucket now.
    pub(crate) fn serves_whole_bucket(&self) -> bool {
        let check = self
            .gate
            .confinement
            .as_ref()
            .and_then(|own| own.serves_whole_bucket.get());
        check.is_some_and(|check| check()) && self.shares_bucket()
    }

    /// Keeps the fence and the promise consistent with the ring. Call this only after WAL replay.
    pub(crate) async fn confine_tenants(&self) {
        let Some(own) = &self.gate.confinement else { return };
        let (mut changes, clock) = (self.changes(), &*self.env.clock);
        let held_outside = |fence: &Fence| {
            let outside = self
                .ingester
                .tenants()
                .into_iter()
                .filter(|tenant| !fence.admits(tenant));
            BTreeSet::from_iter(outside.map(|tenant| tenant.to_string()))
        };
        loop {
            changes.mark_unchanged();
            let placement = self.replicator.own_placement().map(|(placement, _)| placement);
            let is_sharded =
                |of: &Arc<Placement>| matches!(&**of, Placement::Document(ring) if has_shards(ring.document()));
            let mut fence = Fence {
                ring: placement.filter(is_sharded).zip(self.id()),
                ..Fence::default()
            };
            let (before, epoch) = (own.fence.borrow().ring.clone(), fence.epoch());
            if let Some((before, _)) = before.filter(|(before, _)| Some(before.epoch()) != epoch) {
                // Readers rely on the last promise until they learn of the new epoch.
                let newest = self.replicator.placement().map_or(0, |placement| placement.epoch());
                let deadline = clock.monotonic() + PARTITION_NOTICED;
                while clock.monotonic() < deadline
                    && !is_superseded_for_readers(&before, newest, &self.gossip.disks.read().records)
                {
                    clock.sleep(DRAIN_PAUSE).await;
                }
            }
            fence.exceptions = held_outside(&fence);
            let fence = Arc::new(fence);
            let previous = own.fence.send_replace(fence.clone());
            while Arc::strong_count(&previous) > 1 {
                clock.sleep(DRAIN_PAUSE).await;
            }
            // The writes that the previous fence admitted may have added tenants.
            let exceptions = &fence.exceptions | &held_outside(&fence);
            let epoch = epoch.filter(|_| exceptions.len() <= EXCEPTIONS_MAX);
            *own.promise.lock() = epoch.map(|epoch| Promise {
                epoch,
                exceptions,
                known_epoch: epoch,
            });
            within(clock, INTERVAL, changes.changed()).await;
        }
    }

    pub(crate) fn shards(&self) -> Option<Shards> {
        Some(Shards::new(
            self.replicator.placement()?,
            &self.gossip.disks.read().records,
        ))
    }
}

/// What a reader knows of the shards and the members' promises.
pub(crate) struct Shards {
    pub(crate) placement: Arc<Placement>,
    /// The epoch since which no shard has changed, as far as this process has seen.
    since: u64,
    promises: BTreeMap<MemberId, Promise>,
}

impl Shards {
    pub(crate) fn new(placement: Arc<Placement>, records: &Records) -> Self {
        let live = records
            .values()
            .filter(|disk| disk.missing_since.is_none() && !disk.drained);
        let promises = live.filter_map(|disk| Some((disk.member.parse().ok()?, disk.promise.clone()?)));
        Self {
            since: placement.epoch(),
            placement,
            promises: promises.collect(),
        }
    }

    /// Keeps earlier promises valid if no shard has changed since `before`, because a member that is down cannot renew
    /// its promise. If this process has missed an epoch, a shard may have changed.
    pub(crate) fn continue_from(&mut self, before: &Self) {
        let layout = |shards: &Self| {
            let Placement::Document(ring) = &*shards.placement else {
                return None;
            };
            let document = ring.document();
            let sizes = document
                .tenants
                .iter()
                .filter_map(|(tenant, limits)| Some((tenant.clone(), limits.shard_size?)));
            Some((
                document.members.clone(),
                document.replication_factor,
                document.limits.shard_size,
                Vec::from_iter(sizes),
            ))
        };
        let steps = self.placement.epoch().checked_sub(before.placement.epoch());
        if steps == Some(0) || (steps == Some(1) && layout(self) == layout(before)) {
            self.since = before.since;
        }
    }

    /// Returns the addresses of the members that have nothing of `tenant` while the ring is at the placement's epoch.
    pub(crate) fn uninvolved(&self, tenant: &Tenant) -> BTreeSet<String> {
        let promise = |node: &Node| self.promises.get(&node.id?);
        let outside = self.placement.outside_shard(tenant);
        // The shard's members must serve the blocks that the omitted members have uploaded. Only a promise shows that a
        // member can.
        let mut silent = self.placement.nodes().iter().filter(|node| promise(node).is_none());
        if tenant.is_all() || silent.any(|node| outside.iter().all(|other| other.id != node.id)) {
            return BTreeSet::new();
        }
        let excludes = |of: &Promise| {
            (self.since..=self.placement.epoch()).contains(&of.epoch) && !of.exceptions.contains(tenant.as_str())
        };
        let uninvolved = outside.into_iter().filter(|node| promise(node).is_some_and(excludes));
        uninvolved.map(|node| node.address.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use receiver::ring::placement::Ring;
    use serde_json::json;

    #[test]
    fn epoch_is_superseded_once_the_members_that_lag_cannot_complete_a_read() {
        for (factor, zones, lagging, expected) in [
            (3, 3, &[1, 4][..], true),
            (3, 3, &[1, 2], false),
            (3, 1, &[1, 4], false),
            (3, 1, &[1], true),
            (1, 1, &[1], false),
            (1, 1, &[], true),
        ] {
            let member = |id: u64| json!({"id": id, "address": format!("n{id}:1"), "state": "ACTIVE", "zone": format!("z{}", id % zones)});
            let document =
                json!({"epoch": 9, "replication_factor": factor, "members": Vec::from_iter((1..=6).map(member))});
            let ring = Placement::Document(Ring::new(Document::from_json(document.to_string().as_bytes()).unwrap()));
            let mut records = Records::new();
            for (id, node) in (1..).zip(ring.nodes()) {
                let disk = records.entry(id).or_default();
                disk.member = node.id.unwrap().to_string();
                disk.promise = Some(Promise {
                    epoch: 9,
                    known_epoch: if lagging.contains(&id) { 9 } else { 10 },
                    exceptions: BTreeSet::new(),
                });
            }
            assert_eq!(
                is_superseded_for_readers(&ring, 10, &records),
                expected,
                "{factor} {zones} {lagging:?}"
            );
        }
    }

    #[test]
    fn member_is_left_out_only_by_a_promise_for_this_epoch_that_does_not_name_the_tenant() {
        let member = |id| json!({"id": id, "address": format!("n{id}:1"), "state": "ACTIVE"});
        let members = Vec::from_iter((1..=7).map(member));
        let document = json!({"epoch": 9, "replication_factor": 3, "members": members, "limits": {"shard_size": 3}});
        let ring = Ring::new(Document::from_json(document.to_string().as_bytes()).unwrap());
        let (placement, tenant) = (Arc::new(Placement::Document(ring)), Tenant::default());
        let outside = placement.outside_shard(&tenant);
        let promise = |epoch, tenant: &str| Promise {
            epoch,
            known_epoch: epoch,
            exceptions: [tenant.to_owned()].into(),
        };
        let promises = placement
            .nodes()
            .iter()
            .map(|node| (node.id.unwrap(), promise(9, "other")));
        let mut shards = Shards {
            placement: placement.clone(),
            since: 9,
            promises: promises.collect(),
        };
        assert_eq!(
            (
                shards.uninvolved(&tenant).len(),
                shards.uninvolved(&Tenant::all()).len()
            ),
            (4, 0)
        );

        shards.promises.insert(outside[0].id.unwrap(), promise(8, "other"));
        shards
            .promises
            .insert(outside[1].id.unwrap(), promise(9, tenant.as_str()));
        shards.promises.remove(&outside[2].id.unwrap());
        assert_eq!(shards.uninvolved(&tenant), [outside[3].address.clone()].into());
        shards.promises.retain(|id, _| Some(*id) == outside[3].id);
        assert!(shards.uninvolved(&tenant).is_empty());

        for (epoch, size, since) in [(10, 3, 9), (10, 4, 10), (11, 3, 11)] {
            let mut next = Document::from_json(document.to_string().as_bytes()).unwrap();
            (next.epoch, next.limits.shard_size) = (epoch, Some(size));
            let mut next = Shards::new(Arc::new(Placement::Document(Ring::new(next))), &Records::new());
            next.continue_from(&shards);
            assert_eq!(next.since, since);
        }

        let mut fence = Fence {
            ring: Some(placement.clone()).zip(outside[0].id),
            ..Fence::default()
        };
        assert!(!fence.admits(&tenant));
        fence.exceptions.insert(tenant.to_string());
        assert!(fence.admits(&tenant));
    }
}
