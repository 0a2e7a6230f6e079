//! What `thanos.Rules` and `thanos.Targets` report: the rule groups and scrape targets of a process.

pub(super) mod wire;

use futures::future::BoxFuture;
use model::{
    label::Labels,
    rules::GroupStatus,
    select::{Listed, SelectError},
    tenant::Tenant,
    time::Timestamp,
};
use std::time::Duration;

/// Reports rule groups and scrape targets.
pub trait RulesAndTargets: Send + Sync {
    /// The rule groups of one tenant.
    fn rules<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<Listed<GroupStatus>, SelectError>>;

    /// The scrape targets of one tenant.
    fn targets<'a>(
        &'a self,
        _tenant: &'a Tenant,
        _state: TargetState,
    ) -> BoxFuture<'a, Result<Listed<Target>, SelectError>> {
        Box::pin(async { Ok(Listed::default()) })
    }
}

/// Which targets to report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetState {
    /// Both active and dropped targets.
    Any = 0,
    /// Only targets that are being scraped.
    Active = 1,
    /// Only targets that relabelling dropped.
    Dropped = 2,
}

/// A discovered scrape target.
#[derive(Debug, Clone, PartialEq)]
pub struct Target {
    /// The target's labels before relabelling.
    pub discovered_labels: Labels,
    /// The target's scrape settings and status; `None` if relabelling dropped the target.
    pub scrape: Option<Scrape>,
}

/// How an active target is scraped, and the outcome of the last scrape.
#[derive(Debug, Clone, PartialEq)]
pub struct Scrape {
    /// The labels added to the series scraped from the target.
    pub labels: Labels,
    /// The name of the scrape configuration that the target belongs to.
    pub pool: String,
    /// The URL that is scraped.
    pub url: String,
    /// The scraped URL in the form in which other machines can reach it.
    pub global_url: String,
    /// The error of the last scrape; empty if it succeeded.
    pub last_error: String,
    /// The time of the last scrape; `None` before the first.
    pub last_scrape: Option<Timestamp>,
    /// How long the last scrape took.
    pub last_duration: Duration,
    /// Whether the last scrape succeeded; `None` before the first.
    pub is_up: Option<bool>,
}

/// Adds external labels to rules and alerts, as Alertmanager sees them. Existing labels of the same name take
/// precedence.
pub fn add_external_labels(groups: &mut [GroupStatus], external: &Labels) {
    for rule in groups.iter_mut().flat_map(|group| &mut group.rules) {
        rule.labels = external.overridden_by(&rule.labels);
        for alert in rule.alerting.iter_mut().flat_map(|alerting| &mut alerting.alerts) {
            alert.labels = external.overridden_by(&alert.labels);
        }
    }
}
