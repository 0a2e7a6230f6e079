//! The last hour of ingestion, rejections, query latency and memory, for the graphs of the Overview page.
//!
//! A process reports minutes by their age, so the clocks of the nodes need not agree.

use crate::ops::metrics::exposition;
use model::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

const MINUTES: usize = 60;

const WRITTEN: &str = "narthex_receiver_samples_written_total";
const REJECTED: &str = "narthex_receiver_samples_rejected_total";
const DURATIONS: &str = "narthex_querier_request_duration_seconds_bucket";
const MEMORY_USED: &str = "narthex_memory_used_bytes";
const MEMORY_LIMIT: &str = "narthex_memory_limit_bytes";

/// One minute of one process. Counts are per second, and `None` if the process takes no writes.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Minute {
    written: Option<f64>,
    rejected: f64,
    /// Queries that took at most so many microseconds; `u64::MAX` stands for any duration.
    queries: BTreeMap<u64, f64>,
    memory_used: f64,
    memory_limit: f64,
}

/// The metrics at one moment.
#[derive(Default)]
struct Reading {
    /// Seconds by the monotonic clock.
    at: f64,
    /// The counts are totals since the process started.
    totals: Minute,
}

impl Reading {
    fn parse(at: Duration, text: &str) -> Self {
        let (at, mut totals) = (at.as_secs_f64(), Minute::default());
        let wanted = |name: &str| [WRITTEN, REJECTED, DURATIONS, MEMORY_USED, MEMORY_LIMIT].contains(&name);
        for (labels, value) in exposition::parse(text, wanted) {
            match (labels.metric_name(), labels.get("handler")) {
                (WRITTEN, _) => *totals.written.get_or_insert_default() += value,
                (REJECTED, _) => totals.rejected += value,
                (MEMORY_USED, _) => totals.memory_used = value,
                (MEMORY_LIMIT, _) => totals.memory_limit = value,
                (DURATIONS, Some("/api/v1/query" | "/api/v1/query_range")) => {
                    let bound = labels.get("le").and_then(|bound| bound.parse().ok());
                    let micros = (bound.unwrap_or(f64::INFINITY) * 1e6).round() as u64;
                    *totals.queries.entry(micros).or_default() += value;
                }
                _ => {}
            }
        }
        Self { at, totals }
    }
}

/// The readings of the last hour, oldest first.
pub(super) struct Readings(VecDeque<Reading>);

impl Readings {
    pub(super) fn new(started: Duration) -> Self {
        Self([Reading::parse(started, "")].into())
    }

    pub(super) fn record(&mut self, at: Duration, text: &str) {
        if self.0.len() > MINUTES {
            self.0.pop_front();
        }
        self.0.push_back(Reading::parse(at, text));
    }

    /// Returns the minutes before `now`, at which the metrics are `text`, newest first. An increase between two readings
    /// is spread evenly over the time between them.
    pub(super) fn minutes(&self, now: Duration, text: &str) -> Vec<Minute> {
        let current = Reading::parse(now, text);
        let all = Vec::from_iter(self.0.iter().chain([&current]));
        let minute = |age: usize| {
            let end = current.at - 60.0 * age as f64;
            let (start, mut minute) = ((end - 60.0).max(all[0].at), Minute::default());
            for (earlier, later) in all.iter().zip(&all[1..]) {
                let overlap = later.at.min(end) - earlier.at.max(start);
                if overlap <= 0.0 {
                    continue;
                }
                let (old, new) = (&earlier.totals, &later.totals);
                let rate =
                    |old: f64, new: f64| (new - old).max(0.0) / (later.at - earlier.at) * overlap / (end - start);
                if let Some(written) = new.written {
                    *minute.written.get_or_insert_default() += rate(old.written.unwrap_or(0.0), written);
                }
                minute.rejected += rate(old.rejected, new.rejected);
                for (bound, count) in &new.queries {
                    let before = old.queries.get(bound).copied().unwrap_or(0.0);
                    *minute.queries.entry(*bound).or_default() += rate(before, *count);
                }
                (minute.memory_used, minute.memory_limit) = (new.memory_used, new.memory_limit);
            }
            (end > start).then_some(minute)
        };
        (0..MINUTES).map_while(minute).collect()
    }
}

/// One minute of all processes, as the API shows it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Point<'a> {
    /// The end of the minute.
    at: Timestamp,
    samples_per_second: Option<f64>,
    rejected_per_second: Option<f64>,
    query_seconds_p50: Option<f64>,
    query_seconds_p99: Option<f64>,
    /// The process that is closest to its memory limit.
    memory_node: &'a str,
    memory_used_bytes: f64,
    memory_limit_bytes: f64,
}

