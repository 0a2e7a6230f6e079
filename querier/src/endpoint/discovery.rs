//! Endpoint discovery from static addresses, files and DNS.
//!
//! A file or name that cannot be read keeps its last result, and responses warn that endpoints may be missing. A name that
//! never resolved, or repeatedly has no records (NXDOMAIN), stays in the list under its own name,
//! so that the querier reports it as failed.

mod dns;
mod tls;

pub use dns::{Resolve, SystemDns};
pub use tls::{EndpointTls, LoadTls};

use super::EndpointSet;
use anyhow::Context;
use config::Node;
use model::{
    env::{Env, Fs},
    glob::Glob,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Most files that one pattern may match.
const FILES_MAX: usize = 1000;

/// Consecutive failed lookups of a previously resolved name after which responses carry a warning. A name without known
/// addresses causes a warning at once. If the name has no records, its old addresses are also dropped at this limit.
const LOOKUP_FAILURES_MAX: u32 = 3;

/// A parsed value of `--endpoint`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Spec {
    /// `host:port`, resolved when connecting.
    Plain(String),
    /// `dns+host:port`: all addresses of the host.
    Addresses(String, u16),
    /// `dnssrv+name[:port]`: all targets of the service. A port overrides those in the records.
    Services(String, Option<u16>),
}

impl Spec {
    fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if text.contains('@') {
            return Err("an endpoint is HOST:PORT, without a user or password".to_owned());
        }
        if let Some(name) = text.strip_prefix("dnssrv+").or_else(|| text.strip_prefix("dnssrvnoa+")) {
            let (name, port) = name
                .split_once(':')
                .map_or((name, None), |(name, port)| (name, Some(port)));
            let port = port
                .map(str::parse)
                .transpose()
                .map_err(|_| format!("{text:?} has an invalid port"))?;
            return match name {
                "" => Err(format!(
                    "{text:?} names no service; an example is dnssrv+_grpc._tcp.receive.example.org"
                )),
                name => Ok(Spec::Services(name.to_owned(), port)),
            };
        }
        let (dns, host_port) = match text.strip_prefix("dns+").or_else(|| text.strip_prefix("dnsdualstack+")) {
            Some(host_port) => (true, host_port),
            None => (false, text),
        };
        let parts = host_port
            .rsplit_once(':')
            .and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
        match parts {
            Some((host, port)) if !host.is_empty() && !host.contains(['/', ' ']) => Ok(match dns {
                true => Spec::Addresses(host.to_owned(), port),
                false => Spec::Plain(host_port.to_owned()),
            }),
            _ => Err(format!(
                "invalid endpoint {text:?}: expected HOST:PORT, dns+HOST:PORT or dnssrv+NAME"
            )),
        }
    }
}

/// The last valid content of an endpoint file.
#[derive(Default)]
struct Listed {
    text: String,
    specs: Vec<Spec>,
    /// The `client_config` of the endpoints that have one.
    tls: BTreeMap<Spec, EndpointTls>,
    default_tls: Option<EndpointTls>,
}

/// The configured sources of endpoints.
#[derive(Debug, Clone, Default)]
pub struct Targets {
    /// Values of `--endpoint`.
    pub endpoints: Vec<String>,
    /// Values of `--endpoint.file`.
    pub files: Vec<PathBuf>,
    /// The TLS settings from flags, which supply defaults for an endpoint's `client_config`.
    pub tls: EndpointTls,
}

/// Resolves [`Targets`] to addresses.
pub struct Discovery {
    fixed: Vec<Spec>,
    files: Vec<PathBuf>,
    fs: Arc<dyn Fs>,
    dns: Arc<dyn Resolve>,
    /// The last result of each DNS name. `listed` holds the last valid content of each file.
    names: BTreeMap<Spec, Vec<String>>,
    listed: BTreeMap<PathBuf, Listed>,
    /// Consecutive failed lookups of each name.
    failures: BTreeMap<Spec, u32>,
    /// Why the last round may have missed endpoints.
    gaps: Vec<String>,
    flag_tls: EndpointTls,
    /// The TLS settings that endpoint files gave to addresses in the last discovery round.
    tls: BTreeMap<String, EndpointTls>,
    keyring: tls::Keyring,
}

