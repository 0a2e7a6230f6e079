//! The admin API of a ring member.

use crate::{deletion::ForwardingAdmin, member::Membership, readers::Ring};
use cluster::peers::MESSAGE_BYTES_MAX;
use futures::future::BoxFuture;
use model::{
    admin::{AdminError, Administer, Deleted},
    env::Env,
    matcher::Matcher,
    tenant::Tenant,
    time::TimeRange,
};
use proto::grpc::{security::Security, unary::UnaryClient};
use std::sync::Arc;

/// The admin API of a ring member. It forwards deletions to every node that may hold samples, and refuses deletions
/// while it cannot determine that set of nodes.
pub struct RingAdmin {
    membership: Arc<Membership>,
    inner: ForwardingAdmin,
}

impl RingAdmin {
    /// Creates the admin API. `own` applies the operations on this node.
    pub fn new(own: Arc<dyn Administer>, membership: Arc<Membership>, security: Security, env: Env) -> Self {
        let member = membership.clone();
        let others = move || {
            let mut addresses = Ring::Own(member.clone()).others();
            addresses.extend(member.undrained_addresses());
            addresses
        };
        let inner = ForwardingAdmin {
            own,
            others: Arc::new(others),
            asker: Arc::new(UnaryClient::new(MESSAGE_BYTES_MAX, security).with_verifier(membership.verifier())),
            env,
        };
        Self { membership, inner }
    }
}

impl Administer for RingAdmin {
    fn delete_series<'a>(
        &'a self,
        tenant: &'a Tenant,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<Deleted, AdminError>> {
        Box::pin(async move {
            if let Err(reason) = self.membership.confirm_ring().await {
                return Err(AdminError::Unavailable(reason.to_owned()));
            }
            let separate = self.membership.bucket.unconfirmed((self.inner.others)(), 1).await;
            let mut deleted = self.inner.delete(tenant, selectors, range, &separate).await?;
            deleted
                .unreached
                .extend(self.membership.rival_warning(Some(tenant.as_str())));
            Ok(deleted)
        })
    }

    fn clean_tombstones<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<(), AdminError>> {
        self.inner.clean_tombstones(tenant)
    }

    fn snapshot<'a>(&'a self, tenant: &'a Tenant, skip_head: bool) -> BoxFuture<'a, Result<String, AdminError>> {
        self.inner.snapshot(tenant, skip_head)
    }
}
