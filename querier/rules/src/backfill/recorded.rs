//! The output that a rule already has in storage, from the ruler or from an earlier backfill.

use super::{
    Server,
    job::{Job, Series},
};
use crate::backend::Failure;
use model::{
    label::{Labels, METRIC_NAME},
    time::{TimeRange, Timestamp},
};
use std::collections::HashMap;

/// Remembers which label pairs storage adds to every series, as it does with external labels.
#[derive(Default)]
pub(super) struct AddedLabels(HashMap<(String, String), bool>);

impl AddedLabels {
    async fn includes(&mut self, server: &Server, pair: (&str, &str), range: TimeRange) -> Result<bool, Failure> {
        let key = (pair.0.to_owned(), pair.1.to_owned());
        if let Some(known) = self.0.get(&key) {
            return Ok(*known);
        }
        let is_added = server.retrying(|| server.is_on_all_series(pair, range)).await?;
        Ok(*self.0.entry(key).or_insert(is_added))
    }
}

pub(super) struct Recorded {
    /// The ascending timestamps of each series.
    times: HashMap<Labels, Vec<Timestamp>>,
    /// The labels that storage has added to the rule's.
    added: Labels,
    interval_ms: i64,
}

impl Recorded {
    pub(super) async fn read(
        server: &Server,
        job: &Job,
        window: TimeRange,
        known: &mut AddedLabels,
    ) -> Result<Self, Failure> {
        let range = TimeRange::new(window.min - 2 * job.interval_ms, window.max + job.interval_ms);
        let stored = server.retrying(|| server.stored(&job.rule, range)).await?;
        let mut added = Labels::empty();
        // If rules share a name, a series with further labels may be another rule's.
        let first = stored.first().filter(|_| !job.is_shared);
        for (name, value) in first.iter().flat_map(|series| series.labels.iter()) {
            let is_common = name != METRIC_NAME && stored.iter().all(|series| series.labels.get(name) == Some(value));
            if is_common && known.includes(server, (name, value), range).await? {
                added = added.with(name, value);
            }
        }
        Ok(Self {
            times: stored.into_iter().map(|series| (series.labels, series.times)).collect(),
            added,
            interval_ms: job.interval_ms,
        })
    }

    /// Whether the series has a sample or stale marker within half an interval of `at`. The margin finds the output of a
    /// ruler that ran at another moment of the interval.
    pub(super) fn has(&self, labels: &Labels, at: Timestamp) -> bool {
        let from = at - self.interval_ms / 2;
        self.times.get(&self.added.overridden_by(labels)).is_some_and(|times| {
            let next = times.get(times.partition_point(|time| *time < from));
            next.is_some_and(|time| *time < from + self.interval_ms)
        })
    }

    /// Returns the stored series of the evaluation before `first`, which need a stale marker if they end.
    pub(super) async fn continued(&self, server: &Server, job: &Job, first: Timestamp) -> Result<Series, Failure> {
        let before = first - self.interval_ms;
        let samples = job.evaluate(server, before).await?.unwrap_or_default();
        let series = samples.into_iter().map(|sample| sample.labels);
        Ok(series.filter(|labels| self.has(labels, before)).collect())
    }
}
