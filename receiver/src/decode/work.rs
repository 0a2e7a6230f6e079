//! Limits the labels that one request makes the receiver decode, so that its cost is linear in the size of its body.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Bytes of labels and metadata that every request may expand to.
const BASE_BYTES: usize = 64 << 20;

/// Bytes that a large request may expand to, per byte of its body. A classic OTLP histogram with many attributes needs
/// about 60.
const BYTES_PER_BODY_BYTE: usize = 100;

/// The bytes of labels and metadata that were decoded for a request.
#[derive(Debug)]
pub(crate) struct Work {
    done: AtomicUsize,
    max: usize,
}

impl Work {
    pub(crate) fn new(body_bytes: usize) -> Self {
        Self {
            done: AtomicUsize::new(0),
            max: BASE_BYTES.max(body_bytes * BYTES_PER_BODY_BYTE),
        }
    }

    pub(super) fn add(&self, bytes: usize) {
        self.done.fetch_add(bytes, Relaxed);
    }

    /// The bytes that may still be decoded.
    pub(super) fn room(&self) -> usize {
        self.max.saturating_sub(self.done.load(Relaxed))
    }

    /// The reason to reject the new series beyond the limit.
    #[cold]
    pub(super) fn refusal(&self) -> String {
        let max = self.max;
        format!("the labels of the request's new series exceed {max} bytes; send smaller requests")
    }
}
