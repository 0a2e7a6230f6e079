//! The metrics and labels of six common exporters.

/// What a target exposes for each of its items, such as a pod or a port.
///
/// In labels, `$n` is the number of the item, `$id` the name of the rollout, and `$uid` a hash of both. A value `a|b`
/// gives one series for each alternative.
pub(super) struct Shape {
    pub(super) job: &'static str,
    /// The target's `instance`, with `$n` as its number. If it has no `$id`, the target outlives a rollout, which
    /// replaces only its pods.
    pub(super) instance: &'static str,
    /// The labels of all metrics.
    labels: &'static str,
    /// Names and further labels. A name that ends with `_bucket` is a classic histogram, whose last label is `le`.
    metrics: &'static [(&'static str, &'static str)],
}

pub(super) const SHAPES: [Shape; 6] = [
    Shape {
        job: "apiserver",
        instance: "control-plane-$id-$n:6443",
        labels: "component=apiserver group=apps resource=resource$n version=v1",
        metrics: &[
            (
                "apiserver_request_duration_seconds_bucket",
                "scope=namespace verb=GET|LIST|PUT le=0.005|0.025|0.05|0.1|0.2|0.4|0.6|0.8|1|2|4|8|15|30|60|+Inf",
            ),
            (
                "apiserver_response_sizes_bucket",
                "scope=namespace verb=GET|LIST le=1000|10000|100000|1e+06|1e+07|+Inf",
            ),
            ("apiserver_request_total", "code=200|409 verb=GET|LIST|PUT"),
            ("apiserver_storage_objects", ""),
        ],
    },
    Shape {
        job: "kube-state-metrics",
        instance: "kube-state-metrics-$n:8080",
        labels: "namespace=shop pod=checkout-$id-$n uid=$uid",
        metrics: &[
            (
                "kube_pod_info",
                "created_by_kind=ReplicaSet created_by_name=checkout-$id host_network=false node=worker-$n",
            ),
            (
                "kube_pod_status_phase",
                "phase=Pending|Running|Succeeded|Failed|Unknown",
            ),
            ("kube_pod_status_ready", "condition=true|false|unknown"),
            ("kube_pod_container_status_restarts_total", "container=app|envoy"),
            (
                "kube_pod_container_resource_requests",
                "container=app|envoy node=worker-$n resource=cpu|memory",
            ),
        ],
    },
    Shape {
        job: "otel",
        instance: "$id-$n-4c1e-9d27-5be0a3f1c688",
        labels: "otel_scope_name=io.opentelemetry.netty-4.1 otel_scope_version=2.9.0 http_route=/api/v2/route$n/:key",
        metrics: &[
            (
                "http_server_request_duration_seconds_bucket",
                "http_request_method=GET http_response_status_code=200|500 network_protocol_version=1.1 \
                 url_scheme=http le=0.005|0.01|0.025|0.05|0.075|0.1|0.25|0.5|0.75|1|2.5|5|7.5|10|+Inf",
            ),
            ("http_server_active_requests", "http_request_method=GET url_scheme=http"),
        ],
    },
    Shape {
        job: "cadvisor",
        instance: "worker-$n:10250",
        labels: "container=app id=/kubepods.slice/kubepods-burstable.slice/cri-containerd-$uid.scope \
                 image=registry.example/shop/cart:$id name=$uid namespace=shop pod=cart-$id-$n",
        metrics: &[
            ("container_cpu_usage_seconds_total", "cpu=total"),
            ("container_cpu_cfs_throttled_periods_total", ""),
            ("container_memory_working_set_bytes", ""),
            ("container_memory_rss", ""),
            (
                "container_memory_failures_total",
                "failure_type=pgfault|pgmajfault scope=container|hierarchy",
            ),
            ("container_fs_reads_bytes_total", "device=/dev/nvme0n1|/dev/nvme1n1"),
            ("container_network_receive_bytes_total", "interface=eth0"),
            (
                "container_tasks_state",
                "state=iowaiting|running|sleeping|stopped|uninterruptible",
            ),
        ],
    },
    Shape {
        job: "snmp",
        instance: "switch-$id-$n.dc1.example",
        labels: "ifAlias=uplink-to-rack-$n ifDescr=GigabitEthernet1/0/$n ifIndex=$n ifName=Gi1/0/$n",
        metrics: &[
            ("ifHCInOctets", ""),
            ("ifHCOutOctets", ""),
            ("ifHCInUcastPkts", ""),
            ("ifInErrors", ""),
            ("ifOutDiscards", ""),
            ("ifOperStatus", ""),
            ("ifHighSpeed", ""),
            ("ifType_info", "ifType=ethernetCsmacd"),
        ],
    },
    Shape {
        job: "kafka",
        instance: "kafka-exporter-$id-$n:9308",
        labels: "partition=0|1|2|3 topic=orders.events.v$n",
        metrics: &[
            ("kafka_topic_partition_current_offset", ""),
            ("kafka_topic_partition_leader", ""),
            ("kafka_topic_partition_in_sync_replica", ""),
            ("kafka_consumergroup_lag", "consumergroup=billing|search"),
            ("kafka_consumergroup_current_offset", "consumergroup=billing|search"),
        ],
    },
];

/// Returns every combination of the alternatives in `labels`, in the text format. The last label varies fastest.
fn expand(labels: &str) -> Vec<String> {
    let labels = labels.split(' ').filter_map(|label| label.split_once('='));
    labels.fold(vec![String::new()], |sets, (name, values)| {
        let extend = |set| values.split('|').map(move |value| format!("{set}{name}=\"{value}\","));
        sets.iter().flat_map(extend).collect()
    })
}

impl Shape {
    /// Returns the series of one item, each with a factor for its value that keeps histograms cumulative.
    pub(super) fn series(&self) -> Vec<(String, u64)> {
        let mut series = Vec::new();
        for (name, labels) in self.metrics {
            let (labels, bounds) = labels.split_once(" le=").unwrap_or((labels, ""));
            for set in expand(&format!("{} {labels}", self.labels)) {
                let Some(base) = name.strip_suffix("_bucket") else {
                    series.push((format!("{name}{{{set}}}"), series.len() as u64 + 1));
                    continue;
                };
                let buckets = bounds.split('|').map(|bound| format!("{name}{{{set}le=\"{bound}\"}}"));
                series.extend(buckets.zip(1..));
                let count = bounds.split('|').count() as u64;
                series.extend([
                    (format!("{base}_sum{{{set}}}"), 2),
                    (format!("{base}_count{{{set}}}"), count),
                ]);
            }
        }
        series
    }
}
