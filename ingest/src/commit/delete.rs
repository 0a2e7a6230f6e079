//! Deletes samples by selector and time range from the head and local blocks.
//!
//! The WAL records the deletion in order with writes, so replay removes earlier samples and keeps later ones. Local
//! blocks get tombstones and are rewritten before upload. Uploaded blocks are left to the bucket's deletion requests.

use crate::{
    head::extras::StoredExemplar,
    state::{Committer, Core, local_blocks::LocalBlock},
    wal::{format::RecordKind, tombstones::Deletion},
};
use model::time::TimeRange;
use roaring::RoaringBitmap;
use std::collections::BTreeSet;
use storage::{
    block::{
        Block,
        extras::{content_span, holding_exemplars},
    },
    index::Scan,
};

/// Series scanned per batch.
const BATCH_SERIES: usize = 1024;

/// The result of applying a deletion to local blocks.
#[derive(Debug, Default)]
pub(crate) struct InBlocks {
    pub(crate) series: u64,
    /// Warnings about copies of the samples that the deletion could not reach.
    pub(crate) unreached: Vec<String>,
}

/// Deletes samples from the head and returns the number of series affected. No series may be created or dropped
/// concurrently.
pub(crate) fn apply(core: &Core, committer: &mut Committer, deletion: &Deletion) -> u64 {
    let tenant = core.head.index.read().tenant_id(&deletion.tenant);
    let Some(tenant) = tenant else { return 0 };
    committer.tenants[tenant as usize].ends.forget_values(deletion.range);
    let mut slots = RoaringBitmap::new();
    for selector in &deletion.selectors {
        slots |= core.head.find(&deletion.tenant, selector).exact(&core.head).0;
    }
    let was_affected = |slot: &u32| {
        let deleted = core.head.with(*slot, |shard, row| shard.delete(row, deletion.range));
        deleted.unwrap_or(false)
    };
    let series = slots.iter().filter(was_affected).count() as u64;
    let is_deleted =
        |stored: &StoredExemplar| slots.contains(stored.slot) && deletion.range.contains(stored.exemplar.at);
    core.extras.lock().delete_exemplars(tenant, is_deleted);
    core.series_admission.ledger.lock().outdate(tenant);
    core.head.note_deletion(&deletion.tenant, &slots);
    series
}

/// Deletes samples from the head and logs the deletion. Returns the number of series affected and the WAL sequence
/// number that must be durable before responding, or `None` during replay. Blocks pushes, so that the WAL and the head
/// agree on the order.
pub(crate) fn in_head(core: &Core, deletion: &Deletion) -> Option<(u64, u64)> {
    let wal = core.wal()?;
    let durable = wal.durable();
    let mut committer = core.committer.lock();
    let mut log = wal.log();
    log.prepare();
    log.record(RecordKind::Tombstones, durable, |out| deletion.encode(out));
    let series = apply(core, &mut committer, deletion);
    wal.submit(&mut log);
    Some((series, log.sequence()))
}

/// Adds tombstones to the local blocks. A failure keeps the tombstones written so far, and a retry adds the rest.
pub(crate) fn in_blocks(core: &Core, deletion: &Deletion) -> Result<InBlocks, String> {
    let mut found = InBlocks::default();
    for local in core.blocks.of(&deletion.tenant, holding_exemplars(deletion.range)) {
        let series = add_tombstones(&local, deletion).map_err(|error| format!("block {}: {error}", local.ulid))?;
        found.series += series;
        if series > 0 && local.state().shipped().is_some() {
            let TimeRange { min, max } = local.range();
            found.unreached.push(format!(
                "block {} ({min} to {max}) is in the bucket, which still returns these samples",
                local.ulid
            ));
        }
    }
    found.unreached.extend(earlier_blocks(core, deletion));
    Ok(found)
}

/// Returns the series of a block that the deletion selects, deleted or not, and the interval to delete from them.
pub(crate) fn selected(block: &Block, deletion: &Deletion) -> Result<(BTreeSet<u32>, TimeRange), String> {
    let (index, span, mut ids) = (block.index(), block.meta().range(), BTreeSet::new());
    let range = deletion.range.intersect(content_span(block.meta()));
    if !span.overlaps(deletion.range) {
        // The range misses the block's samples, but may still match exemplars, which can be older than the block.
        let found = futures::executor::block_on(block.find_exemplars(&deletion.selectors, range));
        if found.map_err(|error| error.to_string())?.items.is_empty() {
            return Ok((ids, range));
        }
    }
    for selector in &deletion.selectors {
        // Scan the whole block if it has exemplars, because a series can have them at times that none of its chunks
        // cover.
        let scan_range = if block.has_exemplars() { span } else { range };
        let mut scan = Scan::new(index, selector, scan_range, true).map_err(|error| error.to_string())?;
        loop {
            let batch = scan
                .next_batch(index, BATCH_SERIES)
                .map_err(|error| error.to_string())?;
            if batch.is_empty() {
                break;
            }
            ids.extend(batch.iter().map(|series| series.id));
        }
    }
    Ok((ids, range))
}

/// Adds tombstones to one block and returns the number of series that got one.
fn add_tombstones(local: &LocalBlock, deletion: &Deletion) -> Result<u64, String> {
    let block = local.block.open().map_err(|error| error.to_string())?;
    let ((mut tombstoned, range), mut tombstones) = (selected(&block, deletion)?, (*block.tombstones()).clone());
    let covers = |held: &TimeRange| held.min <= range.min && range.max <= held.max;
    tombstoned.retain(|id| !tombstones.of(*id).iter().any(covers));
    tombstoned.iter().for_each(|id| tombstones.add(*id, range));
    if tombstoned.is_empty() {
        return Ok(0);
    }
    let written = local.block.set_tombstones(tombstones);
    written.map_err(|error| format!("write tombstones: {error}"))?;
    Ok(tombstoned.len() as u64)
}

/// Returns a warning if the range includes uploaded blocks that are no longer kept locally.
fn earlier_blocks(core: &Core, deletion: &Deletion) -> Option<String> {
    let committer = core.committer.lock();
    let tenant = committer.tenants.iter().find(|state| state.tenant == deletion.tenant)?;
    let cut_until = tenant.cut_until?;
    drop(committer);
    let local = core.blocks.of(&deletion.tenant, TimeRange::ALL);
    let kept_from = local.iter().map(|local| local.range().min).min().unwrap_or(cut_until);
    (deletion.range.min < kept_from).then(|| {
        format!("blocks in the bucket from before {kept_from} were not checked; their matching samples remain")
    })
}
