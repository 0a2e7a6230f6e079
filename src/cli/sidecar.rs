//! Runs `narthex sidecar`.

use super::{listen::listen, stop_on_signal};
use crate::{
    assemble::{self, Addresses},
    budget, env,
    ops::banner,
    server,
    settings::Settings,
};
use config::Role;
use std::process::ExitCode;
use tokio_util::sync::CancellationToken;

/// Serves until SIGTERM or SIGINT, or until Prometheus turns out to have an unsafe set-up.
pub(super) async fn run(mut settings: Settings) -> anyhow::Result<ExitCode> {
    let env = budget::attach(env::real(tokio::runtime::Handle::current()), &settings)?;
    let stop = CancellationToken::new();
    settings.open_grpc_for_peers(Role::Sidecar, &env);
    let http = listen(&settings, settings.http_address, "--http.address")?;
    let grpc = listen(&settings, settings.grpc_address, "--grpc.address")?;
    let addresses = Addresses {
        http: http.local_addr()?,
        grpc: grpc.local_addr()?,
    };
    let hangup = super::listen_for_hangup()?;
    let (assembly, unsafe_setup) = assemble::assemble_sidecar(&settings, addresses, &env, &stop)?;
    let bucket = Some(&*assembly.bucket_shown).filter(|shown| !shown.is_empty());
    let bucket = bucket.unwrap_or("none; blocks are not uploaded");
    tracing::info!(http = %addresses.http, grpc = %addresses.grpc, bucket, "sidecar started");
    banner::print(Role::Sidecar, &settings, addresses.http, &assembly.web, bucket, &env);
    stop_on_signal(&env, (stop.clone(), settings.listeners.shutdown_delay), hangup, None)?;
    super::systemd::ready();
    server::serve_rpc(
        grpc,
        assembly.readiness(),
        assembly.services,
        assembly.security,
        &env,
        stop.clone(),
    );
    let front = assembly.front.below_prefix(&settings.listeners, &assembly.web);
    tokio::select! {
        () = server::serve(http, front, assembly.web, env, stop) => Ok(ExitCode::SUCCESS),
        error = unsafe_setup => Err(error),
    }
}
