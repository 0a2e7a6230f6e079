//! `http_config`, which is common to all cloud stores.

use super::{client::Transport, no_effect, tls::TlsConfig};
use anyhow::{Context, ensure};
use jiff::{Span, SpanRelativeTo};
use model::env::Env;
use object_store::client::HttpClient;
use reqwest::{Url, redirect::Policy};
use serde::Deserialize;
use std::{sync::Arc, time::Duration};
use tokio::sync::Semaphore;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
const REDIRECTS_MAX: usize = 10;

/// A duration such as `1m30s`. Zero and blank select the default.
#[derive(Debug, Default, Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct OptionalDuration(pub(super) Option<Duration>);

impl TryFrom<String> for OptionalDuration {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if matches!(&*text, "" | "0") {
            return Ok(Self(None));
        }
        let signed = text
            .parse()
            .and_then(|span: Span| span.to_duration(SpanRelativeTo::days_are_24_hours()));
        let duration = signed
            .and_then(Duration::try_from)
            .map_err(|_| "expected a duration such as 90s or 2m")?;
        Ok(Self((!duration.is_zero()).then_some(duration)))
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct HttpConfig {
    idle_conn_timeout: OptionalDuration,
    pub(super) response_header_timeout: OptionalDuration,
    tls_handshake_timeout: OptionalDuration,
    expect_continue_timeout: OptionalDuration,
    max_idle_conns: usize,
    max_idle_conns_per_host: usize,
    max_conns_per_host: u32,
    /// Accepted but ignored. Compression is always off, because `Content-Length` must be the object's size.
    #[serde(rename = "disable_compression")]
    _disable_compression: bool,
    insecure_skip_verify: bool,
    tls_config: TlsConfig,
}

pub(super) struct Clients {
    pub(super) store: HttpClient,
    /// The client for the token and metadata services that supply credentials.
    pub(super) credentials: HttpClient,
}

impl HttpConfig {
    pub(super) fn clients(&self, env: &Env) -> anyhow::Result<Clients> {
        if self.expect_continue_timeout.0.is_some() {
            no_effect(
                "config.http_config.expect_continue_timeout",
                "requests never send `Expect`",
            );
        }
        Ok(Clients {
            store: self.client(true, env)?,
            credentials: self.client(false, env)?,
        })
    }

    fn client(&self, for_store: bool, env: &Env) -> anyhow::Result<HttpClient> {
        let tls = self.tls_config.load(self.insecure_skip_verify, for_store, env);
        let idle = [self.max_idle_conns, self.max_idle_conns_per_host]
            .into_iter()
            .filter(|limit| *limit > 0);
        let redirects = Policy::custom(|attempt| {
            let is_secure = |url: &Url| url.scheme() == "https";
            match attempt.previous().iter().any(is_secure) && !is_secure(attempt.url()) {
                true => attempt.error("redirect from HTTPS to HTTP"),
                false => Policy::limited(REDIRECTS_MAX).redirect(attempt),
            }
        });
        let client = crate::builder::http_client(Some(tls.context("config.http_config.tls_config")?), redirects)
            .connect_timeout(self.tls_handshake_timeout.0.unwrap_or(CONNECT_TIMEOUT))
            .pool_idle_timeout(self.idle_conn_timeout.0.unwrap_or(IDLE_TIMEOUT))
            .pool_max_idle_per_host(idle.min().unwrap_or(usize::MAX))
            .http1_only()
            .no_gzip()
            .no_brotli()
            .no_zstd()
            .no_deflate();
        let connections = match self.max_conns_per_host {
            limit @ 1.. if for_store => limit as usize,
            _ => Semaphore::MAX_PERMITS,
        };
        Ok(HttpClient::new(Transport {
            client: client.build().context("set up the HTTP client")?,
            stall_timeout: self.response_header_timeout.0,
            connections: Arc::new(Semaphore::new(connections)),
        }))
    }
}

/// Parses `host[:port]` or a URL, whose own scheme overrides `insecure`. Errors do not quote the text.
pub(super) fn endpoint_url(text: &str, insecure: bool) -> anyhow::Result<Url> {
    let url = Url::parse(&match (text.contains("://"), insecure) {
        (true, _) => text.to_owned(),
        (false, true) => format!("http://{text}"),
        (false, false) => format!("https://{text}"),
    })?;
    ensure!(
        matches!(url.scheme(), "http" | "https")
            && !text.contains(['@', '?', '#'])
            && url.as_str().parse::<http::Uri>().is_ok(),
        "expected HOST[:PORT] or an HTTP(S) URL without credentials or a query"
    );
    Ok(url)
}

/// Validates a bucket or container name, which becomes part of a URL unescaped.
pub(super) fn check_name(key: &str, name: &str) -> anyhow::Result<()> {
    ensure!(!name.is_empty(), "{key} is missing");
    ensure!(
        name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:$".contains(c)),
        "{key} contains an invalid character; a path inside the bucket belongs in `prefix`"
    );
    Ok(())
}
