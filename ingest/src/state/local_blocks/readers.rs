//! Tracks running queries and the local blocks that each has seen.
//!
//! A query lists the blocks first and copies from the head afterwards. If a block is added in between, the head must
//! keep that block's samples while the query runs, or the query would miss them.

use crate::lock::Mutex;
use std::{collections::BTreeMap, sync::Arc};

/// The number of running queries, keyed by the count of local blocks that had been added when the query listed the
/// blocks.
#[derive(Debug, Default)]
pub(crate) struct Readers(Mutex<BTreeMap<u64, usize>>);

impl Readers {
    /// Registers a reader that has seen the first `added` blocks, until the pin is dropped.
    pub(super) fn pin(self: &Arc<Self>, added: u64) -> Pin {
        *self.0.lock().entry(added).or_default() += 1;
        Pin {
            readers: Arc::clone(self),
            added,
        }
    }

    /// Returns whether every reader has seen the block with sequence number `added`.
    pub(super) fn all_know(&self, added: u64) -> bool {
        self.0.lock().first_key_value().is_none_or(|(known, _)| *known >= added)
    }
}

/// A query's guard that keeps the head from dropping the samples of blocks that were added after the query listed the
/// local blocks.
#[derive(Debug)]
pub(crate) struct Pin {
    readers: Arc<Readers>,
    added: u64,
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut readers = self.readers.0.lock();
        if let Some(count) = readers.get_mut(&self.added) {
            *count -= 1;
            if *count == 0 {
                readers.remove(&self.added);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_is_known_to_all_readers_once_those_that_began_before_it_finish() {
        let readers = Arc::new(Readers::default());
        assert!(readers.all_know(7));
        let (old, also_old, young) = (readers.pin(6), readers.pin(6), readers.pin(7));
        assert!(readers.all_know(6) && !readers.all_know(7));
        drop(old);
        assert!(!readers.all_know(7));
        drop(also_old);
        assert!(readers.all_know(7) && !readers.all_know(8));
        drop(young);
        assert!(readers.all_know(8));
    }
}
