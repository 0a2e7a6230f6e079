//! Translates the `--endpoint` settings for the querier.

use super::Settings;
use model::env::Fs;
use proto::thanos::ClientTls;
use querier::{EndpointSettings, endpoint::discovery::Targets};
use std::path::PathBuf;

pub use querier::endpoint::discovery::{Discovery, Resolve, SystemDns, follow};

impl From<&Settings> for Targets {
    fn from(settings: &Settings) -> Self {
        Self {
            endpoints: settings.endpoints.clone(),
            files: settings.endpoint_files.clone(),
        }
    }
}

/// How the settings want endpoints to be spoken to.
pub fn endpoint_settings(settings: &Settings, fs: &dyn Fs) -> anyhow::Result<EndpointSettings> {
    let read = |path: &PathBuf| config::read(fs, path).map(String::into_bytes);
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
