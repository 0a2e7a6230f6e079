//! One recording rule of a backfill, and the times at which it is evaluated.

use super::Server;
use crate::{
    backend::Failure,
    group::{Context, Group, next_time},
    sharding::group_id,
    spec::{GroupSpec, RuleSpec},
};
use model::{
    label::Labels,
    time::{Moment, TimeRange, Timestamp},
};
use promql::value::VectorSample;
use std::{
    collections::HashSet,
    sync::{Arc, Once},
};

pub(super) type Series = HashSet<Labels>;

pub(super) struct Job {
    /// Identifies the rule in messages.
    pub(super) name: String,
    pub(super) rule: Arc<RuleSpec>,
    /// Whether another rule may record series with this rule's name and labels.
    pub(super) is_shared: bool,
    pub(super) interval_ms: i64,
    group: Arc<Group>,
    /// The timestamp of any one evaluation.
    anchor: Timestamp,
    /// Later evaluations are left to the ruler, since their input may not have arrived.
    pub(super) latest: Timestamp,
    warned: Once,
}

impl Job {
    pub(super) async fn plan_all(
        server: &Server,
        groups: &[GroupSpec],
        context: &Arc<Context>,
        range: TimeRange,
    ) -> Result<Vec<Self>, Failure> {
        let is_shared = |rule: &Arc<RuleSpec>| {
            let mut all = groups.iter().flat_map(recording);
            all.any(|other| !Arc::ptr_eq(rule, other) && may_overlap(rule, other))
        };
        let (mut jobs, now) = (Vec::new(), server.clock.now());
        for spec in groups {
            let offset_ms = context.options.offset_ms(spec);
            // Jobs use the times of samples, so they need no offset. History can wait for a complete result.
            let strict = GroupSpec {
                query_offset_ms: Some(0),
                partial_response: false,
                ..spec.clone()
            };
            let group = Arc::new(Group::new(server.tenant(), Arc::new(strict), context.clone()));
            let interval_ms = group.interval_ms();
            let latest = now.saturating_sub(offset_ms).saturating_sub(interval_ms);
            let mut rules = Vec::from_iter(recording(spec));
            rules.sort_by_cached_key(|rule| is_shared(rule));
            let stored = stored_time(server, &rules, [range.min, range.max, latest], interval_ms).await?;
            let scheduled = next_time(group_id(&server.tenant(), &spec.file, &spec.name), interval_ms, 0);
            jobs.extend(recording(spec).map(|rule| Self {
                name: format!("rule {:?} of group {:?}", rule.name, spec.name),
                rule: rule.clone(),
                is_shared: is_shared(rule),
                interval_ms,
                group: group.clone(),
                anchor: stored.unwrap_or(scheduled - offset_ms),
                latest,
                warned: Once::new(),
            }));
        }
        Ok(jobs)
    }

    /// The times of the rule's evaluations in `range`.
    pub(super) fn times(&self, range: TimeRange) -> impl Iterator<Item = Timestamp> {
        let first = range.min + (self.anchor - range.min).rem_euclid(self.interval_ms);
        (first..=range.max.min(self.latest)).step_by(self.interval_ms as usize)
    }

    /// The last time of the rule's schedule in `range`, even if it is left to the ruler.
    pub(super) fn last_time(&self, range: TimeRange) -> Option<Timestamp> {
        let last = (range.max).saturating_sub(range.max.saturating_sub(self.anchor).rem_euclid(self.interval_ms));
        (last >= range.min).then_some(last)
    }

    /// Returns the rule's output at `at`, or the reason why it has none. Fails if the server stays unavailable.
    pub(super) async fn evaluate(
        &self,
        server: &Server,
        at: Timestamp,
    ) -> Result<Result<Vec<VectorSample>, String>, Failure> {
        match server.retrying(|| self.group.record(&self.rule, at)).await {
            Err(Failure::Permanent(error)) => Ok(Err(error.text)),
            Err(failure) => Err(failure),
            Ok((samples, warning)) => {
                if let Some(warning) = warning {
                    self.warned
                        .call_once(|| tracing::warn!("{} at {}: {warning}", self.name, Moment(at)));
                }
                Ok(Ok(samples))
            }
        }
    }
}

fn recording(group: &GroupSpec) -> impl Iterator<Item = &Arc<RuleSpec>> {
    group.rules.iter().filter(|rule| rule.alerting.is_none())
}

/// Whether two rules may record the same series.
pub(super) fn may_overlap(rule: &RuleSpec, other: &RuleSpec) -> bool {
    let agrees = |(name, value): (&String, &String)| other.labels.get(name).is_none_or(|other| other == value);
    rule.name == other.name && rule.labels.iter().all(agrees)
}

/// Returns the timestamp of a sample that one of `rules` has recorded around one of `times`. A group's schedule depends
/// on the path of its file, which may be another on the server.
async fn stored_time(
    server: &Server,
    rules: &[&Arc<RuleSpec>],
    times: [Timestamp; 3],
    interval_ms: i64,
) -> Result<Option<Timestamp>, Failure> {
    for at in times {
        for rule in rules {
            let stored = server.stored(rule, TimeRange::new(at - interval_ms, at + interval_ms));
            if let Some(at) = stored.await?.iter().filter_map(|series| series.last_value).max() {
                return Ok(Some(at));
            }
        }
    }
    Ok(None)
}
