//! What a purge needs beyond a deletion: the Pushgateway groups, and the confirmation of every member.

use super::{Deletions, LOOKUP_TIMEOUT, text};
use futures::future::join_all;
use ingest::Ingester;
use model::{
    admin::{AdminError, Deleted, DeletionReport},
    external::rewrite_selectors,
    tenant::Tenant,
    time::Timestamp,
};
use proto::peer::{Method, Topic};
use receiver::pushgateway::{Purge, Pushgateway};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use storage::bucket::DeletionRequest;
use ulid::Ulid;

const TIMEOUT: Duration = Duration::from_secs(15);

/// Makes the recipient remove a purge's series from its Pushgateway groups. All members do so before any erases its
/// head, because each writes its groups to the others.
#[derive(Serialize, Deserialize)]
struct PurgeGroups(DeletionRequest);

impl Topic for PurgeGroups {
    const NAME: &'static str = "purge-groups";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(TIMEOUT).destructive();
    type Reply = ();
}

/// Asks what the recipient still has of a tenant's purges.
#[derive(Serialize, Deserialize)]
struct Remains {
    tenant: String,
    /// The members that each purge is meant for, by its id.
    purges: BTreeMap<String, Vec<String>>,
}

impl Topic for Remains {
    const NAME: &'static str = "purge-remains";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(TIMEOUT);
    type Reply = BTreeMap<String, Vec<String>>;
}

pub(super) fn serve(deletions: &Arc<Deletions>) {
    let handlers = &deletions.membership.handlers;
    handlers.serve(deletions, async |this: Arc<Deletions>, PurgeGroups(request)| {
        this.check_enabled()?;
        this.purge_groups(Some(&request)).await
    });
    handlers.serve(deletions, Deletions::list_remains);
}

/// Tells the Pushgateway of the purges that this node has recorded, and of `new`.
pub(crate) fn note_purges(gateway: &Pushgateway, ingester: &Ingester, new: Option<&DeletionRequest>) {
    let records = ingester.deletion_records();
    let requests = records.iter().map(|record| &record.request).chain(new);
    for request in requests.filter(|request| request.is_purge()) {
        if let (Ok(tenant), Ok(selectors)) = (Tenant::new(request.tenant()), request.matchers()) {
            gateway.note_purge(Purge {
                id: request.id().0,
                selectors: rewrite_selectors(selectors, &ingester.visible_labels(&tenant)),
                range: request.requested_range(),
                at: request.created(),
                tenant,
            });
        }
    }
}

impl Deletions {
    /// Applies the recorded purges and `new` to this node's Pushgateway groups.
    pub(super) async fn purge_groups(&self, new: Option<&DeletionRequest>) -> Result<(), String> {
        let Some(gateway) = self.membership.pushgateway.get().and_then(|gateway| gateway.upgrade()) else {
            return Ok(());
        };
        note_purges(&gateway, &self.ingester, new);
        self.within(TIMEOUT, gateway.apply_purges()).await
    }

    /// Applies a purge to the groups of the other members. Returns the failures by address.
    pub(super) async fn purge_groups_of_others(&self, request: &DeletionRequest) -> BTreeMap<String, String> {
        let message = &PurgeGroups(request.clone());
        let send = |address: String| async move {
            let error = self.membership.client.call(&address, message).await.err()?;
            Some((address, text(error)))
        };
        let failures = join_all(self.others().into_iter().map(send)).await;
        failures.into_iter().flatten().collect()
    }

    /// Applies a deletion or a purge to this node.
    pub(super) async fn apply_here(&self, request: &DeletionRequest) -> Result<Deleted, AdminError> {
        if !request.is_purge() {
            return self.ingester.apply_deletion(request).await;
        }
        let groups = self.purge_groups(Some(request)).await;
        let (mut deleted, node) = (self.ingester.apply_deletion(request).await?, self.ingester.replica());
        deleted
            .rest
            .undone
            .extend(groups.err().map(|reason| groups_failure(node, &reason)));
        deleted.rest.undone.extend(self.ingester.left_by_purge(request.id()));
        let discard = async { self.ingester.discard_purged_uploads(request.id()).await.map_err(text) };
        if let Err(reason) = self.within(LOOKUP_TIMEOUT, discard).await {
            let warning = format!("{node} removes its interrupted uploads once the bucket responds: {reason}");
            deleted.rest.warnings.push(warning);
        }
        Ok(deleted)
    }

