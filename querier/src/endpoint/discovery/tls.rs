//! The TLS settings that an endpoint file gives to its endpoints, as in Thanos's endpoint configuration.

use config::Node;
use proto::grpc::security::{ClientKeys, Keys, Security};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A `client_config` section. Settings that it omits are `None`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EndpointTls {
    /// Whether TLS is used.
    pub enabled: Option<bool>,
    /// Whether any certificate is accepted.
    pub insecure_skip_verify: Option<bool>,
    /// The file of trusted certificate authorities; the system's by default.
    pub ca_file: Option<String>,
    /// The client certificate.
    pub cert_file: Option<String>,
    /// The private key file of the client certificate.
    pub key_file: Option<String>,
    /// Whether `min_version` is 1.3.
    pub requires_tls13: Option<bool>,
    /// The name in the endpoint's certificate; its host by default.
    pub server_name: Option<String>,
}

/// A function that loads the certificate and key files named in an endpoint's TLS settings.
pub type LoadTls = Arc<dyn Fn(&EndpointTls) -> anyhow::Result<ClientKeys> + Send + Sync>;

impl EndpointTls {
    /// Parses a `client_config` section. Returns `None` if it has no TLS settings.
    pub(super) fn parse(client: &Node) -> anyhow::Result<Option<Self>> {
        client.check_keys(&["tls_config", "server_name", "compression"])?;
        let tls = client.get("tls_config");
        tls.check_keys(&[
            "enabled",
            "insecure_skip_verify",
            "ca_file",
            "cert_file",
            "key_file",
            "min_version",
        ])?;
        let text = |node: Node| node.text().map(|text| (!text.is_empty()).then(|| text.to_owned()));
        let parsed = Self {
            enabled: tls.get("enabled").decode()?,
            insecure_skip_verify: tls.get("insecure_skip_verify").decode()?,
            ca_file: text(tls.get("ca_file"))?,
            cert_file: text(tls.get("cert_file"))?,
            key_file: text(tls.get("key_file"))?,
            requires_tls13: match tls.get("min_version").text()? {
                "" => None,
                "1.0" | "1.1" | "1.2" => Some(false),
                "1.3" => Some(true),
                _ => anyhow::bail!(tls.get("min_version").error("expected 1.0, 1.1, 1.2 or 1.3")),
            },
            server_name: text(client.get("server_name"))?,
        };
        Ok(Some(parsed).filter(|parsed| *parsed != Self::default()))
    }

    /// Fills unset fields from `fallback`, unless `enabled` is set explicitly. Without `enabled`, TLS is on if a
    /// certificate or key file or `insecure_skip_verify` is set, or if `fallback` enables it.
    pub(super) fn or(self, fallback: &Self) -> Self {
        if self.enabled.is_some() {
            return self;
        }
        let has_files = self.ca_file.is_some() || self.cert_file.is_some() || self.key_file.is_some();
        let fallback = fallback.clone();
        Self {
            enabled: Some(has_files || self.insecure_skip_verify.is_some() || fallback.enabled == Some(true)),
            insecure_skip_verify: self.insecure_skip_verify.or(fallback.insecure_skip_verify),
            ca_file: self.ca_file.or(fallback.ca_file),
            cert_file: self.cert_file.or(fallback.cert_file),
            key_file: self.key_file.or(fallback.key_file),
            requires_tls13: self.requires_tls13.or(fallback.requires_tls13),
            server_name: self.server_name,
        }
    }
}

/// The loaded certificates and keys for each distinct TLS configuration, shared by the endpoints that use it.
#[derive(Default)]
pub(super) struct Keyring {
    pub(super) load: Option<LoadTls>,
    loaded: BTreeMap<EndpointTls, Security>,
}

impl Keyring {
    /// Reads the files again, so that new connections use renewed certificates. An error keeps the previous keys.
    pub(super) fn reload(&mut self, wanted: &BTreeSet<&EndpointTls>) {
        self.loaded.retain(|tls, _| wanted.contains(tls));
        for &tls in wanted {
            let client = match (tls.enabled, &self.load) {
                (Some(true), Some(load)) => load(tls).map(Some),
                (Some(true), None) => Err(anyhow::anyhow!("TLS per endpoint is not available here")),
                _ => Ok(None),
            };
            match client {
                Ok(client) => self
                    .loaded
                    .entry(tls.clone())
                    .or_default()
                    .set(Keys { server: None, client }),
                Err(error) => tracing::warn!("load the tls_config of an endpoint: {error:#}"),
            }
        }
    }

    /// Returns the keys for `tls`, or `None` if its files have never been read successfully.
    pub(super) fn get(&self, tls: &EndpointTls) -> Option<&Security> {
        self.loaded.get(tls)
    }
}
