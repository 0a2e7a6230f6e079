//! Memory for requests that are made ahead, used again by later runs of the process and never given back.
//!
//! A virtual machine reports memory that became free to its host a few seconds later, and its disk may stand still meanwhile: with
//! Firecracker for 50 to 150 ms after some hundred megabytes. A generator that freed the requests of one run would so slow down the
//! acknowledgements of the next, and only those of servers that wait for the disk.

use std::{
    ops::Range,
    sync::{Mutex, MutexGuard, PoisonError},
};

/// What earlier runs left, each with the bytes of it that were ever written.
static SPARE: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

fn spare() -> MutexGuard<'static, Vec<Vec<u8>>> {
    SPARE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Bytes of memory that wait for the next run.
pub(super) fn spare_bytes() -> u64 {
    spare().iter().map(|bytes| bytes.len() as u64).sum()
}

/// The bodies of one connection, one behind the other.
pub(super) struct Bodies {
    bytes: Vec<u8>,
    /// Behind this are those of an earlier run.
    end: usize,
}

impl Bodies {
    /// None yet, in the largest memory that is spare.
    pub(super) fn new() -> Self {
        let mut spare = spare();
        spare.sort_by_key(Vec::len);
        Self {
            bytes: spare.pop().unwrap_or_default(),
            end: 0,
        }
    }

    /// Adds a body and tells where it is.
    pub(super) fn add(&mut self, body: &[u8]) -> Range<usize> {
        let place = self.end..self.end + body.len();
        self.end = place.end;
        self.bytes.resize(self.bytes.len().max(self.end), 0);
        self.bytes[place.clone()].copy_from_slice(body);
        place
    }

    pub(super) fn get(&self, place: Range<usize>) -> &[u8] {
        &self.bytes[place]
    }
}

impl Drop for Bodies {
    fn drop(&mut self) {
        spare().push(std::mem::take(&mut self.bytes));
    }
}
