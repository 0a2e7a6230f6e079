//! Merges the head and the local blocks in label order. Unsorted queries use the cheaper hash join (`join.rs`).

use super::{damaged, head::HeadSeries};
use crate::state::local_blocks::LocalBlock;
use futures::future::BoxFuture;
use model::{
    error::Warning,
    select::{Deferred, Select as _, SelectError, SelectRequest, SelectResult, Series, SeriesSet, SetLayer},
};
use std::sync::Arc;
use storage::merge::{MergedSet, OnFailure};
use tokio::task::yield_now;

/// Merges the series of `head` and `blocks` into one set. `head` must be sorted if there are blocks or `warnings`.
pub(super) async fn merge(
    head: HeadSeries,
    blocks: &[Arc<LocalBlock>],
    request: &SelectRequest,
    warnings: Vec<Warning>,
) -> Result<Box<dyn SeriesSet>, SelectError> {
    let left = if request.limit == 0 { usize::MAX } else { request.limit };
    if blocks.is_empty() && warnings.is_empty() {
        return Ok(Box::new(HeadSet { head, left }));
    }
    let (mut sets, mut ulids, mut skipped) = (Vec::new(), Vec::new(), SkipDamaged(warnings));
    for local in blocks {
        let mut inner = request.clone();
        // The limit counts merged series, so it cannot be applied per block.
        (inner.sorted, inner.limit) = (true, 0);
        match local.readable().select(inner).await {
            Ok(set) => {
                sets.push(Some(set));
                ulids.push(local.bucket_id().to_string());
            }
            Err(error) => skipped.0.push(damaged(error)?),
        }
    }
    sets.push(Some(Box::new(HeadSet { head, left: usize::MAX })));
    let merged = MergedSet::new(sets, request.limit, skipped);
    Ok(WithBlocks(ulids).around(Box::new(merged)))
}

/// A failure handler that skips a block that cannot be read and records a warning for it.
struct SkipDamaged(Vec<Warning>);

impl OnFailure for SkipDamaged {
    fn failed(&mut self, _input: usize, error: SelectError) -> Result<(), SelectError> {
        self.0.push(damaged(error)?);
        Ok(())
    }

    fn warnings(&self) -> Vec<Warning> {
        self.0.clone()
    }
}

struct HeadSet {
    head: HeadSeries,
    /// How many more series may be returned before the request's limit is reached.
    left: usize,
}

impl SeriesSet for HeadSet {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async move {
            yield_now().await;
            let mut batch = Vec::from(self.head.take());
            batch.truncate(self.left);
            self.left -= batch.len();
            (!batch.is_empty()).then_some(Ok(batch))
        })
    }

    fn defer(&mut self, count: usize) -> Option<Deferred> {
        let mut part = (self.left >= self.head.series_max()).then(|| self.head.split_off(count))??;
        Some(Box::new(move || {
            let mut series = Vec::with_capacity(part.series_max());
            while part.series_max() > 0 {
                series.extend(part.take());
            }
            series
        }))
    }

    fn series_max(&self) -> usize {
        self.head.series_max().min(self.left)
    }

    fn warnings(&self) -> Vec<Warning> {
        Vec::new()
    }
}

/// Reports the ULIDs of the merged blocks, and yields between batches.
struct WithBlocks(Vec<String>);

impl SetLayer for WithBlocks {
    async fn on_next(&mut self, inner: &mut Box<dyn SeriesSet>) -> Option<SelectResult<Vec<Series>>> {
        yield_now().await;
        inner.next().await
    }

    fn on_blocks(&self, _: Vec<String>) -> Vec<String> {
        self.0.clone()
    }
}
