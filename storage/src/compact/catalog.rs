//! The compactor's view of the bucket. Only blocks whose listing changed since the last scan are read again.

use super::{
    plan::Candidate,
    provenance::Provenance,
    retention::{SeriesRule, millis},
    settings::CompactorSettings,
    stream::Stream,
};
use crate::{
    block::{BlockMeta, INDEX_FILE},
    bucket::{
        BlockListing, BucketError, DeletionMark, DeletionRequest, NoCompactMark, ObjectStore, check_files, list_blocks,
        list_deletions, read_mark, read_meta,
    },
    gateway::owners,
};
use futures::StreamExt as _;
use model::{external::TENANT_LABEL, label::Labels, time::Timestamp};
use std::{collections::BTreeMap, sync::Arc};
use ulid::Ulid;

/// The `reason` of the no-compact mark of a damaged block. Its `details` say what is wrong.
pub const QUARANTINE_REASON: &str = "quarantine";

const READS_IN_FLIGHT: usize = 32;

/// Everything under one ULID.
#[derive(Debug)]
pub(super) struct Stored {
    pub(super) listing: BlockListing,
    /// `None` for a partial upload, the reason for an invalid `meta.json`.
    pub(super) meta: Option<Result<BlockMeta, String>>,
    pub(super) marked_at: Option<Timestamp>,
    /// Why it is quarantined.
    pub(super) quarantine: Option<String>,
}

impl Stored {
    pub(super) fn valid_meta(&self) -> Option<&BlockMeta> {
        self.meta.as_ref()?.as_ref().ok()
    }

    async fn read(store: &dyn ObjectStore, listing: BlockListing) -> Result<Self, BucketError> {
        let ulid = listing.ulid;
        let mut stored = Self {
            listing,
            meta: None,
            marked_at: None,
            quarantine: None,
        };
        if stored.listing.is_complete() {
            stored.meta = match read_meta(store, ulid).await {
                Ok(meta) => Some(Ok(meta)),
                Err(BucketError::Invalid { reason, .. }) => Some(Err(format!("meta.json: {reason}"))),
                Err(error) => return Err(error),
            };
        }
        if stored.listing.is_marked_for_deletion() {
            stored.marked_at = match read_mark::<DeletionMark>(store, ulid).await {
                Err(BucketError::Invalid { .. }) => Some(stored.listing.modified),
                mark => mark?.map(|mark| mark.deletion_time.saturating_mul(1000)),
            };
        }
        if stored.listing.is_marked_no_compact() {
            stored.quarantine = match read_mark::<NoCompactMark>(store, ulid).await {
                Err(BucketError::Invalid { .. }) => None,
                mark => mark?.and_then(|mark| (mark.reason == QUARANTINE_REASON).then_some(mark.details)),
            };
        }
        Ok(stored)
    }
}

/// A complete block that is not marked for deletion.
pub(super) struct LiveBlock<'a> {
    pub(super) meta: &'a BlockMeta,
    pub(super) candidate: Candidate,
    pub(super) tenant: String,
    /// The external labels that its series show.
    pub(super) visible: Labels,
}

impl LiveBlock<'_> {
    pub(super) fn stream(&self, replica_labels: &[String]) -> Stream {
        Stream::new(self.meta, &self.tenant, &self.visible, replica_labels)
    }

    /// The series retention rules that are due and not yet applied.
    pub(super) fn pending_rules<'s>(&self, settings: &'s CompactorSettings, now: Timestamp) -> Vec<&'s SeriesRule> {
        let mut rules = settings.retention.due_rules(&self.tenant, self.meta.max_time, now);
        rules.retain(|rule| {
            !Provenance::of(self.meta)
                .retention_applied
                .contains(&rule.fingerprint())
        });
        rules
    }
}

/// The result of the last scan.
#[derive(Default)]
pub(super) struct Catalog {
    pub(super) blocks: BTreeMap<Ulid, Arc<Stored>>,
    /// `None` if they could not be read. No block may be written then.
    pub(super) deletions: Option<Vec<Arc<DeletionRequest>>>,
    /// What could not be read. Planning without such a block is safe, but may repeat work.
    pub(super) errors: Vec<BucketError>,
    pub(super) scanned_at: Timestamp,
}

