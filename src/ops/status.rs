//! Provides the data of the `/api/v1/status/*` routes.

use crate::{
    ops::{metrics::MetricsHandle, openapi},
    settings::Settings,
};
use futures::future::BoxFuture;
use ingest::{Cardinality, Ingester};
use model::{admin::Administer, env::Env, rules::RuleSource, select::SelectError, tenant::Tenant, time::Timestamp};
use proto::thanos::inventory::RulesAndTargets;
use querier::status::{HeadStats, OtherCall, StatusProvider};
use std::sync::Arc;

/// The status of this process: its flags, start time and head.
pub struct Status {
    rules: RuleSlot,
    has_rules_api: bool,
    inventory: Option<Arc<dyn RulesAndTargets>>,
    flags: Vec<(String, String)>,
    started: Timestamp,
    env: Env,
    /// The ingester; `None` in a process without a head.
    ingester: Option<Arc<Ingester>>,
    metrics: MetricsHandle,
    /// The admin operations; `None` unless the admin API is enabled.
    admin: Option<Arc<dyn Administer>>,
}

/// A slot that is filled with the ruler later, because the ruler is built after the querier that lists its rules.
pub(crate) type RuleSlot = Arc<std::sync::OnceLock<std::sync::Weak<dyn RuleSource>>>;

impl Status {
    pub(crate) fn with_rules(self, rules: RuleSlot, has_rules_api: bool) -> Self {
        Self {
            rules,
            has_rules_api,
            ..self
        }
    }

    pub(crate) fn with_inventory(mut self, inventory: Arc<dyn RulesAndTargets>) -> Self {
        self.inventory = Some(inventory);
        self
    }

    /// Replaces the flags that the status routes show.
    pub(crate) fn with_flags(self, flags: Vec<(String, String)>) -> Self {
        Self { flags, ..self }
    }

    /// Creates the status, with the current time as the start time.
    pub fn new(
        settings: &Settings,
        env: &Env,
        metrics: MetricsHandle,
        ingester: Option<Arc<Ingester>>,
        admin: Option<Arc<dyn Administer>>,
    ) -> Self {
        Self {
            flags: settings.shown(),
            rules: RuleSlot::default(),
            has_rules_api: false,
            inventory: None,
            started: env.clock.now(),
            env: env.clone(),
            ingester,
            metrics,
            admin,
        }
    }
}

impl StatusProvider for Status {
    fn version(&self) -> String {
        env!("CARGO_PKG_VERSION").to_owned()
    }

    fn revision(&self) -> String {
        env!("NARTHEX_COMMIT").to_owned()
    }

    fn flags(&self) -> Vec<(String, String)> {
        self.flags.clone()
    }

    fn config(&self) -> String {
        // A JSON string is valid YAML, whatever the value contains.
        self.flags
            .iter()
            .map(|(name, value)| format!("{name}: {}\n", serde_json::json!(value)))
            .collect()
    }

    fn rules(&self) -> Option<Arc<dyn RuleSource>> {
        self.rules.get()?.upgrade()
    }

    fn template_functions(&self) -> Vec<&'static str> {
        rules::template_functions()
    }

    fn has_rules_api(&self) -> bool {
        self.has_rules_api && self.ingester.is_some()
    }

    fn inventory(&self) -> Option<Arc<dyn RulesAndTargets>> {
        self.inventory.clone()
    }

    fn other_calls(&self) -> Vec<OtherCall> {
        openapi::other_calls(self.ingester.is_some())
    }

    fn metrics(&self) -> String {
        self.metrics.text().unwrap_or_default()
    }

    fn started(&self) -> Timestamp {
        self.started
    }

    fn admin(&self) -> Option<Arc<dyn Administer>> {
        self.admin.clone()
    }

    fn blocks(&self, tenant: &Tenant) -> Vec<String> {
        let blocks = self.ingester.iter().flat_map(|ingester| ingester.blocks(tenant));
        let shown = blocks.map(|mut meta| {
            // Omit the `thanos` section, which is only for buckets and which Prometheus does not return either.
            meta.thanos = None;
            String::from_utf8_lossy(&meta.to_json()).into_owned()
        });
        shown.collect()
    }

    /// Returns the tenant's head statistics. Counting visits every series of the tenant, so it runs on a blocking
    /// thread.
    fn head_stats(&self, tenant: &Tenant, limit: usize) -> BoxFuture<'_, Result<HeadStats, SelectError>> {
        let Some(ingester) = self.ingester.clone() else {
            return Box::pin(async { Ok(HeadStats::default()) });
        };
        let tenant = tenant.clone();
        let count = move || shown(ingester.active_stats(&tenant, limit));
        Box::pin(async move {
            let counted = self.env.spawn.run_blocking("head-stats", count).await;
            counted.ok_or_else(|| SelectError::unavailable("cannot compute head statistics"))
        })
    }
}

/// Converts the ingester's statistics to the API's type.
fn shown(stats: ingest::HeadStats) -> HeadStats {
    let list = |items: Vec<Cardinality>| items.into_iter().map(|item| (item.name, item.count)).collect();
    let (min_time, max_time) = stats.time.unwrap_or_default();
    HeadStats {
        series: stats.series,
        label_pairs: stats.label_pairs,
        chunks: stats.chunks,
        min_time,
        max_time,
        series_by_metric: list(stats.series_by_metric),
        values_by_label: list(stats.values_by_label),
        bytes_by_label: list(stats.bytes_by_label),
        series_by_pair: list(stats.series_by_pair),
    }
}
