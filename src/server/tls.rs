//! Builds rustls configurations for servers and clients from Prometheus's TLS sections.
//!
//! Relative file names are resolved against the directory of the configuration file.

pub(crate) mod certificate;
pub(crate) mod expiry;
mod allowed_sans;
mod protections;

pub(crate) use protections::Protections;

use allowed_sans::AllowedSans;
use anyhow::{Context, anyhow, bail, ensure};
use config::{Secret, reload};
use model::env::Env;
use rustls::{
    ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion,
    client::verify_server_name,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    server::{ParsedCertificate, WebPkiClientVerifier, danger::ClientCertVerifier},
};
use serde::Deserialize;
use std::{
    cell::RefCell,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    path::{Path, PathBuf},
    sync::Arc,
};

/// `tls_server_config`: TLS of a listener. Each PEM value is given inline or as a file; empty means unset.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ServerTls {
    cert: Secret,
    cert_file: PathBuf,
    key: Secret,
    key_file: PathBuf,
    client_ca: Secret,
    client_ca_file: PathBuf,
    client_auth_type: Option<ClientAuth>,
    client_allowed_sans: Option<Vec<String>>,
    min_version: Option<Version>,
    max_version: Option<Version>,
    cipher_suites: Vec<String>,
    curve_preferences: Vec<String>,
    prefer_server_cipher_suites: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
enum ClientAuth {
    #[serde(rename = "NoClientCert", alias = "")]
    Off,
    #[serde(rename = "VerifyClientCertIfGiven")]
    Optional,
    #[serde(rename = "RequireAndVerifyClientCert")]
    Required,
    #[serde(
        rename = "RequestClientCert",
        alias = "RequireAnyClientCert",
        alias = "RequireClientCert"
    )]
    Unverified,
}

#[derive(Debug, Clone, Copy, PartialEq, PartialOrd, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum Version {
    Tls10,
    Tls11,
    Tls12,
    Tls13,
}

/// `tls_config`: TLS of outgoing connections.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClientTls {
    ca: Secret,
    ca_file: PathBuf,
    cert: Secret,
    cert_file: PathBuf,
    key: Secret,
    key_file: PathBuf,
    pub(crate) server_name: Option<String>,
    min_version: Option<Version>,
    max_version: Option<Version>,
    /// Whether the system's certificate authorities are trusted when no CA is configured.
    system_roots: bool,
    insecure_skip_verify: bool,
    /// If set, the server's certificate must be signed by a trusted CA, but the names in it are not checked.
    ignore_server_name: bool,
}

/// Returns `text` preceded by a comment line with a digest of the `named` files, so that the reloader notices a change
/// in any of them. The text comes last, because the reloader detects truncation at the end.
pub fn read_all(env: &Env, text: String, path: &Path, named: Vec<&Path>) -> anyhow::Result<String> {
    let mut digest = DefaultHasher::new();
    for named in named {
        read_named(env, path, named)?.hash(&mut digest);
    }
    Ok(format!("# {:x}\n{text}", digest.finish()))
}

/// Removes the digest line that [`read_all`] has added, and returns the original text.
pub(crate) fn without_digest(text: &str) -> &str {
    text.split_once('\n').map_or(text, |(_, text)| text)
}

impl ServerTls {
    /// Returns the files that the section names.
    pub fn files(&self) -> Vec<&Path> {
        given([&self.cert_file, &self.key_file, &self.client_ca_file])
    }

    /// Returns `None` if the section has no settings, which means plain text as in Prometheus.
    pub(crate) fn if_configured(self) -> Option<Self> {
        Some(self).filter(|tls| *tls != Self::default())
    }

    pub(crate) fn protections(&self) -> Protections {
        let restricts_sans = self.client_allowed_sans.is_some();
        Protections {
            tls: true,
            verifies_certificates: matches!(self.client_auth_type, Some(ClientAuth::Optional | ClientAuth::Required)),
            requires_certificate: self.client_auth_type == Some(ClientAuth::Required) || restricts_sans,
            restricts_sans,
            ..Protections::default()
        }
    }

    /// Returns client TLS settings that use this server's certificate and trust its client CA; `None` if it has no
    /// client CA.
    pub(crate) fn as_client(&self) -> Option<ClientTls> {
        let Self {
            cert,
            cert_file,
            key,
            key_file,
            client_ca: ca,
            client_ca_file: ca_file,
            ..
        } = self.clone();
        let has_authority = !(ca.is_empty() && ca_file.as_os_str().is_empty());
        has_authority.then(|| ClientTls {
            ca,
            ca_file,
            cert,
            cert_file,
            key,
            key_file,
            ..ClientTls::default()
        })
    }

