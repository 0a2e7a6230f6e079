//! Restores the `for` state of an alerting rule after a gap: a restart, a handover, a pause or failed queries.
//!
//! All state comes from the stored series, so nodes need not exchange any. It is read only once the rule has alerts,
//! and for a bounded time, so a rule is evaluated even while its history is unreadable. A restored alert is never
//! resolved unless this process saw its condition hold, because other rules and servers can write the same
//! `ALERTS_FOR_STATE`.

use super::{
    Inputs,
    memory::{RuleMemory, series_bytes},
    milliseconds,
    stored::{LOOKBACK_MS, Stored},
};
use crate::{
    alerts::{Alerts, FOR_STATE, state_series, validity_ms},
    backend::Failure,
    spec::{AlertingSpec, RuleSpec},
};
use model::{
    label::Labels,
    rules::{Alert, AlertState},
    time::Timestamp,
};
use promql::value::{Point, Value};
use std::{
    collections::{BTreeMap, HashSet},
    time::Duration,
};
use tracing_mutex::parkinglot::Mutex;

/// An interruption of up to two evaluation intervals plus this time counts as a handover between nodes, and does not
/// delay pending alerts.
const HANDOVER_MS: i64 = 30_000;

/// Time allowed for remote write senders to reconnect after evaluation resumes. An alert that reappears within this
/// time, or within one interval if that is longer, keeps its stored state.
const RECONNECT_MS: i64 = 10_000;

/// An alert that reappears within this time after an interruption keeps its stored state, if delayed samples show that
/// its condition held in the meantime.
const LATE_MS: i64 = 5 * 60_000;

/// The first search for stored alert state goes back only this far, so that it reads only recent, in-memory data (the
/// TSDB head).
const RECENT_MS: i64 = 5 * 60_000;

/// Minimum and maximum of the initial timeout for reading stored alert state. Within these bounds, the timeout is half
/// the group's interval. It doubles after each timeout, at most three times.
const READ_TIME_MS: (i64, i64) = (2_000, 10_000);

/// The alerts that an evaluation produced, by alert labels. Each is paired with the labels of the query sample that it
/// came from.
pub(super) type Found = BTreeMap<Labels, (Alert, Labels)>;

/// One evaluation of an alerting rule.
#[derive(Clone, Copy)]
pub(super) struct Evaluation<'a> {
    pub(super) inputs: &'a Inputs,
    pub(super) rule: &'a RuleSpec,
    pub(super) spec: &'a AlertingSpec,
    pub(super) at: Timestamp,
}

#[derive(Default)]
pub(super) struct Restoration {
    /// The time of this process's last evaluation of the rule before the interruption, if there was one.
    known: Option<Timestamp>,
    /// The time of the first evaluation after the interruption, such as a restart or handover.
    resumed: Option<Timestamp>,
    /// If state was still being restored after an earlier interruption when this one began, the time of the first
    /// evaluation after that earlier one. Alerts from before it may still reappear.
    first_resumed: Option<Timestamp>,
    /// Whether the interruption was a pause of this process, in which case the samples that it ingests arrive late.
    is_pause: bool,
    /// Since when each evaluation has kept firing alerts from being resolved, after this pause or earlier ones.
    held_since: Option<Timestamp>,
    /// Whether the alerts that fired before the interruption have been rebuilt, to be resent until the first evaluation.
    pub(super) is_recalled: bool,
    /// The stored state; `None` until it has been read.
    state: Option<State>,
    timeouts: u32,
    retry_at: Timestamp,
    /// The alerts whose state has been restored.
    restored: HashSet<Labels>,
    /// The `ALERTS` series that restored alerts had before the interruption. They need stale markers when they end.
    pub(super) inherited: Vec<Labels>,
}

/// The alerts that were active at the last stored evaluation.
#[derive(Default)]
struct State {
    active_at: Stored,
    /// The time of the last stored evaluation; `None` if none was found.
    last: Option<Timestamp>,
}