impl Catalog {
    pub(super) async fn scan(&mut self, store: &dyn ObjectStore, now: Timestamp) -> Result<(), BucketError> {
        let listed = list_blocks(store).await?;
        let known = std::mem::take(self).blocks;
        self.scanned_at = now;
        let mut reads = Vec::new();
        for (ulid, listing) in listed {
            match known.get(&ulid).filter(|known| known.listing == listing) {
                Some(known) => drop(self.blocks.insert(ulid, Arc::clone(known))),
                None => reads.push(Stored::read(store, listing)),
            }
        }
        let mut reads = futures::stream::iter(reads).buffer_unordered(READS_IN_FLIGHT);
        while let Some(read) = reads.next().await {
            match read {
                Ok(stored) => drop(self.blocks.insert(stored.listing.ulid, Arc::new(stored))),
                Err(error) if is_not_found(&error) => {}
                Err(error) => self.errors.push(error),
            }
        }
        // After the blocks, so that every request is known that is older than one of them.
        match list_deletions(store).await {
            Ok(requests) => self.deletions = Some(requests),
            Err(error) => self.errors.push(error),
        }
        Ok(())
    }

    pub(super) fn live_blocks(&self, settings: &CompactorSettings) -> BTreeMap<Ulid, LiveBlock<'_>> {
        let complete = self.blocks.values();
        let (stored, metas): (Vec<&Stored>, Vec<&BlockMeta>) = complete
            .filter_map(|stored| Some((&**stored, stored.valid_meta()?)))
            .unzip();
        let owners = owners(&settings.default_tenant, &metas);
        let mut live = BTreeMap::new();
        for ((stored, meta), owner) in stored.into_iter().zip(metas).zip(owners) {
            if stored.marked_at.is_some() || !settings.selector.selects(meta) {
                continue;
            }
            let owner = owner.map(|(tenant, visible)| (tenant.as_str().to_owned(), visible));
            let Some((tenant, visible)) = owner.or_else(|| unserved_owner(meta)) else {
                continue;
            };
            let mut block = LiveBlock {
                meta,
                candidate: self.candidate(stored, meta, settings),
                tenant,
                visible,
            };
            let mut requests = self.deletions.iter().flatten();
            block.candidate.needs_rewrite = requests.any(|request| request.is_pending_for(meta))
                || !block.pending_rules(settings, self.scanned_at).is_empty();
            live.insert(meta.ulid, block);
        }
        live
    }

    fn candidate(&self, stored: &Stored, meta: &BlockMeta, settings: &CompactorSettings) -> Candidate {
        let listing = &stored.listing;
        let delay = millis(settings.consistency_delay);
        let is_upload = meta.compaction.level <= 1 && Provenance::of(meta).compactor.is_empty();
        Candidate {
            ulid: meta.ulid,
            resolution: meta.resolution(),
            min_time: meta.min_time,
            max_time: meta.max_time,
            level: meta.compaction.level,
            sources: sources_of(meta),
            bytes: listing.files.values().sum(),
            index_bytes: listing.files.get(INDEX_FILE).copied().unwrap_or(0),
            fresh: is_upload && delay > 0 && self.scanned_at.saturating_sub(listing.modified) < delay,
            no_compact: listing.is_marked_no_compact(),
            no_downsample: listing.is_marked_no_downsample(),
            no_query: listing.is_marked_no_query(),
            quarantined: stored.quarantine.is_some(),
            incomplete: !check_files(&listing.files, meta).is_empty(),
            needs_rewrite: false,
        }
    }
}

/// The level-1 blocks whose samples are in a block, sorted.
pub(super) fn sources_of(meta: &BlockMeta) -> Vec<Ulid> {
    let mut sources = meta.compaction.sources.clone();
    sources.extend(sources.is_empty().then_some(meta.ulid));
    sources.sort_unstable();
    sources.dedup();
    sources
}

/// A block of a tenant that only Thanos serves keeps all of its labels.
fn unserved_owner(meta: &BlockMeta) -> Option<(String, Labels)> {
    let labels = &meta.thanos.as_ref()?.labels;
    Some((labels.get(TENANT_LABEL)?.clone(), Labels::new(labels).ok()?))
}

pub(super) fn is_not_found(error: &BucketError) -> bool {
    matches!(error, BucketError::Store { error, .. } if matches!(error, object_store::Error::NotFound { .. }))
}
