//! Savings, with the configuration that achieves them.
//!
//! No advice removes a label from stored series. That saves series only where they would collide.

use super::{
    cost::Cost,
    record::{Form, LabelSet, Use},
};
use model::label::{is_legacy_metric_name, is_legacy_name};
use promql::format::{duration, quote};
use serde::Serialize;
use std::time::Duration;

const RETENTION_DAYS_MIN: u16 = 7;
const RETENTION_DAYS_MAX: u16 = 90;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Advice {
    pub(super) tenant: String,
    pub(super) metric: String,
    pub(super) action: Action,
    reason: String,
    /// The label that limits a drop rule to the tenant.
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant_label: Option<String>,
    /// The number of series that would no longer be stored, either immediately or once the retention has passed.
    saved_series: u64,
    saved_active_series: u64,
    pub(super) saved_bytes_per_day: u64,
    configuration: Vec<Configuration>,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Action {
    Drop,
    Aggregate,
}

#[derive(Debug, Serialize)]
struct Configuration {
    kind: &'static str,
    target: String,
    yaml: String,
}

/// Whether a metric is kept even if unread: the health of targets, and what rules write.
pub(super) fn is_exempt(metric: &str) -> bool {
    matches!(metric, "up" | "target_info" | "ALERTS" | "ALERTS_FOR_STATE") || metric.contains(':')
}

/// Returns a relabel rule that drops `metrics`, only from the series with the label and value `scope` if there is one.
pub fn drop_rule(metrics: &[&str], scope: Option<(&str, &str)>) -> String {
    let names = Vec::from_iter(metrics.iter().map(|metric| regex::escape(metric))).join("|");
    // Go's escapes, which `quote` writes, are also those of YAML.
    let (label, regex) = match scope {
        Some((label, value)) => (quote(label) + ", ", format!("{};(?:{names})", regex::escape(value))),
        None => (String::new(), names),
    };
    format!(
        "- {{source_labels: [{label}__name__], regex: {}, action: drop}}\n",
        quote(&regex)
    )
}

impl Advice {
    /// Returns the advice to drop `metric`. If a `label` selects the tenant, one sender may serve several tenants, so
    /// the rule drops only the series of `tenant`.
    pub(super) fn drop(tenant: &str, label: Option<&str>, metric: &str, cost: Cost) -> Self {
        let note = label
            .map(|label| format!(" (series without the label {label} are kept)"))
            .unwrap_or_default();
        Self {
            tenant: tenant.to_owned(),
            metric: metric.to_owned(),
            action: Action::Drop,
            reason: "No query or rule reads it.".to_owned(),
            tenant_label: label.map(str::to_owned),
            saved_series: cost.series,
            saved_active_series: cost.series,
            saved_bytes_per_day: cost.bytes_per_day,
            configuration: vec![Configuration {
                kind: "relabel",
                target: format!("write_relabel_configs of the senders of tenant {tenant}{note}"),
                yaml: drop_rule(&[metric], label.map(|label| (label, tenant))),
            }],
        }
    }

    /// Marks a drop rule as safe for the receivers, which apply it to every tenant.
    pub(super) fn for_all_tenants(&mut self) {
        "--write.relabel-config-file of all receivers".clone_into(&mut self.configuration[0].target);
        (self.tenant_label, self.configuration[0].yaml) = (None, drop_rule(&[&self.metric], None));
    }

    pub(super) fn aggregate(tenant: &str, metric: &str, cost: Cost, aggregation: &Aggregation) -> Self {
        let Aggregation {
            rules,
            series,
            read_days,
            days,
        } = aggregation;
        let mut yaml = format!(
            "groups:\n  - name: {}\n    rules:\n",
            quote(&format!("aggregate:{metric}"))
        );
        for (name, expr) in rules {
            yaml += &format!("      - record: {}\n        expr: {}\n", quote(name), quote(expr));
        }
        let rules = (!rules.is_empty()).then(|| Configuration {
            kind: "rules",
            target: format!("a rule file of tenant {tenant}"),
            yaml,
        });
        let retention = Configuration {
            kind: "retention",
            target: "--retention.config-file".to_owned(),
            yaml: format!(
                "series:\n  - {{selector: {}, retention: {days}d, tenant: {}}}\n",
                quote(&selector(metric)),
                quote(tenant)
            ),
        };
        Self {
            tenant: tenant.to_owned(),
            metric: metric.to_owned(),
            action: Action::Aggregate,
            reason: format!(
                "It is read only in aggregate, at most {read_days}d back. Rules can keep {series} series instead of {}. \
                 Backfill them before setting the retention, and query them for data older than {days}d. \
                 This saves stored bytes beyond that age, and no active series.",
                cost.series
            ),
            tenant_label: None,
            saved_series: cost.series - series,
            saved_active_series: 0,
            saved_bytes_per_day: cost.bytes_per_day / cost.series * (cost.series - series),
            configuration: rules.into_iter().chain([retention]).collect(),
        }
    }
}

/// Recording rules that can stand in for a metric beyond a retention.
pub(super) struct Aggregation {
    /// The name and the expression of each rule to add.
    pub(super) rules: Vec<(String, String)>,
    series: u64,
    read_days: u16,
    days: u16,
}

impl Aggregation {
    /// The rules for a metric whose series form `groups` by the labels `kept`, if they at least halve what is stored.
    pub(super) fn of(metric: &str, cost: Cost, used: &Use, (kept, groups): (&LabelSet, usize)) -> Option<Self> {
        let forms = used.forms.as_ref()?;
        let series = (groups * forms.len()) as u64;
        // The retention covers every read so far, so none of them changes its result.
        let days = used.days.saturating_add(1).max(RETENTION_DAYS_MIN);
        if series == 0 || series * 2 > cost.series || days > RETENTION_DAYS_MAX {
            return None;
        }
        let operand = match is_legacy_metric_name(metric) && metric.contains('_') {
            true => metric.to_owned(),
            false => selector(metric),
        };
        Some(Self {
            rules: forms.iter().map(|form| rule(metric, &operand, form, kept)).collect(),
            series,
            read_days: used.days,
            days,
        })
    }

    pub(super) fn retention(&self) -> Duration {
        Duration::from_secs(24 * 60 * 60) * self.days.into()
    }
}

fn selector(metric: &str) -> String {
    format!("{{__name__={}}}", quote(metric))
}

/// The name and the expression of a recording rule.
fn rule(metric: &str, operand: &str, Form { operator, function }: &Form, kept: &LabelSet) -> (String, String) {
    let (clause, names) = match kept {
        LabelSet::Only(names) => ("by", names),
        LabelSet::Except(names) => ("without", names),
    };
    let written = |name: &String| {
        if is_legacy_name(name) {
            name.clone()
        } else {
            quote(name)
        }
    };
    let list = Vec::from_iter(names.iter().map(written)).join(", ");
    let (operand, suffix) = match function {
        Some((function, range_ms)) => {
            let range = duration(*range_ms);
            (format!("{function}({operand}[{range}])"), format!("_{function}{range}"))
        }
        None => (operand.to_owned(), String::new()),
    };
    let level = match (kept, names.join("_")) {
        (LabelSet::Except(_), names) => format!("without_{names}"),
        (_, names) if names.is_empty() => "all".to_owned(),
        (_, names) => names,
    };
    (
        format!("{level}:{metric}:{operator}{suffix}"),
        format!("{operator} {clause} ({list}) ({operand})"),
    )
}
