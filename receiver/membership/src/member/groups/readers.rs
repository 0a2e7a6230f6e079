//! What a reader knows of the members' promises about their replica groups.

use crate::member::{
    Membership,
    records::disks::{GroupPromise, Records, promises, promises_digest},
    tenants::shards::has_shards,
};
use cluster::{document::Document, member::MemberId};
use model::tenant::Tenant;
use querier::fanout::Partners;
use receiver::ring::{
    Placement,
    groups::{GroupTable, sharding_of},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tracing_mutex::parkinglot::Mutex;

/// The most tenants whose partners are cached. Requests can name any number of tenants.
const TENANTS_MAX: usize = 64;

pub(crate) struct Promises {
    document: Arc<Document>,
    /// The digest that a member reports if it knows the same promises.
    pub(crate) digest: u64,
    by_member: BTreeMap<MemberId, GroupPromise>,
    /// The cached partners by tenant. The key `None` stands for all tenants without a shard.
    by_tenant: Mutex<BTreeMap<Option<Tenant>, Option<ByAddress>>>,
}

type ByAddress = Arc<BTreeMap<String, Partners>>;

impl Promises {
    /// Returns `None` if no member has made a promise that applies under `document`.
    pub(crate) fn new(document: Arc<Document>, records: &Records) -> Option<Self> {
        let sharding = sharding_of(&document);
        let applying = promises(records).filter(|(_, promise)| promise.partners.sharding == sharding);
        let by_member = applying.filter_map(|(member, promise)| Some((member.parse().ok()?, promise.clone())));
        let by_member = BTreeMap::from_iter(by_member);
        (!by_member.is_empty()).then(|| Self {
            document,
            digest: promises_digest(records),
            by_member,
            by_tenant: Mutex::default(),
        })
    }

    /// Returns each member's partners for a tenant, by address, or `None` if the ring's epoch is not `epoch`. `shards`
    /// is the ring's placement, if the ring has shards.
    pub(crate) fn partners(&self, tenant: &Tenant, epoch: u64, shards: Option<&Placement>) -> Option<ByAddress> {
        if epoch != self.document.epoch || (tenant.is_all() && has_shards(&self.document)) {
            return None;
        }
        let (key, shards) = match self.document.limits_of(tenant).shard_size {
            Some(1..) => (Some(tenant.clone()), Some(shards.filter(|of| of.epoch() == epoch)?)),
            _ => (None, None),
        };
        let derive = || self.by_address(shards.and_then(|of| of.shard_groups(tenant)));
        let mut known = self.by_tenant.lock();
        if known.len() >= TENANTS_MAX && !known.contains_key(&key) {
            known.clear();
        }
        known.entry(key).or_insert_with(derive).clone()
    }

    /// Returns each member's partners according to the group table of `shard`, or without a shard according to the
    /// member's promise.
    fn by_address(&self, shard: Option<GroupTable>) -> Option<ByAddress> {
        // Promises do not apply to a shard that is a single group: they can outlast a change of its members, because
        // the token covers the members only if a shard has several groups.
        if shard.as_ref().is_some_and(|table| table.groups().count() == 1) {
            return None;
        }
        let addresses = BTreeMap::from_iter(self.document.present().map(|member| (member.id, &member.address)));
        let by_address = self.by_member.iter().filter_map(|(id, promise)| {
            let members = match &shard {
                Some(table) => {
                    let own = table.groups().map(|(group, _)| group).filter(|of| of.contains(id));
                    BTreeSet::from_iter(own.flatten().chain([id]))
                }
                None => BTreeSet::from_iter(&promise.partners.members),
            };
            let names = members.into_iter().filter_map(|id| addresses.get(id));
            let names = names.map(|address| String::clone(address)).collect();
            let partners = Partners::new(names, promise.since, promise.is_uploaded);
            Some((String::clone(addresses.get(id)?), partners))
        });
        Some(Arc::new(by_address.collect()))
    }
}

impl Membership {
    pub(crate) fn promises(&self) -> Option<Promises> {
        Promises::new(self.document()?, &self.gossip.disks.read().records)
    }

    pub(crate) fn promises_digest(&self) -> u64 {
        self.gossip.disks.read().promises_digest
    }
}
