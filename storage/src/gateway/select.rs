//! Queries over one tenant's blocks.
//!
//! The index headers determine which series match. A first round of reads fetches their entries from all blocks
//! concurrently and joins series with equal labels; a second fetches their chunks. Large results are streamed in
//! batches as the client consumes them.

use super::{
    Shared,
    batch::RemoteSet,
    block_cursor::BlockCursor,
    choose::Chosen,
    coverage::{Read, is_uncut},
    failure::Failure,
    header::Header,
    merge::{CursorMerge, is_large},
    remote::RemoteBlock,
    resolutions::skipped_by,
    state::State,
    view::View,
};
use crate::{
    chunk::{aggregate::RESOLUTION_1H, windows::with_neighbours},
    index::{Index, IndexError},
    merge::external_labels::rewrite_matchers,
    warnings::Gaps,
};
use futures::{StreamExt as _, future::select};
use model::{
    error::Warning,
    external::TENANT_LABEL,
    matcher::{Matcher, Pace},
    metadata::Metadata,
    select::{
        BucketView, Catalog, ExemplarSeries, FirstTexts, IdentifiedSet, LabelList, Listed, Origin, Pending, Resolution,
        Select, SelectError, SelectRequest, SeriesSet,
    },
    tenant::Tenant,
    time::TimeRange,
};
use std::{
    collections::HashMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use ulid::Ulid;

/// The phrase that warnings use for a block that was skipped.
const A_BLOCK: &str = "a block";

/// How long a query waits for the sync that looks for the replacement of a missing block.
const RESYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The headers to read, each with its block and the time ranges to skip in that.
type Opened = Vec<(Arc<RemoteBlock>, Arc<Header>, Vec<TimeRange>)>;

/// The component that chose the blocks of a read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Choice {
    /// This gateway.
    Own,
    /// A querier chose the blocks from the block lists (catalogs) that gateways publish. It has already received the
    /// warnings that come with those lists.
    Assigned,
    /// The caller selected the blocks by ID, without consulting the block lists (catalogs) that gateways publish.
    Named,
}

/// Returns a resolution that prefers raw blocks but accepts any. Label lookups use it, because labels are the same at
/// every resolution.
pub(super) fn any_resolution() -> Resolution {
    Resolution::RAW.with_fallback(i64::MAX)
}

/// The blocks of one tenant.
pub(super) struct TenantBlocks {
    pub(super) shared: Arc<Shared>,
    pub(super) tenant: Tenant,
    pub(super) resolution: Resolution,
    pub(super) is_beside_receivers: bool,
}

impl Select for TenantBlocks {
    fn select(&self, request: SelectRequest) -> Pending<'_, Box<dyn SeriesSet>> {
        Box::pin(async move {
            let found = self.find(request, None).await?;
            Ok(Box::new(found) as Box<dyn SeriesSet>)
        })
    }

    fn select_identified(&self, request: &SelectRequest, key: u64) -> Option<Pending<'_, Box<dyn IdentifiedSet>>> {
        let request = request.clone();
        Some(Box::pin(async move {
            let found = self.find(request, Some(key)).await?;
            Ok(Box::new(found) as Box<dyn IdentifiedSet>)
        }))
    }

    fn catalog<'a>(&'a self, request: &'a SelectRequest) -> Pending<'a, Option<Catalog>> {
        Box::pin(async move { Ok(Some(self.list(request).await)) })
    }

    fn exemplars(&self, selectors: Vec<Vec<Matcher>>, range: TimeRange) -> Pending<'_, Listed<ExemplarSeries>> {
        Box::pin(async move { self.find_exemplars(&selectors, range).await })
    }

    fn metadata(&self, family: Option<String>) -> Pending<'_, Listed<Metadata>> {
        Box::pin(async move { self.find_metadata(family.as_deref()).await })
    }

    fn bucket_view(&self) -> Option<BucketView> {
        self.view()
    }

    fn label_names(&self, matchers: Vec<Matcher>, range: TimeRange, limit: usize) -> Pending<'_, LabelList> {
        Box::pin(async move { self.collect(None, &matchers, range, limit).await })
    }

    fn label_values(
        &self,
        name: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> Pending<'_, LabelList> {
        Box::pin(async move { self.collect(Some(&name), &matchers, range, limit).await })
    }
}

