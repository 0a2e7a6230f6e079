//! The flags of the query frontend, with Thanos's names where it has the same setting.

use super::values::{duration, positive, positive_duration};
use anyhow::{Context as _, ensure};
use clap::Args;
use config::{Node, Secret, parse_bytes};
use model::{env::Env, memory::Consumer};
use objstore::TlsConfig;
use querier::frontend::{FrontendSettings, RedisUrl};
use sha2::{Digest as _, Sha256};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// Whether the flag `name` concerns only `narthex query-frontend`.
pub(crate) fn is_proxy_flag(name: &str) -> bool {
    name.starts_with("query-frontend.") || name == "query-range.max-retries-per-request"
}

/// Whether the flag `name` has an effect on `narthex query-frontend`.
pub(crate) fn proxy_uses(name: &str) -> bool {
    let names = [
        "config.file",
        "help",
        "http.address",
        "limits.file",
        "query.concurrency",
        "query.log-queries-longer-than",
        "query.lookback-delta",
        "query.tenant-concurrency",
        "query.timeout",
        "web.config.file",
        "web.cors.origin",
        "web.external-url",
        "web.route-prefix",
    ];
    let prefixes = ["query-frontend.", "query-range.", "log.", "memory.limit", "tenant."];
    names.contains(&name) || (prefixes.iter().any(|prefix| name.starts_with(prefix)) && name != "tenant.series-label")
}

/// Settings of the query frontend, inside a querier or as a process of its own.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Query frontend")]
pub struct FrontendFlags {
    /// The Prometheus API that `narthex query-frontend` passes queries to
    #[arg(
        long = "query-frontend.downstream-url",
        env = "NARTHEX_QUERY_FRONTEND_DOWNSTREAM_URL",
        value_name = "URL"
    )]
    pub downstream_url: Option<Secret>,

    /// YAML file with the keys of Prometheus's tls_config, for an https downstream
    #[arg(
        long = "query-frontend.downstream-tls-file",
        env = "NARTHEX_QUERY_FRONTEND_DOWNSTREAM_TLS_FILE",
        value_name = "FILE"
    )]
    pub downstream_tls_file: Option<PathBuf>,

    /// Reach the downstream through the proxy of the environment variables; default: only on a Thanos command line
    #[arg(long = "query-frontend.proxy-from-environment", env = "NARTHEX_QUERY_FRONTEND_PROXY_FROM_ENVIRONMENT", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub(crate) proxy_from_environment: Option<bool>,

    /// A request header to pass downstream besides Authorization and the tenant (repeatable); part of the cache key
    #[arg(
        long = "query-frontend.forward-header",
        env = "NARTHEX_QUERY_FRONTEND_FORWARD_HEADER",
        value_name = "NAME",
        value_delimiter = ','
    )]
    pub forward_headers: Vec<http::HeaderName>,

    /// How often a read is repeated after a connection error or a 5xx status other than a query timeout
    #[arg(
        long = "query-range.max-retries-per-request",
        env = "NARTHEX_QUERY_RANGE_MAX_RETRIES_PER_REQUEST",
        value_name = "N",
        default_value_t = 3
    )]
    pub downstream_retries: usize,

    /// Evaluate longer range queries in parts; 0s disables this
    #[arg(long = "query-range.split-interval", env = "NARTHEX_QUERY_RANGE_SPLIT_INTERVAL", value_name = "DURATION", default_value = "24h", value_parser = duration)]
    pub split_interval: Duration,

    /// Parts of one query that run at the same time
    #[arg(long = "query-range.max-query-parallelism", env = "NARTHEX_QUERY_RANGE_MAX_QUERY_PARALLELISM", value_name = "N", default_value_t = 4, value_parser = positive)]
    pub query_parallelism: usize,

    /// Round start and end of range queries down to a multiple of the step. This changes results, and lets clients that
    /// do not align their steps use the cache
    #[arg(long = "query-range.align-range-with-step", env = "NARTHEX_QUERY_RANGE_ALIGN_RANGE_WITH_STEP", value_name = "BOOL", num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub align_range_with_step: bool,

    /// Size of the in-memory result cache, such as 1GB; 0 disables it. Default: 3.75% of memory, at most 256MiB
    #[arg(long = "query-range.cache-bytes", env = "NARTHEX_QUERY_RANGE_CACHE_BYTES", value_name = "BYTES", value_parser = parse_bytes)]
    pub result_cache_bytes: Option<u64>,

    /// Share the result cache through Redis: `redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]`
    #[arg(
        long = "query-range.redis-url",
        env = "NARTHEX_QUERY_RANGE_REDIS_URL",
        value_name = "URL"
    )]
    pub redis_url: Option<RedisUrl>,

    /// Only processes with the same namespace share entries in Redis. Default: derived from the downstream URL or the
    /// bucket, and the DNS search domains
    #[arg(long = "query-range.redis-namespace", env = "NARTHEX_QUERY_RANGE_REDIS_NAMESPACE", value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub redis_namespace: Option<String>,

    /// YAML file with the keys of Prometheus's tls_config, for a `rediss://` URL
    #[arg(
        long = "query-range.redis-tls-file",
        env = "NARTHEX_QUERY_RANGE_REDIS_TLS_FILE",
        value_name = "FILE"
    )]
    pub redis_tls_file: Option<PathBuf>,

    /// How long results are reused if a source, such as Prometheus or Thanos, cannot report changes; 0s does not cache
    /// them. Default: 5m in `narthex query-frontend`, otherwise 0s
    #[arg(long = "query-range.foreign-ttl", env = "NARTHEX_QUERY_RANGE_FOREIGN_TTL", value_name = "DURATION", value_parser = duration)]
    pub foreign_ttl: Option<Duration>,

    /// Of such sources, results that read newer data than this are never cached
    #[arg(long = "query-range.response-cache-max-freshness", env = "NARTHEX_QUERY_RANGE_RESPONSE_CACHE_MAX_FRESHNESS", value_name = "DURATION", default_value = "10m", value_parser = duration)]
    pub foreign_freshness: Duration,

    /// Log queries that take longer, and list them at /api/v1/status/queries
    #[arg(long = "query.log-queries-longer-than", env = "NARTHEX_QUERY_LOG_QUERIES_LONGER_THAN", value_name = "DURATION", default_value = "10s", value_parser = positive_duration, help_heading = "Querying")]
    pub slow_query: Duration,
}

