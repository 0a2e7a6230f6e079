//! Chooses which resolutions a read uses, from the block lists of all its sources.

use model::{
    matcher::Matcher,
    select::{BLOCK_ID, Catalog, Lineage, Resolution},
    time::TimeRange,
};
use std::collections::{BTreeMap, HashMap};
use storage::gateway::{choose_resolutions, skip_matcher, source_hash};

/// The key in [`Skipped`] of the matchers that leave out local blocks.
pub(super) const LOCAL: &str = "";

/// For each block ID, matchers that encode the time ranges to skip when reading that block.
pub(super) type Skipped = HashMap<String, Vec<Matcher>>;

/// Chooses the resolutions to read, considering the block lists (catalogs) of all sources together. Each catalog keeps
/// only the chosen bucket blocks. Returns the time ranges to skip in each block, or `None` if no block is downsampled.
pub(super) fn choose(catalogs: &mut [&mut Catalog], range: TimeRange, resolution: Resolution) -> Option<Skipped> {
    let offered = || catalogs.iter().flat_map(|catalog| &catalog.lineage);
    offered().find(|block| block.resolution > 0)?;
    let by_id: BTreeMap<&str, &Lineage> = offered().map(|block| (&*block.block.id, block)).collect();
    let blocks = Vec::from_iter(by_id.into_values());
    let mut chosen = Skipped::new();
    let choices = choose_resolutions(&blocks, range, resolution);
    // Skip local blocks whose samples are read from downsampled blocks instead. Both can exist, because a receiver
    // keeps its blocks for hours after uploading them.
    let is_downsampled = |id: &&String| {
        let source = source_hash(id);
        let read = choices.iter().map(|choice| (blocks[choice.index], &choice.skipped));
        let holders =
            read.filter(|(block, _)| source.is_some_and(|source| block.sources.binary_search(&source).is_ok()));
        // Also skip a local block if it was merged into a raw block that is only partly read, because the local block
        // would return the skipped times.
        let replaces =
            holders.map(|(block, skipped)| block.resolution > 0 || (!skipped.is_empty() && block.block.id != **id));
        replaces.min() == Some(true)
    };
    let local = catalogs
        .iter()
        .flat_map(|catalog| &catalog.local_blocks)
        .filter(is_downsampled);
    chosen.insert(
        LOCAL.to_owned(),
        local.map(|id| Matcher::not_equal(BLOCK_ID, id)).collect(),
    );
    for choice in choices {
        let id = &blocks[choice.index].block.id;
        let matchers = choice.skipped.iter().map(|span| skip_matcher(id, *span));
        chosen.insert(id.clone(), matchers.collect());
    }
    for catalog in catalogs {
        let blocks = catalog.lineage.iter().map(|block| &block.block);
        catalog.bucket_blocks = blocks.filter(|block| chosen.contains_key(&block.id)).cloned().collect();
    }
    Some(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::select::CatalogBlock;

    #[test]
    fn local_block_is_left_out_if_its_merged_copy_is_read_only_in_part() {
        const HOUR: i64 = 3_600_000;
        const ID: &str = "01ARZ3NDEKTSV4RRFFQ69G5FAV";
        let (range, local) = (TimeRange::new(0, 10 * HOUR - 1), source_hash(ID).unwrap());
        let block = |id: &str| CatalogBlock {
            id: id.to_owned(),
            stream: 1,
            range,
        };
        let mut windows = Lineage::new(block("windows"), HOUR, vec![1, local]);
        windows.backfill = vec![(TimeRange::new(HOUR, 2 * HOUR - 1), vec![1])];
        let mut catalog = Catalog {
            local_blocks: vec![ID.to_owned()],
            lineage: vec![Lineage::new(block("raw"), 0, vec![local]), windows],
            ..Catalog::default()
        };
        let skipped = choose(&mut [&mut catalog], range, Resolution::RAW.with_fallback(HOUR)).unwrap();
        assert_eq!((skipped["raw"].len(), skipped[LOCAL].len()), (1, 1));
    }
}