impl Discovery {
    /// Creates the discovery for `targets`. An invalid address in a flag is an error; one in a file is logged later.
    pub fn new(targets: Targets, fs: Arc<dyn Fs>, dns: Arc<dyn Resolve>) -> anyhow::Result<Self> {
        let fixed = targets.endpoints.iter().map(|text| Spec::parse(text));
        let fixed = fixed.collect::<Result<Vec<Spec>, String>>().map_err(anyhow::Error::msg);
        Ok(Self {
            fixed: fixed?,
            files: targets.files,
            fs,
            dns,
            names: BTreeMap::new(),
            listed: BTreeMap::new(),
            failures: BTreeMap::new(),
            gaps: Vec::new(),
            flag_tls: targets.tls,
            tls: BTreeMap::new(),
            keyring: tls::Keyring::default(),
        })
    }

    /// Lets endpoint files turn on TLS. Without it, such endpoints are left out with a warning.
    #[must_use]
    pub fn with_tls(mut self, load: LoadTls) -> Self {
        self.keyring.load = Some(load);
        self
    }

    /// Returns the TLS settings that the endpoint files give to an endpoint. The defaults of the file that lists it
    /// take precedence over those of other files.
    fn tls_of(&self, spec: &Spec) -> Option<EndpointTls> {
        let own = self.listed.values().find(|listed| listed.specs.contains(spec));
        let in_order = self.files.iter().filter_map(|path| self.listed.get(path));
        let mut files = own.into_iter().chain(in_order).chain(self.listed.values());
        let default = files.find_map(|listed| listed.default_tls.clone());
        let default = default.map(|tls| tls.or(&EndpointTls::default()));
        match self.listed.values().find_map(|listed| listed.tls.get(spec)) {
            Some(tls) => Some(tls.clone().or(default.as_ref().unwrap_or(&self.flag_tls))),
            None => default,
        }
    }

    /// Runs one round of discovery and replaces the endpoints of `set` with the result.
    async fn update(&mut self, set: &EndpointSet) {
        let before = std::mem::take(&mut self.tls);
        let mut addresses = self.addresses().await;
        self.keyring.reload(&self.tls.values().collect());
        for (address, _) in self.tls.iter().filter(|(_, tls)| self.keyring.get(tls).is_none()) {
            addresses.remove(address);
            self.gaps
                .push(format!("the tls_config of endpoint {address:?} cannot be loaded"));
        }
        let update = |addresses| {
            set.update_with(addresses, |address, settings| {
                let security = self.tls.get(address).and_then(|tls| self.keyring.get(tls));
                settings.between_nodes = security.cloned().or(settings.between_nodes.take());
            });
        };
        let mut unchanged = addresses.clone();
        unchanged.retain(|address| before.get(address) == self.tls.get(address) || set.endpoint(address).is_none());
        if unchanged.len() < addresses.len() {
            set.set_discovery_gaps(vec!["endpoints are reconnecting with new TLS settings".to_owned()]);
            update(&unchanged);
        }
        update(&addresses);
        set.set_discovery_gaps(self.gaps.clone());
    }

