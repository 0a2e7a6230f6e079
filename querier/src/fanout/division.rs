//! Decides which source reads which block, so that each is read once. A pure function of the sources' catalogs.
//!
//! Overlapping blocks of one stream are a unit, because they are copies that must be merged and may have to vote. A unit
//! is not read from the bucket if receivers still hold all its blocks. Otherwise it goes to one gateway by rendezvous
//! hashing, so adding or losing a gateway moves only that gateway's share and the others keep their caches.

use model::select::{Catalog, CatalogBlock};
use std::collections::{BTreeMap, HashMap};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Units are keyed by the block window in which they start, which is the same for all copies.
const WINDOW_MS: i64 = 2 * 3_600_000;

/// A source that has a catalog.
pub(super) struct Offer<'a> {
    /// Its index in the fan-out.
    pub(super) source: usize,
    pub(super) name: &'a str,
    /// Whether it is a separate store gateway. Those are preferred, to spare receivers.
    pub(super) is_store: bool,
    pub(super) catalog: &'a Catalog,
}

/// Who reads what.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Division {
    /// The sources whose local data is read, each with its blocks that stand in for the bucket's.
    pub(super) local: BTreeMap<usize, Vec<String>>,
    /// The blocks that each source reads from the bucket.
    pub(super) shares: BTreeMap<usize, Vec<String>>,
    /// How many sources offered blocks of the bucket.
    pub(super) gateways: usize,
}

impl Division {
    pub(super) fn new(offers: &[Offer<'_>]) -> Self {
        let mut division = Self::default();
        let mut holders: HashMap<&str, usize> = HashMap::new();
        let mut blocks: BTreeMap<(u64, i64, &str), (&CatalogBlock, Vec<&Offer<'_>>)> = BTreeMap::new();
        for offer in offers {
            let catalog = offer.catalog;
            if catalog.has_local {
                division.local.insert(offer.source, Vec::new());
                holders.extend(catalog.local_blocks.iter().map(|id| (&**id, offer.source)));
            }
            division.gateways += usize::from(!catalog.bucket_blocks.is_empty());
            for block in &catalog.bucket_blocks {
                let key = (block.stream, block.range.min, &*block.id);
                blocks.entry(key).or_insert((block, Vec::new())).1.push(offer);
            }
        }
        let mut blocks = blocks.into_values().peekable();
        while let Some(first) = blocks.next() {
            let (stream, mut end, mut unit) = (first.0.stream, first.0.range.max, vec![first]);
            while let Some(next) = blocks.next_if(|(block, _)| block.stream == stream && block.range.min <= end) {
                end = end.max(next.0.range.max);
                unit.push(next);
            }
            division.assign(&unit, &holders);
        }
        division
    }

    fn assign(&mut self, unit: &[(&CatalogBlock, Vec<&Offer<'_>>)], holders: &HashMap<&str, usize>) {
        if unit.iter().all(|(block, _)| holders.contains_key(&*block.id)) {
            for (block, _) in unit {
                self.local
                    .entry(holders[&*block.id])
                    .or_default()
                    .push(block.id.clone());
            }
            return;
        }
        let (first, _) = unit[0];
        let key = first.stream ^ first.range.min.div_euclid(WINDOW_MS) as u64;
        let mut offered: HashMap<usize, usize> = HashMap::new();
        for offer in unit.iter().flat_map(|(_, offers)| offers) {
            *offered.entry(offer.source).or_default() += 1;
        }
        // A gateway that has not yet listed all blocks of the unit comes last.
        let rank = |offer: &&&Offer<'_>| {
            let hash = xxh3_64_with_seed(offer.name.as_bytes(), key);
            (offered[&offer.source], offer.is_store, hash)
        };
        for (block, offers) in unit {
            if let Some(best) = offers.iter().max_by_key(rank) {
                self.shares.entry(best.source).or_default().push(block.id.clone());
            }
        }
    }

    /// Whether any block would be read more than once without the division.
    pub(super) fn saves_reads(&self) -> bool {
        self.gateways > 1 || self.local.values().any(|blocks| !blocks.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::time::TimeRange;
    use proptest::prelude::*;

    const NAMES: [&str; 4] = ["a:1", "b:1", "c:1", "d:1"];

    /// Blocks are named by their window and copy.
    fn catalog(local: &[(i64, u8)], bucket: &[(i64, u8)]) -> Catalog {
        let id = |(window, copy): &(i64, u8)| format!("{window}-{copy}");
        let mut catalog = Catalog::default();
        (catalog.has_local, catalog.local_blocks) = (!local.is_empty(), local.iter().map(id).collect());
        catalog.bucket_blocks = Vec::from_iter(bucket.iter().map(|block| CatalogBlock {
            id: id(block),
            stream: 7,
            range: TimeRange::new(block.0 * WINDOW_MS + i64::from(block.1), (block.0 + 1) * WINDOW_MS - 1),
        }));
        catalog
    }

    fn divide(catalogs: &[Catalog]) -> Division {
        let offer = |(source, catalog)| Offer {
            source,
            name: NAMES[source],
            is_store: !Catalog::clone(catalog).has_local,
            catalog,
        };
        Division::new(&catalogs.iter().enumerate().map(offer).collect::<Vec<_>>())
    }

    #[test]
    fn copies_are_read_locally_or_all_by_one_gateway() {
        let bucket = [(0, 0), (0, 1), (1, 0), (1, 1)];
        let division = divide(&[
            catalog(&[(0, 0), (1, 0)], &bucket),
            catalog(&[(1, 1)], &bucket),
            catalog(&[], &bucket),
        ]);
        let ids = |ids: &[&str]| ids.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>();
        assert_eq!(division.local, [(0, ids(&["1-0"])), (1, ids(&["1-1"]))].into());
        assert_eq!(division.shares, [(2, ids(&["0-0", "0-1"]))].into());
    }

    #[test]
    fn a_new_gateway_takes_its_share_and_moves_nothing_else() {
        let bucket: Vec<_> = (0..400).map(|window| (window, 0)).collect();
        let [three, four] = [3, 4].map(|count| divide(&vec![catalog(&[], &bucket); count]).shares);
        assert!(four.values().all(|share| (70..130).contains(&share.len())), "{four:?}");
        assert!((0..3).all(|source| four[&source].iter().all(|id| three[&source].contains(id))));
    }

    proptest! {
        #[test]
        fn every_block_is_read_once_by_a_source_that_has_it(
            sources in proptest::collection::vec(
                [proptest::collection::btree_set((0i64..4, 0u8..3), 0..8), proptest::collection::btree_set((0i64..4, 0u8..3), 0..8)],
                1..5,
            ),
        ) {
            let catalogs: Vec<_> = sources.into_iter().map(|lists| lists.map(Vec::from_iter)).map(|[local, bucket]| catalog(&local, &bucket)).collect();
            let division = divide(&catalogs);
            let mut read = Vec::new();
            for (source, ids) in &division.local {
                prop_assert!(ids.iter().all(|id| catalogs[*source].local_blocks.contains(id)));
                read.extend(ids);
            }
            for (source, ids) in &division.shares {
                prop_assert!(ids.iter().all(|id| catalogs[*source].bucket_blocks.iter().any(|block| block.id == *id)));
                read.extend(ids);
            }
            read.sort();
            let offered = catalogs.iter().flat_map(|catalog| &catalog.bucket_blocks).map(|block| &block.id);
            prop_assert_eq!(read, Vec::from_iter(offered.collect::<std::collections::BTreeSet<_>>()));
        }
    }
}
