//! Decides which of the known blocks to serve, and records why the others are not served.

use super::{
    Shared,
    all_tenants::StoredView,
    coverage::recent_writers,
    failure::{Extent, Failure},
    history::anchors,
    remote::RemoteBlock,
    state::{Hidden, State, UnreadableBlock},
    streams::Streams,
    sync::Inventory,
};
use crate::{
    block::{BlockInfo, CHUNKS_DIR, is_segment_name, segment_name},
    bucket::{BlockDeletions, BlockListing, DeletionRequest, ManifestBlock, NO_QUERY_MARK_FILE},
};
use model::{
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use std::{collections::BTreeMap, sync::Arc};
use ulid::Ulid;

/// The estimated memory of a block's metadata, without its sources.
const BLOCK_BYTES: usize = 3 << 10;

/// How far the samples of a block are assumed to be ahead of its upload at most, because of skewed clocks.
const AHEAD_MS: i64 = 15 * 60_000;

/// The time range of a block that no read needs.
const NO_TIME: TimeRange = TimeRange {
    min: Timestamp::MAX,
    max: Timestamp::MIN,
};

/// Whether and why a block is served, hidden or unreadable.
enum Verdict {
    Served(Arc<RemoteBlock>),
    Hidden(Hidden),
    Unreadable(UnreadableBlock),
}

impl Shared {
    /// Classifies every known block and builds the new state, without accessing the bucket.
    pub(super) fn build_state(&self, inventory: &Inventory, failures: &BTreeMap<Ulid, Failure>) -> State {
        let before = self.state();
        let served: BTreeMap<Ulid, &Arc<RemoteBlock>> = before.blocks().map(|block| (block.ulid(), block)).collect();
        let now = self.env.clock.now();
        let metas = || inventory.known.values().map(|block| &block.meta);
        let bytes = metas().map(|meta| BLOCK_BYTES + size_of_val(&meta.compaction.sources[..]));
        (self.metadata).set(bytes.chain(before.blocks().map(|block| block.lineage_bytes())).sum());
        let mut state = State {
            unreadable_deletions: inventory.unreadable_deletions.clone(),
            anchors: anchors(metas()),
            writers: recent_writers(metas(), now),
            stored_view: self.stored_view.get().cloned(),
            ..State::default()
        };
        let ha_labels = self.ha_labels.read();
        let streams = Streams::new(
            &self.settings,
            &ha_labels,
            inventory.known.values().map(|block| &block.meta),
        );
        for (ulid, block) in inventory.known.iter().filter(|(ulid, _)| !failures.contains_key(ulid)) {
            let held = served.get(ulid).map(|held| Arc::clone(held));
            match self.classify(
                &streams,
                &inventory.deletions,
                block,
                held,
                before.unreadable.get(ulid),
                now,
            ) {
                Verdict::Served(block) => state.by_tenant.entry(block.tenant.clone()).or_default().push(block),
                Verdict::Hidden(why) => *state.hidden.entry(why).or_default() += 1,
                Verdict::Unreadable(unreadable) => drop(state.unreadable.insert(*ulid, unreadable)),
            }
        }
        let expected = inventory.vanished.expected.values().flatten();
        let expected = expected.map(|block| (block, "a restore has not brought it yet, or its backup lacks it"));
        let vanished = (inventory.vanished.blocks.values()).map(|block| (block, "it has vanished from the bucket"));
        for (block, reason) in vanished.chain(expected) {
            if self.exclusion(&block.meta, now).is_none()
                && let Ok((tenant, visible)) = streams.owner(&block.meta)
            {
                let reason = format!("{reason}; `narthex tools bucket verify` names the remedies");
                let (failure, owner) = (Failure::transient("vanished", reason), (tenant, block.meta.range()));
                let mut unreadable = UnreadableBlock::new(failure, block.listing(), Some(owner));
                unreadable.content = Some((visible, block.meta.compaction.sources.clone()));
                state.unreadable.insert(block.meta.ulid, unreadable);
            }
        }
        for (ulid, failure) in failures {
            let listing = BlockListing {
                ulid: *ulid,
                files: BTreeMap::new(),
                modified: 0,
            };
            let mut unreadable = UnreadableBlock::new(failure.clone(), listing, None);
            if let Some(Extent { tenant, range }) = &failure.extent {
                unreadable.tenant = tenant.as_deref().and_then(|id| Tenant::new(id).ok());
                unreadable.range = Some(TimeRange::new(range.0, range.1));
            }
            // The process that listed the bucket may have other settings.
            if let Some(block) = inventory.known.get(ulid) {
                unreadable.tenant = streams.owner(&block.meta).ok().map(|(tenant, _)| tenant);
                unreadable.range = self
                    .hidden_reason(block, now)
                    .map_or(unreadable.range, |_| Some(NO_TIME));
            }
            state.unreadable.insert(*ulid, unreadable);
        }
        state
    }

    fn classify(
        &self,
        streams: &Streams<'_>,
        requests: &[Arc<DeletionRequest>],
        block: &Arc<ManifestBlock>,
        held: Option<Arc<RemoteBlock>>,
        unreadable: Option<&UnreadableBlock>,
        now: Timestamp,
    ) -> Verdict {
        if let Some(why) = self.hidden_reason(block, now) {
            return Verdict::Hidden(why);
        }
        let owner = match self.stored_view.get().map(Arc::as_ref) {
            Some(StoredView::Whole) => streams.owner_or_all(&block.meta),
            Some(StoredView::Own { .. }) | None => streams.owner(&block.meta),
        };
        if let (Some(view), Ok((tenant, _))) = (self.stored_view.get(), &owner)
            && view.excludes(tenant, &block.meta)
        {
            return Verdict::Hidden(Hidden::NotSelected);
        }
        let deletions = BlockDeletions::new(requests, &block.meta);
        if let (Some(held), Ok((_, visible)), Ok(deletions)) = (held, &owner, &deletions)
            && held.deletions == *deletions
            && held.is(block)
            && held.visible == *visible
        {
            return Verdict::Served(held);
        }
        let listing = block.listing();
        if let Some(unreadable) = unreadable.filter(|unreadable| !unreadable.transient && unreadable.listing == listing)
        {
            return Verdict::Unreadable(unreadable.clone());
        }
        let owner = match owner {
            Ok(owner) => owner,
            Err(failure) => {
                return Verdict::Unreadable(UnreadableBlock {
                    foreign: streams.is_foreign(&block.meta),
                    range: Some(block.meta.range()),
                    ..UnreadableBlock::new(failure, listing, None)
                });
            }
        };
        let deletions = deletions.map_err(|error| Failure {
            transient: true,
            ..error.into()
        });
        match segment_sizes(&listing).and_then(|segments| Ok((segments, deletions?))) {
            Ok((segments, deletions)) => Verdict::Served(Arc::new(RemoteBlock::new(
                Arc::clone(block),
                owner,
                segments,
                deletions,
            ))),
            Err(failure) => {
                let owner_and_range = (owner.0, block.meta.range());
                Verdict::Unreadable(UnreadableBlock::new(failure, listing, Some(owner_and_range)))
            }
        }
    }

    /// Returns what a block whose `meta.json` is unreadable may hold, from its `listing` and what was `recorded` of it.
    pub(super) fn extent(&self, recorded: Option<&ManifestBlock>, listing: &BlockListing) -> Extent {
        let ha_labels = self.ha_labels.read();
        let streams = Streams::new(&self.settings, &ha_labels, std::iter::empty());
        let owner = recorded.and_then(|block| streams.owner(&block.meta).ok());
        let range = match recorded {
            _ if listing.is_marked_for_deletion() || listing.files.contains_key(NO_QUERY_MARK_FILE) => NO_TIME,
            Some(block) => block.meta.range(),
            None => TimeRange::new(Timestamp::MIN, listing.modified.saturating_add(AHEAD_MS)),
        };
        Extent {
            tenant: owner.map(|(tenant, _)| tenant.to_string()),
            range: (range.min, range.max),
        }
    }

    /// Returns the reason to hide a valid block, if any.
    fn hidden_reason(&self, block: &ManifestBlock, now: Timestamp) -> Option<Hidden> {
        let (meta, settings) = (&block.meta, &self.settings);
        let delay = settings.deletion_marks_delay.as_millis() as i64;
        let marked = block.deletion_time.map(|seconds| seconds.saturating_mul(1000));
        if marked.is_some_and(|marked| now.saturating_sub(marked) >= delay) {
            return Some(Hidden::Marked);
        }
        if block.files.contains_key(NO_QUERY_MARK_FILE) {
            return Some(Hidden::NoQuery);
        }
        let source = meta.thanos.as_ref().map_or("", |thanos| &*thanos.source);
        // Compacted blocks skip the consistency delay, because their inputs are about to be deleted.
        let is_compacted =
            matches!(source, "compactor" | "compactor.repair" | "bucket.repair") || !meta.compaction.parents.is_empty();
        // Use the earlier of the two times, since the writer's or the store's clock may be ahead of ours.
        let made = i64::try_from(meta.ulid.timestamp_ms())
            .unwrap_or(i64::MAX)
            .min(block.modified);
        let consistency_delay = settings.consistency_delay.as_millis() as i64;
        if !is_compacted && consistency_delay > 0 && now.saturating_sub(made) < consistency_delay {
            return Some(Hidden::Fresh);
        }
        self.exclusion(meta, now)
    }

    /// Returns why the settings leave a block to other gateways, if they do.
    fn exclusion(&self, meta: &BlockInfo, now: Timestamp) -> Option<Hidden> {
        let settings = &self.settings;
        let min = settings.min_time.map_or(i64::MIN, |bound| bound.at(now));
        let max = settings.max_time.map_or(i64::MAX, |bound| bound.at(now));
        if !meta.range().overlaps(TimeRange::new(min, max)) {
            return Some(Hidden::Outside);
        }
        (!settings.selector.selects(meta)).then_some(Hidden::NotSelected)
    }
}

/// Returns the sizes of a block's segments, which must be numbered consecutively from 1.
fn segment_sizes(listing: &BlockListing) -> Result<Vec<u64>, Failure> {
    let prefix = format!("{CHUNKS_DIR}/");
    let segments = listing
        .files
        .iter()
        .filter_map(|(path, size)| Some((path.strip_prefix(&prefix)?, *size)))
        .filter(|(name, _)| is_segment_name(name));
    let mut sizes = Vec::new();
    for (name, size) in segments {
        let expected = segment_name(sizes.len() as u32);
        if name != expected {
            let reason = format!("chunk segment {expected} is missing, found {name}");
            return Err(Failure::permanent("chunks", reason));
        }
        sizes.push(size);
    }
    Ok(sizes)
}
