//! Repeats the evaluations that recording rules have missed, concurrently with the scheduled evaluations.
//!
//! A missed evaluation is repeated only once its input samples have arrived.

use super::{
    Counts, Group, Inputs,
    arrival::{continued, count_behind},
    backlog::Backlog,
    memory::{RuleMemory, series_bytes},
    milliseconds,
    rule::record,
    stored::{LOOKBACK_MS, Stored, Written},
};
use crate::{
    backend::Failure,
    outage::Outage,
    reads::{Reads, Selector},
    spec::RuleSpec,
};
use model::{admission::Permit, error::ErrorKind, label::Labels, time::Timestamp};
use std::{collections::HashSet, sync::Arc, time::Duration};
use tracing_mutex::parkinglot::Mutex;

/// If an input series receives none of its delayed samples for this long while other series continue, catch-up assumes
/// that the series has ended and stops waiting for it.
const STALL_TIMEOUT_MS: i64 = 5 * 60_000;

/// A rule's catch-up attempt ends after this many failed evaluations, or after this many runs of missed evaluations
/// whose input samples have not arrived yet.
const SETBACKS_MAX: u32 = 3;

/// How far beyond the catch-up limit to look for earlier output, to tell a long outage from a new group.
const OUTAGE_MAX_MS: i64 = 24 * 3_600_000;

const DELIVERY_TIME: Duration = Duration::from_secs(2);

/// Repeats a group's missed evaluations. It shares each rule's list of missed evaluations with the group, and can run
/// independently of the group.
pub(crate) struct CatchUp {
    inputs: Inputs,
    rules: Vec<Recording>,
    /// The time of the group's first evaluation after a restart or handover. Reset to `None` once the search for
    /// evaluations missed before that time has ended.
    resumed: Arc<Mutex<Option<Timestamp>>>,
    outage: Option<Outage>,
}

struct Recording {
    spec: Arc<RuleSpec>,
    reads: Arc<Reads>,
    backlog: Arc<Mutex<Backlog>>,
    /// The series that the rule currently produces, used to recognise its earlier output in storage. Filled only until
    /// the evaluations missed before a restart have been determined.
    series: Vec<Labels>,
}

/// The evidence that stored samples are a rule's earlier output, from weakest to strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    /// Only the metric name matches; other groups and servers may record the metric too.
    Name,
    /// The metric name matches and the timestamps fit the group's evaluation schedule. Renaming a group changes its
    /// schedule.
    Schedule,
    /// The rule currently produces the same series.
    Series,
}

/// The state of one attempt to catch up one rule.
struct Attempt<'a> {
    rule: &'a Recording,
    /// The rule's selectors that read the output of recording rules, each with the interval of those rules in
    /// milliseconds.
    recorded: Vec<(&'a Selector, i64)>,
    /// The rule's selectors that read series delivered by remote write senders.
    sent: Vec<&'a Selector>,
    /// The time of the last evaluation that this attempt repeated, and the series it produced.
    previous: Option<(Timestamp, HashSet<Labels>)>,
    memory: RuleMemory,
}

impl Group {
    /// Returns the task that repeats this group's missed evaluations, or `None` if nothing was missed.
    pub(crate) fn catch_up(&self) -> Option<CatchUp> {
        let recordings = self.rules.iter().filter(|rule| rule.spec.alerting.is_none());
        let is_resumed = self.resumed.lock().is_some();
        let has_work = is_resumed || recordings.clone().any(|rule| !rule.backlog.lock().is_empty());
        let recording = |rule: &super::Rule| Recording {
            spec: rule.spec.clone(),
            reads: rule.reads.clone(),
            backlog: rule.backlog.clone(),
            series: rule.previous.iter().take_while(|_| is_resumed).cloned().collect(),
        };
        has_work.then(|| CatchUp {
            inputs: self.inputs.clone(),
            rules: recordings.map(recording).collect(),
            resumed: self.resumed.clone(),
            outage: self.outage,
        })
    }

    /// Consumes a group that moves to another node, and returns the missed evaluations that this node should still
    /// repeat.
    pub(crate) fn hand_over(self) -> Option<CatchUp> {
        (self.rules.iter()).for_each(|rule| rule.backlog.lock().is_failing = false);
        self.catch_up()
    }
}

impl CatchUp {
    pub(crate) fn is_done(&self) -> bool {
        self.resumed.lock().is_none() && self.rules.iter().all(|rule| rule.backlog.lock().is_empty())
    }

