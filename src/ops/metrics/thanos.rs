//! Derives the metrics that the Thanos mixin's alerts read from the native metrics. This happens at each scrape, so
//! nothing is counted twice and the two sets cannot disagree.

#[cfg(test)]
mod alerts;
#[cfg(test)]
mod tests;

use super::{
    exposition::{self, Sample},
    grpc::METHODS,
};
use crate::settings::Settings;
use config::Role;
use model::label::Labels;
use rules::ruler::Ruler;
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

/// The facts about the replaced Thanos component that cannot be derived from the native metrics.
#[derive(Default)]
pub(crate) struct Component {
    is_receiver: bool,
    /// The query concurrency limit, if the process is a querier.
    query_concurrency: Option<usize>,
    /// The ruler, if the process evaluates rules.
    ruler: Option<Weak<Ruler>>,
}

impl Component {
    pub(crate) fn new(role: Role, settings: &Settings, ruler: Option<&Arc<Ruler>>) -> Self {
        let is_ruler = role == Role::Rule;
        let is_querier = matches!(role, Role::Query | Role::All);
        Self {
            is_receiver: role.ingests() && !is_ruler,
            query_concurrency: is_querier.then_some(settings.query_concurrency),
            ruler: ruler
                .filter(|_| is_ruler || settings.rules.has_rules())
                .map(Arc::downgrade),
        }
    }
}

/// Derives the metrics with Thanos's names from the exposition `native`, and returns them as OpenMetrics text.
pub(super) fn translate(native: &str, component: &Component) -> String {
    let mut out = Translation {
        native: exposition::parse(native, |name| name.starts_with("narthex_")),
        text: String::new(),
    };
    out.http(component);
    out.grpc();
    out.dns();
    out.bucket();
    out.compactor();
    out.replicate();
    out.gauge("thanos_sidecar_prometheus_up", out.all("narthex_sidecar_prometheus_up"));
    out.shipper(component);
    if let Some(concurrency) = component.query_concurrency {
        out.query_gate(concurrency as f64);
    }
    if component.is_receiver {
        out.receiver();
    }
    if let Some(ruler) = &component.ruler {
        out.ruler();
        ruler.upgrade().inspect(|ruler| out.rule_groups(ruler));
    }
    out.text
}

/// Thanos's names of the routes.
const HANDLERS: [(&str, &str); 4] = [
    ("/api/v1/query", "query"),
    ("/api/v1/query_range", "query_range"),
    ("/api/v1/series", "series"),
    ("/api/v1/labels", "label_names"),
];

/// Native and Thanos names of the bucket operations whose names differ.
const OPERATIONS: [(&str, &str); 4] = [
    ("put", "upload"),
    ("head", "attributes"),
    ("list", "iter"),
    ("get_ranges", "get_range"),
];

fn renamed<'a>(names: &[(&str, &'a str)], name: &str) -> Option<&'a str> {
    names
        .iter()
        .find(|(native, _)| *native == name)
        .map(|(_, thanos)| *thanos)
}

fn labels(pairs: &[(&str, &str)]) -> Labels {
    Labels::new(pairs.iter().copied()).unwrap_or_default()
}

fn label<'a>(labels: &'a Labels, name: &str) -> &'a str {
    labels.get(name).unwrap_or_default()
}

fn single(value: Option<f64>) -> Vec<Sample> {
    Vec::from_iter(value.map(|value| (Labels::empty(), value)))
}

/// Maps the labels of a native series to the labels it has in Thanos, or returns `None` to leave the series out.
type Relabel<'a> = &'a dyn Fn(&Labels) -> Option<Labels>;

struct Translation {
    native: Vec<Sample>,
    text: String,
}

impl Translation {
    fn select(&self, name: &str, relabel: Relabel<'_>) -> Vec<Sample> {
        let named = self.native.iter().filter(|(labels, _)| labels.metric_name() == name);
        let sample = |(labels, value): &Sample| Some((relabel(labels)?.without(|name| name == "__name__"), *value));
        named.filter_map(sample).collect()
    }

    fn all(&self, name: &str) -> Vec<Sample> {
        self.select(name, &|labels| Some(labels.clone()))
    }

