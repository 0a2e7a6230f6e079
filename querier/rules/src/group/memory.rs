//! Accounts for the memory of a rule's state and output in the quota that all rules share.

use crate::backend::Failure;
use model::{label::Labels, quota::Lease};
use std::sync::Arc;

/// Estimated memory of one output series apart from its label text: the sample and its entry in a hash set.
const SERIES_BYTES: usize = 160;

/// Estimated memory of an alert apart from the text of its labels and annotations.
const ALERT_BYTES: usize = 384;

pub(super) fn series_bytes(labels: &Labels) -> usize {
    SERIES_BYTES + labels.text_len()
}

pub(super) fn alert_bytes(labels: &Labels, annotations: &Labels) -> usize {
    ALERT_BYTES + labels.text_len() + annotations.text_len()
}

/// The memory charged to one rule. If `lease` is `None`, no quota applies and every charge succeeds.
#[derive(Default)]
pub(super) struct RuleMemory {
    pub(super) lease: Option<Arc<Lease>>,
    bytes: usize,
}

impl RuleMemory {
    pub(super) fn new(lease: Option<Arc<Lease>>) -> Self {
        Self { lease, bytes: 0 }
    }

    pub(super) fn grow(&mut self, bytes: usize) -> Result<(), Failure> {
        let held = self.lease.as_ref().map_or(Ok(()), |lease| lease.hold(bytes));
        held.map_err(|refusal| match refusal.is_temporary() {
            true => Failure::Temporary(refusal.to_string()),
            false => Failure::permanent(refusal),
        })?;
        self.bytes += bytes;
        Ok(())
    }

    /// Lowers the charge to `kept`, the bytes that the rule retains after an evaluation.
    pub(super) fn settle(&mut self, kept: usize) {
        let freed = self.bytes.saturating_sub(kept);
        self.bytes -= freed;
        self.lease.iter().for_each(|lease| lease.release(freed));
    }
}
