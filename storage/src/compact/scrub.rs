//! Scrubbing: verifies stored blocks in turn, within a budget of bytes per day, and heals what it can without loss.
//!
//! The progress is in the bucket, so restarts do not repeat work, and all compactors share one budget.

use super::{
    catalog::{Catalog, Stored},
    error::CompactError,
    integrity::{file_damage, find_damage, outward_damage, recover_metas},
    job::quarantine,
    lease::Leases,
    manual::BlockEditor,
    mend::OnLoss,
    metrics::CompactorMetrics,
    retention::millis,
    settings::CompactorSettings,
};
use crate::{
    block::BlockInfo,
    bucket::{BucketError, ObjectStore, object},
};
use model::{env::Env, time::Timestamp};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use ulid::Ulid;

const PROGRESS_FILE: &str = "narthex-compactor/scrub.json";
const PROGRESS_BYTES_MAX: u64 = 64 << 20;
const DAY_MS: i64 = 86_400_000;

/// The least that a read counts against the budget, because requests are billed too.
const READ_BYTES_MIN: u64 = 64 << 10;

/// After this long, scrubbing yields to the next pass of the compactor.
const TURN: Duration = Duration::from_secs(120);

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Progress {
    /// When each block was last read.
    pub(super) checked: BTreeMap<Ulid, Timestamp>,
    /// The blocks that were found damaged at their last check, and could not be healed.
    damaged: BTreeSet<Ulid>,
    /// The blocks that could not be read at their last check, for a reason other than damage.
    pub(super) skipped: BTreeSet<Ulid>,
    /// The block at which the budget ran out, and the number of its files that are verified.
    begun: Option<(Ulid, usize)>,
    /// The time up to which the budget is spent. At most one day's budget accumulates.
    spent_until: Timestamp,
}

impl Progress {
    pub(super) async fn read(store: &dyn ObjectStore) -> Result<Self, BucketError> {
        match object::read_json(store, &PROGRESS_FILE.into(), PROGRESS_BYTES_MAX).await {
            Err(BucketError::Invalid { .. }) => Ok(Self::default()),
            read => read.map(Option::unwrap_or_default),
        }
    }

    async fn write(&self, store: &dyn ObjectStore) -> Result<(), BucketError> {
        let path = PROGRESS_FILE.into();
        object::write(store, &path, object::to_json(&path, self, PROGRESS_BYTES_MAX)?).await
    }
}

pub(super) struct Scrub<'a> {
    pub(super) env: &'a Env,
    pub(super) leases: &'a Leases,
    pub(super) settings: &'a CompactorSettings,
    pub(super) metrics: &'a CompactorMetrics,
    pub(super) catalog: &'a Catalog,
}

