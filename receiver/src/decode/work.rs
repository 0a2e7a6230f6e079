//! Limits the labels that one request makes the receiver decode, so that its cost is linear in the size of its body.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Number of bytes of decoded labels and metadata that any request is allowed, however small its body.
const BASE_BYTES: usize = 64 << 20;

/// Number of bytes of decoded labels and metadata that a large request is allowed per byte of its body. A classic OTLP
/// histogram with many attributes needs about 60.
const BYTES_PER_BODY_BYTE: usize = 100;

/// Counts the bytes of labels and metadata decoded for one request, against that request's limit.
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

    /// Returns the error message for new series that are rejected because the decoding limit was reached.
    #[cold]
    pub(super) fn refusal(&self) -> String {
        let max = self.max;
        format!("the labels of the request's new series exceed {max} bytes; send smaller requests")
    }
}
