//! Translates the `--endpoint` settings for the querier.

use super::Settings;
use model::env::Fs;
use proto::thanos::ClientTls;
use querier::{
    EndpointSettings,
    endpoint::discovery::{Targets, ToTargets},
};
use std::path::PathBuf;

pub use querier::endpoint::discovery::{Discovery, Resolve, SystemDns, follow};

impl ToTargets for Settings {
    fn to_targets(&self) -> Targets {
        Targets {
            endpoints: self.endpoints.clone(),
            files: self.endpoint_files.clone(),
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

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Args, Command, FromArgMatches};
    use membership::ToRingSettings;
    use std::sync::Arc;

    #[test]
    fn settings_behind_a_pointer_are_accepted() {
        fn read(settings: &(impl ToTargets + ToRingSettings)) -> (Vec<String>, PathBuf) {
            (settings.to_targets().endpoints, settings.to_ring_settings().data_dir)
        }
        let arguments = ["narthex", "--endpoint=store:10901", "--data.dir=here"];
        let matches = Settings::augment_args(Command::new("narthex")).get_matches_from(arguments);
        let settings = Arc::new(Box::new(Settings::from_arg_matches(&matches).unwrap()));
        assert_eq!(read(&settings), (vec!["store:10901".to_owned()], PathBuf::from("here")));
    }
}