    /// Repeats the missed evaluations whose input is available at `now`, rule by rule and oldest first.
    pub(crate) async fn run(&self, now: Timestamp) -> Counts {
        let mut counts = Counts::default();
        let resumed = *self.resumed.lock();
        if let Some(resumed) = resumed {
            let is_recent = now - resumed < milliseconds(self.inputs.context.options.catch_up);
            if !is_recent
                || !matches!(
                    self.find_gap(resumed, now, &mut counts).await,
                    Err(Failure::Temporary(_))
                )
            {
                *self.resumed.lock() = None;
            }
        }
        for (index, rule) in self.rules.iter().enumerate() {
            counts.missed += rule.backlog.lock().expire(now, &self.inputs);
            self.attempt(index, now, &mut counts).await;
        }
        counts
    }

    /// Waits for one of the concurrency slots reserved for catching up. Callers hold a slot for one query or one
    /// repeated evaluation at a time.
    async fn slot(&self) -> Option<Permit> {
        let slots = self.inputs.services.catch_up_slots.as_ref()?;
        slots.enter(&self.inputs.tenant).await.ok()
    }

    async fn number(&self, expr: &str, at: Timestamp) -> Result<Option<f64>, Failure> {
        let _slot = self.slot().await;
        self.inputs.number(expr, at).await
    }

    /// Searches the stored output of `rule` for its last evaluation before `resumed`. Returns the evidence that the
    /// output is this rule's, and the evaluation's time. `expr` must return the newest timestamp of each series.
    async fn last_output(
        &self,
        rule: &Recording,
        expr: &str,
        resumed: Timestamp,
    ) -> Result<Option<(Evidence, Timestamp)>, Failure> {
        let (inputs, _slot) = (&self.inputs, self.slot().await);
        let (end, interval) = (inputs.data_time(resumed), inputs.interval_ms());
        let times = inputs.timestamps(expr, end - 1).await?;
        let evidence = |at: Timestamp| match (end - at) % interval {
            0 => Evidence::Schedule,
            _ => Evidence::Name,
        };
        let any = times.iter().map(|(_, at)| (evidence(*at), *at)).max();
        let stored = Stored::new(times.into_iter(), inputs);
        let own = rule.series.iter().filter_map(|labels| stored.get(labels, inputs)).max();
        let best = own.map(|at| (Evidence::Series, at)).or(any);
        Ok(best.map(|(evidence, at)| (evidence, resumed + (at - end).div_euclid(interval) * interval)))
    }

    /// Finds the evaluations missed between each rule's last stored output and `resumed`, and adds them to the rules'
    /// backlogs.
    async fn find_gap(&self, resumed: Timestamp, now: Timestamp, counts: &mut Counts) -> Result<(), Failure> {
        let (inputs, interval) = (&self.inputs, self.inputs.interval_ms());
        let times = |rule: &Recording| format!("timestamp({})", inputs.selector(&rule.spec.name, &rule.spec));
        let older = |rule: &Recording, range: i64| format!("max_over_time({}[{range}ms:{LOOKBACK_MS}ms])", times(rule));
        let (range, mut found) = (milliseconds(inputs.context.options.catch_up), Vec::new());
        for rule in &self.rules {
            found.push(self.last_output(rule, &times(rule), resumed).await?);
        }
        let mut best = found.iter().flatten().max().copied();
        for rule in &self.rules {
            let possible = match rule.series.is_empty() {
                true => Evidence::Schedule,
                false => Evidence::Series,
            };
            let evidence = best.map(|(evidence, _)| evidence);
            if evidence < Some(possible) {
                match self.last_output(rule, &older(rule, range), resumed).await {
                    Ok(older) => best = best.max(older),
                    Err(_) if evidence == Some(Evidence::Schedule) => break,
                    Err(failure) => return Err(failure),
                }
            }
        }
        let with_series = (self.rules.iter().zip(&mut found)).find(|(rule, _)| !rule.series.is_empty());
        if let (None, Some((rule, found))) = (best, with_series) {
            // Looking this far back requires reading from object storage. If the query fails, treat the group as new.
            let expr = older(rule, range.saturating_add(OUTAGE_MAX_MS));
            best = self.last_output(rule, &expr, resumed).await.unwrap_or_default();
            *found = best;
        }
        // Without earlier output, the group is new or its results were empty. They may not have been during an outage.
        let before_outage = |at: Timestamp| (Evidence::Name, at + (resumed - at).rem_euclid(interval));
        let Some((best, last)) = best.or(self.outage.map(Outage::earliest).map(before_outage)) else {
            return Ok(());
        };
        for (rule, found) in self.rules.iter().zip(found) {
            let found = found.filter(|(evidence, _)| *evidence >= best.min(Evidence::Schedule));
            // The group's last evaluation may have stopped before reaching this rule. If the rule has no output of its
            // own, count that evaluation as missed too.
            let success = found.map_or(last - interval, |(_, at)| at.min(last));
            counts.missed += (rule.backlog.lock()).add((success, resumed - interval), success, now, inputs);
        }
        Ok(())
    }

