//! Wiring of the write path: ring membership and the receiver.

use super::{Build, local::Local, translate};
use crate::server::{Front, tenancy};
use axum::{
    extract::{MatchedPath, Request},
    routing::post,
};
use membership::Membership;
use proto::grpc::Routes;
use receiver::{Receiver, api::otlp};
use std::sync::Arc;
use tower::ServiceExt as _;

/// Also serves OTLP/gRPC on the gRPC listener, behind the access control of the HTTP listener.
pub(super) fn with_otlp(services: Routes, front: &Front) -> Routes {
    let router = front.router.clone();
    let forward = move |mut request: Request| {
        // The inner router would append its own match to this one.
        request.extensions_mut().remove::<MatchedPath>();
        router.oneshot(request)
    };
    services.into_axum_router().route(otlp::GRPC_PATH, post(forward)).into()
}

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
        receiver.translate_otlp_by(self.settings.otlp.options(&self.settings.enable_feature)?);
        receiver.limit_by(self.book.clone());
        tenancy::shape(&receiver, &self.settings.tenancy, &self.files)?;
        Ok(receiver)
    }
}
