//! Continues a group after a restart, a handover or an outage: restores `for` state and repeats missed recordings.
//!
//! All state comes from the stored series, so nodes need not exchange any. A restored alert is never resolved unless
//! this process saw it fire, because other rules and other servers can write `ALERTS_FOR_STATE` with the same name.

use super::{Counts, Group, Inputs, Rule, milliseconds};
use crate::{
    alerts::FOR_STATE,
    backend::Failure,
    spec::{AlertingSpec, RuleSpec},
};
use model::{
    label::{Labels, METRIC_NAME},
    time::Timestamp,
};
use promql::{
    format::quote,
    value::{Point, Value},
};
use std::{collections::HashMap, sync::Arc, time::Duration};

/// Attempts to restore state while the rules themselves can be evaluated. They then run without it.
pub(super) const ATTEMPTS: u8 = 3;

/// The step in which the last recording is searched backwards: just below the default lookback.
const SEARCH_STEP_MS: i64 = 4 * 60_000;

/// Recording rules per group whose output is searched; a rule may have had an empty result.
const SEARCHED_RULES_MAX: usize = 3;

/// Catching up may take one interval, or this long if that is more.
const CATCH_UP_TIME_MIN: Duration = Duration::from_secs(10);

/// A gap of two intervals plus this is a handover, and does not delay pending alerts.
const HANDOVER_MS: i64 = 30_000;

/// The alerts that were active at the last stored evaluation of a rule.
#[derive(Default)]
pub(super) struct Restored {
    active_at: HashMap<Labels, Timestamp>,
    /// The time of that evaluation.
    last: Timestamp,
    /// The first evaluation after it.
    resumed: Option<Timestamp>,
}

impl Restored {
    /// When an alert that is found at `at` became active.
    pub(super) fn active_at(&self, labels: &Labels, spec: &AlertingSpec, inputs: &Inputs, at: Timestamp) -> Timestamp {
        let stored = (!self.active_at.is_empty()).then(|| self.active_at.get(&identity(labels, inputs)));
        let Some(&since) = stored.flatten() else { return at };
        let (remaining, outage) = (spec.hold_ms - (self.last - since), at - self.last);
        let grace = milliseconds(inputs.context.options.grace_period).min(spec.hold_ms);
        match () {
            () if remaining <= 0 => since,
            // Only `keep_firing_for` bridges an evaluation without the alert.
            () if self.resumed.is_some() => at,
            () if outage <= 2 * inputs.interval_ms() + HANDOVER_MS => since,
            () if remaining < grace => at + grace - spec.hold_ms,
            () => since + outage,
        }
    }

    /// Call after each evaluation.
    pub(super) fn expire(&mut self, spec: &AlertingSpec, at: Timestamp) {
        if at - *self.resumed.get_or_insert(at) >= spec.keep_firing_ms {
            self.active_at = HashMap::new();
        }
    }
}

/// Stored series have the external labels, whether or not their alert does.
fn identity(labels: &Labels, inputs: &Inputs) -> Labels {
    labels.without(|name| name == METRIC_NAME || inputs.context.options.external_labels.get(name).is_some())
}

/// Selects what a rule stores under `metric`.
fn selector(metric: &str, rule: &RuleSpec, inputs: &Inputs) -> String {
    let is_fixed = |(name, value): &(&String, &String)| {
        !value.contains("{{") && inputs.context.options.external_labels.get(name).is_none()
    };
    let fixed = rule
        .labels
        .iter()
        .filter(is_fixed)
        .map(|(name, value)| (name.as_str(), value.as_str()));
    let alert = rule.alerting.as_ref().map(|_| ("alertname", rule.name.as_str()));
    let matchers = [(METRIC_NAME, metric)].into_iter().chain(fixed).chain(alert);
    let matchers: Vec<_> = matchers
        .map(|(name, value)| format!("{}={}", quote(name), quote(value)))
        .collect();
    format!("{{{}}}", matchers.join(","))
}

impl Rule {
    async fn restore(&mut self, inputs: &Inputs, at: Timestamp) -> Result<(), Failure> {
        let (selector, now) = (selector(FOR_STATE, &self.spec, inputs), inputs.data_time(at));
        let history = format!(
            "{selector}[{}ms]",
            milliseconds(inputs.context.options.outage_tolerance).max(1)
        );
        let history = inputs
            .context
            .source
            .query_internal(&inputs.tenant, &history, now, inputs.spec.partial_response);
        let Value::Matrix(series) = history.await? else {
            return Ok(());
        };
        let Some(last) = series.iter().filter_map(|series| Some(series.floats.last()?.0)).max() else {
            return Ok(());
        };
        // Beyond the lookback, a stale marker cannot be told from an outage.
        if inputs.interval_ms() > SEARCH_STEP_MS && last + inputs.interval_ms() < now {
            return Ok(());
        }
        // An instant query leaves out the alerts that the following evaluation marked as stale.
        let active = inputs
            .internal_vector(&selector, now.min(last + inputs.interval_ms().min(SEARCH_STEP_MS)))
            .await?;
        let active = active.iter().filter_map(|sample| match sample.value {
            Point::Float(seconds) => Some((
                identity(&sample.labels, inputs),
                (seconds as i64).saturating_mul(1000).clamp(0, at),
            )),
            Point::Histogram(_) => None,
        });
        self.restored = Restored {
            active_at: active.collect(),
            last: last + (at - now),
            resumed: None,
        };
        Ok(())
    }

