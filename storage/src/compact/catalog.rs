//! The compactor's view of the bucket. Only blocks whose listing changed since the last scan are read again.

use super::{
    deletions::{Held, awaits_purge, read_requests},
    plan::Candidate,
    provenance::Provenance,
    reason::{Cause, Reason},
    retention::{Periods, SeriesRule, has_expired, millis},
    revision::add_revision,
    settings::CompactorSettings,
    stream::Stream,
};
use crate::{
    block::{
        BlockFormat, BlockInfo, BlockMeta, INDEX_FILE, KnownMeta,
        extras::{EXEMPLARS_FILE, listed_size},
        is_samples_file,
        replacement::{Ancestry, Rule},
    },
    bucket::{
        BlockListing, BucketError, DeletionMark, DeletionRequest, ManifestBlock, NoCompactMark, ObjectStore, Ownership,
        Vanished, check_files,
        index::Index,
        lineage::{Need, abridge_alone, revise},
        list_block, list_blocks, read_mark, read_meta,
    },
    gateway::owners,
};
use futures::StreamExt as _;
use model::{external::TENANT_LABEL, label::Labels, time::Timestamp};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Deref,
    sync::{Arc, OnceLock},
    time::Duration,
};
use ulid::Ulid;

pub(super) use crate::block::revision::{own_sources, sources_of};

/// The `reason` of the no-compact mark of a damaged block. Its `details` say what is wrong.
pub const QUARANTINE_REASON: &str = "quarantine";

const READS_IN_FLIGHT: usize = 32;

/// The state of one block directory in the bucket.
#[derive(Debug, Clone)]
pub(super) struct Stored {
    pub(super) listing: BlockListing,
    /// The parsed `meta.json`, or the reason why it is invalid. `None` for a partial upload.
    pub(super) meta: Option<Result<KnownMeta, String>>,
    pub(super) marked_at: Option<Timestamp>,
    /// Why the block is marked for deletion, if it is.
    pub(super) reason: Option<Reason>,
    /// Why the block is quarantined, if it is.
    pub(super) quarantine: Option<String>,
}

impl Stored {
    pub(super) fn valid_meta(&self) -> Option<&BlockInfo> {
        self.known_meta().map(Deref::deref)
    }

    fn known_meta(&self) -> Option<&KnownMeta> {
        self.meta.as_ref()?.as_ref().ok()
    }

    pub(super) fn whole_meta(&self) -> Option<&BlockMeta> {
        self.known_meta()?.whole()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.listing.files.values().sum()
    }

    pub(super) fn cause(&self) -> Option<Cause> {
        self.reason.as_ref().map(|reason| reason.cause)
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.quarantine.is_some()
            || self
                .valid_meta()
                .is_none_or(|meta| !file_problems(&self.listing, meta).is_empty())
    }

    /// Whether the block is neither marked for deletion nor damaged, so that only the planner can find work on it.
    fn is_at_rest(&self) -> bool {
        !self.listing.is_marked_for_deletion() && !self.is_damaged()
    }

    /// Reads a block's state. Returns `None` if the block was deleted after it was listed.
    async fn read_if_present(store: &dyn ObjectStore, listing: BlockListing) -> Result<Option<Self>, BucketError> {
        let (ulid, is_marked) = (listing.ulid, listing.is_marked_for_deletion());
        match Self::read(store, listing).await {
            Err(error) if error.is_not_found() => {
                // A listed file was not found. That is an error only if the block is still complete and has no deletion
                // mark; otherwise the block was deleted after it was listed.
                let listing = if is_marked {
                    None
                } else {
                    Some(list_block(store, ulid).await?)
                };
                match listing.is_some_and(|listing| listing.is_complete() && !listing.is_marked_for_deletion()) {
                    true => Err(error),
                    false => Ok(None),
                }
            }
            read => read.map(Some),
        }
    }

    fn unread(listing: BlockListing) -> Self {
        Self {
            listing,
            meta: None,
            marked_at: None,
            reason: None,
            quarantine: None,
        }
    }

