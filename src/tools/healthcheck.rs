//! `narthex healthcheck`: a readiness probe for container images without a shell or curl.

use super::{exit_code, server::Credentials};
use crate::{ops::banner::say, settings::listening};
use anyhow::Context;
use clap::Args;
use std::{
    error::Error,
    io,
    iter::successors,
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

/// Returns whether a TLS request failed without showing that the server uses TLS.
fn may_be_plain(error: &reqwest::Error) -> bool {
    // An I/O error's `source` skips the error that it wraps.
    let mut causes = successors(error.source(), |&cause| match cause.downcast_ref::<io::Error>() {
        Some(wrapper) => wrapper.get_ref().map(|inner| inner as &(dyn Error + 'static)),
        None => cause.source(),
    });
    let tls = causes.find_map(|cause| cause.downcast_ref::<rustls::Error>());
    error.is_connect() && !error.is_timeout() && matches!(tls, None | Some(rustls::Error::InvalidMessage(_)))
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
                Err(error) if may_be_plain(&error) && !self.credentials.uses_tls() => {
                    client.get(format!("http://{target}")).send().await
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
