//! Notifies owners that writes did not reach them, so that only those owners [fill holes](super::holes) and relax their
//! series limits.
//!
//! Members and routers both send these notices. A notice waits while its owner is unreachable, and is lost if the
//! sender stops meanwhile. That costs only query time, because the repair does not depend on it. A router also passes
//! its reports of missed copies to a member, which publishes them.

use crate::member::{Membership, PEERS_PER_ROUND, records::disks::MissedScope, sample};
use futures::future::join_all;
use model::tenant::Tenant;
use proto::peer::{Error, Method, Topic};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tracing_mutex::parkinglot::Mutex;

const INTERVAL: Duration = Duration::from_millis(500);

#[derive(Serialize, Deserialize)]
struct Notice;

impl Topic for Notice {
    const NAME: &'static str = "missed-writes";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(Duration::from_secs(2)).periodic();
    type Reply = ();
}

/// The ids of the tenants whose writes through a router lack a copy.
#[derive(Serialize, Deserialize)]
struct RouterReport(Vec<String>);

impl Topic for RouterReport {
    const NAME: &'static str = "missed-by-router";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(Duration::from_secs(2)).periodic();
    type Reply = ();
}

#[derive(Default)]
pub(super) struct Notices {
    /// The tenants that this router has not reported yet.
    unreported: Mutex<BTreeSet<Tenant>>,
    /// The addresses of the owners that have not been told yet.
    pending: Mutex<BTreeSet<String>>,
    is_received: AtomicBool,
}

impl Notices {
    pub(super) fn add(&self, owners: impl IntoIterator<Item = String>) {
        self.pending.lock().extend(owners);
    }

    pub(super) fn relay(&self, tenants: BTreeSet<Tenant>) {
        let mut unreported = self.unreported.lock();
        unreported.extend(tenants);
        if unreported.len() > MissedScope::TENANTS_MAX {
            *unreported = [Tenant::all()].into();
        }
    }

    /// Returns whether this node has been told of a missed write since the last call.
    pub(super) fn take_received(&self) -> bool {
        self.is_received.swap(false, Relaxed)
    }
}

impl Membership {
    pub(crate) fn serve_notices(self: &Arc<Self>) {
        self.handlers.serve(self, async |node, Notice| {
            node.receive_notice();
            Ok(())
        });
        self.handlers.serve(self, async |node, RouterReport(ids)| {
            let tenant = |id: &String| Tenant::new(id).unwrap_or_else(|_| Tenant::all());
            node.report_missed(ids.iter().map(tenant).collect(), None);
            Ok(())
        });
    }

    fn receive_notice(&self) {
        self.repair.notices.is_received.store(true, Relaxed);
        // A member without samples counts no series that could have ended.
        if self.ingester.newest().is_some() {
            self.gate.expect_miscount(self.monotonic());
        }
    }

    async fn send_router_report(&self) {
        let tenants = std::mem::take(&mut *self.repair.notices.unreported.lock());
        if tenants.is_empty() {
            return;
        }
        let report = RouterReport(tenants.iter().map(Tenant::to_string).collect());
        let reachable = self.replicator.peers().into_iter().filter(|(_, is_up)| *is_up);
        let member = sample(reachable.collect(), 1, &self.env).pop();
        let sent = async { Some(self.client.call(&member?.0, &report).await) };
        if !matches!(sent.await, Some(Ok(()) | Err(Error::Unsupported))) {
            self.repair.notices.relay(tenants);
        }
    }

    pub(super) async fn send_notices(&self) {
        loop {
            self.env.clock.sleep(INTERVAL).await;
            join_all(self.take_due_notices().into_iter().map(async |owner| {
                if !matches!(
                    self.client.call(&owner, &Notice).await,
                    Ok(()) | Err(Error::Unsupported)
                ) {
                    self.repair.notices.add([owner]);
                }
            }))
            .await;
            self.send_router_report().await;
        }
    }

    /// Takes the addresses of a few reachable owners to tell, and forgets those that have left the ring.
    fn take_due_notices(&self) -> Vec<String> {
        let mut pending = self.repair.notices.pending.lock();
        if pending.is_empty() {
            return Vec::new();
        }
        if let Some((placement, own)) = self.replicator.own_placement()
            && pending.contains(&placement.nodes()[usize::from(own)].address)
        {
            self.receive_notice();
        }
        let is_up = BTreeMap::from_iter(self.replicator.peers());
        pending.retain(|owner| is_up.contains_key(owner));
        let reachable = pending.iter().filter(|owner| is_up[*owner]).cloned().collect();
        let due = sample(reachable, PEERS_PER_ROUND, &self.env);
        pending.retain(|owner| !due.contains(owner));
        due
    }
}
