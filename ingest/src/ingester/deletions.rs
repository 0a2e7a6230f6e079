//! The ingester's operations for deletions that have an id. Such a deletion can be cancelled, and a ring member that
//! missed it applies it later.

use super::Ingester;
use crate::state::deletions::DeletionRecord;
use futures::future::BoxFuture;
use model::{
    admin::{AdminError, Deleted},
    tenant::Tenant,
    time::Timestamp,
};
use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use storage::{
    bucket::{Corrections, DeletionRequest, DeletionState, UndoBlocks, discard_uploads},
    disk::reserve::Loan,
};
use ulid::Ulid;

/// How long a purge waits for the WAL to resume once there is space. It retries every second.
const WAL_RESUMES_WITHIN: Duration = Duration::from_secs(3);

/// The most blocks of one directory that a message names.
const NAMED_MAX: usize = 10;

impl Ingester {
    /// Frees the reserve of the data directory for a purge, if its disk is nearly full.
    pub async fn borrow_reserve(&self) -> Option<Loan> {
        let loan = Loan::take(&*self.core.env.fs, &self.core.settings.dir)?;
        if let Some(wal) = self.core.wal() {
            model::env::within(&*self.core.env.clock, WAL_RESUMES_WITHIN, wal.working()).await;
        }
        Some(loan)
    }

    /// Deletes samples from the head and the local blocks, and keeps a copy of them if the request can be cancelled.
    /// Selectors also match the external labels that queries see. Repeating the call also deletes samples written since
    /// the first call.
    pub async fn apply_deletion(&self, request: &DeletionRequest) -> Result<Deleted, AdminError> {
        self.apply_request(request, None).await
    }

    /// Applies a deletion that was requested earlier, unless it is applied already. Samples that are newer than any that
    /// existed at the time of the request stay.
    pub async fn apply_missed_deletion(
        &self,
        request: &DeletionRequest,
        state: DeletionState,
    ) -> Result<(), AdminError> {
        self.apply_request(request, Some(state)).await.map(drop)
    }

    async fn apply_request(
        &self,
        request: &DeletionRequest,
        missed: Option<DeletionState>,
    ) -> Result<Deleted, AdminError> {
        let tenant = Tenant::new(request.tenant()).map_err(|error| AdminError::Storage(error.to_string()))?;
        let visible = self.visible_labels(&tenant);
        self.maintenance.apply_request(request.clone(), visible, missed).await
    }

    /// Restores the samples that a deletion removed, except those that a later deletion also covers or that
    /// `corrections` replace. Returns what it could not restore.
    pub async fn restore_deletion(
        &self,
        request: &DeletionRequest,
        corrections: Corrections,
    ) -> Result<Vec<String>, AdminError> {
        self.maintenance.restore(request.without_blocks(), corrections).await
    }

    /// Uploads the undo blocks that a backup needs to the bucket's staging area. Returns them by deletion.
    pub async fn stage_undo_blocks(&self) -> Result<BTreeMap<Ulid, UndoBlocks>, AdminError> {
        self.maintenance.stage_undo_blocks().await
    }

    /// Marks an undecided deletion as final and drops the copy of the deleted samples that was kept for cancelling it.
    pub async fn finalize_deletion(&self, id: Ulid) -> Result<(), AdminError> {
        let finalize = |record: &mut DeletionRecord| {
            if record.state == DeletionState::Undecided {
                (record.state, record.undo) = (DeletionState::Final, Vec::new());
            }
        };
        self.maintenance.amend(id, finalize).await
    }

    /// Clears [`DeletionRecord::uncovered`], to record that a deletion request in the bucket now applies to the blocks
    /// listed there.
    pub async fn note_deletion_covered(&self, id: Ulid) -> Result<(), AdminError> {
        self.maintenance.amend(id, |record| record.uncovered = None).await
    }