    async fn read(store: &dyn ObjectStore, listing: BlockListing) -> Result<Self, BucketError> {
        let (ulid, mut stored) = (listing.ulid, Self::unread(listing));
        if stored.listing.is_complete() {
            stored.meta = match read_meta(store, ulid).await {
                Ok(meta) => Some(Ok(KnownMeta::Whole(meta))),
                Err(BucketError::Invalid { reason, .. }) => Some(Err(format!("meta.json: {reason}"))),
                Err(error) => return Err(error),
            };
        }
        if stored.listing.is_marked_for_deletion() {
            let mark = match read_mark::<DeletionMark>(store, ulid).await {
                Err(BucketError::Invalid { .. }) => Some((stored.listing.modified, Reason::parse(""))),
                mark => mark?.map(|mark| (mark.deletion_time.saturating_mul(1000), Reason::parse(&mark.details))),
            };
            (stored.marked_at, stored.reason) = mark.unzip();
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

/// A complete block that is not marked for deletion. Plans use blocks with a [`KnownMeta`]; jobs and deletion marks need
/// the whole metadata.
#[derive(Clone)]
pub(super) struct LiveBlock<'a, M = BlockMeta> {
    pub(super) meta: &'a M,
    pub(super) candidate: Candidate,
    pub(super) tenant: String,
    /// The external labels that queries see on the block's series.
    pub(super) visible: Labels,
    /// See [`CompactorSettings::copy_labels`].
    keeps_copy_labels: bool,
}

/// Keeps the blocks whose sources are not abridged.
pub(super) fn only_whole<'a>(live: BTreeMap<Ulid, LiveBlock<'a, KnownMeta>>) -> BTreeMap<Ulid, LiveBlock<'a>> {
    let whole = |(ulid, block): (Ulid, LiveBlock<'a, KnownMeta>)| {
        let block = LiveBlock {
            meta: block.meta.whole()?,
            candidate: block.candidate,
            tenant: block.tenant,
            visible: block.visible,
            keeps_copy_labels: block.keeps_copy_labels,
        };
        Some((ulid, block))
    };
    live.into_iter().filter_map(whole).collect()
}