/// Combines the minutes of the named processes, oldest first.
pub(crate) fn combine(nodes: &[(String, Vec<Minute>)], now: Timestamp) -> Vec<Point<'_>> {
    let point = |age: usize| {
        let all = || {
            nodes
                .iter()
                .filter_map(|(node, minutes)| Some((node, minutes.get(age)?)))
        };
        let share = |minute: &Minute| match minute.memory_limit > 0.0 {
            true => minute.memory_used / minute.memory_limit,
            false => 0.0,
        };
        let (node, fullest) = all().max_by(|(_, a), (_, b)| share(a).total_cmp(&share(b)))?;
        let written = all().filter_map(|(_, minute)| minute.written).reduce(|a, b| a + b);
        let mut queries = BTreeMap::new();
        for (bound, rate) in all().flat_map(|(_, minute)| &minute.queries) {
            *queries.entry(*bound).or_default() += rate;
        }
        Some(Point {
            at: now - 60_000 * age as i64,
            samples_per_second: written,
            rejected_per_second: written.map(|_| all().map(|(_, minute)| minute.rejected).sum()),
            query_seconds_p50: quantile(0.5, &queries),
            query_seconds_p99: quantile(0.99, &queries),
            memory_node: node,
            memory_used_bytes: fullest.memory_used,
            memory_limit_bytes: fullest.memory_limit,
        })
    };
    (0..MINUTES).rev().filter_map(point).collect()
}

/// Estimates a quantile in seconds, as `histogram_quantile` does; `None` without observations.
fn quantile(share: f64, buckets: &BTreeMap<u64, f64>) -> Option<f64> {
    let rank = share * buckets.get(&u64::MAX).filter(|total| **total > 0.0)?;
    let (mut lower, mut below) = (0.0, 0.0);
    for (bound, count) in buckets.range(..u64::MAX) {
        let upper = *bound as f64 / 1e6;
        if *count >= rank {
            return Some(lower + (upper - lower) * (rank - below) / (count - below));
        }
        (lower, below) = (upper, *count);
    }
    Some(lower)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The minutes of a process that has run for `seconds`, with the metrics that `text` gives for each second.
    fn run(seconds: u64, text: impl Fn(u64) -> String) -> Vec<Minute> {
        let mut readings = Readings::new(Duration::ZERO);
        for at in (60..=seconds).step_by(60) {
            readings.record(Duration::from_secs(at), &text(at));
        }
        assert!(readings.0.len() <= MINUTES + 1);
        let minutes = readings.minutes(Duration::from_secs(seconds), &text(seconds));
        serde_json::from_value(serde_json::json!(minutes)).unwrap()
    }

    #[test]
    fn rates_add_up_over_nodes_of_any_age() {
        let steady = |at: u64| format!("{WRITTEN} {}\n{REJECTED}{{reason=\"a\"}} {at}\n", 10 * at);
        for seconds in [1, 59, 60, 61, 1234, 3600, 9999] {
            let nodes = [7230, seconds].map(|seconds| (String::new(), run(seconds, steady)));
            let points = combine(&nodes, 0);
            assert_eq!(points.len(), MINUTES);
            for point in points {
                let running = if -point.at < 1000 * seconds as i64 { 2.0 } else { 1.0 };
                assert!(
                    (point.samples_per_second.unwrap() - 10.0 * running).abs() < 1e-9,
                    "{point:?}"
                );
                assert!((point.rejected_per_second.unwrap() - running).abs() < 1e-9, "{point:?}");
                assert_eq!(point.query_seconds_p99, None);
            }
        }
    }

    #[test]
    fn latency_is_of_all_queries_and_memory_of_the_fullest_node() {
        let node = |name: &str, fast: u32, used: u32, limit: u32| {
            let bucket = |path, le, count| format!("{DURATIONS}{{le=\"{le}\",handler=\"/api/v1/{path}\"}} {count}\n");
            let lines = [
                bucket("query", "1.0", fast),
                bucket("query", "2.0", 30),
                bucket("query", "+Inf", 30),
                bucket("labels", "+Inf", 500),
                format!("{MEMORY_USED} {used}\n{MEMORY_LIMIT} {limit}\n"),
            ];
            (name.to_owned(), run(30, |_| lines.concat()))
        };
        let nodes = [node("small", 30, 8, 10), node("large", 0, 50, 100)];
        let point = &combine(&nodes, 0)[0];
        assert_eq!(
            (point.query_seconds_p50, point.query_seconds_p99),
            (Some(1.0), Some(1.98))
        );
        assert_eq!((point.memory_node, point.memory_used_bytes), ("small", 8.0));
        assert_eq!((point.samples_per_second, point.rejected_per_second), (None, None));
    }
}