    async fn attempt(&self, index: usize, now: Timestamp, counts: &mut Counts) {
        let (inputs, interval, rule) = (&self.inputs, self.inputs.interval_ms(), &self.rules[index]);
        let due = rule.backlog.lock().due(now);
        if due.is_empty() {
            return;
        }
        // Give up on a rule that reads its own output: later evaluations continued from the value before the gap, and
        // values inside the gap would contradict them.
        if rule.reads.names(&rule.spec) {
            due.iter().for_each(|(time, _)| rule.backlog.lock().remove(*time));
            return counts.missed += due.len() as u64;
        }
        // Find the rules of the group whose output this rule reads. If such a rule comes later in the group, this rule
        // sees its output from the previous evaluation, one interval earlier.
        let others = (self.rules.iter().enumerate()).filter(|(other, _)| *other != index);
        let sources: Vec<_> = others
            .filter(|(_, other)| rule.reads.includes(&other.spec))
            .map(|(other, source)| (&source.backlog, if other < index { 0 } else { interval }))
            .collect();
        let mut attempt = self.prepare(rule, !sources.is_empty()).await;
        let (mut failures, mut waiting) = (0, 0);
        for gap in due.chunk_by(|a, b| b.0 - a.0 == interval) {
            let (success, end) = (gap[0].1, gap[gap.len() - 1].0);
            if self.has_arrived(&attempt, success, end, now).await != Ok(true) {
                waiting += 1;
                match waiting < SETBACKS_MAX {
                    true => continue,
                    false => break,
                }
            }
            for &(time, _) in gap {
                if sources.iter().any(|(backlog, age)| backlog.lock().contains(time - age)) {
                    continue;
                }
                if rule.backlog.lock().is_failing || !self.is_recorded(&attempt, success, time, now).await {
                    break;
                }
                counts.evaluations += 1;
                match self.step(&mut attempt, time).await {
                    Ok(true) => rule.backlog.lock().remove(time),
                    Ok(false) => return rule.backlog.lock().remove(time),
                    Err(Failure::Temporary(_)) => failures += 1,
                    Err(Failure::Permanent(error)) => {
                        rule.backlog.lock().remove(time);
                        // A duplicate timestamp means that another ring member has already recorded this evaluation, so
                        // it does not count as missed.
                        if error.kind != ErrorKind::Conflict {
                            counts.missed += 1;
                            tracing::debug!(error = ?error.text, rule = ?rule.spec.name, "cannot repeat a missed evaluation");
                        }
                    }
                }
                if failures == SETBACKS_MAX {
                    let mut backlog = rule.backlog.lock();
                    backlog.interrupt(time);
                    return backlog.end_attempt(true, false, now, inputs);
                }
            }
        }
        rule.backlog.lock().end_attempt(failures > 0, true, now, inputs);
    }

