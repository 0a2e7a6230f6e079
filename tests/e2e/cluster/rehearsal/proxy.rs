//! HAProxy in front of the ring. It sends each request to the next ready member, over TLS.
//!
//! The harness's client has no TLS, so the proxy also has plain listeners: one for the ring, and one for each member.

use crate::cluster::rehearsal::{observe::until, plan::ring_size};
use anyhow::{Context, Result, ensure};
use loadtest::harness::{
    http::Url,
    process::{Launch, Server, free_port},
};
use std::{fs, path::Path};

pub(super) const HAPROXY: &str = "/usr/sbin/haproxy";

/// A request is sent to another member only if it got no response at all, so every error of Narthex reaches the client.
/// A stopped member leaves the rotation a second after its next check, but a slow one only after ten checks. Each
/// Prometheus that lags keeps up to 200 connections, and queries need some beyond those.
const DEFAULTS: &str = "\
global
  nbthread 1
  maxconn 1000
  tune.bufsize 65536
defaults
  mode http
  timeout connect 10s
  timeout client 5m
  timeout server 5m
  retries 0
backend ring
  balance roundrobin
  retries 3
  retry-on conn-failure empty-response
  option redispatch 1
  option httpchk GET /-/ready
  default-server check fastinter 100ms downinter 500ms fall 10 rise 1 pool-purge-delay 1m
";

/// The health checks of all members together. Each is a TLS handshake, on cores that the proxy shares with the ring.
const CHECKS_PER_SECOND: usize = 3;

pub(super) struct Proxy {
    /// The ring's address for Prometheus and the tools.
    pub(super) https: String,
    pub(super) plain: Url,
    pub(super) server: Server,
}

fn free_url() -> Result<Url> {
    Url::parse(&format!("http://127.0.0.1:{}", free_port()?))
}

impl Proxy {
    /// Starts the proxy with the certificates in `dir`. Changes each member's URL to its plain listener, which adds
    /// `token` to requests that have none.
    pub(super) fn start(dir: &Path, members: &mut [Launch], token: &str) -> Result<Self> {
        let (secure, plain, admin) = (free_url()?, free_url()?, free_url()?);
        let identity = [fs::read(dir.join("node.pem"))?, fs::read(dir.join("node.key"))?];
        fs::write(dir.join("proxy.pem"), identity.concat())?;
        let (mut text, mut listeners, shown) = (DEFAULTS.to_owned(), String::new(), dir.display());
        text += &format!("  default-server inter {}ms\n", 1000 * ring_size() / CHECKS_PER_SECOND);
        for member in members {
            let (name, address) = (&member.name, &member.url.authority);
            let server = format!("  server {name} {address} ssl verify required ca-file {shown}/ca.pem\n");
            member.url = free_url()?;
            text += &server;
            listeners += &format!(
                "listen {name}\n  bind {}\n  http-request set-header Authorization 'Bearer {token}' \
                 unless {{ req.hdr(authorization) -m found }}\n{server}",
                member.url.authority
            );
        }
        text += &format!(
            "{listeners}frontend clients\n  bind {} ssl crt {shown}/proxy.pem\n  bind {}\n  default_backend ring\n\
             frontend admin\n  bind {}\n  stats enable\n  stats uri /stats\n",
            secure.authority, plain.authority, admin.authority
        );
        let file = dir.join("haproxy.cfg");
        fs::write(&file, text)?;
        let launch = Launch {
            name: "haproxy".to_owned(),
            binary: HAPROXY.into(),
            arguments: vec!["-db".to_owned(), "-f".to_owned(), file.display().to_string()],
            environment: Vec::new(),
            url: admin,
            ready_path: "/stats",
            write_path: "",
            log: dir.join("haproxy.log"),
            data: dir.to_owned(),
        };
        Ok(Self {
            https: format!("https://{}", secure.authority),
            plain,
            server: launch.start()?,
        })
    }

    /// Waits until the health checks have put a member into `state`, which is `UP` or `DOWN`.
    pub(super) fn wait_state(&self, member: &Launch, state: &str) -> Result<()> {
        const STATUS_COLUMN: usize = 17;
        let prefix = format!("ring,{},", member.name);
        until(&format!("the proxy sees {} {state}", member.name), || {
            let table = self.server.api().get("/stats;csv")?.text();
            let row = table.lines().find(|row| row.starts_with(&prefix)).context("no row")?;
            ensure!(row.split(',').nth(STATUS_COLUMN) == Some(state), "{row}");
            Ok(())
        })
    }
}