impl FrontendFlags {
    /// The settings of the frontend inside a querier.
    pub(crate) fn embedded(&self, env: &Env) -> FrontendSettings {
        let mut settings = FrontendSettings {
            split_interval: self.split_interval,
            parallelism: self.query_parallelism,
            parts_max: self.query_parallelism,
            align_with_step: self.align_range_with_step,
            ..Default::default()
        };
        let automatic = || (env.memory().share(Consumer::Caches) / 4).min(256 << 20);
        settings.cache_bytes = self.result_cache_bytes.map_or_else(automatic, |bytes| bytes as usize);
        settings.redis.clone_from(&self.redis_url);
        settings.foreign_ttl = self.foreign_ttl.unwrap_or_default();
        settings.foreign_freshness = self.foreign_freshness;
        settings
    }

    /// Adds the Redis TLS configuration and key namespace to `settings`. If no namespace is configured, one is derived
    /// from `source`, which identifies the data being cached.
    pub(super) fn with_redis(
        &self,
        mut settings: FrontendSettings,
        source: &str,
        env: &Env,
    ) -> anyhow::Result<FrontendSettings> {
        let uses_tls = self.redis_url.as_ref().is_some_and(RedisUrl::uses_tls);
        ensure!(
            uses_tls || self.redis_tls_file.is_none(),
            "--query-range.redis-tls-file needs a rediss:// URL in --query-range.redis-url"
        );
        if self.redis_url.is_none() {
            ensure!(
                self.redis_namespace.is_none(),
                "--query-range.redis-namespace needs --query-range.redis-url"
            );
            return Ok(settings);
        }
        if uses_tls {
            let tls = load_tls(self.redis_tls_file.as_deref(), env).context("--query-range.redis-tls-file")?;
            settings.redis_tls = Some(Arc::new(tls));
        }
        settings.redis_namespace = self.redis_namespace.clone().unwrap_or_else(|| {
            // Include the DNS search domains, because a short host name means a different server in each Kubernetes
            // namespace.
            let resolver = system_file("/etc/resolv.conf", env);
            let domains = resolver
                .lines()
                .find(|line| line.starts_with("search"))
                .unwrap_or_default();
            short_hash(&format!("{domains}\n{source}"))
        });
        if let Some(path) = &self.downstream_tls_file {
            let identity = tls_identity(path, env).context("--query-frontend.downstream-tls-file")?;
            settings.redis_namespace += &identity.map(|identity| format!(":{identity}")).unwrap_or_default();
        }
        tracing::info!(
            namespace = settings.redis_namespace,
            "sharing the result cache through Redis"
        );
        Ok(settings)
    }
}

