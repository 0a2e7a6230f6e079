//! Local blocks: cut from the head, waiting for upload, then kept for a while for queries.
//!
//! `shipped.json` records finished uploads, so that no block is uploaded twice.

mod readers;
mod block_state;
mod lazy;
mod loss;
mod quarantine;

pub(crate) use lazy::{LazyBlock, RESTORED_HINT, Summary, UPLOADED_AS_HINT};
pub(crate) use loss::{Break, Extent, Span};
pub(crate) use readers::Pin;

pub(crate) use block_state::{BlockState, Copies, Health, Local, Remote, Upload};

use super::changes::Changes;
use crate::{lock::Mutex, metrics::Metrics};
use block_state::{Listing, Reads};
use lazy::OpenBlocks;
use model::{
    env::{Env, Fs},
    external::TENANT_LABEL,
    label::Labels,
    matcher::Matcher,
    sample::SampleBuffer,
    select::{Select, SelectRequest},
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use prometheus_client::metrics::gauge::Gauge;
use quarantine::Quarantine;
use readers::Readers;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};
use storage::{
    block::{Block, BlockError, BlockMeta, META_FILE, TOMBSTONES_FILE, Tombstones, remove_block, remove_leftovers},
    file,
    index::Scan,
};
use tracing_mutex::parkinglot::RwLock;
use ulid::Ulid;

const SHIPPED_FILE: &str = "shipped.json";

/// The contents of `shipped.json`: the state of uploaded blocks that are still local.
#[derive(Debug, Default, Serialize, Deserialize)]
struct ShippedFile {
    version: u32,
    /// The time at which each block was confirmed complete in the bucket.
    blocks: BTreeMap<Ulid, Timestamp>,
    /// The blocks whose uploaded copy was replaced or marked for deletion; see [`Remote::Superseded`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    superseded: BTreeSet<Ulid>,
    /// The local blocks that are rewrites of an uploaded block; see [`Local::Rewrite`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    stand_ins: BTreeSet<Ulid>,
    /// The newest timestamp whose samples may be only in the bucket. See [`LocalBlocks::dropped_until`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    dropped_until: Option<Timestamp>,
    /// The tenant and times of each block that is not uploaded, in case its `meta.json` is lost.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    waiting: BTreeMap<Ulid, Extent>,
}

/// A block on this node's disk.
pub(crate) struct LocalBlock {
    /// The number that tags the head's chunks that were written to this block.
    pub(crate) mark: u32,
    pub(crate) ulid: Ulid,
    pub(crate) tenant: Tenant,
    pub(crate) block: LazyBlock,
    /// The block's 1-based sequence number, in the order in which blocks were added.
    pub(crate) added: u64,
    state: Mutex<BlockState>,
    /// Gauge of blocks waiting for upload. It counts this block while it is listed and not uploaded.
    unshipped: Gauge,
}

impl LocalBlock {
    /// Returns the block for queries. If it is unverified or damaged, reads check for damage, which is slower, and skip
    /// damaged parts.
    pub(crate) fn readable(&self) -> LazyBlock {
        match self.state.lock().health == Health::Verified && !self.block.is_damaged() {
            true => self.block.clone(),
            false => self.block.tolerating_damage(),
        }
    }

    /// Returns the ULID under which the bucket has, or will have, this block's samples. For a local rewrite of an
    /// uploaded block, that is the original's ULID.
    pub(crate) fn bucket_id(&self) -> Ulid {
        let uploaded = self.block.meta().uploaded_as.as_deref();
        *uploaded.filter(|_| self.state.lock().stands_in()).unwrap_or(&self.ulid)
    }

    pub(crate) fn state(&self) -> BlockState {
        self.state.lock().clone()
    }

    pub(crate) fn change(&self, change: impl FnOnce(&mut BlockState)) {
        let mut state = self.state.lock();
        let was_waiting = state.is_waiting();
        change(&mut state);
        self.unshipped
            .inc_by(i64::from(state.is_waiting()) - i64::from(was_waiting));
    }

