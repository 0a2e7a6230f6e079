//! Joins the head and local blocks into one unordered result, matching the parts of a series by its identity.
//!
//! Labels that the query does not need are never built and nothing is sorted, so a query costs about the same before
//! and after a cut. The blocks' series are held in a table while the head's are streamed.

use super::{
    damaged,
    head::{HeadInventory, HeadSeries},
};
use crate::state::local_blocks::LocalBlock;
use futures::future::BoxFuture;
use model::{
    error::Warning,
    select::{IdentifiedBatch, IdentifiedSet, Listing, Select as _, SelectError, SelectRequest, SeriesListing},
};
use std::sync::Arc;
use storage::merge::{OnFailure, hash_join::HashJoin};
use ulid::Ulid;

/// Joins the series of `head` and `blocks`. Identities are hashed with `key`, and `warnings` are added to the result.
pub(super) async fn join(
    head: HeadSeries,
    blocks: &[Arc<LocalBlock>],
    request: &SelectRequest,
    key: u64,
    warnings: Vec<Warning>,
) -> Result<HashJoin<SkipDamaged>, SelectError> {
    let unlimited = SelectRequest {
        limit: 0,
        ..request.clone()
    };
    let (mut sets, mut ulids, mut on_failure) = (Vec::new(), Vec::new(), SkipDamaged(warnings));
    for local in blocks {
        let block = local.readable();
        let Some(set) = block.select_identified(&unlimited, key) else {
            continue;
        };
        match set.await {
            Ok(set) => {
                sets.push(set);
                ulids.push(local.bucket_id());
            }
            Err(error) => on_failure.failed(sets.len(), error)?,
        }
    }
    sets.push(Box::new(Head { head, ulids }));
    let inputs = sets.into_iter().enumerate().collect();
    Ok(HashJoin::new(inputs, request, on_failure))
}

/// Continues without a block that cannot be read, and collects the warnings.
pub(super) struct SkipDamaged(Vec<Warning>);

impl OnFailure for SkipDamaged {
    fn failed(&mut self, _: usize, error: SelectError) -> Result<(), SelectError> {
        damaged(error).map(|warning| self.0.push(warning))
    }

    fn warnings(&self) -> Vec<Warning> {
        self.0.clone()
    }
}

/// The head's input to the join. It also reports the blocks, because the bucket may know them under other IDs.
struct Head {
    head: HeadSeries,
    ulids: Vec<Ulid>,
}

impl IdentifiedSet for Head {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<IdentifiedBatch, SelectError>>> {
        Box::pin(async {
            let batch = Vec::from_iter(self.head.take_identified());
            (!batch.is_empty()).then_some(Ok(batch))
        })
    }

    fn series_max(&self) -> usize {
        self.head.series_max()
    }

    fn inventories(&mut self, listing: &Listing) -> Vec<Box<dyn SeriesListing>> {
        vec![Box::new(HeadInventory::new(&mut self.head, listing))]
    }

    fn warnings(&self) -> Vec<Warning> {
        Vec::new()
    }

    fn blocks(&self) -> Vec<String> {
        self.ulids.iter().map(Ulid::to_string).collect()
    }
}
