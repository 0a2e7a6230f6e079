//! Opens local blocks on demand, so that their number is not limited by memory or by `vm.max_map_count`.

use crate::lock::Mutex;
use model::{
    env::Fs,
    error::ErrorKind,
    memory::{Budget, Demand},
    select::{IdentifiedSet, Layer, Pending, Select, SelectError, SelectRequest, SelectResult},
    time::Timestamp,
};
use std::{
    collections::{BTreeMap, VecDeque},
    hash::BuildHasher as _,
    io,
    path::PathBuf,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};
use storage::block::{Block, BlockError, BlockMeta, Tombstones};
use ulid::Ulid;

/// Maximum number of open blocks, beyond which queries map no more. Each block takes two memory mappings, of which
/// Linux allows 65,530 by default.
const MAPPED_MAX: usize = 24_000;

/// The maximum size of a block whose files are read into memory instead of mapped.
const UNMAPPED_BYTES_MAX: u64 = 8 << 10;

/// The approximate heap size of an open block.
const OPEN_BYTES: usize = 24 << 10;

/// The compaction hint of a block whose samples were restored by cancelling a deletion.
pub(crate) const RESTORED_HINT: &str = "narthex-restored";

/// Prefix of the compaction hint on a block that was copied or rewritten from an uploaded one. It is followed by the
/// ULID of the uploaded block.
pub(crate) const UPLOADED_AS_HINT: &str = "narthex-uploaded-as:";

/// The part of a block's `meta.json` that stays in memory.
pub(crate) struct Summary {
    pub(crate) ulid: Ulid,
    pub(crate) min_time: Timestamp,
    /// The exclusive end of the block's time range.
    pub(crate) max_time: Timestamp,
    pub(crate) samples: u64,
    pub(crate) series: u64,
    /// The ids of the blocks that this block is a rewrite of.
    pub(crate) parents: Box<[Ulid]>,
    /// The size of the block's chunks and index in bytes.
    pub(crate) bytes: u64,
    /// Whether the block was restored by cancelling a deletion. Neither the WAL nor a checkpoint has the samples of
    /// such a block.
    pub(crate) is_restored: bool,
    /// If this block was rewritten after its upload, the ULID of the uploaded block. See [`UPLOADED_AS_HINT`].
    pub(crate) uploaded_as: Option<Box<Ulid>>,
    labels_hash: Option<u64>,
}

impl Summary {
    pub(crate) fn of(meta: &BlockMeta) -> Self {
        let files = meta.thanos.iter().flat_map(|thanos| &thanos.files);
        Self {
            ulid: meta.ulid,
            min_time: meta.min_time,
            max_time: meta.max_time,
            samples: meta.stats.num_samples,
            series: meta.stats.num_series,
            parents: meta.compaction.parents.iter().map(|parent| parent.ulid).collect(),
            bytes: files.map(|file| file.size_bytes).fold(0, u64::saturating_add),
            is_restored: meta.compaction.hints.iter().any(|hint| hint == RESTORED_HINT),
            uploaded_as: (meta.compaction.hints.iter())
                .rev()
                .find_map(|hint| hint.strip_prefix(UPLOADED_AS_HINT)?.parse().ok().map(Box::new)),
            labels_hash: meta.thanos.as_ref().map(|thanos| hash(&thanos.labels)),
        }
    }

    /// Whether the block has exactly these external labels.
    pub(crate) fn has_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        self.labels_hash == Some(hash(labels))
    }
}

fn hash(labels: &BTreeMap<String, String>) -> u64 {
    foldhash::quality::FixedState::default().hash_one(labels)
}

/// The open blocks of a directory. The oldest unused ones are closed first.
pub(super) struct OpenBlocks {
    fs: Arc<dyn Fs>,
    folder: PathBuf,
    budget: Arc<Budget>,
    queue: Mutex<VecDeque<Weak<Shared>>>,
}

impl OpenBlocks {
    pub(super) fn new(fs: Arc<dyn Fs>, folder: PathBuf, budget: Arc<Budget>) -> Arc<Self> {
        Arc::new(Self {
            fs,
            folder,
            budget,
            queue: Mutex::default(),
        })
    }

    /// Returns how many blocks stay open while unused.
    fn capacity(&self) -> usize {
        (self.budget.limit() / 20 / OPEN_BYTES).clamp(16, 8192)
    }

    pub(super) fn is_full(&self) -> bool {
        self.queue.lock().len() >= self.capacity()
    }

    /// Closes unused blocks while more than the capacity are open, examining at most `attempts` blocks.
    pub(super) fn trim(&self, attempts: usize) {
        let excess = self.queue.lock().len().saturating_sub(self.capacity());
        for _ in 0..attempts.min(excess) {
            let oldest = self.queue.lock().pop_front();
            let Some(shared) = oldest.as_ref().and_then(Weak::upgrade) else {
                continue;
            };
            let mut open = shared.open.lock();
            match open.take_if(|block| !block.is_shared()) {
                Some(block) => drop(shared.damaged.fetch_or(block.is_damaged(), Relaxed)),
                None => self.queue.lock().extend(oldest),
            }
        }
    }
}

