//! The address of the process that a tool calls, and an HTTP client for it.

use anyhow::{Context, bail, ensure};
use clap::Args;
use config::Secret;
use reqwest::{
    Certificate, Client, ClientBuilder, Identity, RequestBuilder, Url,
    header::{AUTHORIZATION, HeaderValue},
};
use serde_json::Value;
use std::{path::PathBuf, time::Duration};

/// Parses the HTTP address of a process: `HOST:PORT`, or a URL with optional user and password.
pub(super) fn server(text: &str) -> Result<String, String> {
    let url = match text.contains("://") {
        true => text.to_owned(),
        false => format!("http://{text}"),
    };
    match Url::parse(&url) {
        Ok(parsed) if parsed.has_host() && parsed.scheme().starts_with("http") => {
            Ok(url.trim_end_matches('/').to_owned())
        }
        _ => Err("examples: 127.0.0.1:10902, https://user:password@narthex.example:10902".to_owned()),
    }
}

/// Returns `url` without its user and password, for messages.
pub(super) fn shown(url: &str) -> String {
    let Ok(mut parsed) = Url::parse(url) else {
        return url.to_owned();
    };
    // Neither call fails for a URL that has a host.
    let _ = (parsed.set_username(""), parsed.set_password(None));
    parsed.into()
}

/// Sends a request to the JSON API at `url`. An error response becomes an error with its message.
pub(super) async fn call(request: RequestBuilder, url: &str) -> anyhow::Result<Value> {
    let url = shown(url);
    let response = request.send().await.with_context(|| format!("request {url}"))?;
    let status = response.status();
    let body = response
        .text()
        .await
        .with_context(|| format!("read the response of {url}"))?;
    let json: Option<Value> = serde_json::from_str(&body).ok();
    match json {
        Some(json) if status.is_success() => Ok(json),
        Some(json) if json["error"].is_string() => bail!("{}", json["error"].as_str().unwrap_or_default()),
        _ => bail!("{url} answered {status}: {}", body.trim()),
    }
}

/// How a tool authenticates to the process, and verifies it.
#[derive(Debug, Args)]
#[command(next_help_heading = "Authentication")]
pub(super) struct Credentials {
    /// Bearer token; prefer the variable or --token-file, since other users can see a command line
    #[arg(
        long,
        global = true,
        env = "NARTHEX_TOKEN",
        hide_env_values = true,
        value_name = "TOKEN"
    )]
    token: Option<Secret>,

    /// File that contains the bearer token
    #[arg(long, global = true, env = "NARTHEX_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,

    /// PEM file with the authorities that sign the server's certificate
    #[arg(long = "tls.ca", global = true, env = "NARTHEX_TLS_CA", value_name = "FILE")]
    ca: Option<PathBuf>,

    /// PEM file with the client certificate
    #[arg(long = "tls.cert", global = true, env = "NARTHEX_TLS_CERT", value_name = "FILE")]
    cert: Option<PathBuf>,

    /// PEM file with the client certificate's private key
    #[arg(long = "tls.key", global = true, env = "NARTHEX_TLS_KEY", value_name = "FILE")]
    key: Option<PathBuf>,

    /// Reach the server through the proxy of the environment variables
    #[arg(long, global = true)]
    proxy_from_environment: bool,
}

/// How a tool authenticates to the server that `--from` names, and verifies it.
#[derive(Debug, Args)]
#[command(next_help_heading = "Authentication to the source")]
pub(super) struct SourceCredentials {
    /// Bearer token; prefer the variable or --from.token-file
    #[arg(
        long = "from.token",
        env = "NARTHEX_FROM_TOKEN",
        hide_env_values = true,
        value_name = "TOKEN"
    )]
    from_token: Option<Secret>,

    /// File that contains the bearer token
    #[arg(long = "from.token-file", value_name = "FILE")]
    from_token_file: Option<PathBuf>,

    /// PEM file with the authorities that sign the source's certificate
    #[arg(long = "from.tls.ca", value_name = "FILE")]
    from_ca: Option<PathBuf>,

    /// PEM file with the client certificate
    #[arg(long = "from.tls.cert", value_name = "FILE")]
    from_cert: Option<PathBuf>,

    /// PEM file with the client certificate's private key
    #[arg(long = "from.tls.key", value_name = "FILE")]
    from_key: Option<PathBuf>,
}