fn short_hash(text: &str) -> String {
    Sha256::digest(text)[..8]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

/// Returns a hash of the client certificate and the server name in the TLS file, since a server may derive the tenant
/// from either. Returns `None` if the file has neither.
fn tls_identity(file: &Path, env: &Env) -> anyhow::Result<Option<String>> {
    let tls = Node::parse(&config::read(&*env.fs, file)?)?;
    let (certificate, name) = (tls.get("cert_file"), tls.get("server_name"));
    Ok(match (certificate.text()?, name.text()?) {
        ("", "") => None,
        ("", name) => Some(short_hash(name)),
        (path, name) => Some(short_hash(&format!(
            "{name}\n{}",
            config::read(&*env.fs, path.as_ref())?
        ))),
    })
}

/// Reads a system file. Returns an empty string if it cannot be read.
pub(super) fn system_file(path: &str, env: &Env) -> String {
    String::from_utf8_lossy(&env.fs.read(Path::new(path)).unwrap_or_default()).into_owned()
}

/// Loads the TLS client configuration from `file`, which has the keys of `tls_config`. Without a file, the system's
/// certificate authorities are trusted.
fn load_tls(file: Option<&Path>, env: &Env) -> anyhow::Result<rustls::ClientConfig> {
    let tls: TlsConfig = match file {
        Some(path) => config::parse(&config::read(&*env.fs, path)?).with_context(|| path.display().to_string())?,
        None => TlsConfig::default(),
    };
    tls.load(false, true, env)
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::env::{
        Rng,
        memory::MemoryFs,
        testing::{TestClock, TestSpawn},
    };

    struct Fixed;

    impl Rng for Fixed {
        fn next_u64(&self) -> u64 {
            1
        }
    }

    #[test]
    fn tls_identity_depends_on_certificate_content_and_server_name() {
        let env = Env {
            clock: TestClock::new(0),
            rng: Arc::new(Fixed),
            fs: Arc::new(MemoryFs::new()),
            spawn: Arc::new(TestSpawn::Deterministic),
        };
        env.fs.create_dir(Path::new("/tls")).unwrap();
        let identity = |keys: &str, certificate: &str| {
            for (path, text) in [("/tls/tls.yml", keys), ("/tls/client.pem", certificate)] {
                storage::file::replace(&*env.fs, Path::new(path), text.as_bytes()).unwrap();
            }
            tls_identity(Path::new("/tls/tls.yml"), &env).unwrap()
        };
        let [ann, bob, again] = ["ann", "bob", "ann"].map(|name| identity("cert_file: /tls/client.pem", name));
        assert!(ann != bob && ann == again);
        assert_ne!(identity("server_name: a", ""), identity("server_name: b", ""));
        assert_eq!(identity("ca_file: /tls/ca.pem", ""), None);
    }
}