    /// Rereads the files, resolves the names and returns the current addresses.
    pub async fn addresses(&mut self) -> BTreeSet<String> {
        self.gaps.clear();
        self.tls.clear();
        self.read_files();
        let listed = self.listed.values().flat_map(|listed| &listed.specs);
        let specs: BTreeSet<Spec> = self.fixed.iter().chain(listed).cloned().collect();
        self.names.retain(|spec, _| specs.contains(spec));
        self.failures.retain(|spec, _| specs.contains(spec));
        let mut addresses = BTreeSet::new();
        let has_tls = (self.listed.values()).any(|listed| listed.default_tls.is_some() || !listed.tls.is_empty());
        for spec in specs {
            match self.look_up(&spec).await {
                Ok(found) if !found.is_empty() => {
                    self.failures.remove(&spec);
                    self.names.insert(spec.clone(), found);
                }
                Ok(_) => {
                    self.lookup_failed(&spec, "no records");
                    // Forget the old addresses after repeated failures, because they may belong to another service by
                    // now.
                    if self.failures[&spec] >= LOOKUP_FAILURES_MAX {
                        self.names.remove(&spec);
                    }
                }
                Err(error) => self.lookup_failed(&spec, &format!("{error:#}")),
            }
            let found = self
                .names
                .get(&spec)
                .cloned()
                .unwrap_or_else(|| vec![unresolved(&spec)]);
            if let Some(tls) = has_tls.then(|| self.tls_of(&spec)).flatten() {
                self.tls
                    .extend(found.iter().map(|address| (address.clone(), tls.clone())));
            }
            addresses.extend(found);
        }
        addresses
    }

    fn lookup_failed(&mut self, spec: &Spec, error: &str) {
        tracing::warn!(?spec, "look up endpoints: {error}");
        let failures = self.failures.entry(spec.clone()).or_default();
        *failures = failures.saturating_add(1);
        if *failures >= LOOKUP_FAILURES_MAX || !self.names.contains_key(spec) {
            let (Spec::Plain(name) | Spec::Addresses(name, _) | Spec::Services(name, _)) = spec;
            self.gaps.push(format!("endpoint name {name:?} cannot be resolved"));
        }
    }

    fn read_files(&mut self) {
        let (mut paths, mut failed) = (BTreeSet::new(), Vec::new());
        for pattern in &self.files {
            match expand(&*self.fs, pattern) {
                Ok(found) => paths.extend(found),
                Err(error) => failed.push((pattern, error)),
            }
        }
        if failed.is_empty() {
            self.listed.retain(|path, _| paths.contains(path));
        }
        for path in &paths {
            if let Err(error) = self.listed.entry(path.clone()).or_default().reload(&*self.fs, path) {
                failed.push((path, error));
            }
        }
        for (path, error) in failed {
            // The error can quote the file's contents, so it is only logged and not shown in responses.
            tracing::warn!(file = %path.display(), "keeping the previous endpoints: {error:#}");
            self.gaps.push(format!("endpoint file {path:?} cannot be read"));
        }
    }

    async fn look_up(&self, spec: &Spec) -> anyhow::Result<Vec<String>> {
        match spec {
            Spec::Plain(address) => Ok(vec![address.clone()]),
            Spec::Addresses(host, port) => {
                let found = self.dns.addresses(host.clone()).await?;
                Ok(found.into_iter().map(|address| join(&address, *port)).collect())
            }
            Spec::Services(name, fixed) => {
                let found = self.dns.services(name.clone()).await?;
                Ok(found
                    .into_iter()
                    .map(|(host, port)| join(&host, fixed.unwrap_or(port)))
                    .collect())
            }
        }
    }
}

/// Returns the placeholder address under which an unresolved endpoint is reported as failed.
fn unresolved(spec: &Spec) -> String {
    match spec {
        Spec::Plain(address) => address.clone(),
        Spec::Addresses(host, port) => join(host, *port),
        // The port is unknown; port 0 is never reachable.
        Spec::Services(name, _) => join(name, 0),
    }
}

