//! Translates the `--endpoint` settings for the querier.

use super::Settings;
use model::env::{Env, Fs};
use proto::{grpc::security::ClientKeys, thanos::ClientTls};
use querier::{
    EndpointSet, EndpointSettings,
    endpoint::discovery::{self, EndpointTls, Targets},
};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use std::{path::PathBuf, sync::Arc, time::Duration};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use querier::endpoint::discovery::{Discovery, Resolve, SystemDns};

impl Settings {
    /// The endpoints that flags name.
    pub(crate) fn targets(&self) -> Targets {
        let name = |path: &Option<PathBuf>| path.as_ref().map(|path| path.to_string_lossy().into_owned());
        let tls = EndpointTls {
            enabled: Some(self.endpoint_tls),
            ca_file: name(&self.endpoint_tls_ca),
            cert_file: name(&self.endpoint_tls_cert),
            key_file: name(&self.endpoint_tls_key),
            ..Default::default()
        };
        Targets {
            endpoints: self.endpoints.clone(),
            files: self.endpoint_files.clone(),
            tls,
        }
    }
}

/// Calls [`discovery::follow`], with a loader for the TLS settings that endpoint files contain.
pub fn follow(
    discovery: Discovery,
    set: Arc<EndpointSet>,
    interval: Duration,
    env: &Env,
    stop: CancellationToken,
) -> watch::Receiver<bool> {
    let files = env.clone();
    let load = Arc::new(move |tls: &EndpointTls| load_tls(tls, &files));
    discovery::follow(discovery.with_tls(load), set, interval, env, stop)
}

fn load_tls(tls: &EndpointTls, env: &Env) -> anyhow::Result<ClientKeys> {
    let [ca, cert, key] = [&tls.ca_file, &tls.cert_file, &tls.key_file].map(|file| file.as_deref().unwrap_or_default());
    let skips = tls.insecure_skip_verify == Some(true);
    let section = serde_json::json!({"ca_file": ca, "cert_file": cert, "key_file": key, "insecure_skip_verify": skips});
    let section: objstore::TlsConfig = serde_json::from_value(section)?;
    Ok(ClientKeys {
        config: Arc::new(section.load_for_grpc(tls.requires_tls13 == Some(true), env)?),
        server_name: tls.server_name.clone(),
    })
}

/// Returns the timeout, TLS and tenant settings for connections to endpoints.
pub fn endpoint_settings(settings: &Settings, fs: &dyn Fs) -> anyhow::Result<EndpointSettings> {
    let read = |path: &PathBuf| -> anyhow::Result<_> {
        let pem = config::read(fs, path)?.into_bytes();
        let found = Vec::from_iter(CertificateDer::pem_slice_iter(&pem).flatten());
        let place = path.display().to_string();
        objstore::set_certificates_in_use(format!("--endpoint.tls {place}"), [(place, found)].into());
        Ok(pem)
    };
    let certificate = settings.endpoint_tls_cert.as_ref().map(read).transpose()?;
    let key = settings.endpoint_tls_key.as_ref().map(read).transpose()?;
    let tls = ClientTls {
        authority: settings.endpoint_tls_ca.as_ref().map(read).transpose()?,
        identity: certificate.zip(key),
        server_name: settings.endpoint_tls_server_name.clone(),
    };
    Ok(EndpointSettings {
        timeout: settings.endpoint_timeout,
        tls: settings.endpoint_tls.then_some(tls),
        default_tenant: settings.tenancy.default_tenant()?,
        ..EndpointSettings::default()
    })
}
