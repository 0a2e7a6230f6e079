//! A health condition, and the problems that it finds.

use model::{label::Labels, time::Timestamp};
use promql::{
    engine::{Cancel, Engine, Query, QueryError, Times},
    script::Memory,
    value::Value,
};
use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Severity {
    Critical,
    Warning,
}

/// When the Overview page lists a condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Overview {
    /// The page lists the condition as soon as it holds for a process.
    AtOnce,
    /// The page lists the condition only if it also held a minute or two ago, because it is normal for it to hold
    /// briefly.
    Lasting,
    /// The page lists the condition if it holds for the current metrics of all processes together.
    Cluster,
    /// The page lists the condition if this expression holds for a process, because the alert's own expression needs a
    /// Prometheus or drops the label that names the cause.
    By(&'static str),
    /// The page never lists the condition, because only a Prometheus that scrapes all processes can evaluate it.
    Never,
}

/// A health condition: a fault that an operator has to act on, with its alert and runbook entry.
pub(crate) struct Condition {
    /// The name of the alert.
    pub(crate) name: &'static str,
    /// A PromQL expression that returns series while the condition holds.
    pub(super) expr: &'static str,
    /// The alert's `for`; empty if it fires at once.
    #[cfg_attr(not(test), expect(dead_code, reason = "only the generated files have it"))]
    pub(super) hold: &'static str,
    pub(super) severity: Severity,
    pub(super) overview: Overview,
    /// The alert's summary: a template whose only placeholders are `{{ $labels.NAME }}`.
    pub(super) summary: &'static str,
    /// The runbook entry in Markdown, with links relative to `docs/`. The Overview page shows the first paragraph.
    pub(super) runbook: &'static str,
}

/// A condition that holds, as the API shows it.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Problem {
    pub(crate) alert: &'static str,
    pub(super) severity: Severity,
    pub(super) text: String,
    pub(super) fix: String,
    /// The label `reason` of the alert, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant: Option<String>,
    /// The name of the rule, metric, block, setting or peer that is affected.
    #[serde(skip_serializing_if = "Option::is_none")]
    object: Option<String>,
    /// The label `file` of the alert: the kind of configuration file that is affected.
    #[serde(skip)]
    pub(crate) file: Option<String>,
}

impl Problem {
    /// This problem, narrowed to one object.
    pub(crate) fn about(&self, tenant: Option<&str>, object: &str) -> Self {
        let owner = tenant.map(|tenant| format!(" of tenant {tenant}")).unwrap_or_default();
        let object = &object[..object.floor_char_boundary(200)];
        Self {
            text: format!("{}: {object}{owner}.", self.text.trim_end_matches('.')),
            tenant: tenant.map(str::to_owned),
            object: Some(object.to_owned()),
            ..self.clone()
        }
    }
}

impl Condition {
    /// The expression that the Overview page evaluates.
    fn own_expr(&self) -> &'static str {
        match self.overview {
            Overview::By(expr) => expr,
            _ => self.expr,
        }
    }

    /// Returns the names of the Narthex and process metrics in the expression.
    pub(super) fn metrics(&self) -> impl Iterator<Item = &'static str> {
        let words = self.own_expr().split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        words.filter(|word| word.starts_with("narthex_") || word.starts_with("process_"))
    }

    /// Returns the longest range selector in the expression, in milliseconds; 0 if there is none.
    pub(super) fn range_ms(&self) -> i64 {
        let ranges = self.expr.split('[').skip(1).filter_map(|rest| rest.split_once(']'));
        let ranges = ranges.filter_map(|(range, _)| crate::settings::duration(range).ok());
        ranges.max().unwrap_or_default().as_millis() as i64
    }

    /// Evaluates the expression at `at` and returns one problem per result series. `at` must be a time at which
    /// `series` were sampled.
    pub(super) async fn evaluate(&self, series: &Memory, at: Timestamp) -> Result<Vec<Problem>, String> {
        let query = Query {
            text: self.own_expr().to_owned(),
            times: Times::Instant(at),
            // Use a minimal lookback, so that a series missing from the scrape at `at` counts as ended.
            lookback_ms: Some(1),
            samples_max: None,
            use_start_timestamps: None,
            stats_by_step: false,
        };
        let failed = |error: QueryError| format!("cannot evaluate {}: {error}", self.name);
        let prepared = Engine::default().prepare(&query).map_err(failed)?;
        let loaded = prepared.load(series).await.map_err(failed)?;
        match loaded.evaluate(&Cancel::never()).map_err(failed)?.value {
            Value::Vector(results) => Ok(results.iter().map(|result| self.problem(&result.labels)).collect()),
            _ => Err(format!("{} does not give a vector", self.name)),
        }
    }

    fn problem(&self, labels: &Labels) -> Problem {
        let mut parts = self.summary.split("{{ $labels.");
        let mut text = parts.next().unwrap_or_default().to_owned();
        for (name, rest) in parts.filter_map(|part| part.split_once(" }}")) {
            text += if name == "instance" {
                "it"
            } else {
                labels.get(name).unwrap_or_default()
            };
            text += rest;
        }
        Problem {
            alert: self.name,
            severity: self.severity,
            text: text + ".",
            reason: labels.get("reason").map(str::to_owned),
            tenant: labels.get("tenant").map(str::to_owned),
            file: labels.get("file").map(str::to_owned),
            object: ["metric", "endpoint", "setting"]
                .iter()
                .find_map(|name| labels.get(name))
                .map(str::to_owned),
            fix: without_links(self.runbook.split("\n\n").next().unwrap_or_default()).replace('\n', " "),
        }
    }
}

fn without_links(markdown: &str) -> String {
    let mut parts = markdown.split("](");
    let first = parts.next().unwrap_or_default();
    let others = parts.map(|part| part.split_once(')').map_or(part, |(_, rest)| rest));
    String::from_iter([first].into_iter().chain(others)).replace('[', "")
}
