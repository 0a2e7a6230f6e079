//! Bucket sync: discovers blocks, decides which to serve, and records why the others are not served.
//!
//! The first sync trusts the bucket's index, so that blocks are served without a listing. Every other sync lists the
//! bucket, reads the `meta.json` of new blocks and serves them immediately, then loads the index headers of the newest
//! blocks.

use super::{
    Shared,
    all_tenants::StoredView,
    choose::replaced,
    coverage::recent_writers,
    failure::Failure,
    header::{header_id, shards_of},
    history::anchors,
    remote::RemoteBlock,
    state::{Hidden, State, UnreadableBlock},
    streams::Streams,
};
use crate::{
    block::{BlockMeta, CHUNKS_DIR, META_FILE, is_segment_name, segment_name},
    bucket::{
        BlockDeletions, BlockListing, BucketError, DeletionMark, DeletionRequest, ManifestBlock, Vanished,
        index::Index, list_blocks, list_deletion_ids, read_deletion, read_mark, read_meta,
    },
};
use futures::StreamExt as _;
use model::{time::TimeRange, time::Timestamp};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
};
use ulid::Ulid;

/// Maximum concurrent reads of `meta.json` files and marks.
const READS_IN_FLIGHT: usize = 32;

/// How long a bucket that has suddenly become empty is assumed to be misconfigured, such as an unmounted directory. A
/// bucket that is really in use would receive a new block well within this time.
const EMPTY_GRACE_MS: i64 = 24 * 3_600_000;

/// The estimated memory of a block's metadata, without its sources.
const BLOCK_BYTES: usize = 3 << 10;

/// The result of a sync.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SyncReport {
    /// Number of served blocks.
    pub blocks: usize,
    /// Number of newly served blocks.
    pub added: usize,
    /// Number of blocks that are no longer served.
    pub dropped: usize,
    /// Number of unreadable blocks.
    pub aside: usize,
    /// Number of blocks with an incomplete upload.
    pub partial: usize,
    /// Number of downsampled blocks that are not served. Always 0, because downsampled blocks are served.
    pub left_out: usize,
    /// Number of valid blocks that are not served; see [`Hidden`].
    pub hidden: usize,
    /// Whether the result comes from the bucket's index rather than a listing.
    pub from_manifest: bool,
}

/// State carried from one sync to the next, locked by the running sync.
#[derive(Default)]
pub(super) struct Ledger {
    /// Whether a sync has started.
    begun: bool,
    /// Whether a listing has ever succeeded.
    listed: bool,
    /// The time at which a bucket that had blocks was first found empty.
    emptied: Option<Timestamp>,
    /// Complete blocks whose `meta.json` has been read.
    pub(super) known: BTreeMap<Ulid, Arc<ManifestBlock>>,
    /// When `known` was last known to be right.
    known_at: Timestamp,
    vanished: Vanished,
    /// Deletion requests, ascending by id.
    pub(super) deletions: Vec<Arc<DeletionRequest>>,
    /// Deletion requests that cannot be read.
    unreadable_deletions: Vec<Ulid>,
    index: Index,
    /// Whether `index` has ever been read.
    indexed: bool,
    /// The files of metadata in the cache directory, each with the fingerprint of its blocks unless it is damaged.
    pub(super) saved: BTreeMap<String, Option<u64>>,
}

/// Whether and why a block is served, hidden or unreadable.
enum Verdict {
    Served(Arc<RemoteBlock>),
    Hidden(Hidden),
    Unreadable(UnreadableBlock),
}

