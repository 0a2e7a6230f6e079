//! Bucket sync: lists the bucket, serves the blocks that it finds, and keeps the index current.
//!
//! The first sync trusts the bucket's index, so that blocks are served without a listing. Every other sync lists the
//! bucket, reads the `meta.json` of new blocks and serves them immediately, then loads the index headers of the newest
//! blocks.

use super::{
    Shared,
    choose::replaced,
    failure::Failure,
    header::{header_id, shards_of},
    remote::RemoteBlock,
    root::{Current, LARGE_OBJECTS, ListingId, Root, SLACK},
    state::{Hidden, State},
};
use crate::{
    block::META_FILE,
    bucket::{
        BlockListing, BucketError, DeletionMark, DeletionRequest, ManifestBlock, Vanished,
        index::{Index, shard_of},
        lineage::{Need, abridge_alone, revise},
        list_blocks, list_deletion_ids, read_deletion, read_mark, read_meta,
    },
};
use futures::StreamExt as _;
use model::{tenant::Tenant, time::Timestamp};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use ulid::Ulid;

/// Maximum concurrent reads of `meta.json` files and marks.
const READS_IN_FLIGHT: usize = 32;

/// How long a bucket that has suddenly become empty is assumed to be misconfigured, such as an unmounted directory. A
/// bucket that is really in use would receive a new block well within this time.
const EMPTY_GRACE_MS: i64 = 24 * 3_600_000;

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

/// Blocks by their IDs.
type Known = BTreeMap<Ulid, Arc<ManifestBlock>>;

/// What a process knows to be in the bucket.
#[derive(Default)]
pub(super) struct Inventory {
    /// Complete blocks whose `meta.json` has been read.
    pub(super) known: Known,
    pub(super) vanished: Vanished,
    /// Deletion requests, ascending by id.
    pub(super) deletions: Vec<Arc<DeletionRequest>>,
    /// Deletion requests that cannot be read.
    pub(super) unreadable_deletions: Vec<Ulid>,
}

/// State carried from one sync to the next, locked by the running sync.
#[derive(Default)]
pub(super) struct Ledger {
    /// Whether a sync has started.
    begun: bool,
    /// The earliest start time of a listing that is at least as new as the last successful sync, and that sync's
    /// result.
    pub(super) listed: Option<(Timestamp, SyncReport)>,
    /// When this process began its last successful listing, on the monotonic clock.
    pub(super) own_listing: Option<Duration>,
    /// The listing whose blocks are served, if it was published.
    pub(super) served: Option<ListingId>,
    /// The time at which a bucket that had blocks was first found empty.
    emptied: Option<Timestamp>,
    /// The known contents of the bucket. It has no blocks while this process follows the index.
    pub(super) inventory: Inventory,
    /// When `inventory` was last known to be right.
    known_at: Timestamp,
    /// The blocks that are new since an earlier listing, and have not been compared with the deletion requests.
    arrived: BTreeSet<Ulid>,
    /// The blocks that had data but no `meta.json` at the last listing.
    pub(super) incomplete: Vec<Ulid>,
    /// The purges after whose last block the cache was cleared.
    pub(super) purged: BTreeSet<Ulid>,
    pub(super) index: Index,
    /// Whether the blocks of `index` are in `inventory`.
    indexed: bool,
    /// The files of metadata in the cache directory, each with the fingerprint of its content unless it is damaged.
    pub(super) saved: BTreeMap<String, Option<u64>>,
    /// Whether to look for another lister. A small bucket has none, and a lister that restarts lists again.
    pub(super) may_follow: bool,
    /// The ID under which this process has published a listing.
    pub(super) id: Option<u64>,
    /// The last [`Current`] record of another lister, and when it was first read on the monotonic clock.
    pub(super) current: Option<(Current, Duration)>,
}

impl Ledger {
    /// Drops all that only a lister needs. The next listing starts from the index again.
    pub(super) fn forget_blocks(&mut self) {
        (self.inventory.known, self.inventory.vanished) = Default::default();
        (self.index, self.indexed, self.emptied) = Default::default();
    }
}

impl Shared {
    /// See [`super::Gateway::sync`].
    pub(super) async fn sync(&self) -> Result<SyncReport, BucketError> {
        let mut ledger = self.syncing.lock().await;
        let is_first = self.begin(&mut ledger);
        Box::pin(self.list(&mut ledger, is_first)).await
    }

