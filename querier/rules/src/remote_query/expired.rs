//! Finds the rules for which a server leaves out downsampled data. A Thanos querier reads only raw samples for an instant
//! query, and does not say when the older ones have expired.

use super::{Data, RemoteQuery, Request};
use crate::{backend::Failure, reads::selector_text};
use model::{
    error::compat::{ANNOTATION, DOWNSAMPLED},
    tenant::Tenant,
    time::Timestamp,
};
use promql::ast::{DurationExpr, DurationTimes, Expr, ParserOptions};
use std::collections::BTreeMap;
use tracing_mutex::parkinglot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

const HOUR_MS: i64 = 3_600_000;

/// Thanos downsamples only blocks that span at least this long.
const DOWNSAMPLED_AFTER_MS: i64 = 40 * HOUR_MS;

/// The precision with which a check finds the start of a selector's data.
const STEP_MS: i64 = 6 * HOUR_MS;

/// The time between two checks of a rule. Each reads about as much as one evaluation.
const CHECK_INTERVAL_MS: i64 = HOUR_MS;

/// What is known about the rules that were evaluated lately, by tenant and hash of the expression.
#[derive(Default)]
pub(super) struct Expired(Mutex<BTreeMap<(Tenant, u64), Watched>>);

struct Watched {
    /// The query for the start of the rule's data; `None` if the rule reads only recent samples.
    probe: Option<String>,
    evaluated_at: Timestamp,
    checked_at: Option<Timestamp>,
    is_expired: bool,
}

impl Expired {
    /// Notes that a rule was evaluated at `at`. Returns a warning if its last check found expired samples.
    pub(super) fn warning(&self, tenant: &Tenant, expr: &str, at: Timestamp) -> Option<String> {
        let key = (tenant.clone(), xxh3_64(expr.as_bytes()));
        // Parse without the lock, which all groups share.
        let is_known = self.0.lock().contains_key(&key);
        let probe = (!is_known).then(|| probe(expr)).flatten();
        let mut rules = self.0.lock();
        let rule = rules.entry(key).or_insert(Watched {
            probe,
            evaluated_at: at,
            checked_at: None,
            is_expired: false,
        });
        rule.evaluated_at = at;
        rule.is_expired.then(|| {
            format!(
                "{ANNOTATION}warning: the result lacks the oldest part of its range: only {DOWNSAMPLED} data is left of it, \
                 and the querier reads only raw samples for rules; use a Narthex querier, or keep raw samples longer"
            )
        })
    }

    /// Checks the rules that are due, one at a time, and forgets those that are no longer evaluated.
    pub(super) async fn check(&self, source: &RemoteQuery, now: Timestamp) {
        let mut due = Vec::new();
        self.0.lock().retain(|key, rule| {
            if rule
                .checked_at
                .is_none_or(|at| rule.evaluated_at - at >= CHECK_INTERVAL_MS)
            {
                rule.checked_at = Some(rule.evaluated_at);
                due.extend((rule.probe.clone()).map(|probe| (key.clone(), probe, rule.evaluated_at)));
            }
            now - rule.evaluated_at < DOWNSAMPLED_AFTER_MS
        });
        for (key, probe, at) in due {
            match is_expired(source, Request::new(&key.0, &probe, at, false)).await {
                Ok(found) => _ = self.0.lock().entry(key).and_modify(|rule| rule.is_expired = found),
                Err(error) => tracing::warn!(%error, ?probe, "cannot check whether a rule's raw samples have expired"),
            }
        }
    }
}

/// Returns whether the data that `probe` finds begins earlier if the server may use downsampled data.
async fn is_expired(source: &RemoteQuery, probe: Request<'_>) -> Result<bool, Failure> {
    let start = async |resolution| {
        let seconds = match source.query_any(Request { resolution, ..probe }).await?.data {
            Data::Vector(series) => series.first().and_then(|series| series.value.as_ref()?.1.parse().ok()),
            _ => None,
        };
        Ok::<f64, Failure>(seconds.unwrap_or(f64::INFINITY))
    };
    Ok(start(Some("1h")).await? < start(None).await?)
}

/// Returns a query for the time at which the data begins that `expr` reads furthest back, if that may be downsampled.
fn probe(expr: &str) -> Option<String> {
    let (reach_ms, selector) = furthest(&promql::parse::parse(expr, ParserOptions::ALL).ok()?)?;
    let (range, step) = (reach_ms.saturating_sub(STEP_MS) / 1000, STEP_MS / 1000);
    (reach_ms > DOWNSAMPLED_AFTER_MS)
        .then(|| format!("min_over_time((group(last_over_time({selector}[{step}s])) * time())[{range}s:{step}s])"))
}

/// Returns how far back `expr` reads, in milliseconds, and the selector that does so.
fn furthest(expr: &Expr) -> Option<(i64, String)> {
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
    let (inner_ms, selector) = match selector {
        Some(selector) => (0, selector_text(&selector.matchers)),
        None => expr.children().filter_map(furthest).max()?,
    };
    let times = DurationTimes {
        step_ms: 0,
        range_ms: 0,
    };
    let durations = range.into_iter().chain(shift.and_then(|shift| shift.offset.as_ref()));
    let milliseconds = |duration: &DurationExpr| duration.resolve(times).ok();
    Some((
        durations.filter_map(milliseconds).fold(inner_ms, i64::saturating_add),
        selector,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rules_that_reach_back_for_days_are_checked() {
        let reach = |expr| furthest(&promql::parse::parse(expr, ParserOptions::ALL).unwrap());
        let days = |count: i64, name: &str| Some((count * 24 * HOUR_MS, format!("{{__name__=\"{name}\"}}")));
        assert_eq!(reach("rate(a[1d]) / b offset 7d"), days(7, "b"));
        assert_eq!(
            reach("max_over_time((rate(a[1d]) or b)[2d:1h] offset 1d)"),
            days(4, "a")
        );
        assert_eq!(
            [probe("rate(a[1d])"), probe("vector(1)"), probe("(")],
            [None, None, None]
        );
        promql::parse::parse(
            &probe("sum(rate({'a.b', c=~'\\\\d'}[30d]))").unwrap(),
            ParserOptions::ALL,
        )
        .unwrap();
    }
}