    /// The rustls configuration; `path` is the file that contains the section.
    pub fn config(&self, path: &Path, env: &Env) -> anyhow::Result<ServerConfig> {
        let pem = Pem::new(path, env);
        let identity = pem.identity((&self.cert, &self.cert_file), (&self.key, &self.key_file))?;
        let (certificates, key) = identity.context("cert_file is missing")?;
        if !self.cipher_suites.is_empty() || !self.curve_preferences.is_empty() {
            tracing::warn!(file = %path.display(), "cipher_suites and curve_preferences have no effect: only AEAD suites with forward secrecy are offered");
        }
        let mut config = ServerConfig::builder_with_protocol_versions(&versions(self.min_version, self.max_version)?)
            .with_client_cert_verifier(self.verifier(&pem)?)
            .with_single_cert(certificates, key)
            .context("cert_file and key_file")?;
        config.ignore_client_order = self.prefer_server_cipher_suites;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        pem.put_in_use("tls_server_config");
        Ok(config)
    }

    /// Fails unless the certificate is valid for `name`, a host name or an IP address.
    pub(crate) fn check_name(&self, name: &str, path: &Path, env: &Env) -> anyhow::Result<()> {
        let chain = Pem::new(path, env).certificates("cert", (&self.cert, &self.cert_file))?;
        let own = ParsedCertificate::try_from(chain.first().context("cert_file is missing")?)?;
        Ok(verify_server_name(&own, &ServerName::try_from(name)?)?)
    }

    fn verifier(&self, pem: &Pem<'_>) -> anyhow::Result<Arc<dyn ClientCertVerifier>> {
        let roots = pem.authorities("client_ca", (&self.client_ca, &self.client_ca_file))?;
        let builder = roots.map(|roots| WebPkiClientVerifier::builder(Arc::new(roots)));
        let inner = match (self.client_auth_type.unwrap_or(ClientAuth::Off), builder) {
            (ClientAuth::Off, None) if self.client_allowed_sans.is_none() => WebPkiClientVerifier::no_client_auth(),
            (ClientAuth::Off, _) => {
                bail!("client_ca_file and client_allowed_sans need a client_auth_type that verifies certificates")
            }
            (ClientAuth::Unverified, _) => bail!(
                "client_auth_type must verify certificates: use VerifyClientCertIfGiven or RequireAndVerifyClientCert"
            ),
            (_, None) => bail!("client_ca_file is missing"),
            (ClientAuth::Optional, Some(builder)) => builder.allow_unauthenticated().build()?,
            (ClientAuth::Required, Some(builder)) => builder.build()?,
        };
        Ok(match self.client_allowed_sans.clone() {
            Some(allowed) => Arc::new(AllowedSans { inner, allowed }),
            None => inner,
        })
    }
}

impl ClientTls {
    /// Settings from flags. Without `ca`, the system's authorities are trusted.
    pub(crate) fn from_files(ca: Option<PathBuf>, cert: Option<PathBuf>, key: Option<PathBuf>) -> Self {
        let [ca_file, cert_file, key_file] = [ca, cert, key].map(Option::unwrap_or_default);
        Self {
            ca_file,
            cert_file,
            key_file,
            system_roots: true,
            ..Self::default()
        }
    }

    /// Returns the files that the section names.
    pub fn files(&self) -> Vec<&Path> {
        given([&self.ca_file, &self.cert_file, &self.key_file])
    }

    /// Returns the name that the certificate of a server at `host` must have; `None` if names are not checked.
    pub(crate) fn required_name<'a>(&'a self, host: &'a str) -> Option<&'a str> {
        let name = self.server_name.as_deref().filter(|name| !name.is_empty());
        (!self.insecure_skip_verify && !self.ignore_server_name).then(|| name.unwrap_or(host))
    }

    /// The rustls configuration, for HTTP/2; `path` is the file that contains the section.
    pub fn config(&self, path: &Path, env: &Env) -> anyhow::Result<ClientConfig> {
        let pem = Pem::new(path, env);
        let mut roots = pem
            .authorities("ca", (&self.ca, &self.ca_file))?
            .unwrap_or_else(RootCertStore::empty);
        if roots.is_empty() {
            ensure!(!self.ignore_server_name, "ignore_server_name needs a ca_file");
            ensure!(self.system_roots || self.insecure_skip_verify, "ca_file is missing");
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        let versions = versions(self.min_version, self.max_version)?;
        let builder = ClientConfig::builder_with_protocol_versions(&versions).with_root_certificates(roots.clone());
        let mut config = match pem.identity((&self.cert, &self.cert_file), (&self.key, &self.key_file))? {
            None => builder.with_no_client_auth(),
            Some((certificates, key)) => builder
                .with_client_auth_cert(certificates, key)
                .context("cert_file and key_file")?,
        };
        if self.insecure_skip_verify {
            tracing::warn!(file = %path.display(), "insecure_skip_verify is set: servers are not authenticated");
            config
                .dangerous()
                .set_certificate_verifier(objstore::accept_any_server());
        } else if self.ignore_server_name {
            config
                .dangerous()
                .set_certificate_verifier(objstore::accept_any_name(roots));
        }
        config.alpn_protocols = vec![b"h2".to_vec()];
        pem.put_in_use("tls_config");
        Ok(config)
    }
}

fn given(files: [&Path; 3]) -> Vec<&Path> {
    files.into_iter().filter(|file| !file.as_os_str().is_empty()).collect()
}

/// Reads a file that the configuration file at `path` names.
fn read_named(env: &Env, path: &Path, named: &Path) -> anyhow::Result<String> {
    // Reject PEM text given as a file name, because the "file not found" error would print it.
    ensure!(
        !named.to_string_lossy().contains("-----"),
        "a file name contains PEM text; use the key without _file"
    );
    reload::read(env, &path.parent().unwrap_or(Path::new("")).join(named))
}

/// The values of a pair of keys such as `cert` and `cert_file`.
type InlineOrFile<'a> = (&'a Secret, &'a Path);

type Chain = Vec<CertificateDer<'static>>;

/// Reads the certificates and keys named in the configuration file at `path`. Errors never quote their content.
struct Pem<'a> {
    path: &'a Path,
    env: &'a Env,
    loaded: RefCell<objstore::Certificates>,
}

