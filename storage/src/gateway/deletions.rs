//! Creates, cancels and lists the deletion requests of the bucket.

use super::{Gateway, GatewaySettings, Shared, streams::Streams, sync::Inventory};
use crate::{
    block::{
        BlockInfo,
        extras::{EXEMPLARS_FILE, METADATA_FILE, content_span, listed_size, pages_of, read_metadata},
    },
    bucket::{
        BucketError, CORRECTION_TIME_MS, Corrections, DELETIONS_DIR, Decision, DeletionRequest, DeletionState,
        ManifestBlock, PORTIONS_DIR, StoredDeletion, block_object, cancel_deletion, list_deletion_parts,
        list_deletions, list_tenant_deletions, read_decision, undo_staging_of, write_deletion,
    },
};
use futures::{StreamExt as _, TryStreamExt as _};
use model::{
    admin::{Cancellation, DeletionReport, Rest},
    external::rewrite_selectors,
    matcher::{MatchOp, Matcher},
    metadata::Families,
    sample::SampleBuffer,
    select::{BLOCK_ID, SelectError, SelectRequest, SelectTenants as _},
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use object_store::path::Path;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use ulid::Ulid;

/// Maximum number of deletion requests that one tenant may have in the bucket. Every reader keeps all of them in
/// memory.
const TENANT_REQUESTS_MAX: usize = 10_000;

/// How long a request must have been final before it may be removed. Requests that apply to no block are removed when
/// their tenant reaches the request limit.
const SPENT_AFTER_MS: i64 = 24 * 3_600_000;

/// Limits on the samples that stay deleted after a cancellation because they were overwritten in the meantime: the
/// number of series, and the number of distinct time intervals.
const REPLACED_SERIES_MAX: usize = 10_000;
const REPLACED_INTERVALS_MAX: usize = 100;

/// The number of metadata files that a purge reads at once.
const METADATA_READS: usize = 8;

impl Gateway {
    /// Extends `request` to the blocks that may hold matching samples, and stores it even if there is none. The
    /// deletion must already have been sent to every ingester.
    pub async fn store_deletion(&self, request: &DeletionRequest) -> Result<Rest, String> {
        let shared = &self.shared;
        let (known, mut rest) = shared.sync_for_deletion().await?;
        let request = shared.covering(&known, request.without_blocks(), request.requested_range(), |_| true);
        rest.warnings.extend(shared.store(&request.await?).await?);
        Ok(rest)
    }

    /// Like [`Self::store_deletion`], for a deletion whose original request is stored by another node, perhaps in
    /// another bucket. Stores an additional request that extends the deletion to the matching blocks of this bucket, if
    /// there are any.
    pub async fn store_deletion_part(&self, request: &DeletionRequest) -> Result<Rest, String> {
        let shared = &self.shared;
        let (known, mut rest) = shared.sync_for_deletion().await?;
        let part = request.part(shared.new_id(request.created()));
        let part = shared
            .covering(&known, part, request.requested_range(), |_| true)
            .await?;
        if !part.is_idle() {
            rest.warnings.extend(shared.store(&part).await?);
        }
        Ok(rest)
    }

    /// Applies a deletion that this node missed to further blocks: the `local` blocks, which the node has uploaded
    /// since, and also all blocks older than the deletion if this bucket never received its request. Blocks to which it
    /// already applies are skipped.
    pub async fn extend_deletion(&self, missed: &DeletionRequest, local: &BTreeSet<Ulid>) -> Result<(), String> {
        let shared = &self.shared;
        let (known, _) = shared.sync_for_deletion().await?;
        let parts = shared.parts_of(missed.tenant(), missed.deletion_id()).await?;
        let is_unknown = !parts.iter().any(|part| part.request.id() == missed.deletion_id());
        let is_wanted = |meta: &BlockInfo| {
            let first = meta.compaction.sources.iter().min().unwrap_or(&meta.ulid);
            let is_earlier = is_unknown && first.timestamp_ms() <= missed.id().timestamp_ms();
            (is_earlier || local.contains(&meta.ulid)) && !parts.iter().any(|part| part.request.covers(meta))
        };
        let part = missed.part(shared.new_id(missed.created()));
        let part = shared.covering(&known, part, missed.written_range(), is_wanted).await?;
        if !part.is_idle() && !parts.iter().any(|part| part.state == DeletionState::Cancelled) {
            shared.store(&part).await?;
        }
        Ok(())
    }

    /// Returns the stored requests that make up the tenant's deletion `id`: the original and any that extend it to more
    /// blocks.
    pub async fn deletion_parts(&self, tenant: &Tenant, id: Ulid) -> Result<Vec<StoredDeletion>, String> {
        self.shared.parts_of(tenant.as_str(), id).await
    }

    /// Cancels the tenant's deletion `id` in the bucket, and serves its samples again.
    pub async fn cancel_deletion(
        &self,
        tenant: &Tenant,
        id: Ulid,
        decision: &Decision,
    ) -> Result<Cancellation, String> {
        let (shared, text) = (&self.shared, |error: BucketError| error.to_string());
        let (known, _) = shared.sync_for_deletion().await?;
        let parts = shared.parts_of(tenant.as_str(), id).await?;
        for part in parts.iter().filter(|part| part.state == DeletionState::Undecided) {
            let is_applied = |meta: &&BlockInfo| part.request.covers(meta) && !part.request.is_pending_for(meta);
            if let Some(meta) = known.iter().map(|block| &block.meta).find(is_applied) {
                return Ok(Cancellation::Refused(format!(
                    "deletion {id} is final: a compactor of an earlier release has applied it to block {}",
                    meta.ulid
                )));
            }
        }
        let cancelled = cancel_deletion(&*shared.bucket, tenant, id, decision).await;
        let mut rest = match cancelled.map_err(text)? {
            Cancellation::Done(rest) => rest,
            other => return Ok(other),
        };
        let listed = shared.sync_listing().await.map_err(text)?;
        // Read back the stored cancellation record, because an earlier attempt to cancel may have written it with other
        // corrections.
        let decision = read_decision(&*shared.bucket, id).await.map_err(text)?;
        let is_recent = |decision: &Decision| shared.env.clock.now() < decision.at.saturating_add(CORRECTION_TIME_MS);
        if let Some(decision) = decision.filter(is_recent) {
            for part in &parts {
                rest.undone.extend(
                    self.delete_replaced(&listed, tenant, &part.request, &decision.corrections)
                        .await?,
                );
            }
        }
        let unmarked = known.iter().filter(|block| block.deletion_time.is_none());
        let live: BTreeSet<&Ulid> = unmarked
            .flat_map(|block| block.meta.compaction.sources.iter().chain([&block.meta.ulid]))
            .collect();
        let undecided = parts.iter().filter(|part| part.state == DeletionState::Undecided);
        let mut sources = undecided.flat_map(|part| part.request.covered_sources());
        rest.warnings
            .extend(sources.find(|source| !live.contains(source)).map(|source| {
                format!("block {source} has expired or was removed since the deletion; its samples are not restored")
            }));
        Ok(Cancellation::Done(rest))
    }

    /// Deletes the old samples that `corrections` overwrote from the blocks of a cancelled request, so that the
    /// cancellation does not restore them. Returns what is left undone if a limit is exceeded.
    async fn delete_replaced(
        &self,
        known: &[Arc<ManifestBlock>],
        tenant: &Tenant,
        cancelled: &DeletionRequest,
        corrections: &Corrections,
    ) -> Result<Option<String>, String> {
        let found = self.find_replaced(tenant, cancelled, corrections).await;
        let replaced = match found {
            Ok(replaced) => replaced,
            Err(SelectError::Limit(reason)) => {
                return Ok(Some(format!(
                    "samples that were written since the deletion do not take precedence in the bucket: {reason}"
                )));
            }
            Err(error) => return Err(error.to_string()),
        };
        let shared = &self.shared;
        for ((min, max), selectors) in replaced {
            let range = TimeRange::new(min, max);
            let request = DeletionRequest::new(shared.new_id(shared.env.clock.now()), tenant, &selectors, range);
            let request = shared
                .covering(known, request, range, |meta| cancelled.covers(meta))
                .await?;
            shared.store(&request).await?;
        }
        Ok(None)
    }

    /// Finds the samples that `corrections` replace. Maps each time interval of such samples to selectors that match
    /// exactly the affected series.
    async fn find_replaced(
        &self,
        tenant: &Tenant,
        cancelled: &DeletionRequest,
        corrections: &Corrections,
    ) -> Result<BTreeMap<(i64, i64), Vec<Vec<Matcher>>>, SelectError> {
        let (mut replaced, mut count) = (BTreeMap::<_, Vec<_>>::new(), 0);
        let Some(range) = corrections.span().map(|span| span.intersect(cancelled.range())) else {
            return Ok(replaced);
        };
        let mut blocks = self.blocks_of(tenant);
        blocks.retain(|meta| meta.resolution() == 0 && meta.range().overlaps(range) && cancelled.covers(meta));
        if blocks.is_empty() || range.is_empty() {
            return Ok(replaced);
        }
        let ids: Vec<String> = blocks.iter().map(|meta| meta.ulid.to_string()).collect();
        let (select, mut seen) = (self.tenant(tenant), BTreeSet::new());
        for matchers in cancelled.matchers()? {
            let mut request = SelectRequest::new(matchers.clone(), range);
            request.blocks = vec![Matcher::new(MatchOp::Regex, BLOCK_ID, &ids.join("|"))?];
            let (mut set, mut found) = (select.select(request).await?, Vec::new());
            while let Some(batch) = set.next().await {
                for series in batch?
                    .into_iter()
                    .filter(|series| corrections.has_series(&series.labels))
                {
                    let mut samples = SampleBuffer::default();
                    series.samples.read(range, &mut samples)?;
                    let intervals = corrections.replaced(&series.labels, &samples);
                    if !intervals.is_empty() && seen.insert(series.labels.clone()) {
                        found.push((series.labels, intervals));
                    }
                }
            }
            drop(set);
            for (labels, intervals) in found {
                count += 1;
                let mut exact: Vec<Matcher> = labels.iter().map(|(name, value)| Matcher::equal(name, value)).collect();
                let names = select.label_names(exact.clone(), range, 0).await?.items;
                let absent = names.iter().filter(|name| labels.get(name).is_none());
                exact.extend(absent.map(|name| Matcher::equal(name, "")));
                for interval in intervals {
                    replaced
                        .entry((interval.min, interval.max))
                        .or_default()
                        .push(exact.clone());
                    if count > REPLACED_SERIES_MAX || replaced.len() > REPLACED_INTERVALS_MAX {
                        return Err(SelectError::limit(format!(
                            "they differ in more than {REPLACED_SERIES_MAX} series or {REPLACED_INTERVALS_MAX} intervals"
                        )));
                    }
                }
            }
        }
        Ok(replaced)
    }

    /// The tenant's deletions in the bucket, cancelled ones included, oldest first.
    pub async fn deletion_reports(&self, tenant: &Tenant) -> Result<Vec<DeletionReport>, String> {
        let (shared, text) = (&self.shared, |error: BucketError| error.to_string());
        let known = shared.sync_listing().await.map_err(text)?;
        let stored = list_tenant_deletions(&*shared.bucket, tenant.as_str())
            .await
            .map_err(text)?;
        let loose = match stored.iter().any(|stored| stored.request.is_purge()) {
            true => shared.loose_objects(tenant).await?,
            false => Vec::new(),
        };
        let mut deletions = BTreeMap::<_, Vec<_>>::new();
        for part in &stored {
            deletions.entry(part.request.deletion_id()).or_default().push(part);
        }
        let report = |parts: Vec<&StoredDeletion>| {
            let mut report = parts[0].request.report(parts[0].state, shared.env.clock.now());
            if !report.is_cancelled {
                let is_pending = |meta: &BlockInfo| parts.iter().any(|part| part.request.is_pending_for(meta));
                report.status.pending_blocks = known.iter().filter(|block| is_pending(&block.meta)).count();
            }
            if report.is_purge && !report.is_cancelled {
                let earlier = loose.iter().filter(|(begun, _)| *begun <= report.status.created);
                report.remains = earlier.map(|(_, text)| text.clone()).collect();
            }
            report
        };
        Ok(deletions.into_values().map(report).collect())
    }
}

/// Builds a request that extends a deletion to those blocks in `copies` that it would have applied to if they had been
/// in the bucket. Returns `None` if there are none.
///
/// `parts` are the deletion's existing requests, `known` are all blocks of the bucket, and `random` is the random part
/// of the new ID.
pub fn part_for_copies(
    parts: &[&DeletionRequest],
    copies: &[&BlockInfo],
    known: &[&BlockInfo],
    settings: &GatewaySettings,
    random: u128,
) -> Result<Option<DeletionRequest>, String> {
    let Some(first) = parts.first() else { return Ok(None) };
    let (range, mut span) = (first.requested_range(), None::<TimeRange>);
    let mut part = first.part(Ulid::from_parts(first.id().timestamp_ms(), random));
    let selectors = first.matchers().map_err(|error| error.to_string())?;
    let streams = Streams::new(settings, &settings.replica_labels, known.iter().copied());
    for meta in copies.iter().filter(|meta| content_span(meta).overlaps(range)) {
        let owner = streams.owner(meta).ok();
        let Some((_, visible)) = owner.filter(|(owner, _)| owner.as_str() == first.tenant()) else {
            continue;
        };
        if !parts.iter().any(|part| part.names(meta)) && !rewrite_selectors(selectors, &visible).is_empty() {
            part.cover(meta, visible.iter().map(|(name, _)| name.to_owned()).collect());
            let (held, before) = (content_span(meta), span.unwrap_or(content_span(meta)));
            span = Some(TimeRange::new(before.min.min(held.min), before.max.max(held.max)));
        }
    }
    Ok(span.map(|span| {
        part.narrow(range.intersect(span));
        part
    }))
}

impl Shared {
    /// Syncs by listing the bucket, and returns its blocks.
    async fn sync_listing(&self) -> Result<Vec<Arc<ManifestBlock>>, BucketError> {
        let mut ledger = self.syncing.lock().await;
        self.begin(&mut ledger);
        Box::pin(self.list(&mut ledger, false)).await?;
        Ok(ledger.inventory.known.values().cloned().collect())
    }

    /// Syncs before a request is made or cancelled. Returns the bucket's blocks, and names the unreadable ones.
    async fn sync_for_deletion(&self) -> Result<(Vec<Arc<ManifestBlock>>, Rest), String> {
        let known = self.sync_listing().await.map_err(|error| error.to_string())?;
        if self.state().is_emptied {
            return Err("the bucket is unexpectedly empty".to_owned());
        }
        let undone =
            |ulid| format!("block {ulid} is unreadable and was not included; repair it and repeat the request");
        Ok((
            known,
            Rest::undone(self.unidentified().into_iter().map(undone).collect()),
        ))
    }

    /// The unreadable blocks whose tenant is not known.
    fn unidentified(&self) -> Vec<Ulid> {
        let state = self.state();
        let unreadable = state.unreadable.iter();
        let unidentified = unreadable.filter(|(_, block)| block.tenant.is_none() && !block.foreign);
        unidentified.map(|(ulid, _)| *ulid).collect()
    }

    /// Describes the objects that no deletion request can cover and that may hold the tenant's samples, each with the
    /// time at which it was begun.
    async fn loose_objects(&self, tenant: &Tenant) -> Result<Vec<(Timestamp, String)>, String> {
        let (mut loose, time) = (Vec::new(), |ulid: Ulid| ulid.timestamp_ms() as Timestamp);
        if let Some(&ulid) = self.syncing.lock().await.incomplete.first() {
            let remedy = "the compactor removes it after 48 hours without a change";
            loose.push((
                time(ulid),
                format!("the upload of block {ulid} is incomplete; {remedy}"),
            ));
        }
        if let Some(&ulid) = self.unidentified().first() {
            let remedy = "remove it, or repair it and repeat the request";
            loose.push((time(ulid), format!("block {ulid} is unreadable; {remedy}")));
        }
        let staging = [
            (Path::from(PORTIONS_DIR), "the compactor removes them"),
            (undo_staging_of(tenant.as_str()), "repeat the request"),
        ];
        for (prefix, remedy) in staging {
            let listed: Result<Vec<_>, _> = self.bucket.list(Some(&prefix)).try_collect().await;
            let listed = listed.map_err(|error| format!("list {prefix}: {error}"))?;
            let oldest = listed
                .iter()
                .map(|object| object.last_modified.timestamp_millis())
                .min();
            loose.extend(oldest.map(|at| (at, format!("the bucket has staged blocks in {prefix}/; {remedy}"))));
        }
        Ok(loose)
    }

    /// Whether the block has metadata of one of `families`, or its metadata cannot be read.
    async fn may_describe(&self, meta: &BlockInfo, families: &Families) -> bool {
        let Some(size) = listed_size(meta, METADATA_FILE) else {
            return false;
        };
        let Ok(file) = self.reads.range(&block_object(meta.ulid, METADATA_FILE), 0..size).await else {
            return true;
        };
        let Ok(pages) = pages_of(&file) else { return true };
        pages.iter().any(|page| {
            let entries = read_metadata(page, page.within(&file));
            !entries.is_ok_and(|entries| entries.iter().all(|entry| !families.contains(&entry.family)))
        })
    }

    fn new_id(&self, at: i64) -> Ulid {
        let random = u128::from(self.env.rng.next_u64()) << 64 | u128::from(self.env.rng.next_u64());
        Ulid::from_parts(at.max(0) as u64, random)
    }

    async fn parts_of(&self, tenant: &str, id: Ulid) -> Result<Vec<StoredDeletion>, String> {
        let parts = list_deletion_parts(&*self.bucket, tenant, id).await;
        parts.map_err(|error| error.to_string())
    }

    /// Removes purged blocks from the known blocks; called when a listing is empty. A purge leaves no deletion mark, so
    /// the empty bucket would otherwise be mistaken for an unmounted directory.
    pub(super) async fn forget_purged(&self, inventory: &mut Inventory) {
        if !inventory.known.is_empty()
            && let Ok(mut purges) = list_deletions(&*self.bucket).await
        {
            purges.retain(|request| request.is_purge());
            let is_purged = |meta: &BlockInfo| purges.iter().any(|purge| purge.covers(meta));
            inventory.known.retain(|_, block| !is_purged(&block.meta));
        }
    }

    /// Writes a deletion request to the bucket and syncs, so that this gateway applies it. Returns a warning if the
    /// sync fails.
    async fn store(&self, request: &DeletionRequest) -> Result<Option<String>, String> {
        let (id, tenant) = (request.id(), request.tenant());
        self.make_room(tenant).await?;
        let written = write_deletion(&*self.bucket, request).await;
        written.map_err(|error| error.to_string())?;
        tracing::info!(request = %id, tenant, "stored a deletion request in the bucket");
        let warning = |error| format!("deletion request {id} is stored and takes effect at the next sync: {error}");
        Ok(self.sync().await.err().map(warning))
    }

    async fn make_room(&self, tenant: &str) -> Result<(), String> {
        let requests = self.syncing.lock().await.inventory.deletions.clone();
        let mut count = requests.iter().filter(|request| request.tenant() == tenant).count();
        if count >= TENANT_REQUESTS_MAX {
            let before = self.env.clock.now().saturating_sub(SPENT_AFTER_MS);
            let stored = list_tenant_deletions(&*self.bucket, tenant).await;
            for stored in stored.map_err(|error| error.to_string())? {
                let request = &stored.request;
                let is_spent = request.cancellable_until().unwrap_or(request.created()) < before;
                if request.is_idle() && is_spent {
                    stored.remove(&*self.bucket).await.map_err(|error| error.to_string())?;
                    count = count.saturating_sub(usize::from(stored.state != DeletionState::Cancelled));
                }
            }
        }
        match count < TENANT_REQUESTS_MAX {
            true => Ok(()),
            false => Err(format!(
                "the tenant has {TENANT_REQUESTS_MAX} deletion requests; remove applied ones from {DELETIONS_DIR}/"
            )),
        }
    }

    /// Makes `request` apply to the `known` blocks of its tenant that `is_wanted` accepts and that may hold matching
    /// samples in `range`. This includes blocks that this gateway does not serve.
    async fn covering(
        &self,
        known: &[Arc<ManifestBlock>],
        mut request: DeletionRequest,
        range: TimeRange,
        is_wanted: impl Fn(&BlockInfo) -> bool,
    ) -> Result<DeletionRequest, String> {
        let selectors = request.matchers().map_err(|error| error.to_string())?.to_vec();
        let ha_labels = self.ha_labels.read().clone();
        let streams = Streams::new(&self.settings, &ha_labels, known.iter().map(|block| &block.meta));
        let served: BTreeSet<Ulid> = self.state().blocks().map(|block| block.ulid()).collect();
        let (mut span, mut unaffected) = (None::<TimeRange>, Vec::new());
        let (families, mut own_blocks) = (request.families(), Vec::new());
        for block in known {
            let meta = &block.meta;
            let is_in_range = content_span(meta).overlaps(range);
            if (!is_in_range && families.is_empty()) || !is_wanted(meta) {
                continue;
            }
            let owner = streams.owner(meta).ok();
            let Some((_, visible)) = owner.filter(|(owner, _)| owner.as_str() == request.tenant()) else {
                continue;
            };
            own_blocks.push(meta);
            if !is_in_range {
                continue;
            }
            let own = rewrite_selectors(&selectors, &visible);
            let mut may_match = !own.is_empty();
            // Use the index to skip blocks without a matching series, unless the block has exemplars: those can outlast
            // their series' entry in the index.
            if may_match && listed_size(meta, EXEMPLARS_FILE).is_none() && served.contains(&meta.ulid) {
                may_match = self.may_match(block, &own).await;
            }
            if may_match {
                request.cover(meta, visible.iter().map(|(name, _)| name.to_owned()).collect());
                let (held, before) = (content_span(meta), span.unwrap_or(content_span(meta)));
                span = Some(TimeRange::new(before.min.min(held.min), before.max.max(held.max)));
            } else {
                unaffected.push(meta);
            }
        }
        // Every block has the metadata of all families that its writer knew, with or without their series.
        if !families.is_empty() {
            let reads = Vec::from_iter(own_blocks.iter().map(|meta| self.may_describe(meta, &families)));
            let found: Vec<bool> = futures::stream::iter(reads).buffered(METADATA_READS).collect().await;
            for (meta, _) in own_blocks.iter().zip(found).filter(|(_, is_found)| *is_found) {
                request.note_described(meta);
            }
        }
        // Narrow the request to the time span of the blocks that it applies to. Otherwise, if a compactor that ignores
        // deletion requests merged later samples into these blocks, an open-ended range would delete those samples too.
        request.narrow(span.map_or(request.shown_range(), |span| range.intersect(span)));
        if request.has_blocks() && request.cancellable_until().is_some() {
            let range = request.range();
            unaffected.retain(|meta| meta.range().overlaps(range));
            unaffected.into_iter().for_each(|meta| request.note_unaffected(meta));
        }
        Ok(request)
    }
}
