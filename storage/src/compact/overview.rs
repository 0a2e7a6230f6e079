//! A read-only view of all blocks of a bucket, for the HTTP API.

use super::{
    catalog::{Catalog, Stored},
    preview::Preview,
    scrub::Progress,
    settings::CompactorSettings,
};
use crate::{
    block::BlockInfo,
    bucket::{BucketError, DeletionRequest, ObjectStore},
};
use futures::lock::{Mutex, MutexGuard};
use model::{env::Clock, time::Timestamp};
use serde::Serialize;
use std::{collections::BTreeMap, sync::Arc};
use ulid::Ulid;

/// Minimum interval between two listings of the bucket, however many HTTP requests arrive.
const REFRESH_MS: i64 = 5000;

/// The complete blocks that are not marked for deletion.
#[derive(Debug, Default)]
pub struct Overview {
    /// The metadata of each block, sorted by ULID.
    pub blocks: Vec<BlockInfo>,
    /// The reason for each quarantined block.
    pub quarantined: BTreeMap<Ulid, String>,
    /// When the bucket was listed.
    pub refreshed_at: Timestamp,
    /// The first read error of the scan.
    pub error: Option<String>,
}

const PLAN_STEPS_MAX: usize = 1000;

/// The bucket as the web UI shows it.
#[derive(Debug, Serialize)]
pub struct Timeline {
    blocks: Vec<TimelineBlock>,
    plan: Vec<String>,
    deletions: Vec<TimelineDeletion>,
    /// The first read error of the scan.
    error: Option<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct TimelineBlock {
    id: Ulid,
    min_time: Timestamp,
    max_time: Timestamp,
    resolution: i64,
    level: u32,
    labels: BTreeMap<String, String>,
    series: u64,
    samples: u64,
    bytes: u64,
    marks: Vec<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    quarantine: Option<String>,
    /// When scrubbing last read the block.
    #[serde(skip_serializing_if = "Option::is_none")]
    scrubbed: Option<Timestamp>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    losses: Vec<String>,
}

impl TimelineBlock {
    fn of(stored: &Stored, progress: &Progress) -> Option<Self> {
        let (meta, listing) = (stored.valid_meta()?, &stored.listing);
        Some(Self {
            id: meta.ulid,
            min_time: meta.min_time,
            max_time: meta.max_time,
            resolution: meta.resolution(),
            level: meta.compaction.level,
            labels: meta
                .thanos
                .as_ref()
                .map(|thanos| thanos.labels.clone())
                .unwrap_or_default(),
            series: meta.stats.num_series,
            samples: meta.stats.num_samples,
            bytes: listing.files.values().sum(),
            marks: listing.marks(),
            quarantine: stored.quarantine.clone(),
            scrubbed: progress
                .checked
                .get(&meta.ulid)
                .copied()
                .filter(|_| !progress.skipped.contains(&meta.ulid)),
            losses: meta.open_losses(),
        })
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct TimelineDeletion {
    id: Ulid,
    tenant: String,
    selectors: Vec<String>,
    min_time: Timestamp,
    max_time: Timestamp,
    pending_blocks: usize,
}

/// Lists a bucket on demand.
pub struct BlockOverview {
    store: Arc<dyn ObjectStore>,
    clock: Arc<dyn Clock>,
    catalog: Mutex<Catalog>,
}

impl BlockOverview {
    /// Creates an overview of `store`. The bucket is not read until the first request.
    pub fn new(store: Arc<dyn ObjectStore>, clock: Arc<dyn Clock>) -> Self {
        let catalog = Mutex::default();
        Self { store, clock, catalog }
    }

    async fn refreshed(&self) -> Result<MutexGuard<'_, Catalog>, BucketError> {
        let mut shared = self.catalog.lock().await;
        let now = self.clock.now();
        if !(0..REFRESH_MS).contains(&now.saturating_sub(shared.scanned_at)) {
            // Scan into a copy, so that a cancelled request leaves no partial scan behind.
            let mut catalog = Catalog {
                blocks: shared.blocks.clone(),
                scanned_at: shared.scanned_at,
                ..Catalog::abridged()
            };
            catalog.scan(&*self.store, now).await?;
            *shared = catalog;
        }
        Ok(shared)
    }

    /// Returns a summary of every complete block, the deletion requests, and the next steps of a compactor with
    /// `settings`.
    pub async fn timeline(&self, settings: &CompactorSettings) -> Result<Timeline, BucketError> {
        let catalog = self.refreshed().await?;
        let progress = Progress::read(&*self.store).await?;
        let live = || {
            let unmarked = catalog.blocks.values().filter(|stored| stored.marked_at.is_none());
            unmarked.filter_map(|stored| stored.valid_meta())
        };
        let deletion = |request: &Arc<DeletionRequest>| TimelineDeletion {
            id: request.id(),
            tenant: request.tenant().to_owned(),
            selectors: request.selector_texts(),
            min_time: request.range().min,
            max_time: request.range().max,
            pending_blocks: live().filter(|meta| request.is_pending_for(meta)).count(),
        };
        let mut plan = Preview::new(&catalog, settings, u64::MAX).lines();
        if plan.len() > PLAN_STEPS_MAX {
            let more = plan.drain(PLAN_STEPS_MAX..).count();
            plan.push(format!("and {more} more steps"));
        }
        Ok(Timeline {
            blocks: catalog
                .blocks
                .values()
                .filter_map(|stored| TimelineBlock::of(stored, &progress))
                .collect(),
            plan,
            deletions: catalog
                .deletions
                .iter()
                .flatten()
                .chain(catalog.held.undecided())
                .map(deletion)
                .collect(),
            error: catalog.errors.first().map(ToString::to_string),
        })
    }

    /// Returns, by block, the reasons why a compactor with `settings` and `free_bytes` of disk space would leave it
    /// unmerged, not downsampled or past its retention. Each text is the rest of a sentence that starts with "the
    /// block".
    pub async fn obstacles(
        &self,
        settings: &CompactorSettings,
        free_bytes: u64,
    ) -> Result<BTreeMap<Ulid, Vec<String>>, BucketError> {
        Ok(Preview::new(&*self.refreshed().await?, settings, free_bytes).obstacles)
    }

    /// The current blocks.
    pub async fn get(&self) -> Result<Overview, BucketError> {
        let shared = self.refreshed().await?;
        let mut overview = Overview {
            refreshed_at: shared.scanned_at,
            error: shared.errors.first().map(ToString::to_string),
            ..Overview::default()
        };
        for (ulid, stored) in shared.blocks.iter().filter(|(_, stored)| stored.marked_at.is_none()) {
            overview.blocks.extend(stored.valid_meta().cloned());
            overview
                .quarantined
                .extend(stored.quarantine.clone().map(|reason| (*ulid, reason)));
        }
        Ok(overview)
    }
}
