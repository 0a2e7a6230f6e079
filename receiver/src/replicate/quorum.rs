//! The write quorum rule, which decides a sample's outcome from its replicas' verdicts. Pure: no clock, network or
//! allocation.
//!
//! Of `copies` replicas, [`Rule::accept_at`] must have a sample on disk before it is acknowledged, and
//! [`Rule::reject_at`] permanent rejections make that impossible. **Once every replica has voted, exactly one threshold
//! is reached**, so no combination of verdicts makes a sender retry forever. A replica without a verdict counts for
//! neither. If too few remain to reach either threshold, the sample is unavailable and can safely be resent.
//!
//! | copies | accepted at | rejected at |
//! |---|---|---|
//! | 1 | 1 | 1 |
//! | 2 | 1 | 2 |
//! | 3 | 2 | 2 |
//! | 4 | 3 | 2 |
//! | 5 | 3 | 3 |
//!
//! With two copies one disk suffices, as in Thanos, because the point of a pair is to tolerate one failure. For the
//! same reason, one rejection is final if the other replica is unavailable.

use model::verdict::{Reason, Verdict};

/// The quorum thresholds for a replication factor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rule {
    copies: u8,
}

impl Rule {
    /// Returns the rule for `copies` replicas. 0 is treated as 1.
    pub fn new(copies: usize) -> Self {
        Self {
            copies: copies.clamp(1, usize::from(u8::MAX)) as u8,
        }
    }

    /// Returns the replication factor.
    pub fn copies(self) -> usize {
        usize::from(self.copies)
    }

    /// Returns how many replicas must hold a sample before it is acknowledged.
    pub fn accept_at(self) -> u8 {
        match self.copies {
            2 => 1,
            copies => copies / 2 + 1,
        }
    }

    /// Returns how many permanent rejections make acceptance impossible.
    pub fn reject_at(self) -> u8 {
        self.copies - self.accept_at() + 1
    }
}

/// The outcome of a sample given the votes so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// The outcome depends on pending verdicts.
    Open,
    /// A quorum holds the sample. The verdict is [`Verdict::Duplicate`] if all those replicas already had it.
    Accepted(Verdict),
    /// The sample is rejected permanently.
    Rejected(Reason),
    /// Too few verdicts remain for a decision. Resending the sample is safe.
    Unavailable,
}

/// The votes on one sample. Each replica votes once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Votes {
    /// Number of replicas that hold the sample, duplicates included.
    pub accepted: u8,
    /// Number of accepting replicas that already had the sample.
    pub duplicates: u8,
    /// Number of replicas that rejected the sample permanently.
    pub rejected: u8,
    /// The reason of the first rejection.
    pub reason: Option<Reason>,
}

impl Votes {
    /// Adds the verdict of one more replica.
    pub fn add(&mut self, verdict: Verdict) {
        match verdict {
            Verdict::Written => self.accepted += 1,
            Verdict::Duplicate => {
                self.accepted += 1;
                self.duplicates += 1;
            }
            Verdict::Rejected(reason) => {
                self.rejected += 1;
                self.reason.get_or_insert(reason);
            }
        }
    }

    /// Returns the decision with `pending` verdicts outstanding. Any decision other than [`Decision::Open`] is final,
    /// except that [`Decision::Unavailable`] can change if additional replicas are contacted.
    #[inline]
    pub fn decide(&self, rule: Rule, pending: u8) -> Decision {
        if self.accepted >= rule.accept_at() {
            return Decision::Accepted(if self.duplicates == self.accepted {
                Verdict::Duplicate
            } else {
                Verdict::Written
            });
        }
        // Once no verdicts are pending, as many rejections as a write quorum has members are final, even if fewer than
        // `reject_at`. Otherwise the sender would retry forever.
        let is_final = pending == 0 && self.rejected >= rule.accept_at();
        if let Some(reason) = self.reason.filter(|_| self.rejected >= rule.reject_at() || is_final) {
            return Decision::Rejected(reason);
        }
        let can_accept = self.accepted.saturating_add(pending) >= rule.accept_at();
        let can_reject = self.rejected.saturating_add(pending) >= rule.reject_at();
        if can_accept || can_reject {
            Decision::Open
        } else {
            Decision::Unavailable
        }
    }
}

#[cfg(test)]
mod tests;