impl SourceCredentials {
    /// Returns these credentials. They share only the use of a proxy with the `other` server's.
    pub(super) fn beside(&self, other: &Credentials) -> Credentials {
        Credentials {
            token: self.from_token.clone(),
            token_file: self.from_token_file.clone(),
            ca: self.from_ca.clone(),
            cert: self.from_cert.clone(),
            key: self.from_key.clone(),
            proxy_from_environment: other.proxy_from_environment,
        }
    }
}

impl Credentials {
    pub(super) fn uses_tls(&self) -> bool {
        self.ca.is_some() || self.cert.is_some()
    }

    /// Returns a text that tells these credentials from others. It may contain the token.
    pub(super) fn identity(&self) -> String {
        let read = |path: &Option<PathBuf>| path.as_ref().and_then(|path| std::fs::read_to_string(path).ok());
        let token = self.token.as_ref().map(|token| token.expose().to_owned());
        format!(
            "{:?} {:?}",
            token.or(read(&self.token_file)).as_deref().map(str::trim),
            self.cert
        )
    }

    /// A client for `url` that gives up after `timeout`.
    pub(super) fn client(&self, url: &str, timeout: Duration) -> anyhow::Result<Client> {
        // TLS settings from environment variables may be meant for another server, so they require HTTPS only if a
        // secret would otherwise be sent in plain text.
        let is_flag = |path: &Option<PathBuf>, name| *path != std::env::var_os(name).map(PathBuf::from);
        let has_secret = self.token.is_some() || self.token_file.is_some() || url.contains('@');
        let is_meant = has_secret || is_flag(&self.ca, "NARTHEX_TLS_CA") || is_flag(&self.cert, "NARTHEX_TLS_CERT");
        ensure!(
            url.starts_with("https:") || !(self.uses_tls() && is_meant),
            "--tls.ca and --tls.cert need an https:// address, also as NARTHEX_TLS_CA and NARTHEX_TLS_CERT"
        );
        self.builder(timeout)?.build().context("build an HTTP client")
    }

    /// Returns a client for health probes. It verifies the server's certificate only if a CA is configured or a token
    /// is sent.
    pub(super) fn probe_client(&self, timeout: Duration) -> anyhow::Result<Client> {
        let verifies = self.ca.is_some() || self.token.is_some() || self.token_file.is_some();
        self.builder(timeout)?
            .tls_danger_accept_invalid_certs(!verifies)
            .build()
            .context("build an HTTP client")
    }

    pub(super) fn builder(&self, timeout: Duration) -> anyhow::Result<ClientBuilder> {
        let read = |path: &PathBuf| std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()));
        let mut builder = objstore::http_client(None, reqwest::redirect::Policy::default()).timeout(timeout);
        // A proxy that is set for the bucket often cannot reach the server, and would see the token.
        if !self.proxy_from_environment {
            builder = builder.no_proxy();
        }
        let token = match (&self.token, &self.token_file) {
            (Some(_), Some(_)) => bail!("give either --token or --token-file"),
            (None, Some(path)) => Some(read(path)?.into()),
            (token, None) => token.clone(),
        };
        if let Some(token) = token {
            let mut value = HeaderValue::try_from(format!("Bearer {}", token.expose().trim())).context("the token")?;
            value.set_sensitive(true);
            builder = builder.default_headers([(AUTHORIZATION, value)].into_iter().collect());
        }
        if let Some(path) = &self.ca {
            builder = builder.tls_certs_only(Certificate::from_pem_bundle(read(path)?.as_bytes()).context("--tls.ca")?);
        }
        Ok(match (&self.cert, &self.key) {
            (None, None) => builder,
            (Some(cert), Some(key)) => {
                let identity = Identity::from_pem(format!("{}\n{}", read(cert)?, read(key)?).as_bytes());
                builder.identity(identity.ok().context("--tls.cert or --tls.key has no valid PEM data")?)
            }
            _ => bail!("give --tls.cert and --tls.key together"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_address_may_be_host_and_port_or_a_url() {
        assert_eq!(server("127.0.0.1:10902"), Ok("http://127.0.0.1:10902".to_owned()));
        assert_eq!(server("localhost:10902/"), Ok("http://localhost:10902".to_owned()));
        let secret = server("https://ann:pass@example.org:1/x").unwrap();
        assert_eq!(shown(&secret), "https://example.org:1/x");
        for wrong in ["", "http://", "ftp://a", "a b"] {
            assert!(server(wrong).is_err(), "{wrong:?} was accepted");
        }
    }
}
