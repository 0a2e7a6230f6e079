//! The information about the surrounding process that the status routes need.

use futures::future::BoxFuture;
use model::{admin::Administer, select::SelectError, tenant::Tenant, time::Timestamp};
use std::sync::Arc;

/// The Prometheus version whose HTTP API and PromQL are implemented. Clients detect features by it: Grafana falls back
/// to slow calls below 2.24.
pub const PROMETHEUS_VERSION: &str = "3.17.0";

/// The OpenAPI description of a route that another component of the process serves.
#[derive(Debug, Clone, Copy)]
pub struct OtherCall {
    /// The path, with variable segments in braces.
    pub path: &'static str,
    /// The methods in lower case, without HEAD and OPTIONS.
    pub methods: &'static [&'static str],
    /// The OpenAPI tag under which the route is listed.
    pub tag: &'static str,
    /// A one-sentence description.
    pub about: &'static str,
    /// The media type of a POST or PUT body; empty if there is none.
    pub body: &'static str,
    /// The responses, each as status code, description and media type. The media type is empty if there is no body.
    pub answers: &'static [(&'static str, &'static str, &'static str)],
}

/// Provides information about the process. Implemented by the node.
pub trait StatusProvider: Send + Sync {
    /// Returns the Narthex version.
    fn version(&self) -> String;

    /// Returns the commit that was built, or an empty string.
    fn revision(&self) -> String;

    /// Returns the settings as flag names (without dashes) and values, omitting secrets.
    fn flags(&self) -> Vec<(String, String)>;

    /// Returns the configuration as YAML, omitting secrets.
    fn config(&self) -> String;

    /// Returns the routes that the process serves besides the querier's.
    fn other_calls(&self) -> Vec<OtherCall> {
        Vec::new()
    }

    /// Returns the metrics of the process as OpenMetrics text.
    fn metrics(&self) -> String {
        String::new()
    }

    /// Reports rules and alerts, if this process evaluates any.
    fn rules(&self) -> Option<Arc<dyn model::rules::RuleSource>> {
        None
    }

    /// Returns the names of the functions in the templates of rules.
    fn template_functions(&self) -> Vec<&'static str> {
        Vec::new()
    }

    /// Returns whether this process serves the API that changes rules.
    fn has_rules_api(&self) -> bool {
        false
    }

    /// Reports the rules and scrape targets of the processes that this one queries.
    fn inventory(&self) -> Option<Arc<dyn proto::thanos::inventory::RulesAndTargets>> {
        None
    }

    /// Returns the start time of the process.
    fn started(&self) -> Timestamp;

    /// Returns the retention as text, such as `15d`.
    fn retention(&self) -> String {
        String::new()
    }

    /// Returns the handler of deletions and snapshots; `None` if there is none or the admin API is disabled.
    fn admin(&self) -> Option<Arc<dyn Administer>> {
        None
    }

    /// Returns a tenant's head statistics, with at most `limit` entries per list, largest first. Empty without a head.
    fn head_stats(&self, _tenant: &Tenant, _limit: usize) -> BoxFuture<'_, Result<HeadStats, SelectError>> {
        Box::pin(async { Ok(HeadStats::default()) })
    }

    /// Returns the `meta.json` of each of a tenant's local blocks. Blocks that are only in the bucket are not included.
    fn blocks(&self, _tenant: &Tenant) -> Vec<String> {
        Vec::new()
    }
}

/// The statistics of one tenant's head.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HeadStats {
    /// The number of series.
    pub series: u64,
    /// The number of distinct label pairs.
    pub label_pairs: u64,
    /// The number of chunks.
    pub chunks: u64,
    /// The time of the oldest sample; 0 if there is none.
    pub min_time: Timestamp,
    /// The time of the newest sample; 0 if there is none.
    pub max_time: Timestamp,
    /// The number of series per metric name.
    pub series_by_metric: Vec<(String, u64)>,
    /// The number of distinct values per label name.
    pub values_by_label: Vec<(String, u64)>,
    /// The bytes that each label name and its values take across all series.
    pub bytes_by_label: Vec<(String, u64)>,
    /// The number of series per label pair, written `name=value`.
    pub series_by_pair: Vec<(String, u64)>,
}
