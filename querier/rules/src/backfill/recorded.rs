//! The output that a rule already has in storage, from the ruler or from an earlier backfill.

use super::{
    Server,
    job::{Job, Series},
    server::StoredSeries,
};
use crate::backend::Failure;
use model::{
    label::{Labels, METRIC_NAME},
    sample::is_stale,
    time::{TimeRange, Timestamp},
};
use promql::value::{Point, VectorSample};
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
    series: HashMap<Labels, StoredSeries>,
    /// The labels that storage has added to the rule's.
    added: Labels,
    interval_ms: i64,
    /// Whether some of the series may be another rule's.
    is_shared: bool,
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
        for (name, value) in stored.iter().take(1).flat_map(|series| series.labels.iter()) {
            let is_common = name != METRIC_NAME && stored.iter().all(|series| series.labels.get(name) == Some(value));
            if is_common && known.includes(server, (name, value), range).await? {
                added = added.with(name, value);
            }
        }
        Ok(Self {
            series: stored
                .into_iter()
                .map(|series| (series.labels.clone(), series))
                .collect(),
            is_shared: job.is_shared,
            added,
            interval_ms: job.interval_ms,
        })
    }

    /// The times of the series' samples and stale markers within half an interval of `at`. The margin finds the output
    /// of a ruler that ran at another moment of the interval.
    fn near<'a>(&self, StoredSeries { times, .. }: &'a StoredSeries, at: Timestamp) -> &'a [Timestamp] {
        let from = at - self.interval_ms / 2;
        let [first, end] = [from, from + self.interval_ms].map(|bound| times.partition_point(|time| *time < bound));
        &times[first..end]
    }

    /// Whether the series has a sample or stale marker for the evaluation at `at`.
    pub(super) fn has(&self, labels: &Labels, at: Timestamp) -> bool {
        let series = self.series.get(&self.added.overridden_by(labels));
        series.is_some_and(|series| !self.near(series, at).is_empty())
    }

    /// Whether the rule is known to have stored its evaluation at `at`.
    pub(super) fn has_evaluation(&self, at: Timestamp) -> bool {
        !self.is_shared && self.series.values().any(|series| !self.near(series, at).is_empty())
    }

    /// Removes the samples and stale markers that are stored. `others` are the series that other rules record.
    pub(super) fn remove_stored<'a>(&self, samples: &mut Vec<VectorSample>, others: impl Iterator<Item = &'a Labels>) {
        // A label that all series have need not come from storage. So a stored series belongs to the rule whose output
        // has the most of its labels.
        let mut claimed = HashMap::new();
        for labels in others.take_while(|_| !self.added.is_empty() && !samples.is_empty()) {
            let most = claimed.entry(self.added.overridden_by(labels)).or_insert(0);
            *most = labels.len().max(*most);
        }
        samples.retain(|VectorSample { labels, at, value }| {
            let shown = self.added.overridden_by(labels);
            let is_own = claimed.get(&shown).is_none_or(|most| *most <= labels.len());
            let Some(series) = self.series.get(&shown).filter(|_| is_own) else {
                return true;
            };
            // Where a series moves between rules, one has a value close to the other's stale marker.
            let is_marker = matches!(value, Point::Float(value) if is_stale(*value));
            let is_same_kind = |time: &Timestamp| series.markers.contains(time) == is_marker;
            !(self.near(series, *at).iter()).any(|time| !self.is_shared || time == at || is_same_kind(time))
        });
    }

    /// Returns the stored series of the evaluation before `first`, which need a stale marker if they end.
    pub(super) async fn continued(&self, server: &Server, job: &Job, first: Timestamp) -> Result<Series, Failure> {
        let before = first - self.interval_ms;
        let samples = job.evaluate(server, before).await?.unwrap_or_default();
        let series = samples.into_iter().map(|sample| sample.labels);
        Ok(series.filter(|labels| self.has(labels, before)).collect())
    }
}
