//! Chooses the resolution for a Thanos endpoint.
//!
//! Thanos never falls back to coarser data and does not say which blocks it has, so the choice is made for each series
//! from its samples. Two requests run together: one reads the preferred resolution (*level*), and one lists the series
//! of all levels. A coarser level is requested only once a series has a gap, and its downsampled windows are returned
//! only where the finer data lacks samples.

use super::RemoteSelect;
use crate::downsampled::{has_windows, resolve};
use futures::future::{BoxFuture, try_join};
use model::{
    error::Warning,
    label::Labels,
    select::{Chunk, Resolution, SelectError, SelectRequest, Series, SeriesSet},
    time::TimeRange,
};
use proto::thanos::EndpointInfo;
use std::collections::VecDeque;
use storage::chunk::{
    ChunkSamples,
    aggregate::{RESOLUTION_1H, RESOLUTION_5M},
    sample_count,
    windows::{resolution_of, whole_windows, with_neighbours},
};

/// The minimum age of downsampled data in Thanos, which downsamples only blocks that span at least this long.
const DOWNSAMPLES_AFTER_MS: i64 = 40 * 3_600_000;

const LEVELS: [i64; 3] = [0, RESOLUTION_5M, RESOLUTION_1H];

/// The most series in a batch.
const BATCH_SERIES: usize = 64;

impl RemoteSelect {
    pub(super) async fn open_thanos(
        &self,
        info: &EndpointInfo,
        request: &SelectRequest,
        without: &[String],
    ) -> Result<Box<dyn SeriesSet>, SelectError> {
        if request.labels_only {
            return self.open(request, without, Resolution::at_most(RESOLUTION_1H)).await;
        }
        let resolution = self.resolution.for_selector(&request.hints);
        let level_for = |width: i64| LEVELS.into_iter().rfind(|level| *level <= width).unwrap_or(0);
        let (preferred, coarsest) = (level_for(resolution.preferred_ms()), level_for(resolution.max_ms()));
        let young = self.endpoint.env.clock.now().saturating_sub(DOWNSAMPLES_AFTER_MS);
        let old = request.range.intersect(TimeRange::new(info.range.min, young));
        let mut own = SelectRequest {
            range: with_neighbours(request.range, preferred),
            ..request.clone()
        };
        if preferred == coarsest || old.is_empty() || !matches!(info.component.as_str(), "store" | "query") {
            return self.open(&own, without, Resolution::at_most(preferred)).await;
        }
        // Extend the range to whole downsampled windows, because a part of a window cannot be compared with finer data.
        let old = whole_windows(old, coarsest);
        (own.range, own.limit) = (
            TimeRange::new(own.range.min.min(old.min), own.range.max.max(old.max)),
            0,
        );
        let list = SelectRequest {
            labels_only: true,
            range: old,
            ..own.clone()
        };
        let (preferred_set, listed) = try_join(
            self.open(&own, without, Resolution::at_most(preferred)),
            self.open(&list, without, Resolution::at_most(coarsest)),
        )
        .await?;
        let coarser = LEVELS
            .into_iter()
            .rev()
            .filter(|level| (preferred + 1..=coarsest).contains(level));
        Ok(Box::new(Levels {
            select: self.clone(),
            request: SelectRequest {
                range: with_neighbours(old, coarsest),
                ..own
            },
            without: without.to_vec(),
            range: request.range,
            old: old.intersect(info.range),
            preferred: Cursor::new(preferred_set),
            listed: Cursor::new(listed),
            coarser: coarser.map(|level| (level, None)).collect(),
            left: if request.limit == 0 { usize::MAX } else { request.limit },
        }))
    }
}

/// Steps through a sorted response.
struct Cursor {
    set: Box<dyn SeriesSet>,
    batch: VecDeque<Series>,
    has_ended: bool,
}

impl Cursor {
    fn new(set: Box<dyn SeriesSet>) -> Self {
        Self {
            set,
            batch: VecDeque::new(),
            has_ended: false,
        }
    }

    async fn peek(&mut self) -> Result<Option<Labels>, SelectError> {
        while self.batch.is_empty() && !self.has_ended {
            let batch = self.set.next().await.transpose()?;
            (self.has_ended, self.batch) = (batch.is_none(), batch.unwrap_or_default().into());
        }
        Ok(self.batch.front().map(|series| series.labels.clone()))
    }

    /// Skips to the series with these labels, and takes its chunks; `None` if there is no such series.
    async fn take(&mut self, labels: &Labels) -> Result<Option<Vec<Chunk>>, SelectError> {
        while self.peek().await?.is_some_and(|next| next <= *labels) {
            if let Some(series) = self.batch.pop_front().filter(|series| series.labels == *labels) {
                return series.samples.chunks().map(Some);
            }
        }
        Ok(None)
    }
}

