//! The querier's settings, which the node fills from flags and files.

use promql::ast::Quoting;
use std::time::Duration;

/// The algorithm that deduplicates the series of HA replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Dedup {
    /// Follows one replica and fills its gaps from the others. If the replicas' timestamps coincide, the result is the
    /// union of their samples.
    #[default]
    Gaps,
    /// Thanos's default penalty algorithm, including its flaws.
    Penalty,
}

impl Dedup {
    /// The name that [`Self::named`] accepts.
    pub fn name(self) -> &'static str {
        match self {
            Dedup::Gaps => "gaps",
            Dedup::Penalty => "penalty",
        }
    }

    /// Returns the algorithm called `name`.
    pub fn named(name: &str) -> Option<Self> {
        match name {
            "gaps" => Some(Dedup::Gaps),
            "penalty" => Some(Dedup::Penalty),
            _ => None,
        }
    }
}

/// The limits and options of a querier. The defaults are those of a Prometheus server.
#[derive(Debug, Clone)]
pub struct QuerierSettings {
    /// The maximum number of concurrent PromQL queries.
    pub queries_max: usize,
    /// The maximum number of queued PromQL queries; further ones are rejected with 503.
    pub queue_max: usize,
    /// The maximum number of concurrent label, series, metadata and exemplar requests. Up to `queue_max` more may wait.
    pub lookups_max: usize,
    /// The maximum concurrent requests of each kind per tenant; 0 means three quarters of the overall limit.
    pub tenant_requests_max: usize,
    /// The request timeout, including time in the queue. A request can lower it, but not raise it.
    pub timeout: Duration,
    /// How long a client may take to read a streamed response.
    pub send_timeout: Duration,
    /// How far back an instant selector looks for a sample.
    pub lookback: Duration,
    /// The default step of subqueries.
    pub subquery_step: Duration,
    /// The most samples that one query may hold in memory.
    pub samples_max: usize,
    /// The most samples that all queries together may hold in memory, which also caps a single query. One tenant may
    /// hold half, or enough for one maximal query. With `usize::MAX`, only the memory quota applies.
    pub samples_together_max: usize,
    /// The most series returned by `series` or `/federate`, and the most names or values returned by a label lookup.
    pub items_max: usize,
    /// The maximum number of concurrent remote reads; a streamed one counts until its last byte is sent.
    pub remote_reads_max: usize,
    /// The most samples in a remote read response that is not streamed. Streamed ones are bounded by `send_timeout`.
    pub remote_read_samples_max: usize,
    /// The size in bytes at which a frame of a streamed remote read ends; it may be exceeded by one chunk.
    pub remote_read_frame_bytes_max: usize,
    /// Whether an incomplete result is returned with a warning, unless the `partial_response` parameter decides. If
    /// unset, only lists are: those of rules, alerts and targets, and lookups without a start.
    pub partial_response: Option<bool>,
    /// The labels that distinguish HA replicas; they are dropped and the replicas merged into one series. The `dedup`
    /// and `replicaLabels[]` parameters override it.
    pub replica_labels: Vec<String>,
    /// The deduplication algorithm. A request can override it by naming one in `dedup`.
    pub dedup: Dedup,
    /// Accept experimental PromQL functions and aggregations.
    pub experimental_functions: bool,
    /// Drop metric names at the end of a query instead of in each function.
    pub delayed_name_removal: bool,
    /// Which names `format_query` quotes.
    pub quoting: Quoting,
    /// Whether selectors of classic histograms also read native ones with custom buckets.
    pub native_as_classic: bool,
    /// Accept `fill`, `fill_left` and `fill_right`.
    pub fill_modifiers: bool,
    /// Use start timestamps to detect counter resets and starts.
    pub use_start_timestamps: bool,
    /// Recognise counters by the `__type__` label instead of by the name's suffix.
    pub type_and_unit_labels: bool,
    /// Whether `stats=all` reports statistics for each step.
    pub stats_by_step: bool,
    /// Serve the search API.
    pub search: bool,
    /// The allowed CORS origins, as a valid, anchored regular expression; `None` sends no CORS headers.
    pub cors_origin: Option<String>,
    /// A query that takes longer than this is logged with its text and its caller.
    pub slow_query: Duration,
}

impl Default for QuerierSettings {
    fn default() -> Self {
        Self {
            queries_max: 20,
            queue_max: 400,
            lookups_max: 40,
            tenant_requests_max: 0,
            timeout: Duration::from_secs(120),
            send_timeout: Duration::from_secs(120),
            lookback: Duration::from_secs(300),
            subquery_step: Duration::from_secs(60),
            samples_max: 50_000_000,
            samples_together_max: 200_000_000,
            items_max: 1_000_000,
            remote_reads_max: 10,
            remote_read_samples_max: 50_000_000,
            remote_read_frame_bytes_max: 1 << 20,
            partial_response: None,
            replica_labels: Vec::new(),
            dedup: Dedup::Gaps,
            experimental_functions: false,
            delayed_name_removal: false,
            quoting: Quoting::Portable,
            native_as_classic: false,
            fill_modifiers: false,
            use_start_timestamps: false,
            type_and_unit_labels: false,
            stats_by_step: false,
            search: false,
            cors_origin: Some(".*".to_owned()),
            slow_query: Duration::from_secs(10),
        }
    }
}
