//! Measures what series cost, by streaming their recent samples.

use super::DAY_MS;
use hashbrown::HashMap;
use model::{
    label::{Labels, METRIC_NAME},
    matcher::Matcher,
    quota,
    sample::{SampleBuffer, is_stale},
    select::{Account, Select, SelectError, SelectRequest, Series},
    time::{TimeRange, Timestamp},
};
use serde::Serialize;
use std::{cmp::Reverse, ops::AddAssign, sync::Arc};

/// The default time over which costs are measured.
pub(crate) const WINDOW_MS: i64 = 10 * 60 * 1000;

/// Stands for the teams, or tenants, that are not listed by name.
pub(super) const OTHER: &str = "__other__";

/// The most teams of a tenant that are listed, and that are counted to find the largest.
pub(super) const TEAMS_MAX: usize = 100;
const COUNTED_TEAMS_MAX: usize = 10_000;
const TEAM_BYTES_MAX: usize = 128;

/// What a block stores besides the data of chunks: for each chunk, and in the index for each label of a series.
const CHUNK_BYTES: usize = 14;
const LABEL_BYTES: usize = 8;

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Cost {
    pub(super) series: u64,
    pub(super) samples_per_second: f64,
    pub(super) new_series_per_hour: f64,
    pub(super) bytes_per_day: u64,
}

impl AddAssign for Cost {
    fn add_assign(&mut self, other: Self) {
        self.series += other.series;
        self.samples_per_second += other.samples_per_second;
        self.new_series_per_hour += other.new_series_per_hour;
        self.bytes_per_day += other.bytes_per_day;
    }
}

/// Calls `visit` for each series with samples in the window that ends `now`. Returns the warnings of `source`.
pub(super) async fn scan(
    source: &dyn Select,
    names: Option<Matcher>,
    (now, window_ms): (Timestamp, i64),
    mut visit: impl FnMut(&Labels, Cost) -> Result<(), SelectError>,
) -> Result<Vec<String>, SelectError> {
    // The window before shows which series are new.
    let range = TimeRange::new(now - 2 * window_ms + 1, now);
    let matchers = names.into_iter().chain([Matcher::not_equal(METRIC_NAME, "")]).collect();
    let request = SelectRequest {
        account: quota::current().map(|lease| lease as Arc<dyn Account>),
        ..SelectRequest::new(matchers, range)
    };
    let (mut set, mut buffer) = (source.select(request).await?, SampleBuffer::default());
    while let Some(batch) = set.next().await {
        for series in batch? {
            buffer.clear();
            series.samples.read(range, &mut buffer)?;
            if let Some(cost) = measure(&series, &buffer, now, window_ms)? {
                visit(&series.labels, cost)?;
            }
        }
        tokio::task::yield_now().await;
    }
    Ok(set.warnings().into_iter().map(|warning| warning.text).collect())
}

fn measure(
    series: &Series,
    samples: &SampleBuffer,
    now: Timestamp,
    window_ms: i64,
) -> Result<Option<Cost>, SelectError> {
    let floats = samples.timestamps.iter().copied().zip(samples.values.iter().copied());
    let all = floats.chain(
        samples
            .histograms
            .iter()
            .map(|sample| (sample.at, sample.histogram.sum)),
    );
    let recent = all.filter(|(at, _)| *at > now - window_ms);
    let (count, Some((_, last))) = (recent.clone().count(), recent.max_by_key(|(at, _)| *at)) else {
        return Ok(None);
    };
    let (mut bytes, mut stored) = (0, 0);
    series.samples.for_each_chunk(&mut |chunk| {
        bytes += chunk.data.len() + CHUNK_BYTES;
        stored += usize::from(storage::chunk::sample_count(chunk.encoding, &chunk.data).unwrap_or(0));
    })?;
    let windows_per_day = DAY_MS as f64 / window_ms as f64;
    let chunk_bytes = bytes as f64 / stored.max(count) as f64 * count as f64 * windows_per_day;
    Ok(Some(Cost {
        series: u64::from(!is_stale(last)),
        samples_per_second: count as f64 * 1000.0 / window_ms as f64,
        new_series_per_hour: if count == samples.len() {
            windows_per_day / 24.0
        } else {
            0.0
        },
        bytes_per_day: chunk_bytes as u64 + (series.labels.len() * LABEL_BYTES) as u64,
    }))
}

/// A tenant's costs by the value of a label.
#[derive(Default)]
pub(super) struct Teams(HashMap<String, Cost>);

impl Teams {
    pub(super) fn add(&mut self, team: Option<&str>, cost: Cost) {
        let team = team.unwrap_or_default();
        let fits = team.len() <= TEAM_BYTES_MAX && (self.0.len() < COUNTED_TEAMS_MAX || self.0.contains_key(team));
        *self.0.entry_ref(if fits { team } else { OTHER }).or_default() += cost;
    }

    /// The `count` teams with the most series, followed by the sum of the others.
    pub(super) fn largest(mut self, count: usize) -> Vec<(String, Cost)> {
        let mut other = self.0.remove(OTHER);
        let mut teams = Vec::from_iter(self.0);
        teams.sort_by(|a, b| (Reverse(a.1.series), &a.0).cmp(&(Reverse(b.1.series), &b.0)));
        for (_, cost) in teams.drain(count.min(teams.len())..) {
            *other.get_or_insert_default() += cost;
        }
        teams.extend(other.map(|cost| (OTHER.to_owned(), cost)));
        teams
    }
}
