use super::*;

const NATIVE: &str = r#"
narthex_querier_requests_total{handler="/api/v1/query",code="503"} 2
narthex_querier_requests_total{handler="/federate",code="200"} 9
narthex_querier_request_duration_seconds_bucket{le="40.0",handler="/api/v1/query_range"} 4
narthex_querier_running{kind="query"} 18
narthex_querier_waiting{kind="query"} 1
narthex_querier_endpoint_calls_total{endpoint="a:1",result="success"} 5
narthex_querier_endpoint_calls_total{endpoint="a:1",result="failure"} 1
narthex_receiver_write_requests_total{version="1.0",code="204"} 3
narthex_receiver_write_requests_total{version="2.0",code="204"} 4
narthex_grpc_requests_total{service="thanos.Store",method="Series",code="OK"} 7
narthex_grpc_requests_total{service="thanos.Store",method="Series",code="DataLoss"} 1
narthex_grpc_queue_duration_seconds_count 8
narthex_dns_lookups_total{target="endpoints",result="empty"} 3
narthex_dns_lookups_total{target="endpoints",result="error"} 1
narthex_dns_lookups_total{target="queriers",result="error"} 0
narthex_dns_lookups_total{target="alertmanagers",result="error"} 0
narthex_bucket_operations_total{operation="put"} 6
narthex_bucket_operation_duration_seconds_count{operation="put"} 6
narthex_bucket_last_upload_timestamp_seconds 100
narthex_compact_last_success_timestamp_seconds 200
narthex_compact_blocks_blocked 0
narthex_compact_blocks_quarantined 2
narthex_compact_jobs_total{kind="compact",result="quarantined"} 2
narthex_tool_runs_total{tool="replicate",result="error"} 1
narthex_tool_run_duration_seconds_count 1
narthex_sidecar_prometheus_up 0
narthex_ingest_series 1
narthex_ingest_blocks_shipped_total 0
narthex_ring_replication_factor 3
narthex_ring_nodes 5
narthex_receiver_replication_push_failures_total 2
narthex_receiver_replication_pushes_skipped_total 7
narthex_config_last_reload_successful{file="ring file"} 0
narthex_config_last_reload_successful{file="limits"} 1
narthex_config_checks_total{file="ring file",result="failure"} 2
narthex_config_checks_total{file="ring file",result="success"} 8
narthex_config_checks_total{file="limits",result="failure"} 0
narthex_tenant_series_limited_batches_total{tenant="acme"} 4
narthex_rule_evaluations_total 10
narthex_rule_evaluation_failures_total 1
narthex_rule_partial_results_total 1
narthex_rule_last_reload_successful 1
narthex_notifier_alerts_dropped_total 0
narthex_notifier_alerts_undelivered_total 3
"#;

fn everything() -> Component {
    Component {
        is_receiver: true,
        query_concurrency: Some(20),
        ruler: Some(Weak::new()),
    }
}

#[test]
fn native_metrics_translate_to_thanos_names_labels_and_values() {
    let text = translate(NATIVE, &everything());
    let expected = r#"http_requests_total{code="503",handler="query"} 2
        http_requests_total{code="204",handler="receive"} 7
        http_request_duration_seconds_bucket{handler="query_range",le="40.0"} 4
        grpc_server_started_total{grpc_method="Series",grpc_service="thanos.Store",grpc_type="server_stream"} 8
        grpc_client_started_total{endpoint="a:1"} 6
        grpc_client_handled_total{endpoint="a:1",grpc_code="Unavailable"} 1
        thanos_query_store_apis_dns_lookups_total 4
        thanos_query_store_apis_dns_failures_total 1
        thanos_query_concurrent_gate_queries_in_flight 20
        thanos_objstore_bucket_operation_failures_total{operation="upload"} 0
        thanos_objstore_bucket_last_successful_upload_time 200
        thanos_compact_halted 1
        thanos_compact_group_compactions_total 0
        thanos_compact_group_compactions_failures_total 2
        thanos_receive_forward_requests_total{result="error"} 9
        thanos_receive_config_last_reload_successful 0
        thanos_receive_hashrings_file_refreshes_total 10
        thanos_receive_hashrings_file_errors_total 2
        thanos_receive_head_series_limited_requests_total{tenant="acme"} 4
        thanos_alert_sender_alerts_dropped_total 3"#;
    for line in expected.lines() {
        assert!(text.lines().any(|found| found == line.trim()), "{line}\n{text}");
    }
    assert_eq!(text.matches("\nhttp_requests_total").count(), 2);
}

#[test]
fn every_metric_listed_for_the_thanos_mixin_alerts_is_exported() {
    let text = translate(NATIVE, &everything());
    // Skip the per-group rule metrics. They need a running ruler, so the end-to-end tests cover them.
    let is_of_groups =
        |metric: &str| metric.starts_with("prometheus_rule_group_") || metric == "thanos_rule_loaded_rules";
    for metric in alerts::ALERTS.iter().flat_map(|row| row.2.split_whitespace()) {
        assert!(
            is_of_groups(metric) || text.contains(&format!("\n{metric}")),
            "{metric}"
        );
    }
}

#[test]
fn process_exports_no_thanos_metrics_of_components_it_does_not_run() {
    let router = translate(&NATIVE.replace("series 1", "series 0"), &everything());
    assert!(!router.contains("thanos_shipper_uploads"), "{router}");
    let other = translate(NATIVE, &Component::default());
    for foreign in [
        "thanos_receive_",
        "handler=\"receive\"",
        "prometheus_rule_",
        "concurrent_gate",
    ] {
        assert!(!other.contains(foreign), "{foreign}");
    }
}
