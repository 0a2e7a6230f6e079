//! Wiring for Thanos receivers that replicate with Cap'n Proto: the listener, and how they are dialled.

use super::{Assembly, warn_if_exposed};
use crate::settings::ring::{CAPNPROTO_PORT, CapnprotoSettings};
use anyhow::Context as _;
use model::env::Env;
use proto::grpc::security::Security;
use std::sync::Arc;
use tokio::{net::TcpListener, runtime::Handle};
use tokio_util::sync::CancellationToken;

/// Adapts `security` for dialling Thanos peers that replicate with Cap'n Proto.
///
/// In that mode Thanos ignores the port of a hashring address and whether gRPC has TLS. Narthex sends by gRPC, so it
/// assumes that the peers listen on the same gRPC port as this node.
pub(super) fn adapt_dialling(security: Security, settings: &CapnprotoSettings, grpc_port: u16) -> Security {
    if !settings.cluster_capnproto_peers {
        return security;
    }
    let own = settings.cluster_capnproto_address.map(|address| address.port());
    let mut tls = rustls::ClientConfig::builder()
        .dangerous()
        .with_custom_certificate_verifier(objstore::accept_any_server())
        .with_no_client_auth();
    tls.alpn_protocols = vec![b"h2".to_vec()];
    security.replacing_protocol(
        own.into_iter().chain([CAPNPROTO_PORT]).collect(),
        grpc_port,
        Arc::new(tls),
    )
}

impl Assembly {
    /// Accepts replicated writes from Thanos receivers until `stop` is cancelled. Must be called inside the Tokio
    /// runtime.
    pub(crate) fn serve_capnproto(
        &self,
        listener: TcpListener,
        env: &Env,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let Some((take, membership)) = self.write_handler.clone().zip(self.membership.as_ref()) else {
            return Ok(());
        };
        warn_if_exposed(
            "Cap'n Proto",
            listener.local_addr()?,
            false,
            "let only other receivers reach it",
        );
        let (runtime, mut metrics, own_env) = (Handle::current(), membership.capnproto_metrics.clone(), env.clone());
        if let Some(refusals) = self.web.refusals() {
            metrics = metrics.with_refusals(refusals.clone());
        }
        let serve = move || {
            let served = receiver::api::capnproto::serve(listener, take, metrics, own_env);
            runtime.block_on(stop.run_until_cancelled(served));
        };
        (env.spawn.thread("capnproto", Box::new(serve))).context("start the Cap'n Proto listener")
    }
}
