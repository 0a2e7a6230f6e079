//! Guarantees for readers: whether two documents belong to the same ring, and how many member failures a query
//! tolerates.

use super::{Document, UnderReplication};
use crate::member::MemberId;

/// Maximum time by which a sample's timestamp is assumed to be ahead of the moment it was written, in milliseconds.
/// Covers sender clock skew and members that learn of a ring change late.
pub const CLOCK_MARGIN_MS: i64 = 3_600_000;

impl Document {
    /// Returns `false` only if this document and `founder` both name a founder and the two differ.
    pub fn may_be_ring_of(&self, founder: Option<MemberId>) -> bool {
        self.founder.is_none() || founder.is_none() || self.founder == founder
    }

    /// Records that samples written before `until_ms` tolerate at most `tolerated` member failures. Merges with an
    /// existing record by taking the later time and the lower tolerance.
    pub(super) fn mark_under_replicated(&mut self, until_ms: i64, tolerated: u32) {
        let until_ms = until_ms.saturating_add(CLOCK_MARGIN_MS);
        let before = self.thin.unwrap_or(UnderReplication {
            until_ms,
            spare: tolerated,
        });
        self.thin = Some(UnderReplication {
            until_ms: before.until_ms.max(until_ms),
            spare: before.spare.min(tolerated),
        });
    }

    /// Returns how many members may fail while every sample since `oldest_ms` stays readable: the replication factor
    /// minus the write quorum, or less for under-replicated samples. Returns 0 if there are fewer members than the
    /// factor, since any one of them may hold the only copy of a sample.
    pub fn tolerated_failures_since(&self, oldest_ms: i64) -> u32 {
        if self.present().count() < self.replication_factor as usize {
            return 0;
        }
        let tolerated = tolerated_failures_for(self.replication_factor);
        match self.thin {
            Some(thin) if oldest_ms < thin.until_ms => tolerated.min(thin.spare),
            _ => tolerated,
        }
    }
}

/// Returns the replication factor minus the write quorum.
pub(super) fn tolerated_failures_for(factor: u32) -> u32 {
    factor - (factor / 2 + 1)
}