impl Restoration {
    /// Starts restoring alert state after an interruption that follows the evaluation at `known`. If `current` is an
    /// earlier restoration that has yet to read the stored state, that one is kept instead.
    pub(super) fn begin(current: &mut Option<Self>, known: Option<Timestamp>, is_pause: bool) {
        match current {
            Some(unread) if unread.state.is_none() && (unread.resumed.is_none() || unread.retry_at > 0) => {
                unread.is_pause |= is_pause
            }
            _ => {
                *current = Some(Self {
                    first_resumed: current
                        .as_ref()
                        .and_then(|earlier| earlier.first_resumed.or(earlier.resumed)),
                    held_since: current.as_ref().and_then(|earlier| earlier.held_since),
                    known,
                    is_pause,
                    ..Self::default()
                })
            }
        }
    }

    pub(super) fn bytes(&self) -> usize {
        let stored = self.state.iter().flat_map(|state| state.active_at.labels());
        stored.map(|labels| 3 * series_bytes(labels)).sum()
    }

    /// Restores the start times of the alerts in `found` and `alerts` from storage. `timeouts` counts the state reads
    /// that timed out in this evaluation of the group.
    pub(super) async fn apply(
        &mut self,
        evaluation: Evaluation<'_>,
        (alerts, found): (&Mutex<Alerts>, &mut Found),
        memory: &mut RuleMemory,
        timeouts: &mut u32,
    ) {
        let Evaluation { inputs, at, .. } = evaluation;
        let resumed = *self.resumed.get_or_insert(at);
        let has_alerts = !found.is_empty() || alerts.lock().active().next().is_some();
        if self.state.is_none() && has_alerts && at >= self.retry_at {
            self.read(evaluation, resumed, timeouts).await;
            if memory.grow(self.bytes()).is_err() {
                self.state = None;
            }
        }
        self.restore(evaluation, resumed, alerts, found).await;
        // The total time is limited too, or no alert would be resolved while a pause precedes every evaluation.
        let (window, since) = (window_ms(inputs), self.held_since.take().unwrap_or(at));
        if self.is_pause && at - resumed < window && at - since < LATE_MS.max(window) {
            self.held_since = Some(since);
            let was_active = |labels| (self.state.as_ref()).is_none_or(|s| s.active_at.get(labels, inputs).is_some());
            let alerts = alerts.lock();
            let firing = (alerts.active()).filter(|a| a.state == AlertState::Firing && a.keep_firing_since.is_none());
            for alert in firing.filter(|alert| was_active(&alert.labels)) {
                (found.entry(alert.labels.clone())).or_insert_with(|| (alert.clone(), Labels::empty()));
            }
        }
    }

    /// Returns whether the restoration can be discarded, because no alert can have its state restored after this
    /// evaluation.
    pub(super) fn is_finished(&self, Evaluation { inputs, spec, at, .. }: Evaluation<'_>, alerts: &Alerts) -> bool {
        let age = at - self.resumed.unwrap_or(at);
        let is_over = age >= LATE_MS.max(window_ms(inputs)).max(spec.keep_firing_ms);
        match &self.state {
            Some(state) => is_over || state.active_at.labels().next().is_none(),
            None if age > milliseconds(inputs.context.options.outage_tolerance) => true,
            None => is_over && alerts.active().all(|alert| alert.state != AlertState::Pending),
        }
    }

