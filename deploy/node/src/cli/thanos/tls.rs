//! Collects Thanos's TLS flags into the configuration files that Narthex reads.

use super::{
    line::Line,
    table::{CLIENT, GRPC_TLS, SERVER, WRITE_TLS},
};
use anyhow::{Result, ensure};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The keys that were set, by native flag and section.
#[derive(Default)]
pub(super) struct Sections(BTreeMap<(&'static str, &'static str), Value>);

impl Sections {
    pub(super) fn set(&mut self, place: (&'static str, &'static str), key: &str, value: &str) -> Result<()> {
        let value = match key {
            "min_version" => format!("TLS{}", value.replace('.', "")),
            "server_name" => value.to_owned(),
            _ => std::path::absolute(value)?.to_string_lossy().into_owned(),
        };
        self.0.entry(place).or_default()[key] = value.into();
        Ok(())
    }

    /// A listener's section, with Thanos's defaults; `None` without any file.
    fn server(&mut self, flag: &'static str) -> Option<Value> {
        let mut section = self.0.remove(&(flag, SERVER))?;
        if section["client_ca_file"].is_string() {
            section["client_auth_type"] = "RequireAndVerifyClientCert".into();
        }
        let section = with_min_version(section);
        (section.as_object()?.len() > 1).then_some(section)
    }

    /// Adds the files to the line.
    pub(super) fn finish(mut self, line: &mut Line) -> Result<()> {
        let (grpc, write) = (self.server(GRPC_TLS), self.server(WRITE_TLS));
        let mut client = self.0.remove(&(GRPC_TLS, CLIENT)).map(with_min_version);
        let is_receiver = line.name == "receive";
        if line.value("remote-write.client-tls-secure") == Some("true") {
            ensure!(
                client.as_ref().is_some_and(|client| client["ca_file"].is_string()),
                "--remote-write.client-tls-secure needs --remote-write.client-tls-ca, which may be the system's bundle"
            );
        } else {
            ensure!(
                client.is_none(),
                "the --remote-write.client-* flags need --remote-write.client-tls-secure"
            );
            ensure!(
                grpc.is_none() || !line.is_set("ring.file"),
                "with TLS on the gRPC listener, forwarding needs --remote-write.client-tls-secure and --remote-write.client-tls-ca"
            );
            // A process without a ring calls no other node, but the file must name an authority.
            client = grpc.as_ref().map(|server| json!({"ca_file": server["cert_file"]}));
        }
        if client.is_some() {
            ensure!(!line.is_set(GRPC_TLS), "give either --{GRPC_TLS} or Thanos's TLS flags");
            line.set_content(GRPC_TLS, &json!({SERVER: grpc, CLIENT: client}).to_string())?;
        }
        // In Thanos, --http.config does not cover the remote write listener.
        if write.is_some() || (is_receiver && line.value("http.config").is_some() && !line.is_set(WRITE_TLS)) {
            ensure!(
                !line.is_set(WRITE_TLS),
                "give either --{WRITE_TLS} or Thanos's TLS flags"
            );
            line.set_content(WRITE_TLS, &json!({SERVER: write}).to_string())?;
        }
        // Thanos's HTTP listener has no access to samples in these roles, so it must not bypass the certificates.
        let needs_certificates = [grpc, write]
            .iter()
            .flatten()
            .any(|server| server["client_ca_file"].is_string());
        if needs_certificates && (is_receiver || line.name == "rule") && !line.is_set("http.data-api") {
            line.set("http.data-api", "false");
        }
        Ok(())
    }
}

fn with_min_version(mut section: Value) -> Value {
    if section["min_version"].is_null() {
        section["min_version"] = "TLS13".into();
    }
    section
}