fn join(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// The files that `path` names. As in Prometheus, only its last component may be a pattern.
fn expand(fs: &dyn Fs, path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    if !name.contains(['*', '?', '[']) || fs.size(path).is_ok() {
        return Ok(vec![path.to_owned()]);
    }
    let glob = Glob::new(name).ok().context("the pattern is malformed")?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let entries = fs.list(dir.unwrap_or(Path::new(".")))?;
    let matching = entries
        .iter()
        .filter(|entry| !entry.is_dir && glob.matches(&entry.name));
    let paths: Vec<PathBuf> = matching.map(|entry| path.with_file_name(&entry.name)).collect();
    let count = paths.len();
    anyhow::ensure!(
        (1..=FILES_MAX).contains(&count),
        "the pattern matches {count} files, expected 1 to {FILES_MAX}"
    );
    Ok(paths)
}

impl Listed {
    /// Reads a list of addresses or of Prometheus target groups, or Thanos's endpoint configuration. An error
    /// leaves the previous content.
    fn reload(&mut self, fs: &dyn Fs, path: &Path) -> anyhow::Result<()> {
        let text = config::read(fs, path)?;
        if text == self.text {
            return Ok(());
        }
        config::check_complete(&self.text, &text)?;
        let spec = |node: &Node| Spec::parse(node.text()?).map_err(|message| node.error(message));
        let mut specs = Vec::new();
        let root = Node::parse(&text)?;
        let (mut tls, mut default_tls) = (BTreeMap::new(), None);
        let items = match root.entries().is_ok() {
            // Thanos's format. `strict` and `group` are ignored: every endpoint is treated as strict, and a group as a
            // single endpoint.
            true => {
                root.check_keys(&["endpoints", "default_client_config"])?;
                default_tls = EndpointTls::parse(&root.get("default_client_config"))?;
                for entry in root.get("endpoints").items()? {
                    entry.check_keys(&["address", "strict", "group", "service_config", "client_config"])?;
                    let address = spec(&entry.get("address"))?;
                    tls.extend(EndpointTls::parse(&entry.get("client_config"))?.map(|own| (address.clone(), own)));
                    specs.push(address);
                }
                &[]
            }
            false => root.items()?,
        };
        for item in items {
            if item.text().is_ok() {
                specs.push(spec(item)?);
                continue;
            }
            let targets = item.get("targets");
            match item.check_keys(&["targets", "labels"]) {
                Err(error) if targets.is_blank() => return Err(error.into()),
                Err(error) => tracing::warn!(file = %path.display(), "ignored: {error}"),
                Ok(()) => {}
            }
            if !item.get("labels").entries().is_ok_and(<[_]>::is_empty) {
                tracing::warn!(file = %path.display(), "{}", item.error("labels of endpoints have no effect"));
            }
            for target in targets.items()? {
                specs.push(spec(target)?);
            }
        }
        *self = Self {
            text,
            specs,
            tls,
            default_tls,
        };
        Ok(())
    }
}

/// Validates endpoints and endpoint files without resolving names. A missing file may appear later, so it is a warning.
pub fn check(targets: &Targets, fs: &dyn Fs) -> anyhow::Result<()> {
    for text in &targets.endpoints {
        Spec::parse(text).map_err(anyhow::Error::msg).context("--endpoint")?;
    }
    for pattern in &targets.files {
        let mut paths = expand(fs, pattern).unwrap_or_default();
        paths.retain(|path| fs.size(path).is_ok());
        if paths.is_empty() {
            tracing::warn!("--endpoint.file {} matches no readable file", pattern.display());
        }
        for path in paths {
            Listed::default()
                .reload(fs, &path)
                .with_context(|| format!("endpoint file {}", path.display()))?;
        }
    }
    Ok(())
}

/// Updates `set` from `discovery` every `interval` until `stop`. The returned channel turns true after the first round.
pub fn follow(
    mut discovery: Discovery,
    set: Arc<EndpointSet>,
    interval: std::time::Duration,
    env: &Env,
    stop: CancellationToken,
) -> watch::Receiver<bool> {
    let (sender, first_round) = watch::channel(false);
    let clock = env.clock.clone();
    set.set_discovery_gaps(vec!["endpoint discovery has not finished yet".to_owned()]);
    let follow = async move {
        loop {
            let round = async {
                discovery.update(&set).await;
                set.probe_all().await;
            };
            tokio::select! { () = round => {}, () = stop.cancelled() => return }
            sender.send_replace(true);
            tokio::select! { () = clock.sleep(interval) => {}, () = stop.cancelled() => return }
        }
    };
    env.spawn.service("endpoints", Box::pin(follow));
    first_round
}

#[cfg(test)]
mod tests;
