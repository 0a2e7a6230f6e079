//! Applies, cancels and finishes deletions that have an id.
//!
//! The undo blocks (copies of the deleted samples) and the deletion's record are made durable before any sample is
//! removed. After a crash at any point, the deletion can therefore be repeated or cancelled.

use super::{Maintenance, interrupted, local_retention, purge, series_gc, undo};
use crate::{
    commit::delete,
    state::{Core, deletions::DeletionRecord},
    wal::tombstones::Deletion,
};
use model::{
    admin::{AdminError, Deleted, Rest},
    external::rewrite_selectors,
    label::Labels,
    tenant::Tenant,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    sync::Arc,
    time::Duration,
};
use storage::{
    block::extras::holding_exemplars,
    bucket::{Corrections, DeletionRequest, DeletionState, UndoBlocks, missing_blocks, undo_staging, upload_block},
};
use tokio::sync::watch;
use ulid::Ulid;

/// How long a node keeps the record of a purge or of a ring's deletion, so that members that missed it can learn of it.
const RECORD_RETENTION_MS: i64 = 30 * 24 * 3_600_000;

/// How long a purge waits to learn which uploaded blocks the bucket has.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the undo blocks of one deletion may take to reach the bucket.
const STAGING_TIMEOUT: Duration = Duration::from_secs(3 * 60);

fn failed<E: Display>(what: &'static str) -> impl Fn(E) -> AdminError {
    move |error| AdminError::Storage(format!("{what}: {error}"))
}

/// A guard that makes a tenant's writes wait until it is dropped.
struct Frozen<'a>(&'a watch::Sender<Option<Tenant>>);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        self.0.send_replace(None);
    }
}

impl Maintenance {
    /// Runs `commit`, first waiting while a deletion is copying the tenant's head samples to an undo block.
    pub(crate) async fn unless_frozen<T>(&self, tenant: &Tenant, commit: impl FnOnce() -> T) -> T {
        loop {
            let mut changes = {
                // Holding this guard during the commit keeps a deletion from starting.
                let frozen = self.frozen.borrow();
                if frozen.as_ref() != Some(tenant) {
                    return commit();
                }
                self.frozen.subscribe()
            };
            let _ = changes.changed().await;
        }
    }

