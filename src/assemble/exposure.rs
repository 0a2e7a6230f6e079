//! Decides what the listeners expose to the network, so that one port does not undo the credentials of another.

use crate::{server::auth::Web, settings::Settings};
use axum::{
    Router,
    extract::Request,
    http::StatusCode,
    middleware::{self, Next},
    response::IntoResponse as _,
};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric as _},
    metrics::{MetricType, gauge::ConstGauge},
    registry::Registry,
};
use std::{fmt, net::SocketAddr, sync::Arc};

fn is_exposed(address: SocketAddr, authenticates: bool) -> bool {
    !authenticates && !address.ip().to_canonical().is_loopback()
}

pub(super) fn warn_if_exposed(listener: &str, address: SocketAddr, authenticates: bool, remedy: &str) {
    if is_exposed(address, authenticates) {
        tracing::warn!(%address, "the {listener} listener accepts requests from the network without authentication; {remedy}");
    }
}

/// Fails if HTTP needs credentials while a port for other nodes is open to the network without any. `authenticates`
/// says whether the gRPC listener at `address` requires client certificates.
pub(super) fn check_grpc(
    settings: &Settings,
    (address, authenticates): (SocketAddr, bool),
    web: &Arc<Web>,
    registry: &mut Registry,
) -> anyhow::Result<()> {
    const DANGER: &str = "HTTP needs credentials, but anyone who reaches this port has every tenant";
    const REMEDY: &str = "require client certificates in --grpc.config.file";
    const ALLOW: &str = "or set --grpc.allow-unauthenticated if the network keeps others out";
    let unprotected = Unprotected {
        is_exposed: is_exposed(address, authenticates),
        web: web.clone(),
    };
    if web.access().protections.authenticates() && !settings.is_thanos() && !settings.tenancy.grpc_allow_unauthenticated
    {
        anyhow::ensure!(
            !unprotected.is_exposed,
            "gRPC listens on {address} without mutual TLS. {DANGER}: {REMEDY}, put --grpc.address on loopback if no \
             other process needs it, {ALLOW}"
        );
        if let Some(address) = settings.capnproto.cluster_capnproto_address {
            anyhow::ensure!(
                !is_exposed(address, false),
                "Cap'n Proto listens on {address} without authentication. {DANGER}: remove \
                 --cluster.capnproto-address, {ALLOW}"
            );
        }
    }
    match unprotected.holds() {
        true => warn_if_exposed("gRPC", address, authenticates, &format!("{DANGER}; {REMEDY}")),
        false => warn_if_exposed("gRPC", address, authenticates, REMEDY),
    }
    registry.register_collector(Box::new(unprotected));
    Ok(())
}

/// Follows the web configuration, since a reload can add credentials.
struct Unprotected {
    is_exposed: bool,
    web: Arc<Web>,
}

impl Unprotected {
    fn holds(&self) -> bool {
        self.is_exposed && self.web.access().protections.authenticates()
    }
}

impl fmt::Debug for Unprotected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Unprotected").field(&self.holds()).finish()
    }
}

impl Collector for Unprotected {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "1 if HTTP needs credentials while gRPC is open to the network without client certificates.";
        let gauge = encoder.encode_descriptor("narthex_grpc_unprotected", help, None, MetricType::Gauge)?;
        ConstGauge::new(i64::from(self.holds())).encode(gauge)
    }
}

/// Limits `router` to the routes about rules and the process. Thanos's rulers neither take nor serve samples over HTTP,
/// so operators leave that port unguarded.
pub(super) fn only_rules(router: Router) -> Router {
    const PREFIXES: [&str; 11] = [
        "/-/reload",
        "/api/v1/alertmanagers",
        "/api/v1/alerts",
        "/api/v1/cluster/nodes",
        "/api/v1/cluster/trends",
        "/api/v1/rules",
        "/api/v1/status/buildinfo",
        "/api/v1/status/flags",
        "/api/v1/status/runtimeinfo",
        "/api/v1/targets",
        "/config/v1/rules",
    ];
    router.route_layer(middleware::from_fn(async |request: Request, next: Next| {
        let path = request.uri().path();
        let path = path.strip_prefix("/prometheus").unwrap_or(path);
        if PREFIXES.iter().any(|prefix| path.starts_with(prefix)) {
            return next.run(request).await;
        }
        let text = "Not found. With a Thanos command line, a ruler serves this route only if --http.data-api is set.\n";
        (StatusCode::NOT_FOUND, text).into_response()
    }))
}