    /// Hides the block from local queries if it was uploaded no later than `before` and its local copy should not be
    /// used. That is the case if the copy is damaged, was superseded in the bucket, or has external labels other than
    /// `labels`. With different labels, its samples would be counted twice.
    pub(crate) fn leave_to_bucket(&self, labels: &BTreeMap<String, String>, before: Timestamp) {
        let mut state = self.state.lock();
        let relabelled = !self.block.meta().has_labels(labels);
        let is_wanted = relabelled || state.is_superseded() || self.block.is_damaged();
        state.change_shipped(|shipped| match is_wanted {
            false => shipped.reads = Reads::Local,
            true if shipped.at <= before => shipped.reads = Reads::Bucket,
            true => {}
        });
    }

    /// Reads the whole block, verifies every checksum and records any damage. The outer error means that the process
    /// lacks the resources or permission to open the block, not that the block is damaged.
    pub(crate) fn verify(&self) -> io::Result<Result<(), String>> {
        let result = match self.block.open() {
            Err(BlockError::Io(error)) if is_process_error(&error) => return Err(error),
            Err(error) => Err(error.to_string()),
            Ok(block) => Self::verify_chunks(&block),
        };
        Ok(result.inspect_err(|reason| self.block.mark_damaged(reason)))
    }

    fn verify_chunks(block: &Block) -> Result<(), String> {
        let index = block.index();
        let mut scan = Scan::new(index, &[], TimeRange::ALL, false).map_err(|error| error.to_string())?;
        let mut chunks = 0;
        loop {
            let batch = scan.next_batch(index, 1024).map_err(|error| error.to_string())?;
            if batch.is_empty() {
                break;
            }
            for reference in batch.iter().flat_map(|series| &series.chunks) {
                block.chunk(reference).map_err(|error| error.to_string())?;
                chunks += 1;
            }
        }
        match block.meta().stats.num_chunks {
            expected if expected == chunks => Ok(()),
            expected => Err(format!("found {chunks} of {expected} chunks")),
        }
    }

    /// Returns the block's inclusive time range.
    pub(crate) fn range(&self) -> TimeRange {
        let meta = self.block.meta();
        TimeRange::new(meta.min_time, meta.max_time.saturating_sub(1))
    }

    /// Returns what is lost with the whole block.
    fn extent(&self) -> Extent {
        let spans = vec![(self.range().min, self.range().max)];
        Extent {
            tenants: BTreeMap::from([(self.tenant.as_str().to_owned(), spans)]),
            others: Vec::new(),
        }
    }

    fn key(&self) -> (Timestamp, Ulid) {
        (self.block.meta().min_time, self.ulid)
    }
}

/// The reason why a block cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    #[error(transparent)]
    Block(#[from] BlockError),
    #[error("meta.json has no {TENANT_LABEL}")]
    NoTenant,
}

impl From<OpenError> for String {
    fn from(error: OpenError) -> Self {
        error.to_string()
    }
}

/// Returns whether an error is due to the process (memory, permissions) rather than to a damaged file.
pub(crate) fn is_process_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::OutOfMemory | io::ErrorKind::PermissionDenied
    )
}

/// Blocks, oldest first.
type ByTime = BTreeMap<(Timestamp, Ulid), Arc<LocalBlock>>;

#[derive(Default)]
struct Listed {
    all: ByTime,
    by_tenant: BTreeMap<Tenant, ByTime>,
}

impl Listed {
    fn insert(&mut self, block: &Arc<LocalBlock>) {
        block.change(|state| state.listing = Listing::Listed);
        self.all.insert(block.key(), Arc::clone(block));
        let of_tenant = self.by_tenant.entry(block.tenant.clone()).or_default();
        of_tenant.insert(block.key(), Arc::clone(block));
    }

