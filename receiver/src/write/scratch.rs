//! The buffers of a write request, and the pool that keeps them for later requests.

use crate::decode::{Slice, symbols::SymbolTable};
use proto::compression::Decompressor;
use tracing_mutex::parkinglot::Mutex;

/// Maximum number of idle `Scratch` buffer sets in the pool, and maximum size of one such set in bytes.
const POOL_MAX: usize = 64;
const POOLED_BYTES_MAX: usize = 8 << 20;

/// The buffers of one request.
#[derive(Default)]
pub(super) struct Scratch {
    pub(super) decompressor: Decompressor,
    /// An OTLP/JSON body converted to protobuf.
    pub(super) transcoded: Vec<u8>,
    pub(super) symbols: SymbolTable,
    pub(super) slice: Slice,
}

impl Scratch {
    fn retained_bytes(&self) -> usize {
        let decoded = self.decompressor.retained_bytes() + self.transcoded.capacity();
        decoded + self.symbols.retained_bytes() + self.slice.retained_bytes()
    }
}

/// A pool of idle buffers for reuse by later requests.
pub(super) struct ScratchPool {
    /// The idle buffer sets, and their total size in bytes.
    idle: Mutex<(Vec<Scratch>, usize)>,
    bytes_max: usize,
}

impl ScratchPool {
    pub(super) fn new(bytes_max: usize) -> Self {
        let idle = Mutex::default();
        Self { idle, bytes_max }
    }

    pub(super) fn take(&self) -> Pooled<'_> {
        let (idle, bytes) = &mut *self.idle.lock();
        let inner = idle.pop().inspect(|inner| *bytes -= inner.retained_bytes());
        Pooled {
            inner: inner.unwrap_or_default(),
            pool: self,
        }
    }
}

/// Buffers in use. They return to the pool if it has room for them.
pub(super) struct Pooled<'a> {
    pub(super) inner: Scratch,
    pool: &'a ScratchPool,
}

impl Drop for Pooled<'_> {
    fn drop(&mut self) {
        // Clear the slice first, because its labels and histograms are not counted in the retained bytes.
        self.inner.slice.clear();
        let size = self.inner.retained_bytes();
        let (idle, bytes) = &mut *self.pool.idle.lock();
        if size <= POOLED_BYTES_MAX && idle.len() < POOL_MAX && *bytes + size <= self.pool.bytes_max {
            idle.push(std::mem::take(&mut self.inner));
            *bytes += size;
        }
    }
}