impl Shared {
    /// See [`super::Gateway::sync`].
    pub(super) async fn sync(&self) -> Result<SyncReport, BucketError> {
        let mut ledger = self.syncing.lock().await;
        self.metrics.syncs.inc();
        let is_first = !std::mem::replace(&mut ledger.begun, true);
        if is_first {
            self.clean_temporary();
            self.headers.recall();
            self.recall(&mut ledger);
            let saved = Vec::from_iter(ledger.known.keys().copied());
            self.recall_history(&saved, || self.build_state(&ledger, &BTreeMap::new()));
        }
        self.give_up_disk_caches();
        let (started, started_at) = (self.env.clock.monotonic(), self.env.clock.now());
        let loaded = self.read_index(&mut ledger).await;
        if is_first && matches!(loaded, Ok(true)) && self.sync_deletions(&mut ledger).await.is_ok() {
            let mut state = self.build_state(&ledger, &BTreeMap::new());
            state.is_from_manifest = true;
            let report = SyncReport {
                from_manifest: true,
                ..SyncReport::default()
            };
            return Ok(self.install(state, report, &BTreeSet::new()));
        }
        let listing = async {
            loaded?;
            let listed = list_blocks(&*self.bucket).await?;
            // Keep the known deletion requests if the bucket is empty: it may be unmounted, and they still apply to the
            // known blocks.
            if !listed.is_empty() {
                self.sync_deletions(&mut ledger).await?;
            }
            Ok::<_, BucketError>(listed)
        };
        let mut listed = listing.await.inspect_err(|_| {
            self.metrics.sync_failures.inc();
            self.freshness.failed();
            if !ledger.listed {
                let mut state = State::clone(&self.state());
                state.is_unlisted = true;
                let before = served(&state);
                self.install(state, SyncReport::default(), &before);
            }
        })?;
        ledger.listed = true;
        // A block that has lost only its `meta.json` stays served, and stays in the index, from which it is repaired.
        for listing in listed.values_mut().filter(|listing| !listing.is_complete()) {
            let known = ledger.known.get(&listing.ulid).filter(|known| known.describes(listing));
            if let Some(size) = known.and_then(|known| known.files.get(META_FILE)) {
                listing.files.insert(META_FILE.to_owned(), *size);
            }
        }
        let all = listed.len();
        let complete: BTreeMap<Ulid, BlockListing> = listed
            .into_iter()
            .filter(|(_, listing)| listing.is_complete())
            .collect();
        let report = SyncReport {
            partial: all - complete.len(),
            ..SyncReport::default()
        };
        let before = served(&self.state());
        if complete.is_empty() {
            self.forget_purged(&mut ledger).await;
        }
        if complete.is_empty() && self.is_suspiciously_empty(&mut ledger) {
            let mut state = self.build_state(&ledger, &BTreeMap::new());
            state.is_emptied = true;
            self.freshness.listed(started, self.env.clock.monotonic());
            return Ok(self.install(state, report, &before));
        }
        ledger.emptied = None;
        let failures = self.refresh_metadata(&mut ledger, complete).await;
        self.review_vanished(&mut ledger).await;
        let state = self.build_state(&ledger, &failures);
        let unloaded = self
            .state()
            .unreadable
            .iter()
            .filter(|(_, block)| block.content.is_some())
            .map(|(ulid, _)| *ulid)
            .collect();
        self.install(state, report, &before);
        self.freshness.listed(started, self.env.clock.monotonic());
        self.save_metadata(&mut ledger);
        if !failures.values().any(|(_, failure)| failure.transient) {
            self.record_listing(started_at, &Vec::from_iter(ledger.known.keys().copied()));
        }
        let state = self.prepare(&unloaded).await;
        let report = self.install(state, report, &before);
        self.clean_cache(&ledger);
        if self.settings.writes_manifest && failures.is_empty() {
            let Ledger {
                index, known, vanished, ..
            } = &mut *ledger;
            if let Err(error) = index.write(&*self.bucket, known, vanished, self.env.clock.now()).await {
                tracing::warn!(%error, "cannot update the bucket's index; the next start will be slower");
            }
        }
        Ok(report)
    }

