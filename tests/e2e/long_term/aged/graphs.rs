//! Compares graphs over an aged bucket with the known values, and checks the state of its deletions.

use crate::long_term::aged::samples::{DAY, HOUR, Metric, PHASE, Past};
use anyhow::{Context, Result, ensure};
use loadtest::harness::{
    api::{Api, seconds},
    clock::now_ms,
};
use serde_json::Value;

/// A graph up to the present, to which each sample contributes once.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Graph {
    days: i64,
    /// The step, and the range of the selector.
    step: i64,
}

impl Graph {
    pub(crate) const MONTH: Self = Self {
        days: 30,
        step: 6 * HOUR,
    };

    /// The graph of the whole history.
    pub(crate) fn whole(past: &Past) -> Self {
        Self {
            days: past.age.days,
            step: DAY,
        }
    }

    /// Fails unless the graphs of a tenant's metrics have exactly the known series and points, and no warning. Each
    /// `variant` shifts the steps by another few milliseconds, so that the result cache cannot answer.
    pub(crate) fn check(self, api: &mut Api, past: &Past, tenant: usize, variant: usize) -> Result<()> {
        let start = past.times.end - self.days * DAY + self.step + variant as i64 % PHASE;
        let end = now_ms() + self.step;
        for metric in Metric::ALL {
            let query = metric.expression(&seconds(self.step));
            let name = format!("{query} of {} over {} days", past.tenants[tenant], self.days);
            let result = api.range(&query, start, end, self.step).context(name.clone())?;
            ensure!(result.warnings.is_empty(), "{name} warns: {:?}", result.warnings);
            let labels = Vec::from_iter(result.series.iter().map(|series| series.labels.clone()));
            let known = Vec::from_iter(past.series(tenant, metric).map(|series| series.labels()));
            ensure!(labels == known, "{name} has the series {labels:?}");
            for (found, series) in result.series.iter().zip(past.series(tenant, metric)) {
                let mut points = found.samples.iter().peekable();
                for at in (start..=end).step_by(self.step as usize) {
                    let value = points.next_if(|point| point.0 == at).map(|point| point.1);
                    let expected = series.expected(at, self.step);
                    let is_right = match (&expected, value) {
                        (Some(expected), Some(value)) => expected.contains(&value),
                        (expected, value) => expected.is_none() && value.is_none(),
                    };
                    let labels = &found.labels;
                    ensure!(is_right, "{name}: {labels:?} has {value:?} at {at}, not {expected:?}");
                }
                ensure!(points.peek().is_none(), "{name} has {:?} between steps", points.peek());
            }
        }
        Ok(())
    }
}

/// Fails unless the first tenant lists its applied and its pending deletion, and any other tenant none.
pub(crate) fn check_deletions(api: &mut Api, past: &Past, tenant: usize) -> Result<()> {
    let body: Value = serde_json::from_slice(&api.get("/api/v1/admin/tsdb/deletions")?.body)?;
    let listed = body["data"].as_array().with_context(|| body.to_string())?;
    let known = Vec::from_iter(past.deletions().into_iter().filter(|_| tenant == 0));
    let is_listed = |state: &str| {
        let mut listed = listed.iter();
        listed.any(|entry| entry["state"] == state && entry["selectors"].to_string().contains(state))
    };
    ensure!(
        listed.len() == known.len() && known.iter().all(|deletion| is_listed(deletion.instance)),
        "the deletions of {}: {body}",
        past.tenants[tenant]
    );
    Ok(())
}
