//! Looking through the bucket: which blocks there are, which of them are served, and what is wrong with the others.
//!
//! At the first look the manifest is believed, and blocks are served after one request. Every other look lists the bucket, reads the
//! descriptions that are not known yet, and serves what it found at once; then it loads the index headers of the newest
//! blocks. Descriptions that are known are kept in the cache folder, in the form of a manifest.

use super::{
    Shared,
    all_tenants::StoredView,
    cache_file::Copy,
    choose::replaced,
    coverage::recent_writers,
    failure::Failure,
    history::anchors,
    remote::RemoteBlock,
    state::{AsideBlock, Hidden, State},
    streams::Streams,
};
use crate::{
    block::{CHUNKS_DIR, META_FILE, is_segment_name, segment_name},
    bucket::{
        BlockDeletions, BlockListing, BucketError, DeletionMark, DeletionRequest, MANIFEST_FILE, Manifest,
        ManifestBlock, list_blocks, list_deletion_ids, manifest_tag, read_deletion, read_manifest, read_mark,
        read_meta, write_manifest,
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

/// Descriptions and marks read at the same time.
const READS_IN_FLIGHT: usize = 32;

/// How long a bucket that is empty all at once is taken for the wrong one. A writer puts a new block into the right one much sooner.
const EMPTY_DOUBTED_MS: i64 = 24 * 3_600_000;

/// What a sync found.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SyncReport {
    /// Blocks that are served now.
    pub blocks: usize,
    /// Of those, blocks that were not served before.
    pub added: usize,
    /// Blocks that were served before and are not any more.
    pub dropped: usize,
    /// Blocks that cannot be read.
    pub aside: usize,
    /// Blocks whose upload is not complete.
    pub partial: usize,
    /// Always 0: downsampled blocks are served.
    pub left_out: usize,
    /// Blocks that are in order and not served for another reason: see [`Hidden`].
    pub hidden: usize,
    /// Whether all of this is what the manifest says, and the bucket was not looked at.
    pub from_manifest: bool,
}

/// What is known from one sync to the next. Held by the sync that runs.
#[derive(Default)]
pub(super) struct Ledger {
    /// Whether a sync ran.
    begun: bool,
    /// Whether the bucket could be listed.
    listed: bool,
    /// Since when the bucket is empty although it had blocks.
    emptied: Option<Timestamp>,
    /// Complete blocks whose description was read.
    pub(super) known: BTreeMap<Ulid, Arc<ManifestBlock>>,
    /// Deletion requests, ascending by id.
    pub(super) deletions: Vec<Arc<DeletionRequest>>,
    /// Deletion requests that cannot be read.
    unreadable_deletions: Vec<Ulid>,
    /// The manifest of the bucket as it was seen or written last, and what it looked like from outside.
    manifest: Option<(Vec<Arc<ManifestBlock>>, String)>,
    /// What the cache folder holds.
    saved: Vec<Ulid>,
}

/// What becomes of a block.
enum Verdict {
    Served(Arc<RemoteBlock>),
    Hidden(Hidden),
    Aside(AsideBlock),
}

impl Shared {
    /// See [`super::Gateway::sync`].
    pub(super) async fn sync(&self) -> Result<SyncReport, BucketError> {
        let mut ledger = self.syncing.lock().await;
        self.metrics.syncs.inc();
        if !ledger.begun {
            ledger.begun = true;
            self.clean_temporary();
            self.headers.recall();
            self.recall(&mut ledger);
            self.recall_history(&ledger.saved, || self.sort_out(&ledger, &BTreeMap::new()));
            if self.believe_manifest(&mut ledger).await && self.sync_deletions(&mut ledger).await.is_ok() {
                let mut state = self.sort_out(&ledger, &BTreeMap::new());
                state.is_believed = true;
                let report = SyncReport {
                    from_manifest: true,
                    ..SyncReport::default()
                };
                return Ok(self.install(state, report, &BTreeSet::new()));
            }
        }
        let (started, started_at) = (self.env.clock.monotonic(), self.env.clock.now());
        let listing = async {
            let listed = list_blocks(&*self.bucket).await?;
            // An empty bucket may be an unmounted one, whose requests still apply to the blocks that are known.
            if !listed.is_empty() {
                self.sync_deletions(&mut ledger).await?;
            }
            Ok::<_, BucketError>(listed)
        };
        let listed = listing.await.inspect_err(|_| {
            self.metrics.sync_failures.inc();
            self.freshness.failed();
            if !ledger.listed {
                let mut state = State::clone(&self.state());
                state.is_unreached = true;
                let before = served(&state);
                self.install(state, SyncReport::default(), &before);
            }
        })?;
        ledger.listed = true;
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
        if complete.is_empty() && self.doubts_emptiness(&mut ledger) {
            let mut state = self.sort_out(&ledger, &BTreeMap::new());
            state.is_emptied = true;
            self.freshness.listed(started, self.env.clock.monotonic());
            return Ok(self.install(state, report, &before));
        }
        ledger.emptied = None;
        let failures = self.describe(&mut ledger, complete).await;
        let state = self.sort_out(&ledger, &failures);
        let unloaded = self
            .state()
            .aside
            .iter()
            .filter(|(_, block)| block.content.is_some())
            .map(|(ulid, _)| *ulid)
            .collect();
        self.install(state, report, &before);
        self.freshness.listed(started, self.env.clock.monotonic());
        self.remember(&mut ledger);
        if !failures.values().any(|(_, failure)| failure.transient) {
            self.record_listing(started_at, &Vec::from_iter(ledger.known.keys().copied()));
        }
        let state = self.prepare(&unloaded).await;
        let report = self.install(state, report, &before);
        self.clean_cache(&ledger);
        if self.settings.writes_manifest && failures.is_empty() {
            self.renew_manifest(&mut ledger).await;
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

    /// Whether a bucket without any block is more likely another one, such as a folder that is not mounted: it had blocks, and no mark
    /// said that they would go.
    fn doubts_emptiness(&self, ledger: &mut Ledger) -> bool {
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
        now.saturating_sub(*ledger.emptied.get_or_insert(now)) < EMPTY_DOUBTED_MS
    }

    /// Takes in what the manifest of the bucket says; whether there is one that can be used.
    async fn believe_manifest(&self, ledger: &mut Ledger) -> bool {
        match read_manifest(&*self.bucket).await {
            Ok(None) => false,
            Ok(Some((manifest, tag))) => {
                let blocks = manifest.blocks.iter().cloned();
                ledger.known = blocks.map(|block| (block.meta.ulid, block)).collect();
                ledger.manifest = Some((manifest.blocks, tag));
                true
            }
            Err(error) => {
                tracing::warn!(%error, "cannot use the manifest; listing the bucket instead");
                false
            }
        }
    }

    /// Brings what is known up to what was listed; gives the blocks whose description or mark cannot be read.
    async fn describe(
        &self,
        ledger: &mut Ledger,
        complete: BTreeMap<Ulid, BlockListing>,
    ) -> BTreeMap<Ulid, (BlockListing, Failure)> {
        ledger.known.retain(|ulid, _| complete.contains_key(ulid));
        let reads = complete.into_values().map(|listing| {
            let known = ledger.known.get(&listing.ulid).cloned();
            async { (listing.ulid, self.describe_one(known, listing).await) }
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

    async fn describe_one(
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
            // A mark that is no mark still says what somebody wanted; it counts from the beginning.
            Err(BucketError::Invalid { .. }) => Some(0),
            // Until it can be read the block is served on.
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

    /// Decides about every block, from what is known; asks nobody.
    fn sort_out(&self, ledger: &Ledger, failures: &BTreeMap<Ulid, (BlockListing, Failure)>) -> State {
        let before = self.state();
        let served: BTreeMap<Ulid, &Arc<RemoteBlock>> = before.blocks().map(|block| (block.ulid(), block)).collect();
        let now = self.env.clock.now();
        let metas = || ledger.known.values().map(|block| &block.meta);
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
            match self.judge(&streams, &ledger.deletions, block, held, before.aside.get(ulid), now) {
                Verdict::Served(block) => state.by_tenant.entry(block.tenant.clone()).or_default().push(block),
                Verdict::Hidden(why) => *state.hidden.entry(why).or_default() += 1,
                Verdict::Aside(aside) => drop(state.aside.insert(*ulid, aside)),
            }
        }
        for (ulid, (listing, failure)) in failures {
            let aside = AsideBlock::new(failure.clone(), listing.clone(), None);
            state.aside.insert(*ulid, aside);
        }
        state
    }

    fn judge(
        &self,
        streams: &Streams<'_>,
        requests: &[Arc<DeletionRequest>],
        block: &Arc<ManifestBlock>,
        held: Option<Arc<RemoteBlock>>,
        aside: Option<&AsideBlock>,
        now: Timestamp,
    ) -> Verdict {
        if let Some(why) = self.is_hidden(block, now) {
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
        if let Some(aside) = aside.filter(|aside| !aside.transient && aside.listing == listing) {
            return Verdict::Aside(aside.clone());
        }
        let owner = match owner {
            Ok(owner) => owner,
            Err(failure) => {
                return Verdict::Aside(AsideBlock {
                    foreign: streams.is_foreign(&block.meta),
                    ..AsideBlock::new(failure, listing, None)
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
                let whose = (owner.0, block.meta.range());
                Verdict::Aside(AsideBlock::new(failure, listing, Some(whose)))
            }
        }
    }

    /// Why a block is not served although nothing is wrong with it.
    fn is_hidden(&self, block: &ManifestBlock, now: Timestamp) -> Option<Hidden> {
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
        // What a compactor made replaces blocks that are about to go.
        let is_compacted =
            matches!(source, "compactor" | "compactor.repair" | "bucket.repair") || !meta.compaction.parents.is_empty();
        // Whichever is older: the block's own clock may be ahead of ours, or the store's.
        let made = i64::try_from(meta.ulid.timestamp_ms())
            .unwrap_or(i64::MAX)
            .min(block.modified);
        let consistency_delay = settings.consistency_delay.as_millis() as i64;
        if !is_compacted && consistency_delay > 0 && now.saturating_sub(made) < consistency_delay {
            return Some(Hidden::Fresh);
        }
        let min = settings.min_time.map_or(i64::MIN, |bound| bound.at(now));
        let max = settings.max_time.map_or(i64::MAX, |bound| bound.at(now));
        if !meta.range().overlaps(TimeRange::new(min, max)) {
            return Some(Hidden::Outside);
        }
        (!settings.selector.selects(meta)).then_some(Hidden::NotSelected)
    }

    /// Makes a state the one that queries see, and tells how it differs from what was served `before` the sync.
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
        report.aside = state.aside.len();
        report.hidden = state.hidden.values().sum();
        let told = self.state();
        let (old, new) = ((&told.by_tenant, &told.replaced), (&state.by_tenant, &state.replaced));
        state.reversals = told.reversals.clone().after(old, new);
        for (ulid, block) in &state.aside {
            if told.aside.get(ulid).is_none_or(|known| known.reason != block.reason) {
                tracing::warn!(block = %ulid, reason = block.reason, "skipping an unreadable block");
            }
        }
        self.tell(&state, &report);
        let is_known = state.is_believed || !state.is_unreached;
        *self.state.write() = Arc::new(state);
        if is_known {
            self.history.lock().recalled = None;
        }
        self.freshness.installed();
        report
    }

    fn tell(&self, state: &State, report: &SyncReport) {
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
            let count = state.aside.values().filter(|block| block.kind == kind).count();
            metrics
                .blocks_aside
                .get_or_create(&[("reason", kind)])
                .set(count as i64);
        }
    }

    /// Loads the headers of the newest blocks, and those that could not be used before; sets blocks aside for which that fails.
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
            let anew = block.status.suspect.load(Ordering::Relaxed);
            let outcome = self.load_header(&block.known, anew).await;
            block.status.prepared.store(true, Ordering::Relaxed);
            block.status.renewed.store(anew, Ordering::Relaxed);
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
            let whose = (block.tenant.clone(), block.meta().range());
            if let Some(blocks) = state.by_tenant.get_mut(&block.tenant) {
                blocks.retain(|other| other.ulid() != block.ulid());
            }
            let mut aside = AsideBlock::new(failure, block.known.listing(), Some(whose));
            aside.content = Some((block.visible.clone(), block.sources.clone()));
            state.aside.insert(block.ulid(), aside);
        }
        state.by_tenant.retain(|_, blocks| !blocks.is_empty());
        state
    }

    /// Writes the manifest when it does not say what is known. Every gateway of a bucket writes the same one, whatever part it serves.
    async fn renew_manifest(&self, ledger: &mut Ledger) {
        let blocks: Vec<Arc<ManifestBlock>> = ledger.known.values().cloned().collect();
        let tag = manifest_tag(&*self.bucket).await.ok().flatten();
        let seen_tag = ledger.manifest.as_ref().map(|(_, tag)| tag);
        if tag.is_none() {
            ledger.manifest = None;
        } else if tag.as_ref() != seen_tag {
            // Another gateway has written it, probably with the same blocks.
            let stored = read_manifest(&*self.bucket).await.ok().flatten();
            ledger.manifest = stored.map(|(manifest, tag)| (manifest.blocks, tag));
        }
        if ledger.manifest.as_ref().is_some_and(|(stored, _)| *stored == blocks) {
            return;
        }
        let manifest = Manifest {
            written: self.env.clock.now(),
            blocks,
        };
        match write_manifest(&*self.bucket, &manifest).await {
            Ok(tag) => ledger.manifest = Some((manifest.blocks, tag)),
            Err(error) => tracing::warn!(%error, "cannot update the manifest; the next start will be slower"),
        }
    }
}

/// The cache folder.
impl Shared {
    /// Takes in the descriptions that were saved, if they can be read.
    fn recall(&self, ledger: &mut Ledger) {
        let Ok(bytes) = self.env.fs.read(&self.settings.cache_dir.join(MANIFEST_FILE)) else {
            return;
        };
        match Manifest::from_bytes(&bytes) {
            Ok(manifest) => {
                let blocks = manifest.blocks.into_iter();
                ledger.known = blocks.map(|block| (block.meta.ulid, block)).collect();
                ledger.saved = ledger.known.keys().copied().collect();
            }
            Err(error) => tracing::warn!(%error, "the cached block metadata is damaged; fetching it again"),
        }
    }

    /// Saves the descriptions when there are others than before. A failure costs the next start time.
    fn remember(&self, ledger: &mut Ledger) {
        if ledger.saved.iter().eq(ledger.known.keys()) {
            return;
        }
        let manifest = Manifest {
            written: self.env.clock.now(),
            blocks: ledger.known.values().cloned().collect(),
        };
        let path = self.settings.cache_dir.join(MANIFEST_FILE);
        let saved = manifest
            .to_bytes()
            .map_err(|error| error.to_string())
            .and_then(|bytes| {
                let write = Copy::begin(self, &path).and_then(|mut copy| {
                    copy.append(&bytes)?;
                    copy.finish()
                });
                write.map_err(|error| error.to_string())
            });
        match saved {
            Ok(()) => ledger.saved = ledger.known.keys().copied().collect(),
            Err(error) => tracing::warn!(error, "cannot cache block metadata; the next start will be slower"),
        }
    }

    /// Removes the headers of blocks that are gone or hidden.
    fn clean_cache(&self, ledger: &Ledger) {
        let state = self.state();
        let wanted = served(&state);
        let is_aside = |ulid: &Ulid| ledger.known.contains_key(ulid) && state.aside.contains_key(ulid);
        self.headers.retain(|ulid| wanted.contains(ulid) || is_aside(ulid));
    }

    /// Removes what copies left behind when the process ended in between.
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

/// Sizes of a block's segments, which must be numbered from 1 on.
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
            return Err(Failure::lasting("chunks", reason));
        }
        sizes.push(size);
    }
    Ok(sizes)
}
