//! The state machine of one alerting rule: pending, firing and resolved alerts. It does no I/O.

use crate::{
    backend::float,
    spec::{AlertingSpec, RuleSpec},
};
use model::{
    label::{Labels, METRIC_NAME},
    rules::{Alert, AlertState},
    time::Timestamp,
};
use promql::value::VectorSample;
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

pub(crate) const FOR_STATE: &str = "ALERTS_FOR_STATE";

/// A resolved alert is sent again for this long, in case Alertmanager missed it.
const RESOLVED_RETENTION_MS: i64 = 15 * 60_000;

/// Minimum time until Alertmanager expires a firing alert that is not sent again. However short the group's interval,
/// this must be long enough for another node to take over the group.
const VALIDITY_MIN_MS: i64 = 60_000;

/// A notification is not sent this shortly before it expires, because Alertmanager would take a firing alert for resolved
/// if it arrived after that.
const TRANSIT_MS: i64 = 10_000;

/// Returns how long Alertmanager keeps a firing alert that is not sent again.
pub(crate) fn validity_ms(resend_ms: i64, interval_ms: i64) -> i64 {
    VALIDITY_MIN_MS.max(resend_ms.max(interval_ms).saturating_mul(4))
}

/// The names of the series that a rule writes.
pub(crate) fn metric_names(rule: &RuleSpec) -> impl Iterator<Item = &str> {
    let names = match rule.alerting {
        Some(_) => [Some("ALERTS"), Some(FOR_STATE)],
        None => [Some(rule.name.as_str()), None],
    };
    names.into_iter().flatten()
}

/// Returns the labels of the `ALERTS` series for an alert in `state`.
pub(crate) fn state_series(labels: &Labels, state: AlertState) -> Labels {
    labels.with(METRIC_NAME, "ALERTS").with("alertstate", state.as_str())
}

/// Returns whether the rule is a watchdog: its alerts prove that rules are evaluated, so they must expire if that
/// stops.
pub(crate) fn is_watchdog(rule: &RuleSpec) -> bool {
    rule.alerting.is_some() && rule.labels.get("watchdog").is_some_and(|value| value == "true")
}

/// An alert in the form that is sent to Alertmanager.
#[derive(Debug, Clone)]
pub struct Notification {
    /// The labels that identify the alert.
    pub labels: Labels,
    /// The annotations, with their templates expanded.
    pub annotations: Labels,
    /// When the alert began to fire.
    pub starts_at: Timestamp,
    /// When the alert was resolved or, while it fires, when Alertmanager should expire it.
    pub ends_at: Timestamp,
    /// The rule's expression, for the alert's link.
    pub expr: String,
    pub(crate) validity: Validity,
}

/// Tells whether a notification that waits in a queue may still be sent.
#[derive(Debug, Clone)]
pub(crate) struct Validity {
    /// Gone once another process may know better, as when the group has moved to it.
    issuer: Weak<()>,
    until: Timestamp,
}

impl Validity {
    pub(crate) fn new(issuer: &Arc<()>, expires_at: Timestamp) -> Self {
        Self {
            issuer: Arc::downgrade(issuer),
            until: expires_at - TRANSIT_MS,
        }
    }

    pub(crate) fn is_overtaken(&self, now: Timestamp) -> bool {
        now >= self.until || self.issuer.strong_count() == 0
    }
}

/// The alerts to consider for sending.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Due {
    /// Firing and resolved alerts, right after an evaluation.
    All,
    /// Only firing alerts. Without an evaluation, one that was resolved may be firing again in another process.
    Firing,
}

struct Tracked {
    alert: Alert,
    fired_at: Timestamp,
    resolved_at: Option<Timestamp>,
    sent_at: Option<Timestamp>,
}

#[derive(Default)]
pub(crate) struct Alerts {
    tracked: BTreeMap<Labels, Tracked>,
    /// The issuers of the notifications of firing and of resolved alerts. Dropping one withdraws those still queued.
    firing_issuer: Arc<()>,
    resolved_issuer: Arc<()>,
}

impl Alerts {
    pub(crate) fn clear(&mut self) {
        self.tracked.clear();
    }

    /// Withdraws the queued notifications of resolved alerts. The next evaluation sends those that are still resolved.
    pub(crate) fn withdraw_resolved(&mut self) {
        self.resolved_issuer = Arc::default();
        let resolved = self
            .tracked
            .values_mut()
            .filter(|tracked| tracked.resolved_at.is_some());
        resolved.for_each(|tracked| tracked.sent_at = None);
    }

    /// Ends `keep_firing_for` for the alerts whose series `is_purged`, so that they resolve unless they are found again.
    pub(crate) fn release(&mut self, is_purged: impl Fn(&Labels) -> bool) {
        for Tracked { alert, .. } in self.tracked.values_mut() {
            if alert.state == AlertState::Firing && is_purged(&state_series(&alert.labels, alert.state)) {
                alert.keep_firing_since = Some(0);
            }
        }
    }

