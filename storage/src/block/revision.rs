//! Revisions: entries of `compaction.sources` that record a change to a block instead of naming an uploaded block.
//!
//! Thanos and Narthex both use only the sources to decide which block replaces which, and which has been downsampled. A
//! block whose samples changed therefore keeps its sources and gains one. A revision is recognisable by its ID, because
//! Thanos's compactor keeps nothing else of `meta.json`.

use super::BlockInfo;
use crate::chunk::aggregate::RESOLUTION_5M;
use ulid::Ulid;
use xxhash_rust::xxh3::Xxh3;

/// Identifies a ULID as a revision. A revision's 80 random bits consist of this tag, a flag for manual changes, two
/// bits for the resolution, and a hash.
const TAG: u128 = 0xff_4e58_5256;
const HASH_BITS: u32 = 37;
const MANUAL: u128 = 1 << (HASH_BITS + 2);

/// Adds a revision, an artificial source ID that records a change to a block, to the block's sorted `sources`. The same
/// `seed` gives the same revision, so that two compactors that run the same job write interchangeable blocks.
pub(crate) fn add_revision(sources: &mut Vec<Ulid>, resolution: i64, is_manual: bool, seed: &[Ulid]) {
    let mut hasher = Xxh3::new();
    seed.iter()
        .chain(&*sources)
        .for_each(|id| hasher.update(&id.to_bytes()));
    let hash = u128::from(hasher.digest() >> (64 - HASH_BITS));
    let random = TAG << (HASH_BITS + 3) | if is_manual { MANUAL } else { 0 } | level(resolution) << HASH_BITS | hash;
    // Give the revision the newest source's timestamp, so that the sources' oldest and newest times do not change: the
    // newest dates the last upload, and deletion requests name the oldest source.
    let time = sources.last().map_or(0, Ulid::timestamp_ms);
    sources.push(Ulid::from_parts(time, random));
    sources.sort_unstable();
    sources.dedup();
}

pub(crate) fn is_revision(id: &Ulid) -> bool {
    id.random() >> (HASH_BITS + 3) == TAG
}

/// Whether `id` is a revision made by a manual `rewrite` or repair, which no compactor could repeat.
pub(crate) fn is_manual_revision(id: &Ulid) -> bool {
    is_revision(id) && id.random() & MANUAL != 0
}

/// Whether `id` is a revision of a block at `resolution` or a finer one.
pub(crate) fn is_revision_up_to(id: &Ulid, resolution: i64) -> bool {
    is_revision(id) && (id.random() >> HASH_BITS) & 3 <= level(resolution)
}

fn level(resolution: i64) -> u128 {
    match resolution {
        0 => 0,
        RESOLUTION_5M => 1,
        _ => 2,
    }
}

/// Returns the block's `compaction.sources`, or its own ULID if there are none. A block that replaces it inherits them.
pub(crate) fn own_sources(meta: &BlockInfo) -> Vec<Ulid> {
    let mut sources = meta.compaction.sources.clone();
    sources.extend(sources.is_empty().then_some(meta.ulid));
    sources
}

/// Returns all source IDs of a block, sorted, including those that Thanos's `rewrite` moved to `thanos.rewrites`.
pub(crate) fn sources_of(meta: &BlockInfo) -> Vec<Ulid> {
    let rewrites = meta
        .thanos
        .as_ref()
        .and_then(|thanos| thanos.unknown.get("rewrites")?.as_array());
    let earlier = rewrites
        .into_iter()
        .flatten()
        .filter_map(|rewrite| rewrite.get("sources")?.as_array());
    let mut sources = own_sources(meta);
    sources.extend(earlier.flatten().filter_map(|id| Ulid::from_string(id.as_str()?).ok()));
    sources.sort_unstable();
    sources.dedup();
    sources
}
