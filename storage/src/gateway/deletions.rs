//! Creates and lists the deletion requests of the bucket.

use super::{Gateway, Shared, streams::Streams};
use crate::{
    block::BlockMeta,
    bucket::{BucketError, DELETIONS_DIR, DeletionRequest, write_deletion},
};
use futures::future::BoxFuture;
use model::{
    admin::{AdminError, Administer, Deleted, DeletionStatus},
    external::rewrite_selectors,
    matcher::Matcher,
    tenant::Tenant,
    time::TimeRange,
};
use std::{collections::BTreeSet, sync::Arc};
use ulid::Ulid;

/// Requests that one tenant may have in the bucket. Every reader keeps all of them in memory.
const TENANT_REQUESTS_MAX: usize = 10_000;

impl Gateway {
    /// Wraps `inner` so that a deletion extends to this bucket. `inner` must reach every ingester first: a request
    /// covers only the blocks that are in the bucket when it is made.
    pub fn deleting_after(&self, inner: Arc<dyn Administer>) -> Arc<dyn Administer> {
        let shared = self.shared.clone();
        Arc::new(BucketDeletion { inner, shared })
    }
}

impl Shared {
    /// Syncs from a listing, not from the manifest.
    async fn sync_listing(&self) -> Result<(), BucketError> {
        while self.sync().await?.from_manifest {}
        Ok(())
    }

    /// Stores a request if any block may hold matching samples. Returns warnings.
    async fn request_deletion(
        &self,
        tenant: &Tenant,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
    ) -> Result<Vec<String>, String> {
        self.sync_listing().await.map_err(|error| error.to_string())?;
        let state = self.state();
        if state.is_emptied {
            return Err("the bucket is unexpectedly empty".to_owned());
        }
        let unreadable = state
            .aside
            .iter()
            .filter(|(_, block)| block.tenant.is_none() && !block.foreign);
        let mut warnings: Vec<String> = unreadable
            .map(|(ulid, _)| format!("block {ulid} is unreadable and was not included; repeat the request later"))
            .collect();
        let blocks = self.blocks_to_cover(tenant, selectors, range).await;
        let spans = blocks.iter().map(|(meta, _)| meta.range());
        let Some(span) = spans.reduce(|a, b| TimeRange::new(a.min.min(b.min), a.max.max(b.max))) else {
            return Ok(warnings);
        };
        if self.deletion_statuses(tenant).await.len() >= TENANT_REQUESTS_MAX {
            return Err(format!(
                "the tenant has {TENANT_REQUESTS_MAX} deletion requests; remove applied ones from {DELETIONS_DIR}/"
            ));
        }
        let random = u128::from(self.env.rng.next_u64()) << 64 | u128::from(self.env.rng.next_u64());
        let id = Ulid::from_parts(self.env.clock.now().max(0) as u64, random);
        // An open range must not reach later samples that a compactor unaware of requests merges into these blocks.
        let mut request = DeletionRequest::new(id, tenant, selectors, range.intersect(span));
        for (meta, visible) in blocks {
            request.cover(&meta, visible);
        }
        let written = write_deletion(&*self.bucket, &request).await;
        written.map_err(|error| error.to_string())?;
        tracing::info!(request = %id, %tenant, "stored a deletion request in the bucket");
        if let Err(error) = self.sync().await {
            warnings.push(format!(
                "deletion request {id} is stored and takes effect at the next sync: {error}"
            ));
        }
        Ok(warnings)
    }

    /// The tenant's blocks that may hold matching samples, served here or not, each with its visible label names.
    async fn blocks_to_cover(
        &self,
        tenant: &Tenant,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
    ) -> Vec<(BlockMeta, BTreeSet<String>)> {
        let known: Vec<_> = self.syncing.lock().await.known.values().cloned().collect();
        let ha_labels = self.ha_labels.read().clone();
        let streams = Streams::new(&self.settings, &ha_labels, known.iter().map(|block| &block.meta));
        let served: BTreeSet<Ulid> = self.state().blocks().map(|block| block.ulid()).collect();
        let mut blocks = Vec::new();
        for block in known.iter().filter(|block| block.meta.range().overlaps(range)) {
            let Some((_, visible)) = streams.owner(&block.meta).ok().filter(|(owner, _)| owner == tenant) else {
                continue;
            };
            let own = rewrite_selectors(selectors, &visible);
            let mut may_match = !own.is_empty();
            if may_match
                && served.contains(&block.meta.ulid)
                && let Ok(index) = self.header(block).await
            {
                let finds_none =
                    |matchers: &Vec<Matcher>| index.matching_exactly(matchers).is_ok_and(|ids| ids.is_empty());
                may_match = !own.iter().all(finds_none);
            }
            if may_match {
                blocks.push((
                    block.meta.clone(),
                    visible.iter().map(|(name, _)| name.to_owned()).collect(),
                ));
            }
        }
        blocks
    }

    async fn deletion_statuses(&self, tenant: &Tenant) -> Vec<DeletionStatus> {
        let ledger = self.syncing.lock().await;
        let status = |request: &Arc<DeletionRequest>| DeletionStatus {
            id: request.id().to_string(),
            created: request.id().timestamp_ms() as i64,
            selectors: request.selector_texts(),
            range: request.range(),
            pending_blocks: ledger
                .known
                .values()
                .filter(|block| request.is_pending_for(&block.meta))
                .count(),
        };
        let own = ledger
            .deletions
            .iter()
            .filter(|request| request.tenant() == tenant.as_str());
        own.map(status).collect()
    }
}

struct BucketDeletion {
    inner: Arc<dyn Administer>,
    shared: Arc<Shared>,
}

impl Administer for BucketDeletion {
    fn delete_series<'a>(
        &'a self,
        tenant: &'a Tenant,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<Deleted, AdminError>> {
        Box::pin(async move {
            let mut deleted = self.inner.delete_series(tenant, selectors.clone(), range).await?;
            let requested = self.shared.request_deletion(tenant, &selectors, range).await;
            deleted.unreached.extend(requested.map_err(|reason| {
                AdminError::Unavailable(format!("cannot delete from the bucket; repeat the request: {reason}"))
            })?);
            Ok(deleted)
        })
    }

    fn deletions<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<Vec<DeletionStatus>, AdminError>> {
        Box::pin(async move {
            let synced = self.shared.sync_listing().await;
            synced.map_err(|error| AdminError::Unavailable(error.to_string()))?;
            Ok(self.shared.deletion_statuses(tenant).await)
        })
    }

    fn clean_tombstones<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<(), AdminError>> {
        self.inner.clean_tombstones(tenant)
    }

    fn snapshot<'a>(&'a self, tenant: &'a Tenant, skip_head: bool) -> BoxFuture<'a, Result<String, AdminError>> {
        self.inner.snapshot(tenant, skip_head)
    }
}
