//! Between the two ends of the WAL: records of complete commits, until the writer takes them.
//!
//! A commit holds the log for as long as it takes, with thousands of new series for milliseconds, and the next one has it before a thread
//! has woken. A writer that took from there would stand in line with them while the disk is idle.

use super::log::{Log, Part, keep_larger};

/// What waits for the writer.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    /// One for each segment, so that many commits are one write.
    parts: Vec<Part>,
    /// A buffer on its way back from the writer to the log.
    spare: Vec<u8>,
}

impl Outbox {
    /// Takes everything out of the log.
    pub(super) fn fill(&mut self, log: &mut Log) {
        for part in log.take() {
            match self.parts.last_mut().filter(|_| !part.fresh) {
                Some(last) => {
                    last.bytes.extend_from_slice(&part.bytes);
                    last.last_sequence = part.last_sequence;
                    log.recycle(part.bytes);
                }
                None => {
                    self.parts.push(part);
                    log.recycle(std::mem::take(&mut self.spare));
                }
            }
        }
    }

    /// Bytes that wait.
    pub(super) fn bytes(&self) -> usize {
        self.parts.iter().map(|part| part.bytes.len()).sum()
    }

    /// Hands over everything that waits.
    pub(super) fn take(&mut self) -> Vec<Part> {
        std::mem::take(&mut self.parts)
    }

    /// Gives a buffer back for use again.
    pub(super) fn recycle(&mut self, buffer: Vec<u8>) {
        keep_larger(&mut self.spare, buffer);
    }
}
