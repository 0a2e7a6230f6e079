//! Serves this process's list of blocks (its catalog) and its series to a querier in another process.

use super::TenantFanout;
use crate::merge::OnFailure as _;
use futures::future::BoxFuture;
use model::{
    error::Warning,
    select::{
        BucketView, Catalog, DistributedSource, IdentifiedBatch, IdentifiedSet, Listing, Offered, SelectError,
        SelectRequest, SeriesListing,
    },
};
use storage::merge::select_identified;

impl DistributedSource for TenantFanout {
    fn offer<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<Offered, SelectError>> {
        Box::pin(async move { Ok((self.local_catalog(request).await?, None)) })
    }

    fn view(&self) -> Option<BucketView> {
        let view = self.selects.iter().find_map(|select| select.bucket_view());
        view.filter(|_| self.is_own()).map(|view| BucketView {
            is_all: view.is_all && self.selects.len() == 1,
            ..view
        })
    }
}

impl TenantFanout {
    /// Whether the fan-out has only the sources of this process, and not because others were left out.
    pub(super) fn is_own(&self) -> bool {
        self.topology.is_local() && self.options.left_out.is_none()
    }

    async fn local_catalog(&self, request: &SelectRequest) -> Result<Option<Catalog>, SelectError> {
        self.failures(request.needed())?;
        if !self.is_own() {
            return Ok(None);
        }
        let mut all = Catalog::default();
        for select in self.selects.iter() {
            // If a source fails or cannot list its blocks, return no list at all. The querier then reads this process
            // in full, and that read decides whether the failure is fatal.
            match select.catalog(request).await {
                Ok(Some(catalog)) => all.extend(catalog),
                _ => return Ok(None),
            }
        }
        // Return the warnings with the list of blocks. If that list is empty, the querier makes no further request that
        // could carry them.
        all.warnings.extend(self.failures(request.needed())?.warnings());
        Ok(Some(all))
    }

    /// Returns the series of all sources, one source after the other. No merge is needed: the request selects either
    /// local data or the bucket, so only one source has series.
    pub(super) async fn select_origin(
        &self,
        request: SelectRequest,
        key: u64,
    ) -> Result<Box<dyn IdentifiedSet>, SelectError> {
        let warnings = self.failures(request.needed())?.warnings();
        let mut sets = Vec::new();
        for select in self.selects.iter() {
            sets.push(select_identified(&**select, &request, key).await?);
        }
        Ok(Box::new(Chained {
            sets,
            current: 0,
            warnings,
        }))
    }
}

struct Chained {
    sets: Vec<Box<dyn IdentifiedSet>>,
    current: usize,
    warnings: Vec<Warning>,
}

impl IdentifiedSet for Chained {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<IdentifiedBatch, SelectError>>> {
        Box::pin(async move {
            loop {
                match self.sets.get_mut(self.current)?.next().await {
                    None => self.current += 1,
                    Some(Err(error)) => {
                        self.current = self.sets.len();
                        return Some(Err(error));
                    }
                    batch => return batch,
                }
            }
        })
    }

    fn series_max(&self) -> usize {
        self.sets
            .iter()
            .map(|set| set.series_max())
            .fold(0, usize::saturating_add)
    }

    fn inventories(&mut self, listing: &Listing) -> Vec<Box<dyn SeriesListing>> {
        self.sets.iter_mut().flat_map(|set| set.inventories(listing)).collect()
    }

    fn warnings(&self) -> Vec<Warning> {
        let all = self.sets.iter().flat_map(|set| set.warnings());
        self.warnings.iter().cloned().chain(all).collect()
    }

    fn blocks(&self) -> Vec<String> {
        self.sets.iter().flat_map(|set| set.blocks()).collect()
    }
}
