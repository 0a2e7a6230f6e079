//! The in-memory tier of the result cache.

use bytes::Bytes;
use std::collections::{BTreeMap, HashMap};

/// A SHA-256 of everything that a cached value depends on.
pub(crate) type Key = [u8; 32];

/// Estimated memory of an entry besides its value.
const ENTRY_BYTES: usize = 256;

/// Values up to a total size; the least recently used go first.
#[derive(Default)]
pub(crate) struct Lru {
    bytes_max: usize,
    pub(super) bytes: usize,
    entries: HashMap<Key, (Bytes, u64)>,
    by_use: BTreeMap<u64, Key>,
    uses: u64,
}

impl Lru {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            ..Self::default()
        }
    }

    pub(crate) fn get(&mut self, key: &Key) -> Option<Bytes> {
        let (value, used) = self.entries.get_mut(key)?;
        self.by_use.remove(used);
        self.uses += 1;
        *used = self.uses;
        self.by_use.insert(self.uses, *key);
        Some(value.clone())
    }

    pub(crate) fn insert(&mut self, key: Key, value: Bytes) {
        self.remove(&key);
        if value.len() + ENTRY_BYTES > self.bytes_max {
            return;
        }
        self.uses += 1;
        self.bytes += value.len() + ENTRY_BYTES;
        self.entries.insert(key, (value, self.uses));
        self.by_use.insert(self.uses, key);
        self.evict_to(self.bytes_max);
    }

    pub(super) fn evict_to(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            self.remove(&oldest);
        }
    }

    pub(crate) fn remove(&mut self, key: &Key) {
        if let Some((value, used)) = self.entries.remove(key) {
            self.by_use.remove(&used);
            self.bytes -= value.len() + ENTRY_BYTES;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_entry_goes() {
        let mut lru = Lru::new(2 * (ENTRY_BYTES + 1));
        lru.insert([1; 32], "a".into());
        lru.insert([2; 32], "b".into());
        assert_eq!(lru.get(&[1; 32]).unwrap(), "a");
        lru.insert([3; 32], "c".into());
        lru.insert([4; 32], vec![0; 1000].into());
        let kept = [1, 2, 3, 4].map(|key| lru.get(&[key; 32]).is_some());
        assert_eq!((kept, lru.bytes), ([true, false, true, false], lru.bytes_max));
    }
}
