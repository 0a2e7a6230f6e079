//! Common queries of Kubernetes and node dashboards, adapted to the series of the load generator.

use Form::{Graph, Instant, Series, Values};

/// How an expression is requested.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Form {
    Graph,
    Instant,
    Series,
    /// A request for the values of the named label.
    Values(&'static str),
}

/// The name, form and expression of each panel.
pub(crate) const PANELS: [(&str, Form, &str); 22] = [
    ("CPU by mode", Graph, "sum by (mode) (rate(node_cpu_seconds_total[5m]))"),
    (
        "CPU use per node",
        Graph,
        r#"1 - avg by (instance) (rate(node_cpu_seconds_total{mode="idle"}[5m]))"#,
    ),
    (
        "load per core",
        Graph,
        "node_load5 / on (instance) count by (instance) (count by (instance, cpu) (node_cpu_seconds_total))",
    ),
    (
        "memory ratio",
        Graph,
        "1 - node_memory_MemAvailable_bytes / node_memory_MemTotal_bytes",
    ),
    (
        "join with an info metric",
        Graph,
        "sum by (rack) (rate(node_network_receive_bytes_total[5m]) * on (instance) group_left (os) node_uname_info)",
    ),
    (
        "one node's disks",
        Graph,
        r#"irate(node_disk_written_bytes_total{instance=~".*worker-00007.*", device=~"sd.*|nvme.*"}[5m])"#,
    ),
    (
        "full file systems",
        Instant,
        "node_filesystem_avail_bytes / node_filesystem_size_bytes < 9000 and node_filesystem_readonly > 0",
    ),
    (
        "disk forecast",
        Instant,
        "count(predict_linear(node_filesystem_avail_bytes[30m], 14400) < 1e9)",
    ),
    (
        "a line per pod",
        Graph,
        "sum by (namespace, pod) (container_memory_working_set_bytes)",
    ),
    (
        "memory of limits",
        Graph,
        r#"sum by (namespace) (container_memory_working_set_bytes{container!=""}) / sum by (namespace) (container_spec_memory_limit_bytes{container!=""} > 0)"#,
    ),
    (
        "top pods",
        Graph,
        "topk(10, sum by (pod) (rate(container_network_receive_bytes_total[5m])))",
    ),
    ("top series", Graph, "topk(5, rate(node_cpu_seconds_total[5m]))"),
    (
        "sum over a filter",
        Graph,
        "count by (mode) (rate(node_cpu_seconds_total[5m]) > 0.05)",
    ),
    (
        "sum over label_replace",
        Graph,
        r#"sum by (workload) (label_replace(rate(container_fs_writes_bytes_total[5m]), "workload", "$1", "pod", "(.+)-[^-]+-[^-]+"))"#,
    ),
    (
        "latency quantile",
        Graph,
        "histogram_quantile(0.99, sum by (le, handler) (rate(http_request_duration_seconds_bucket[5m])))",
    ),
    (
        "worst quantile of any pod",
        Graph,
        "max by (handler) (histogram_quantile(0.9, rate(http_request_duration_seconds_bucket[5m])))",
    ),
    (
        "error ratio",
        Graph,
        r#"sum by (service) (rate(http_requests_total{code!~"2.."}[5m])) / sum by (service) (rate(http_requests_total[5m]))"#,
    ),
    (
        "subquery",
        Graph,
        "max_over_time(sum by (namespace) (rate(container_network_transmit_bytes_total[2m]))[10m:30s])",
    ),
    (
        "quantiles of gauges",
        Graph,
        "quantile by (namespace) (0.9, quantile_over_time(0.95, container_threads[5m]))",
    ),
    ("count of all", Instant, r#"count({__name__=~".+"})"#),
    ("series lookup", Series, "node_cpu_seconds_total"),
    (
        "variable lookup",
        Values("pod"),
        r#"container_memory_working_set_bytes{namespace=~"shop|search"}"#,
    ),
];
