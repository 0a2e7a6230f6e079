//! Prometheus metrics of the receiver and the replicator.

use crate::rejections::UNREADABLE;
use model::verdict::Reason;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram};
use prometheus_client::registry::Registry;

/// Metric labels for counting finished requests.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct RequestLabels {
    /// The remote write version, the name of another protocol, or `unknown` if the headers were rejected.
    pub(crate) version: &'static str,
    /// The HTTP status code of the response.
    pub(crate) code: u16,
}

/// The metric label that gives the reason why samples were rejected.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct ReasonLabel {
    pub(crate) reason: &'static str,
}

/// The metric label that gives the kind of the written samples.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct KindLabel {
    /// `float`, `histogram` or `exemplar`.
    pub(crate) kind: &'static str,
}

/// The metric label that names the tenant limit which rejected a request.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct LimitLabel {
    pub(crate) limit: &'static str,
}

model::metrics! {
    /// Handles of the receiver's metrics.
    pub(crate) struct Metrics {
        /// Remote write requests completed
        pub(crate) requests: Family<RequestLabels, Counter> as "write_requests",
        /// Time from receiving the request body to sending the response
        pub(crate) request_seconds: Histogram as "write_request_seconds" = Histogram::new(SECONDS_BUCKETS),
        /// Samples stored, duplicates included
        pub(crate) written: Family<KindLabel, Counter> as "samples_written",
        /// Samples rejected permanently, by reason
        pub(crate) rejected: Family<ReasonLabel, Counter> as "samples_rejected",
        /// Samples dropped by relabelling
        pub(crate) dropped_samples: Counter as "samples_dropped",
        /// Exemplars dropped without an error
        pub(crate) dropped_exemplars: Counter as "exemplars_dropped",
        /// Metadata entries dropped without an error
        pub(crate) dropped_metadata: Counter as "metadata_dropped",
        /// Influx string fields, which are not stored
        pub(crate) skipped_strings: Counter as "string_fields_skipped",
        /// Request body bytes received
        pub(crate) body_bytes: Counter as "body_bytes",
        /// Request body bytes after decompression
        pub(crate) decoded_bytes: Counter as "decoded_bytes",
        /// Series cache hits
        pub(crate) route_hits: Counter as "route_hits",
        /// Series cache misses
        pub(crate) route_misses: Counter as "route_misses",
        /// Cached series references that the ingester no longer knew
        pub(crate) routes_refused: Counter as "routes_refused",
        /// Entries in the series cache
        pub(crate) spellings: Gauge as "route_spellings",
        /// Bytes of requests in progress
        pub(crate) in_flight_bytes: Gauge as "in_flight_bytes",
        /// Requests rejected with 503 for lack of memory
        pub(crate) overloads: Counter as "overloads",
        /// Requests rejected by a tenant limit
        pub(crate) limited: Family<LimitLabel, Counter> as "requests_limited",
    }
}

/// Bucket bounds of the request duration histogram, in seconds. The last bound must exceed the alert thresholds,
/// because a quantile estimate never exceeds it.
const SECONDS_BUCKETS: [f64; 10] = [0.000_25, 0.001, 0.0025, 0.01, 0.025, 0.1, 0.5, 2.5, 10.0, 30.0];

impl Metrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self::register(registry.sub_registry_with_prefix("narthex_receiver"));
        for reason in Reason::ALL.map(Reason::id).into_iter().chain([UNREADABLE]) {
            drop(metrics.rejected.get_or_create(&ReasonLabel { reason }));
        }
        metrics
    }

    /// Counts a request rejected by a tenant limit.
    pub(crate) fn count_limited(&self, limit: &'static str) {
        self.limited.get_or_create(&LimitLabel { limit }).inc();
    }
}

model::metrics! {
    /// Handles of the replicator's metrics.
    pub(crate) struct ReplicationMetrics {
        /// Sub-batches sent to an owner, this node included
        pub(crate) pushes: Counter as "pushes",
        /// Sub-batches that an owner processed
        pub(crate) successes: Counter as "push_successes",
        /// Sub-batches that an owner failed to process
        pub(crate) failures: Counter as "push_failures",
        /// Sub-batches not sent because their owner was known to be down
        pub(crate) skipped: Counter as "pushes_skipped",
        /// Sub-batches sent to another node because an owner was slow
        pub(crate) hedges: Counter as "hedges",
        /// Sub-batches sent to another node because an owner failed
        pub(crate) substitutes: Counter as "substitutes",
        /// Sub-batches relayed to a member of their replica group
        pub(crate) relays: Counter as "relays",
        /// Relayed sub-batches that this node also replicated itself, because that member was slow or failed
        pub(crate) bypasses: Counter as "relays_bypassed",
        /// Sub-batches that were merged into an earlier one of the same tenant
        pub(crate) merges: Counter as "merges",
        /// Batches rejected with 503 because the write quorum was not reached
        pub(crate) quorums_missed: Counter as "quorums_missed",
        /// Series whose references on other nodes are cached
        pub(crate) series: Gauge as "series",
    }
}

impl ReplicationMetrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        Self::register(registry.sub_registry_with_prefix("narthex_receiver_replication"))
    }
}
