//! Finds the output of a rule in storage, where it may have more labels than the rule gave it.

use super::Inputs;
use crate::{backend::Failure, reads::selector_text, spec::RuleSpec};
use futures::FutureExt as _;
use model::{
    external::TENANT_LABEL,
    label::{Labels, METRIC_NAME},
    matcher::Matcher,
    metadata::{TYPE_LABEL, UNIT_LABEL},
    time::Timestamp,
};
use promql::value::Point;
use std::{collections::HashMap, sync::Arc, time::Duration};

/// A duration safely below PromQL's default lookback of 5 minutes, so that an instant query this long after a sample
/// still finds it.
pub(super) const LOOKBACK_MS: i64 = 4 * 60_000;

/// Minimum time that a rule waits for the output of an earlier rule to be delivered. The wait is one interval if that
/// is longer.
const DELIVERY_TIME_MIN: Duration = Duration::from_secs(10);

/// The labels that a Thanos receiver adds to every series.
const RECEIVER_LABELS: [&str; 2] = [TENANT_LABEL, "receive_replica"];

/// Formats a timestamp in seconds, as PromQL's `timestamp()` and `@` use it.
pub(super) fn seconds(at: Timestamp) -> String {
    format!("{:.3}", at as f64 / 1000.0)
}

/// The output of one evaluation of a rule.
pub(super) struct Written {
    pub(super) rule: Arc<RuleSpec>,
    pub(super) series: Vec<Labels>,
    /// The series that got a stale marker.
    pub(super) ended: Vec<Labels>,
}

impl Inputs {
    /// Returns whether storage may set or remove the label `name`, so that its stored value may differ from the rule's.
    fn is_overwritten(&self, name: &str) -> bool {
        self.context.options.external_labels.get(name).is_some() || self.is_ignored(name)
    }

    fn is_ignored(&self, name: &str) -> bool {
        self.services.ignored_labels.iter().any(|ignored| ignored == name)
    }

    /// Returns a PromQL selector for the stored series that `rule` writes under the name `metric`.
    pub(super) fn selector(&self, metric: &str, rule: &RuleSpec) -> String {
        let fixed = (rule.labels.iter())
            .filter(|(name, value)| !value.contains("{{") && !self.is_overwritten(name))
            .filter(|(name, _)| rule.alerting.is_none() || !["alertname", "alertstate"].contains(&name.as_str()))
            .map(|(name, value)| (name.as_str(), value.as_str()));
        let alert = rule.alerting.as_ref().map(|_| ("alertname", rule.name.as_str()));
        let pairs = [(METRIC_NAME, metric)].into_iter().chain(fixed).chain(alert);
        selector_text(
            &pairs
                .map(|(name, value)| Matcher::equal(name, value))
                .collect::<Vec<_>>(),
        )
    }

    /// Evaluates `expr`, which must yield at most one series, and returns its float value. No query offset is
    /// subtracted from `at`.
    pub(super) async fn number(&self, expr: &str, at: Timestamp) -> Result<Option<f64>, Failure> {
        Ok(match self.internal_vector(expr, at).await?.pop() {
            Some(sample) => match sample.value {
                Point::Float(value) => Some(value),
                Point::Histogram(_) => None,
            },
            None => None,
        })
    }

    /// Evaluates `expr`, whose values must be timestamps in seconds, and returns each series with its value in
    /// milliseconds. No query offset is subtracted from `at`.
    pub(super) async fn timestamps(&self, expr: &str, at: Timestamp) -> Result<Vec<(Labels, Timestamp)>, Failure> {
        let found = self.internal_vector(expr, at).await?.into_iter();
        let times = found.filter_map(|sample| match sample.value {
            Point::Float(seconds) => Some((sample.labels, (seconds * 1000.0).round() as i64)),
            Point::Histogram(_) => None,
        });
        Ok(times.collect())
    }

    /// Returns, without waiting, whether the sink has delivered everything that the tenant has written.
    pub(super) fn is_delivered(&self) -> bool {
        self.context.sink.delivered(&self.tenant).now_or_never() == Some(Ok(()))
    }

