//! Finds the rules for which a server leaves out downsampled data. A Thanos querier reads only raw samples for an
//! instant query, and does not say when the older ones have expired.

use super::{Data, RemoteQuery, Request};
use crate::{backend::Failure, reads::selector_text};
use model::{
    error::{Warning, WarningKind},
    tenant::Tenant,
    time::Timestamp,
};
use promql::ast::{DurationExpr, DurationTimes, Expr, ParserOptions};
use std::collections::{BTreeMap, BTreeSet};
use tracing_mutex::parkinglot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

const HOUR_MS: i64 = 3_600_000;

/// Thanos downsamples only blocks that span at least this long.
const DOWNSAMPLED_AFTER_MS: i64 = 40 * HOUR_MS;

/// A check counts the series in each period of this length, which must hold two windows of 1h data.
const STEP_MS: i64 = 2 * HOUR_MS;

/// The fraction by which the series count may be higher on downsampled data, because a downsampled window ends later
/// than its samples.
const TOLERANCE: f64 = 0.001;

/// The time between two checks of a rule. Each reads about as much as one evaluation.
const CHECK_INTERVAL_MS: i64 = HOUR_MS;

/// The pause after a failed check. It doubles up to [`CHECK_INTERVAL_MS`].
const RETRY_MS: i64 = 10_000;

/// What is known about the rules that were evaluated lately, by tenant and hash of the expression.
#[derive(Default)]
pub(super) struct Expired(Mutex<BTreeMap<(Tenant, u64), Watched>>);

struct Watched {
    /// A query for each selector that reaches back far enough.
    probes: BTreeSet<String>,
    evaluated_at: Timestamp,
    /// The first evaluation after this time causes a check.
    due_at: Timestamp,
    retry_ms: i64,
    is_expired: bool,
}

impl Expired {
    /// Notes that a rule was evaluated at `at`. Returns a warning if its last check found expired samples.
    pub(super) fn warning(&self, tenant: &Tenant, expr: &str, at: Timestamp) -> Option<Warning> {
        let key = (tenant.clone(), xxh3_64(expr.as_bytes()));
        // Parse without the lock, which all groups share.
        let is_known = self.0.lock().contains_key(&key);
        let probes = if is_known { BTreeSet::new() } else { probes(expr) };
        let mut rules = self.0.lock();
        let rule = rules.entry(key).or_insert(Watched {
            probes,
            evaluated_at: at,
            due_at: at,
            retry_ms: RETRY_MS,
            is_expired: false,
        });
        rule.evaluated_at = at;
        rule.is_expired.then(|| {
            WarningKind::Downsampled.because(
                "PromQL warning: the result lacks the oldest part of its range: only downsampled data is left of it, \
                 and the querier reads only raw samples for rules; use a Narthex querier, or keep raw samples longer",
            )
        })
    }

    /// Checks the rules that are due, one at a time, and forgets those that are no longer evaluated.
    pub(super) async fn check(&self, source: &RemoteQuery, now: Timestamp) {
        let mut due = Vec::new();
        self.0.lock().retain(|key, rule| {
            if rule.evaluated_at >= rule.due_at && !rule.probes.is_empty() {
                due.push((key.clone(), rule.probes.clone(), rule.evaluated_at));
            }
            now - rule.evaluated_at < DOWNSAMPLED_AFTER_MS
        });
        for (key, probes, at) in due {
            let found = is_expired(source, &key.0, &probes, at).await;
            self.0.lock().entry(key).and_modify(|rule| match found {
                Ok(found) => (rule.is_expired, rule.due_at, rule.retry_ms) = (found, at + CHECK_INTERVAL_MS, RETRY_MS),
                Err(error) => {
                    tracing::warn!(%error, ?probes, "cannot check whether a rule's raw samples have expired");
                    (rule.due_at, rule.retry_ms) = (at + rule.retry_ms, CHECK_INTERVAL_MS.min(2 * rule.retry_ms));
                }
            });
        }
    }
}

