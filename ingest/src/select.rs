//! Reads a tenant's series from the head and the local blocks.
//!
//! A query takes the index lock to find its series, then one shard lock at a time to copy open chunks and share sealed
//! ones. The caller decodes samples outside all locks. Blocks and the head may hold the same samples for a while; each
//! timestamp is returned once.
//!
//! Reads may share threads with writes and never wait here, so they yield before each batch. Otherwise a query for
//! everything would hold a thread for about 50 ms and delay acknowledgements. They yield through the runtime, which
//! polls its sockets first, so callers must not block a runtime thread on these sources.

mod head;
mod join;
mod ordered;
pub(crate) mod stats;

use crate::state::{
    Core,
    local_blocks::{LocalBlock, Pin},
};

use futures::future::BoxFuture;
use head::HeadSeries;
use join::SkipDamaged;
use model::{
    error::{ErrorKind::HandedOver, Warning},
    matcher::{Matcher, Pace},
    metadata::Metadata,
    quota,
    select::{
        Catalog, ExemplarSeries, FirstTexts, IdentifiedSet, LabelList, Listed, Origin, Select, SelectError,
        SelectRequest, SelectTenants, SeriesSet,
    },
    tenant::Tenant,
    time::TimeRange,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use storage::{
    block::extras::{MetadataSet, holding_exemplars, matches_any, merge_exemplars},
    merge::hash_join::HashJoin,
};
use tokio::task::yield_now;

/// Series returned per batch.
const BATCH_SERIES: usize = 256;

/// Estimated bytes of memory per exemplar, excluding its text.
const ITEM_BYTES: usize = 128;

/// The read interface of one tenant.
pub(crate) struct TenantSelect {
    core: Arc<Core>,
    tenant: Tenant,
}

/// Provides the read interface of each tenant.
pub(crate) struct AllTenants(pub(crate) Arc<Core>);

impl SelectTenants for AllTenants {
    fn tenant(&self, tenant: &Tenant) -> Arc<dyn Select> {
        Arc::new(TenantSelect {
            core: Arc::clone(&self.0),
            tenant: tenant.clone(),
        })
    }

    fn tenants(&self) -> Vec<Tenant> {
        let index = self.0.head.index.read();
        let in_head = index.tenants().iter().filter(|tenant| tenant.postings.len() > 0);
        let mut tenants: BTreeSet<Tenant> = in_head.map(|tenant| tenant.tenant.clone()).collect();
        tenants.extend(self.0.blocks.all().into_iter().map(|block| block.tenant.clone()));
        tenants.extend(self.0.blocks.quarantine.tenants());
        tenants.into_iter().collect()
    }
}

impl TenantSelect {
    fn check_ready(&self) -> Result<(), SelectError> {
        match self.core.serving_wal() {
            Some(_) => Ok(()),
            None => Err(SelectError::unavailable(self.core.not_ready())),
        }
    }

    /// Fails if the ingester is not ready, or if `range` overlaps a deletion or cancellation that this node has not
    /// applied.
    fn check_range(&self, range: TimeRange) -> Result<(), SelectError> {
        self.check_ready()?;
        let unapplied = self.core.deletions.unapplied.lock();
        let mut own = unapplied.iter().filter(|(_, tenant, _)| tenant == self.tenant.as_str());
        match own.find(|(.., deleted)| deleted.overlaps(range)) {
            None => Ok(()),
            Some((id, ..)) => Err(SelectError::unavailable(format!(
                "this node cannot apply deletion {id} or its cancellation, which it missed; see its log"
            ))),
        }
    }

    /// Returns whether the node has handed all its samples over to the bucket, and has received none since.
    fn has_handed_over(&self) -> bool {
        // A cut adds its block before it closes its window, so the blocks are checked again after the head.
        let is_head_empty = || (self.core.committer.lock().tenants.iter()).all(|own| own.oldest_window().is_none());
        self.core.blocks.are_handed_over() && is_head_empty() && self.core.blocks.are_handed_over()
    }

    /// Returns the local blocks that `request` reads. After a handover the catalog offers no local data, so a request
    /// for only that was planned earlier and does not read the bucket's copies. It fails.
    fn requested_blocks(&self, request: &SelectRequest) -> Result<(Vec<Arc<LocalBlock>>, Arc<Pin>), SelectError> {
        let (mut blocks, pin) = self.core.blocks.read(&self.tenant, request.range);
        if request.origin() == Some(Origin::Local) && self.has_handed_over() {
            return Err(SelectError::unavailable(
                HandedOver.because("this node moved its samples to the bucket during the query"),
            ));
        }
        blocks.retain(|local| request.includes_block(&local.bucket_id().to_string()));
        // A replica that fails is replaced by the others, whereas a warning about a gap would reach the client.
        let is_replaceable = |local: &&Arc<LocalBlock>| {
            local.block.is_damaged() && self.core.blocks.quarantine.is_replicated(local.range().min)
        };
        if let Some(local) = blocks.iter().find(is_replaceable) {
            let reason = format!("local block {} is damaged", local.ulid);
            return Err(SelectError::unavailable(reason));
        }
        Ok((blocks, pin))
    }

    async fn select_series(&self, mut request: SelectRequest) -> Result<Box<dyn SeriesSet>, SelectError> {
        self.check_range(request.needed())?;
        request.range = self.core.retained(&self.tenant, request.range);
        let (blocks, pin) = self.requested_blocks(&request)?;
        if !blocks.is_empty() && !request.sorted {
            let joined = self.join(&request, self.core.env.rng.next_u64(), &blocks, &pin).await?;
            if joined.fits() {
                return Ok(Box::new(joined));
            }
        }
        // Blocks return sorted series, so the head's must be sorted too for the merge.
        let lost = self.warnings(&request);
        let sorted = request.sorted || !blocks.is_empty() || !lost.is_empty();
        let head = HeadSeries::new(&self.core, &self.tenant, &request, &pin, sorted).await?;
        ordered::merge(head, &blocks, &request, lost).await
    }

    /// Returns warnings about samples that a request would select, and that were lost or partly refused.
    fn warnings(&self, request: &SelectRequest) -> Vec<Warning> {
        let mut warnings = self.core.blocks.quarantine.warnings(&self.tenant, request.needed());
        warnings.extend(self.core.series_admission.partial.warning(&self.tenant, request));
        warnings
    }

    /// Returns whether the head may have samples in `range` that are in no block. If so, label queries include all its
    /// series.
    fn head_overlaps(&self, range: TimeRange) -> bool {
        let Some(tenant) = self.core.head.index.read().tenant_id(&self.tenant) else {
            return false;
        };
        let committer = self.core.committer.lock();
        let state = committer.tenants.get(tenant as usize);
        state.is_some_and(|state| state.in_head().overlaps(range))
    }

    /// Hash-joins the series of the head and the blocks by identity.
    async fn join(
        &self,
        request: &SelectRequest,
        key: u64,
        blocks: &[Arc<LocalBlock>],
        pin: &Arc<Pin>,
    ) -> Result<HashJoin<SkipDamaged>, SelectError> {
        let head = HeadSeries::identified(&self.core, &self.tenant, request, pin, key).await?;
        let lost = self.warnings(request);
        join::join(head, blocks, request, key, lost).await
    }

    async fn names(&self, matchers: Vec<Matcher>, range: TimeRange, limit: usize) -> Result<LabelList, SelectError> {
        self.check_range(range)?;
        let range = self.core.retained(&self.tenant, range);
        let mut items = FirstTexts::new(limit);
        if self.head_overlaps(range) {
            let mut selection = self.core.head.search_bounded(&self.tenant, &matchers).await?;
            selection.remove_emptied(&self.core.head, &self.tenant);
            let (slots, index) = selection.exact(&self.core.head);
            let postings = index.postings(&self.tenant).into_iter();
            let mut names = postings.flat_map(|postings| postings.names_among(&slots));
            names.try_for_each(|name| items.add(index.text(name)))?;
        }
        let mut warnings = self.core.blocks.quarantine.warnings(&self.tenant, range);
        for local in self.core.blocks.served(&self.tenant, range) {
            match local.block.label_names(matchers.clone(), range, limit).await {
                Ok(list) => list.items.iter().try_for_each(|item| items.add(item))?,
                Err(error) => warnings.push(damaged(error)?),
            }
            yield_now().await;
        }
        Ok(items.into_list(warnings))
    }

    async fn values(
        &self,
        name: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> Result<LabelList, SelectError> {
        self.check_range(range)?;
        let range = self.core.retained(&self.tenant, range);
        let mut items = FirstTexts::new(limit);
        let is_known = self.core.head.index.read().symbol(&name).is_some();
        if is_known && self.head_overlaps(range) {
            let head = &self.core.head;
            let mut selection = head.search_bounded(&self.tenant, &matchers).await?;
            selection.remove_emptied(head, &self.tenant);
            if matchers.is_empty() {
                let budget = self.core.env.memory();
                selection.all_values((head, budget), &name, limit, &mut items).await?;
            } else {
                selection.values(head, &name, |value| items.add(value)).await?;
            }
        }
        let mut warnings = self.core.blocks.quarantine.warnings(&self.tenant, range);
        for local in self.core.blocks.served(&self.tenant, range) {
            let list = local.block.label_values(name.clone(), matchers.clone(), range, limit);
            match list.await {
                Ok(list) => items.add_sorted(list.items.iter().map(String::as_str))?,
                Err(error) => warnings.push(damaged(error)?),
            }
            yield_now().await;
        }
        Ok(items.into_list(warnings))
    }

    async fn find_exemplars(
        &self,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
    ) -> Result<Listed<ExemplarSeries>, SelectError> {
        self.check_range(range)?;
        let range = self.core.retained_exemplars(&self.tenant, range);
        let mut items = self.head_exemplars(selectors, range).await?;
        let mut warnings = self.core.blocks.quarantine.warnings(&self.tenant, range);
        for local in self.core.blocks.read(&self.tenant, holding_exemplars(range)).0 {
            match local.block.open_for_query() {
                Ok(block) => {
                    let found = block.find_exemplars(selectors, range).await?;
                    items.extend(found.items);
                    warnings.extend(found.warnings);
                }
                Err(error) => warnings.push(damaged(error)?),
            }
            yield_now().await;
        }
        let items = merge_exemplars(items);
        Ok(Listed { items, warnings })
    }

    async fn head_exemplars(
        &self,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
    ) -> Result<Vec<ExemplarSeries>, SelectError> {
        let tenant = self.core.head.index.read().tenant_id(&self.tenant);
        let Some(tenant) = tenant else { return Ok(Vec::new()) };
        let range = self.core.retained(&self.tenant, range);
        let mut candidates = self.core.extras.lock().series(tenant);
        let _candidates = quota::Hold::of(size_of_val(&*candidates))?;
        candidates.sort_unstable();
        let (mut slots, mut pace) = (roaring::RoaringBitmap::new(), Pace::default());
        for (slot, number) in candidates {
            let labels = {
                let index = self.core.head.index.read();
                index.labels(slot).filter(|_| index.number(slot) == number)
            };
            let Some(labels) = labels else { continue };
            if matches_any(selectors, &labels, &mut pace).await? {
                slots.insert(slot);
            }
        }
        let all = self.core.extras.lock().exemplars_where(tenant, |stored| {
            range.contains(stored.exemplar.at) && slots.contains(stored.slot)
        });
        let _all = quota::Hold::of(2 * size_of_val(&*all))?;
        let mut found = BTreeMap::<_, Vec<_>>::new();
        for ExemplarSeries { labels, exemplars } in self.core.with_labels(&all) {
            // Another series may have taken the slot in the meantime.
            if matches_any(selectors, &labels, &mut pace).await? {
                let text: usize = exemplars.iter().map(|exemplar| exemplar.labels.text_len()).sum();
                quota::hold(ITEM_BYTES * (1 + exemplars.len()) + labels.text_len() + text)?;
                found.entry(labels).or_default().extend(exemplars);
            }
        }
        let series = |(labels, mut exemplars): (_, Vec<model::sample::Exemplar>)| {
            exemplars.sort_by_key(|exemplar| exemplar.at);
            ExemplarSeries { labels, exemplars }
        };
        Ok(found.into_iter().map(series).collect())
    }

    async fn find_metadata(&self, family: Option<&str>) -> Result<Listed<Metadata>, SelectError> {
        self.check_ready()?;
        let tenant = self.core.head.index.read().tenant_id(&self.tenant);
        let found = tenant.map(|tenant| self.core.extras.lock().metadata(tenant, family));
        let (mut set, mut warnings) = (MetadataSet::default(), Vec::new());
        set.add(found.unwrap_or_default(), family)?;
        let blocks = self.core.blocks.read(&self.tenant, TimeRange::ALL).0;
        for local in blocks.iter().rev() {
            match local.block.open_for_query() {
                Ok(block) => warnings.extend(block.find_metadata(family, &mut set)?),
                Err(error) => warnings.push(damaged(error)?),
            }
            yield_now().await;
        }
        let items = set.into_entries();
        Ok(Listed { items, warnings })
    }
}

impl Select for TenantSelect {
    fn select(&self, request: SelectRequest) -> BoxFuture<'_, Result<Box<dyn SeriesSet>, SelectError>> {
        Box::pin(self.select_series(request))
    }

    fn select_identified(
        &self,
        request: &SelectRequest,
        key: u64,
    ) -> Option<BoxFuture<'_, Result<Box<dyn IdentifiedSet>, SelectError>>> {
        let mut request = request.clone();
        request.range = self.core.retained(&self.tenant, request.range);
        Some(Box::pin(async move {
            self.check_range(request.needed())?;
            let (blocks, pin) = self.requested_blocks(&request)?;
            Ok(Box::new(self.join(&request, key, &blocks, &pin).await?) as Box<dyn IdentifiedSet>)
        }))
    }

    fn catalog<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<Option<Catalog>, SelectError>> {
        Box::pin(async move {
            self.check_range(request.needed())?;
            if self.has_handed_over() {
                return Ok(Some(Catalog::default()));
            }
            let range = self.core.retained(&self.tenant, request.range);
            let (mut blocks, _) = self.core.blocks.read(&self.tenant, range);
            // Omit a block if local retention hides some of its requested samples. Listing it would make the querier
            // skip the bucket's copy, which still has them.
            blocks.retain(|local| range.min <= request.range.min.max(local.block.meta().min_time));
            blocks.retain(|local| !local.block.is_damaged());
            let catalog = Catalog {
                has_local: true,
                local_blocks: blocks.iter().map(|local| local.bucket_id().to_string()).collect(),
                ..Default::default()
            };
            Ok(Some(catalog))
        })
    }

    fn label_names(
        &self,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        Box::pin(self.names(matchers, range, limit))
    }

    fn label_values(
        &self,
        name: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        Box::pin(self.values(name, matchers, range, limit))
    }

    fn exemplars(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'_, Result<Listed<ExemplarSeries>, SelectError>> {
        Box::pin(async move { self.find_exemplars(&selectors, range).await })
    }

    fn metadata(&self, family: Option<String>) -> BoxFuture<'_, Result<Listed<Metadata>, SelectError>> {
        Box::pin(async move { self.find_metadata(family.as_deref()).await })
    }
}

/// Turns an error from a local block into a warning, so that the query continues without the block. A limit error still
/// fails the query.
fn damaged(error: SelectError) -> Result<Warning, SelectError> {
    match error {
        SelectError::Limit(_) => Err(error),
        _ => Ok(Warning::from(error).context("a local block could not be read, its samples are missing")),
    }
}