    /// Reads the deletion requests that are new, and forgets those that were removed.
    async fn sync_deletions(&self, ledger: &mut Ledger) -> Result<(), BucketError> {
        let ids = list_deletion_ids(&*self.bucket).await?;
        ledger.deletions.retain(|request| ids.contains(&request.id()));
        let is_new = |id: &Ulid| {
            ledger
                .deletions
                .binary_search_by_key(id, |request| request.id())
                .is_err()
        };
        let read = |id| async move { (id, read_deletion(&*self.bucket, id).await) };
        let reads: Vec<_> = ids.into_iter().filter(is_new).map(read).collect();
        let results: Vec<_> = futures::stream::iter(reads).buffered(READS_IN_FLIGHT).collect().await;
        let (mut new, mut unreadable) = (Vec::new(), Vec::new());
        for (id, result) in results {
            match result {
                Ok(request) => new.extend(request.map(Arc::new)),
                Err(error @ BucketError::Invalid { .. }) => {
                    tracing::error!(%error, "cannot read a deletion request; repair or remove it");
                    unreadable.push(id);
                }
                Err(error) => return Err(error),
            }
        }
        ledger.deletions.extend(new);
        ledger.deletions.sort_by_key(|request| request.id());
        ledger.unreadable_deletions = unreadable;
        Ok(())
    }

    /// Returns whether an empty bucket is probably the wrong one, such as an unmounted directory: it had blocks that
    /// were not marked for deletion.
    fn is_suspiciously_empty(&self, ledger: &mut Ledger) -> bool {
        let marked = |block: &Arc<ManifestBlock>| block.deletion_time.is_some();
        let blocks = ledger.known.values().filter(|block| !marked(block)).count();
        if blocks == 0 {
            return false;
        }
        let now = self.env.clock.now();
        if ledger.emptied.is_none() {
            tracing::error!(
                blocks,
                "the bucket is empty but had blocks before: check that it is the right one and that it is mounted; \
                 responses warn until it has blocks again, for at most a day"
            );
        }
        now.saturating_sub(*ledger.emptied.get_or_insert(now)) < EMPTY_GRACE_MS
    }

    /// Reads what has changed in the bucket's index. The first time, its blocks become the known ones; returns whether there
    /// were any.
    async fn read_index(&self, ledger: &mut Ledger) -> Result<bool, BucketError> {
        let (known, is_first) = (&ledger.known, !ledger.indexed);
        let keep = |block: Arc<ManifestBlock>| {
            let same = known.get(&block.meta.ulid).filter(|known| is_first && **known == block);
            is_first.then(|| same.cloned().unwrap_or(block))
        };
        let recorded = ledger.index.refresh(&*self.bucket, &mut ledger.vanished, &keep).await?;
        ledger.indexed = true;
        let Some(recorded) = recorded.filter(|_| is_first) else {
            return Ok(false);
        };
        (ledger.known, ledger.known_at) = (recorded.blocks, recorded.seen);
        Ok(true)
    }

    /// Updates `ledger` to match the listing. Returns the blocks whose `meta.json` cannot be read.
    async fn refresh_metadata(
        &self,
        ledger: &mut Ledger,
        complete: BTreeMap<Ulid, BlockListing>,
    ) -> BTreeMap<Ulid, (BlockListing, Failure)> {
        let now = self.env.clock.now();
        let seen = std::mem::replace(&mut ledger.known_at, now);
        for (_, block) in ledger.known.iter().filter(|(ulid, _)| !complete.contains_key(ulid)) {
            ledger.vanished.suspect(block, seen, now);
        }
        ledger.known.retain(|ulid, _| complete.contains_key(ulid));
        let reads = complete.into_values().map(|listing| {
            let known = ledger.known.get(&listing.ulid).cloned();
            async { (listing.ulid, self.refresh_block(known, listing).await) }
        });
        let reads: Vec<_> = reads.collect();
        let mut reads = futures::stream::iter(reads).buffer_unordered(READS_IN_FLIGHT);
        let mut failures = BTreeMap::new();
        while let Some((ulid, outcome)) = reads.next().await {
            match outcome {
                Ok(block) => drop(ledger.known.insert(ulid, block)),
                Err(failure) => {
                    ledger.known.remove(&ulid);
                    failures.insert(ulid, failure);
                }
            }
        }
        failures
    }