    fn remove(&mut self, block: &LocalBlock) {
        block.change(|state| state.listing = Listing::Unlisted);
        self.all.remove(&block.key());
        if let Some(of_tenant) = self.by_tenant.get_mut(&block.tenant) {
            of_tenant.remove(&block.key());
            if of_tenant.is_empty() {
                self.by_tenant.remove(&block.tenant);
            }
        }
    }

    fn of(&self, tenant: &Tenant, range: TimeRange) -> Vec<Arc<LocalBlock>> {
        let blocks = self.by_tenant.get(tenant).into_iter().flat_map(BTreeMap::values);
        blocks.filter(|block| block.range().overlaps(range)).cloned().collect()
    }
}

/// All blocks on this node's disk.
pub(crate) struct LocalBlocks {
    fs: Arc<dyn Fs>,
    folder: PathBuf,
    blocks: RwLock<Listed>,
    open: Arc<OpenBlocks>,
    unshipped: Gauge,
    /// Held while `shipped.json` is written.
    saving: Mutex<()>,
    /// The number of blocks added so far. Changed only under the lock of `blocks`.
    added: AtomicU64,
    /// Per tenant, the start times of added blocks, recorded as changes for the query cache. Without them, removing a
    /// block would make the cache's data version return to an earlier value.
    additions: Mutex<BTreeMap<Tenant, Changes>>,
    readers: Arc<Readers>,
    /// The most recently allocated block mark: a number that tags the head's chunks as written to one block.
    last_mark: Mutex<u32>,
    /// Whether a block was quarantined whose samples are otherwise only in the WAL.
    needs_log: AtomicBool,
    dropped_until: Mutex<Option<Timestamp>>,
    /// The value of `added` at the last handover, or `u64::MAX`.
    handed_over: AtomicU64,
    pub(crate) quarantine: Quarantine,
}

impl LocalBlocks {
    /// Opens the blocks in `folder`, creating it if necessary. Removes incomplete blocks and quarantines unreadable
    /// ones.
    pub(crate) fn open(env: &Env, folder: PathBuf, metrics: &Metrics) -> io::Result<Self> {
        let fs = Arc::clone(&env.fs);
        fs.create_dir(&folder)?;
        for name in remove_leftovers(&*fs, &folder)? {
            tracing::info!(name, "removed an incomplete block");
        }
        // A killed process may have left directory entries that are not durable. Sync them before anything depends on
        // these blocks, such as a checkpoint without their samples.
        fs.sync_dir(&folder)?;
        let blocks = Self {
            open: OpenBlocks::new(Arc::clone(&fs), folder.clone(), Arc::clone(env.memory())),
            quarantine: Quarantine::open(Arc::clone(&fs), &folder, metrics)?,
            fs,
            folder,
            blocks: RwLock::default(),
            unshipped: metrics.blocks_unshipped.clone(),
            saving: Mutex::default(),
            added: AtomicU64::new(0),
            additions: Mutex::default(),
            readers: Arc::default(),
            last_mark: Mutex::new(0),
            needs_log: AtomicBool::new(false),
            dropped_until: Mutex::new(None),
            handed_over: AtomicU64::new(u64::MAX),
        };
        let shipped = blocks.read_shipped()?;
        *blocks.dropped_until.lock() = shipped.dropped_until;
        for entry in blocks.fs.list(&blocks.folder)? {
            let Some(ulid) = Ulid::from_string(&entry.name).ok().filter(|_| entry.is_dir) else {
                continue;
            };
            match blocks.load(ulid) {
                // The error lies with the process, not the block. Fail instead of quarantining, which would hit every
                // other block too.
                Err(OpenError::Block(BlockError::Io(error))) if is_process_error(&error) => return Err(error),
                Ok((block, tenant)) => {
                    let opened = blocks.add(blocks.next_mark(), block, tenant);
                    opened.change(|state| {
                        (state.upload, state.copies) = (Upload::Inherited, Copies::Wal);
                        shipped
                            .blocks
                            .get(&ulid)
                            .into_iter()
                            .for_each(|at| state.set_shipped(*at));
                        if shipped.superseded.contains(&ulid) {
                            state.change_shipped(|shipped| shipped.remote = Remote::Superseded);
                        }
                        if shipped.stand_ins.contains(&ulid) {
                            state.change_shipped(|shipped| shipped.local = Local::Rewrite);
                        }
                    });
                }
                Err(error) => {
                    // Report the samples of a block that was not uploaded as lost. Replay withdraws that report if the
                    // WAL has them.
                    if !shipped.blocks.contains_key(&ulid) {
                        blocks.quarantine.mark_lost(ulid, shipped.waiting.get(&ulid).cloned());
                    }
                    blocks.quarantine_block(ulid, &error.to_string());
                }
            }
        }
        // If an uploaded block is missing locally, its samples are only in the bucket. Its time range is unknown, so
        // use the creation time in its ULID as the upper bound.
        let found: HashSet<Ulid> = blocks.all().iter().map(|local| local.ulid).collect();
        let gone = shipped.blocks.keys().rfind(|ulid| !found.contains(ulid));
        blocks.mark_evicted(gone.and_then(|ulid| Timestamp::try_from(ulid.timestamp_ms()).ok()));
        blocks.remove_parents()?;
        Ok(blocks)
    }

