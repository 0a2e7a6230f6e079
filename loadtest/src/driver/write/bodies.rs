//! Buffers for prebuilt requests. They are reused by later runs and never freed.
//!
//! A virtual machine reports freed memory to its host a few seconds later, which can stall its disk: with Firecracker,
//! for 50 to 150 ms after a few hundred megabytes. Freeing one run's requests would therefore delay the next run's
//! acknowledgements, but only for servers that fsync.

use std::{
    ops::Range,
    sync::{Mutex, MutexGuard, PoisonError},
};

/// Buffers left by earlier runs. Each one's length is the most bytes it ever held.
static POOL: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

fn pool() -> MutexGuard<'static, Vec<Vec<u8>>> {
    POOL.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the total size of the pooled buffers.
pub(super) fn pooled_bytes() -> u64 {
    pool().iter().map(|bytes| bytes.len() as u64).sum()
}

/// The concatenated request bodies of one connection.
pub(super) struct Bodies {
    bytes: Vec<u8>,
    /// End of the used part of `bytes`; the rest is left over from an earlier run.
    end: usize,
}

impl Bodies {
    /// Returns an empty list backed by the largest pooled buffer.
    pub(super) fn new() -> Self {
        let mut pool = pool();
        pool.sort_by_key(Vec::len);
        Self {
            bytes: pool.pop().unwrap_or_default(),
            end: 0,
        }
    }

    /// Appends a body and returns its byte range.
    pub(super) fn add(&mut self, body: &[u8]) -> Range<usize> {
        let range = self.end..self.end + body.len();
        self.end = range.end;
        self.bytes.resize(self.bytes.len().max(self.end), 0);
        self.bytes[range.clone()].copy_from_slice(body);
        range
    }

    pub(super) fn get(&self, range: Range<usize>) -> &[u8] {
        &self.bytes[range]
    }
}

impl Drop for Bodies {
    fn drop(&mut self) {
        pool().push(std::mem::take(&mut self.bytes));
    }
}
