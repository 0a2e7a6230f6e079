//! Joins the head and local blocks into one unordered result, matching the parts of a series by its identity.
//!
//! Labels that the query does not need are never built and nothing is sorted, so a query costs about the same before
//! and after a cut. The blocks' series are held in a table while the head's are streamed; those found only in blocks
//! follow.

use super::{
    BATCH_SERIES, damaged,
    head::{HeadInventory, HeadSeries},
};
use crate::state::local_blocks::LocalBlock;
use futures::future::BoxFuture;
use model::{
    error::Warning,
    select::{
        Account, IdentifiedBatch, IdentifiedSet, Listing, Select as _, SelectError, SelectRequest, Series,
        SeriesListing, SeriesSet,
    },
};
use std::sync::Arc;
use storage::merge::{
    MergedSamples,
    hash_join::{JoinTable, hold},
};
use tokio::task::yield_now;
use ulid::Ulid;

/// A stream of the series of the head and the blocks, each returned once.
pub(super) struct IdentityJoin {
    head: HeadSeries,
    /// Blocks that are not yet loaded into the table.
    blocks: Vec<Box<dyn IdentifiedSet>>,
    table: JoinTable,
    account: Option<Arc<dyn Account>>,
    /// The ids of the blocks being read.
    ulids: Vec<Ulid>,
    warnings: Vec<Warning>,
    /// How many more series may be returned before the request's limit is reached.
    left: usize,
    /// Whether the request has no series limit. Only then can the series be listed first and loaded later, as an
    /// inventory.
    is_whole: bool,
}

impl IdentityJoin {
    /// Creates a join of the series of `head` and `blocks`. Identities are hashed with `key`, and `warnings` are added
    /// to the result.
    pub(super) async fn new(
        head: HeadSeries,
        blocks: &[Arc<LocalBlock>],
        request: &SelectRequest,
        key: u64,
        mut warnings: Vec<Warning>,
    ) -> Result<Self, SelectError> {
        // The limit applies to joined series, so it cannot be pushed down to the blocks.
        let inner = SelectRequest {
            limit: 0,
            ..request.clone()
        };
        let (mut sets, mut ulids) = (Vec::with_capacity(blocks.len()), Vec::new());
        for local in blocks {
            let block = local.readable();
            let Some(set) = block.select_identified(&inner, key) else {
                continue;
            };
            match set.await {
                Ok(set) => {
                    sets.push(set);
                    ulids.push(local.bucket_id());
                }
                Err(error) => warnings.push(damaged(error)?),
            }
        }
        Ok(Self {
            head,
            blocks: sets,
            table: JoinTable::counted(request.account.clone()),
            account: request.account.clone(),
            ulids,
            warnings,
            left: if request.limit == 0 { usize::MAX } else { request.limit },
            is_whole: request.limit == 0,
        })
    }

    /// Returns an upper bound on the number of series that the blocks will add to the table.
    pub(super) fn table_max(&self) -> usize {
        self.blocks.iter().map(|block| block.series_max()).sum()
    }

    /// Loads all series of the blocks into the table. A block that fails contributes the series read so far and a
    /// warning.
    async fn fill_table(&mut self) -> Result<(), SelectError> {
        for mut block in std::mem::take(&mut self.blocks) {
            while let Some(batch) = block.next().await {
                yield_now().await;
                match batch {
                    Ok(batch) => {
                        hold(self.account.as_ref(), &batch)?;
                        batch
                            .into_iter()
                            .for_each(|(identity, series)| self.table.add(identity, series));
                    }
                    Err(error) => {
                        self.warnings.push(damaged(error)?);
                        break;
                    }
                }
            }
            self.warnings.extend(block.warnings());
        }
        Ok(())
    }

    async fn next_batch(&mut self) -> Result<IdentifiedBatch, SelectError> {
        if self.left == 0 {
            return Ok(Vec::new());
        }
        if let Err(error) = self.fill_table().await {
            // An error ends the stream.
            self.left = 0;
            return Err(error);
        }
        let head = self.head.take_identified();
        let mut batch: IdentifiedBatch = if self.table.is_empty() {
            head.collect()
        } else {
            head.map(|(identity, series)| (identity, self.table.complete(identity, series, MergedSamples::join)))
                .collect()
        };
        if batch.is_empty() {
            let left = std::iter::from_fn(|| self.table.take_left()).take(BATCH_SERIES);
            batch.extend(left.map(|(identity, parted)| (identity, parted.into_series(MergedSamples::join))));
        }
        batch.truncate(self.left);
        self.left -= batch.len();
        Ok(batch)
    }
}

impl SeriesSet for IdentityJoin {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async move {
            yield_now().await;
            let batch = self.next_batch().await;
            let series = |batch: IdentifiedBatch| batch.into_iter().map(|(_, series)| series).collect();
            batch
                .map(series)
                .map(|series: Vec<Series>| Some(series).filter(|series| !series.is_empty()))
                .transpose()
        })
    }

    fn series_max(&self) -> usize {
        IdentifiedSet::series_max(self)
    }

    fn warnings(&self) -> Vec<Warning> {
        self.warnings.clone()
    }

    fn blocks(&self) -> Vec<String> {
        self.ulids.iter().map(Ulid::to_string).collect()
    }
}

impl IdentifiedSet for IdentityJoin {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<IdentifiedBatch, SelectError>>> {
        Box::pin(async move {
            yield_now().await;
            let batch = self.next_batch().await;
            batch
                .map(|batch| Some(batch).filter(|batch| !batch.is_empty()))
                .transpose()
        })
    }

    fn series_max(&self) -> usize {
        let coming = self.head.series_max().saturating_add(self.table_max());
        coming.saturating_add(self.table.len()).min(self.left)
    }

    fn inventories(&mut self, listing: &Listing) -> Vec<Box<dyn SeriesListing>> {
        if !self.is_whole {
            return Vec::new();
        }
        let mut all: Vec<_> = self
            .blocks
            .iter_mut()
            .flat_map(|set| set.inventories(listing))
            .collect();
        all.push(Box::new(HeadInventory::new(&mut self.head, listing)));
        all
    }

    fn warnings(&self) -> Vec<Warning> {
        self.warnings.clone()
    }

    fn blocks(&self) -> Vec<String> {
        self.ulids.iter().map(Ulid::to_string).collect()
    }
}
