//! Holds the records of completed commits until the writer takes them.
//!
//! A commit can hold the log for milliseconds, and the next commit takes it before a waiting thread wakes. A writer
//! that read from the log directly would queue behind commits while the disk is idle.

use super::log::{Log, Part, keep_larger};

/// The records waiting for the writer.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    /// The waiting records, merged into one buffer per segment so that many commits become one write.
    parts: Vec<Part>,
    /// An empty buffer that the WAL writer has finished with. It is handed back to the log for reuse.
    free_buffer: Vec<u8>,
}

impl Outbox {
    /// Moves all pending records out of `log`.
    pub(super) fn fill(&mut self, log: &mut Log) {
        for part in log.take() {
            match self.parts.last_mut().filter(|_| !part.starts_segment) {
                Some(last) => {
                    last.bytes.extend_from_slice(&part.bytes);
                    last.last_sequence = part.last_sequence;
                    log.recycle(part.bytes);
                }
                None => {
                    self.parts.push(part);
                    log.recycle(std::mem::take(&mut self.free_buffer));
                }
            }
        }
    }

    /// Returns the size in bytes of the records that wait for the writer.
    pub(super) fn bytes(&self) -> usize {
        self.parts.iter().map(|part| part.bytes.len()).sum()
    }

    /// Takes all waiting records.
    pub(super) fn take(&mut self) -> Vec<Part> {
        std::mem::take(&mut self.parts)
    }

    /// Accepts a buffer for reuse.
    pub(super) fn recycle(&mut self, buffer: Vec<u8>) {
        keep_larger(&mut self.free_buffer, buffer);
    }
}