impl Scrub<'_> {
    pub(super) async fn run(&self) -> Result<(), CompactError> {
        let store = &*self.leases.store;
        let undescribed = self
            .catalog
            .blocks
            .values()
            .filter(|stored| stored.marked_at.is_none() && stored.valid_meta().is_none());
        let undescribed = Vec::from_iter(undescribed.map(|stored| &stored.listing));
        self.metrics
            .healed
            .inc_by(recover_metas(store, &undescribed).await?.len() as u64);
        let progress = Progress::read(store).await?;
        let due = self.due(&progress);
        self.metrics.scrub_pending.set(due.len() as i64);
        self.metrics.scrub_round.set(self.round_seconds());
        if due
            .first()
            .is_some_and(|(stored, _)| stored.is_damaged() || self.has_budget(&progress))
        {
            self.leases.holding("scrub", Box::pin(self.take_turn())).await?;
        }
        Ok(())
    }

    /// How long the budget takes to verify every block once.
    fn round_seconds(&self) -> i64 {
        let live = self
            .catalog
            .described()
            .filter(|(stored, _)| stored.marked_at.is_none());
        let own = live.filter(|(_, meta)| self.settings.selector.selects(meta));
        let files = own.flat_map(|(stored, _)| stored.listing.files.values());
        let bytes: u64 = files.map(|bytes| (*bytes).max(READ_BYTES_MIN)).sum();
        let seconds = bytes as f64 / self.settings.scrub_bytes as f64 * 86_400.0;
        seconds.max(self.settings.scrub_interval.as_secs_f64()) as i64
    }

    /// The blocks to read: those that are known to be damaged, and then those that have waited longest. Old blocks that
    /// were never verified come in an order that is unrelated to their age, so that the budget is not spent on those
    /// about to expire.
    fn due(&self, progress: &Progress) -> Vec<(&Stored, &BlockInfo)> {
        let (mut blocks, now) = (Vec::from_iter(self.catalog.described()), self.env.clock.now());
        blocks.retain(|(stored, meta)| {
            let is_recent = |at: &Timestamp| now.abs_diff(*at) < millis(self.settings.scrub_interval) as u64;
            let is_newly_damaged = stored.is_damaged() && !progress.damaged.contains(&meta.ulid);
            stored.marked_at.is_none()
                && self.settings.selector.selects(meta)
                && (is_newly_damaged || !progress.checked.get(&meta.ulid).is_some_and(is_recent))
        });
        blocks.sort_by_cached_key(|(stored, meta)| {
            let is_new = |at: &Timestamp| now.saturating_sub(*at) < millis(self.settings.scrub_interval);
            let since = (progress.checked.get(&meta.ulid).copied()).or(Some(stored.listing.modified).filter(is_new));
            (
                !stored.is_damaged(),
                since,
                xxhash_rust::xxh3::xxh3_64(&meta.ulid.to_bytes()),
            )
        });
        blocks
    }

    fn has_budget(&self, progress: &Progress) -> bool {
        progress.spent_until <= self.env.clock.now()
    }

    fn spend(&self, progress: &mut Progress, bytes: u64) {
        let days = bytes.max(READ_BYTES_MIN) as f64 / self.settings.scrub_bytes as f64;
        let start = progress.spent_until.max(self.env.clock.now() - DAY_MS);
        // The limit keeps a mistyped budget from having an effect long after it was corrected.
        progress.spent_until = start + (days.min(30.0) * DAY_MS as f64).ceil() as i64;
        self.metrics.scrubbed_bytes.inc_by(bytes);
    }

    async fn take_turn(&self) -> Result<(), CompactError> {
        let (store, end) = (&*self.leases.store, self.env.clock.monotonic() + TURN);
        let (mut progress, mut outcome) = (Progress::read(store).await?, Ok(()));
        for (stored, meta) in self.due(&progress) {
            progress.skipped.remove(&meta.ulid);
            match self.check(stored, meta, &mut progress, end).await {
                Ok(false) => break,
                Ok(true) | Err(CompactError::Obsolete) => {}
                // The block has been deleted since the scan, or the next scan shows which file it lacks.
                Err(CompactError::Bucket(error)) if error.is_not_found() => continue,
                // Skip the block until the next round, so that it cannot delay the others.
                Err(error) => {
                    progress.skipped.insert(meta.ulid);
                    outcome = Err(error);
                }
            }
            progress.checked.insert(meta.ulid, self.env.clock.now());
            self.metrics.scrub_pending.dec();
            if outcome.is_err() {
                break;
            }
        }
        let exists = |ulid: &Ulid| self.catalog.blocks.contains_key(ulid);
        progress.checked.retain(|ulid, _| exists(ulid));
        progress.damaged.retain(exists);
        progress.skipped.retain(exists);
        progress.write(store).await?;
        outcome
    }

    /// Verifies a block, and heals or quarantines it if it is damaged. Returns `false` if the turn or the budget ends
    /// first.
    async fn check(
        &self,
        stored: &Stored,
        meta: &BlockInfo,
        progress: &mut Progress,
        end: Duration,
    ) -> Result<bool, CompactError> {
        let (env, store, ulid) = (self.env, &*self.leases.store, meta.ulid);
        let may_read = |progress: &Progress| self.has_budget(progress) && env.clock.monotonic() < end;
        let mut damage = outward_damage(store, &stored.listing, meta)
            .await?
            .or(stored.quarantine.clone());
        if damage.is_none() && meta.has_checksums() {
            let done = progress
                .begun
                .take_if(|(begun, _)| *begun == ulid)
                .map_or(0, |(_, done)| done);
            for (number, file) in Vec::from_iter(meta.data_files().enumerate().skip(done)) {
                if damage.is_some() {
                    break;
                } else if !may_read(progress) {
                    progress.begun = Some((ulid, number));
                    return Ok(false);
                }
                self.spend(progress, file.size_bytes);
                damage = file_damage(env, store, ulid, file).await?;
            }
        } else if damage.is_none() {
            if !may_read(progress) {
                return Ok(false);
            }
            damage = find_damage(env, store, &self.settings.work_dir, &stored.listing, meta, false).await?;
            self.spend(progress, stored.listing.files.values().sum());
        }
        progress.damaged.remove(&ulid);
        if let Some(reason) = damage {
            progress.damaged.insert(ulid);
            self.heal(stored, &reason).await?;
        }
        Ok(true)
    }

    async fn heal(&self, stored: &Stored, reason: &str) -> Result<(), CompactError> {
        let (store, ulid) = (&self.leases.store, stored.listing.ulid);
        let mut editor = BlockEditor::open(self.env.clone(), Arc::clone(store), &self.settings.work_dir).await?;
        editor.settings = CompactorSettings {
            deduplication: None,
            retention: Default::default(),
            ..self.settings.clone()
        };
        if editor
            .catalog
            .blocks
            .get(&ulid)
            .is_none_or(|stored| stored.marked_at.is_some())
        {
            return Ok(());
        }
        // Read it again, since a restore may have replaced the files, or the damage may have happened in transit.
        if editor.damage(ulid).await?.is_none() {
            return editor.release(ulid).await.map(drop);
        }
        match Box::pin(editor.heal(ulid, None, OnLoss::Refuse)).await {
            Ok(repair) => {
                tracing::warn!(block = %ulid, reason, ?repair, "healed a damaged block");
                self.metrics.healed.inc();
            }
            Err(CompactError::Obsolete) => {}
            Err(error) => {
                tracing::warn!(block = %ulid, %error, "cannot heal a damaged block");
                quarantine(&**store, ulid, reason, self.env.clock.now()).await?;
            }
        }
        Ok(())
    }
}