/// Reads an endpoint's series at the preferred resolution, and fills their gaps from coarser resolutions.
struct Levels {
    select: RemoteSelect,
    /// The request used to read the coarser resolutions.
    request: SelectRequest,
    without: Vec<String>,
    /// The time range that the query reads.
    range: TimeRange,
    /// The part of `range` that may have been downsampled, extended to whole downsampling windows.
    old: TimeRange,
    preferred: Cursor,
    /// A cursor over the labels of the series in `old`, requested at the coarsest resolution.
    listed: Cursor,
    /// Each coarser resolution with its cursor, which is opened on first use. The coarsest comes first, since it is the
    /// cheapest way to learn that no downsampled data is needed.
    coarser: Vec<(i64, Option<Cursor>)>,
    /// How many series may still be returned.
    left: usize,
}

impl Levels {
    async fn next_batch(&mut self) -> Result<Vec<Series>, SelectError> {
        let mut out = Vec::new();
        while out.len() < BATCH_SERIES && self.left > 0 {
            let heads = [self.preferred.peek().await?, self.listed.peek().await?];
            let Some(labels) = heads.into_iter().flatten().min() else {
                // Warnings arrive at the end of a response, so drain the open cursors.
                for cursor in self.coarser.iter_mut().filter_map(|(_, cursor)| cursor.as_mut()) {
                    while cursor.peek().await?.is_some() {
                        cursor.batch.clear();
                    }
                }
                break;
            };
            let mut chunks = self.preferred.take(&labels).await?.unwrap_or_default();
            if self.listed.take(&labels).await?.is_some() && has_gap(&chunks, self.old) {
                chunks = self.complete(&labels, chunks).await?;
            }
            // Keep raw chunks that lie just outside the range too: they may make downsampled windows from another
            // endpoint unnecessary.
            if !chunks.is_empty() {
                let samples = Box::new(ChunkSamples::new(chunks, self.select.endpoint.origin.clone()));
                out.push(Series { labels, samples });
                self.left -= 1;
            }
        }
        Ok(out)
    }

    /// Returns `own`, a series' chunks at the preferred resolution, plus its chunks at coarser resolutions if those
    /// cover samples that `own` lacks.
    async fn complete(&mut self, labels: &Labels, own: Vec<Chunk>) -> Result<Vec<Chunk>, SelectError> {
        let mut all = own.clone();
        for (level, cursor) in &mut self.coarser {
            let cursor = match cursor {
                Some(cursor) => cursor,
                None => {
                    let set = self
                        .select
                        .open(&self.request, &self.without, Resolution::at_most(*level));
                    cursor.insert(Cursor::new(set.await?))
                }
            };
            // Check the chunks' actual resolution: where the requested one is missing, Thanos returns the next finer
            // one.
            let mut chunks = cursor.take(labels).await?.unwrap_or_default();
            let has_level = chunks.iter().any(|chunk| resolution_of(chunk) == *level);
            chunks.retain(|chunk| resolution_of(chunk) > 0 && !all.contains(chunk));
            all.extend(chunks);
            if all.len() == own.len() || !has_windows(&resolve(std::slice::from_ref(&all), self.range)?, self.range) {
                return Ok(own);
            }
            if !has_level {
                break;
            }
        }
        Ok(all)
    }
}

/// Whether ascending chunks lack samples somewhere in `range`, judged by the closest spacing of their samples.
fn has_gap(chunks: &[Chunk], range: TimeRange) -> bool {
    let spacing = |chunk: &Chunk| {
        let steps = i64::from(sample_count(chunk.encoding, &chunk.data).ok()?) - 1;
        (steps > 0).then(|| chunk.max_time.saturating_sub(chunk.min_time) / steps)
    };
    let Some(closest) = chunks
        .iter()
        .filter_map(spacing)
        .min()
        .filter(|closest| *closest <= RESOLUTION_5M)
    else {
        return true;
    };
    let (limit, mut reached) = (closest + closest / 2, range.min);
    for chunk in chunks.iter().filter(|chunk| chunk.min_time <= range.max) {
        let is_sparse = spacing(chunk).is_some_and(|own| own > closest + closest / 100);
        if is_sparse || chunk.min_time.saturating_sub(reached) > limit {
            return true;
        }
        reached = reached.max(chunk.max_time);
    }
    range.max.saturating_sub(reached) > limit
}

impl SeriesSet for Levels {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async move {
            let batch = self.next_batch().await.inspect_err(|_| self.left = 0);
            batch
                .map(|series| Some(series).filter(|series| !series.is_empty()))
                .transpose()
        })
    }

    fn warnings(&self) -> Vec<Warning> {
        let coarser = self.coarser.iter().filter_map(|(_, cursor)| cursor.as_ref());
        let cursors = [&self.preferred, &self.listed].into_iter().chain(coarser);
        let mut warnings = Vec::from_iter(cursors.flat_map(|cursor| cursor.set.warnings()));
        warnings.sort();
        warnings.dedup();
        warnings
    }

    fn blocks(&self) -> Vec<String> {
        self.preferred.set.blocks()
    }
}