    /// Waits until the output `written` by the evaluation at `at` is visible to queries. Besides waiting for the sink
    /// to deliver it, this polls with queries: the querier may read only some of the remote write destinations, so the
    /// others need not be waited for.
    pub(super) async fn await_output(&self, written: &Written, at: Timestamp) -> Result<(), Failure> {
        let limit = DELIVERY_TIME_MIN.max(Duration::from_millis(self.interval_ms() as u64));
        let poll = async {
            for attempt in 1.. {
                self.context.clock.sleep(crate::client::BACKOFF.delay(attempt)).await;
                if self.is_visible(written, at).await {
                    break;
                }
            }
        };
        let wait = async {
            tokio::select! {
                biased;
                delivered = self.context.sink.delivered(&self.tenant) => match delivered {
                    Err(_) if self.is_visible(written, at).await => Ok(()),
                    outcome => outcome,
                },
                () = poll => Ok(()),
            }
        };
        let late = || Failure::Temporary(format!("its output was not delivered within {limit:?}"));
        self.within(limit, wait).await.ok_or_else(late)?
    }

    async fn is_visible(&self, Written { rule, series, ended }: &Written, at: Timestamp) -> bool {
        let metric = if rule.alerting.is_some() { "ALERTS" } else { &rule.name };
        let (selector, at) = (self.selector(metric, rule), self.data_time(at));
        let Ok(times) = self.timestamps(&format!("timestamp({selector})"), at).await else {
            return false;
        };
        let is_selected = |labels: &&Labels| labels.metric_name() == metric;
        // Shortcut: the output is visible if at least as many series are stored as were written, and each has a sample
        // from this evaluation. This works however storage changes the labels, but not if other rules write the same
        // metric at other times.
        if times.len() >= series.iter().filter(is_selected).count() && times.iter().all(|(_, time)| *time >= at) {
            return true;
        }
        let stored = Stored::new(times.into_iter(), self);
        let is_current = |labels| stored.get(labels, self).map(|time| time >= at);
        (series.iter().filter(is_selected)).all(|labels| is_current(labels) == Some(true))
            && (ended.iter().filter(is_selected)).all(|labels| is_current(labels) != Some(false))
    }
}

/// Maps stored series to a timestamp each. Lookups use the labels that the rule gave a series, although storage may
/// have added or changed some.
#[derive(Default)]
pub(super) struct Stored(HashMap<Labels, Vec<(Labels, Timestamp)>>);

impl Stored {
    pub(super) fn new(series: impl Iterator<Item = (Labels, Timestamp)>, inputs: &Inputs) -> Self {
        let mut stored = Self::default();
        for (labels, value) in series {
            stored.0.entry(key(&labels, inputs)).or_default().push((labels, value));
        }
        stored
    }

    pub(super) fn labels(&self) -> impl Iterator<Item = &Labels> {
        self.0.values().flatten().map(|(labels, _)| labels)
    }

    pub(super) fn times(&self) -> impl Iterator<Item = Timestamp> {
        self.0.values().flatten().map(|(_, time)| *time)
    }

    /// Returns the timestamp of the stored series that corresponds to the rule's `labels`. If several do, prefers the
    /// one that differs least from `labels`, then from this process's external labels, then the one with the fewest
    /// labels, then the earliest timestamp.
    pub(super) fn get(&self, labels: &Labels, inputs: &Inputs) -> Option<Timestamp> {
        let external = &inputs.context.options.external_labels;
        let own = || labels.iter().filter(|(name, _)| *name != METRIC_NAME);
        let fits = |stored: &Labels| {
            own().all(|(name, value)| {
                let found = stored.get(name);
                let is_external = external.get(name).is_some() && (found.is_none() || found == external.get(name));
                found == Some(value) || is_external || inputs.is_ignored(name)
            })
        };
        let rank = |(stored, value): &(Labels, Timestamp)| {
            let differs = |(name, value): &(&str, &str)| stored.get(name) != Some(*value);
            let distance = (own().filter(differs).count(), external.iter().filter(differs).count());
            (distance, stored.len(), *value)
        };
        let candidates = self.0.get(&key(labels, inputs))?.iter();
        let best = candidates.filter(|(stored, _)| fits(stored)).map(rank).min();
        best.map(|(.., value)| value)
    }
}

fn key(labels: &Labels, inputs: &Inputs) -> Labels {
    // Stored alerts may have a type and a unit, which earlier releases and Thanos 0.42 leave on them.
    let is_metadata = |name: &str| [METRIC_NAME, TYPE_LABEL, UNIT_LABEL].contains(&name);
    labels.without(|name| is_metadata(name) || RECEIVER_LABELS.contains(&name) || inputs.is_overwritten(name))
}