    /// Lists the bucket, unless this process has begun a listing after `since`.
    pub(super) async fn list_since(&self, ledger: &mut Ledger, since: Duration) -> Result<(), BucketError> {
        while ledger.own_listing <= Some(since) {
            let is_first = self.begin(ledger);
            if !Box::pin(self.list(ledger, is_first)).await?.from_manifest {
                break;
            }
        }
        Ok(())
    }

    /// Starts a sync, and returns whether it is the first. The first sync loads the state saved in the cache directory.
    pub(super) fn begin(&self, ledger: &mut Ledger) -> bool {
        self.metrics.syncs.inc();
        let is_first = !std::mem::replace(&mut ledger.begun, true);
        if is_first {
            self.clean_temporary();
            self.headers.recall();
            let root = self.recall(ledger);
            let known = &ledger.inventory.known;
            let tenants = BTreeSet::from_iter(known.values().map(|block| block.meta.tenant_label()));
            self.recall_history(known.keys(), root.as_ref(), || {
                let mut state = self.build_state(&ledger.inventory, &BTreeMap::new());
                let shards = BTreeSet::from_iter(tenants.iter().copied().map(shard_of));
                (root.iter()).for_each(|root| state.summarise(root, |shard| shards.contains(shard)));
                state
            });
            if root.is_some() {
                let tenants = tenants.into_iter().filter_map(|id| Tenant::new(id?).ok());
                (self.used.lock()).extend(tenants.map(|tenant| (tenant, self.env.clock.monotonic())));
            }
            ledger.may_follow = root.is_some() || known.is_empty();
        }
        self.give_up_disk_caches();
        is_first
    }

