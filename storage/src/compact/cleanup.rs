//! Deletes blocks whose delete delay has passed, and abandoned uploads.

use super::{
    catalog::{Catalog, Stored, sources_of},
    retention::millis,
    settings::CompactorSettings,
};
use crate::bucket::{BucketError, ObjectStore, check_files, delete_block, list_block, record_removal};
use model::env::Clock;
use std::{collections::HashSet, time::Duration};
use ulid::Ulid;

/// An upload without `meta.json` that has not changed for this long is abandoned.
const ABANDONED_AFTER_MS: i64 = 48 * 3_600_000;

/// Hard links into a directory bucket keep their old modification time, so an upload in progress can look abandoned.
/// It is deleted only if it is unchanged after this pause.
const RECHECK_AFTER: Duration = Duration::from_secs(5);

/// A block that is due for deletion.
pub(super) struct Garbage<'a> {
    pub(super) stored: &'a Stored,
    /// Its sources, if it is raw and no remaining raw block has them.
    orphaned: Option<Vec<Ulid>>,
}

/// Finds the blocks to delete.
pub(super) fn find_garbage<'a>(catalog: &'a Catalog, settings: &CompactorSettings) -> Vec<Garbage<'a>> {
    let (mut healthy, mut damaged) = (HashSet::new(), HashSet::new());
    for stored in catalog.blocks.values().filter(|stored| stored.marked_at.is_none()) {
        if let Some(meta) = stored.valid_meta() {
            let is_damaged = stored.quarantine.is_some() || !check_files(&stored.listing.files, meta).is_empty();
            let set = if is_damaged { &mut damaged } else { &mut healthy };
            set.extend(sources_of(meta).into_iter().map(|id| (meta.resolution(), id)));
        }
    }
    let age = |at| catalog.scanned_at.saturating_sub(at);
    let mut garbage = Vec::new();
    for stored in catalog.blocks.values() {
        let is_due = match (stored.marked_at, &stored.meta) {
            (Some(at), Some(_)) => age(at) >= millis(settings.delete_delay),
            // An interrupted deletion.
            (Some(_), None) => true,
            (None, None) => age(stored.listing.modified) >= ABANDONED_AFTER_MS,
            (None, Some(_)) => false,
        };
        if !is_due || stored.valid_meta().is_some_and(|meta| !settings.selector.selects(meta)) {
            continue;
        }
        let mut orphaned = None;
        if let Some(meta) = stored.valid_meta() {
            let mut sources = sources_of(meta);
            sources.retain(|id| !healthy.contains(&(meta.resolution(), *id)));
            // Its successor is damaged, and a repair can restore it from this block.
            if sources.iter().any(|id| damaged.contains(&(meta.resolution(), *id))) {
                continue;
            }
            orphaned = (meta.resolution() == 0 && !sources.is_empty()).then_some(sources);
        }
        garbage.push(Garbage { stored, orphaned });
    }
    garbage
}

/// Gives uploads that are in progress the time to show it.
pub(super) async fn await_uploads(garbage: &[Garbage<'_>], clock: &dyn Clock) {
    if garbage.iter().any(|block| block.stored.marked_at.is_none()) {
        clock.sleep(RECHECK_AFTER).await;
    }
}

impl Garbage<'_> {
    /// Deletes the block unless it has changed since the scan, for example because its mark was removed.
    pub(super) async fn delete(&self, store: &dyn ObjectStore) -> Result<bool, BucketError> {
        let ulid = self.stored.listing.ulid;
        if list_block(store, ulid).await?.files != self.stored.listing.files {
            return Ok(false);
        }
        if let Some(sources) = &self.orphaned {
            record_removal(store, ulid, sources).await?;
        }
        delete_block(store, ulid).await.map(|()| true)
    }
}
