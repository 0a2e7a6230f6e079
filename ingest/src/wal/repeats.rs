//! The series records that are still to be logged a second time.
//!
//! Every later sample of a series needs its labels, so their record is repeated once, far from the original: in the
//! next segment, or after [`BYTES_MAX`] of other series records. Replay ignores a series that it already knows.

use std::collections::VecDeque;

/// The most memory that waiting records take.
const BYTES_MAX: usize = 1 << 20;

/// The memory of a waiting record beyond its payload.
const ENTRY_BYTES: usize = 48;

/// The payloads of the series records that the WAL has only once, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Repeats {
    payloads: VecDeque<Box<[u8]>>,
    bytes: usize,
    /// How many of the oldest are in an earlier segment.
    due: usize,
}

impl Repeats {
    pub(super) fn add(&mut self, payload: &[u8]) {
        self.bytes += payload.len() + ENTRY_BYTES;
        self.payloads.push_back(payload.into());
    }

    /// Makes all waiting records due.
    pub(super) fn release(&mut self) {
        self.due = self.payloads.len();
    }

    /// Takes the next payload that must be repeated now.
    pub(super) fn take_due(&mut self) -> Option<Box<[u8]>> {
        (self.due > 0 || self.bytes > BYTES_MAX).then(|| self.take())?
    }

    fn take(&mut self) -> Option<Box<[u8]>> {
        let payload = self.payloads.pop_front()?;
        self.bytes -= payload.len() + ENTRY_BYTES;
        self.due = self.due.saturating_sub(1);
        Some(payload)
    }

    /// Follows a series record that an earlier process logged, so that this one repeats what that one did not.
    pub(crate) fn replay(&mut self, payload: &[u8], is_repeat: bool) {
        if !is_repeat {
            self.add(payload);
            while self.take_due().is_some() {}
        } else if self.payloads.front().is_some_and(|first| **first == *payload) {
            self.take();
        }
    }
}