    /// Syncs by listing the bucket, or if `is_first`, from whatever its index says.
    pub(super) async fn list(&self, ledger: &mut Ledger, is_first: bool) -> Result<SyncReport, BucketError> {
        let (started, started_at) = (self.env.clock.monotonic(), self.env.clock.now());
        let loaded = self.read_index(ledger).await;
        if is_first && matches!(loaded, Ok(true)) && self.sync_deletions(&mut ledger.inventory).await.is_ok() {
            let mut state = self.build_state(&ledger.inventory, &BTreeMap::new());
            state.is_from_manifest = true;
            let report = SyncReport {
                from_manifest: true,
                ..SyncReport::default()
            };
            return Ok(self.install(state, report, &BTreeSet::new()));
        }
        let followed = self.followed.lock().await;
        // Keep the blocks that this process knows from following the index, because the index may have lost them since.
        if let Some(Inventory { known, vanished, .. }) = followed.as_ref().map(|followed| &followed.inventory) {
            ledger.inventory.vanished.blocks.extend(vanished.blocks.clone());
            for (ulid, block) in known {
                ledger.inventory.known.entry(*ulid).or_insert_with(|| block.clone());
            }
            ledger.known_at = ledger.known_at.max(ledger.listed.map_or(0, |(listed, _)| listed));
        }
        let is_following = followed.is_some();
        drop(followed);
        let was_known = is_following || ledger.listed.is_some();
        let failed = |_: &BucketError| {
            self.metrics.sync_failures.inc();
            self.freshness.failed();
            if !was_known {
                let mut state = State::clone(&self.state());
                state.is_unlisted = true;
                let before = served(&state);
                self.install(state, SyncReport::default(), &before);
            }
        };
        let listing = async {
            loaded?;
            let listed = list_blocks(&*self.bucket).await?;
            // Keep the known deletion requests if the bucket is empty: it may be unmounted, and they still apply to the
            // known blocks.
            if !listed.is_empty() {
                self.sync_deletions(&mut ledger.inventory).await?;
            } else if is_following && !ledger.index.exists() && self.is_within_empty_grace(ledger) {
                return Err(BucketError::invalid(
                    &"bucket".into(),
                    "it is empty, but had blocks before",
                ));
            }
            Ok::<_, BucketError>(listed)
        };
        let mut listed = listing.await.inspect_err(failed)?;
        let is_large = listed.values().map(|listing| listing.files.len()).sum::<usize>() > LARGE_OBJECTS;
        // A block that has lost only its `meta.json` stays served, and stays in the index, from which it is repaired.
        let mut undescribed = BTreeSet::new();
        for listing in listed.values_mut().filter(|listing| !listing.is_complete()) {
            let known = ledger.inventory.known.get(&listing.ulid);
            let known = known.filter(|known| known.describes(listing));
            if let Some(size) = known.and_then(|known| known.files.get(META_FILE)) {
                listing.files.insert(META_FILE.to_owned(), *size);
                undescribed.insert(listing.ulid);
            }
        }
        let all = listed.len();
        let is_upload = |listing: &&BlockListing| {
            !listing.is_complete() && !listing.contains_blocks() && listing.files.len() > listing.marks().len()
        };
        ledger.incomplete = listed.values().filter(is_upload).map(|listing| listing.ulid).collect();
        listed.retain(|_, listing| listing.is_complete());
        let report = SyncReport {
            partial: all - listed.len(),
            ..SyncReport::default()
        };
        let before = served(&self.state());
        if listed.is_empty() {
            self.forget_purged(&mut ledger.inventory).await;
        }
        let is_emptied = listed.is_empty() && self.is_suspiciously_empty(ledger);
        let (mut failures, mut whole) = Default::default();
        if !is_emptied {
            ledger.emptied = None;
            failures = self.refresh_metadata(ledger, listed).await;
            undescribed.extend(failures.keys());
            whole = (self.revise_sources(&mut ledger.inventory, &undescribed).await).inspect_err(failed)?;
            self.review_vanished(ledger).await;
        }
        let mut state = self.build_state(&ledger.inventory, &failures);
        state.is_emptied = is_emptied;
        let unloaded = self.state().unloaded_headers();
        let mut followed = self.followed.lock().await;
        *followed = None;
        let report = self.install(state, report, &before);
        drop(followed);
        (ledger.listed, ledger.may_follow) = (Some((started_at + SLACK.as_millis() as i64, report)), is_large);
        (ledger.own_listing, ledger.served) = (Some(started), None);
        self.freshness.listed(started, self.env.clock.monotonic());
        if is_emptied {
            return Ok(report);
        }
        let known = std::mem::take(&mut ledger.inventory.known);
        self.save_metadata(ledger, &known, None);
        ledger.inventory.known = known;
        if !failures.values().any(|failure| failure.transient) {
            self.record_listing(started_at, ledger.inventory.known.keys(), None);
        }
        // Other gateways wait for the index, so it comes before the headers.
        let is_shared = is_large && self.freshness.interval().is_some() && !self.headers.is_bucket_local();
        if self.settings.writes_manifest && !(is_shared && self.is_overtaken(started_at).await) {
            let write = async {
                let Inventory { known, vanished, .. } = &ledger.inventory;
                let extents = failures
                    .iter()
                    .filter_map(|(ulid, failure)| Some((*ulid, failure.extent.clone()?)));
                let (extents, failures) = (extents.collect(), failures.into_iter());
                let root = Root {
                    listed: started_at,
                    shards: (ledger.index.write(&*self.bucket, known, &whole, vanished, started_at)).await?,
                    failures: Vec::from_iter(failures.map(|(ulid, failure)| (ulid, failure.reason, failure.transient))),
                    partial: report.partial,
                    extents,
                    ..Root::default()
                };
                match is_shared {
                    true => self.publish(ledger, root, started).await,
                    false => Ok(()),
                }
            };
            // Do not log a missing permission here, because the bucket wrapper reports it once.
            if let Some(error) = write.await.err().filter(|error| !error.is_denied()) {
                tracing::warn!(%error, "cannot update the bucket's index; starts are slower, and every gateway lists");
            }
        }
        let failed = self.prepare(&unloaded).await;
        let report = self.install(self.state().without(failed), report, &before);
        (self.check_arrivals(&mut ledger.arrived, &ledger.inventory.deletions)).await;
        self.clean_cache(&ledger.inventory.known, &ledger.inventory.deletions, &mut ledger.purged);
        Ok(report)
    }