    fn freeze(&self, tenant: &Tenant) -> Frozen<'_> {
        self.frozen.send_replace(Some(tenant.clone()));
        Frozen(&self.frozen)
    }

    async fn with_core<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Core) -> Result<T, AdminError> + Send + 'static,
    ) -> Result<T, AdminError> {
        let core = Arc::clone(&self.core);
        let done = self.background("delete", move || work(&core)).await;
        done.ok_or_else(interrupted)?
    }

    async fn save(&self, record: DeletionRecord) -> Result<(), AdminError> {
        self.with_core(|core| core.deletions.save(record).map_err(failed("record the deletion")))
            .await
    }

    /// Applies a deletion request to series whose external labels are `visible`. If this node missed the deletion and
    /// applies it late, `missed` is the deletion's current state.
    pub(crate) async fn apply_request(
        self: &Arc<Self>,
        request: DeletionRequest,
        visible: Labels,
        missed: Option<DeletionState>,
    ) -> Result<Deleted, AdminError> {
        let tenant = Tenant::new(request.tenant()).map_err(failed("invalid tenant"))?;
        let selectors = request.matchers().map_err(failed("invalid selector"))?;
        let deletion = Deletion {
            selectors: rewrite_selectors(selectors, &visible),
            range: missed.map_or(request.requested_range(), |_| request.written_range()),
            tenant,
        };
        let applied = self.run_exclusive(async move |this| {
            let state = match request.cancellable_until() {
                Some(_) => missed.unwrap_or(DeletionState::Undecided),
                None => DeletionState::Final,
            };
            let known = this.core.deletions.get(request.id());
            let mut record = known.unwrap_or_else(|| DeletionRecord::new(&request, state));
            if record.state == DeletionState::Cancelled || (missed.is_some() && record.is_applied) {
                return Ok(Deleted::default());
            }
            (record.sequence, record.is_applied) = (this.core.deletions.next_sequence(), false);
            record.range = (deletion.range.min, deletion.range.max);
            record.visible = Vec::from_iter(visible.iter().map(|(name, value)| (name.into(), value.into())));
            if missed.is_some() {
                let blocks = this.core.blocks.of(&deletion.tenant, holding_exemplars(deletion.range));
                let uncovered = record.uncovered.get_or_insert_default();
                uncovered.extend(blocks.iter().map(|local| local.bucket_id()));
            }
            let deleted = this.apply_record(record, deletion.clone()).await;
            if deleted.is_err() || !request.has_members() {
                this.keep_unfilled(&deletion);
            }
            this.note_change(&deletion);
            deleted
        });
        applied.await.map_err(AdminError::Unavailable)?
    }

    async fn apply_record(&self, mut record: DeletionRecord, deletion: Deletion) -> Result<Deleted, AdminError> {
        let (id, is_purge) = (record.request.id(), record.request.is_purge());
        let mut deleted = if record.state == DeletionState::Undecided {
            let copy = |copy: fn(&Core, &Deletion, Ulid) -> Result<Vec<Ulid>, String>| {
                let deletion = deletion.clone();
                self.with_core(move |core| {
                    let copied = copy(core, &deletion, id).inspect_err(|_| drop(core.deletions.sweep(id)));
                    copied.map_err(|reason| {
                        AdminError::Unavailable(format!(
                            "nothing was deleted, because the undo copy cannot be written (purge=true needs none): {reason}"
                        ))
                    })
                })
            };
            let mut blocks = copy(undo::copy_blocks).await?;
            let frozen = self.freeze(&deletion.tenant);
            blocks.extend(copy(undo::copy_head).await?);
            record.undo.extend(blocks.iter().map(|ulid| (*ulid, record.sequence)));
            self.save(record.clone()).await?;
            let in_head = self.delete_in_head(&deletion).await?;
            drop(frozen);
            self.delete_in_blocks(deletion.clone(), in_head).await?
        } else {
            self.delete_everywhere(deletion.clone()).await?
        };
        // The deletion request in the bucket applies to the uploaded blocks.
        deleted.rest = Rest::default();
        if is_purge {
            self.erase_files(&mut record, &deletion).await?;
        }
        if record.state == DeletionState::Undecided || record.request.has_members() || is_purge {
            record.is_applied = true;
            self.save(record).await?;
        }
        Ok(deleted)
    }

    /// Deletes from the head, the local blocks and the undo blocks of earlier deletions, without keeping an undo copy.
    pub(super) async fn delete_everywhere(&self, deletion: Deletion) -> Result<Deleted, AdminError> {
        if self.core.deletions.all().iter().any(|record| record.has_undo()) {
            let deletion = deletion.clone();
            self.with_core(move |core| undo::erase(core, &deletion).map_err(failed("rewrite an undo block")))
                .await?;
        }
        let in_head = self.delete_in_head(&deletion).await?;
        self.delete_in_blocks(deletion, in_head).await
    }

    /// Deletes from the head. Returns the number of series affected and the sequence number of the WAL record.
    async fn delete_in_head(&self, deletion: &Deletion) -> Result<(u64, u64), AdminError> {
        let deletion = deletion.clone();
        self.with_core(move |core| delete::in_head(core, &deletion).ok_or_else(interrupted))
            .await
    }

    async fn delete_in_blocks(
        &self,
        deletion: Deletion,
        (series, sequence): (u64, u64),
    ) -> Result<Deleted, AdminError> {
        let durable = self.core.wal().ok_or_else(interrupted)?.wait(sequence).await;
        durable.map_err(|reason| AdminError::Unavailable(reason.to_string()))?;
        // Cancel running uploads, which would publish the samples after their deletion. An upload that has finished
        // reaches the bucket before the deletion request does, so the request covers it. Do not cancel any sooner, or a
        // deletion that fails early would stop the uploads that free a full disk.
        self.cancel_bucket_work().await;
        let in_blocks = self.with_core(move |core| delete::in_blocks(core, &deletion).map_err(AdminError::Storage));
        let in_blocks = in_blocks.await?;
        Ok(Deleted {
            series: series + in_blocks.series,
            rest: Rest::undone(in_blocks.unreached),
        })
    }

    /// Invalidates the cached query results that a deletion affects. Call it after the deletion has processed its last
    /// block, even if it failed: results cached in the meantime may reflect only part of the deletion.
    pub(super) fn note_change(&self, deletion: &Deletion) {
        let mut committer = self.core.committer.lock();
        let mut tenants = committer.tenants.iter_mut();
        if let Some(state) = tenants.find(|state| state.tenant == deletion.tenant) {
            state.changes.record(deletion.range.min);
        }
    }

    /// Runs `work` and returns its result, or `None` if it times out or the ingester closes.
    async fn within<T>(&self, timeout: Duration, work: impl Future<Output = T>) -> Option<T> {
        model::env::within(&*self.core.env.clock, timeout, self.unless_closed(work)).await?
    }

    /// Returns those of `ids` that the bucket has. The set is empty if the bucket does not respond.
    async fn confirmed(&self, ids: BTreeSet<Ulid>) -> BTreeSet<Ulid> {
        match self.within(LOOKUP_TIMEOUT, missing_blocks(&*self.bucket, &ids)).await {
            Some(Ok(missing)) => &ids - &missing,
            _ => BTreeSet::new(),
        }
    }

    /// For a backup, uploads undo blocks to the bucket's staging area. Skips those whose samples the bucket already
    /// has.
    pub(crate) async fn stage_undo_blocks(self: &Arc<Self>) -> Result<BTreeMap<Ulid, UndoBlocks>, AdminError> {
        // Exclusive, so that no upload is running when a purge clears the staging area.
        let staged = self.run_exclusive(async move |this| {
            let (mut staged, mut records) = (BTreeMap::new(), this.core.deletions.all());
            records.retain(|record| record.state == DeletionState::Undecided && record.is_applied);
            for record in records {
                let (id, mut undo) = (record.request.id(), UndoBlocks::default());
                undo.tenant = record.request.tenant().to_owned();
                let uploaded = this
                    .within(STAGING_TIMEOUT, this.stage(&record, &mut undo.blocks))
                    .await;
                match uploaded.unwrap_or_else(|| Err("the upload did not finish in time".to_owned())) {
                    Ok(()) => undo.is_complete = true,
                    Err(reason) => tracing::warn!(deletion = %id, reason, "cannot upload undo blocks for a backup"),
                }
                staged.insert(id, undo);
            }
            staged
        });
        staged.await.map_err(AdminError::Unavailable)
    }

    async fn stage(&self, record: &DeletionRecord, staged: &mut BTreeSet<Ulid>) -> Result<(), String> {
        let (core, id) = (&self.core, record.request.id());
        let staging = undo_staging(&self.bucket, record.request.tenant(), id);
        for &(ulid, _) in &record.undo {
            if undo::upload_of(&undo::open(core, id, ulid)??).is_none() {
                let dir = core.deletions.undo_dir(id).join(ulid.to_string());
                let uploaded = upload_block(&staging, &*core.env.fs, &dir, core.env.clock.now()).await;
                uploaded.map_err(|error| error.to_string())?;
                staged.insert(ulid);
            }
        }
        Ok(())
    }

    /// Replaces every file that may still hold the purged samples, their labels or their metadata. Notes in `record`
    /// what it leaves.
    async fn erase_files(&self, record: &mut DeletionRecord, deletion: &Deletion) -> Result<(), AdminError> {
        let purge = Arc::new(purge::Purge {
            deletion: deletion.clone(),
            families: record.request.families(),
        });
        let blocks = Arc::clone(&purge);
        let blocks = self.with_core(move |core| blocks.local_blocks(core).map_err(failed("read a local block")));
        let blocks = blocks.await?;
        // With this record, the node completes the purge after a failure, in the bucket too. A full disk may have room
        // for it only after the rewrites.
        record.uploads.extend(purge.uploads(&self.core, &blocks));
        record.uncovered.get_or_insert_default();
        drop(self.save(record.clone()).await);
        let shipped = blocks.iter().filter(|local| local.state().shipped().is_some());
        let shipped = BTreeSet::from_iter(shipped.map(|local| local.bucket_id()));
        let (in_bucket, local) = (self.confirmed(shipped).await, Arc::clone(&purge));
        let rewritten = self.with_core(move |core| {
            series_gc::drop_empty_series(core, &local.deletion.tenant);
            local.erase_in_memory(core);
            let rewritten = local.rewrite_local(core, blocks, &in_bucket);
            rewritten.map_err(failed("rewrite a local block"))
        });
        let superseded = rewritten.await?;
        if self.core.blocks.must_keep_log() {
            let reason = "the WAL holds the only copy of a damaged block; restart the process and repeat the request";
            return Err(AdminError::Unavailable(reason.to_owned()));
        }
        let written = self.write_checkpoint(self.core.wal().ok_or_else(interrupted)?).await;
        written.map_err(failed("write a head checkpoint"))?;
        let left = self.with_core(move |core| {
            local_retention::remove(core, &superseded);
            if let Some(left) = core
                .blocks
                .all()
                .iter()
                .find(|local| superseded.iter().any(|old| old.ulid == local.ulid))
            {
                return Err(AdminError::Storage(format!("cannot delete local block {}", left.ulid)));
            }
            purge.erase_copies(core).map_err(failed("list the copies of blocks"))
        });
        record.left = left.await?;
        Ok(())
    }

    /// Cancels a deletion on this node and restores its samples. The deletion need not have arrived yet. Returns
    /// what it could not restore.
    pub(crate) async fn restore(
        self: &Arc<Self>,
        request: DeletionRequest,
        corrections: Corrections,
    ) -> Result<Vec<String>, AdminError> {
        let tenant = Tenant::new(request.tenant()).map_err(failed("invalid tenant"))?;
        let id = request.id();
        let restore = move |core: &Core, in_bucket: BTreeSet<Ulid>| {
            let known = core.deletions.get(request.id());
            let mut record = known.unwrap_or_else(|| DeletionRecord::new(&request, DeletionState::Undecided));
            let (save, mut warnings) = (|record| core.deletions.save(record), Vec::new());
            if record.state == DeletionState::Final {
                warnings.push(format!("{} has no undo copy of the deletion any more", core.replica));
            }
            if record.state != DeletionState::Cancelled {
                (record.state, record.uncovered) = (DeletionState::Cancelled, None);
                record.corrections = if record.has_undo() {
                    corrections
                } else {
                    Corrections::default()
                };
                save(record.clone()).map_err(failed("record the cancellation"))?;
            }
            if record.has_undo() {
                warnings
                    .extend(undo::restore(core, &tenant, &record, &in_bucket).map_err(failed("restore the samples"))?);
                (record.undo, record.corrections) = Default::default();
                save(record).map_err(failed("record the cancellation"))?;
            }
            Ok(warnings)
        };
        let restored = self.run_exclusive(async move |this| {
            let uploads = this.with_core(move |core| Ok(undo::uploads(core, id))).await?;
            let in_bucket = this.confirmed(uploads).await;
            this.with_core(move |core| restore(core, in_bucket)).await
        });
        restored.await.map_err(AdminError::Unavailable)?
    }

    /// Changes the record of a deletion, if there is one.
    pub(crate) async fn amend(
        self: &Arc<Self>,
        id: Ulid,
        change: impl FnOnce(&mut DeletionRecord) + Send + 'static,
    ) -> Result<(), AdminError> {
        let amended = self.run_exclusive(async move |this| match this.core.deletions.get(id) {
            Some(mut record) => {
                change(&mut record);
                this.save(record).await
            }
            None => Ok(()),
        });
        amended.await.map_err(AdminError::Unavailable)?
    }

    /// Removes the deletion records that are needed neither to restore deleted samples nor by a ring member that missed
    /// the deletion.
    pub(crate) async fn prune_records(self: &Arc<Self>) -> Result<(), AdminError> {
        if spent_records(&self.core).is_empty() {
            return Ok(());
        }
        let prune = |core: &Core| {
            let remove = |id: Ulid| {
                if core
                    .deletions
                    .get(id)
                    .is_some_and(|record| record.request.has_members())
                {
                    core.deletions.raise_since(id.timestamp_ms() as i64 + 1)?;
                }
                core.deletions.remove(id)
            };
            let removed: std::io::Result<()> = spent_records(core).into_iter().try_for_each(remove);
            removed.map_err(failed("remove a deletion record"))
        };
        let pruned = self.run_exclusive(async move |this| this.with_core(prune).await);
        pruned.await.map_err(AdminError::Unavailable)?
    }

    /// Drops all undo blocks, which makes their deletions final. Used when a node leaves its ring, because later purges
    /// would not reach those blocks. The caller must hold `round_lock`.
    pub(super) async fn drop_undo_blocks(&self) -> Result<(), AdminError> {
        for record in self.core.deletions.all().iter().filter(|record| record.has_undo()) {
            let mut record = DeletionRecord::clone(record);
            if record.state == DeletionState::Cancelled {
                let id = record.request.id();
                return Err(AdminError::Unavailable(format!("deletion {id} is being cancelled")));
            }
            (record.state, record.undo) = (DeletionState::Final, Vec::new());
            self.save(record).await?;
        }
        Ok(())
    }
}

fn spent_records(core: &Core) -> BTreeSet<Ulid> {
    let (records, now) = (core.deletions.all(), core.env.clock.now());
    let sequences = records.iter().flat_map(|record| &record.undo);
    let oldest_undo = sequences.map(|(_, sequence)| *sequence).min().unwrap_or(u64::MAX);
    let is_spent = |record: &&Arc<DeletionRecord>| {
        let is_kept = record.request.has_members() || record.request.is_purge();
        let is_old = !is_kept || now.saturating_sub(record.request.created()) > RECORD_RETENTION_MS;
        let is_done = record.state != DeletionState::Undecided && !record.has_undo() && record.uncovered.is_none();
        let is_erased = || record.uploads.is_empty() && record.still_left(&*core.env.fs, &core.settings.dir).is_empty();
        is_old && is_done && record.sequence < oldest_undo && is_erased()
    };
    records
        .iter()
        .filter(is_spent)
        .map(|record| record.request.id())
        .collect()
}
