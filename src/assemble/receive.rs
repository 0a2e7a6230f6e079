//! Wiring of the write path: ring membership and the receiver.

use super::{Build, local::Local, translate};
use crate::{
    env::spawn,
    ops::traces::trace_requests,
    server::{Front, auth::Web, send_elsewhere, tenancy},
};
use anyhow::Context as _;
use axum::{
    Router,
    extract::{ConnectInfo, MatchedPath, Request},
    middleware::map_response,
    response::Response,
    routing::post,
};
use membership::{
    Membership,
    deletions::{DeletionSettings, Deletions},
};
use proto::grpc::Routes;
use receiver::{
    Receiver, ReceiverParts,
    api::{otlp, refusals::Refusals},
    pushgateway::Pushgateway,
};
use std::sync::Arc;
use tower::ServiceExt as _;

/// Also serves OTLP/gRPC on the gRPC listener, behind the access control of the HTTP listener.
pub(super) fn with_otlp(services: Routes, front: &Front) -> Routes {
    let router = front.router.clone();
    let forward = move |mut request: Request| {
        // Remove the outer router's matched path, or the inner router would append its own to it.
        request.extensions_mut().remove::<MatchedPath>();
        if let Some(peer) = proto::grpc::peer_of(&request) {
            request.extensions_mut().insert(ConnectInfo(peer));
        }
        router.oneshot(request)
    };
    services.into_axum_router().route(otlp::GRPC_PATH, post(forward)).into()
}

/// The routes of all write protocols.
pub(super) fn routes(receiver: &Arc<Receiver>, gateway: Option<&Arc<Pushgateway>>) -> Router {
    let closing = receiver.clone();
    receiver::api::http::routes(receiver.clone())
        .merge(receiver::api::text::routes(receiver.clone()))
        .merge(otlp::routes(receiver.clone()))
        .merge(gateway.map(Pushgateway::push_routes).unwrap_or_default())
        .route_layer(map_response(move |response: Response| {
            std::future::ready(send_elsewhere(&closing, response))
        }))
}

