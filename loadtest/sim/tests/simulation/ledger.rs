//! The oracle: what one tenant has sent and deleted, and whether a query result is consistent with that.

use crate::{wire::histogram_count, world::EPOCH};
use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// A series number and a timestamp.
pub(crate) type Sample = (u64, i64);

/// The time after which a reader must apply a confirmed deletion or return a warning: three periods of a slow bucket
/// listing, plus 5 s.
const DELETION_DELAY: Duration = Duration::from_secs(25);

struct Deletion {
    series: u64,
    until: i64,
    confirmed: Option<Duration>,
}

pub(crate) struct Ledger {
    tenant: u64,
    /// When each sent sample was first acknowledged.
    sent: BTreeMap<Sample, Option<Duration>>,
    deletions: Vec<Deletion>,
}

/// Whether a query result without warnings must include a sent sample.
#[derive(PartialEq)]
enum Duty {
    Include,
    Omit,
    Either,
}

impl Ledger {
    pub(crate) fn new(tenant: usize) -> Self {
        Self {
            tenant: tenant as u64,
            sent: BTreeMap::new(),
            deletions: Vec::new(),
        }
    }

    /// Returns the value to write for a sample. It encodes the tenant, the series and the timestamp.
    pub(crate) fn value(&self, (series, at): Sample) -> f64 {
        ((self.tenant + 1) * 1_000_000_000_000 + series * 1_000_000_000 + (at - EPOCH) as u64) as f64
    }

    pub(crate) fn send(&mut self, sample: Sample) {
        self.sent.entry(sample).or_default();
    }

    pub(crate) fn acknowledge(&mut self, sample: Sample, now: Duration) {
        self.sent.entry(sample).or_default().get_or_insert(now);
    }

    /// Records a deletion request, and returns the number to pass to `confirm_deletion`.
    pub(crate) fn request_deletion(&mut self, series: u64, until: i64) -> usize {
        self.deletions.push(Deletion {
            series,
            until,
            confirmed: None,
        });
        self.deletions.len() - 1
    }

    pub(crate) fn confirm_deletion(&mut self, number: usize, now: Duration) {
        self.deletions[number].confirmed = Some(now);
    }

    /// Returns each sent sample with whether a query must include it, must omit it or may do either. The query began at
    /// `started` and has just ended.
    fn duties(&self, started: Duration) -> impl Iterator<Item = (Sample, Duty)> {
        self.sent.iter().map(move |(&(series, at), acknowledged)| {
            let deletions = || self.deletions.iter().filter(|d| d.series == series && at <= d.until);
            let duty = if deletions().any(|d| d.confirmed.is_some_and(|when| when + DELETION_DELAY < started)) {
                Duty::Omit
            } else if deletions().next().is_none() && acknowledged.is_some_and(|when| when < started) {
                Duty::Include
            } else {
                Duty::Either
            };
            ((series, at), duty)
        })
    }

    /// The sent sample that has this value.
    fn origin(&self, value: f64) -> Result<Sample> {
        let number = value as u64;
        let sample = (number / 1_000_000_000 % 1000, (number % 1_000_000_000) as i64 + EPOCH);
        ensure!(self.value(sample) == value, "value {value} is not of this tenant");
        ensure!(self.sent.contains_key(&sample), "value {value} was never sent");
        Ok(sample)
    }

    /// Checks the result of a query for all raw samples. Returns how many of the returned samples were written by the
    /// recording rule.
    pub(crate) fn check_samples(&self, matrix: &[Value], started: Duration, warns: bool) -> Result<usize> {
        self.check_samples_after(i64::MIN, matrix, started, warns)
    }

    /// Like `check_samples`, for the samples newer than `after`.
    pub(crate) fn check_samples_after(
        &self,
        after: i64,
        matrix: &[Value],
        started: Duration,
        warns: bool,
    ) -> Result<usize> {
        let (mut returned, mut recorded) = (BTreeSet::new(), 0);
        for series in matrix {
            let labels = &series["metric"];
            for (at, value) in points(series)? {
                let sample = self.origin(value)?;
                if labels["__name__"] == "recorded" {
                    recorded += 1;
                    continue;
                }
                ensure!(
                    labels["series"].as_str() == Some(&sample.0.to_string()) && at == sample.1,
                    "sample {sample:?} is returned as {labels} at {at}"
                );
                ensure!(returned.insert(sample), "sample {sample:?} is returned twice");
            }
        }
        for (sample, duty) in self.duties(started).filter(|((_, at), _)| !warns && *at > after) {
            match (duty, returned.contains(&sample)) {
                (Duty::Include, false) => {
                    let when = self.sent[&sample].unwrap_or_default();
                    bail!("sample {sample:?}, acknowledged at {when:?}, is missing without a warning")
                }
                (Duty::Omit, true) => bail!("deleted sample {sample:?} is returned"),
                _ => {}
            }
        }
        Ok(recorded)
    }

