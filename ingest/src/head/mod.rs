//! The head: the newest samples of every series, in memory.
//!
//! The index identifies series and the shards hold their samples. A commit changes both under the commit lock. Readers
//! briefly take the index lock for lookups, and the lock of one shard at a time. Modules are listed in reading order;
//! each imports only from those above it and from its own submodules.

mod pages;
pub(crate) mod symbols;
pub(crate) mod postings;
mod listing;
pub(crate) mod index;
pub(crate) mod projection;
pub(crate) mod chunk;
pub(crate) mod sealed;
mod delete;
pub(crate) mod out_of_order;
pub(crate) mod shard;
pub(crate) mod lookup;
mod emptied;
pub(crate) mod extras;

use crate::lock::Mutex;
use bytes::Bytes;
use index::Index;
use model::tenant::Tenant;
use roaring::RoaringBitmap;
use shard::{Shard, row_of, shard_of};
use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};
use tracing_mutex::parkinglot::RwLock;

/// The head's memory use in bytes, excluding allocator overhead.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HeadMemory {
    /// Samples and their per-series state on the heap.
    pub samples: usize,
    /// Series labels and identities, excluding posting lists.
    pub index: usize,
    /// Sealed chunks in memory-mapped files.
    pub in_files: usize,
}

/// The head of a node, shared by all tenants.
#[derive(Debug)]
pub(crate) struct Head {
    pub(crate) index: RwLock<Index>,
    shards: RwLock<Vec<Arc<Mutex<Shard>>>>,
    /// Bytes of out-of-order samples.
    ooo_bytes: Arc<AtomicUsize>,
    /// The slots of series that a deletion may have left without samples. A tenant has an entry only after its first
    /// label lookup.
    emptied: Mutex<HashMap<Tenant, RoaringBitmap>>,
    sorted_values: Arc<lookup::SortedValues>,
}

impl Head {
    /// Returns an empty head. `seed` makes its hashes unpredictable.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            index: RwLock::new(Index::new(seed)),
            shards: RwLock::new(Vec::new()),
            ooo_bytes: Arc::default(),
            emptied: Mutex::default(),
            sorted_values: Arc::default(),
        }
    }

    /// Returns the approximate memory of out-of-order samples in bytes.
    pub(crate) fn ooo_bytes(&self) -> usize {
        self.ooo_bytes.load(Ordering::Relaxed)
    }

    /// Returns all shards, for callers that visit many of them.
    pub(crate) fn shards(&self) -> Vec<Arc<Mutex<Shard>>> {
        self.shards.read().clone()
    }

    /// Returns the shard that contains `slot`, if it exists.
    pub(crate) fn shard(&self, slot: u32) -> Option<Arc<Mutex<Shard>>> {
        self.shards.read().get(shard_of(slot)).cloned()
    }

    /// Creates shards up to the one that contains `slot`. Returns all shards if any was added.
    pub(crate) fn ensure_shard(&self, slot: u32) -> Option<Vec<Arc<Mutex<Shard>>>> {
        if shard_of(slot) < self.shards.read().len() {
            return None;
        }
        let mut shards = self.shards.write();
        while shards.len() <= shard_of(slot) {
            let shard = Shard::counting(Arc::clone(&self.ooo_bytes));
            shards.push(Arc::new(Mutex::new(shard)));
        }
        Some(shards.clone())
    }

    /// Returns the head's memory use.
    pub(crate) fn memory(&self) -> HeadMemory {
        let mut memory = HeadMemory {
            index: self.index.read().memory(),
            ..HeadMemory::default()
        };
        for shard in self.shards() {
            let mut shard = shard.lock();
            memory.samples += shard.memory();
            memory.in_files += shard.pieces().in_files().map(Bytes::len).sum::<usize>();
        }
        memory
    }

    /// Returns the `slots` whose series `is_kept` accepts, given its shard and row. Free slots are left out.
    pub(crate) fn filter(
        &self,
        slots: &RoaringBitmap,
        mut is_kept: impl FnMut(&Shard, usize) -> bool,
    ) -> RoaringBitmap {
        let (mut kept, mut slots) = (Vec::new(), slots.iter().peekable());
        while let Some(&first) = slots.peek() {
            let Some(shard) = self.shard(first) else { break };
            let shard = shard.lock_fair();
            while let Some(slot) = slots.next_if(|slot| shard_of(*slot) == shard_of(first)) {
                let is_used = shard
                    .hot
                    .get(row_of(slot))
                    .is_some_and(|hot| hot.flags & chunk::FLAG_FREE == 0);
                kept.extend((is_used && is_kept(&shard, row_of(slot))).then_some(slot));
            }
        }
        RoaringBitmap::from_sorted_iter(kept).unwrap_or_default()
    }

    /// Runs `work` with the locked shard of `slot` and the slot's row in it. Returns `None` if the shard does not
    /// exist.
    pub(crate) fn with<R>(&self, slot: u32, work: impl FnOnce(&mut Shard, usize) -> R) -> Option<R> {
        let shard = self.shard(slot)?;
        let mut shard = shard.lock();
        Some(work(&mut shard, row_of(slot)))
    }
}
