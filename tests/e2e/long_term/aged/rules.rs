//! Recording rules over 30 days of an aged bucket, and the comparison of their output with the known values.

use crate::long_term::aged::samples::{DAY, Metric, Past};
use anyhow::{Context, Result, ensure};
use loadtest::harness::{
    api::{Api, Series, seconds},
    clock::now_ms,
};
use serde_json::{Value, json};
use std::{ops::Range, time::Duration};

const GROUP: &str = "aged";

fn record(metric: Metric) -> String {
    format!("instance:{}:30d", metric.name())
}

/// The rule file of any tenant.
pub(crate) fn file() -> Value {
    let rules = Metric::ALL.map(|metric| json!({"record": record(metric), "expr": metric.expression("30d")}));
    json!({"groups": [{"name": GROUP, "rules": rules}]})
}

/// Returns what a tenant's rules have recorded since `since`. Fails on a warning, an unknown series or a wrong value.
pub(crate) fn check_values(api: &mut Api, past: &Past, tenant: usize, since: i64) -> Result<Vec<Series>> {
    let mut all = Vec::new();
    for metric in Metric::ALL {
        let (now, name) = (now_ms(), format!("{} of {}", record(metric), past.tenants[tenant]));
        let query = format!("{}[{}]", record(metric), seconds(now - since + 1));
        let result = api.instant(&query, now).context(name.clone())?;
        ensure!(result.warnings.is_empty(), "{name} warns: {:?}", result.warnings);
        for found in result.series {
            let mut labels = found.labels.clone();
            labels.remove("__name__");
            let series = past.series(tenant, metric).find(|series| series.labels() == labels);
            let series = series.with_context(|| format!("{name} has the series {labels:?}"))?;
            for &(at, value) in &found.samples {
                let expected = series.expected(at, 30 * DAY);
                ensure!(
                    expected.as_ref().is_some_and(|expected| expected.contains(&value)),
                    "{name}: {labels:?} has {value} at {at}, not {expected:?}"
                );
            }
            all.push(found);
        }
    }
    Ok(all)
}

/// Fails unless `recorded` has every series of the rules, with a sample for each `interval` of `times`.
pub(crate) fn check_none_missed(recorded: &[Series], times: Range<i64>, interval: Duration) -> Result<()> {
    let count: usize = Metric::ALL.iter().map(|metric| metric.instances().len()).sum();
    ensure!(recorded.len() == count, "{} of {count} series exist", recorded.len());
    for series in recorded {
        let evaluations = series.samples.iter().map(|sample| sample.0);
        let evaluations = evaluations.filter(|at| times.contains(at));
        let bounds = Vec::from_iter([times.start - 1].into_iter().chain(evaluations).chain([times.end]));
        let is_gap = |pair: &&[i64]| pair[1] - pair[0] > interval.as_millis() as i64;
        let gaps = Vec::from_iter(bounds.windows(2).filter(is_gap));
        ensure!(gaps.is_empty(), "{:?} has no sample between {gaps:?}", series.labels);
    }
    Ok(())
}

/// Fails if the last evaluation of a rule failed, or said that its result may be wrong.
pub(crate) fn check_health(api: &mut Api) -> Result<()> {
    let body: Value = serde_json::from_slice(&api.get("/api/v1/rules")?.body)?;
    let groups = body["data"]["groups"].as_array().into_iter().flatten();
    let groups = groups.filter(|group| group["name"] == GROUP);
    let rules = groups.flat_map(|group| group["rules"].as_array().into_iter().flatten());
    let is_sound = |rule: &&Value| rule["health"] == "ok" && rule["lastError"].as_str().is_none_or(str::is_empty);
    ensure!(rules.filter(is_sound).count() == Metric::ALL.len(), "{body}");
    Ok(())
}