impl<'a> Pem<'a> {
    fn new(path: &'a Path, env: &'a Env) -> Self {
        let loaded = RefCell::default();
        Self { path, env, loaded }
    }

    /// Records that `section` of the file now uses the certificates that were read.
    fn put_in_use(self, section: &str) {
        objstore::set_certificates_in_use(format!("{} {section}", self.path.display()), self.loaded.into_inner());
    }

    fn certificates(&self, key: &str, value @ (_, file): InlineOrFile<'_>) -> anyhow::Result<Chain> {
        let place = match file.as_os_str().is_empty() {
            true => format!("{key} in {}", self.path.display()),
            false => self.path.with_file_name("").join(file).display().to_string(),
        };
        let chain: Chain = self.read(key, value)?;
        self.loaded.borrow_mut().insert(place, chain.clone());
        Ok(chain)
    }

    /// Reads all PEM objects of type `T` from the inline value or the file. Fails if the value is set but contains
    /// none.
    fn read<T: PemObject>(&self, key: &str, (inline, file): InlineOrFile<'_>) -> anyhow::Result<Vec<T>> {
        let (key, text) = match (inline.is_empty(), file.as_os_str().is_empty()) {
            (true, true) => return Ok(Vec::new()),
            (false, false) => bail!("give either {key} or {key}_file"),
            (false, true) => (key.to_owned(), Ok(inline.clone())),
            (true, false) => (
                format!("{key}_file"),
                read_named(self.env, self.path, file).map(Secret::from),
            ),
        };
        let text = text.context(key.clone())?;
        let objects = T::pem_slice_iter(text.expose().as_bytes()).collect::<Result<Vec<T>, _>>();
        objects
            .ok()
            .filter(|objects| !objects.is_empty())
            .ok_or_else(|| anyhow!("{key}: no valid PEM data of the expected kind"))
    }

    fn identity(
        &self,
        cert: InlineOrFile<'_>,
        key: InlineOrFile<'_>,
    ) -> anyhow::Result<Option<(Chain, PrivateKeyDer<'static>)>> {
        match [cert, key].map(|(inline, file)| inline.is_empty() && file.as_os_str().is_empty()) {
            [true, true] => Ok(None),
            [true, false] => bail!("cert_file is missing"),
            [false, true] => bail!("key_file is missing"),
            [false, false] => Ok(Some((
                self.certificates("cert", cert)?,
                self.read("key", key)?.remove(0),
            ))),
        }
    }

    fn authorities(&self, key: &str, value: InlineOrFile<'_>) -> anyhow::Result<Option<RootCertStore>> {
        let mut roots = RootCertStore::empty();
        for authority in self.certificates(key, value)? {
            roots.add(authority).context(key.to_owned())?;
        }
        Ok(Some(roots).filter(|roots| !roots.is_empty()))
    }
}

fn versions(min: Option<Version>, max: Option<Version>) -> anyhow::Result<Vec<&'static SupportedProtocolVersion>> {
    let allowed = min.unwrap_or(Version::Tls12)..=max.unwrap_or(Version::Tls13);
    if *allowed.start() < Version::Tls12 {
        tracing::warn!("min_version below TLS12 has no effect: older versions are not supported");
    }
    let all = [
        (Version::Tls12, &rustls::version::TLS12),
        (Version::Tls13, &rustls::version::TLS13),
    ];
    let versions: Vec<_> = all
        .into_iter()
        .filter(|(name, _)| allowed.contains(name))
        .map(|(_, version)| version)
        .collect();
    ensure!(
        !versions.is_empty(),
        "min_version and max_version allow neither TLS12 nor TLS13"
    );
    Ok(versions)
}
