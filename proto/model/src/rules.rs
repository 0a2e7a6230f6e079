//! The state of rule groups, as `/api/v1/rules` and Thanos's Rules API report it.

use crate::{
    label::Labels,
    select::{Listed, SelectError},
    tenant::Tenant,
    time::Timestamp,
};
use futures::future::BoxFuture;
use std::time::Duration;

/// The state of an alert, in ascending order of severity.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum AlertState {
    /// The condition does not hold.
    #[default]
    Inactive,
    /// The condition has not held for the rule's `for` duration yet.
    Pending,
    /// The alert is firing, and Alertmanager is being notified.
    Firing,
}

impl AlertState {
    /// The value of the label `alertstate`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Inactive => "inactive",
            Self::Pending => "pending",
            Self::Firing => "firing",
        }
    }
}

/// One alert of a rule.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Alert {
    /// The labels that identify the alert, including `alertname`.
    pub labels: Labels,
    /// Expanded annotations.
    pub annotations: Labels,
    /// The state of the alert.
    pub state: AlertState,
    /// When the condition began to hold.
    pub active_at: Timestamp,
    /// When the alert's condition stopped holding. Set only while `keep_firing_for` keeps the alert firing.
    pub keep_firing_since: Option<Timestamp>,
    /// The last value of the expression.
    pub value: f64,
}

/// The status fields that are specific to alerting rules.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AlertingStatus {
    /// The rule's `for`.
    pub hold: Duration,
    /// The rule's `keep_firing_for`.
    pub keep_firing_for: Duration,
    /// Annotation templates.
    pub annotations: Labels,
    /// Pending and firing alerts.
    pub alerts: Vec<Alert>,
}

/// A rule and the outcome of its last evaluation.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RuleStatus {
    /// The value of `record` or `alert`.
    pub name: String,
    /// The expression.
    pub query: String,
    /// The labels of the rule and its group.
    pub labels: Labels,
    /// Why the last evaluation failed, if it did.
    pub failure: Option<String>,
    /// Why the result of the last successful evaluation may be wrong.
    pub caveat: Option<String>,
    /// When the last evaluation began; `None` before the first, when health is unknown.
    pub last_evaluation: Option<Timestamp>,
    /// The duration of the rule's last evaluation.
    pub evaluation_time: Duration,
    /// The status specific to an alerting rule; `None` for a recording rule.
    pub alerting: Option<AlertingStatus>,
}

impl RuleStatus {
    /// The rule's `lastError` in the APIs of Prometheus and Thanos.
    pub fn last_error(&self) -> Option<&str> {
        self.failure.as_deref().or(self.caveat.as_deref())
    }

    /// The rule's `health` in the APIs of Prometheus and Thanos.
    pub fn health(&self) -> &'static str {
        match (&self.failure, self.last_evaluation) {
            (Some(_), _) => "err",
            (None, Some(_)) => "ok",
            (None, None) => "unknown",
        }
    }
}

/// A group and the outcome of its last evaluation.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct GroupStatus {
    /// The group's name, which is unique within its file.
    pub name: String,
    /// The rule file that defines the group, or its namespace if it was created through the rules API.
    pub file: String,
    /// The time between evaluations.
    pub interval: Duration,
    /// Maximum number of series or alerts that one rule may produce; 0 for no limit.
    pub limit: usize,
    /// Whether rules are evaluated on partial responses.
    pub partial_response: bool,
    /// When the last evaluation began.
    pub last_evaluation: Option<Timestamp>,
    /// The duration of the group's last evaluation.
    pub evaluation_time: Duration,
    /// The group's rules, in evaluation order.
    pub rules: Vec<RuleStatus>,
}

/// Reports the rule groups that a process evaluates.
pub trait RuleSource: Send + Sync {
    /// The groups of one tenant.
    fn groups<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<Listed<GroupStatus>, SelectError>>;

    /// The URLs to which alerts are sent, without credentials.
    fn alertmanagers(&self) -> Vec<String> {
        Vec::new()
    }
}
