//! DNS lookups for discovery.

use anyhow::Context;
use futures::future::BoxFuture;
use hickory_resolver::{
    TokioResolver,
    config::{ResolverConfig, ResolverOpts},
    net::runtime::TokioRuntimeProvider,
    proto::rr::RData,
    system_conf,
};
use model::env::Fs as _;
use std::sync::Arc;
use storage::disk::Disk;
use tracing_mutex::parkinglot::Mutex;

/// Looks names up. A name without records gives an empty list; an error means that DNS gave no result.
pub trait Resolve: Send + Sync {
    /// Returns the IP addresses of a host.
    fn addresses(&self, host: String) -> BoxFuture<'_, anyhow::Result<Vec<String>>>;

    /// Returns the host and port of each target of an SRV record.
    fn services(&self, name: String) -> BoxFuture<'_, anyhow::Result<Vec<(String, u16)>>>;
}

/// The contents of `/etc/resolv.conf` and `/etc/hosts`.
type Files = [Vec<u8>; 2];

fn system_files() -> Files {
    ["/etc/resolv.conf", "/etc/hosts"].map(|path| Disk.read(path.as_ref()).unwrap_or_default())
}

#[cfg(not(target_vendor = "apple"))]
fn name_servers(resolv_conf: &[u8]) -> anyhow::Result<(ResolverConfig, ResolverOpts)> {
    // Without a name server, Go and the C library ask this machine.
    let local = |_| system_conf::parse_resolv_conf([resolv_conf, b"\nnameserver 127.0.0.1\n"].concat());
    system_conf::parse_resolv_conf(resolv_conf)
        .or_else(local)
        .context("read /etc/resolv.conf")
}

/// On macOS the file only mirrors the system's configuration.
#[cfg(target_vendor = "apple")]
fn name_servers(_resolv_conf: &[u8]) -> anyhow::Result<(ResolverConfig, ResolverOpts)> {
    system_conf::read_system_conf().context("read the system's DNS configuration")
}

/// A resolver that uses this machine's name servers.
pub struct SystemDns(Mutex<Option<(Files, Arc<TokioResolver>)>>);

impl SystemDns {
    /// Creates a resolver that follows `/etc/resolv.conf` and `/etc/hosts`. They are read at each lookup.
    pub fn new() -> anyhow::Result<Self> {
        Ok(Self(Mutex::default()))
    }

    fn current(&self) -> anyhow::Result<Arc<TokioResolver>> {
        self.resolver(system_files())
    }

    fn resolver(&self, files: Files) -> anyhow::Result<Arc<TokioResolver>> {
        let mut cached = self.0.lock();
        if let Some((_, resolver)) = cached.as_ref().filter(|(known, _)| *known == files) {
            return Ok(resolver.clone());
        }
        let (config, options) = name_servers(&files[0])?;
        let builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        let resolver = Arc::new(builder.with_options(options).build().context("set up DNS")?);
        *cached = Some((files, resolver.clone()));
        Ok(resolver)
    }

    #[cfg(test)]
    pub(super) fn with_server(server: std::net::SocketAddr) -> Self {
        use hickory_resolver::config::NameServerConfig;
        let mut name_server = NameServerConfig::udp(server.ip());
        for connection in &mut name_server.connections {
            connection.port = server.port();
        }
        let config = ResolverConfig::from_name_servers(vec![name_server]);
        let builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        Self(Mutex::new(Some((system_files(), Arc::new(builder.build().unwrap())))))
    }
}

impl Resolve for SystemDns {
    fn addresses(&self, host: String) -> BoxFuture<'_, anyhow::Result<Vec<String>>> {
        Box::pin(async move {
            let found = match self.current()?.lookup_ip(host).await {
                Err(error) if error.is_no_records_found() => return Ok(Vec::new()),
                found => found?,
            };
            Ok(found.iter().map(|address| address.to_string()).collect())
        })
    }

    fn services(&self, name: String) -> BoxFuture<'_, anyhow::Result<Vec<(String, u16)>>> {
        Box::pin(async move {
            let found = match self.current()?.srv_lookup(name).await {
                Err(error) if error.is_no_records_found() => return Ok(Vec::new()),
                found => found?,
            };
            let targets = found.answers().iter().filter_map(|record| match &record.data {
                RData::SRV(service) => {
                    let host = service.target.to_utf8();
                    Some((host.trim_end_matches('.').to_owned(), service.port))
                }
                _ => None,
            });
            Ok(targets.collect())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn resolver_needs_no_name_server_and_follows_its_file() {
        let dns = SystemDns::new().unwrap();
        let of = |text: &str| dns.resolver([text.into(), Vec::new()]).unwrap();
        assert!(Arc::ptr_eq(&of(""), &of("")));
        assert_eq!(of("nameserver 127.0.0.2\noptions ndots:4").options().ndots, 4);
    }
}
