//! One tenant's delta series with their latest totals. It is a cache: a missing total is read from storage.

use super::{rule::LOOKBACK_MS, total::Total};
use model::{
    label::Labels,
    push::{SeriesId, SeriesRef},
    time::Timestamp,
};
use std::collections::HashMap;

pub(super) struct Entry {
    pub(super) labels: Labels,
    /// The hash that selects the node which coordinates this series.
    pub(super) placement_hash: u64,
    /// The reference that the replicator assigned to this series, if known.
    pub(super) reference: Option<SeriesRef>,
    pub(super) total: Option<Total>,
    /// Whether a sample of the series was ever stored. If not, the entry is removed when its request ends.
    pub(super) is_admitted: bool,
    /// Whether a request is currently adding deltas to this series.
    pub(super) is_locked: bool,
    /// Number of deltas in progress that refer to this entry.
    users: u32,
    serial: u32,
    used_at: Timestamp,
    bytes: usize,
}

#[derive(Default)]
pub(super) struct Table {
    slots: Vec<Option<Entry>>,
    free: Vec<u32>,
    by_labels: HashMap<Labels, u32, foldhash::fast::RandomState>,
    pub(super) bytes: usize,
}

impl Table {
    /// Finds or creates a series' entry, pins it until [`Self::release`], and returns its slot. Returns `None` for an
    /// unknown reference. `create` returns the serial number and the placement hash of a new entry.
    #[inline]
    pub(super) fn hold(&mut self, id: &SeriesId, create: impl FnOnce(&Labels) -> (u32, u64)) -> Option<u32> {
        let slot = match id {
            SeriesId::Known(SeriesRef(number)) => {
                let entry = self.slots.get(*number as u32 as usize)?.as_ref()?;
                (entry.serial == (number >> 32) as u32).then_some(*number as u32)?
            }
            SeriesId::New(labels) => match self.by_labels.get(labels) {
                Some(slot) => *slot,
                None => self.insert(labels, create(labels)),
            },
        };
        self.get(slot).users += 1;
        Some(slot)
    }

    fn insert(&mut self, labels: &Labels, (serial, placement_hash): (u32, u64)) -> u32 {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() as u32 - 1
        });
        self.by_labels.insert(labels.clone(), slot);
        self.slots[slot as usize] = Some(Entry {
            labels: labels.clone(),
            placement_hash,
            reference: None,
            total: None,
            is_admitted: false,
            is_locked: false,
            users: 0,
            serial,
            used_at: 0,
            bytes: 0,
        });
        slot
    }

    #[inline]
    pub(super) fn get(&mut self, slot: u32) -> &mut Entry {
        self.slots[slot as usize].as_mut().expect("a held entry exists")
    }

    pub(super) fn find(&mut self, labels: &Labels) -> Option<&mut Entry> {
        let slot = *self.by_labels.get(labels)?;
        Some(self.get(slot))
    }

    pub(super) fn reference(&mut self, slot: u32) -> SeriesRef {
        SeriesRef(u64::from(self.get(slot).serial) << 32 | u64::from(slot))
    }

    /// Unpins an entry. When its last user releases it, the entry is kept only if a sample of the series was ever
    /// stored and its growth in bytes fits in `room`.
    #[inline]
    pub(super) fn release(&mut self, slot: u32, now: Timestamp, room: &mut usize) {
        let entry = self.get(slot);
        (entry.users, entry.used_at) = (entry.users - 1, now);
        if entry.users > 0 {
            return;
        }
        let total = entry.total.as_ref().map_or(0, Total::heap_bytes);
        // Count the entry's fixed size twice, because the vector and the map that hold entries may be half empty.
        let bytes = 2 * (size_of::<Entry>() + 16) + entry.labels.text_len() + 8 * entry.labels.len() + total;
        let before = entry.bytes;
        if !entry.is_admitted || bytes > before.saturating_add(*room) {
            return self.remove(slot);
        }
        entry.bytes = bytes;
        *room -= bytes.saturating_sub(before);
        self.bytes = self.bytes + bytes - before;
    }

    fn remove(&mut self, slot: u32) {
        if let Some(entry) = self.slots[slot as usize].take() {
            self.by_labels.remove(&entry.labels);
            self.bytes -= entry.bytes;
            self.free.push(slot);
        }
    }

    /// Removes idle entries and frees unused capacity.
    pub(super) fn sweep(&mut self, now: Timestamp) {
        for slot in 0..self.slots.len() {
            let is_idle = |entry: &Entry| entry.users == 0 && now - entry.used_at > LOOKBACK_MS;
            if self.slots[slot].as_ref().is_some_and(is_idle) {
                self.remove(slot as u32);
            }
        }
        let len = self.slots.iter().rposition(Option::is_some).map_or(0, |last| last + 1);
        self.slots.truncate(len);
        self.slots.shrink_to(2 * len);
        // Order the free list so that low slots are reused first, which lets the vector shrink later.
        self.free.retain(|slot| (*slot as usize) < len);
        self.free.sort_unstable_by(|one, other| other.cmp(one));
        self.free.shrink_to_fit();
        self.by_labels.shrink_to(2 * self.by_labels.len());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_labels.is_empty()
    }
}

impl Entry {
    /// Returns whether more than one delta in the requests in progress refers to this series.
    pub(super) fn has_several_users(&self) -> bool {
        self.users > 1
    }
}
