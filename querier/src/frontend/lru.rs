//! The in-memory tier of the result cache.

use bytes::Bytes;
use lru::LruCache;

/// A SHA-256 of everything that a cached value depends on.
pub(crate) type Key = [u8; 32];

/// Estimated memory of an entry besides its value.
const ENTRY_BYTES: usize = 256;

/// An [`LruCache`] that is bounded by the total size of its values instead of their number.
pub(crate) struct Lru {
    bytes_max: usize,
    pub(super) bytes: usize,
    entries: LruCache<Key, Bytes>,
}

impl Lru {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            bytes: 0,
            entries: LruCache::unbounded(),
        }
    }

    pub(crate) fn get(&mut self, key: &Key) -> Option<Bytes> {
        self.entries.get(key).cloned()
    }

    pub(crate) fn insert(&mut self, key: Key, value: Bytes) {
        self.remove(&key);
        if size(&value) <= self.bytes_max {
            self.bytes += size(&value);
            self.entries.put(key, value);
            self.evict_to(self.bytes_max);
        }
    }

    pub(super) fn evict_to(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max
            && let Some((_, value)) = self.entries.pop_lru()
        {
            self.bytes -= size(&value);
        }
    }

    pub(crate) fn remove(&mut self, key: &Key) {
        self.bytes -= self.entries.pop(key).as_ref().map_or(0, size);
    }
}

fn size(value: &Bytes) -> usize {
    value.len() + ENTRY_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn least_recently_used_entry_is_evicted() {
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
