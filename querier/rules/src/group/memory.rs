//! Charges the state and the output of a rule to the memory for rules.

use crate::backend::Failure;
use model::{label::Labels, quota::Lease};
use std::sync::Arc;

/// Memory of a series of the output besides its text: the sample, and its place in a set.
const SERIES_BYTES: usize = 160;

/// Memory of an alert besides its text.
const ALERT_BYTES: usize = 384;

pub(super) fn series_bytes(labels: &Labels) -> usize {
    SERIES_BYTES + labels.text_len()
}

pub(super) fn alert_bytes(labels: &Labels, annotations: &Labels) -> usize {
    ALERT_BYTES + labels.text_len() + annotations.text_len()
}

/// The memory charged to one rule. Without a lease, nothing is refused.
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
            false => Failure::Permanent(refusal.to_string()),
        })?;
        self.bytes += bytes;
        Ok(())
    }

    /// Lowers the charge to what the rule keeps after an evaluation.
    pub(super) fn settle(&mut self, kept: usize) {
        let freed = self.bytes.saturating_sub(kept);
        self.bytes -= freed;
        self.lease.iter().for_each(|lease| lease.release(freed));
    }
}
