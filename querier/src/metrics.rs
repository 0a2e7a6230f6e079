//! Metrics of the querier, all named `narthex_querier_…`.

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

model::metrics! {
    /// The querier's metric handles, shared by all request handlers.
    pub struct Metrics {
        /// Requests completed, by handler and status code
        requests: Family<Request, Counter> as "requests",
        /// Time from the request to the first byte of the response
        durations: Family<Handler, Histogram, fn() -> Histogram> as "request_duration_seconds" =
            Family::new_with_constructor(duration_histogram),
        /// Requests in progress
        pub(crate) running: Family<Kind, Gauge> as "running",
        /// Requests waiting in the queue
        pub(crate) waiting: Family<Kind, Gauge> as "waiting",
        /// Requests rejected because the queue was full
        pub(crate) refused: Family<Kind, Counter> as "refused",
        /// Samples read by query evaluation
        pub(crate) samples: Counter as "samples",
        /// Remote reads and federation requests that left out a time for which only downsampled data is left
        pub(crate) omitted: Counter as "downsampled_omissions",
        /// Responses with a warning
        pub(crate) warned: Counter as "warned",
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Request {
    handler: &'static str,
    code: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Handler {
    handler: &'static str,
}

/// The label for the kind of request: `query`, `rule`, `lookup` or `read`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct Kind {
    pub(crate) kind: &'static str,
}

/// Creates a request duration histogram. It has bounds at 40 s and 90 s, the thresholds of the Thanos mixin's alerts.
fn duration_histogram() -> Histogram {
    Histogram::new([
        0.001, 0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 40.0, 90.0, 120.0,
    ])
}

impl Metrics {
    /// Creates the metrics and registers them.
    pub fn new(registry: &mut Registry) -> Self {
        Self::register(registry.sub_registry_with_prefix("narthex_querier"))
    }

    /// Records a completed request. `handler` is a route pattern, never client input, which bounds its cardinality.
    pub(crate) fn observe_request(&self, handler: &'static str, code: u16, seconds: f64) {
        self.requests.get_or_create(&Request { handler, code }).inc();
        self.durations.get_or_create(&Handler { handler }).observe(seconds);
    }
}

model::metrics! {
    /// Counts the failures of a fan-out's sources.
    pub(crate) struct SourceMetrics {
        /// Failed requests to a source
        failures: Family<[(&'static str, String); 1], Counter> as "narthex_querier_source_failures",
    }
}

impl SourceMetrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        Self::register(registry)
    }

    /// Counts a failure of `source`. The label's cardinality is bounded, because source names come from the operator or
    /// the ring, not from clients.
    pub(crate) fn failed(&self, source: &str) {
        self.failures.get_or_create(&[("source", source.to_owned())]).inc();
    }
}
