//! The query mix of `loadtest query` and of the benchmark.

/// A named benchmark query.
#[derive(Debug, Clone, Copy)]
pub struct NamedQuery {
    /// The name shown in tables.
    pub name: &'static str,
    /// The PromQL expression.
    pub query: &'static str,
    /// True for a range query, false for an instant query.
    pub over_time: bool,
}

const fn range(name: &'static str, query: &'static str) -> NamedQuery {
    NamedQuery {
        name,
        query,
        over_time: true,
    }
}

const fn instant(name: &'static str, query: &'static str) -> NamedQuery {
    NamedQuery {
        name,
        query,
        over_time: false,
    }
}

/// The benchmark queries, roughly the most expensive first.
pub const QUERIES: &[NamedQuery] = &[
    range("rate by mode", "sum by (mode) (rate(node_cpu_seconds_total[5m]))"),
    instant("rate by mode, now", "sum by (mode) (rate(node_cpu_seconds_total[5m]))"),
    range(
        "quantile of buckets",
        "histogram_quantile(0.99, sum by (le, namespace) (rate(http_request_duration_seconds_bucket[5m])))",
    ),
    range(
        "memory by pod",
        "sum by (namespace, pod) (container_memory_working_set_bytes)",
    ),
    range(
        "top ten pods",
        "topk(10, sum by (pod) (rate(container_cpu_usage_seconds_total[5m])))",
    ),
    range(
        "share of memory",
        "1 - sum by (instance) (node_memory_MemAvailable_bytes) / sum by (instance) (node_memory_MemTotal_bytes)",
    ),
    range("all counters", "sum(last_over_time({__name__=~\".+_total\"}[5m]))"),
    instant("count of everything", "count({__name__=~\".+\"})"),
    instant("prefix", "count(node_load1{instance=~\"worker-0000.+\"})"),
    instant(
        "alternatives",
        "sum(container_threads{container=~\"audit-log|session-cache|web-frontend\"})",
    ),
];