    async fn restore(
        &mut self,
        evaluation: Evaluation<'_>,
        resumed: Timestamp,
        alerts: &Mutex<Alerts>,
        found: &mut Found,
    ) {
        let Evaluation { inputs, spec, at, .. } = evaluation;
        let Some(State {
            active_at,
            last: Some(last),
        }) = &self.state
        else {
            return;
        };
        // The stored state is outdated if no other member has evaluated the rule since this process did. A stored alert
        // that this process lacks has then been resolved, and is not restored unless it dates from before an earlier
        // interruption.
        let is_outdated = self.known.is_some_and(|known| *last <= known);
        let resumed = match self.first_resumed {
            _ if !is_outdated => resumed,
            Some(first) if *last < first => first,
            _ => return,
        };
        let mut never_gone = None;
        for (labels, (alert, sample)) in found {
            let (tracked, stored) = (alerts.lock().active_at(labels), active_at.get(labels, inputs));
            if stored.is_some() && !self.restored.insert(labels.clone()) {
                continue;
            }
            let seen = tracked.unwrap_or(at);
            alert.active_at = match (stored, self.known) {
                (_, Some(known)) if seen <= known && is_outdated => continue,
                // This process tracked the alert before the interruption, but storage lacks it, so it was resolved
                // while another member evaluated the rule. Its `for` duration starts again.
                (None, Some(known)) if seen <= known => resumed,
                (None, _) => continue,
                (Some(since), _) => {
                    let was_firing = last - since >= spec.hold_ms;
                    let state = if was_firing {
                        AlertState::Firing
                    } else {
                        AlertState::Pending
                    };
                    self.inherited.push(state_series(labels, state));
                    let bridged = window_ms(inputs).max(if was_firing { spec.keep_firing_ms } else { 0 });
                    if seen - resumed > bridged {
                        if never_gone.is_none() && seen - resumed <= LATE_MS {
                            never_gone = Some(present_at_both(evaluation, resumed, seen - inputs.interval_ms()).await);
                        }
                        if !never_gone.as_ref().is_some_and(|series| series.contains(sample)) {
                            continue;
                        }
                    }
                    start(evaluation, since, *last, resumed)
                }
            };
            alerts.lock().set_active_at(labels, alert.active_at);
        }
    }

    async fn read(&mut self, evaluation: Evaluation<'_>, resumed: Timestamp, timeouts: &mut u32) {
        let Evaluation { inputs, rule, at, .. } = evaluation;
        let tolerance = milliseconds(inputs.context.options.outage_tolerance).max(1);
        let recent = RECENT_MS.max(inputs.interval_ms().saturating_mul(2)).min(tolerance);
        let limit_ms = (inputs.interval_ms() / 2).clamp(READ_TIME_MS.0, READ_TIME_MS.1) << self.timeouts.min(3);
        // Limit the time that the group spends on slow state reads. After one timeout in this evaluation, its other
        // rules query only the recent range. After two, they skip the read.
        let earlier_timeouts = *timeouts;
        let skipped = || Failure::Temporary("reading state is slow".to_owned());
        let read = async {
            if earlier_timeouts > 1 {
                return Err(skipped());
            }
            match read_state(evaluation, resumed, recent).await? {
                state if state.last.is_some() || recent == tolerance => Ok(state),
                _ if earlier_timeouts > 0 => Err(skipped()),
                _ => read_state(evaluation, resumed, tolerance).await,
            }
        };
        let error = match inputs.within(Duration::from_millis(limit_ms as u64), read).await {
            Some(Ok(state)) => return self.state = Some(state),
            Some(Err(Failure::Temporary(error))) => error,
            Some(Err(Failure::Permanent(error))) => {
                (self.state, self.retry_at) = (Some(State::default()), 0);
                error.text
            }
            None => {
                (*timeouts, self.timeouts) = (*timeouts + 1, self.timeouts + 1);
                format!("no response within {limit_ms} ms")
            }
        };
        if self.retry_at == 0 {
            let (tenant, group, retrying) = (&inputs.tenant, &inputs.spec.name, self.state.is_none());
            tracing::warn!(%tenant, ?group, rule = ?rule.name, ?error, retrying, "cannot read the stored state of alerts");
        }
        // Back off after a timeout, so that waiting for state takes at most a tenth of the time.
        self.retry_at = at + if *timeouts > earlier_timeouts { 10 * limit_ms } else { 1 };
    }
}

fn window_ms(inputs: &Inputs) -> i64 {
    RECONNECT_MS.max(inputs.interval_ms())
}

