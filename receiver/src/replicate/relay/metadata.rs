//! Remembers the metadata that a member has forwarded recently. Most protocols attach metadata whenever a series is
//! sent with its labels, and a relayed series always is.

use model::{
    memory::{Budget, Charge, Consumer},
    metadata::Metadata,
    push::WriteBatch,
};
use std::{
    hash::BuildHasher as _,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

const SLOTS: usize = 1 << 16;

/// The interval at which unchanged metadata is passed on again, for members that have lost it.
const INTERVAL: Duration = Duration::from_secs(10 * 60);

/// A hash table without collision handling, in which each family has one slot for a hash of its latest metadata.
pub(super) struct RecentMetadata {
    hasher: foldhash::quality::RandomState,
    slots: Box<[AtomicU32]>,
    _charge: Charge,
}

/// A slot, and its content once the metadata is stored.
type Key = (usize, u32);

impl RecentMetadata {
    pub(super) fn new(memory: &Arc<Budget>) -> Self {
        let charge = memory.charge(Consumer::Series);
        charge.grow(SLOTS * size_of::<AtomicU32>());
        Self {
            hasher: Default::default(),
            slots: (0..SLOTS).map(|_| AtomicU32::new(0)).collect(),
            _charge: charge,
        }
    }

    /// Returns the metadata of `batch` that was not passed on recently, and the keys by which to remember it.
    pub(super) fn select_new(&self, batch: &WriteBatch, now: Duration) -> (Vec<Metadata>, Vec<Key>) {
        let interval = now.as_secs() / INTERVAL.as_secs();
        let new = batch.metadata.iter().filter_map(|metadata| {
            let family = self.hasher.hash_one((&batch.tenant, &metadata.family));
            let content = (family, interval, metadata.kind as u8, &metadata.unit, &metadata.help);
            let (slot, content) = (family as usize % SLOTS, self.hasher.hash_one(content) as u32 | 1);
            (self.slots[slot].load(Relaxed) != content).then(|| (metadata.clone(), (slot, content)))
        });
        new.unzip()
    }

    pub(super) fn remember(&self, keys: Vec<Key>) {
        for (slot, content) in keys {
            self.slots[slot].store(content, Relaxed);
        }
    }
}