    async fn review_vanished(&self, ledger: &mut Ledger) {
        let present = Vec::from_iter(
            ledger
                .known
                .values()
                .map(|block| (&block.meta, block.deletion_time.is_some())),
        );
        if let Err(error) = ledger
            .vanished
            .review(&*self.bucket, ledger.index.exists(), &present)
            .await
        {
            tracing::warn!(%error, "cannot tell whether missing blocks were removed on purpose");
        }
    }

    async fn refresh_block(
        &self,
        known: Option<Arc<ManifestBlock>>,
        listing: BlockListing,
    ) -> Result<Arc<ManifestBlock>, (BlockListing, Failure)> {
        let size = |files: &BTreeMap<String, u64>| files.get(META_FILE).copied();
        let known = known.filter(|known| size(&known.files) == size(&listing.files));
        let time = known.as_ref().and_then(|known| known.deletion_time);
        if let Some(known) = &known
            && known.files == listing.files
            && known.modified == listing.modified
            && time.is_some() == listing.is_marked_for_deletion()
        {
            return Ok(Arc::clone(known));
        }
        let meta = match known {
            Some(known) => Ok(known.meta.clone()),
            None => read_meta(&*self.bucket, listing.ulid).await,
        };
        let mark = match (listing.is_marked_for_deletion(), time) {
            (false, _) => Ok(None),
            (true, Some(time)) => Ok(Some(time)),
            (true, None) => read_mark::<DeletionMark>(&*self.bucket, listing.ulid)
                .await
                .map(|mark| mark.map(|mark| mark.deletion_time)),
        };
        let meta = match meta {
            Ok(meta) => meta,
            Err(error) => return Err((listing, error.into())),
        };
        let deletion_time = match mark {
            Ok(time) => time,
            // An invalid mark still shows the intent to delete. Treat its delay as expired.
            Err(BucketError::Invalid { .. }) => Some(0),
            // Keep serving the block until the mark can be read.
            Err(BucketError::Store { .. }) => None,
        };
        let BlockListing { files, modified, .. } = listing;
        Ok(Arc::new(ManifestBlock {
            modified,
            files,
            meta,
            deletion_time,
        }))
    }

    /// Classifies every known block and builds the new state, without accessing the bucket.
    fn build_state(&self, ledger: &Ledger, failures: &BTreeMap<Ulid, (BlockListing, Failure)>) -> State {
        let before = self.state();
        let served: BTreeMap<Ulid, &Arc<RemoteBlock>> = before.blocks().map(|block| (block.ulid(), block)).collect();
        let now = self.env.clock.now();
        let metas = || ledger.known.values().map(|block| &block.meta);
        let bytes = metas().map(|meta| BLOCK_BYTES + size_of_val(&meta.compaction.sources[..]));
        (self.metadata).set(bytes.chain(before.blocks().map(|block| block.lineage_bytes())).sum());
        let mut state = State {
            unreadable_deletions: ledger.unreadable_deletions.clone(),
            anchors: anchors(metas()),
            writers: recent_writers(metas(), now),
            stored_view: self.stored_view.get().cloned(),
            ..State::default()
        };
        let ha_labels = self.ha_labels.read();
        let streams = Streams::new(
            &self.settings,
            &ha_labels,
            ledger.known.values().map(|block| &block.meta),
        );
        for (ulid, block) in &ledger.known {
            let held = served.get(ulid).map(|held| Arc::clone(held));
            match self.classify(
                &streams,
                &ledger.deletions,
                block,
                held,
                before.unreadable.get(ulid),
                now,
            ) {
                Verdict::Served(block) => state.by_tenant.entry(block.tenant.clone()).or_default().push(block),
                Verdict::Hidden(why) => *state.hidden.entry(why).or_default() += 1,
                Verdict::Unreadable(unreadable) => drop(state.unreadable.insert(*ulid, unreadable)),
            }
        }
        let expected = ledger.vanished.expected.values().flatten();
        let expected = expected.map(|block| (block, "a restore has not brought it yet, or its backup lacks it"));
        let vanished = (ledger.vanished.blocks.values()).map(|block| (block, "it has vanished from the bucket"));
        for (block, reason) in vanished.chain(expected) {
            if self.exclusion(&block.meta, now).is_none()
                && let Ok((tenant, visible)) = streams.owner(&block.meta)
            {
                let reason = format!("{reason}; `narthex tools bucket verify` names the remedies");
                let (failure, owner) = (Failure::transient("vanished", reason), (tenant, block.meta.range()));
                let mut unreadable = UnreadableBlock::new(failure, block.listing(), Some(owner));
                unreadable.content = Some((visible, block.meta.compaction.sources.clone()));
                state.unreadable.insert(block.meta.ulid, unreadable);
            }
        }
        for (ulid, (listing, failure)) in failures {
            let unreadable = UnreadableBlock::new(failure.clone(), listing.clone(), None);
            state.unreadable.insert(*ulid, unreadable);
        }
        state
    }

