//! Collects Thanos's TLS flags into the configuration files that Narthex reads.

use super::{
    line::Line,
    table::{CLIENT, GRPC_TLS, SERVER, WRITE_TLS},
};
use anyhow::{Result, bail, ensure};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The TLS options collected so far, keyed by the native flag that names their file and by their section in that file.
#[derive(Default)]
pub(super) struct Sections(BTreeMap<(&'static str, &'static str), Value>);

impl Sections {
    pub(super) fn set(&mut self, section: (&'static str, &'static str), key: &str, value: &str) -> Result<()> {
        let value = match key {
            "min_version" => format!("TLS{}", value.replace('.', "")),
            "server_name" => value.to_owned(),
            _ => std::path::absolute(value)?.to_string_lossy().into_owned(),
        };
        self.0.entry(section).or_default()[key] = value.into();
        Ok(())
    }

    /// Removes and returns a listener's TLS section, with Thanos's defaults. Returns `None` if no TLS file was given.
    fn server(&mut self, flag: &'static str) -> Option<Value> {
        let mut section = self.0.remove(&(flag, SERVER))?;
        if section["client_ca_file"].is_string() {
            section["client_auth_type"] = "RequireAndVerifyClientCert".into();
        }
        let section = with_min_version(section);
        (section.as_object()?.len() > 1).then_some(section)
    }

    /// Turns the collected sections into in-memory configuration files, and sets the native flags that name them.
    pub(super) fn finish(mut self, line: &mut Line) -> Result<()> {
        let (grpc, write) = (self.server(GRPC_TLS), self.server(WRITE_TLS));
        let mut client = self.0.remove(&(GRPC_TLS, CLIENT)).map(with_min_version);
        let is_receiver = line.name == "receive";
        let authenticating = grpc.as_ref().filter(|server| server["client_ca_file"].is_string());
        let is_capnproto = is_receiver && capnproto(line, authenticating.is_some() || line.is_set(GRPC_TLS))?;
        if line.value("remote-write.client-tls-secure") == Some("true") {
            let client = client.get_or_insert_with(|| with_min_version(json!({})));
            client["system_roots"] = true.into();
            client["insecure_skip_verify"] = (line.value("remote-write.client-tls-skip-verify") == Some("true")).into();
        } else {
            ensure!(
                client.is_none(),
                "the --remote-write.client-* flags need --remote-write.client-tls-secure"
            );
            // A command line that replicates with Cap'n Proto has no client TLS flags, but Narthex replicates over gRPC
            // and needs them. Reuse the server certificate and skip the host name check: Helm charts give all receivers
            // one certificate, which is signed by the client CA and lacks the pod names.
            client = authenticating.filter(|_| is_capnproto).map(|server| {
                json!({
                    "cert_file": server["cert_file"], "key_file": server["key_file"],
                    "ca_file": server["client_ca_file"], "ignore_server_name": true,
                })
            });
        }
        if client.is_some() || grpc.is_some() {
            ensure!(!line.is_set(GRPC_TLS), "give either --{GRPC_TLS} or Thanos's TLS flags");
            line.set_content(
                GRPC_TLS,
                &json!({SERVER: grpc, CLIENT: client, "plain_text_client": client.is_none()}).to_string(),
            )?;
        }
        endpoint_defaults(line)?;
        // In Thanos, `--http.config` does not apply to the remote write listener, so give that listener a configuration
        // of its own.
        if write.is_some() || (is_receiver && line.value("http.config").is_some() && !line.is_set(WRITE_TLS)) {
            ensure!(
                !line.is_set(WRITE_TLS),
                "give either --{WRITE_TLS} or Thanos's TLS flags"
            );
            line.set_content(WRITE_TLS, &json!({SERVER: write}).to_string())?;
        }
        // A Thanos receiver or ruler serves no samples over its HTTP listener. If client certificates are required,
        // disable Narthex's HTTP data API too, because it would serve samples without them.
        let needs_certificates = [grpc, write]
            .iter()
            .flatten()
            .any(|server| server["client_ca_file"].is_string());
        if needs_certificates && (is_receiver || line.name == "rule") {
            line.set_default("http.data-api", "false");
        }
        Ok(())
    }
}

/// Translates a receiver's Cap'n Proto flags, and returns whether Cap'n Proto is the replication protocol.
///
/// The Cap'n Proto port has no authentication, and Helm charts always set its address. So if the gRPC listener is
/// protected, setting the address alone does not open that port.
fn capnproto(line: &mut Line, is_protected: bool) -> Result<bool> {
    const ADDRESS: &str = "cluster.capnproto-address";
    const PEERS: &str = "cluster.capnproto-peers";
    let is_chosen = match line.value("receive.replication-protocol") {
        None | Some("protobuf") => false,
        Some("capnproto") => true,
        Some(_) => bail!("--receive.replication-protocol must be protobuf or capnproto"),
    };
    if is_chosen {
        line.set_default(PEERS, "true");
    }
    if is_chosen && is_protected {
        let note =
            "--receive.replication-protocol=capnproto opens a port that takes writes without a client certificate";
        line.notes.push(note.to_owned());
    }
    match line.value("receive.capnproto-address").map(str::to_owned) {
        Some(_) if line.is_set(ADDRESS) => line
            .notes
            .push(format!("--{ADDRESS} overrides --receive.capnproto-address")),
        Some(address) if is_protected && !is_chosen => line.notes.push(format!(
            "the Cap'n Proto port stays closed, since it would bypass the TLS settings of gRPC; if Thanos routers \
             need it, add --{ADDRESS}={address}"
        )),
        Some(address) => line.set(ADDRESS, &address),
        None => {}
    }
    Ok(is_chosen)
}

/// Handles the client TLS options that the `--endpoint.tls` flags cannot express, by writing them to an endpoint file
/// as defaults for all endpoints.
fn endpoint_defaults(line: &mut Line) -> Result<()> {
    let flag = |name: &str| line.value(&format!("grpc-client-{name}"));
    let (skips, version) = (flag("tls-skip-verify") == Some("true"), flag("tls-min-version"));
    ensure!(
        version.is_none_or(|version| ["1.0", "1.1", "1.2", "1.3"].contains(&version)),
        "--grpc-client-tls-min-version must be 1.0, 1.1, 1.2 or 1.3"
    );
    if flag("tls-secure") != Some("true") || !(skips || version == Some("1.3")) {
        return Ok(());
    }
    let tls = json!({
        "enabled": true, "insecure_skip_verify": skips, "min_version": version,
        "ca_file": flag("tls-ca"), "cert_file": flag("tls-cert"), "key_file": flag("tls-key"),
    });
    let file = json!({"default_client_config": {"tls_config": tls, "server_name": flag("server-name")}});
    line.set_content("endpoint.file", &file.to_string())
}

fn with_min_version(mut section: Value) -> Value {
    if section["min_version"].is_null() {
        section["min_version"] = "TLS13".into();
    }
    section
}
