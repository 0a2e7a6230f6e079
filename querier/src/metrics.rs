//! Metrics of the querier, all named `narthex_querier_…`.

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

/// The querier's metric handles, shared by all request handlers.
#[derive(Clone)]
pub struct Metrics {
    requests: Family<Request, Counter>,
    durations: Family<Handler, Histogram, fn() -> Histogram>,
    /// Running requests, by kind.
    pub(crate) running: Family<Kind, Gauge>,
    /// Queued requests, by kind.
    pub(crate) waiting: Family<Kind, Gauge>,
    /// Requests rejected because the queue was full, by kind.
    pub(crate) refused: Family<Kind, Counter>,
    /// Samples read by evaluations.
    pub(crate) samples: Counter,
    /// The number of responses that had a warning.
    pub(crate) warned: Counter,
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

/// The label for the kind of request: `query`, `lookup` or `read`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct Kind {
    pub(crate) kind: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct SourceName {
    source: String,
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
        let metrics = Self {
            requests: Family::default(),
            durations: Family::new_with_constructor(duration_histogram),
            running: Family::default(),
            waiting: Family::default(),
            refused: Family::default(),
            samples: Counter::default(),
            warned: Counter::default(),
        };
        let name = |part: &str| format!("narthex_querier_{part}");
        registry.register(
            name("requests"),
            "Requests completed, by handler and status code",
            metrics.requests.clone(),
        );
        registry.register(
            name("request_duration_seconds"),
            "Time from the request to the first byte of the response",
            metrics.durations.clone(),
        );
        registry.register(name("running"), "Requests in progress", metrics.running.clone());
        registry.register(
            name("waiting"),
            "Requests waiting in the queue",
            metrics.waiting.clone(),
        );
        registry.register(
            name("refused"),
            "Requests rejected because the queue was full",
            metrics.refused.clone(),
        );
        registry.register(
            name("samples"),
            "Samples read by query evaluation",
            metrics.samples.clone(),
        );
        registry.register(name("warned"), "Responses with a warning", metrics.warned.clone());
        metrics
    }

    /// Records a completed request. `handler` is a route pattern, never client input, which bounds its cardinality.
    pub(crate) fn observe_request(&self, handler: &'static str, code: u16, seconds: f64) {
        self.requests.get_or_create(&Request { handler, code }).inc();
        self.durations.get_or_create(&Handler { handler }).observe(seconds);
    }
}

/// Counts the failures of a fan-out's sources.
#[derive(Clone)]
pub(crate) struct SourceMetrics {
    failures: Family<SourceName, Counter>,
}

impl SourceMetrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let failures = Family::<SourceName, Counter>::default();
        let help = "Failed requests to a source";
        registry.register("narthex_querier_source_failures", help, failures.clone());
        Self { failures }
    }

    /// Counts a failure of `source`. The label's cardinality is bounded, because source names come from the operator or
    /// the ring, not from clients.
    pub(crate) fn failed(&self, source: &str) {
        self.failures
            .get_or_create(&SourceName {
                source: source.to_owned(),
            })
            .inc();
    }
}