    /// Returns the directory that contains the blocks.
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the directory of a block.
    pub(crate) fn dir(&self, ulid: Ulid) -> PathBuf {
        self.folder.join(ulid.to_string())
    }

    /// Opens a block and determines its tenant.
    pub(crate) fn open_block(&self, ulid: Ulid) -> Result<(Block, Tenant), OpenError> {
        let block = Block::open(&*self.fs, &self.dir(ulid))?;
        let tenant = tenant_of(block.meta()).ok_or(OpenError::NoTenant)?;
        Ok((block, tenant))
    }

    /// Loads a block's metadata. The whole block is opened only if there is room to keep it open. Otherwise, damage is
    /// found later, when the block is verified.
    fn load(&self, ulid: Ulid) -> Result<(LazyBlock, Tenant), OpenError> {
        if !self.open.is_full() {
            let (block, tenant) = self.open_block(ulid)?;
            return Ok((LazyBlock::opened(&self.open, block), tenant));
        }
        let meta = self.read_meta(ulid)?;
        let has_tombstones = match self.fs.read(&self.dir(ulid).join(TOMBSTONES_FILE)) {
            Ok(bytes) => Tombstones::read(&bytes).is_ok_and(|tombstones| !tombstones.is_empty()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => return Err(BlockError::Io(error).into()),
        };
        let tenant = tenant_of(&meta).ok_or(OpenError::NoTenant)?;
        Ok((LazyBlock::closed(&self.open, &meta, has_tombstones), tenant))
    }

    /// Reads the `meta.json` of a block.
    pub(crate) fn read_meta(&self, ulid: Ulid) -> Result<BlockMeta, BlockError> {
        let path = self.dir(ulid).join(META_FILE);
        BlockMeta::from_json(&self.fs.read(&path)?).map_err(|reason| BlockError::Meta { path, reason })
    }

    /// Closes the blocks that a large query left open.
    pub(crate) fn close_unused(&self) {
        self.open.trim(usize::MAX);
    }

    /// The [`LocalBlock::added`] of the newest block.
    pub(crate) fn added(&self) -> u32 {
        let _listed = self.blocks.read();
        self.added.load(Ordering::Relaxed) as u32
    }

    /// Allocates the number that tags the head's chunks as written to the next block.
    pub(crate) fn next_mark(&self) -> u32 {
        let mut last = self.last_mark.lock();
        *last += 1;
        *last
    }

    /// Makes a block queryable. `mark` is the mark of its chunks in the head.
    pub(crate) fn add_marked(&self, mark: u32, block: Block, tenant: Tenant) -> Arc<LocalBlock> {
        self.add(mark, LazyBlock::opened(&self.open, block), tenant)
    }

    fn add(&self, mark: u32, block: LazyBlock, tenant: Tenant) -> Arc<LocalBlock> {
        let mut blocks = self.blocks.write();
        let block = Arc::new(LocalBlock {
            mark,
            ulid: block.meta().ulid,
            tenant,
            block,
            added: self.added.fetch_add(1, Ordering::Relaxed) + 1,
            state: Mutex::default(),
            unshipped: self.unshipped.clone(),
        });
        blocks.insert(&block);
        let mut additions = self.additions.lock();
        additions
            .entry(block.tenant.clone())
            .or_default()
            .record(block.range().min);
        block
    }

    /// Returns a version number for each of `ranges`, which grows whenever a block that starts in or before that range
    /// is added. Call it before listing the blocks.
    pub(crate) fn addition_versions(&self, tenant: &Tenant, ranges: &[TimeRange]) -> Option<Vec<u64>> {
        let mut additions = self.additions.lock();
        let changes = additions.get_mut(tenant)?;
        Some(ranges.iter().map(|range| changes.version(range.max)).collect())
    }

    /// Returns all blocks, oldest first.
    pub(crate) fn all(&self) -> Vec<Arc<LocalBlock>> {
        self.blocks.read().all.values().cloned().collect()
    }

    /// The number of blocks.
    pub(crate) fn count(&self) -> usize {
        self.blocks.read().all.len()
    }

    /// Returns a tenant's blocks that overlap `range`, oldest first.
    pub(crate) fn of(&self, tenant: &Tenant, range: TimeRange) -> Vec<Arc<LocalBlock>> {
        self.blocks.read().of(tenant, range)
    }

    /// Returns the blocks that label queries read: those of [`Self::of`], except blocks that were replaced or marked
    /// for deletion in the bucket and are also hidden from local reads.
    pub(crate) fn served(&self, tenant: &Tenant, range: TimeRange) -> Vec<Arc<LocalBlock>> {
        let mut found = self.of(tenant, range);
        found.retain(|local| {
            let state = local.state.lock();
            !(state.is_superseded() && state.is_bucket_only())
        });
        found
    }

    /// Returns the blocks for a query that also reads the head. Until the pin is dropped, the head keeps the samples of
    /// blocks added later.
    pub(crate) fn read(&self, tenant: &Tenant, range: TimeRange) -> (Vec<Arc<LocalBlock>>, Arc<Pin>) {
        let blocks = self.blocks.read();
        let pin = self.readers.pin(self.added.load(Ordering::Relaxed));
        let mut found = blocks.of(tenant, range);
        found.retain(|local| !local.state.lock().is_bucket_only());
        (found, Arc::new(pin))
    }

    /// Returns whether every current reader of the head started after `block` was added.
    pub(crate) fn is_known_to_readers(&self, block: &LocalBlock) -> bool {
        self.readers.all_know(block.added)
    }

    /// Saves the list of uploaded blocks. A missing entry costs only a check of the bucket, and an entry for a deleted
    /// block is harmless.
    pub(crate) fn save_shipped(&self) -> io::Result<()> {
        let _saving = self.saving.lock();
        let shipped = |block: &Arc<LocalBlock>| Some((block.ulid, block.state().shipped()?));
        let blocks = self.all();
        let superseded = blocks.iter().filter(|block| block.state().is_superseded());
        let stand_ins = blocks.iter().filter(|block| block.state().stands_in());
        let waiting = blocks.iter().filter(|block| block.state().shipped().is_none());
        let file = ShippedFile {
            version: 1,
            blocks: blocks.iter().filter_map(shipped).collect(),
            superseded: superseded.map(|block| block.ulid).collect(),
            stand_ins: stand_ins.map(|block| block.ulid).collect(),
            dropped_until: self.dropped_until(),
            waiting: waiting.map(|block| (block.ulid, block.extent())).collect(),
        };
        let bytes = serde_json::to_vec_pretty(&file).map_err(io::Error::other)?;
        file::replace(&*self.fs, &self.folder.join(SHIPPED_FILE), &bytes)
    }

    /// Returns the newest timestamp whose samples may be only in the bucket, because their local block was deleted.
    pub(crate) fn dropped_until(&self) -> Option<Timestamp> {
        *self.dropped_until.lock()
    }

    /// Raises [`Self::dropped_until`] in memory. Call it before the block leaves the list.
    pub(crate) fn mark_evicted(&self, until: Option<Timestamp>) {
        let mut dropped_until = self.dropped_until.lock();
        *dropped_until = until.max(*dropped_until);
    }

    /// Records that the bucket has all blocks, and that their local copies are about to be deleted. They count as
    /// evicted first: once the catalog promises nothing, the gateway must no longer rely on them.
    pub(crate) fn mark_handed_over(&self) {
        self.mark_evicted(self.all().iter().map(|local| local.range().max).max());
        let added = self.added.load(Ordering::SeqCst);
        self.handed_over.store(added, Ordering::SeqCst);
    }

    /// Returns whether [`Self::mark_handed_over`] was called, and no block has been added since.
    pub(crate) fn are_handed_over(&self) -> bool {
        self.handed_over.load(Ordering::SeqCst) == self.added.load(Ordering::SeqCst)
    }

    /// Replaces `old` with its rewrite `new`, or just removes it if there is none. If `lost` describes lost samples,
    /// the old block is quarantined instead of deleted, for manual recovery.
    pub(crate) fn replace(&self, old: &LocalBlock, new: Option<Block>, lost: Option<&str>) -> io::Result<()> {
        let successor = new.map(|block| {
            let state = BlockState {
                failures: 0,
                reason: None,
                not_before: std::time::Duration::ZERO,
                health: Health::Verified,
                listing: Listing::Unlisted,
                ..old.state()
            };
            Arc::new(LocalBlock {
                mark: old.mark,
                ulid: block.meta().ulid,
                tenant: old.tenant.clone(),
                block: LazyBlock::opened(&self.open, block),
                added: old.added,
                unshipped: self.unshipped.clone(),
                state: Mutex::new(state),
            })
        });
        // Open the old block before removing its files: a query that has listed it may not have opened it yet.
        let _open = old.block.open();
        let mut blocks = self.blocks.write();
        blocks.remove(old);
        successor.iter().for_each(|block| blocks.insert(block));
        drop(blocks);
        match lost {
            Some(reason) => {
                self.quarantine_block(old.ulid, reason);
                Ok(())
            }
            None => remove_block(&*self.fs, &self.folder, old.ulid),
        }
    }

    /// Removes blocks that were rewritten but not yet deleted before a crash.
    fn remove_parents(&self) -> io::Result<()> {
        let blocks = self.all();
        let parents = blocks.iter().flat_map(|local| &local.block.meta().parents);
        let parents: BTreeSet<Ulid> = parents.copied().collect();
        for local in blocks.iter().filter(|local| parents.contains(&local.ulid)) {
            if self.quarantine.load(local.ulid) {
                self.quarantine_block(local.ulid, "the block was rewritten without its damaged samples");
                continue;
            }
            tracing::info!(ulid = %local.ulid, "removed a block that was replaced by a rewrite");
            self.blocks.write().remove(local);
            remove_block(&*self.fs, &self.folder, local.ulid)?;
        }
        Ok(())
    }

    /// Deletes the local copy of an uploaded block. The files are removed before the block's list entry, because a
    /// block on disk that is not recorded as uploaded is uploaded again at the next start. Concurrent readers keep its
    /// files mapped.
    pub(crate) fn remove(&self, block: &LocalBlock) -> io::Result<()> {
        let _open = block.block.open();
        remove_block(&*self.fs, &self.folder, block.ulid)?;
        self.blocks.write().remove(block);
        Ok(())
    }

    /// Moves an unusable block to quarantine and stores the reason with it.
    pub(crate) fn quarantine_block(&self, ulid: Ulid, reason: &str) {
        tracing::error!(%ulid, reason, "quarantining an unusable local block");
        let listed = self
            .blocks
            .read()
            .all
            .values()
            .find(|local| local.ulid == ulid)
            .cloned();
        if let Some(local) = listed {
            if local.state().is_only_copy() {
                self.quarantine.mark_lost(ulid, Some(local.extent()));
            }
            self.mark_evicted(local.state().shipped().map(|_| local.range().max));
            self.blocks.write().remove(&local);
        }
        self.quarantine.add(ulid, reason);
    }

    /// Stops WAL truncation, so that the next start can recover the samples of a damaged block from it.
    pub(crate) fn keep_log(&self) {
        self.needs_log.store(true, Ordering::Relaxed);
    }

    /// Returns whether [`Self::keep_log`] was called.
    pub(crate) fn must_keep_log(&self) -> bool {
        self.needs_log.load(Ordering::Relaxed)
    }

    /// Returns whether the WAL may still have the samples of any quarantined block, and removes the marker that reports
    /// such a block's samples as lost. `absorbed` lists the blocks whose samples are in neither the checkpoint nor the
    /// WAL segments.
    pub(crate) fn find_quarantined_in_wal(&self, absorbed: &HashSet<Ulid>) -> io::Result<bool> {
        let is_in_wal = |ulid: Ulid| {
            let meta = self.quarantine.meta(ulid);
            !absorbed.contains(&ulid) && !meta.is_some_and(|meta| is_absorbed(&Summary::of(&meta), absorbed))
        };
        self.quarantine.unmark(is_in_wal);
        Ok(self.quarantine.blocks()?.into_iter().any(is_in_wal))
    }

    fn read_shipped(&self) -> io::Result<ShippedFile> {
        match self.fs.read(&self.folder.join(SHIPPED_FILE)) {
            // An unparsable file costs only a check of the bucket for each block.
            Ok(bytes) => Ok(serde_json::from_slice(&bytes).unwrap_or_default()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(ShippedFile::default()),
            Err(error) => Err(error),
        }
    }
}

/// Returns whether a block is in `absorbed`, the checkpoint's list of blocks whose samples are not in the WAL. The list
/// may have the id that the block had before a rewrite.
pub(crate) fn is_absorbed(meta: &Summary, absorbed: &HashSet<Ulid>) -> bool {
    let parents = meta.parents.iter().copied();
    meta.is_restored || parents.chain([meta.ulid]).any(|ulid| absorbed.contains(&ulid))
}

/// Returns the tenant of a block, from its external labels.
pub(crate) fn tenant_of(meta: &BlockMeta) -> Option<Tenant> {
    let id = meta.thanos.as_ref()?.labels.get(TENANT_LABEL)?;
    Tenant::new(id).ok()
}

/// Reads the samples of one series in `range` from `blocks`.
pub(crate) async fn read_series(
    blocks: &[Arc<LocalBlock>],
    labels: &Labels,
    range: TimeRange,
) -> Result<SampleBuffer, model::select::SelectError> {
    let matchers: Vec<Matcher> = labels.iter().map(|(name, value)| Matcher::equal(name, value)).collect();
    let (mut joined, mut part) = (SampleBuffer::default(), SampleBuffer::default());
    for local in blocks.iter().filter(|local| local.range().overlaps(range)) {
        let block = local.readable();
        let mut set = block.select(SelectRequest::new(matchers.clone(), range)).await?;
        while let Some(batch) = set.next().await {
            for series in batch?.iter().filter(|series| series.labels == *labels) {
                part.clear();
                series.samples.read(range, &mut part)?;
                storage::chunk::merge_samples(&part, &mut joined);
            }
        }
    }
    Ok(joined)
}