/// Returns a block's values of the label `name`, or its label names if `name` is `None`. `own` holds the matchers that
/// apply to series labels.
async fn labels_of<'b>(
    (block, index, deleted): (&'b RemoteBlock, &'b Index, &[u32]),
    name: Option<&str>,
    own: &[Matcher],
    pace: &mut Pace,
) -> Result<Vec<&'b str>, IndexError> {
    let Some(name) = name else {
        let mut names = index.names_except(own, deleted, pace).await?;
        if !names.is_empty() {
            names.extend(block.visible.iter().map(|(name, _)| name));
            names.sort_unstable();
            names.dedup();
        }
        return Ok(names);
    };
    match block.visible.get(name) {
        // An external label's value is returned only if some series matches.
        Some(value) => {
            let ids = index.matching_except(own, deleted, pace).await?;
            Ok(Vec::from_iter(ids.first().map(|_| value)))
        }
        None => index.values_except(name, own, deleted, pace).await,
    }
}

impl TenantBlocks {
    /// Returns the values of the label `name`, or all label names if it is `None`, from the blocks that overlap
    /// `range`.
    async fn collect(
        &self,
        name: Option<&str>,
        matchers: &[Matcher],
        range: TimeRange,
        limit: usize,
    ) -> Result<LabelList, SelectError> {
        let choose = |state: &State| state.chosen(&self.tenant, range, self.resolution.with_fallback(i64::MAX));
        let (mut blocks, warnings) = self.open_current(matchers, (range, range), Choice::Own, choose).await?;
        blocks.retain(|(block, ..)| block.meta().range().overlaps(range));
        let (mut found, mut pace) = (FirstTexts::new(limit), Pace::bounded());
        let gaps = Gaps::new(warnings);
        for (block, index, _) in &blocks {
            if let Some(own) = rewrite_matchers(matchers, &block.visible)
                && let Some(deleted) = gaps.tolerate(A_BLOCK, block.deleted_series(&self.shared, index).await)?
            {
                let texts = labels_of((block, index, deleted), name, &own, &mut pace).await;
                pace.check()?;
                let texts = gaps.tolerate(A_BLOCK, texts.map_err(|error| block.suspect_index(error)))?;
                let texts = texts.unwrap_or_default();
                found.add_sorted(texts.iter().copied())?;
                if pace.visit(texts.len()) {
                    pace.pause().await;
                }
            }
        }
        Ok(found.into_list(gaps.warnings()))
    }

    /// Opens the blocks that `choose` picks, and returns them with the warnings for `range`. If one has been found
    /// missing, a compactor may have replaced it, so the bucket is synced and the choice repeated.
    async fn open_current(
        &self,
        matchers: &[Matcher],
        (with_margin, range): (TimeRange, TimeRange),
        choice: Choice,
        choose: impl Fn(&State) -> Chosen + Send,
    ) -> Result<(Opened, Vec<Warning>), SelectError> {
        let read = Read {
            tenant: &self.tenant,
            matchers,
            range,
            overdue: self.shared.freshness.check(&*self.shared.env.clock).await,
            is_catalog: false,
        };
        self.shared.load(&self.tenant, with_margin).await;
        let mut may_retry = true;
        loop {
            let state = self.shared.state();
            let Chosen { mut blocks, skipped } = choose(&state);
            if matches!(choice, Choice::Own) {
                self.shared.skip_margin(&state, (with_margin, range), &mut blocks);
            }
            let mut warnings = match choice {
                Choice::Own if self.is_beside_receivers && is_uncut(range, self.shared.env.clock.now()) => {
                    state.block_warnings(&self.tenant, range, |_| false)
                }
                Choice::Own => {
                    // Keep the blocks that are read only in part. A local copy cannot replace such a block, because the
                    // querier leaves the copy out.
                    let partial = Vec::from_iter(blocks.extract_if(.., |block| skipped.contains_key(&block.ulid())));
                    let warnings = self.shared.narrow(&state, &read, &mut blocks).warnings;
                    if !partial.is_empty() {
                        blocks.extend(partial);
                        blocks.sort_by_key(|block| (block.meta().min_time, block.ulid()));
                    }
                    warnings
                }
                Choice::Assigned => Vec::new(),
                Choice::Named => [
                    state.warnings(&self.tenant, range),
                    Vec::from_iter(read.overdue.clone().map(Warning::from)),
                ]
                .concat(),
            };
            for block in &blocks {
                let losses = block.losses.iter().filter(|loss| loss.range().overlaps(range));
                let losses = losses.filter(|_| rewrite_matchers(matchers, &block.visible).is_some());
                warnings.extend(losses.map(|loss| loss.warning()));
            }
            let opened = self.open(blocks.clone(), skipped, matchers, &mut warnings).await?;
            blocks.retain(|block| block.status.missing.load(Ordering::Relaxed));
            if !std::mem::take(&mut may_retry) || blocks.is_empty() {
                return Ok((opened, warnings));
            }
            self.resync_briefly(&blocks).await;
        }
    }