    /// Checks the result of a query that counts samples per `step`, from [`EPOCH`] up to `end`, against the bounds that
    /// the ledger allows.
    pub(crate) fn check_counts(
        &self,
        matrix: &[Value],
        (step, end): (i64, i64),
        started: Duration,
        warns: bool,
    ) -> Result<()> {
        ensure!(matrix.len() <= 1, "a sum has {} series", matrix.len());
        let counts = BTreeMap::from_iter(matrix.first().map(points).transpose()?.unwrap_or_default());
        let mut bounds = BTreeMap::from_iter(counts.keys().map(|&at| (at, (0.0, 0.0))));
        for ((_, at), duty) in self.duties(started) {
            let (least, most) = bounds.entry(EPOCH + (at - EPOCH + step - 1) / step * step).or_default();
            *least += f64::from(!warns && duty == Duty::Include);
            *most += f64::from(warns || duty != Duty::Omit);
        }
        for (at, (least, most)) in bounds.range(..=end) {
            let count = counts.get(at).unwrap_or(&0.0);
            ensure!(
                (least..=most).contains(&count),
                "the count at {at} is {count}, not between {least} and {most}"
            );
        }
        Ok(())
    }
}

/// The floats of a series, or the sums of its histograms.
pub(crate) fn points(series: &Value) -> Result<Vec<(i64, f64)>> {
    let number = |text: &Value| text.as_str()?.parse::<f64>().ok();
    let point = |point: &Value| {
        let (at, value) = ((point[0].as_f64()? * 1000.0).round() as i64, &point[1]);
        let Some(sum) = value.get("sum").and_then(number) else {
            return Some((at, number(value)?));
        };
        let count = Some(histogram_count(sum) as f64);
        (number(&value["count"]) == count && number(&value["buckets"][0][3]) == count).then_some((at, sum))
    };
    let values = series["values"].as_array().or(series["histograms"].as_array());
    let points = values.and_then(|values| values.iter().map(point).collect());
    points.with_context(|| format!("malformed series {series}"))
}

#[test]
fn ledger_rejects_query_results_with_missing_duplicated_or_deleted_samples() {
    let (kept, deleted, unsent) = ((1, EPOCH + 1000), (2, EPOCH + 1000), (3, EPOCH + 1000));
    let (mut ledger, other) = (Ledger::new(0), Ledger::new(1));
    ledger.acknowledge(kept, Duration::ZERO);
    ledger.acknowledge(deleted, Duration::ZERO);
    let deletion = ledger.request_deletion(deleted.0, deleted.1);
    ledger.confirm_deletion(deletion, Duration::ZERO);
    let series = |of: &Ledger, sample: Sample| {
        let point = (sample.1 / 1000, of.value(sample).to_string());
        serde_json::json!({"metric": {"series": sample.0.to_string()}, "values": [point]})
    };
    let (good, started) = (series(&ledger, kept), DELETION_DELAY * 2);
    ledger
        .check_samples(std::slice::from_ref(&good), started, false)
        .unwrap();
    ledger.check_samples(&[], started, true).unwrap();
    for (matrix, warns, reason) in [
        (vec![], false, "is missing"),
        (vec![good.clone(), good.clone()], true, "twice"),
        (vec![good, series(&ledger, deleted)], false, "deleted"),
        (vec![series(&ledger, unsent)], true, "never sent"),
        (vec![series(&other, kept)], true, "not of this tenant"),
    ] {
        let error = ledger.check_samples(&matrix, started, warns).unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
    for (count, is_right) in [("0", false), ("1", true), ("2", false)] {
        let matrix = [serde_json::json!({"values": [(kept.1 / 1000, count)]})];
        let result = ledger.check_counts(&matrix, (1000, kept.1), started, false);
        assert_eq!(result.is_ok(), is_right, "{count}");
    }
}
