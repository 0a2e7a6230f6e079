//! Connects the Pushgateway to the ring and to series deletions.

use crate::{deletions::note_purges, member::Membership};
use bytes::Bytes;
use futures::future::BoxFuture;
use ingest::Ingester;
use model::{matcher::Matcher, tenant::Tenant};
use prometheus_client::registry::Registry;
use proto::{grpc::security::Security, peer::Method};
use receiver::{
    Receiver,
    pushgateway::{Erasures, Members, Pushgateway, Settings, View},
    replicate::quorum::Rule,
};
use std::{io, sync::Arc, time::Duration};
use storage::bucket::DeletionState;

/// The Pushgateway applies a shorter timeout to each kind of request.
const METHOD: Method = Method::new("pushgateway").with_timeout(Duration::from_secs(60));

/// Loads the Pushgateway groups and starts handling the other members' requests for them.
pub fn open(
    settings: Settings,
    (membership, ingester, receiver): (Arc<Membership>, Arc<Ingester>, Arc<Receiver>),
    _: Security,
    registry: &mut Registry,
) -> io::Result<Arc<Pushgateway>> {
    let ring = Ring {
        membership: membership.clone(),
        ingester: ingester.clone(),
    };
    let gateway = Pushgateway::open(settings, receiver, Arc::new(ring), registry)?;
    membership.pushgateway.get_or_init(|| Arc::downgrade(&gateway));
    note_purges(&gateway, &ingester, None);
    membership.handlers.serve_bytes(METHOD, &gateway, Pushgateway::respond);
    Ok(gateway)
}

struct Ring {
    membership: Arc<Membership>,
    ingester: Arc<Ingester>,
}

impl Members for Ring {
    fn view(&self) -> Result<View, String> {
        if let Some(reason) = self.membership.unavailable_reason() {
            return Err(reason.to_owned());
        }
        let (replicator, mut view) = (&self.membership.replicator, View::default());
        view.peers = replicator.peers();
        view.is_member = replicator.own_placement().is_some();
        view.is_storing = self.membership.is_storing() && self.ingester.is_ready() && !self.ingester.is_disk_hanging();
        view.accepts_one_copy = Rule::new(self.membership.copies_and_nodes().0).accept_at() == 1;
        Ok(view)
    }

    fn check_tenant(&self, tenant: &Tenant) -> Result<(), String> {
        let placement = self.membership.replicator.placement().ok_or(crate::member::NO_RING)?;
        placement.tenant(tenant).map(drop).map_err(|error| error.to_string())
    }

    fn send(&self, address: &str, request: Bytes) -> BoxFuture<'static, Result<Bytes, String>> {
        let (client, address) = (self.membership.client.clone(), address.to_owned());
        Box::pin(async move {
            let response = client.send(&address, METHOD, request).await;
            response.map_err(|error| error.to_string())
        })
    }

    fn erasures(&self) -> Option<Erasures> {
        let (mut records, ingester) = (self.ingester.deletion_records(), self.ingester.clone());
        records.retain(|record| {
            record.state != DeletionState::Cancelled && record.request.requested_range().max >= record.request.created()
        });
        if records.is_empty() {
            return None;
        }
        Some(Box::new(move |tenant, labels| {
            let labels = labels.overridden_by(&ingester.visible_labels(tenant));
            let holds = |matcher: &Matcher| matcher.matches(labels.get(&matcher.name).unwrap_or_default());
            let requests = records.iter().map(|record| &record.request);
            let matching = requests.filter(|request| {
                request.tenant() == tenant.as_str()
                    && request
                        .matchers()
                        .is_ok_and(|selectors| selectors.iter().any(|all| all.iter().all(holds)))
            });
            matching.map(storage::bucket::DeletionRequest::created).max()
        }))
    }
}
