//! Tenant and process limits, from `--limits.file` and from the ring document.
//!
//! The file takes precedence over the ring, and a tenant's entry over the default.

mod share;
mod thanos;

use crate::{
    checked_limits::{
        CheckedLimits,
        shared::{Members, POLL_INTERVAL, SharedLimits},
    },
    member::Membership,
};
use anyhow::{Context, ensure};
use cluster::{follow::Follower, limits::Limits};
use config::{
    Node,
    reload::{self, SettingsFiles},
};
use ingest::{Ingester, SelectorLimit};
use model::{
    env::Env,
    limits::{QueryLimitSource, QueryLimits},
    tenant::Tenant,
};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, gauge::ConstGauge},
};
use receiver::limits::LimitSource;
use std::{
    collections::HashMap,
    fmt,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio_util::sync::CancellationToken;
use tracing_mutex::parkinglot::RwLock;

/// Maximum number of tenants for which series metrics are exported. The tenants closest to their limits are chosen.
const SHOWN_MAX: usize = 500;

/// The keys allowed in the `process` section.
const PROCESS_KEYS: [&str; 3] = ["samples_per_second_max", "samples_burst_max", "active_series_max"];

/// The parsed limits file.
#[derive(Debug, Default, PartialEq)]
struct LimitsFile {
    process: Limits,
    default: CheckedLimits,
    tenants: HashMap<Tenant, CheckedLimits>,
}

/// Resolves the effective limits from the limits file and the ring document.
#[derive(Default)]
pub struct LimitBook {
    file: RwLock<Arc<LimitsFile>>,
    /// The ring membership. Set after construction, because the ingester needs the limits before the membership exists.
    ring: OnceLock<Arc<Membership>>,
    /// The section of limits of the ring that this process belongs to or follows.
    shared: OnceLock<Arc<SharedLimits>>,
}

impl LimitBook {
    /// Loads the limits file and reloads it when it changes.
    pub fn follow_file(self: &Arc<Self>, path: PathBuf, files: &SettingsFiles) -> anyhow::Result<()> {
        let (book, shown) = (Arc::clone(self), path.display().to_string());
        let apply = move |text: &str| {
            *book.file.write() = Arc::new(parse(text).with_context(|| shown.clone())?);
            Ok(())
        };
        files.follow("limits", move |env| reload::read(env, &path), apply)
    }

    /// Uses the ring's limits as the fallback for limits that the file does not set, and the ring's placement to
    /// compute this node's part of each limit.
    pub fn follow_ring(&self, ring: Arc<Membership>) {
        // This runs once at startup, so `shared` and `ring` are not set yet and setting them cannot fail.
        let _ = ring.shared_limits().map(|shared| self.shared.set(shared));
        let _ = self.ring.set(ring);
    }

    /// Fetches query limits from a ring that this process only follows, until `stop` is cancelled.
    pub fn follow_remote_ring(&self, follower: Follower, env: &Env, stop: CancellationToken) {
        let shared = Arc::clone(self.shared.get_or_init(|| Arc::new(SharedLimits::open(None, env))));
        let (client, clock) = (follower.client(env.clock.clone()), env.clock.clone());
        let poll = stop.run_until_cancelled_owned(async move {
            for round in 0_usize.. {
                let ring = follower.document();
                shared.fetch(Members::of(&ring, None, &client).in_round(round)).await;
                // Poll faster until the ring is known, which is normally just after startup.
                clock.sleep(POLL_INTERVAL / if ring.epoch == 0 { 10 } else { 1 }).await;
            }
        });
        env.spawn.service("ring-limits", Box::pin(async { _ = poll.await }));
    }

    /// Passes the entries that apply to a tenant to `read`, highest precedence first: the tenant's entry and the default
    /// from the limits file, then the same two from the ring's section.
    fn entries<T>(&self, tenant: &Tenant, read: impl FnOnce([Option<&CheckedLimits>; 4]) -> T) -> T {
        let file = Arc::clone(&self.file.read());
        let [own, default] = self.shared.get().map(|shared| shared.of(tenant)).unwrap_or_default();
        read([
            file.tenants.get(tenant),
            Some(&file.default),
            own.as_deref(),
            default.as_deref(),
        ])
    }

    fn first<T>(&self, tenant: &Tenant, key: impl Fn(&CheckedLimits) -> Option<T>) -> Option<T> {
        self.entries(tenant, |entries| entries.into_iter().flatten().find_map(key))
    }

    fn read_limits(&self, tenant: &Tenant, is_rule: bool) -> QueryLimits {
        let all = self.limits(tenant);
        let bound = |of_queries, of_rules: Option<u64>| {
            let max = if is_rule { of_rules.or(of_queries) } else { of_queries };
            max.filter(|max| *max > 0)
        };
        QueryLimits {
            range_max: bound(all.query_range_max_ms, all.rule_query_range_max_ms).map(Duration::from_millis),
            series_max: bound(all.query_series_max, all.rule_query_series_max),
            bytes_max: bound(all.query_bytes_max, all.rule_query_bytes_max),
            timeout: bound(all.query_timeout_ms, all.rule_query_timeout_ms).map(Duration::from_millis),
            blocked: self.first(tenant, |entry| entry.blocked.clone()).unwrap_or_default(),
        }
    }

    /// Returns every limit that is set for a tenant, as a JSON object keyed by limit name.
    pub fn to_json(&self, tenant: &Tenant) -> serde_json::Value {
        serde_json::json!(self.limits(tenant))
    }

    /// This node's share of the tenant's series limits per selector.
    pub fn selector_limits_of(&self, tenant: &Tenant) -> Vec<SelectorLimit> {
        let limits = self.first(tenant, |entry| entry.selectors.clone()).unwrap_or_default();
        let share = |limit: &SelectorLimit| limit.with_max(self.share_of(tenant, limit.max()));
        limits.iter().map(share).collect()
    }

    /// Returns the maximum number of exemplars that a tenant may have in each node's head, if configured.
    pub fn exemplars_of(&self, tenant: &Tenant) -> Option<u64> {
        self.first(tenant, |entry| entry.limits.exemplars_max)
    }

    /// Returns this node's share of the tenant's cluster-wide active series limit.
    pub fn series_of(&self, tenant: &Tenant) -> Option<u64> {
        Some(self.share_of(tenant, self.limits(tenant).active_series_max?))
    }

    fn share_of(&self, tenant: &Tenant, limit: u64) -> u64 {
        let ring = self.ring.get();
        ring.map_or(limit, |ring| {
            let fraction = ring.replicator.share_of(tenant);
            let part = share::part_of(limit, fraction, ring.group_size(tenant));
            part.max((limit as f64 * fraction * share::allowance(ring)) as u64)
        })
    }

    /// Returns the limit on active series in this node's head, across all tenants.
    pub fn series_of_process(&self) -> Option<u64> {
        self.file.read().process.active_series_max
    }

    /// Returns the tenant's out-of-order window.
    pub fn window_of(&self, tenant: &Tenant) -> Option<Duration> {
        self.limits(tenant).out_of_order_window_ms.map(Duration::from_millis)
    }
}

impl LimitSource for LimitBook {
    fn limits(&self, tenant: &Tenant) -> Limits {
        let listed = self.entries(tenant, |entries| {
            let entries = entries.into_iter().flatten();
            entries.fold(Limits::default(), |limits, entry| limits.or(&entry.limits))
        });
        // The body of the ring document and its section have no key in common, so their order does not matter.
        match self.ring.get() {
            Some(ring) => listed.or(&ring.limits(tenant)),
            None => listed,
        }
    }

    fn nodes(&self) -> usize {
        self.ring.get().map_or(1, |ring| ring.copies_and_nodes().1)
    }

    fn taken_elsewhere(&self, tenant: &Tenant) -> f64 {
        self.ring.get().map_or(0.0, |ring| ring.rate_elsewhere(tenant))
    }

    fn count_accepted(&self, tenant: &Tenant, samples: u64) {
        if let Some(ring) = self.ring.get() {
            ring.count_accepted(tenant, samples as usize);
        }
    }

    fn of_process(&self) -> Limits {
        self.file.read().process.clone()
    }
}

impl QueryLimitSource for LimitBook {
    fn query_limits(&self, tenant: &Tenant) -> QueryLimits {
        self.read_limits(tenant, false)
    }

    fn rule_limits(&self, tenant: &Tenant) -> QueryLimits {
        self.read_limits(tenant, true)
    }
}

fn parse(text: &str) -> anyhow::Result<LimitsFile> {
    let root = Node::parse(text)?;
    if root
        .entries()?
        .iter()
        .any(|(key, _)| key.text().is_ok_and(|key| key == "write"))
    {
        return thanos::parse(&root);
    }
    root.check_keys(&["process", "default", "tenants"])?;
    let mut file = LimitsFile {
        process: limits(&root.get("process"), &PROCESS_KEYS).context("process")?.limits,
        default: limits(&root.get("default"), Limits::KEYS).context("default")?,
        tenants: HashMap::new(),
    };
    for (id, value) in root.get("tenants").entries().context("tenants")? {
        let tenant = Tenant::new(id.text()?)
            .map_err(|error| id.error(error))
            .context("tenants")?;
        // Catch a limit key with too little indentation, which would otherwise be read as a tenant name.
        ensure!(
            !Limits::KEYS.contains(&tenant.as_str()) || value.entries().is_ok(),
            id.error(format_args!("{tenant} must be indented below a tenant"))
        );
        let limits = limits(value, Limits::KEYS).with_context(|| format!("tenants: {tenant}"))?;
        file.tenants.insert(tenant, limits);
    }
    Ok(file)
}

fn limits(node: &Node, keys: &[&str]) -> anyhow::Result<CheckedLimits> {
    ensure!(
        node.get("shard_size").is_blank(),
        "shard_size affects placement, so all nodes must agree on it: set it in the ring (POST \
         /api/v1/cluster/ring/limits)"
    );
    node.check_keys(keys)?;
    CheckedLimits::new(node.decode()?)
}

/// A collector that exports tenants' active series and their limits.
pub struct SeriesMetrics {
    /// The source of the limits.
    pub book: Arc<LimitBook>,
    /// The source of the series counts.
    pub ingester: Arc<Ingester>,
}

impl fmt::Debug for SeriesMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SeriesMetrics")
    }
}

