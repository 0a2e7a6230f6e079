//! The recent values of the metrics that the health conditions read.

use super::{INTERVAL, condition::Overview, conditions::CONDITIONS};
use crate::ops::metrics::exposition::{self, Sample};
use model::{label::Labels, sample::SampleBuffer, time::Timestamp};
use promql::script::{LoadedSeries, Memory};
use std::{collections::BTreeMap, sync::LazyLock};

/// Extra retention beyond a condition's range, so that [`Overview::Lasting`] can also evaluate it at an earlier time.
const MARGIN_MS: i64 = 3 * INTERVAL.as_millis() as i64;

/// For how many milliseconds each metric is kept.
static RETENTION: LazyLock<BTreeMap<&str, i64>> = LazyLock::new(|| {
    let mut retention = BTreeMap::new();
    for condition in CONDITIONS
        .iter()
        .filter(|condition| condition.overview != Overview::Never)
    {
        for metric in condition.metrics() {
            let longest = retention.entry(metric).or_default();
            *longest = (condition.range_ms() + MARGIN_MS).max(*longest);
        }
    }
    retention
});

#[derive(Clone)]
pub(super) struct History {
    /// The recent sampling times, ascending. The initial entry is the process's start time, which has no samples.
    times: Vec<Timestamp>,
    series: BTreeMap<Labels, Vec<(Timestamp, f64)>>,
}

impl History {
    pub(super) fn new(started: Timestamp) -> Self {
        Self {
            times: vec![started],
            series: BTreeMap::new(),
        }
    }

    /// Adds the samples of an exposition.
    pub(super) fn record(&mut self, at: Timestamp, text: &str) {
        self.add(at, exposition::parse(text, |name| RETENTION.contains_key(name)));
    }

    /// Adds samples taken at `at`. Drops samples that are too old, and any after `at`, left by a clock that was set
    /// back.
    pub(super) fn add(&mut self, at: Timestamp, samples: impl IntoIterator<Item = Sample>) {
        let previous = self.times.iter().copied().rfind(|time| *time < at);
        for (labels, value) in samples {
            let is_counter = ["_total", "_bucket"]
                .iter()
                .any(|suffix| labels.metric_name().ends_with(suffix));
            // Give a new counter a zero at the previous sampling time, so that its first value counts as an increase.
            let zero = || Vec::from_iter(previous.filter(|_| is_counter).map(|time| (time, 0.0)));
            let points = self.series.entry(labels).or_insert_with(zero);
            points.retain(|(time, _)| *time < at);
            points.push((at, value));
        }
        self.series.retain(|labels, points| {
            let kept = at - RETENTION.get(labels.metric_name()).unwrap_or(&0)..=at;
            points.retain(|(time, _)| kept.contains(time));
            !points.is_empty()
        });
        self.times.retain(|time| (at - MARGIN_MS..at).contains(time));
        self.times.push(at);
    }

    /// Returns the latest sampling time at or before `limit`.
    pub(super) fn last_time_before(&self, limit: Timestamp) -> Option<Timestamp> {
        self.times.iter().copied().rfind(|time| *time <= limit)
    }

    /// The history as a source for the PromQL engine.
    pub(super) fn into_series(self) -> Result<Memory, String> {
        let mut memory = Memory::new();
        for (labels, points) in self.series {
            let mut samples = SampleBuffer::default();
            for (at, value) in points {
                samples.push_float(at, value);
            }
            memory.load(LoadedSeries { labels, samples })?;
        }
        Ok(memory)
    }
}