/// A local block that may be closed. Clones share it.
#[derive(Clone)]
pub(crate) struct LazyBlock {
    shared: Arc<Shared>,
    /// Whether reads check for damage and skip it. See [`Block::tolerating_damage`].
    bears_damage: bool,
}

struct Shared {
    summary: Summary,
    blocks: Arc<OpenBlocks>,
    open: Mutex<Option<Block>>,
    /// Whether damage was found before the block was last closed.
    damaged: AtomicBool,
    has_tombstones: AtomicBool,
}

impl LazyBlock {
    pub(super) fn closed(blocks: &Arc<OpenBlocks>, meta: &BlockMeta, has_tombstones: bool) -> Self {
        let shared = Shared {
            summary: Summary::of(meta),
            blocks: Arc::clone(blocks),
            open: Mutex::default(),
            damaged: AtomicBool::new(false),
            has_tombstones: AtomicBool::new(has_tombstones),
        };
        Self {
            shared: Arc::new(shared),
            bears_damage: false,
        }
    }

    pub(super) fn opened(blocks: &Arc<OpenBlocks>, block: Block) -> Self {
        let lazy = Self::closed(blocks, block.meta(), !block.tombstones().is_empty());
        *lazy.shared.open.lock() = Some(block);
        blocks.queue.lock().push_back(Arc::downgrade(&lazy.shared));
        blocks.trim(4);
        lazy
    }

    pub(crate) fn meta(&self) -> &Summary {
        &self.shared.summary
    }

    fn dir(&self) -> PathBuf {
        self.shared.blocks.folder.join(self.meta().ulid.to_string())
    }

    /// Returns the block, opening it if necessary. It stays open as long as the returned value exists.
    pub(crate) fn open(&self) -> Result<Block, BlockError> {
        let Shared { blocks, open, .. } = &*self.shared;
        let mut open = open.lock();
        if let Some(block) = &*open {
            return Ok(block.clone());
        }
        let block = open.insert(Block::open(&*blocks.fs, &self.dir())?).clone();
        drop(open);
        blocks.queue.lock().push_back(Arc::downgrade(&self.shared));
        blocks.trim(4);
        Ok(block)
    }

    /// Like [`Self::open`], but fails if queries already have too many blocks open or memory is short.
    pub(crate) fn open_for_query(&self) -> Result<Block, SelectError> {
        let blocks = &self.shared.blocks;
        let is_closed = self.shared.open.lock().is_none();
        if is_closed {
            blocks.trim(4);
            let open = blocks.queue.lock().len();
            if open >= MAPPED_MAX && self.meta().bytes > UNMAPPED_BYTES_MAX {
                let reason =
                    format!("the limit of {MAPPED_MAX} open local blocks is reached; query a shorter time range");
                return Err(SelectError::limit(reason));
            }
            if open > 2 * blocks.capacity() {
                let room = blocks.budget.check(Demand::LargeRead, OPEN_BYTES);
                room.map_err(|error| SelectError::Limit(ErrorKind::MemoryLimit.because(error.to_string())))?;
            }
        }
        let block = self
            .open()
            .map_err(|error| SelectError::unavailable(format!("open local block {}: {error}", self.meta().ulid)))?;
        Ok(match self.bears_damage {
            true => block.tolerating_damage(),
            false => block,
        })
    }

    /// Returns a handle to the same block whose reads check for damage and skip it. See [`Block::tolerating_damage`].
    pub(super) fn tolerating_damage(&self) -> Self {
        Self {
            bears_damage: true,
            ..self.clone()
        }
    }

    /// Returns whether any part of the block was found damaged since the process started.
    pub(crate) fn is_damaged(&self) -> bool {
        let open = self.shared.open.lock();
        open.as_ref().is_some_and(Block::is_damaged) || self.shared.damaged.load(Relaxed)
    }

    /// Marks the block as damaged.
    pub(super) fn mark_damaged(&self, reason: &str) {
        self.shared
            .open
            .lock()
            .iter()
            .for_each(|block| block.mark_damaged(&reason));
        self.shared.damaged.store(true, Relaxed);
    }

    pub(crate) fn has_tombstones(&self) -> bool {
        self.shared.has_tombstones.load(Relaxed)
    }

    /// See [`Block::set_tombstones`].
    pub(crate) fn set_tombstones(&self, tombstones: Tombstones) -> io::Result<()> {
        let block = self.open().map_err(io::Error::other)?;
        let has_tombstones = !tombstones.is_empty();
        block.set_tombstones(&*self.shared.blocks.fs, &self.dir(), tombstones)?;
        self.shared.has_tombstones.store(has_tombstones, Relaxed);
        Ok(())
    }
}

impl Layer for LazyBlock {
    const PERMITS_PUSH_DOWN: bool = false;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(Arc::new(self.open_for_query()?))
    }

    fn on_identified(&self, request: &SelectRequest, key: u64) -> Option<Pending<'_, Box<dyn IdentifiedSet>>> {
        let request = request.clone();
        Some(Box::pin(async move {
            let block = self.open_for_query()?;
            let unsupported = || SelectError::unavailable("the block cannot identify its series");
            block.select_identified(&request, key).ok_or_else(unsupported)?.await
        }))
    }
}