    /// Returns why this node, or its bucket, has not applied the purge `id` in full. `is_stored` is whether that bucket
    /// has the request.
    fn own_remains(&self, id: &str, members: &[String], is_stored: bool) -> Vec<String> {
        let Ok(id) = Ulid::from_string(id) else {
            return Vec::new();
        };
        let (node, mut remains) = (self.ingester.replica(), self.ingester.left_by_purge(id));
        let records = self.ingester.deletion_records();
        let record = records.iter().find(|record| record.request.id() == id);
        let is_meant = || {
            self.membership
                .own_deletion_names()
                .iter()
                .any(|name| members.contains(name))
                && id.timestamp_ms() as Timestamp >= self.ingester.deletions_since()
        };
        if record.map_or_else(is_meant, |record| !record.is_applied) {
            remains.push(format!("{node} has not erased its copies yet; see its log"));
        }
        let uncovered = record.and_then(|record| record.uncovered.as_ref());
        if uncovered.is_some_and(|blocks| !is_stored || !blocks.is_empty()) {
            remains.push(format!("{node} has not applied the purge to its bucket yet"));
        }
        remains
    }

    /// The tenant's deletions as this node and its bucket know them, oldest first.
    pub(super) async fn own_reports(&self, tenant: &Tenant) -> Result<Vec<DeletionReport>, String> {
        let mut reports = self.gateway.deletion_reports(tenant).await?;
        let stored = BTreeSet::from_iter(reports.iter().map(|report| report.status.id.clone()));
        for record in self.ingester.deletion_records() {
            let request = &record.request;
            if request.tenant() == tenant.as_str() && !stored.contains(&request.id().to_string()) {
                reports.push(request.report(record.state, self.env.clock.now()));
            }
        }
        reports.sort_by(|a, b| a.status.id.cmp(&b.status.id));
        let groups = self.purge_groups(None).await.err();
        let groups = groups.map(|reason| groups_failure(self.ingester.replica(), &reason));
        for report in reports
            .iter_mut()
            .filter(|report| report.is_purge && !report.is_cancelled)
        {
            let own = self.own_remains(&report.status.id, &report.members, stored.contains(&report.status.id));
            report.remains.extend(own.into_iter().chain(groups.clone()));
        }
        Ok(reports)
    }

    /// Listing the bucket also makes this node drop what it has cached of the purged blocks.
    async fn list_remains(self: Arc<Self>, asked: Remains) -> Result<BTreeMap<String, Vec<String>>, String> {
        let reports = self.own_reports(&Tenant::new(&asked.tenant).map_err(text)?).await?;
        let remains = |(id, members): (String, Vec<String>)| {
            let Some(report) = reports.iter().find(|report| report.status.id == id) else {
                return (id.clone(), self.own_remains(&id, &members, false));
            };
            let (node, blocks) = (self.ingester.replica(), report.status.pending_blocks);
            let pending = (blocks > 0).then(|| format!("the bucket of {node} has {blocks} pending blocks"));
            (id, report.remains.iter().cloned().chain(pending).collect())
        };
        Ok(asked.purges.into_iter().map(remains).collect())
    }

    /// Asks the other members about the purges that this node sees as applied, until all have confirmed them.
    pub(super) async fn add_remains_of_others(&self, tenant: &Tenant, reports: &mut [DeletionReport]) {
        let is_open = |report: &&mut DeletionReport| {
            report.is_purge && report.is_applied() && !self.confirmed.lock().contains(&report.status.id)
        };
        let open = Vec::from_iter(reports.iter_mut().filter(is_open));
        if open.is_empty() {
            return;
        }
        let purges = open
            .iter()
            .map(|report| (report.status.id.clone(), report.members.clone()));
        let message = &Remains {
            tenant: tenant.as_str().to_owned(),
            purges: purges.collect(),
        };
        let ask = |address: String| async move {
            let reply = self.membership.client.call(&address, message).await;
            reply.map_err(|error| format!("member {address} has not confirmed the purge: {error}"))
        };
        let mut replies = join_all(self.others().into_iter().map(ask)).await;
        if let Err(reason) = self.membership.confirm_ring().await {
            replies.push(Err(reason.to_owned()));
        }
        for report in open {
            let remains = replies.iter().flat_map(|reply| match reply {
                Ok(remains) => remains.get(&report.status.id).cloned().unwrap_or_default(),
                Err(reason) => vec![reason.clone()],
            });
            report.remains = BTreeSet::from_iter(remains).into_iter().collect();
            if report.remains.is_empty() {
                self.confirmed.lock().insert(report.status.id.clone());
            }
        }
    }
}

pub(super) fn groups_failure(node: &str, reason: &str) -> String {
    format!("{node} did not purge its Pushgateway groups; repeat the request: {reason}")
}
