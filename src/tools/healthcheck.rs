//! `narthex healthcheck`: a readiness probe for container images without a shell or curl.

use super::{exit_code, server::Credentials};
use crate::{ops::banner::say, settings::listening};
use anyhow::Context;
use clap::Args;
use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    process::ExitCode,
    time::Duration,
};

/// Flags of `healthcheck`.
#[derive(Debug, Args)]
pub struct Healthcheck {
    /// URL to check; default: /-/ready on the port of --http.address
    #[arg(long, value_name = "URL", value_parser = super::server::server)]
    url: Option<String>,

    /// The --http.address of the process
    #[arg(long = "http.address", env = "NARTHEX_HTTP_ADDRESS", value_name = "HOST:PORT", default_value = "127.0.0.1:10902", value_parser = listening)]
    http_address: SocketAddr,

    /// Timeout in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 3.0)]
    timeout: f64,

    #[command(flatten)]
    credentials: Credentials,
}

impl Healthcheck {
    /// Runs the probe, which succeeds on a 2xx response.
    pub async fn run(self) -> anyhow::Result<ExitCode> {
        let wait = Duration::try_from_secs_f64(self.timeout).context("--timeout")?;
        let client = self.credentials.probe_client(wait)?;
        let target = ready_url(self.http_address);
        let reply = match &self.url {
            Some(url) => client.get(url).send().await,
            // Try TLS first, because a TLS listener counts plain requests as failed handshakes, which raises an alert.
            None => match client.get(format!("https://{target}")).send().await {
                Err(error) if error.is_connect() && !error.is_timeout() && !self.credentials.uses_tls() => {
                    match client.get(format!("http://{target}")).send().await {
                        Ok(response) if response.status() == reqwest::StatusCode::UPGRADE_REQUIRED => Err(error),
                        plain => plain,
                    }
                }
                secure => secure,
            },
        };
        let reply = reply.context("check readiness")?;
        let status = reply.status();
        say(format_args!(
            "{status}: {}",
            reply.text().await.unwrap_or_default().trim()
        ));
        Ok(exit_code(status.is_success()))
    }
}

/// Returns the readiness URL, without the scheme, of a local process that listens on `listening`.
fn ready_url(mut listening: SocketAddr) -> String {
    if listening.ip().is_unspecified() {
        listening.set_ip(match UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)) {
            Ok(_) => Ipv4Addr::LOCALHOST.into(),
            Err(_) => Ipv6Addr::LOCALHOST.into(),
        });
    }
    format!("{listening}/-/ready")
}
