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
use std::collections::HashSet;
use storage::{
    block::extras::{content_span, holding_exemplars},
    index::Scan,
};

/// Series looked at in one go.
const BATCH_SERIES: usize = 1024;

/// What a deletion met in the local blocks.
#[derive(Debug, Default)]
pub(crate) struct InBlocks {
    pub(crate) series: u64,
    /// Copies that could not be reached, in words.
    pub(crate) unreached: Vec<String>,
}

/// Takes samples out of the head; gives the number of series that had some. No series may come or go meanwhile.
pub(crate) fn apply(core: &Core, committer: &mut Committer, deletion: &Deletion) -> u64 {
    let tenant = core.head.index.read().tenant_id(&deletion.tenant);
    let Some(tenant) = tenant else { return 0 };
    committer.tenants[tenant as usize].ends.doubt(deletion.range);
    let mut slots = RoaringBitmap::new();
    for selector in &deletion.selectors {
        slots |= core.head.find(&deletion.tenant, selector).exact(&core.head).0;
    }
    let had_some = |slot: &u32| {
        let deleted = core
            .head
            .with(*slot, |shard, place| shard.delete(place, deletion.range));
        deleted.unwrap_or(false)
    };
    let series = slots.iter().filter(had_some).count() as u64;
    let is_deleted =
        |stored: &StoredExemplar| slots.contains(stored.slot) && deletion.range.contains(stored.exemplar.at);
    core.extras.lock().delete_exemplars(tenant, is_deleted);
    core.head.note_deletion(&deletion.tenant, &slots);
    series
}

/// Takes samples out of the head and writes that down. Gives the number of series that had some, and the record that must be durable
/// before anybody is told; `None` before replay is over. Pushes wait meanwhile, so that log and head agree on what came before.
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

/// Gives the local blocks tombstones. What was done stays done when one of them fails; asking again does the rest.
pub(crate) fn in_blocks(core: &Core, deletion: &Deletion) -> Result<InBlocks, String> {
    let mut found = InBlocks::default();
    for local in core.blocks.of(&deletion.tenant, holding_exemplars(deletion.range)) {
        let series = bury(&local, deletion).map_err(|error| format!("block {}: {error}", local.ulid))?;
        found.series += series;
        if series > 0 && local.state().shipped.is_some() {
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

/// Adds tombstones to one block; gives the number of series that get one.
fn bury(local: &LocalBlock, deletion: &Deletion) -> Result<u64, String> {
    let block = local.block.open().map_err(|error| error.to_string())?;
    let (index, span) = (block.index(), local.range());
    let range = deletion.range.intersect(content_span(block.meta()));
    if !span.overlaps(deletion.range) {
        // Only exemplars can precede the block.
        let found = futures::executor::block_on(block.find_exemplars(&deletion.selectors, range));
        if found.map_err(|error| error.to_string())?.items.is_empty() {
            return Ok(0);
        }
    }
    let mut tombstones = (*block.tombstones()).clone();
    let mut buried = HashSet::new();
    for selector in &deletion.selectors {
        // A series can have exemplars where it has no chunk.
        let reach = if block.has_exemplars() { span } else { range };
        let mut scan = Scan::new(index, selector, reach, true).map_err(|error| error.to_string())?;
        loop {
            let batch = scan
                .next_batch(index, BATCH_SERIES)
                .map_err(|error| error.to_string())?;
            if batch.is_empty() {
                break;
            }
            for series in batch {
                let covers = |held: &TimeRange| held.min <= range.min && range.max <= held.max;
                if !tombstones.of(series.id).iter().any(covers) {
                    tombstones.add(series.id, range);
                    buried.insert(series.id);
                }
            }
        }
    }
    if buried.is_empty() {
        return Ok(0);
    }
    let written = local.block.set_tombstones(tombstones);
    written.map_err(|error| format!("write tombstones: {error}"))?;
    Ok(buried.len() as u64)
}

/// Says so when the range reaches back to blocks that were uploaded and are not kept here any more.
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