/// Returns the restored start time of an alert that had been active from `since` until the `last` evaluation before the
/// interruption. After a long outage, a pending alert's start time moves forward, so that it fires later.
fn start(
    Evaluation { inputs, spec, .. }: Evaluation<'_>,
    since: Timestamp,
    last: Timestamp,
    resumed: Timestamp,
) -> Timestamp {
    let (remaining, outage) = (spec.hold_ms - (last - since), resumed - last);
    let grace = milliseconds(inputs.context.options.grace_period).min(spec.hold_ms);
    match () {
        () if remaining <= 0 || outage <= 2 * inputs.interval_ms() + HANDOVER_MS => since,
        () if remaining < grace => resumed + grace - spec.hold_ms,
        () => since + outage,
    }
}

/// Evaluates the rule's expression again for the times `first` and `last`, and returns the series that are in both
/// results.
async fn present_at_both(
    Evaluation { inputs, rule, .. }: Evaluation<'_>,
    first: Timestamp,
    last: Timestamp,
) -> HashSet<Labels> {
    let series = async |at| {
        let samples = inputs
            .vector(&rule.expr, inputs.data_time(at))
            .await
            .unwrap_or_default();
        samples.into_iter().map(|sample| sample.labels).collect::<HashSet<_>>()
    };
    &series(first).await & &series(last).await
}

/// Returns the start times of the alerts at the last stored evaluation, and the time of that evaluation, if one of them
/// was firing and Alertmanager may not have expired it yet.
pub(super) async fn last_firing(evaluation: Evaluation<'_>) -> Result<Option<(Stored, Timestamp)>, Failure> {
    let Evaluation { inputs, spec, at, .. } = evaluation;
    let options = &inputs.context.options;
    let range = validity_ms(milliseconds(options.resend_delay), inputs.interval_ms()).max(RECENT_MS);
    let state = read_state(evaluation, at, range.min(milliseconds(options.outage_tolerance).max(1))).await?;
    let fired = |last: &Timestamp| state.active_at.times().any(|since| last - since >= spec.hold_ms);
    let last = state.last.filter(fired);
    Ok(last.map(|last| (state.active_at, last)))
}

/// Reads from `ALERTS_FOR_STATE` the alerts that were active at the last stored evaluation within `range_ms` before
/// `resumed`.
async fn read_state(evaluation: Evaluation<'_>, resumed: Timestamp, range_ms: i64) -> Result<State, Failure> {
    let Evaluation { inputs, rule, .. } = evaluation;
    let (selector, now, interval) = (
        inputs.selector(FOR_STATE, rule),
        inputs.data_time(resumed),
        inputs.interval_ms(),
    );
    let (source, history) = (&inputs.context.source, format!("{selector}[{range_ms}ms]"));
    let history = source.query_internal(&inputs.tenant, &history, now - 1, inputs.spec.partial_response);
    let Value::Matrix(series) = history.await? else {
        return Ok(State::default());
    };
    let Some(last) = series.iter().filter_map(|series| Some(series.floats.last()?.0)).max() else {
        return Ok(State::default());
    };
    // If the interval exceeds the lookback, the instant query below cannot see the next evaluation's stale markers.
    // Alerts that were resolved then could not be told from alerts interrupted by an outage, so restore nothing.
    if interval > LOOKBACK_MS && last + interval < now {
        return Ok(State::default());
    }
    // Alerts that were resolved during an earlier interruption have no stale marker. Recognise them by a last sample
    // that is well before the last evaluation.
    let is_old = |series: &&promql::value::MatrixSeries| {
        (series.floats.last()).is_some_and(|(at, _)| at + interval + HANDOVER_MS < last)
    };
    let ended: HashSet<_> = series.iter().filter(is_old).map(|series| &series.labels).collect();
    // An instant query leaves out the alerts that the following evaluation marked as stale.
    let active = inputs.internal_vector(&selector, (now - 1).min(last + interval.min(LOOKBACK_MS)));
    let active = active.await?.into_iter().filter_map(|sample| match sample.value {
        Point::Float(seconds) if !ended.contains(&sample.labels) => {
            Some((sample.labels, (seconds as i64).saturating_mul(1000).clamp(0, resumed)))
        }
        _ => None,
    });
    Ok(State {
        active_at: Stored::new(active, inputs),
        last: Some(last + (resumed - now)),
    })
}
