//! The flags that say where HTTP routes are served.

use super::values::{duration, listening};
use clap::Args;
use std::{net::SocketAddr, path::PathBuf, time::Duration};

/// Settings of the HTTP listeners, beyond their main address.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "General")]
pub struct ListenerSettings {
    /// Serve all routes below this path; default: the path of --web.external-url. Probes and /metrics also stay at the root
    #[arg(long = "web.route-prefix", env = "NARTHEX_WEB_ROUTE_PREFIX", value_name = "PATH", value_parser = route_prefix)]
    pub web_route_prefix: Option<String>,

    /// URL or path under which a reverse proxy shows this process; used in redirects and in the links of alerts
    #[arg(long = "web.external-url", env = "NARTHEX_WEB_EXTERNAL_URL", value_name = "URL", value_parser = external_url)]
    pub web_external_url: Option<String>,

    /// Also accept writes on this address, which serves nothing else
    #[arg(long = "remote-write.address", env = "NARTHEX_REMOTE_WRITE_ADDRESS", value_name = "HOST:PORT", value_parser = listening, help_heading = "Writing")]
    pub remote_write_address: Option<SocketAddr>,

    /// TLS and credentials of --remote-write.address; default: those of --web.config.file
    #[arg(
        long = "remote-write.web-config-file",
        env = "NARTHEX_REMOTE_WRITE_WEB_CONFIG_FILE",
        value_name = "FILE",
        help_heading = "Security"
    )]
    pub remote_write_web_config_file: Option<PathBuf>,

    /// Serve writes, queries and the other APIs on --http.address; if false, only probes and /metrics
    #[arg(long = "http.data-api", env = "NARTHEX_HTTP_DATA_API", value_name = "BOOL", num_args = 0..=1, default_value_t = true, default_missing_value = "true", action = clap::ArgAction::Set, help_heading = "Security")]
    pub http_data_api: bool,

    /// After SIGTERM, report not ready but keep serving for this long, until load balancers have noticed
    #[arg(long = "shutdown-delay", env = "NARTHEX_SHUTDOWN_DELAY", value_name = "DURATION", default_value = "0s", value_parser = duration)]
    pub(crate) shutdown_delay: Duration,
}

impl ListenerSettings {
    /// The prefix of all routes: empty, or a path without a final slash.
    pub(crate) fn route_prefix(&self) -> &str {
        self.web_route_prefix
            .as_deref()
            .or(self.external_path())
            .unwrap_or_default()
    }

    /// Returns the path of `--web.external-url`, if that is set: empty, or a path without a final slash.
    pub(crate) fn external_path(&self) -> Option<&str> {
        let url = self.web_external_url.as_deref()?;
        let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
        Some(rest.find('/').map_or("", |start| &rest[start..]))
    }

    /// The URL of the routes, for a process that listens on `address`.
    pub(crate) fn base_url(&self, address: SocketAddr, has_tls: bool) -> String {
        let scheme = if has_tls { "https" } else { "http" };
        let absolute = self.web_external_url.clone().filter(|url| url.contains("://"));
        absolute.unwrap_or_else(|| format!("{scheme}://{address}{}", self.route_prefix()))
    }
}

fn route_prefix(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "/-._~%".contains(c);
    let parts = text.split('/').filter(|part| !part.is_empty());
    match text.chars().all(is_allowed) && parts.clone().all(|part| part != "." && part != "..") {
        true => Ok(parts.flat_map(|part| ["/", part]).collect()),
        false => Err("expected a path such as /monitoring".to_owned()),
    }
}

fn external_url(text: &str) -> Result<String, String> {
    if text.starts_with('/') {
        return route_prefix(text);
    }
    let is_plain = |url: &reqwest::Url| {
        matches!(url.scheme(), "http" | "https")
            && url.username().is_empty()
            && url.query().or(url.fragment()).is_none()
    };
    let url = reqwest::Url::parse(text).ok().filter(is_plain);
    let url = url.ok_or("expected a URL such as https://example.org/monitoring, or a path")?;
    Ok(url.origin().ascii_serialization() + &route_prefix(url.path())?)
}
