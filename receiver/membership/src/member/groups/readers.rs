//! What a reader knows of the members' promises about their replica groups.

use crate::member::{
    Membership,
    records::disks::{Records, promises, promises_digest},
    tenants::shards::has_shards,
};
use cluster::{document::Document, member::MemberId};
use model::tenant::Tenant;
use querier::fanout::Partners;
use receiver::ring::groups::sharding_of;
use std::{collections::BTreeMap, sync::Arc};

pub(crate) struct Promises {
    document: Arc<Document>,
    /// The digest that a member reports if it knows the same promises.
    pub(crate) digest: u64,
    by_address: Arc<BTreeMap<String, Partners>>,
}

impl Promises {
    /// Returns `None` if no member has made a promise that applies under `document`.
    pub(crate) fn new(document: Arc<Document>, records: &Records) -> Option<Self> {
        let sharding = sharding_of(&document);
        let addresses = BTreeMap::from_iter(document.present().map(|member| (member.id, &member.address)));
        let applying = promises(records).filter(|(_, promise)| promise.partners.sharding == sharding);
        let by_address = BTreeMap::from_iter(applying.filter_map(|(member, promise)| {
            let address = *addresses.get(&member.parse::<MemberId>().ok()?)?;
            let names = promise.partners.members.iter().filter_map(|id| addresses.get(id));
            let names = names.map(|address| String::clone(address)).collect();
            Some((
                address.clone(),
                Partners::new(names, promise.since, promise.is_uploaded),
            ))
        }));
        (!by_address.is_empty()).then(|| Self {
            document,
            digest: promises_digest(records),
            by_address: Arc::new(by_address),
        })
    }

    /// Returns the members' partners, unless the ring has left `epoch` or the read includes a tenant with a shard.
    pub(crate) fn partners(&self, tenant: &Tenant, epoch: u64) -> Option<Arc<BTreeMap<String, Partners>>> {
        let has_shard = if tenant.is_all() {
            has_shards(&self.document)
        } else {
            self.document.limits_of(tenant).shard_size > Some(0)
        };
        (!has_shard && epoch == self.document.epoch).then(|| Arc::clone(&self.by_address))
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
