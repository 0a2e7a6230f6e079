//! Lists whether each alert of the Thanos mixin works, is replaced or is unnecessary. Generates
//! `docs/reference/thanos-alerts.md`.

use crate::ops::health::{conditions::CONDITIONS, reference::check_generated};
use Status::{Replaced, Unnecessary, Works};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Status {
    Works,
    Replaced,
    Unnecessary,
}

/// An alert, its status, the exported metrics that it reads, the shipped alerts for the same fault, and a note.
type Row = (&'static str, Status, &'static str, &'static str, &'static str);

pub(super) const ALERTS: [Row; 48] = [
    (
        "ThanosCompactMultipleRunning",
        Works,
        "",
        "",
        "Compactors can share a bucket, so this is no longer a fault.",
    ),
    (
        "ThanosCompactHalted",
        Works,
        "thanos_compact_halted",
        "NarthexCompactionBlocked NarthexBlocksQuarantined",
        "Fires while a block is blocked or quarantined; the compactor goes on with the others.",
    ),
    (
        "ThanosCompactHighCompactionFailures",
        Works,
        "thanos_compact_group_compactions_failures_total thanos_compact_group_compactions_total",
        "NarthexCompactionFailing",
        "Downsampling and rewrites count too.",
    ),
    (
        "ThanosCompactBucketHighOperationFailures",
        Works,
        "thanos_objstore_bucket_operation_failures_total thanos_objstore_bucket_operations_total",
        "NarthexBucketFailing",
        "",
    ),
    (
        "ThanosCompactHasNotRun",
        Works,
        "thanos_objstore_bucket_last_successful_upload_time",
        "NarthexCompactorStalled",
        "A successful pass counts as an upload.",
    ),
    (
        "ThanosQueryHttpRequestQueryErrorRateHigh",
        Works,
        "http_requests_total",
        "NarthexQueriesFailing",
        "",
    ),
    (
        "ThanosQueryHttpRequestQueryRangeErrorRateHigh",
        Works,
        "http_requests_total",
        "NarthexQueriesFailing",
        "",
    ),
    (
        "ThanosQueryGrpcServerErrorRate",
        Works,
        "grpc_server_handled_total grpc_server_started_total",
        "NarthexStoreApiFailing",
        "",
    ),
    (
        "ThanosQueryGrpcClientErrorRate",
        Works,
        "grpc_client_handled_total grpc_client_started_total",
        "NarthexEndpointDown",
        "Counts calls that fail before their first message, health checks included, all as \
             `Unavailable`.",
    ),
    (
        "ThanosQueryHighDNSFailures",
        Works,
        "thanos_query_store_apis_dns_failures_total thanos_query_store_apis_dns_lookups_total",
        "NarthexDnsFailing",
        "",
    ),
    (
        "ThanosQueryInstantLatencyHigh",
        Works,
        "http_request_duration_seconds",
        "NarthexQueriesSlow",
        "",
    ),
    (
        "ThanosQueryRangeLatencyHigh",
        Works,
        "http_request_duration_seconds",
        "NarthexQueriesSlow",
        "",
    ),
    (
        "ThanosQueryOverload",
        Works,
        "thanos_query_concurrent_gate_queries_max thanos_query_concurrent_gate_queries_in_flight",
        "NarthexQueriesSlow",
        "The gate counts as full while any query waits.",
    ),
    (
        "ThanosReceiveHttpRequestErrorRateHigh",
        Works,
        "http_requests_total",
        "NarthexWritesFailing",
        "All write protocols over HTTP count. A rate limit responds with 503.",
    ),
    (
        "ThanosReceiveHttpRequestLatencyHigh",
        Works,
        "http_request_duration_seconds",
        "NarthexWritesSlow",
        "",
    ),
    (
        "ThanosReceiveHighReplicationFailures",
        Replaced,
        "thanos_receive_replications_total thanos_receive_replication_factor \
             thanos_receive_hashring_nodes",
        "NarthexNoWriteQuorum NarthexUnderReplicated",
        "The labels on the two sides of its `and` never match, in Thanos either.",
    ),
    (
        "ThanosReceiveHighForwardRequestFailures",
        Works,
        "thanos_receive_forward_requests_total",
        "NarthexPeerUnreachable",
        "Pushes to the node's own head count too, and so do those skipped because a peer is down.",
    ),
    (
        "ThanosReceiveHighHashringFileRefreshFailures",
        Works,
        "thanos_receive_hashrings_file_errors_total thanos_receive_hashrings_file_refreshes_total",
        "NarthexReloadFailed",
        "",
    ),
    (
        "ThanosReceiveConfigReloadFailure",
        Works,
        "thanos_receive_config_last_reload_successful",
        "NarthexReloadFailed",
        "",
    ),
    (
        "ThanosReceiveNoUpload",
        Works,
        "thanos_shipper_uploads_total",
        "NarthexBlocksNotUploaded",
        "A router does not have the metric.",
    ),
    (
        "ThanosReceiveLimitsConfigReloadFailure",
        Works,
        "thanos_receive_limits_config_reload_err_total",
        "NarthexReloadFailed",
        "",
    ),
    (
        "ThanosReceiveLimitsHighMetaMonitoringQueriesFailureRate",
        Unnecessary,
        "",
        "",
        "Series limits need no meta-monitoring.",
    ),
    (
        "ThanosReceiveTenantLimitedByHeadSeries",
        Works,
        "thanos_receive_head_series_limited_requests_total",
        "NarthexSamplesRejected NarthexSeriesExplosion",
        "Counted on the nodes that store the series.",
    ),
    (
        "ThanosSidecarBucketOperationsFailed",
        Works,
        "thanos_objstore_bucket_operation_failures_total",
        "NarthexBucketFailing NarthexBlocksNotUploaded",
        "",
    ),
    (
        "ThanosSidecarNoConnectionToStartedPrometheus",
        Works,
        "thanos_sidecar_prometheus_up",
        "NarthexSidecarLostPrometheus",
        "",
    ),
    (
        "ThanosStoreGrpcErrorRate",
        Works,
        "grpc_server_handled_total grpc_server_started_total",
        "NarthexStoreApiFailing",
        "",
    ),
    (
        "ThanosStoreSeriesGateLatencyHigh",
        Works,
        "thanos_bucket_store_series_gate_duration_seconds",
        "NarthexStoreApiSlow",
        "",
    ),
    (
        "ThanosStoreBucketHighOperationFailures",
        Works,
        "thanos_objstore_bucket_operation_failures_total thanos_objstore_bucket_operations_total",
        "NarthexBucketFailing",
        "",
    ),
    (
        "ThanosStoreObjstoreOperationLatencyHigh",
        Works,
        "thanos_objstore_bucket_operation_duration_seconds",
        "NarthexBucketSlow",
        "",
    ),
    (
        "ThanosRuleQueueIsDroppingAlerts",
        Works,
        "thanos_alert_queue_alerts_dropped_total",
        "NarthexAlertsDropped",
        "Alerts that an Alertmanager rejects as invalid count too.",
    ),
    (
        "ThanosRuleSenderIsFailingAlerts",
        Works,
        "thanos_alert_sender_alerts_dropped_total",
        "NarthexAlertsNotDelivered",
        "Fires while no Alertmanager accepts alerts; they are retried, not dropped.",
    ),
    (
        "ThanosRuleHighRuleEvaluationFailures",
        Works,
        "prometheus_rule_evaluation_failures_total prometheus_rule_evaluations_total",
        "NarthexRulesFailing",
        "",
    ),
    (
        "ThanosRuleHighRuleEvaluationWarnings",
        Works,
        "thanos_rule_evaluation_with_warnings_total",
        "NarthexEndpointDown",
        "",
    ),
    (
        "ThanosRuleRuleEvaluationLatencyHigh",
        Works,
        "prometheus_rule_group_last_duration_seconds prometheus_rule_group_interval_seconds",
        "NarthexRuleEvaluationsMissed",
        "",
    ),
    (
        "ThanosRuleGrpcErrorRate",
        Works,
        "grpc_server_handled_total grpc_server_started_total",
        "NarthexStoreApiFailing",
        "",
    ),
    (
        "ThanosRuleConfigReloadFailure",
        Works,
        "thanos_rule_config_last_reload_successful",
        "NarthexReloadFailed",
        "",
    ),
    (
        "ThanosRuleQueryHighDNSFailures",
        Works,
        "thanos_rule_query_apis_dns_failures_total thanos_rule_query_apis_dns_lookups_total",
        "NarthexDnsFailing",
        "",
    ),
    (
        "ThanosRuleAlertmanagerHighDNSFailures",
        Works,
        "thanos_rule_alertmanagers_dns_failures_total thanos_rule_alertmanagers_dns_lookups_total",
        "NarthexDnsFailing",
        "",
    ),
    (
        "ThanosRuleNoEvaluationFor10Intervals",
        Works,
        "prometheus_rule_group_last_evaluation_timestamp_seconds prometheus_rule_group_interval_seconds",
        "NarthexRulesDelayed NarthexRulerSilent",
        "",
    ),
    (
        "ThanosNoRuleEvaluations",
        Works,
        "prometheus_rule_evaluations_total thanos_rule_loaded_rules",
        "NarthexRulerSilent",
        "",
    ),
    (
        "ThanosBucketReplicateErrorRate",
        Works,
        "thanos_replicate_replication_runs_total",
        "",
        "",
    ),
    (
        "ThanosBucketReplicateRunLatency",
        Replaced,
        "thanos_replicate_replication_run_duration_seconds",
        "",
        "Its quantile lacks `le`, so it never fires, in Thanos either. Add `le` to its first `sum by`.",
    ),
    ("ThanosCompactIsDown", Works, "", "NarthexDown", ""),
    ("ThanosQueryIsDown", Works, "", "NarthexDown", ""),
    ("ThanosReceiveIsDown", Works, "", "NarthexDown", ""),
    ("ThanosRuleIsDown", Works, "", "NarthexDown", ""),
    ("ThanosSidecarIsDown", Works, "", "NarthexDown", ""),
    ("ThanosStoreIsDown", Works, "", "NarthexDown", ""),
];