    /// Deletes from the bucket the interrupted uploads of the blocks that the purge `id` has replaced.
    pub async fn discard_purged_uploads(&self, id: Ulid) -> Result<(), AdminError> {
        let record = self.core.deletions.get(id).filter(|record| record.is_applied);
        let Some(uploads) = record.map(|record| record.uploads).filter(|all| !all.is_empty()) else {
            return Ok(());
        };
        let discarded = discard_uploads(&*self.bucket(), &uploads).await;
        discarded.map_err(|error| AdminError::Unavailable(format!("delete an interrupted upload: {error}")))?;
        let forget = move |record: &mut DeletionRecord| record.uploads.retain(|ulid| !uploads.contains(ulid));
        self.maintenance.amend(id, forget).await
    }

    /// Describes the blocks in the data directory that the purge `id` could not erase, by directory.
    pub fn left_by_purge(&self, id: Ulid) -> Vec<String> {
        let (core, mut folders) = (&self.core, BTreeMap::<_, Vec<_>>::new());
        let left = core
            .deletions
            .get(id)
            .map(|record| record.still_left(&*core.env.fs, &core.settings.dir));
        for block in left.iter().flatten() {
            let names = folders.entry(block.parent().unwrap_or(block)).or_default();
            names.extend(block.file_name().map(|name| name.to_string_lossy()));
        }
        let describe = |(folder, names): (&Path, Vec<std::borrow::Cow<'_, str>>)| {
            let (folder, node, shown) = (folder.display(), &core.replica, names.len().min(NAMED_MAX));
            let more = if shown < names.len() { " and more" } else { "" };
            let names = names[..shown].join(", ");
            format!(
                "{folder} on {node} has blocks that may hold the data and cannot be rewritten; delete {names}{more}"
            )
        };
        folders.into_iter().map(describe).collect()
    }

    /// Removes the deletion records that are no longer needed. Call it only after checking for missed deletions.
    pub async fn prune_deletion_records(&self) -> Result<(), AdminError> {
        self.maintenance.prune_records().await
    }

    /// The deletions that this node knows, oldest first.
    pub fn deletion_records(&self) -> Vec<Arc<DeletionRecord>> {
        self.core.deletions.all()
    }

    /// Returns the time since which this node tracks deletions. A deletion requested since then counts as missed if the
    /// node has no record of it. The first call on a data directory sets the time to now.
    pub fn deletions_since(&self) -> Timestamp {
        let (log, now) = (&self.core.deletions, self.core.env.clock.now());
        if log.since().is_none()
            && let Err(error) = log.raise_since(now)
        {
            tracing::warn!(%error, "cannot record since when this node follows deletions");
        }
        log.since().unwrap_or(now)
    }

    /// Returns the tenant's newest timestamp in the head.
    pub fn newest_of(&self, tenant: &Tenant) -> Option<Timestamp> {
        let committer = self.core.committer.lock();
        let state = committer.tenants.iter().find(|state| state.tenant == *tenant);
        state.map(|state| state.newest)
    }

    /// Sets whether the ingester is catching up on missed deletions. While it is, it reports not ready and refuses
    /// reads and writes, but applies deletions.
    pub fn set_catching_up(&self, is_catching_up: bool) {
        self.core.replay.is_catching_up.store(is_catching_up, Ordering::Release);
    }

    /// Sets the deletions and cancellations that this node has yet to apply. Reads that they would affect are refused.
    pub fn set_unapplied_deletions(&self, requests: &[DeletionRequest]) {
        let scope = |request: &DeletionRequest| (request.id(), request.tenant().to_owned(), request.written_range());
        *self.core.deletions.unapplied.lock() = requests.iter().map(scope).collect();
    }

    /// Returns whether WAL replay has finished.
    pub fn is_replayed(&self) -> bool {
        self.core.wal().is_some()
    }

    /// Sets a check that must pass before blocks are uploaded. The check must not wait for this ingester.
    pub fn check_uploads_with(
        &self,
        check: impl Fn() -> BoxFuture<'static, Result<(), String>> + Send + Sync + 'static,
    ) {
        self.core.upload_check.get_or_init(|| Box::new(check));
    }
}
