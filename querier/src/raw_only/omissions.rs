//! Finds the times that a read of raw samples leaves out, because only downsampled data is left of them.

use crate::downsampled::{NEVER_DOWNSAMPLED_MS, resolve};
use model::{
    select::{Layer, Select, SelectRequest, SelectResult, Series, SeriesSet, SetLayer},
    time::{TimeRange, Timestamp},
};
use std::{cmp::Reverse, sync::Arc};

/// The longest time without raw samples that is not a gap.
const PAUSE_MS: i64 = 5 * 60_000;

/// How many gaps of a response are checked, and how many series in each.
const GAPS_MAX: usize = 4;
const SERIES_MAX: usize = 16;

/// A read of at least this length also checks its first minutes for every series, which adds a tenth to its cost.
const LONG_READ_MS: i64 = 24 * 3_600_000;

fn hull(one: TimeRange, other: TimeRange) -> TimeRange {
    TimeRange::new(one.min.min(other.min), one.max.max(other.max))
}

/// Returns the time from the first to the last downsampled window that a query of `series` over `range` would use.
pub(super) fn downsampled_span(series: &Series, range: TimeRange) -> SelectResult<Option<TimeRange>> {
    if series.samples.resolution() == 0 {
        return Ok(None);
    }
    let resolved = resolve(&[series.samples.chunks()?], range)?;
    let spans = resolved.spans().map(|(span, _)| span);
    Ok(spans.filter(|span| span.overlaps(range)).reduce(hull))
}

/// Returns the time from the first to the last selected sample that exists only in downsampled form. `finest` must fall
/// back to downsampled data.
pub async fn omitted(finest: &dyn Select, request: SelectRequest) -> SelectResult<Option<TimeRange>> {
    let (range, mut all) = (request.needed(), None);
    let mut set = finest.select(request).await?;
    while let Some(batch) = set.next().await {
        for series in batch? {
            all = downsampled_span(&series, range)?.into_iter().chain(all).reduce(hull);
        }
    }
    Ok(all.map(|span| span.intersect(range)))
}

/// A source of raw samples that looks for downsampled data where a response has gaps. Responses stay as they are.
#[derive(Clone)]
pub(crate) struct Reporting {
    pub(crate) raw: Arc<dyn Select>,
    /// The same data, with a fallback to downsampled data.
    pub(crate) finest: Arc<dyn Select>,
    pub(crate) now: Timestamp,
    /// Called with the time range that a response has omitted.
    pub(crate) report: Arc<dyn Fn(TimeRange) + Send + Sync>,
}

impl Layer for Reporting {
    const PERMITS_PUSH_DOWN: bool = false;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(self.raw.clone())
    }

    async fn on_select(&self, request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
        let old = TimeRange::new(Timestamp::MIN, self.now.saturating_sub(NEVER_DOWNSAMPLED_MS));
        let old = request.needed().intersect(old);
        if old.is_empty() {
            return self.raw.select(request).await;
        }
        let watch = Watch {
            source: self.clone(),
            request: request.clone(),
            gaps: vec![old],
            start: (old.max.saturating_sub(old.min) >= LONG_READ_MS).then_some(old.min),
        };
        Ok(watch.around(self.raw.select(request).await?))
    }
}

struct Watch {
    source: Reporting,
    request: SelectRequest,
    /// The times in which no series so far has samples, ascending.
    gaps: Vec<TimeRange>,
    /// The start of a long read. Some series may have expired there although others have not, as in a site with shorter
    /// retention.
    start: Option<Timestamp>,
}

/// Removes the time range of a chunk from `gaps`, and drops remainders that are too short to be a gap.
fn fill(gaps: &mut Vec<TimeRange>, chunk: TimeRange) {
    let first = gaps.partition_point(|gap| gap.max < chunk.min);
    let end = gaps.partition_point(|gap| gap.min <= chunk.max);
    if first < end {
        let before = TimeRange::new(gaps[first].min, chunk.min.saturating_sub(1));
        let after = TimeRange::new(chunk.max.saturating_add(1), gaps[end - 1].max);
        let is_gap = |rest: &TimeRange| rest.max.saturating_sub(rest.min) > PAUSE_MS;
        gaps.splice(first..end, [before, after].into_iter().filter(is_gap));
    }
}

impl Watch {
    async fn check_gaps(&mut self) {
        let (mut gaps, mut all) = (std::mem::take(&mut self.gaps), None);
        gaps.sort_by_key(|gap| Reverse(gap.max.saturating_sub(gap.min)));
        let start = (self.start.take()).map(|start| (TimeRange::new(start, start + PAUSE_MS), 0));
        let gaps = gaps.into_iter().take(GAPS_MAX).map(|gap| (gap, SERIES_MAX));
        for (range, limit) in gaps.chain(start) {
            let request = SelectRequest {
                range,
                limit,
                ..self.request.clone()
            };
            match omitted(&*self.source.finest, request).await {
                Ok(span) => all = span.into_iter().chain(all).reduce(hull),
                Err(error) => tracing::debug!(%error, "cannot check a gap for downsampled data"),
            }
        }
        all.into_iter().for_each(&*self.source.report);
    }
}

impl SetLayer for Watch {
    async fn on_next(&mut self, inner: &mut Box<dyn SeriesSet>) -> Option<SelectResult<Vec<Series>>> {
        let Some(batch) = inner.next().await else {
            self.check_gaps().await;
            return None;
        };
        for series in batch.iter().flatten() {
            if !self.gaps.is_empty() {
                // A damaged chunk is ignored here, because encoding the response reports it.
                let _ = (series.samples).for_each_stored_chunk(&mut |chunk| {
                    fill(&mut self.gaps, TimeRange::new(chunk.min_time, chunk.max_time));
                });
            }
        }
        Some(batch)
    }
}