    /// Runs [`Self::resync`] with a timeout. Then flags the `missing` blocks, so that later queries do not wait for
    /// another sync because of them.
    pub(super) async fn resync_briefly(&self, missing: &[Arc<RemoteBlock>]) {
        select(
            Box::pin(self.resync(missing)),
            self.shared.env.clock.sleep(RESYNC_TIMEOUT),
        )
        .await;
        missing
            .iter()
            .for_each(|block| block.status.resynced.store(true, Ordering::Relaxed));
    }

    /// Syncs with the bucket, unless each of the `missing` blocks has already triggered a sync.
    async fn resync(&self, missing: &[Arc<RemoteBlock>]) {
        let _resyncing = self.shared.resyncing.lock().await;
        if missing
            .iter()
            .any(|block| !block.status.resynced.load(Ordering::Relaxed))
        {
            // Ignore a failed sync: the query then warns about the missing blocks.
            let _ = self.shared.sync().await;
            missing
                .iter()
                .for_each(|block| block.status.resynced.store(true, Ordering::Relaxed));
        }
    }

    /// Loads the headers of the blocks whose external labels match. A block whose header cannot be fetched is skipped
    /// with a warning.
    async fn open(
        &self,
        blocks: Vec<Arc<RemoteBlock>>,
        skipped: HashMap<Ulid, Vec<TimeRange>>,
        matchers: &[Matcher],
        warnings: &mut Vec<Warning>,
    ) -> Result<Opened, SelectError> {
        let mut shards = Vec::new();
        for block in blocks {
            let own = rewrite_matchers(matchers, &block.visible);
            shards.extend(
                own.iter()
                    .flat_map(|own| block.shards_for(own))
                    .map(|shard| (Arc::clone(&block), shard)),
            );
        }
        let opened = shards.into_iter().map(|(block, shard)| async move {
            block.status.wanted.store(true, Ordering::Relaxed);
            let header = self.shared.header(&block.known, shard).await;
            block.status.wanted.store(header.is_err(), Ordering::Relaxed);
            (block, header)
        });
        let in_flight = self.shared.settings.loads_in_flight.max(1);
        let mut opened = futures::stream::iter(opened).buffered(in_flight);
        let mut found = Vec::new();
        while let Some((block, header)) = opened.next().await {
            match header {
                Ok(index) => {
                    let skipped = skipped.get(&block.ulid()).cloned().unwrap_or_default();
                    found.push((block, index, skipped));
                }
                Err(failure) if failure.kind == Failure::LOCAL => {
                    return Err(SelectError::Limit(failure.cause.because(failure.reason)));
                }
                Err(failure) => {
                    // Do not trigger a sync if the bucket is unresponsive, since listing it would fail too.
                    block
                        .status
                        .missing
                        .fetch_or(!self.shared.reads.is_unresponsive(), Ordering::Relaxed);
                    let (ulid, reason) = (block.ulid(), failure.reason);
                    warnings.push(format!("block {ulid} is missing from the result: {reason}").into());
                }
            }
        }
        Ok(found)
    }