impl Collector for SeriesMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let counted = self.ingester.active_series().into_iter();
        let limited = counted.filter_map(|(tenant, series)| {
            let max = self.book.series_of(&tenant).filter(|max| *max > 0)?;
            Some((tenant, series, max))
        });
        let mut limited: Vec<(Tenant, u64, u64)> = limited.collect();
        if limited.is_empty() {
            return Ok(());
        }
        limited.sort_by(|a, b| (b.1 as f64 / b.2 as f64).total_cmp(&(a.1 as f64 / a.2 as f64)));
        limited.truncate(SHOWN_MAX);
        let gauges = [
            (
                "narthex_tenant_active_series",
                "Active series that this node owns, for tenants with a series limit",
            ),
            (
                "narthex_tenant_active_series_max",
                "This node's share of the tenant's series limit",
            ),
        ];
        for (index, (name, help)) in gauges.into_iter().enumerate() {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (tenant, series, max) in &limited {
                let value = if index == 0 { *series } else { *max };
                let labels = [("tenant", tenant.as_str())];
                ConstGauge::new(value as i64).encode(family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_process_default_and_tenant_sections() {
        let file = parse(
            "process: {samples_per_second_max: 1000000}\ndefault: {active_series_max: 7, request_samples_max: 5}\ntenants:\n  acme: {active_series_max: 0}\n",
        )
        .unwrap();
        assert_eq!(file.process.samples_per_second_max, Some(1_000_000));
        let book = LimitBook::default();
        *book.file.write() = Arc::new(file);
        let [acme, other] = ["acme", "other"].map(|id| Tenant::new(id).unwrap());
        assert_eq!((book.series_of(&acme), book.series_of(&other)), (Some(0), Some(7)));
        assert_eq!(book.limits(&acme).request_samples_max, Some(5));
        assert_eq!(parse("tenants:\ndefault:\n").unwrap(), LimitsFile::default());
        let sized = parse("tenants: {007: {request_bytes_max: 2MB}}").unwrap();
        assert_eq!(
            sized.tenants[&Tenant::new("007").unwrap()].limits.request_bytes_max,
            Some(2 << 20)
        );
        assert_eq!(parse("").unwrap(), LimitsFile::default());
    }

    #[test]
    fn limits_fall_back_to_the_default_per_key() {
        let text = r#"
default:
  query_range_max_ms: 1000
  query_series_max: 5
  blocked_queries: [{pattern: 'secret_.*', reason: ask first}]
  series_limits: [{selector: 'up{job=~"a.*"}', active_series_max: 3}]
tenants:
  acme: {query_series_max: 0, query_bytes_max: 1MiB, query_timeout_ms: 9, blocked_queries: [], active_series_max: 1}
"#;
        let book = LimitBook::default();
        *book.file.write() = Arc::new(parse(text).unwrap());
        let [acme, other] = ["acme", "other"].map(|id| Tenant::new(id).unwrap());
        let limits = book.query_limits(&acme);
        assert_eq!(
            (limits.range_max, limits.series_max, limits.bytes_max, limits.timeout),
            (
                Some(Duration::from_secs(1)),
                None,
                Some(1 << 20),
                Some(Duration::from_millis(9))
            )
        );
        assert!(limits.blocked.is_empty());
        let limits = book.query_limits(&other);
        assert_eq!((limits.series_max, &*limits.blocked[0].reason), (Some(5), "ask first"));
        assert!(limits.blocked[0].pattern.is_match("sum(secret_total)"));
        assert_eq!(book.selector_limits_of(&acme)[0].max(), 3);
        let shown = book.to_json(&acme);
        let keys = ["query_range_max_ms", "query_series_max", "active_series_max"];
        assert_eq!(keys.map(|key| shown[key].as_u64().unwrap()), [1000, 0, 1]);
    }

    #[test]
    fn invalid_limits_files_are_rejected_with_a_descriptive_error() {
        for (text, phrase) in [
            ("tenant: {}", "did you mean \"tenants\""),
            ("default: {series: 1}", "unknown key \"series\""),
            ("default: {active_series_max: -1}", "active_series_max"),
            ("process: {request_bytes_max: 1}", "unknown key"),
            ("tenants: {a/b: {}}", "tenants"),
            ("default: {shard_size: 3}", "ring"),
            ("process: {query_series_max: 1}", "unknown key"),
            ("tenants: {query_series_max: 1}", "indented"),
            (
                "default: {blocked_queries: [{pattern: '('}]}",
                "entry 1: invalid pattern",
            ),
            ("default: {blocked_queries: [{pattern: ''}]}", "pattern is empty"),
            ("default: {blocked_queries: [{reason: x}]}", "pattern"),
            ("default: {blocked_queries: [{pattern: x, regex: true}]}", "regex"),
            ("default: {series_limits: [{selector: up}]}", "active_series_max"),
            (
                "default: {series_limits: [{selector: 'a{', active_series_max: 1}]}",
                "invalid selector",
            ),
            (
                "default: {series_limits: [{selector: 'sum(a)', active_series_max: 1}]}",
                "single series selector",
            ),
            ("- 1", "expected a map"),
            ("default: [", "YAML"),
        ] {
            let error = format!("{:#}", parse(text).unwrap_err());
            assert!(error.contains(phrase), "{text}: {error}");
        }
    }
}