impl Build<'_> {
    /// Returns the record of the writes that this process refuses. The first call creates it.
    pub(super) fn refusals(&mut self, receiver: Option<&Arc<Receiver>>) -> Refusals {
        let create = || match receiver {
            Some(receiver) => receiver.refusals(),
            None => Refusals::without_receiver(&self.env, &mut self.registry),
        };
        self.refusals.get_or_insert_with(create).clone()
    }

    /// Returns the handlers, TLS and credentials of the separate write listener, or `None` if there is none.
    pub(super) fn write_front(
        &self,
        receiver: Option<&Arc<Receiver>>,
        main: &Arc<Web>,
    ) -> anyhow::Result<Option<(Front, Arc<Web>)>> {
        let (flags, mut settings) = (&self.settings.listeners, self.settings.tenancy.clone());
        let own_file = &flags.remote_write_web_config_file;
        let Some((receiver, address)) = receiver.zip(flags.remote_write_address) else {
            let is_unused = receiver.is_some() && own_file.is_some();
            anyhow::ensure!(
                !is_unused,
                "--remote-write.web-config-file needs --remote-write.address"
            );
            return Ok(None);
        };
        let web = match own_file {
            Some(path) => Web::follow(settings.web_config_file.insert(path.clone()).clone(), &self.files)?,
            None => main.clone(),
        };
        web.record_refusals_in(receiver.refusals());
        let authenticates = web.access().protections.authenticates();
        super::warn_if_exposed(
            "remote write",
            address,
            authenticates,
            "add credentials to its web configuration",
        );
        let front = Front {
            router: tenancy::guard(
                trace_requests(routes(receiver, self.pushgateway.as_ref()), &self.settings.tracing),
                &settings,
                &web,
                &self.env,
            )?,
            writes: (tenancy::is_open(&settings) && !self.settings.tracing.is_on()).then(|| receiver.clone()),
        };
        Ok(Some((front, web)))
    }

    /// Opens the ring membership of a process that ingests samples.
    pub(super) async fn open_membership(
        &mut self,
        local: &Local,
        endpoints: &Arc<querier::EndpointSet>,
    ) -> anyhow::Result<Option<Arc<Membership>>> {
        let Some(ingester) = &local.ingester else {
            return Ok(None);
        };
        let settings = self.settings.ring();
        let membership = Membership::open(
            self.role,
            &settings,
            self.addresses.grpc,
            ingester.clone(),
            &self.security,
            &self.files,
            &mut self.registry,
        );
        let membership = membership.await?;
        if let Some(gateway) = &local.gateway {
            membership.serve_listings(gateway);
            let (is_enabled, delay) = (self.settings.web_enable_admin_api, self.settings.compact.delete_delay);
            let deletions = Deletions::start(
                (membership.clone(), ingester.clone(), gateway.clone()),
                DeletionSettings::new(is_enabled, delay, self.settings.store_sync_interval),
                self.security.clone(),
                self.env.clone(),
                self.stop.clone(),
                &mut self.registry,
            );
            if is_enabled && let Some(store) = local.bucket.clone() {
                local
                    .admin
                    .get_or_init(|| self.reaching_readers(deletions, store, endpoints));
            }
        }
        self.book.follow_ring(membership.clone());
        if let Some(revision) = &self.settings.cluster_revision {
            membership.set_revision(revision);
        }
        membership.follow(&settings, self.stop.clone());
        if self.settings.cluster_fill_holes {
            membership.fill_holes(self.stop.clone(), &mut self.registry);
        }
        Ok(Some(membership))
    }

    /// Starts the Pushgateway, and returns the route that lists its groups.
    pub(super) fn open_pushgateway(
        &mut self,
        local: &Local,
        membership: &Arc<Membership>,
        receiver: &Arc<Receiver>,
    ) -> anyhow::Result<Router> {
        let Some(ingester) = local.ingester.clone() else {
            return Ok(Router::new());
        };
        let settings = self.settings.pushgateway.with_data_dir(&self.settings.data_dir);
        let parts = (membership.clone(), ingester.clone(), receiver.clone());
        let gateway = membership::pushgateway::open(settings, parts, self.security.clone(), &mut self.registry);
        let gateway = gateway.context("load the Pushgateway groups")?;
        let interval = self.settings.store_sync_interval;
        let restores = crate::backup::pushed::follow(self.env.clone(), gateway.clone(), ingester, interval);
        let both = futures::future::join(gateway.clone().run(), restores);
        spawn(&self.env, "pushgateway", &self.stop, async { _ = both.await });
        Ok(self.pushgateway.insert(gateway).list_route())
    }

    /// Sets up the ring-wide running totals that convert OTLP deltas to cumulative values.
    pub(super) fn connect_deltas(&self, local: &Local, membership: &Arc<Membership>, receiver: &Receiver) {
        let Some(ingester) = local.ingester.clone() else {
            return;
        };
        let bucket = local.gateway.clone().map(|gateway| gateway as _);
        let parts = (membership.clone(), ingester, bucket);
        _ = membership::deltas::connect(receiver.totals(), parts, self.security.clone(), self.env.clone());
    }

    /// Builds the receiver.
    pub(super) fn receiver(&mut self, local: &Local, membership: &Arc<Membership>) -> anyhow::Result<Arc<Receiver>> {
        let sink = membership.relay.clone();
        let settings = translate::receiver(self.settings, &self.env);
        let mut parts = ReceiverParts {
            otlp: self.settings.otlp.options(&self.settings.enable_feature)?,
            ..Default::default()
        };
        parts.otlp.lookback = self.settings.query_lookback_delta;
        parts.created = translate::created_series(self.settings);
        parts.limits = Some(self.book.clone());
        if let Some(ingester) = local.ingester.clone() {
            parts.visible_labels = Some(Box::new(move |tenant| ingester.visible_labels(tenant)));
        }
        let receiver = Receiver::with_parts(self.env.clone(), settings, sink, parts, &mut self.registry);
        tenancy::install_rewrite_rules(&receiver, &self.settings.tenancy, &self.files)?;
        Ok(receiver)
    }
}
