//! `features`: what clients may use, under the names that Prometheus gives it.

use super::answer::ApiResponse;
use crate::service::Querier;
use axum::extract::State;
use promql::ast::{AggregateOp, BinaryOp, Function};
use serde_json::{Value, json};
use std::sync::Arc;

/// The features that are always on, by category.
const ALWAYS: [(&str, &str); 5] = [
    (
        "api",
        "exclude_alerts label_values_match otlp_write_receiver query_stats query_warnings remote_write_receiver \
         search_fuzz_alg_jarowinkler search_fuzz_alg_subsequence time_range_labels time_range_series",
    ),
    (
        "promql",
        "anchored at_modifier bool by duration_expr group_left group_right ignoring negative_offset offset on \
         per_query_lookback_delta smoothed subqueries unquoted_utf8_names without",
    ),
    ("promql_operators", "=~ !~ @"),
    ("rules", "keep_firing_for query_offset recording_rule_metadata"),
    ("tsdb", "exemplar_storage native_histograms"),
];

/// The features that only a name in `--enable-feature` turns on.
const NAMED: [(&str, &str, &str); 5] = [
    ("api", "metadata_default_time_range", "metadata-default-time-range"),
    ("otlp_receiver", "delta_conversion", "otlp-deltatocumulative"),
    ("otlp_receiver", "native_delta_ingestion", "otlp-native-delta-ingestion"),
    ("rules", "auto_recording_metadata", "auto-recording-metadata"),
    ("tsdb", "st_storage", "st-storage"),
];

pub(super) async fn features(State(querier): State<Arc<Querier>>) -> ApiResponse {
    let (settings, flags, mut all) = (&querier.settings, querier.status.flags(), json!({}));
    let has = |flag: &str, value: &str| {
        let mut given = flags.iter().filter(|(name, _)| name == flag);
        given.any(|(_, values)| values.split(',').any(|one| one == value))
    };
    let mut set = |category: &str, name: &str, is_on: bool| all[category][name] = Value::Bool(is_on);
    for (category, names) in ALWAYS {
        names.split(' ').for_each(|name| set(category, name, true));
    }
    for (category, name, feature) in NAMED {
        set(category, name, has("enable-feature", feature));
    }
    for (category, name, is_on) in [
        ("api", "admin", has("web.enable-admin-api", "true")),
        ("api", "query_cost", false),
        ("api", "search", settings.search),
        ("promql", "delayed_name_removal", settings.delayed_name_removal),
        ("promql", "fill", settings.fill_modifiers),
        ("promql", "fill_left", settings.fill_modifiers),
        ("promql", "fill_right", settings.fill_modifiers),
        ("promql", "per_step_stats", settings.stats_by_step),
        ("promql", "type_and_unit_labels", settings.type_and_unit_labels),
        ("promql", "use_start_timestamps", settings.use_start_timestamps),
        ("rules", "type_and_unit_labels", settings.type_and_unit_labels),
    ] {
        set(category, name, is_on);
    }
    let is_allowed = |is_experimental: bool| settings.experimental_functions || !is_experimental;
    for function in Function::ALL {
        set(
            "promql_functions",
            function.as_str(),
            is_allowed(function.signature().experimental),
        );
    }
    for op in AggregateOp::ALL {
        set("promql_operators", op.as_str(), is_allowed(op.is_experimental()));
    }
    for op in BinaryOp::ALL {
        set("promql_operators", op.as_str(), true);
    }
    for name in querier.status.template_functions() {
        set("templating_functions", name, true);
    }
    ApiResponse::of(&all)
}
