//! Separates the final deletion requests, which jobs apply, from the held ones, which can still be cancelled or have
//! been.
//!
//! A held request also applies to the result of a job, because the result keeps its inputs' sources. Blocks uploaded
//! before the request must therefore not be merged with blocks uploaded into its time range afterwards: the later data
//! would be deleted too.

use super::{retention::millis, settings::CompactorSettings};
use crate::{
    block::BlockInfo,
    bucket::{
        BucketError, CORRECTION_TIME_MS, Decision, DeletionRequest, DeletionState, ObjectStore, StoredDeletion,
        decide_deletion, list_deletion_states,
    },
};
use model::time::Timestamp;
use std::{collections::BTreeSet, sync::Arc};
use ulid::Ulid;

/// The final deletion requests, which jobs must apply; `None` if they could not be read.
type Due = Option<Vec<Arc<DeletionRequest>>>;

/// Reads all deletion requests and splits them into the final ones and the held (cancellable or cancelled) ones.
pub(super) async fn read_requests(store: &dyn ObjectStore) -> Result<(Due, Held), BucketError> {
    let stored = list_deletion_states(store).await?.into_iter();
    let (due, held): (Vec<_>, _) = stored.partition(|stored| stored.state == DeletionState::Final);
    Ok((Some(due.into_iter().map(|stored| stored.request).collect()), Held(held)))
}

/// Whether a purge has yet to be applied to the block. It is then rewritten without the consistency delay, and deleted
/// without the delete delay once it is marked.
pub(super) fn awaits_purge(due: &Due, meta: &BlockInfo) -> bool {
    let mut requests = due.iter().flatten();
    requests.any(|request| request.is_purge() && request.is_pending_for(meta))
}

/// The deletion requests that no job may apply, because they can still be cancelled or have been.
#[derive(Debug, Clone, Default)]
pub(super) struct Held(Vec<StoredDeletion>);

impl Held {
    /// Finalizes the requests whose delete delay has passed, and completes interrupted cancellations. If finalizing a
    /// request cannot be recorded in the bucket, jobs still must not apply that request.
    pub(super) async fn settle(
        &mut self,
        store: &dyn ObjectStore,
        settings: &CompactorSettings,
        now: Timestamp,
        due: &mut Due,
    ) -> Vec<BucketError> {
        let mut errors = Vec::new();
        for stored in &mut self.0 {
            if is_ripe(stored, settings, now) {
                match decide_deletion(store, stored.request.deletion_id(), &Decision::finalize(now)).await {
                    Ok(decision) => (stored.state, stored.decided_at) = (decision.state, Some(decision.at)),
                    Err(error) => errors.push(error),
                }
            }
            if stored.state == DeletionState::Cancelled {
                errors.extend(stored.withdraw(store).await.err());
            }
        }
        self.release(due, |stored| stored.state == DeletionState::Final);
        errors
    }

    /// For a dry run: moves the requests that are old enough to become final into `due`, as [`Self::settle`] would.
    pub(super) fn foresee(&mut self, settings: &CompactorSettings, now: Timestamp, due: &mut Due) {
        self.release(due, |stored| is_ripe(stored, settings, now));
    }

    fn release(&mut self, due: &mut Due, is_due: impl Fn(&StoredDeletion) -> bool) {
        if let Some(due) = due {
            let released = self.0.extract_if(.., |stored| is_due(stored));
            due.extend(released.map(|stored| stored.request));
        }
    }

    /// The requests that can still be cancelled. Readers hide their samples.
    pub(super) fn undecided(&self) -> impl Iterator<Item = &Arc<DeletionRequest>> {
        let undecided = self.0.iter().filter(|stored| stored.state == DeletionState::Undecided);
        undecided.map(|stored| &stored.request)
    }

    /// Determines which cancellable or cancelled deletion requests overlap a block and so restrict its merges.
    pub(super) fn coverage(&self, meta: &BlockInfo, settings: &CompactorSettings, now: Timestamp) -> Coverage {
        let is_recent = |at: Timestamp| now.saturating_sub(at) < CORRECTION_TIME_MS && !settings.delete_delay.is_zero();
        let mut coverage = Coverage::default();
        for stored in &self.0 {
            let request = &stored.request;
            let matters = stored.state == DeletionState::Undecided || stored.decided_at.is_some_and(is_recent);
            if !matters || !request.has_blocks() || !request.range().overlaps(meta.range()) {
                continue;
            }
            match request.knows(meta) {
                true => coverage.earlier.insert(request.id()),
                false => coverage.later.insert(request.id()),
            };
            // Merging HA replicas removes the replica labels, so a request that selects by one would stop matching.
            let mut names = request.selectors().iter().flatten().map(|(name, ..)| name);
            coverage.is_pinned |= request.covers(meta) && names.any(|name| settings.replica_labels().contains(name));
        }
        coverage
    }

    /// Returns the ID of a cancellable deletion that is pending for the block, if any. Such a deletion would no longer
    /// apply if the block's labels or sources changed.
    pub(super) fn pending_for(&self, meta: &BlockInfo) -> Option<Ulid> {
        let pending = self.undecided().find(|request| request.is_pending_for(meta));
        pending.map(|request| request.deletion_id())
    }
}

fn is_ripe(stored: &StoredDeletion, settings: &CompactorSettings, now: Timestamp) -> bool {
    let age = now.saturating_sub(stored.request.created()).max(0);
    stored.state == DeletionState::Undecided && stored.request.has_blocks() && age >= millis(settings.delete_delay)
}

/// The cancellable or cancelled deletion requests that overlap a block's time range. Jobs do not apply them, but they
/// restrict which blocks it may be merged with.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Coverage {
    /// IDs of the requests made when the block, or one of its sources, was already in the bucket.
    earlier: BTreeSet<Ulid>,
    /// IDs of the deletion requests that were made before the block was uploaded.
    later: BTreeSet<Ulid>,
    /// Whether the block must not be merged at all, because a request selects its series by a replica label.
    is_pinned: bool,
}

impl Coverage {
    /// Combines how the deletion requests apply to each of a job's inputs into how they apply to its result.
    pub(super) fn union<'a>(inputs: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut all = Self::default();
        for input in inputs {
            all.earlier.extend(&input.earlier);
            all.later.extend(&input.later);
            all.is_pinned |= input.is_pinned;
        }
        all
    }

    /// Whether these inputs may be merged without changing which samples any cancellable or cancelled deletion request
    /// selects.
    pub(super) fn allows_merge<'a>(inputs: impl IntoIterator<Item = &'a Self>) -> bool {
        let all = Self::union(inputs);
        !all.is_pinned && all.earlier.is_disjoint(&all.later)
    }
}
