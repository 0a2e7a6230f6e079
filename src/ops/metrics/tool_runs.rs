//! The metrics of a bucket tool that runs as a service, which only a Thanos command line starts.

use super::{Component, MetricsHandle, register_process};
use axum::routing::MethodRouter;
use model::env::Env;
use prometheus_client::{
    metrics::{counter::Counter, family::Family, histogram::Histogram},
    registry::Registry,
};
use std::{process::ExitCode, time::Duration};

/// Counts and times the runs of a tool.
pub(crate) struct ToolRuns {
    succeeded: Counter,
    failed: Counter,
    seconds: Histogram,
    shown: MetricsHandle,
}

impl ToolRuns {
    pub(crate) fn new(tool: &str, env: &Env) -> Self {
        let mut registry = Registry::default();
        register_process(&mut registry, env);
        let runs = Family::<[(&str, String); 2], Counter>::default();
        let counter = |result: &str| runs.get_or_create_owned(&[("tool", tool.into()), ("result", result.into())]);
        let this = Self {
            succeeded: counter("success"),
            failed: counter("error"),
            seconds: Histogram::new([0.1, 1.0, 5.0, 20.0, 60.0, 300.0, 1800.0]),
            shown: MetricsHandle::default(),
        };
        registry.register("narthex_tool_runs", "Runs of the bucket tool, by result", runs);
        registry.register(
            "narthex_tool_run_duration_seconds",
            "Time of a run",
            this.seconds.clone(),
        );
        let _ = this.shown.thanos.set(Component::default());
        this.shown.complete(registry);
        this
    }

    pub(crate) fn count(&self, outcome: &anyhow::Result<ExitCode>, duration: Duration) {
        match outcome {
            Ok(code) if *code == ExitCode::SUCCESS => self.succeeded.inc(),
            _ => self.failed.inc(),
        };
        self.seconds.observe(duration.as_secs_f64());
    }

    /// The handler of `/metrics`.
    pub(crate) fn route(&self) -> MethodRouter {
        self.shown.clone().route()
    }
}
