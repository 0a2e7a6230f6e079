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

/// Handles of the receiver's metrics.
#[derive(Clone)]
pub(crate) struct Metrics {
    pub(crate) requests: Family<RequestLabels, Counter>,
    pub(crate) request_seconds: Histogram,
    pub(crate) written: Family<KindLabel, Counter>,
    pub(crate) rejected: Family<ReasonLabel, Counter>,
    pub(crate) dropped_samples: Counter,
    pub(crate) dropped_exemplars: Counter,
    pub(crate) dropped_metadata: Counter,
    pub(crate) skipped_strings: Counter,
    pub(crate) body_bytes: Counter,
    pub(crate) decoded_bytes: Counter,
    pub(crate) route_hits: Counter,
    pub(crate) route_misses: Counter,
    pub(crate) routes_refused: Counter,
    pub(crate) spellings: Gauge,
    pub(crate) in_flight_bytes: Gauge,
    pub(crate) overloads: Counter,
    pub(crate) limited: Family<LimitLabel, Counter>,
}

/// Bucket bounds of the request duration histogram, in seconds. The last bound must exceed the alert thresholds,
/// because a quantile estimate never exceeds it.
const SECONDS_BUCKETS: [f64; 10] = [0.000_25, 0.001, 0.0025, 0.01, 0.025, 0.1, 0.5, 2.5, 10.0, 30.0];

impl Metrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self {
            requests: Family::default(),
            request_seconds: Histogram::new(SECONDS_BUCKETS),
            written: Family::default(),
            rejected: Family::default(),
            dropped_samples: Counter::default(),
            dropped_exemplars: Counter::default(),
            dropped_metadata: Counter::default(),
            skipped_strings: Counter::default(),
            body_bytes: Counter::default(),
            decoded_bytes: Counter::default(),
            route_hits: Counter::default(),
            route_misses: Counter::default(),
            routes_refused: Counter::default(),
            spellings: Gauge::default(),
            in_flight_bytes: Gauge::default(),
            overloads: Counter::default(),
            limited: Family::default(),
        };
        for reason in Reason::ALL.map(Reason::id).into_iter().chain([UNREADABLE]) {
            drop(metrics.rejected.get_or_create(&ReasonLabel { reason }));
        }
        metrics.register(registry.sub_registry_with_prefix("narthex_receiver"));
        metrics
    }

    /// Counts a request rejected by a tenant limit.
    pub(crate) fn count_limited(&self, limit: &'static str) {
        self.limited.get_or_create(&LimitLabel { limit }).inc();
    }

    fn register(&self, registry: &mut Registry) {
        self.register_requests(registry);
        self.register_samples(registry);
        self.register_routes(registry);
    }

    /// Registers the metrics about requests and responses.
    fn register_requests(&self, registry: &mut Registry) {
        let requests = self.requests.clone();
        registry.register("write_requests", "Remote write requests completed", requests);
        let seconds = self.request_seconds.clone();
        registry.register(
            "write_request_seconds",
            "Time from receiving the request body to sending the response",
            seconds,
        );
        registry.register(
            "requests_limited",
            "Requests rejected by a tenant limit",
            self.limited.clone(),
        );
        registry.register("body_bytes", "Request body bytes received", self.body_bytes.clone());
        let decoded = self.decoded_bytes.clone();
        registry.register("decoded_bytes", "Request body bytes after decompression", decoded);
        let in_flight = self.in_flight_bytes.clone();
        registry.register("in_flight_bytes", "Bytes of requests in progress", in_flight);
        registry.register(
            "overloads",
            "Requests rejected with 503 for lack of memory",
            self.overloads.clone(),
        );
    }

    /// Registers the metrics about written, rejected and dropped samples.
    fn register_samples(&self, registry: &mut Registry) {
        let written = self.written.clone();
        registry.register("samples_written", "Samples stored, duplicates included", written);
        registry.register(
            "samples_rejected",
            "Samples rejected permanently, by reason",
            self.rejected.clone(),
        );
        let dropped = self.dropped_samples.clone();
        registry.register("samples_dropped", "Samples dropped by relabelling", dropped);
        let dropped = self.dropped_exemplars.clone();
        registry.register("exemplars_dropped", "Exemplars dropped without an error", dropped);
        let dropped = self.dropped_metadata.clone();
        registry.register("metadata_dropped", "Metadata entries dropped without an error", dropped);
        let skipped = self.skipped_strings.clone();
        registry.register(
            "string_fields_skipped",
            "Influx string fields, which are not stored",
            skipped,
        );
    }

    /// Registers the metrics of the series cache.
    fn register_routes(&self, registry: &mut Registry) {
        let hits = self.route_hits.clone();
        registry.register("route_hits", "Series cache hits", hits);
        let misses = self.route_misses.clone();
        registry.register("route_misses", "Series cache misses", misses);
        registry.register(
            "routes_refused",
            "Cached series references that the ingester no longer knew",
            self.routes_refused.clone(),
        );
        let spellings = self.spellings.clone();
        registry.register("route_spellings", "Entries in the series cache", spellings);
    }
}

/// Handles of the replicator's metrics.
pub(crate) struct ReplicationMetrics {
    pub(crate) pushes: Counter,
    pub(crate) successes: Counter,
    pub(crate) failures: Counter,
    pub(crate) skipped: Counter,
    pub(crate) hedges: Counter,
    pub(crate) substitutes: Counter,
    pub(crate) quorums_missed: Counter,
    pub(crate) series: Gauge,
}

impl ReplicationMetrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self {
            pushes: Counter::default(),
            successes: Counter::default(),
            failures: Counter::default(),
            skipped: Counter::default(),
            hedges: Counter::default(),
            substitutes: Counter::default(),
            quorums_missed: Counter::default(),
            series: Gauge::default(),
        };
        let registry = registry.sub_registry_with_prefix("narthex_receiver_replication");
        registry.register(
            "pushes",
            "Sub-batches sent to an owner, this node included",
            metrics.pushes.clone(),
        );
        registry.register(
            "push_successes",
            "Sub-batches that an owner processed",
            metrics.successes.clone(),
        );
        registry.register(
            "push_failures",
            "Sub-batches that an owner failed to process",
            metrics.failures.clone(),
        );
        registry.register(
            "pushes_skipped",
            "Sub-batches not sent because their owner was known to be down",
            metrics.skipped.clone(),
        );
        registry.register(
            "hedges",
            "Sub-batches sent to another node because an owner was slow",
            metrics.hedges.clone(),
        );
        registry.register(
            "substitutes",
            "Sub-batches sent to another node because an owner failed",
            metrics.substitutes.clone(),
        );
        registry.register(
            "quorums_missed",
            "Batches rejected with 503 because the write quorum was not reached",
            metrics.quorums_missed.clone(),
        );
        registry.register(
            "series",
            "Series whose references on other nodes are cached",
            metrics.series.clone(),
        );
        metrics
    }
}