    async fn prepare<'a>(&self, rule: &'a Recording, reads_own_group: bool) -> Attempt<'a> {
        let inputs = &self.inputs;
        let delivered = || inputs.within(DELIVERY_TIME, inputs.context.sink.delivered(&inputs.tenant));
        let is_delivered = !reads_own_group || delivered().await == Some(Ok(()));
        let (mut recorded, mut sent) = (Vec::new(), Vec::new());
        for selector in &rule.reads.0 {
            let name = selector.name.as_deref();
            let is_own = |other: &Recording| name.is_some() && selector.includes(&other.spec);
            let is_shared = |name: &str| {
                let key = (inputs.tenant.clone(), name.to_owned());
                inputs.services.shared_names.read().contains(&key)
            };
            if self.rules.iter().any(is_own) && !name.is_some_and(is_shared) {
                recorded.extend((!is_delivered).then(|| (selector, inputs.interval_ms())));
            } else if let Some(interval) = name.and_then(|name| inputs.interval_of(name, false))
                && !inputs.recorded_outputs(selector).is_empty()
            {
                recorded.push((selector, interval));
            } else {
                sent.push(selector);
            }
        }
        Attempt {
            rule,
            recorded,
            sent,
            previous: None,
            memory: RuleMemory::new(inputs.lease()),
        }
    }

    /// Returns whether the rule's input from remote write senders is complete for a gap: the series that existed at the
    /// evaluation at `success` have been delivered up to `end`, or are assumed to have ended.
    async fn has_arrived(
        &self,
        attempt: &Attempt<'_>,
        success: Timestamp,
        end: Timestamp,
        now: Timestamp,
    ) -> Result<bool, Failure> {
        let (before, end) = (self.inputs.data_time(success), self.inputs.data_time(end));
        let (mut behind, mut silent) = (0.0, Vec::new());
        for &selector in &attempt.sent {
            let expr = count_behind(&selector.text, (before, end), now);
            if let Some(count) = self.number(&expr, now).await? {
                behind += count;
                silent.push(selector);
                // A series that has not moved during the group's wait has ended.
                if let Some(outage) = self.outage.filter(|outage| outage.is_waited_out(now)) {
                    let unmoved = count_behind(&selector.text, (before, outage.before().min(end)), now);
                    behind -= self.number(&unmoved, now).await?.unwrap_or(0.0);
                }
            }
        }
        if behind > 0.0 && attempt.rule.backlog.lock().stalled_ms(success, behind as u64, now) < STALL_TIMEOUT_MS {
            return Ok(false);
        }
        for selector in silent {
            if self
                .number(&format!("count({})", continued(&selector.text, end, now)), now)
                .await?
                .is_none()
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether the recording rules that produce this rule's input, on any node, have caught up to `time` for
    /// every series that was current at `success`. Series that lag are waited for until they stall for twice
    /// `STALL_TIMEOUT_MS`, because those rules may first wait for their own input.
    async fn is_recorded(&self, attempt: &Attempt<'_>, success: Timestamp, time: Timestamp, now: Timestamp) -> bool {
        let (before, at, mut behind) = (self.inputs.data_time(success), self.inputs.data_time(time), 0);
        for (selector, interval) in &attempt.recorded {
            let _slot = self.slot().await;
            let Ok(times) = self
                .inputs
                .timestamps(&format!("timestamp({})", selector.text), at)
                .await
            else {
                return false;
            };
            let times = times.iter().map(|(_, newest)| *newest);
            if times.clone().max().is_some_and(|newest| newest + interval <= at) {
                return false;
            }
            behind += (times.filter(|newest| (before - 2 * interval..=at - interval).contains(newest))).count();
        }
        // Track this wait under the key `success + 1`, because `has_arrived` already uses `success` for its own wait.
        behind == 0 || attempt.rule.backlog.lock().stalled_ms(success + 1, behind as u64, now) >= 2 * STALL_TIMEOUT_MS
    }

    /// Repeats the missed evaluation at `time` and writes its output. Series that ended get stale markers at `time`
    /// and, at the end of a gap, at the next evaluation.
    ///
    /// Returns whether the output was delivered. The caller must not queue more until then, or the output of scheduled
    /// evaluations would wait behind it.
    async fn step(&self, attempt: &mut Attempt<'_>, time: Timestamp) -> Result<bool, Failure> {
        let (inputs, interval, spec) = (&self.inputs, self.inputs.interval_ms(), &attempt.rule.spec);
        let (_slot, previous, memory) = (self.slot().await, attempt.previous.take(), &mut attempt.memory);
        memory.settle(previous.iter().flat_map(|(_, series)| series).map(series_bytes).sum());
        let (batches, current) = record(inputs, spec, time, memory).await?;
        inputs.write(&batches).await?;
        drop(batches);
        let before = match previous {
            Some((at, series)) if at == time - interval => series,
            _ => {
                record(inputs, spec, time - interval, memory)
                    .await
                    .unwrap_or_default()
                    .1
            }
        };
        inputs
            .mark_stale(before.difference(&current).cloned().collect(), time)
            .await;
        let next = time + interval;
        if !attempt.rule.backlog.lock().contains(next)
            && let Ok((_, after)) = record(inputs, spec, next, memory).await
        {
            inputs
                .mark_stale(current.difference(&after).cloned().collect(), next)
                .await;
        }
        let written = || Written {
            rule: spec.clone(),
            series: current.iter().cloned().collect(),
            ended: Vec::new(),
        };
        let has_arrived = inputs.is_delivered() || inputs.await_output(&written(), time).await.is_ok();
        attempt.previous = Some((time, current));
        Ok(has_arrived)
    }
}