    /// Reads the deletion requests that are new, and forgets those that were removed.
    pub(super) async fn sync_deletions(&self, inventory: &mut Inventory) -> Result<(), BucketError> {
        let ids = list_deletion_ids(&*self.bucket).await?;
        inventory.deletions.retain(|request| ids.contains(&request.id()));
        let is_new = |id: &Ulid| {
            inventory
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
        inventory.deletions.extend(new);
        inventory.deletions.sort_by_key(|request| request.id());
        inventory.unreadable_deletions = unreadable;
        Ok(())
    }

    /// Returns whether an empty bucket is probably the wrong one, such as an unmounted directory: it had blocks that
    /// were not marked for deletion.
    fn is_suspiciously_empty(&self, ledger: &mut Ledger) -> bool {
        let marked = |block: &Arc<ManifestBlock>| block.deletion_time.is_some();
        !ledger.inventory.known.values().all(marked) && self.is_within_empty_grace(ledger)
    }

    fn is_within_empty_grace(&self, ledger: &mut Ledger) -> bool {
        let now = self.env.clock.now();
        if ledger.emptied.is_none() {
            tracing::error!(
                "the bucket is empty but had blocks before: check that it is the right one and that it is mounted; \
                 responses warn until it has blocks again, for at most a day"
            );
        }
        now.saturating_sub(*ledger.emptied.get_or_insert(now)) < EMPTY_GRACE_MS
    }

    /// Reads what has changed in the bucket's index. The first time, its blocks become the known ones; returns whether
    /// there were any.
    async fn read_index(&self, ledger: &mut Ledger) -> Result<bool, BucketError> {
        let (Inventory { known, vanished, .. }, is_first) = (&mut ledger.inventory, !ledger.indexed);
        if is_first {
            // Start over: a cancelled read may have marked parts as read although their blocks were dropped.
            ledger.index = Index::default();
        }
        let keep = |block: Arc<ManifestBlock>| {
            let same = known.get(&block.meta.ulid).filter(|known| is_first && **known == block);
            is_first.then(|| same.cloned().unwrap_or(block))
        };
        let recorded = ledger.index.refresh(&*self.bucket, vanished, &keep).await?;
        ledger.indexed = true;
        let Some(recorded) = recorded.filter(|_| is_first) else {
            return Ok(false);
        };
        (*known, ledger.known_at) = (recorded.blocks, recorded.seen);
        Ok(true)
    }

    /// Updates `ledger` to match the listing. Returns the blocks whose `meta.json` cannot be read. What is known about
    /// those stays, since it can repair them.
    async fn refresh_metadata(
        &self,
        ledger: &mut Ledger,
        complete: BTreeMap<Ulid, BlockListing>,
    ) -> BTreeMap<Ulid, Failure> {
        let (Inventory { known, vanished, .. }, now) = (&mut ledger.inventory, self.env.clock.now());
        let seen = std::mem::replace(&mut ledger.known_at, now);
        for (_, block) in known.extract_if(.., |ulid, _| !complete.contains_key(ulid)) {
            vanished.suspect(&block, seen, now);
        }
        let is_same = |known: &ManifestBlock, listing: &BlockListing| {
            (known.files == listing.files && known.modified == listing.modified)
                && known.deletion_time.is_some() == listing.is_marked_for_deletion()
        };
        let changed = complete
            .into_values()
            .filter_map(|listing| match known.get(&listing.ulid) {
                Some(known) if is_same(known, &listing) => None,
                known => Some((known.cloned(), listing)),
            });
        let reads =
            futures::stream::iter(Vec::from_iter(changed)).map(|(known, listing)| self.refresh_block(known, listing));
        let (mut reads, mut failures) = (reads.buffer_unordered(READS_IN_FLIGHT).boxed(), BTreeMap::new());
        while let Some(outcome) = reads.next().await {
            match outcome {
                Ok(block) => {
                    let ulid = block.meta.ulid;
                    let is_new = known.insert(ulid, block).is_none();
                    ledger.arrived.extend((is_new && seen > 0).then_some(ulid));
                }
                Err((ulid, failure)) => drop(failures.insert(ulid, failure)),
            }
        }
        failures
    }

    /// Abridges the sources of old blocks, except those that overlap missing blocks or the `undescribed` blocks, whose
    /// `meta.json` is lost. Returns the blocks that were whole before.
    async fn revise_sources(
        &self,
        inventory: &mut Inventory,
        undescribed: &BTreeSet<Ulid>,
    ) -> Result<Known, BucketError> {
        let Inventory {
            known,
            vanished,
            deletions,
            ..
        } = inventory;
        vanished.forget(|block| {
            known
                .get(&block.meta.ulid)
                .is_some_and(|found| found.deletion_time.is_none())
        });
        vanished.make_whole(&*self.bucket).await?;
        let need = |ulid| match undescribed.contains(ulid) {
            true => Need::Whole,
            false => Need::Comparable,
        };
        let mut blocks = Vec::from_iter(known.iter().map(|(ulid, block)| (&block.meta, need(ulid))));
        blocks.extend(vanished.all().map(|block| (&block.meta, Need::Whole)));
        let mut whole = Known::new();
        for meta in revise(&*self.bucket, blocks, deletions, self.env.clock.now()).await? {
            let Some(block) = known.get_mut(&meta.ulid) else {
                continue;
            };
            let revised = ManifestBlock {
                meta,
                files: block.files.clone(),
                ..**block
            };
            let before = std::mem::replace(block, Arc::new(revised));
            whole.extend((!before.meta.is_abridged()).then_some((before.meta.ulid, before)));
        }
        Ok(whole)
    }

    async fn review_vanished(&self, ledger: &mut Ledger) {
        let Inventory { known, vanished, .. } = &mut ledger.inventory;
        let present = Vec::from_iter(known.values().map(|block| (&block.meta, block.deletion_time.is_some())));
        if let Err(error) = vanished.review(&*self.bucket, ledger.index.exists(), &present).await {
            tracing::warn!(%error, "cannot tell whether missing blocks were removed on purpose");
        }
    }

    async fn refresh_block(
        &self,
        known: Option<Arc<ManifestBlock>>,
        listing: BlockListing,
    ) -> Result<Arc<ManifestBlock>, (Ulid, Failure)> {
        let size = |files: &BTreeMap<String, u64>| files.get(META_FILE).copied();
        let recorded = known.clone();
        let known = known.filter(|known| size(&known.files) == size(&listing.files));
        let time = known.as_ref().and_then(|known| known.deletion_time);
        let meta = match known {
            Some(known) => Ok(known.meta.clone()),
            None => {
                (read_meta(&*self.bucket, listing.ulid).await).map(|meta| abridge_alone(meta, self.env.clock.now()))
            }
        };
        let mark = match (listing.is_marked_for_deletion(), time) {
            (false, _) => Ok(None),
            (true, Some(time)) => Ok(Some(time)),
            (true, None) => read_mark::<DeletionMark>(&*self.bucket, listing.ulid)
                .await
                .map(|mark| mark.map(|mark| mark.deletion_time)),
        };
        let meta = meta.map_err(|error| {
            let extent = Some(self.extent(recorded.as_deref(), &listing));
            (listing.ulid, Failure { extent, ..error.into() })
        })?;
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

    /// Publishes `state` to queries, and reports how it differs from the blocks served `before` the sync.
    pub(super) fn install(&self, mut state: State, mut report: SyncReport, before: &BTreeSet<Ulid>) -> SyncReport {
        for blocks in state.by_tenant.values_mut() {
            blocks.sort_by_key(|block| (block.meta().min_time, block.ulid()));
        }
        state.all.take();
        state.replaced = state.by_tenant.values().flat_map(|blocks| replaced(blocks)).collect();
        let now = served(&state);
        report.blocks = (state.unloaded.values()).fold(now.len(), |sum, summary| sum.saturating_add(summary.blocks));
        report.added = now.difference(before).count();
        report.dropped = before.difference(&now).count();
        report.aside = state.unreadable.len();
        report.hidden = state.hidden.values().sum();
        let previous = self.state();
        let (old, new) = (
            (&previous.by_tenant, &previous.replaced),
            (&state.by_tenant, &state.replaced),
        );
        state.reversals = previous
            .reversals
            .clone()
            .after(old, new, |tenant| !state.unloaded.contains_key(tenant));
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

    /// Loads the headers of the newest blocks and of those that failed before. Returns the blocks whose header
    /// cannot be loaded.
    pub(super) async fn prepare(&self, failed: &BTreeSet<Ulid>) -> Vec<(Arc<RemoteBlock>, Failure)> {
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
        let failed = outcomes.into_iter();
        failed.filter_map(|(block, failure)| Some((block, failure?))).collect()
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

    /// Removes the headers of blocks that are gone, hidden or no longer loaded. Clears the cached parts once the last
    /// block of a purge is gone, because a cache file mixes the parts of many blocks.
    pub(super) fn clean_cache(&self, known: &Known, deletions: &[Arc<DeletionRequest>], purged: &mut BTreeSet<Ulid>) {
        let before = purged.len();
        for request in deletions.iter().filter(|request| request.is_purge()) {
            if !purged.contains(&request.id()) && !known.values().any(|block| request.is_pending_for(&block.meta)) {
                purged.insert(request.id());
            }
        }
        if purged.len() > before {
            self.cache.clear();
        }
        let state = self.state();
        let unreadable = state.unreadable.keys().filter_map(|ulid| known.get(ulid));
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

pub(super) fn served(state: &State) -> BTreeSet<Ulid> {
    state.blocks().map(|block| block.ulid()).collect()
}