    pub(super) fn resolution_for(&self, request: &SelectRequest) -> Resolution {
        match request.labels_only {
            true => any_resolution(),
            false => self.resolution.for_selector(&request.hints),
        }
    }

    /// Finds the matching series and their chunk references, in label order. With a `key`, also computes series
    /// identities.
    async fn find(&self, mut request: SelectRequest, key: Option<u64>) -> Result<RemoteSet, SelectError> {
        let resolution = self.resolution_for(&request);
        // As in Thanos, tenant matchers among the block matchers apply to a block's external label, never to series.
        let on_tenant = Vec::from_iter(request.blocks.extract_if(.., |matcher| *matcher.name == *TENANT_LABEL));
        let has_tenant = |block: &Arc<RemoteBlock>| {
            (on_tenant.iter()).all(|matcher| matcher.matches(block.visible.get(TENANT_LABEL).unwrap_or("")))
        };
        let choose = |state: &State| {
            if request.blocks.is_empty() {
                let mut chosen = state.chosen(&self.tenant, request.range, resolution);
                chosen.blocks.retain(has_tenant);
                return chosen;
            }
            // The caller has already chosen the blocks by ID, so no resolution is chosen here.
            let mut blocks = match request.origin() {
                None => state.overlapping(&self.tenant, request.range),
                // The querier may have chosen downsampled blocks just outside the range, so widen it.
                Some(_) => state.overlapping(&self.tenant, with_neighbours(request.range, RESOLUTION_1H)),
            };
            blocks.retain(|block| block.meta().resolution() <= resolution.max_ms());
            blocks.retain(|block| has_tenant(block) && request.includes_bucket_block(&block.lineage().block.id));
            let skipped = |block: &Arc<RemoteBlock>| (block.ulid(), skipped_by(&request, &block.lineage().block.id));
            let skipped = blocks.iter().map(skipped).collect();
            Chosen { blocks, skipped }
        };
        let choice = match request.origin() {
            Some(Origin::Local) => None,
            Some(Origin::Bucket) => Some(Choice::Assigned),
            None if request.blocks.is_empty() => Some(Choice::Own),
            None => Some(Choice::Named),
        };
        let (opened, warnings) = match choice {
            Some(choice) => {
                self.open_current(&request.matchers, (request.range, request.needed()), choice, choose)
                    .await?
            }
            None => Default::default(),
        };
        let gaps = Arc::new(Gaps::new(warnings));
        let mut cursors = open_cursors(&opened, &request.matchers, &gaps).await?;
        let mut lease = None;
        if is_large(&cursors, &self.shared.settings)? {
            // Release the cursors' memory while waiting for admission.
            let blocks = cursors.len();
            drop(cursors);
            lease = Some(self.shared.admission.enter(blocks).await);
            cursors = open_cursors(&opened, &request.matchers, &gaps).await?;
        }
        drop(opened);
        let blocks = cursors
            .iter()
            .map(|cursor| (cursor.block.clone(), cursor.index.clone()))
            .collect();
        let shape = (request.labels_only, request.limit, request.range);
        let view = View::new(&request, key);
        let mut cursors = CursorMerge::new(self.shared.clone(), request, cursors, lease)?;
        cursors.read().await?;
        cursors.mark_idle();
        Ok(RemoteSet::new(cursors, view, blocks, gaps, shape))
    }
}

/// Opens a cursor over the matching series of each block.
async fn open_cursors(
    blocks: &Opened,
    matchers: &[Matcher],
    gaps: &Arc<Gaps>,
) -> Result<Vec<BlockCursor>, SelectError> {
    let (mut cursors, mut pace) = (Vec::with_capacity(blocks.len()), Pace::bounded());
    for (block, index, skipped) in blocks {
        if let Some(own) = rewrite_matchers(matchers, &block.visible) {
            let cursor = BlockCursor::open(
                block.clone(),
                cursors.len(),
                index.clone(),
                &own,
                gaps.clone(),
                &mut pace,
            )
            .await;
            pace.check()?;
            if let Some(mut cursor) = gaps.tolerate(A_BLOCK, cursor)? {
                cursor.skipped.clone_from(skipped);
                cursors.push(cursor);
            }
        }
    }
    Ok(cursors)
}
