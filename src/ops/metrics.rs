//! Metrics of the process itself, under the names that every Prometheus client library uses.

pub(crate) mod exposition;
pub(crate) mod disk;
pub(crate) mod dns;
pub(crate) mod grpc;
mod handshakes;
mod ring;
pub(crate) mod tool_runs;
mod thanos;

pub(crate) use ring::register_ring;
pub(crate) use thanos::Component;

use crate::{
    budget::BudgetMetrics,
    server::{connections::ConnectionMetrics, tls::expiry::Expiry},
    settings::Settings,
};
use axum::{
    http::StatusCode,
    routing::{MethodRouter, get},
};
use config::Role;
use model::env::Env;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{
        counter::ConstCounter,
        family::Family,
        gauge::{ConstGauge, Gauge},
    },
    registry::Registry,
};
use std::{
    fmt,
    sync::{Arc, OnceLock},
};

/// A shared handle to the metrics of this process. It yields no metrics until all components have registered theirs.
#[derive(Clone, Default)]
pub struct MetricsHandle {
    registry: Arc<OnceLock<Registry>>,
    /// Set if the metrics are also exported under Thanos's names.
    thanos: Arc<OnceLock<Component>>,
}

impl MetricsHandle {
    /// Returns a handle that serves `registry`, for a process without a receiver, a querier or a ruler.
    pub(crate) fn of(registry: Registry, settings: &Settings) -> Self {
        let shown = Self::default();
        shown.add_thanos_names(settings, Component::default());
        shown.complete(registry);
        shown
    }

    /// Returns a handler of `/metrics` that serves the Prometheus text format.
    pub(crate) fn route(self) -> MethodRouter {
        get(async move || match self.text() {
            Ok(text) => Ok((
                [("content-type", "text/plain; version=0.0.4; charset=utf-8")],
                classic(&text),
            )),
            Err(_) => Err(StatusCode::INTERNAL_SERVER_ERROR),
        })
    }

    /// Enables the export of `component`'s metrics under Thanos's names, if the process has a Thanos command line.
    pub(crate) fn add_thanos_names(&self, settings: &Settings, component: Component) {
        if settings.is_thanos() {
            let _ = self.thanos.set(component);
        }
    }

    /// Publishes `registry` once all components have registered their metrics. Later calls are ignored.
    pub fn complete(&self, registry: Registry) {
        let _ = self.registry.set(registry);
    }

    /// Returns the metrics as OpenMetrics text.
    pub fn text(&self) -> Result<String, fmt::Error> {
        let native = self.native_text()?;
        Ok(match (self.thanos.get(), native.strip_suffix("# EOF\n")) {
            (Some(component), Some(open)) => format!("{open}{}# EOF\n", thanos::translate(open, component)),
            _ => native,
        })
    }

    /// [`Self::text`] without Thanos's names.
    pub(crate) fn native_text(&self) -> Result<String, fmt::Error> {
        let mut text = String::new();
        if let Some(registry) = self.registry.get() {
            prometheus_client::encoding::text::encode(&mut text, registry)?;
        }
        Ok(text)
    }
}

/// Converts OpenMetrics text to the Prometheus text format 0.0.4. That format names a counter family after its samples
/// (`_total`) and lacks some types.
pub fn classic(open: &str) -> String {
    let mut text = String::with_capacity(open.len());
    let mut help = None;
    for line in open.lines() {
        if let Some(about) = line.strip_prefix("# HELP ") {
            // The family's name depends on the TYPE line, which comes next.
            help = about.split_once(' ').map(|(_, help)| help.replace("\\\"", "\""));
        } else if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|about| about.split_once(' ')) {
            let (ending, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                "unknown" => ("", "untyped"),
                _ => ("", kind),
            };
            if let Some(help) = help.take() {
                text.push_str(&format!("# HELP {name}{ending} {help}\n"));
            }
            text.push_str(&format!("# TYPE {name}{ending} {kind}\n"));
        } else if !line.starts_with('#') {
            text.push_str(line);
            text.push('\n');
        }
    }
    text
}

/// Registers process metrics and the build information.
pub fn register(registry: &mut Registry, started_at_seconds: f64) {
    registry.register_collector(Box::new(Process { started_at_seconds }));
    let build = Family::<Vec<(String, String)>, Gauge>::default();
    build
        .get_or_create(&vec![("version".to_owned(), env!("CARGO_PKG_VERSION").to_owned())])
        .set(1);
    registry.register("narthex_build_info", "Constant 1, labelled by version", build);
}