    fn classify(
        &self,
        streams: &Streams<'_>,
        requests: &[Arc<DeletionRequest>],
        block: &Arc<ManifestBlock>,
        held: Option<Arc<RemoteBlock>>,
        unreadable: Option<&UnreadableBlock>,
        now: Timestamp,
    ) -> Verdict {
        if let Some(why) = self.hidden_reason(block, now) {
            return Verdict::Hidden(why);
        }
        let owner = match self.stored_view.get().map(Arc::as_ref) {
            Some(StoredView::Whole) => streams.owner_or_all(&block.meta),
            Some(StoredView::Own { .. }) | None => streams.owner(&block.meta),
        };
        if let (Some(view), Ok((tenant, _))) = (self.stored_view.get(), &owner)
            && view.excludes(tenant, &block.meta)
        {
            return Verdict::Hidden(Hidden::NotSelected);
        }
        let deletions = BlockDeletions::new(requests, &block.meta);
        if let (Some(held), Ok((_, visible)), Ok(deletions)) = (held, &owner, &deletions)
            && held.deletions == *deletions
            && held.is(block)
            && held.visible == *visible
        {
            return Verdict::Served(held);
        }
        let listing = block.listing();
        if let Some(unreadable) = unreadable.filter(|unreadable| !unreadable.transient && unreadable.listing == listing)
        {
            return Verdict::Unreadable(unreadable.clone());
        }
        let owner = match owner {
            Ok(owner) => owner,
            Err(failure) => {
                return Verdict::Unreadable(UnreadableBlock {
                    foreign: streams.is_foreign(&block.meta),
                    ..UnreadableBlock::new(failure, listing, None)
                });
            }
        };
        let deletions = deletions.map_err(|error| Failure {
            transient: true,
            ..error.into()
        });
        match segment_sizes(&listing).and_then(|segments| Ok((segments, deletions?))) {
            Ok((segments, deletions)) => Verdict::Served(Arc::new(RemoteBlock::new(
                Arc::clone(block),
                owner,
                segments,
                deletions,
            ))),
            Err(failure) => {
                let owner_and_range = (owner.0, block.meta.range());
                Verdict::Unreadable(UnreadableBlock::new(failure, listing, Some(owner_and_range)))
            }
        }
    }

    /// Returns the reason to hide a valid block, if any.
    fn hidden_reason(&self, block: &ManifestBlock, now: Timestamp) -> Option<Hidden> {
        let (meta, settings) = (&block.meta, &self.settings);
        let delay = settings.deletion_marks_delay.as_millis() as i64;
        let marked = block.deletion_time.map(|seconds| seconds.saturating_mul(1000));
        if marked.is_some_and(|marked| now.saturating_sub(marked) >= delay) {
            return Some(Hidden::Marked);
        }
        if block.listing().is_marked_no_query() {
            return Some(Hidden::NoQuery);
        }
        let source = meta.thanos.as_ref().map_or("", |thanos| &*thanos.source);
        // Compacted blocks skip the consistency delay, because their inputs are about to be deleted.
        let is_compacted =
            matches!(source, "compactor" | "compactor.repair" | "bucket.repair") || !meta.compaction.parents.is_empty();
        // Use the earlier of the two times, since the writer's or the store's clock may be ahead of ours.
        let made = i64::try_from(meta.ulid.timestamp_ms())
            .unwrap_or(i64::MAX)
            .min(block.modified);
        let consistency_delay = settings.consistency_delay.as_millis() as i64;
        if !is_compacted && consistency_delay > 0 && now.saturating_sub(made) < consistency_delay {
            return Some(Hidden::Fresh);
        }
        self.exclusion(meta, now)
    }

