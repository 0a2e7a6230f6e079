//! Merges the head and the local blocks in label order. Unsorted queries use the cheaper hash join (`join.rs`).

use super::{damaged, head::HeadSeries};
use crate::state::local_blocks::LocalBlock;
use futures::future::BoxFuture;
use model::select::{Select as _, SelectError, SelectRequest, Series, SeriesSet};
use std::sync::Arc;
use storage::merge::{MergedSet, OnFailure};
use tokio::task::yield_now;

/// Merges the series of `head` and `blocks` into one set. `head` must be sorted if there are blocks or `warnings`.
pub(super) async fn merge(
    head: HeadSeries,
    blocks: &[Arc<LocalBlock>],
    request: &SelectRequest,
    warnings: Vec<String>,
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
    Ok(Box::new(WithBlocks { merged, ulids }))
}

/// A failure handler that skips a block that cannot be read and records a warning for it.
struct SkipDamaged(Vec<String>);

impl OnFailure for SkipDamaged {
    fn failed(&mut self, _input: usize, error: SelectError) -> Result<(), SelectError> {
        self.0.push(damaged(error)?);
        Ok(())
    }

    fn warnings(&self) -> Vec<String> {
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

    fn series_max(&self) -> usize {
        self.head.series_max().min(self.left)
    }

    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }
}

struct WithBlocks {
    merged: MergedSet<SkipDamaged>,
    ulids: Vec<String>,
}

impl SeriesSet for WithBlocks {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async move {
            yield_now().await;
            self.merged.next().await
        })
    }

    fn warnings(&self) -> Vec<String> {
        self.merged.warnings()
    }

    fn blocks(&self) -> Vec<String> {
        self.ulids.clone()
    }
}