    /// The sum of the series that have these labels; `None` if there is none.
    fn sum(&self, name: &str, wanted: &[(&str, &str)]) -> Option<f64> {
        let matches = |labels: &Labels| wanted.iter().all(|(name, value)| label(labels, name) == *value);
        let samples = self.select(name, &|labels| matches(labels).then(Labels::empty));
        samples.into_iter().map(|(_, value)| value).reduce(|a, b| a + b)
    }

    fn header(&mut self, family: &str, kind: &str) {
        self.text += &format!("# HELP {family} For the alerts of the Thanos mixin.\n# TYPE {family} {kind}\n");
    }

    /// Writes a family unless it is empty. Samples with equal labels are added up.
    fn family(&mut self, name: &str, kind: &str, samples: Vec<Sample>) {
        let mut sums = BTreeMap::<Labels, f64>::new();
        for (labels, value) in samples {
            *sums.entry(labels).or_default() += value;
        }
        if !sums.is_empty() {
            self.header(name.strip_suffix("_total").unwrap_or(name), kind);
        }
        (self.text).extend(
            sums.iter()
                .map(|(labels, value)| exposition::line(name, labels, *value)),
        );
    }

    fn counter(&mut self, name: &str, samples: Vec<Sample>) {
        self.family(name, "counter", samples);
    }

    fn gauge(&mut self, name: &str, samples: Vec<Sample>) {
        self.family(name, "gauge", samples);
    }

