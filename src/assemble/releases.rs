//! Keeps a process from starting beside ring members that are too old.

use super::capnproto;
use crate::{server::grpc_tls, settings::Settings};
use config::{Role, reload::SettingsFiles};
use model::env::Env;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

/// Call it before the data directory is opened, and before listening: this process may be among the addresses, and
/// would wait for itself.
pub(crate) async fn check_releases(role: Role, settings: &Settings, env: &Env) -> anyhow::Result<()> {
    if !role.ingests() && settings.cluster_join.is_empty() && settings.ring_file.is_none() {
        return Ok(());
    }
    let stop = CancellationToken::new();
    let _stop_reloading = stop.clone().drop_guard();
    let files = SettingsFiles::new(env.clone(), stop, &mut Registry::default());
    let (security, _) = grpc_tls::open(role, settings, &files)?;
    let security = capnproto::adapt_dialling(security, &settings.capnproto, settings.grpc_address.port());
    membership::member::check_releases(&settings.ring(), &security, env).await
}