/// Registers `narthex_bucket_embedded`, which lets alerts distinguish an embedded bucket from a shared one.
pub(crate) fn register_bucket(registry: &mut Registry, role: Role, settings: &Settings) {
    let is_embedded = role.ingests() && !settings.has_bucket();
    let help = "1 if this process keeps its bucket in its data directory";
    registry.register("narthex_bucket_embedded", help, ConstGauge::new(i64::from(is_embedded)));
}

/// [`register`], and the metrics of the memory budget and the connections.
pub(crate) fn register_process(registry: &mut Registry, env: &Env) {
    register(registry, env.clock.now() as f64 / 1000.0);
    dns::register(registry);
    registry.register_collector(Box::new(Expiry(env.clock.clone())));
    registry.register_collector(Box::new(handshakes::Failures));
    crate::supervisor::register_metrics(registry);
    registry.register_collector(Box::new(BudgetMetrics(env.memory().clone())));
    registry.register_collector(Box::new(ConnectionMetrics(env.memory().clone())));
}

/// A collector that reads `/proc` on each scrape, so it needs no background task.
#[derive(Debug)]
struct Process {
    started_at_seconds: f64,
}

impl Collector for Process {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let usage = usage();
        let cpu = ConstCounter::new(usage.cpu_seconds);
        cpu.encode(encoder.encode_descriptor(
            "process_cpu_seconds",
            "User and system CPU time",
            None,
            cpu.metric_type(),
        )?)?;
        for (name, help, value) in [
            ("process_resident_memory_bytes", "Resident memory", usage.resident_bytes),
            ("process_open_fds", "Open file descriptors", usage.open_files),
            ("process_threads", "Threads", usage.threads),
            (
                "process_start_time_seconds",
                "Start time of the process in seconds since the Unix epoch",
                self.started_at_seconds,
            ),
        ] {
            let gauge = ConstGauge::new(value);
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        Ok(())
    }
}

#[derive(Debug, Default)]
struct Usage {
    cpu_seconds: f64,
    resident_bytes: f64,
    open_files: f64,
    threads: f64,
}

/// Returns the resource usage of this process from `/proc`; zeros on other systems.
fn usage() -> Usage {
    /// Clock ticks per second in `/proc`; 100 on every Linux that Rust supports.
    const TICKS: f64 = 100.0;
    // `stat` counts memory in pages, whose size varies.
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let resident = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"));
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The second field is the program name in parentheses and may contain spaces, so fields are counted after it.
    let fields: Vec<f64> = stat
        .rsplit_once(')')
        .map(|(_, rest)| {
            rest.split_whitespace()
                .map(|field| field.parse().unwrap_or(0.0))
                .collect()
        })
        .unwrap_or_default();
    let field = |index: usize| fields.get(index).copied().unwrap_or(0.0);
    Usage {
        cpu_seconds: (field(11) + field(12)) / TICKS,
        resident_bytes: resident.and_then(|kib| kib.trim().parse().ok()).unwrap_or(0.0) * 1024.0,
        open_files: std::fs::read_dir("/proc/self/fd").map_or(0.0, |dir| dir.count() as f64),
        threads: field(17),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openmetrics_converts_to_the_classic_text_format() {
        let open = "# HELP a What \\\"a\\\" is.\n# TYPE a counter\n# UNIT a seconds\na_total{b=\"# c\"} 1\n# TYPE b histogram\nb_count 1\n\
                    # HELP c C.\n# TYPE c info\nc_info 1\n# TYPE d unknown\nd 1\n# EOF\n";
        let old = "# HELP a_total What \"a\" is.\n# TYPE a_total counter\na_total{b=\"# c\"} 1\n# TYPE b histogram\nb_count 1\n\
                   # HELP c_info C.\n# TYPE c_info gauge\nc_info 1\n# TYPE d untyped\nd 1\n";
        assert_eq!(classic(open), old);
    }

    #[test]
    fn process_metrics_and_build_info_are_exported() {
        let mut registry = Registry::default();
        register(&mut registry, 12.5);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        assert!(text.contains("process_start_time_seconds 12.5"), "{text}");
        assert!(text.contains("narthex_build_info{version="), "{text}");
        let resident = text
            .lines()
            .find_map(|line| line.strip_prefix("process_resident_memory_bytes "))
            .unwrap();
        assert!(resident.parse::<f64>().unwrap() > 1e6, "{resident}");
    }
}
