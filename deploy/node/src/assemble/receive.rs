//! Wiring of the write path: ring membership and the receiver.

use super::{Build, local::Local, translate};
use crate::server::tenancy;
use membership::Membership;
use receiver::Receiver;
use std::sync::Arc;

impl Build<'_> {
    /// The place in the ring of a process that takes samples.
    pub(super) async fn open_membership(&mut self, local: &Local) -> anyhow::Result<Option<Arc<Membership>>> {
        let Some(ingester) = &local.ingester else {
            return Ok(None);
        };
        let membership = Membership::open(
            self.role,
            &self.settings.base,
            self.addresses.grpc,
            ingester.clone(),
            &self.security,
            &self.files,
            &mut self.registry,
        );
        let membership = membership.await?;
        let (ring, dir) = (membership.clone(), &self.settings.data_dir);
        self.book.follow_ring(ring, dir, &self.env, self.stop.clone());
        membership.follow(&self.settings.base, self.stop.clone());
        Ok(Some(membership))
    }

    /// What takes samples.
    pub(super) fn receiver(&mut self, membership: &Arc<Membership>) -> anyhow::Result<Arc<Receiver>> {
        let sink = membership.replicator.clone();
        let settings = translate::receiver(self.settings, &self.env);
        let receiver = Receiver::new(self.env.clone(), settings, sink, &mut self.registry);
        receiver.limit_by(self.book.clone());
        tenancy::shape(&receiver, &self.settings.tenancy, &self.files)?;
        Ok(receiver)
    }
}