impl<M: Deref<Target = BlockInfo>> LiveBlock<'_, M> {
    pub(super) fn stream(&self, replica_labels: &[String]) -> Stream {
        let stream = Stream::new(self.meta, &self.tenant, &self.visible, replica_labels);
        match self.keeps_copy_labels {
            true => stream.with_copy_labels(self.meta, replica_labels),
            false => stream,
        }
    }

    pub(super) fn has_expired_exemplars(&self, settings: &CompactorSettings, now: Timestamp) -> bool {
        let period = settings.retention.exemplar_period(&self.tenant);
        has_expired(period, self.meta.max_time, now) && listed_size(self.meta, EXEMPLARS_FILE).is_some()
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

/// Which blocks of a catalog have all their sources; see [`lineage`](crate::bucket::lineage).
#[derive(Default)]
pub(super) enum Sources {
    #[default]
    Whole,
    /// Old blocks are abridged, unless they overlap one of the given blocks, or a block that is marked for deletion or
    /// damaged.
    AbridgedExcept(BTreeSet<Ulid>),
}

/// The blocks and deletion requests that the compactor found when it last scanned the bucket.
#[derive(Default)]
pub(super) struct Catalog {
    pub(super) blocks: BTreeMap<Ulid, Arc<Stored>>,
    /// The deletion requests that jobs must apply. `None` if they could not be read, in which case no block may be
    /// written.
    pub(super) deletions: Option<Vec<Arc<DeletionRequest>>>,
    /// Errors from blocks that could not be read. Planning without such a block is safe, but may repeat work.
    pub(super) errors: Vec<BucketError>,
    pub(super) scanned_at: Timestamp,
    /// The deletion requests that jobs must not apply, because they are cancelled or can still be cancelled.
    pub(super) held: Held,
    /// How many blocks are missing from `blocks` because of `errors`.
    pub(super) unread: usize,
    /// Milliseconds by which the local clock is ahead of the bucket's; 0 if within the tolerance.
    pub(super) clock_lead: i64,
    /// The end of the newest block that does not fit into the retention by size.
    pub(super) size_cutoff: OnceLock<Option<Timestamp>>,
    pub(super) sources: Sources,
    pub(super) ownership: Ownership,
    /// Whether Thanos has written any of the blocks.
    pub(super) has_thanos_blocks: bool,
}

/// Returns the abridged blocks of the bucket's index that match `listed`, so that a first scan need not read their
/// `meta.json`.
async fn indexed(store: &dyn ObjectStore, listed: &BTreeMap<Ulid, BlockListing>) -> BTreeMap<Ulid, Arc<Stored>> {
    let keep = |block: Arc<ManifestBlock>| {
        let listing = listed.get(&block.meta.ulid)?;
        let is_same = listing.files == block.files && listing.modified == block.modified;
        (is_same && block.meta.is_abridged() && listing.marks().is_empty()).then_some(block)
    };
    let recorded = Index::shards_only()
        .refresh(store, &mut Vanished::default(), &keep)
        .await;
    let stored = |(ulid, block): (Ulid, Arc<ManifestBlock>)| {
        let mut stored = Stored::unread(block.listing());
        stored.meta = Some(Ok(Arc::unwrap_or_clone(block).meta.into()));
        (ulid, Arc::new(stored))
    };
    recorded
        .ok()
        .flatten()
        .unwrap_or_default()
        .blocks
        .into_iter()
        .map(stored)
        .collect()
}

impl Catalog {
    /// Creates a catalog for plans and reports, in which old blocks are abridged.
    pub(super) fn abridged() -> Self {
        Self {
            sources: Sources::AbridgedExcept(BTreeSet::new()),
            ..Self::default()
        }
    }

    pub(super) async fn scan(&mut self, store: &dyn ObjectStore, now: Timestamp) -> Result<(), BucketError> {
        let (listed, ownership) = (list_blocks(store).await?, Ownership::read(store).await?);
        let abridges = matches!(self.sources, Sources::AbridgedExcept(_));
        if abridges && self.scanned_at == 0 {
            self.blocks = indexed(store, &listed).await;
        }
        let before = std::mem::take(self);
        let mut known = before.blocks;
        (self.scanned_at, self.sources, self.ownership) = (now, before.sources, ownership);
        let mut changed = Vec::new();
        for (ulid, listing) in listed {
            match known.remove(&ulid).filter(|known| known.listing == listing) {
                Some(known) => drop(self.blocks.insert(ulid, known)),
                None => changed.push(listing),
            }
        }
        let reads = futures::stream::iter(changed).map(|listing| Stored::read_if_present(store, listing));
        let mut reads = reads.buffer_unordered(READS_IN_FLIGHT).boxed();
        while let Some(read) = reads.next().await {
            match read {
                Ok(Some(mut stored)) => {
                    if abridges
                        && stored.is_at_rest()
                        && let Some(Ok(KnownMeta::Whole(meta))) = stored.meta
                    {
                        stored.meta = Some(Ok(abridge_alone(meta, now).into()));
                    }
                    self.blocks.insert(stored.listing.ulid, Arc::new(stored));
                }
                Ok(None) => {}
                Err(error) => self.errors.push(error),
            }
        }
        self.unread = self.errors.len();
        let has_thanos_blocks = self.described().any(|(_, meta)| meta.is_of_thanos());
        self.has_thanos_blocks = has_thanos_blocks;
        // Read the requests after the blocks, so that no request older than a listed block is missed.
        match read_requests(store).await {
            Ok(requests) => (self.deletions, self.held) = requests,
            Err(error) => self.errors.push(error),
        }
        self.revise_sources(store).await
    }

    async fn revise_sources(&mut self, store: &dyn ObjectStore) -> Result<(), BucketError> {
        let Sources::AbridgedExcept(needed) = &self.sources else {
            return Ok(());
        };
        let need = |stored: &Stored| match stored.is_at_rest() && !needed.contains(&stored.listing.ulid) {
            true => Need::Comparable,
            false => Need::Whole,
        };
        let blocks = Vec::from_iter(self.described().map(|(stored, meta)| (meta, need(stored))));
        let requests = self.deletions.iter().flatten().chain(self.held.undecided());
        for meta in revise(store, blocks, &Vec::from_iter(requests.cloned()), self.scanned_at).await? {
            if let Some(stored) = self.blocks.get_mut(&meta.ulid) {
                Arc::make_mut(stored).meta = Some(Ok(meta.into()));
            }
        }
        Ok(())
    }

    /// The format of the blocks whose 2-day range is over.
    pub(super) fn format(&self, settings: &CompactorSettings) -> BlockFormat {
        let of_thanos = self.has_thanos_blocks.then_some(BlockFormat::Thanos);
        (settings.block_format.or(of_thanos)).unwrap_or(self.ownership.default_format())
    }

    /// Returns the time of the scan, corrected for a local clock that is ahead. Retention and deletion use this time.
    pub(super) fn trusted_now(&self) -> Timestamp {
        self.scanned_at.saturating_sub(self.clock_lead)
    }

    /// The retention periods of a tenant, shortened as far as the retention by size requires.
    pub(super) fn periods(&self, settings: &CompactorSettings, tenant: &str) -> Periods {
        let periods = settings.retention.periods(tenant);
        let cutoff = self.size_cutoff.get_or_init(|| self.find_size_cutoff(settings));
        let age = |end| Duration::from_millis(self.trusted_now().saturating_sub(end).max(1).unsigned_abs());
        cutoff.map_or(periods, |end| periods.at_most(age(end)))
    }

    /// Returns the longest time range into which blocks may be merged. A block expires as a whole, so all blocks of a
    /// range must be a small part of a retention by size.
    pub(super) fn range_max(&self, settings: &CompactorSettings) -> i64 {
        let bytes_max = settings.retention.bytes_max / 7;
        let fits = |length: &i64| {
            let mut ranges = BTreeMap::<i64, f64>::new();
            for (stored, meta) in self.described().filter(|(stored, _)| stored.cause().is_none()) {
                let share = (*length as f64 / meta.max_time.saturating_sub(meta.min_time).max(1) as f64).min(1.0);
                *ranges.entry(meta.min_time.div_euclid(*length)).or_default() += stored.bytes() as f64 * share;
            }
            ranges.values().all(|bytes| *bytes <= bytes_max as f64)
        };
        match settings.retention.bytes_max {
            0 => i64::MAX,
            _ => super::plan::RANGES.into_iter().rfind(fits).unwrap_or(0),
        }
    }

    /// Computes the cutoff for the retention by size. It counts the blocks that would stay without a size limit, even
    /// if they are already marked as expired. The blocks that end last always stay.
    fn find_size_cutoff(&self, settings: &CompactorSettings) -> Option<Timestamp> {
        let bytes_max = Some(settings.retention.bytes_max).filter(|bytes| *bytes > 0)?;
        let mut kept = self.owned(settings);
        kept.retain(|(stored, meta, tenant, _)| {
            let period = settings.retention.periods(tenant).of(meta.resolution());
            matches!(stored.cause(), None | Some(Cause::Expired))
                && !has_expired(period, meta.max_time, self.scanned_at)
        });
        // Skip replaced blocks even if they are unmarked, as the inputs of a job are after a crash or on a full disk.
        let is_replaced = |meta: &BlockInfo| {
            let (old, mut others) = (Ancestry::of(meta), kept.iter());
            others.any(|(_, other, ..)| Rule::SizeRetention.replaces(Ancestry::of(other), old))
        };
        let blocks = kept.iter().filter(|(_, meta, ..)| !is_replaced(meta));
        let mut blocks = Vec::from_iter(blocks.map(|(stored, meta, ..)| (meta.max_time, stored.bytes())));
        blocks.sort_unstable();
        let (newest, mut total) = (blocks.last()?.0, 0);
        let mut ends = blocks.into_iter().rev().filter_map(|(end, bytes)| {
            total += bytes;
            (total > bytes_max).then_some(end)
        });
        ends.find(|end| *end < newest)
    }

    /// Returns a copy for dry runs, in which the deletion requests that a pass would finalize are already final.
    pub(super) fn foresee(&self, settings: &CompactorSettings) -> Self {
        let mut copy = Self {
            blocks: self.blocks.clone(),
            deletions: self.deletions.clone(),
            errors: Vec::new(),
            held: self.held.clone(),
            size_cutoff: OnceLock::new(),
            sources: Sources::Whole,
            ownership: self.ownership.clone(),
            ..*self
        };
        copy.held.foresee(settings, self.trusted_now(), &mut copy.deletions);
        copy
    }

    /// Returns the blocks that have a valid `meta.json`, including those marked for deletion.
    pub(super) fn described(&self) -> impl Iterator<Item = (&Stored, &BlockInfo)> {
        self.blocks
            .values()
            .filter_map(|stored| Some((&**stored, stored.valid_meta()?)))
    }

    /// Returns the blocks that this compactor works on, each with its tenant and the external labels that queries see.
    pub(super) fn owned(&self, settings: &CompactorSettings) -> Vec<(&Stored, &BlockInfo, String, Labels)> {
        let metas: Vec<&BlockInfo> = self.described().map(|(_, meta)| meta).collect();
        let blocks = self.described().zip(owners(&settings.default_tenant, &metas));
        let selected = blocks.filter(|((_, meta), _)| settings.selector.selects(meta));
        let owned = selected.filter_map(|((stored, meta), owner)| {
            let owner = owner.map(|(tenant, visible)| (tenant.as_str().to_owned(), visible));
            let (tenant, visible) = owner.or_else(|| unserved_owner(meta))?;
            Some((stored, meta, tenant, visible))
        });
        owned.collect()
    }

    /// The live blocks that can be changed, which are all of them with [`Sources::Whole`].
    pub(super) fn whole_blocks(&self, settings: &CompactorSettings) -> BTreeMap<Ulid, LiveBlock<'_>> {
        only_whole(self.live_blocks(settings))
    }

    pub(super) fn live_blocks(&self, settings: &CompactorSettings) -> BTreeMap<Ulid, LiveBlock<'_, KnownMeta>> {
        let mut live = BTreeMap::new();
        for (stored, _, tenant, visible) in self.owned(settings) {
            let (None, Some(meta)) = (stored.marked_at, stored.known_meta()) else {
                continue;
            };
            let mut block = LiveBlock {
                meta,
                candidate: self.candidate(stored, meta, settings),
                tenant,
                visible,
                keeps_copy_labels: settings.keeps_copy_labels(),
            };
            // If the requests could not be read, assume that one is pending, so that the raw data is kept.
            let is_pending =
                |requests: &Vec<Arc<DeletionRequest>>| requests.iter().any(|request| request.is_pending_for(meta));
            block.candidate.needs_rewrite = self.deletions.as_ref().is_none_or(is_pending)
                || !block.pending_rules(settings, self.trusted_now()).is_empty()
                || block.has_expired_exemplars(settings, self.trusted_now());
            live.insert(meta.ulid, block);
        }
        live
    }

    fn candidate(&self, stored: &Stored, meta: &BlockInfo, settings: &CompactorSettings) -> Candidate {
        let listing = &stored.listing;
        let delay = millis(settings.consistency_delay);
        let provenance = Provenance::of(meta);
        let is_upload = meta.compaction.level <= 1 && provenance.compactor.is_empty();
        let mut sources = sources_of(meta);
        if Provenance::lacks_revision(meta) {
            add_revision(&mut sources, meta.resolution(), true, &[]);
        }
        Candidate {
            ulid: meta.ulid,
            partition: settings.usable_partition(meta),
            resolution: meta.resolution(),
            min_time: meta.min_time,
            max_time: meta.max_time,
            level: meta.compaction.level,
            sources,
            nominal: provenance.nominal,
            sections: provenance.sections,
            bytes: listing.files.values().sum(),
            index_bytes: meta
                .expanded_bytes()
                .map(|(index, _)| index)
                .or(listing.files.get(INDEX_FILE).copied())
                .unwrap_or(0),
            format: meta.format(),
            fresh: is_upload
                && delay > 0
                && self.scanned_at.saturating_sub(listing.modified) < delay
                && !awaits_purge(&self.deletions, meta),
            no_compact: listing.is_marked_no_compact(),
            no_downsample: listing.is_marked_no_downsample(),
            keeps_windows: listing.is_marked_no_downsample() && !meta.losses().is_empty(),
            no_query: listing.is_marked_no_query(),
            quarantined: stored.quarantine.is_some(),
            incomplete: !file_problems(listing, meta).is_empty(),
            needs_rewrite: false,
            has_undecided_deletion: self.held.undecided().any(|request| {
                let range = request.range();
                request.is_pending_for(meta) && (range.min > meta.min_time || range.max < meta.range().max)
            }),
            coverage: self.held.coverage(meta, settings, self.scanned_at),
        }
    }
}

/// Describes how a block's objects differ from its `meta.json`. Missing chunks are detected even if `meta.json` lists
/// no files.
pub fn file_problems(listing: &BlockListing, meta: &BlockInfo) -> Vec<String> {
    let mut problems = check_files(&listing.files, meta);
    let has_chunks = listing.files.keys().any(|name| is_samples_file(name));
    if problems.is_empty() && meta.stats.num_chunks > 0 && !has_chunks {
        problems.push("the chunks are missing".to_owned());
    }
    problems
}

/// Returns the tenant and labels of a block whose tenant ID is valid in Thanos but not in Narthex. Such a block keeps
/// all of its external labels.
fn unserved_owner(meta: &BlockInfo) -> Option<(String, Labels)> {
    let labels = &meta.thanos.as_ref()?.labels;
    Some((labels.get(TENANT_LABEL)?.clone(), Labels::new(labels).ok()?))
}