    /// Updates the tracked alerts with `found`, the result of the evaluation at `at`. The `active_at` of an alert in
    /// `found` is used only if that alert is not already active.
    pub(crate) fn update(&mut self, spec: &AlertingSpec, mut found: BTreeMap<Labels, Alert>, at: Timestamp) {
        self.tracked.retain(|labels, tracked| {
            let alert = &mut tracked.alert;
            match (alert.state, found.contains_key(labels)) {
                (AlertState::Inactive, true) | (AlertState::Pending, false) => return false,
                (AlertState::Inactive, false) => {
                    return tracked
                        .resolved_at
                        .is_some_and(|resolved| at - resolved <= RESOLVED_RETENTION_MS);
                }
                (_, true) => {
                    let new = found.remove(labels).unwrap_or_default();
                    (alert.value, alert.annotations, alert.keep_firing_since) = (new.value, new.annotations, None);
                }
                (AlertState::Firing, false) => {
                    if at - *alert.keep_firing_since.get_or_insert(at) >= spec.keep_firing_ms {
                        (alert.state, tracked.resolved_at, tracked.sent_at) = (AlertState::Inactive, Some(at), None);
                    }
                }
            }
            true
        });
        for (labels, alert) in found {
            let alert = Alert {
                state: AlertState::Pending,
                ..alert
            };
            self.tracked.insert(
                labels,
                Tracked {
                    alert,
                    fired_at: at,
                    resolved_at: None,
                    sent_at: None,
                },
            );
        }
        for tracked in self.tracked.values_mut() {
            let alert = &mut tracked.alert;
            match (alert.state, at - alert.active_at >= spec.hold_ms) {
                (AlertState::Pending, true) => (alert.state, tracked.fired_at) = (AlertState::Firing, at),
                // A reload increased the rule's `for` duration, so the firing alert becomes pending again.
                (AlertState::Firing, false) => {
                    (alert.state, alert.keep_firing_since, tracked.sent_at) = (AlertState::Pending, None, None)
                }
                _ => {}
            }
        }
    }

    /// The active alerts, and the resolved ones that are still kept.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Alert> {
        self.tracked.values().map(|tracked| &tracked.alert)
    }

    pub(crate) fn active(&self) -> impl Iterator<Item = &Alert> {
        self.all().filter(|alert| alert.state != AlertState::Inactive)
    }

    /// Returns when the alert with these labels became active, or `None` if it is neither pending nor firing.
    pub(crate) fn active_at(&self, labels: &Labels) -> Option<Timestamp> {
        let alert = &self.tracked.get(labels)?.alert;
        (alert.state != AlertState::Inactive).then_some(alert.active_at)
    }

    /// Overwrites the time at which an alert became active. Whether the alert is pending or firing is recomputed at the
    /// next update.
    pub(crate) fn set_active_at(&mut self, labels: &Labels, active_at: Timestamp) {
        if let Some(tracked) = self.tracked.get_mut(labels) {
            tracked.alert.active_at = active_at;
        }
    }

    /// Returns the `ALERTS` and `ALERTS_FOR_STATE` samples of all active alerts, timestamped `at`.
    pub(crate) fn samples(&self, at: Timestamp) -> Vec<VectorSample> {
        let both = |alert: &Alert| {
            let state = state_series(&alert.labels, alert.state);
            let since = alert.active_at.div_euclid(1000) as f64;
            [
                float(state, at, 1.0),
                float(alert.labels.with(METRIC_NAME, FOR_STATE), at, since),
            ]
        };
        self.active().flat_map(both).collect()
    }

    /// Returns notifications for the alerts that are due to be sent at `at`, and records them as sent.
    pub(crate) fn due(
        &mut self,
        due: Due,
        at: Timestamp,
        resend_ms: i64,
        interval_ms: i64,
        expr: &str,
    ) -> Vec<Notification> {
        let is_due = |tracked: &&mut Tracked| {
            let is_stale = tracked.sent_at.is_none_or(|sent| sent + resend_ms < at);
            match tracked.alert.state {
                AlertState::Firing => is_stale,
                AlertState::Inactive => is_stale && due == Due::All,
                AlertState::Pending => false,
            }
        };
        let expires_at = at.saturating_add(validity_ms(resend_ms, interval_ms));
        let send = |tracked: &mut Tracked| {
            tracked.sent_at = Some(at);
            Notification {
                labels: tracked.alert.labels.clone(),
                annotations: tracked.alert.annotations.clone(),
                starts_at: tracked.fired_at,
                ends_at: tracked.resolved_at.unwrap_or(expires_at),
                expr: expr.to_owned(),
                validity: match tracked.resolved_at {
                    Some(_) => Validity::new(&self.resolved_issuer, expires_at),
                    None => Validity::new(&self.firing_issuer, expires_at),
                },
            }
        };
        self.tracked.values_mut().filter(is_due).map(send).collect()
    }
}