    /// Returns why the settings leave a block to other gateways, if they do.
    fn exclusion(&self, meta: &BlockMeta, now: Timestamp) -> Option<Hidden> {
        let settings = &self.settings;
        let min = settings.min_time.map_or(i64::MIN, |bound| bound.at(now));
        let max = settings.max_time.map_or(i64::MAX, |bound| bound.at(now));
        if !meta.range().overlaps(TimeRange::new(min, max)) {
            return Some(Hidden::Outside);
        }
        (!settings.selector.selects(meta)).then_some(Hidden::NotSelected)
    }

    /// Publishes `state` to queries, and reports how it differs from the blocks served `before` the sync.
    fn install(&self, mut state: State, mut report: SyncReport, before: &BTreeSet<Ulid>) -> SyncReport {
        for blocks in state.by_tenant.values_mut() {
            blocks.sort_by_key(|block| (block.meta().min_time, block.ulid()));
        }
        state.all.take();
        state.replaced = state.by_tenant.values().flat_map(|blocks| replaced(blocks)).collect();
        let now = served(&state);
        report.blocks = now.len();
        report.added = now.difference(before).count();
        report.dropped = before.difference(&now).count();
        report.aside = state.unreadable.len();
        report.hidden = state.hidden.values().sum();
        let previous = self.state();
        let (old, new) = (
            (&previous.by_tenant, &previous.replaced),
            (&state.by_tenant, &state.replaced),
        );
        state.reversals = previous.reversals.clone().after(old, new);
        for (ulid, block) in &state.unreadable {
            if previous
                .unreadable
                .get(ulid)
                .is_none_or(|known| known.reason != block.reason)
            {
                tracing::warn!(block = %ulid, reason = block.reason, "skipping an unreadable block");
            }
        }
        self.update_metrics(&state, &report);
        let is_known = state.is_from_manifest || !state.is_unlisted;
        *self.state.write() = Arc::new(state);
        if is_known {
            self.history.lock().recalled = None;
        }
        match report.from_manifest {
            true => self.freshness.installed_manifest(self.env.clock.monotonic()),
            false => self.freshness.installed(),
        }
        report
    }

    fn update_metrics(&self, state: &State, report: &SyncReport) {
        let metrics = &self.metrics;
        metrics.blocks.set(report.blocks as i64);
        metrics.blocks_partial.set(report.partial as i64);
        metrics.last_sync.set(self.env.clock.now() / 1000);
        let (memory, disk) = self.cache.sizes();
        metrics.cache_memory.set(memory as i64);
        metrics.cache_disk.set(disk as i64);
        for why in Hidden::ALL {
            let gauge = metrics.blocks_hidden.get_or_create(&[("reason", why.name())]);
            gauge.set(state.hidden(why) as i64);
        }
        for kind in Failure::KINDS {
            let count = state.unreadable.values().filter(|block| block.kind == kind).count();
            metrics
                .blocks_unreadable
                .get_or_create(&[("reason", kind)])
                .set(count as i64);
        }
    }

