//! Reads the rule groups and scrape targets of Prometheus.

use crate::api::{JsonLabels, Prometheus};
use model::{
    rules::{Alert, AlertState, AlertingStatus, GroupStatus, RuleStatus},
    select::SelectError,
    time::Timestamp,
};
use proto::thanos::inventory::{Scrape, Target, TargetState};
use serde::Deserialize;
use std::time::Duration;

#[derive(Deserialize)]
struct Groups {
    groups: Vec<Group>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Group {
    name: String,
    file: String,
    interval: f64,
    limit: usize,
    evaluation_time: f64,
    last_evaluation: String,
    rules: Vec<Rule>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Rule {
    r#type: String,
    name: String,
    query: String,
    labels: JsonLabels,
    annotations: JsonLabels,
    duration: f64,
    keep_firing_for: f64,
    alerts: Option<Vec<Instance>>,
    last_error: Option<String>,
    evaluation_time: f64,
    last_evaluation: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Instance {
    labels: JsonLabels,
    annotations: JsonLabels,
    state: String,
    active_at: String,
    keep_firing_since: String,
    value: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Targets {
    active_targets: Option<Vec<JsonTarget>>,
    dropped_targets: Option<Vec<JsonTarget>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct JsonTarget {
    discovered_labels: JsonLabels,
    labels: JsonLabels,
    scrape_pool: String,
    scrape_url: String,
    global_url: String,
    last_error: String,
    last_scrape: String,
    last_scrape_duration: f64,
    health: String,
}

/// Parses a timestamp. Returns `None` for the year 1, which Prometheus writes for "never".
fn time(text: &str) -> Option<Timestamp> {
    Some(text.parse::<jiff::Timestamp>().ok()?.as_millisecond()).filter(|at| *at > 0)
}

fn duration(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds).unwrap_or_default()
}

pub(crate) async fn rules(prometheus: &Prometheus) -> Result<Vec<GroupStatus>, SelectError> {
    let alert = |alert: Instance| Alert {
        labels: alert.labels.0,
        annotations: alert.annotations.0,
        state: if alert.state == "firing" {
            AlertState::Firing
        } else {
            AlertState::Pending
        },
        active_at: time(&alert.active_at).unwrap_or(0),
        keep_firing_since: time(&alert.keep_firing_since),
        value: alert.value.parse().unwrap_or(f64::NAN),
    };
    let rule = |rule: Rule| RuleStatus {
        name: rule.name,
        query: rule.query,
        labels: rule.labels.0,
        failure: rule.last_error.filter(|error| !error.is_empty()),
        caveat: None,
        last_evaluation: time(&rule.last_evaluation),
        evaluation_time: duration(rule.evaluation_time),
        alerting: (rule.r#type == "alerting").then(|| AlertingStatus {
            hold: duration(rule.duration),
            keep_firing_for: duration(rule.keep_firing_for),
            annotations: rule.annotations.0,
            alerts: rule.alerts.into_iter().flatten().map(alert).collect(),
        }),
    };
    let group = |group: Group| GroupStatus {
        name: group.name,
        file: group.file,
        interval: duration(group.interval),
        limit: group.limit,
        partial_response: false,
        last_evaluation: time(&group.last_evaluation),
        evaluation_time: duration(group.evaluation_time),
        rules: group.rules.into_iter().map(rule).collect(),
    };
    let found: Groups = prometheus.get("rules", &[]).await?.data;
    Ok(found.groups.into_iter().map(group).collect())
}

pub(crate) async fn targets(prometheus: &Prometheus, state: TargetState) -> Result<Vec<Target>, SelectError> {
    let state = match state {
        TargetState::Any => "any",
        TargetState::Active => "active",
        TargetState::Dropped => "dropped",
    };
    let found: Targets = prometheus.get("targets", &[("state", state.to_owned())]).await?.data;
    let active = found.active_targets.into_iter().flatten().map(|target| Target {
        discovered_labels: target.discovered_labels.0,
        scrape: Some(Scrape {
            labels: target.labels.0,
            pool: target.scrape_pool,
            url: target.scrape_url,
            global_url: target.global_url,
            last_error: target.last_error,
            last_scrape: time(&target.last_scrape),
            last_duration: duration(target.last_scrape_duration),
            is_up: (target.health != "unknown").then_some(target.health == "up"),
        }),
    });
    let dropped = found.dropped_targets.into_iter().flatten().map(|target| Target {
        discovered_labels: target.discovered_labels.0,
        scrape: None,
    });
    Ok(active.chain(dropped).collect())
}