/// Returns whether one of `probes` finds more data when the server is allowed to use downsampled data.
async fn is_expired(
    source: &RemoteQuery,
    tenant: &Tenant,
    probes: &BTreeSet<String>,
    at: Timestamp,
) -> Result<bool, Failure> {
    for probe in probes {
        let count = async |resolution| {
            let request = Request {
                resolution,
                ..Request::new(tenant, probe, at, false)
            };
            let count = match source.query_any(request).await?.data {
                Data::Vector(series) => series.first().and_then(|series| series.value.as_ref()?.1.parse().ok()),
                _ => None,
            };
            Ok::<f64, Failure>(count.unwrap_or(0.0))
        };
        if count(Some("1h")).await? > count(None).await? * (1.0 + TOLERANCE) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns queries that count the series of each selector in `expr` over the time that may be downsampled.
fn probes(expr: &str) -> BTreeSet<String> {
    let mut reaches = BTreeMap::new();
    if let Ok(expr) = promql::parse::parse(expr, ParserOptions::ALL) {
        find_reaches(&expr, 0, &mut reaches);
    }
    reaches.retain(|_, reach_ms| *reach_ms > DOWNSAMPLED_AFTER_MS);
    let probe = |(selector, reach_ms): (String, i64)| {
        // Recent samples are left out, because more of them arrive between the two queries.
        let (range, step) = ((reach_ms - 2 * STEP_MS) / 1000, STEP_MS / 1000);
        format!("sum_over_time(count(last_over_time({selector}[{step}s]))[{range}s:{step}s] offset {step}s)")
    };
    reaches.into_iter().map(probe).collect()
}

/// Notes how far back each selector of `expr` reads, in milliseconds, if `expr` is evaluated up to `back_ms` ago.
fn find_reaches(expr: &Expr, back_ms: i64, reaches: &mut BTreeMap<String, i64>) {
    let (range, shift, selector) = match expr {
        Expr::Vector(selector) => (None, Some(&selector.shift), Some(&**selector)),
        Expr::Matrix(matrix) => (
            Some(&matrix.range),
            Some(&matrix.selector.shift),
            Some(&matrix.selector),
        ),
        Expr::Subquery(subquery) => (Some(&subquery.range), Some(&subquery.shift), None),
        _ => (None, None, None),
    };
    let times = DurationTimes {
        step_ms: 0,
        range_ms: 0,
    };
    let durations = range.into_iter().chain(shift.and_then(|shift| shift.offset.as_ref()));
    let milliseconds = |duration: &DurationExpr| duration.resolve(times).ok();
    let back_ms = durations.filter_map(milliseconds).fold(back_ms, i64::saturating_add);
    match selector {
        Some(selector) => {
            let known = reaches.entry(selector_text(&selector.matchers)).or_default();
            *known = back_ms.max(*known);
        }
        None => expr.children().for_each(|child| find_reaches(child, back_ms, reaches)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_selector_that_reaches_back_for_days_is_checked() {
        let expr = "max_over_time((rate(a[1d]) or b)[2d:1h] offset 1d) / a offset 7d / rate(c[1d])";
        let mut reaches = BTreeMap::new();
        find_reaches(
            &promql::parse::parse(expr, ParserOptions::ALL).unwrap(),
            0,
            &mut reaches,
        );
        assert_eq!(
            Vec::from_iter(reaches.into_values()),
            [7, 3, 1].map(|days| days * 24 * HOUR_MS)
        );
        assert_eq!([expr, "vector(1)", "("].map(|expr| probes(expr).len()), [2, 0, 0]);
        let probe = probes("sum(rate({'a.b', c=~'\\\\d'}[30d]))").pop_first().unwrap();
        promql::parse::parse(&probe, ParserOptions::ALL).unwrap();
    }
}