    /// Loads the headers of the newest blocks and of those that failed before. Blocks whose header fails to load become
    /// unreadable.
    async fn prepare(&self, failed: &BTreeSet<Ulid>) -> State {
        let state = self.state();
        let preloaded = self.preloaded(&state);
        let needs = |block: &&Arc<RemoteBlock>| {
            (preloaded.contains(&block.ulid()) && !block.status.prepared.load(Ordering::Relaxed))
                || failed.contains(&block.ulid())
                || block.status.wanted.swap(false, Ordering::Relaxed)
                || block.status.suspect.load(Ordering::Relaxed)
        };
        let work = state.blocks().filter(needs).cloned().map(|block| async move {
            let force = block.status.suspect.load(Ordering::Relaxed);
            let mut outcome = self.load_header(&block.known, 0, force).await.map(drop);
            // While one shard is readable the block is served, and queries warn of the others.
            for shard in shards_of(block.meta()).skip(1) {
                outcome = outcome.or(self.load_header(&block.known, shard, force).await.map(drop));
            }
            block.status.prepared.store(true, Ordering::Relaxed);
            block.status.renewed.store(force, Ordering::Relaxed);
            block.status.suspect.store(false, Ordering::Relaxed);
            (block, outcome.err().filter(|failure| failure.kind != Failure::LOCAL))
        });
        let work: Vec<_> = work.collect();
        let in_flight = self.settings.loads_in_flight.max(1);
        let outcomes: Vec<_> = futures::stream::iter(work).buffer_unordered(in_flight).collect().await;
        let mut state = (*state).clone();
        for (block, failure) in outcomes
            .into_iter()
            .filter_map(|(block, failure)| Some((block, failure?)))
        {
            let owner_and_range = (block.tenant.clone(), block.meta().range());
            if let Some(blocks) = state.by_tenant.get_mut(&block.tenant) {
                blocks.retain(|other| other.ulid() != block.ulid());
            }
            let mut unreadable = UnreadableBlock::new(failure, block.known.listing(), Some(owner_and_range));
            unreadable.content = Some((block.visible.clone(), block.sources().to_vec()));
            state.unreadable.insert(block.ulid(), unreadable);
        }
        state.by_tenant.retain(|_, blocks| !blocks.is_empty());
        state
    }
}

/// Upkeep of the cache directory.
impl Shared {
    /// Removes cached data while the disk is short of space, since the WAL may be on it.
    fn give_up_disk_caches(&self) {
        let parts = self.cache.give_up_disk();
        let bytes = parts + self.headers.give_up_disk();
        if bytes > 0 {
            tracing::warn!(bytes, "the disk is nearly full; removed cached data of the bucket");
        }
    }

    /// Removes the headers of blocks that are gone or hidden.
    fn clean_cache(&self, ledger: &Ledger) {
        let state = self.state();
        let unreadable = state.unreadable.keys().filter_map(|ulid| ledger.known.get(ulid));
        let kept = state.blocks().map(|block| &block.known).chain(unreadable);
        let ids = kept.flat_map(|block| shards_of(&block.meta).map(|shard| header_id(block.meta.ulid, shard)));
        let ids = BTreeSet::from_iter(ids);
        self.headers.retain(|id| ids.contains(id));
    }

    /// Removes the temporary files of downloads that a crash interrupted.
    fn clean_temporary(&self) {
        let (fs, dir) = (&self.env.fs, &self.settings.cache_dir);
        let remove = |dir: PathBuf| {
            for file in fs.list(&dir).unwrap_or_default() {
                if file.name.ends_with(".tmp") {
                    let _ = fs.remove_file(&dir.join(&file.name));
                }
            }
        };
        for block in fs.list(dir).unwrap_or_default().iter().filter(|entry| entry.is_dir) {
            remove(dir.join(&block.name));
        }
        remove(dir.clone());
    }
}

fn served(state: &State) -> BTreeSet<Ulid> {
    state.blocks().map(|block| block.ulid()).collect()
}

/// Returns the sizes of a block's segments, which must be numbered consecutively from 1.
fn segment_sizes(listing: &BlockListing) -> Result<Vec<u64>, Failure> {
    let prefix = format!("{CHUNKS_DIR}/");
    let segments = listing
        .files
        .iter()
        .filter_map(|(path, size)| Some((path.strip_prefix(&prefix)?, *size)))
        .filter(|(name, _)| is_segment_name(name));
    let mut sizes = Vec::new();
    for (name, size) in segments {
        let expected = segment_name(sizes.len() as u32);
        if name != expected {
            let reason = format!("chunk segment {expected} is missing, found {name}");
            return Err(Failure::permanent("chunks", reason));
        }
        sizes.push(size);
    }
    Ok(sizes)
}