    /// Writes the histograms in `sources` as one family. Lines keep their order, so those of one series stay together.
    fn histogram(&mut self, name: &str, sources: &[(&str, Relabel<'_>)]) {
        let mut lines = String::new();
        for (source, relabel) in sources {
            for (labels, value) in &self.native {
                if let Some(suffix @ ("_bucket" | "_sum" | "_count")) = labels.metric_name().strip_prefix(source)
                    && let Some(own) = relabel(labels)
                {
                    let own = labels
                        .get("le")
                        .map_or_else(|| own.clone(), |bound| own.with("le", bound));
                    lines += &exposition::line(&format!("{name}{suffix}"), &own, *value);
                }
            }
        }
        if !lines.is_empty() {
            self.header(name, "histogram");
            self.text += &lines;
        }
    }

    fn http(&mut self, component: &Component) {
        let read = |native: &Labels| Some(labels(&[("handler", renamed(&HANDLERS, label(native, "handler"))?)]));
        let write = |_: &Labels| component.is_receiver.then(|| labels(&[("handler", "receive")]));
        let with_code = |native: &Labels, own: Option<Labels>| Some(own?.with("code", label(native, "code")));
        let requests = [
            self.select("narthex_querier_requests_total", &|native| {
                with_code(native, read(native))
            }),
            self.select("narthex_receiver_write_requests_total", &|native| {
                with_code(native, write(native))
            }),
        ];
        self.counter("http_requests_total", requests.concat());
        self.histogram(
            "http_request_duration_seconds",
            &[
                ("narthex_querier_request_duration_seconds", &read),
                ("narthex_receiver_write_request_seconds", &write),
            ],
        );
    }

    /// Writes the gRPC metrics. The counter of started calls is derived from finished calls, so running calls do not
    /// lower the ratio of handled to started calls.
    fn grpc(&mut self) {
        let method = |native: &Labels| {
            let called = (label(native, "service"), label(native, "method"));
            let (service, method, kind) = METHODS
                .iter()
                .find(|(service, method, _)| (*service, *method) == called)?;
            Some(labels(&[
                ("grpc_service", service),
                ("grpc_method", method),
                ("grpc_type", kind),
            ]))
        };
        let with_code = |native: &Labels| Some(method(native)?.with("grpc_code", label(native, "code")));
        let served = "narthex_grpc_requests_total";
        self.counter("grpc_server_started_total", self.select(served, &method));
        self.counter("grpc_server_handled_total", self.select(served, &with_code));
        self.histogram(
            "thanos_bucket_store_series_gate_duration_seconds",
            &[("narthex_grpc_queue_duration_seconds", &|_| Some(Labels::empty()))],
        );
        // Keep the `endpoint` label. A counter summed over all endpoints would fall when an endpoint goes away.
        let endpoint = |native: &Labels| Some(native.filtered(|name| name == "endpoint"));
        let with_code = |native: &Labels| {
            let code = if label(native, "result") == "success" {
                "OK"
            } else {
                "Unavailable"
            };
            Some(endpoint(native)?.with("grpc_code", code))
        };
        let called = "narthex_querier_endpoint_calls_total";
        self.counter("grpc_client_started_total", self.select(called, &endpoint));
        self.counter("grpc_client_handled_total", self.select(called, &with_code));
    }

    /// Writes the DNS metrics. As in Thanos, a name without records is not a failure.
    fn dns(&mut self) {
        for (target, prefix) in [
            ("endpoints", "thanos_query_store_apis"),
            ("queriers", "thanos_rule_query_apis"),
            ("alertmanagers", "thanos_rule_alertmanagers"),
        ] {
            let lookups = self.sum("narthex_dns_lookups_total", &[("target", target)]);
            let failures = self.sum("narthex_dns_lookups_total", &[("target", target), ("result", "error")]);
            self.counter(&format!("{prefix}_dns_lookups_total"), single(lookups));
            self.counter(&format!("{prefix}_dns_failures_total"), single(failures));
        }
    }

    fn bucket(&mut self) {
        let operation = |native: &Labels| {
            let name = label(native, "operation");
            Some(labels(&[("operation", renamed(&OPERATIONS, name).unwrap_or(name))]))
        };
        let operations = self.select("narthex_bucket_operations_total", &operation);
        let mut failures = self.select("narthex_bucket_operation_failures_total", &operation);
        failures.extend(operations.iter().map(|(labels, _)| (labels.clone(), 0.0)));
        self.counter("thanos_objstore_bucket_operations_total", operations);
        self.counter("thanos_objstore_bucket_operation_failures_total", failures);
        self.histogram(
            "thanos_objstore_bucket_operation_duration_seconds",
            &[("narthex_bucket_operation_duration_seconds", &operation)],
        );
        // Count a successful compaction pass as an upload, because an idle compactor uploads nothing but must not
        // appear to have stopped.
        let times = [
            "narthex_bucket_last_upload_timestamp_seconds",
            "narthex_compact_last_success_timestamp_seconds",
        ];
        let last = times.iter().filter_map(|name| self.sum(name, &[])).reduce(f64::max);
        self.gauge("thanos_objstore_bucket_last_successful_upload_time", single(last));
    }

    /// Writes the compactor metrics. The compactor is reported as halted while any block cannot be compacted or is
    /// quarantined, since Thanos would halt then.
    fn compactor(&mut self) {
        let Some(blocked) = self.sum("narthex_compact_blocks_blocked", &[]) else {
            return;
        };
        let quarantined = self.sum("narthex_compact_blocks_quarantined", &[]).unwrap_or(0.0);
        self.gauge(
            "thanos_compact_halted",
            single(Some(f64::from(blocked + quarantined > 0.0))),
        );
        let jobs = |result| {
            self.sum("narthex_compact_jobs_total", &[("result", result)])
                .unwrap_or(0.0)
        };
        let (done, failed) = (jobs("success"), jobs("failure") + jobs("quarantined"));
        self.counter("thanos_compact_group_compactions_total", single(Some(done)));
        self.counter("thanos_compact_group_compactions_failures_total", single(Some(failed)));
    }

    fn replicate(&mut self) {
        let result =
            |native: &Labels| (label(native, "tool") == "replicate").then(|| native.filtered(|name| name == "result"));
        let runs = self.select("narthex_tool_runs_total", &result);
        if !runs.is_empty() {
            self.counter("thanos_replicate_replication_runs_total", runs);
            self.histogram(
                "thanos_replicate_replication_run_duration_seconds",
                &[("narthex_tool_run_duration_seconds", &|_| Some(Labels::empty()))],
            );
        }
    }

    /// Writes the counter of uploaded blocks. As in Thanos, a receiver exports it only once it has stored a series, so
    /// a router never exports it.
    fn shipper(&mut self, component: &Component) {
        let has_stored = [
            "narthex_ingest_series",
            "narthex_ingest_series_created_total",
            "narthex_ingest_blocks_unshipped",
        ]
        .iter()
        .any(|name| self.sum(name, &[]) > Some(0.0));
        let shipped = self.sum("narthex_ingest_blocks_shipped_total", &[]);
        let shipped = shipped.filter(|_| has_stored && (component.is_receiver || component.ruler.is_some()));
        let uploads = self.sum("narthex_sidecar_uploads_total", &[]).or(shipped);
        self.counter("thanos_shipper_uploads_total", single(uploads));
    }

    /// Writes the metrics of Thanos's query gate (its concurrency limit). The gate is reported as full whenever a query
    /// waits, because a single tenant may not use every slot and so would never show as filling it.
    fn query_gate(&mut self, concurrency: f64) {
        let queries = |name| self.sum(name, &[("kind", "query")]).unwrap_or(0.0);
        let in_flight = match queries("narthex_querier_waiting") > 0.0 {
            true => concurrency,
            false => queries("narthex_querier_running"),
        };
        self.gauge("thanos_query_concurrent_gate_queries_max", single(Some(concurrency)));
        self.gauge(
            "thanos_query_concurrent_gate_queries_in_flight",
            single(Some(in_flight)),
        );
    }

    fn receiver(&mut self) {
        let count = |name| self.sum(name, &[]).unwrap_or(0.0);
        let results = vec![
            (
                labels(&[("result", "success")]),
                count("narthex_receiver_replication_push_successes_total"),
            ),
            (
                labels(&[("result", "error")]),
                count("narthex_receiver_replication_push_failures_total")
                    + count("narthex_receiver_replication_pushes_skipped_total"),
            ),
        ];
        self.counter("thanos_receive_replications_total", results.clone());
        self.counter("thanos_receive_forward_requests_total", results);
        self.gauge(
            "thanos_receive_replication_factor",
            self.all("narthex_ring_replication_factor"),
        );
        self.gauge("thanos_receive_hashring_nodes", self.all("narthex_ring_nodes"));
        let (ring, failed, checks) = (
            ("file", "ring file"),
            ("result", "failure"),
            "narthex_config_checks_total",
        );
        let reloaded = self.sum("narthex_config_last_reload_successful", &[ring]);
        self.gauge("thanos_receive_config_last_reload_successful", single(reloaded));
        for (name, wanted) in [
            ("thanos_receive_hashrings_file_refreshes_total", &[ring][..]),
            ("thanos_receive_hashrings_file_errors_total", &[ring, failed]),
            (
                "thanos_receive_limits_config_reload_err_total",
                &[("file", "limits"), failed],
            ),
        ] {
            self.counter(name, single(self.sum(checks, wanted)));
        }
        let limited = self.all("narthex_tenant_series_limited_batches_total");
        self.counter("thanos_receive_head_series_limited_requests_total", limited);
    }

    fn ruler(&mut self) {
        for (name, native) in [
            ("prometheus_rule_evaluations_total", "narthex_rule_evaluations_total"),
            (
                "prometheus_rule_evaluation_failures_total",
                "narthex_rule_evaluation_failures_total",
            ),
            (
                "thanos_rule_evaluation_with_warnings_total",
                "narthex_rule_partial_results_total",
            ),
            (
                "thanos_alert_queue_alerts_dropped_total",
                "narthex_notifier_alerts_dropped_total",
            ),
            (
                "thanos_alert_sender_alerts_dropped_total",
                "narthex_notifier_alerts_undelivered_total",
            ),
        ] {
            self.counter(name, self.all(native));
        }
        let reloaded = self.all("narthex_rule_last_reload_successful");
        self.gauge("thanos_rule_config_last_reload_successful", reloaded);
    }

    /// Writes the per-group rule metrics. They have no native form because their number grows with the tenants' rule
    /// groups.
    fn rule_groups(&mut self, ruler: &Ruler) {
        let [mut rules, mut intervals, mut durations, mut times] = [const { Vec::new() }; 4];
        ruler.visit_groups(|tenant, group| {
            let own = labels(&[
                ("tenant", tenant.as_str()),
                ("file", &group.file),
                ("group", &group.name),
            ]);
            rules.push((own, group.rules.len() as f64));
            let key = format!("{};{}", group.file, group.name);
            let own = labels(&[("tenant", tenant.as_str()), ("rule_group", &key)]);
            intervals.push((own.clone(), group.interval.as_secs_f64()));
            durations.push((own.clone(), group.evaluation_time.as_secs_f64()));
            times.extend(group.last_evaluation.map(|at| (own, at as f64 / 1000.0)));
        });
        self.gauge("thanos_rule_loaded_rules", rules);
        self.gauge("prometheus_rule_group_interval_seconds", intervals);
        self.gauge("prometheus_rule_group_last_duration_seconds", durations);
        self.gauge("prometheus_rule_group_last_evaluation_timestamp_seconds", times);
    }
}