    /// The time of the newest stored evaluation of a recording rule, within the catch-up bound.
    async fn last_recorded(&self, inputs: &Inputs, at: Timestamp) -> Result<Option<Timestamp>, Failure> {
        let (expr, now) = (
            format!("max(timestamp({}))", selector(&self.spec.name, &self.spec, inputs)),
            inputs.data_time(at),
        );
        for age in (0..milliseconds(inputs.context.options.catch_up)).step_by(SEARCH_STEP_MS as usize) {
            if let Some(Point::Float(seconds)) = inputs
                .internal_vector(&expr, now - age)
                .await?
                .pop()
                .map(|sample| sample.value)
            {
                return Ok(Some((seconds * 1000.0).round() as i64 + (at - now)));
            }
        }
        Ok(None)
    }
}

/// Recovery is retried after a temporary failure, and given up after a permanent one.
fn unless_permanent<T: Default>(outcome: Result<T, Failure>) -> Result<T, Failure> {
    outcome.or_else(|failure| match failure {
        Failure::Temporary(_) => Err(failure),
        Failure::Permanent(error) => {
            tracing::warn!(?error, "cannot restore the state of a rule");
            Ok(T::default())
        }
    })
}

impl Group {
    pub(super) async fn recover(&mut self, at: Timestamp) -> Result<(), Failure> {
        if self.recoveries == 0 {
            return Ok(());
        }
        let Err(error) = self.restore(at).await else {
            return Ok(());
        };
        // An outage that fails the rules too uses up no attempt.
        if let Some(rule) = self.rules.first()
            && !matches!(
                self.inputs.vector(&rule.spec.expr, self.inputs.data_time(at)).await,
                Err(Failure::Temporary(_))
            )
        {
            self.recoveries -= 1;
        }
        if self.recoveries > 0 {
            return Err(error);
        }
        tracing::warn!(?error, group = ?self.inputs.spec.name, "cannot restore the state of a group; starting without it");
        Ok(())
    }

    async fn restore(&mut self, at: Timestamp) -> Result<(), Failure> {
        let (inputs, mut last, mut searched) = (&self.inputs, None, 0);
        for rule in &mut self.rules {
            if rule.spec.alerting.is_some() {
                unless_permanent(rule.restore(inputs, at).await)?;
            } else if last.is_none() && searched < SEARCHED_RULES_MAX {
                (last, searched) = (unless_permanent(rule.last_recorded(inputs, at).await)?, searched + 1);
            }
        }
        // Samples off the schedule are another server's. The last evaluation is repeated: it may be incomplete, and it
        // shows which series to mark as stale.
        let done = last
            .filter(|last| (at - last) % inputs.interval_ms() == 0)
            .map(|last| last - inputs.interval_ms());
        for rule in self.rules.iter_mut().filter(|rule| rule.spec.alerting.is_none()) {
            rule.done = done;
        }
        self.recoveries = 0;
        Ok(())
    }

    /// Evaluates recording rules at the times before `at` that they missed, oldest first.
    pub(super) async fn catch_up(&mut self, at: Timestamp, counts: &mut Counts) {
        let (inputs, interval) = (&self.inputs, self.inputs.interval_ms());
        let Some(oldest) = self.rules.iter().filter_map(|rule| rule.done).min() else {
            return;
        };
        let missed = (at - oldest - 1) / interval;
        // Rules that still fail, and those that read them. They keep their backlog.
        let mut blocked: Vec<Arc<RuleSpec>> = Vec::new();
        let clock = &inputs.context.clock;
        let deadline = clock.monotonic() + CATCH_UP_TIME_MIN.max(Duration::from_millis(interval as u64));
        for time in (1..=missed.min(milliseconds(inputs.context.options.catch_up) / interval))
            .rev()
            .map(|steps| at - steps * interval)
        {
            if clock.monotonic() >= deadline {
                break;
            }
            for rule in self
                .rules
                .iter_mut()
                .filter(|rule| rule.done.is_some_and(|done| done < time))
            {
                if is_blocked(&blocked, rule) {
                    continue;
                }
                if blocked.iter().any(|input| rule.spec.reads(input)) {
                    blocked.push(rule.spec.clone());
                    continue;
                }
                counts.missed += rule.skip_to(time, interval);
                counts.evaluations += 1;
                if let Err(failure @ Failure::Temporary(_)) = rule.evaluate(inputs, time).await {
                    rule.last_error = Some(failure);
                    blocked.push(rule.spec.clone());
                }
            }
        }
        let unblocked = self.rules.iter_mut().filter(|rule| !is_blocked(&blocked, rule));
        counts.missed += unblocked.map(|rule| rule.skip_to(at, interval)).sum::<u64>();
    }
}

fn is_blocked(blocked: &[Arc<RuleSpec>], rule: &Rule) -> bool {
    blocked.iter().any(|spec| Arc::ptr_eq(spec, &rule.spec))
}

impl Rule {
    /// Gives up the evaluations before `at`, and returns their number.
    fn skip_to(&mut self, at: Timestamp, interval: i64) -> u64 {
        let Some(done) = &mut self.done else { return 0 };
        let skipped = ((at - *done) / interval - 1).max(0);
        *done = (*done).max(at - interval);
        skipped as u64
    }
}
