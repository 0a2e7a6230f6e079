//! `http_config.tls_config`: server verification and the client certificate.

use super::{set_certificates_in_use, variables::non_empty};

use anyhow::{Context, ensure};
use model::env::Env;
use rustls::{
    ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme, SupportedProtocolVersion,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{self, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _},
    server::ParsedCertificate,
};
use serde::Deserialize;
use std::sync::{Arc, LazyLock};

static SYSTEM_ROOTS: LazyLock<Vec<CertificateDer<'static>>> =
    LazyLock::new(|| rustls_native_certs::load_native_certs().certs);

/// The `tls_config` section of an HTTP client, with the keys of Prometheus.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct TlsConfig {
    ca_file: String,
    cert_file: String,
    key_file: String,
    server_name: String,
    insecure_skip_verify: bool,
}

/// A verifier for `insecure_skip_verify`.
pub fn accept_any_server() -> Arc<dyn ServerCertVerifier> {
    Arc::new(Verifier::new(RootCertStore::empty(), Check::Nothing))
}

/// A verifier that accepts every server certificate of these authorities, whichever names it has.
pub fn accept_any_name(roots: RootCertStore) -> Arc<dyn ServerCertVerifier> {
    Arc::new(Verifier::new(roots, Check::Chain))
}

impl TlsConfig {
    /// Builds the TLS client configuration. `for_store` is false for credential services, to which `server_name` does
    /// not apply.
    pub fn load(&self, skip_verify: bool, for_store: bool, env: &Env) -> anyhow::Result<ClientConfig> {
        self.build(SYSTEM_ROOTS.clone(), rustls::ALL_VERSIONS, skip_verify, for_store, env)
    }

    /// Builds the TLS client configuration for HTTP/2. As in Go, `ca_file` replaces the system's authorities.
    pub fn load_for_grpc(&self, requires_tls13: bool, env: &Env) -> anyhow::Result<ClientConfig> {
        let system = if self.ca_file.is_empty() {
            SYSTEM_ROOTS.clone()
        } else {
            Vec::new()
        };
        let versions = if requires_tls13 {
            &[&rustls::version::TLS13]
        } else {
            rustls::ALL_VERSIONS
        };
        let mut config = self.build(system, versions, false, true, env)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }

    fn build(
        &self,
        mut trusted: Vec<CertificateDer<'static>>,
        versions: &[&'static SupportedProtocolVersion],
        skip_verify: bool,
        for_store: bool,
        env: &Env,
    ) -> anyhow::Result<ClientConfig> {
        let Self {
            ca_file,
            cert_file,
            key_file,
            ..
        } = self;
        ensure!(
            cert_file.is_empty() == key_file.is_empty(),
            "cert_file and key_file go together"
        );
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        if !ca_file.is_empty() {
            let own = certificates(ca_file, env)?;
            let (valid, _) = roots.add_parsable_certificates(own.iter().cloned());
            ensure!(valid > 0, "{ca_file} contains no valid certificate");
            trusted.extend(own);
        }
        let name = non_empty(&self.server_name).filter(|_| for_store);
        let provider = Arc::new(crypto::ring::default_provider());
        let name = name.map(|name| name.to_owned().try_into()).transpose();
        let check = Check::ChainAndName(name.context("server_name")?);
        let skips = skip_verify || self.insecure_skip_verify;
        let mut verifier = Verifier::new(roots, if skips { Check::Nothing } else { check });
        verifier.trusted = trusted;
        let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(versions)?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        if cert_file.is_empty() {
            return Ok(builder.with_no_client_auth());
        }
        let key = PrivateKeyDer::from_pem_slice(config::read(&*env.fs, key_file.as_ref())?.as_bytes()).ok();
        let key = key.with_context(|| format!("found no certificate and key in {cert_file} and {key_file}"))?;
        builder
            .with_client_auth_cert(certificates(cert_file, env)?, key)
            .with_context(|| format!("use the certificate {cert_file} with the key {key_file}"))
    }
}

fn certificates(path: &str, env: &Env) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let pem = config::read(&*env.fs, path.as_ref())?;
    // The parser's error is discarded, because it can quote the file, which may hold a private key.
    let found: Option<Vec<_>> = CertificateDer::pem_slice_iter(pem.as_bytes()).map(Result::ok).collect();
    let found = found.filter(|found| !found.is_empty());
    let found = found.with_context(|| format!("{path} contains no PEM certificate"))?;
    set_certificates_in_use(path.to_owned(), [(path.to_owned(), found.clone())].into());
    Ok(found)
}

/// WebPKI verification, except that a server may present a trusted certificate itself, as in Go. WebPKI alone rejects
/// the output of `openssl req -x509`, which is marked as a CA.
#[derive(Debug)]
struct Verifier {
    trusted: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    check: Check,
    algorithms: WebPkiSupportedAlgorithms,
}

#[derive(Debug, PartialEq)]
enum Check {
    Nothing,
    Chain,
    /// Verifies the chain and this name, or the host's name if it is `None`.
    ChainAndName(Option<ServerName<'static>>),
}

impl Verifier {
    fn new(roots: RootCertStore, check: Check) -> Self {
        Self {
            trusted: Vec::new(),
            roots,
            check,
            algorithms: crypto::ring::default_provider().signature_verification_algorithms,
        }
    }
}

fn is_current(certificate: &[u8], now: UnixTime) -> bool {
    x509_parser::parse_x509_certificate(certificate).is_ok_and(|(_, parsed)| {
        let validity = parsed.validity();
        (validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&(now.as_secs() as i64))
    })
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.check != Check::Nothing {
            let parsed = ParsedCertificate::try_from(leaf)?;
            if !(self.trusted.contains(leaf) && is_current(leaf, now)) {
                verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, chain, now, self.algorithms.all)?;
            }
            if let Check::ChainAndName(name) = &self.check {
                verify_server_name(&parsed, name.as_ref().unwrap_or(host))?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.check == Check::Nothing {
            true => Ok(HandshakeSignatureValid::assertion()),
            false => crypto::verify_tls12_signature(message, leaf, signature, &self.algorithms),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.check == Check::Nothing {
            true => Ok(HandshakeSignatureValid::assertion()),
            false => crypto::verify_tls13_signature(message, leaf, signature, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
