//! A dry run of start-up: calls the same loaders, but opens no listener and writes nothing.

use super::{compact, frontend, labels, sidecar, translate};
use crate::{
    ops::banner,
    server::{grpc_tls, tenancy},
    settings::{Settings, bucket, endpoints},
};
use anyhow::Context;
use axum::Router;
use config::{
    Node, Role,
    reload::{self, SettingsFiles},
};
use membership::{limits::LimitBook, member};
use model::env::Env;
use prometheus_client::registry::Registry;
use std::{io, sync::Arc};
use tokio_util::sync::CancellationToken;

/// Validates the settings and every file they refer to.
pub(crate) fn check(role: Role, settings: &Settings, env: &Env) -> anyhow::Result<()> {
    let stop = CancellationToken::new();
    stop.cancel();
    let files = SettingsFiles::new(env.clone(), stop, &mut Registry::default());
    let tenants = &settings.tenancy;
    banner::filter(&settings.log_level)?;
    let web = tenancy::open_web(tenants, &files)?;
    let _ = tenancy::guard(Router::new(), tenants, &web, env)?;
    if !matches!(role, Role::Compact | Role::QueryFrontend) {
        let (_, authenticates) = grpc_tls::open(role, settings, &files)?;
        let grpc = (settings.grpc_address, authenticates);
        super::exposure::check_grpc(settings, grpc, &web, &mut Registry::default())?;
    }
    if let Some(path) = &tenants.limits_file
        && !matches!(role, Role::Compact | Role::Sidecar)
    {
        Arc::<LimitBook>::default().follow_file(path.clone(), &files)?;
    }
    match role {
        Role::QueryFrontend => {
            frontend::downstream(settings, env)?;
            settings.separate_frontend(env).map(drop)
        }
        Role::Compact => {
            settings.compactor(env)?;
            if !settings.has_bucket() {
                bucket::open_own(&settings.data_dir, env)?;
            }
            check_bucket(role, settings, env)
        }
        Role::Sidecar => {
            sidecar::check(settings, env)?;
            if settings.has_bucket() {
                let path = &settings.sidecar.tsdb_path;
                (env.fs.list(path)).with_context(|| format!("--tsdb.path: list {}", path.display()))?;
            }
            check_bucket(role, settings, env)
        }
        _ => check_server(role, settings, &files, env),
    }
}

/// Validates what only receivers, rulers, queriers and store gateways load.
fn check_server(role: Role, settings: &Settings, files: &SettingsFiles, env: &Env) -> anyhow::Result<()> {
    let tenants = &settings.tenancy;
    labels::visible(settings)?;
    bucket::selector(&settings.store, env)?;
    endpoints::endpoint_settings(settings, &*env.fs)?;
    compact::embedded(role, settings, env)?;
    if role.queries() {
        querier::endpoint::discovery::check(&settings.targets(), &*env.fs)?;
    }
    if role.ingests() {
        member::check(&settings.ring(), settings.grpc_address, env)?;
        settings.otlp.options(&settings.enable_feature)?;
        super::rules::check(settings, env)?;
        tenancy::follow_rewrite_rules(tenants, files, drop)?;
    }
    if role.reads_bucket(settings.has_bucket()) {
        translate::gateway(settings, env)?;
        check_bucket(role, settings, env)?;
        if let Err(error) = env.fs.list(&settings.data_dir)
            && error.kind() == io::ErrorKind::NotADirectory
        {
            return Err(error).context("--data.dir");
        }
    }
    Ok(())
}

fn check_bucket(role: Role, settings: &Settings, env: &Env) -> anyhow::Result<()> {
    let text = match (&settings.objstore_config, &settings.objstore_config_file) {
        (Some(text), _) => text.clone(),
        (None, Some(path)) => reload::read(env, path).context("--objstore.config-file")?,
        (None, None) => return Ok(()),
    };
    let Err(error) = bucket::open_document(&text, env) else {
        return Ok(());
    };
    // A missing bucket directory is no error for roles that upload, because they create it.
    let is_missing = error
        .downcast_ref::<io::Error>()
        .is_some_and(|error| error.kind() == io::ErrorKind::NotFound);
    match (role.ingests() || role == Role::Sidecar)
        && is_missing
        && Node::parse(&text)?
            .get("type")
            .text()?
            .eq_ignore_ascii_case("filesystem")
    {
        true => Ok(()),
        false => Err(error),
    }
}
