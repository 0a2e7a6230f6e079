//! TLS between nodes: loads and reloads `--grpc.config.file` for the gRPC listener and its clients.
//!
//! ```yaml
//! tls_server_config:            # the listener
//!   cert_file: node.pem
//!   key_file: node.key
//!   client_ca_file: ca.pem
//!   client_auth_type: RequireAndVerifyClientCert
//! tls_config:                   # dialling; without it the files of the listener are used for both
//!   ca_file: ca.pem
//!   cert_file: node.pem
//!   key_file: node.key
//! ```

use crate::{
    server::tls::{ClientTls, Protections, ServerTls, read_all, without_digest},
    settings::Settings,
};
use anyhow::Context;
use config::{
    self, Role,
    reload::{self, SettingsFiles},
};
use model::env::Env;
use proto::grpc::security::{ClientKeys, Keys, Security};
use serde::Deserialize;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};
use tracing_mutex::parkinglot::Mutex;

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct File {
    tls_server_config: Option<ServerTls>,
    tls_config: Option<ClientTls>,
    /// If set and there is no `tls_config`, connect to other nodes in plain text instead of with the listener's
    /// certificates.
    plain_text_client: bool,
}

/// Returns the TLS settings between nodes from the file at `path`; plain text without a file.
pub fn security(path: Option<&PathBuf>, files: &SettingsFiles) -> anyhow::Result<Security> {
    path.map_or_else(
        || Ok(Security::default()),
        |path| Ok(follow(path.clone(), None, files)?.0),
    )
}

/// The gRPC security of a process, and whether its listener authenticates callers.
pub(crate) fn open(role: Role, settings: &Settings, files: &SettingsFiles) -> anyhow::Result<(Security, bool)> {
    if let Some(path) = &settings.tenancy.grpc_config_file {
        return follow(path.clone(), member_host(role, settings), files);
    }
    let security = Security::default();
    // Apply the `--endpoint.tls` flags to the ring only if there are no other endpoints; otherwise they are meant for
    // those.
    if role == Role::Query
        && settings.endpoint_tls
        && settings.endpoints.is_empty()
        && settings.endpoint_files.is_empty()
    {
        let mut tls = ClientTls::from_files(
            settings.endpoint_tls_ca.clone(),
            settings.endpoint_tls_cert.clone(),
            settings.endpoint_tls_key.clone(),
        );
        tls.server_name.clone_from(&settings.endpoint_tls_server_name);
        let client = Some(client_keys(tls, Path::new(""), &files.env).context("--endpoint.tls")?);
        security.set(Keys { server: None, client });
    }
    Ok((security, false))
}

/// Returns the host at which other ring members dial this process, if its settings name a ring.
fn member_host(role: Role, settings: &Settings) -> Option<String> {
    if !role.ingests() || settings.cluster_join.is_empty() && settings.ring_file.is_none() {
        return None;
    }
    let listening = settings.grpc_address.to_string();
    let (host, _) = settings
        .cluster_advertise
        .as_ref()
        .unwrap_or(&listening)
        .rsplit_once(':')?;
    Some(host.trim_matches(['[', ']']).to_owned())
}

fn follow(path: PathBuf, member_host: Option<String>, files: &SettingsFiles) -> anyhow::Result<(Security, bool)> {
    let (security, protections) = (Security::default(), Arc::<Mutex<Protections>>::default());
    let current = protections.clone();
    let (target, reload_env, file) = (security.clone(), files.env.clone(), path.clone());
    let read = move |env: &Env| {
        let text = reload::read(env, &file)?;
        let parsed: File = config::parse(&text).with_context(|| file.display().to_string())?;
        let server = parsed.tls_server_config.iter().flat_map(ServerTls::files);
        let named = server.chain(parsed.tls_config.iter().flat_map(ClientTls::files));
        read_all(env, text, &file, named.collect())
    };
    let apply = move |text: &str| {
        let loaded = keys(without_digest(text), &path, member_host.as_deref(), &reload_env);
        let (keys, new) = loaded.with_context(|| path.display().to_string())?;
        new.ensure_keeps(*current.lock())?;
        *current.lock() = new;
        target.set(keys);
        Ok(())
    };
    files.follow("TLS between nodes", read, apply)?;
    let authenticates = protections.lock().authenticates();
    Ok((security, authenticates))
}

fn keys(text: &str, path: &Path, member_host: Option<&str>, env: &Env) -> anyhow::Result<(Keys, Protections)> {
    let file: File = config::parse(text)?;
    let server = file.tls_server_config.and_then(ServerTls::if_configured);
    let client = match (file.tls_config, &server) {
        (None, Some(server)) if !file.plain_text_client => Some(
            server
                .as_client()
                .context("tls_config is missing: its ca_file verifies other nodes")?,
        ),
        (client, _) => client,
    };
    let protections = Protections {
        outgoing_tls: client.is_some(),
        ..server.as_ref().map(ServerTls::protections).unwrap_or_default()
    };
    let listener = (server.as_ref().map(|server| server.config(path, env).map(Arc::new)))
        .transpose()
        .context("tls_server_config")?;
    // Open connections survive a reload, so a missing name would otherwise go unnoticed until the next restart. It is
    // no error, because the other members may verify differently from this one.
    if let (Some(server), Some(client), Some(host)) = (&server, &client, member_host)
        && let Some(name) = client.required_name(host)
        && let Err(error) = server.check_name(name, path, env)
    {
        tracing::warn!(
            file = %path.display(),
            "other members may be unable to connect to this node: add {name} to its certificate's names ({error})"
        );
    }
    let client = client
        .map(|client| client_keys(client, path, env))
        .transpose()
        .context("tls_config")?;
    Ok((
        Keys {
            server: listener,
            client,
        },
        protections,
    ))
}

fn client_keys(tls: ClientTls, path: &Path, env: &Env) -> anyhow::Result<ClientKeys> {
    Ok(ClientKeys {
        config: Arc::new(tls.config(path, env)?),
        server_name: tls.server_name.filter(|name| !name.is_empty()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_grpc_tls_config_errors_name_the_problem() {
        let env = crate::env::real(tokio::runtime::Runtime::new().unwrap().handle().clone());
        for (text, phrase) in [
            ("tls_server: {}", "tls_server"),
            ("tls_config: {insecure_skip_verify: false}", "ca_file is missing"),
            ("tls_config: {ca_file: /nowhere}", "tls_config: ca_file"),
            (
                "tls_server_config: {cert_file: /nowhere, key_file: /nowhere}",
                "tls_config is missing",
            ),
            (
                "tls_server_config: {cert_file: /nowhere, key_file: /nowhere, client_ca_file: /nowhere}",
                "tls_server_config: cert_file",
            ),
        ] {
            let error = match keys(text, Path::new("/x/grpc.yml"), None, &env) {
                Ok(_) => panic!("{text} was accepted"),
                Err(error) => format!("{error:#}"),
            };
            assert!(error.contains(phrase), "{text}: {error}");
        }
        let (open, _) = keys("", Path::new("grpc.yml"), None, &env).unwrap();
        assert!(open.server.is_none() && open.client.is_none());
    }
}