const HEAD: &str = "\
# Alerts of the Thanos mixin

On a [Thanos command line](thanos-flags.md), a process also exports the metrics that the alerts of [Thanos](upstream.md)'s
mixin read, so keep its job name and those alerts. A line whose flags both programs know needs `--compat.thanos`.

The metrics are derived from the [native ones](metrics.md) at each scrape. They have the labels that the alerts use, but
not all others, and most panels of Thanos's dashboards stay empty; use the
[Narthex dashboard](../../deploy/compose/config/grafana/narthex.json). Load the [shipped alerts](../runbook.md) too: they
cover faults that Thanos has no alert for, such as a full disk.

Generated by `make docs`. Every alert works unless its note says otherwise.

| Alerts | Shipped alerts for the same fault | Notes |
|---|---|---|
";

#[test]
fn the_mixin_reference_is_current() {
    let link = |name: &str| {
        assert!(CONDITIONS.iter().any(|condition| condition.name == name), "{name}");
        format!("[{name}](../runbook.md#{})", name.to_lowercase())
    };
    // Alerts with the same shipped alerts and note share a row.
    let mut groups = BTreeMap::<(&str, String), Vec<&str>>::new();
    let mut exported = BTreeSet::<&str>::new();
    for (name, status, metrics, shipped, note) in ALERTS {
        let note = match status {
            Works => note.to_owned(),
            Replaced | Unnecessary => format!("**{status:?}.** {note}"),
        };
        groups.entry((shipped, note)).or_default().push(name);
        exported.extend(metrics.split_whitespace());
    }
    let mut rows = Vec::new();
    for ((shipped, note), names) in groups {
        let shipped = Vec::from_iter(shipped.split_whitespace().map(link)).join(", ");
        rows.push(format!("| {} | {shipped} | {note} |\n", names.join(", ")));
    }
    rows.sort();
    let exported = Vec::from_iter(exported).join("`, `");
    check_generated(
        "docs/reference/thanos-alerts.md",
        &format!("{HEAD}{}\nThe exported metrics are `{exported}`.\n", rows.concat()),
    );
}
