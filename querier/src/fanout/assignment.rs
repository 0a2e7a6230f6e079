//! Decides which source reads which block, so that each is read once. A pure function of the sources' catalogs.
//!
//! Overlapping blocks with the same external labels (one *stream*) form a *unit*: they are copies that must be merged,
//! and conflicting values are settled by a majority *vote*. A unit is not read from the bucket if receivers still hold
//! all its blocks. Otherwise it goes to one gateway by rendezvous hashing, so adding or losing a gateway moves only
//! that gateway's *share* of the blocks and the others keep their caches. The partitions of a unit hold different
//! series, and go to gateways of their own. For an aggregation, all units of a partition go to the same gateway.

use super::resolutions::{LOCAL, Skipped};
use model::{
    matcher::{MatchOp, Matcher},
    select::{BLOCK_ID, Catalog, CatalogBlock, Origin, SelectError, SelectRequest},
    time::Timestamp,
};
use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The duration of an uncompacted block. Overlapping blocks are assigned to a gateway according to the period of this
/// length in which they start, so that all copies of a block go to the same gateway.
const WINDOW_MS: i64 = 2 * 3_600_000;

/// Every gateway has the index headers of blocks within this time of the newest, so these can go to any of them.
const PRELOADED_MS: i64 = 48 * 3_600_000;

/// How the units of a read are spread over gateways.
#[derive(Clone, Copy)]
pub(super) enum Spread {
    /// Each unit by its own hash.
    Units,
    /// All together, so that the gateway has whole series to evaluate. The field is a hash of the selector.
    Together(u64),
}

/// The properties of a source that are known without calling it.
#[derive(Clone)]
pub(super) struct Peer {
    pub(super) name: Arc<str>,
    pub(super) is_replica: bool,
    /// Whether the source was a separate store gateway when it last responded.
    pub(super) is_store: bool,
}

/// The sources of a read.
#[derive(Clone)]
pub(super) struct Topology {
    pub(super) peers: Arc<[Peer]>,
    /// The number of sources in this process; they come first in `peers`.
    pub(super) local_count: usize,
    /// Whether the read has exactly one source, and no other source is known to be missing.
    pub(super) is_sole: bool,
}

impl Topology {
    pub(super) fn is_local(&self) -> bool {
        self.local_count == self.peers.len()
    }

    /// Returns whether any source after the first is a replica, and so may have copies of the first source's series.
    pub(super) fn has_replicas(&self) -> bool {
        self.peers.iter().skip(1).any(|peer| peer.is_replica)
    }

    /// Returns whether the sources can be joined without sorting: the request needs no order, and no replica's values
    /// have to be voted on against the first source's.
    pub(super) fn can_join(&self, request: &SelectRequest) -> bool {
        !request.sorted && !self.has_replicas() && !self.peers.is_empty()
    }

    /// Returns whether store gateways vote on conflicting sample values. They do not if the read includes ring members,
    /// because they would only repeat the votes of the members that uploaded first.
    fn stores_vote(&self) -> bool {
        !self.peers.iter().any(|peer| peer.is_replica)
    }
}

/// A source together with its catalog, the list of blocks that it can read.
pub(super) struct Offer<'a> {
    pub(super) source: usize,
    pub(super) catalog: &'a Catalog,
}

/// One request to a source.
#[derive(Debug)]
pub(super) struct Input {
    pub(super) source: usize,
    /// Whether this request returns only data from the bucket. Its response then has no vote of its own when copies of
    /// a sample conflict.
    pub(super) is_share: bool,
    /// The IDs of the blocks assigned to this request. No other request of the read covers them.
    pub(super) blocks: Vec<String>,
    /// The IDs of the local blocks in the source's catalog. It must read them or fail, because the read may skip their
    /// copies in the bucket.
    promised: Vec<String>,
    /// The block matchers added to [`SelectRequest::blocks`], which restrict what the source reads. If empty, the
    /// source reads everything it has.
    matchers: Vec<Matcher>,
}

impl Input {
    fn whole(source: usize) -> Self {
        Self {
            source,
            is_share: false,
            blocks: Vec::new(),
            promised: Vec::new(),
            matchers: Vec::new(),
        }
    }

    fn local(source: usize, blocks: Vec<String>, skipped: Option<&Skipped>) -> Self {
        let skipped = skipped.into_iter().flat_map(|skipped| skipped[LOCAL].clone());
        Self {
            matchers: [Origin::Local.matcher()].into_iter().chain(skipped).collect(),
            blocks,
            ..Self::whole(source)
        }
    }

    fn promising(mut self, listed: &[String]) -> Self {
        let by_id = || self.matchers.iter().filter(|matcher| *matcher.name == *BLOCK_ID);
        let requested = listed.iter().filter(|id| by_id().all(|matcher| matcher.matches(id)));
        self.promised = requested.cloned().collect();
        self
    }

    fn share(source: usize, blocks: Vec<String>, skipped: Option<&Skipped>) -> Result<Self, SelectError> {
        let ids = Matcher::new(MatchOp::Regex, BLOCK_ID, &blocks.join("|"))?;
        let skipped = blocks.iter().filter_map(|id| skipped?.get(id)).flatten().cloned();
        Ok(Self {
            is_share: true,
            matchers: [Origin::Bucket.matcher(), ids].into_iter().chain(skipped).collect(),
            blocks,
            ..Self::whole(source)
        })
    }

    /// Returns whether this request reads everything that its source has, rather than assigned blocks.
    pub(super) fn is_whole(&self) -> bool {
        self.matchers.is_empty()
    }

    pub(super) fn is_needed(&self) -> bool {
        !self.blocks.is_empty()
    }

    pub(super) fn request(&self, request: &SelectRequest) -> SelectRequest {
        let mut request = request.clone();
        request.blocks.extend_from_slice(&self.matchers);
        request
    }

    /// Returns whether [`Self::verify`] has any block to check.
    pub(super) fn names_blocks(&self) -> bool {
        self.is_needed() || !self.promised.is_empty()
    }

    /// Fails unless every assigned or promised block is in `read`, the blocks that the source says it read.
    pub(super) fn verify(&self, read: &[String]) -> Result<(), SelectError> {
        let read: HashSet<&String> = read.iter().collect();
        match self.blocks.iter().chain(&self.promised).find(|id| !read.contains(id)) {
            Some(id) => Err(SelectError::unavailable(format!("block {id} was not read"))),
            None => Ok(()),
        }
    }
}

/// The division of a read's blocks among its sources.
#[derive(Debug, Default)]
pub(super) struct Assignment {
    /// The requests to send, ordered by source, except that those that read only bucket blocks come last.
    pub(super) inputs: Vec<Input>,
    /// The number of sources that reported blocks in the bucket.
    pub(super) gateways: usize,
    /// The number of votes for the bucket's value when copies of a sample conflict. Each is the vote of a gateway,
    /// which votes for its own local copy of the sample instead if it has one.
    pub(super) bucket_votes: usize,
    /// Whether every source reads all that it has.
    pub(super) is_everything: bool,
    /// The times at which an aggregation is best divided; see [`super::periods`].
    pub(super) boundaries: Vec<Timestamp>,
}

impl Assignment {
    pub(super) fn everything(topology: &Topology) -> Self {
        let input = |(source, peer): (usize, &Peer)| Input {
            is_share: peer.is_store && !topology.stores_vote(),
            ..Input::whole(source)
        };
        let mut inputs = Vec::from_iter(topology.peers.iter().enumerate().map(input));
        inputs.sort_by_key(|input| input.is_share);
        Self {
            inputs,
            is_everything: true,
            ..Self::default()
        }
    }

    /// For sources that are all in this process, returns an assignment that reads everything except the local blocks
    /// that downsampled blocks replace.
    pub(super) fn without_local_blocks(topology: &Topology, offers: &[Offer<'_>], skipped: &Skipped) -> Self {
        let mut inputs = Vec::from_iter((0..topology.peers.len()).map(Input::whole));
        for offer in offers.iter().filter(|offer| offer.catalog.has_local) {
            inputs[offer.source] = Input::local(offer.source, Vec::new(), Some(skipped));
        }
        Self {
            inputs,
            ..Self::default()
        }
    }

    /// Divides the blocks listed in `offers` among the sources that listed them. The sources in `unknown` cannot list
    /// their blocks, so they read all their data.
    pub(super) fn new(
        topology: &Topology,
        offers: &[Offer<'_>],
        unknown: &[usize],
        skipped: Option<&Skipped>,
        spread: Spread,
    ) -> Result<Self, SelectError> {
        let Blocks { mut local, shares } = Blocks::divide(topology, offers, spread);
        let local = offers.iter().filter_map(|offer| {
            let input = Input::local(offer.source, local.remove(&offer.source)?, skipped);
            Some(input.promising(&offer.catalog.local_blocks))
        });
        let mut inputs = Vec::from_iter(local.chain(unknown.iter().copied().map(Input::whole)));
        inputs.sort_by_key(|input| input.source);
        for (source, blocks) in shares {
            inputs.push(Input::share(source, blocks, skipped)?);
        }
        let gateways = || offers.iter().filter(|offer| !offer.catalog.bucket_blocks.is_empty());
        let votes = |offer: &&Offer<'_>| topology.stores_vote() || !offer.is_store(topology);
        Ok(Self {
            inputs,
            gateways: gateways().count(),
            bucket_votes: gateways().filter(votes).count(),
            ..Self::default()
        })
    }

    /// Returns whether this assignment may read less than reading every source in full: several gateways serve blocks,
    /// or some blocks are read from local copies instead of the bucket.
    pub(super) fn saves_reads(&self) -> bool {
        self.gateways > 1 || self.inputs.iter().any(|input| input.is_needed() && !input.is_share)
    }
}

impl Offer<'_> {
    /// Returns whether the source is a separate store gateway. Such gateways are preferred for bucket reads, to keep
    /// load off receivers.
    fn is_store(&self, topology: &Topology) -> bool {
        self.source >= topology.local_count && !self.catalog.has_local
    }
}

/// Overlapping blocks of one stream, each with the sources that have listed it.
type Unit<'a> = Vec<(&'a CatalogBlock, Vec<&'a Offer<'a>>)>;

/// Returns the key for the rendezvous hashing of `units`: the key of the longest unit, whose gateway has most of the
/// data cached. For an aggregation over a short time, the key is the selector's hash instead, or one gateway would
/// evaluate all graphs of the last day.
fn key_of(units: &[Unit<'_>], spread: Spread) -> u64 {
    let firsts = || units.iter().map(|unit| unit[0].0);
    let length = |min: Timestamp, max: Timestamp| max.saturating_sub(min);
    let (min, max) = (
        firsts().map(|of| of.range.min).min(),
        firsts().map(|of| of.range.max).max(),
    );
    match (
        spread,
        firsts().max_by_key(|first| length(first.range.min, first.range.max)),
    ) {
        (Spread::Together(selector), _) if length(min.unwrap_or(0), max.unwrap_or(0)) <= PRELOADED_MS => selector,
        (_, longest) => longest.map_or(0, |first| first.stream ^ first.range.min.div_euclid(WINDOW_MS) as u64),
    }
}

/// Block ids by source.
#[derive(Debug, Default)]
struct Blocks {
    /// The sources whose local data is read, each with the local blocks that are read instead of the bucket's copies.
    local: BTreeMap<usize, Vec<String>>,
    /// The blocks that each source reads from the bucket.
    shares: BTreeMap<usize, Vec<String>>,
}

impl Blocks {
    fn divide(topology: &Topology, offers: &[Offer<'_>], spread: Spread) -> Self {
        let mut division = Self::default();
        let mut holders: HashMap<&str, usize> = HashMap::new();
        let mut blocks: BTreeMap<(u64, i64, &str), (&CatalogBlock, Vec<&Offer<'_>>)> = BTreeMap::new();
        for offer in offers {
            let catalog = offer.catalog;
            if catalog.has_local {
                division.local.insert(offer.source, Vec::new());
                holders.extend(catalog.local_blocks.iter().map(|id| (&**id, offer.source)));
            }
            for block in &catalog.bucket_blocks {
                let key = (block.stream, block.range.min, &*block.id);
                blocks.entry(key).or_insert((block, Vec::new())).1.push(offer);
            }
        }
        let (mut blocks, mut units) = (blocks.into_values().peekable(), Vec::new());
        while let Some(first) = blocks.next() {
            let (stream, mut end, mut unit) = (first.0.stream, first.0.range.max, vec![first]);
            while let Some(next) = blocks.next_if(|(block, _)| block.stream == stream && block.range.min <= end) {
                end = end.max(next.0.range.max);
                unit.push(next);
            }
            if !division.assign_locally(&unit, &holders) {
                units.push(unit);
            }
        }
        let lineage = offers.iter().flat_map(|offer| &offer.catalog.lineage);
        let divided = lineage.filter(|of| (1..32).contains(&of.partition.0));
        let partitions: HashMap<&str, _> = divided.map(|of| (&*of.block.id, of.partition)).collect();
        let partition = |block: &CatalogBlock| partitions.get(&*block.id).copied().unwrap_or_default();
        for together in units.chunk_by(|_, _| matches!(spread, Spread::Together(_))) {
            let blocks = together.iter().flatten().map(|(block, _)| *block);
            let (key, bits) = (key_of(together, spread), blocks.map(|block| partition(block).0).min());
            let key = |block: &CatalogBlock| {
                let (own, index) = partition(block);
                key ^ u64::from(index >> (own - bits.unwrap_or(0))) << 32
            };
            together
                .iter()
                .for_each(|unit| division.assign_to_gateways(topology, unit, key));
        }
        division
    }

    /// Assigns `unit` to the receivers if their local copies are sufficient. Returns whether it did.
    fn assign_locally(&mut self, unit: &Unit<'_>, holders: &HashMap<&str, usize>) -> bool {
        let held = unit.iter().map(|(block, _)| holders.get(&*block.id));
        let is_current = |offer: &&Offer<'_>| offer.catalog.bucket.as_ref().is_none_or(|bucket| bucket.is_current);
        // Read receivers' local blocks instead of their copies in the bucket only if every receiver has a block in this
        // set of overlapping blocks, or a gateway's listing is out of date. Otherwise the bucket's copies are needed as
        // votes, in case they conflict with a receiver that has no such block.
        let stands_in = |held: HashSet<&usize>| {
            held.len() == self.local.len() || !unit.iter().flat_map(|(_, offers)| offers).all(is_current)
        };
        if held.collect::<Option<_>>().is_some_and(stands_in) {
            for (block, _) in unit {
                self.local
                    .entry(holders[&*block.id])
                    .or_default()
                    .push(block.id.clone());
            }
            return true;
        }
        false
    }

    fn assign_to_gateways(&mut self, topology: &Topology, unit: &Unit<'_>, key: impl Fn(&CatalogBlock) -> u64) {
        let mut offered: HashMap<usize, usize> = HashMap::new();
        for offer in unit.iter().flat_map(|(_, offers)| offers) {
            *offered.entry(offer.source).or_default() += 1;
        }
        // Prefer the gateway that has listed the most of these overlapping blocks, then a separate store gateway, then
        // the highest hash.
        for (block, offers) in unit {
            let key = key(block);
            let rank = |offer: &&&Offer<'_>| {
                let hash = xxh3_64_with_seed(topology.peers[offer.source].name.as_bytes(), key);
                (offered[&offer.source], offer.is_store(topology), hash)
            };
            if let Some(best) = offers.iter().max_by_key(rank) {
                self.shares.entry(best.source).or_default().push(block.id.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::time::TimeRange;
    use proptest::prelude::*;

    const NAMES: [&str; 4] = ["a:1", "b:1", "c:1", "d:1"];

    /// Builds a catalog from `(window, copy)` pairs, each of which becomes a block with the ID `window-copy`.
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

    fn divide(catalogs: &[Catalog]) -> Blocks {
        spread(catalogs, Spread::Units)
    }

    fn spread(catalogs: &[Catalog], spread: Spread) -> Blocks {
        let peer = |name: &str| Peer {
            name: name.into(),
            is_replica: false,
            is_store: false,
        };
        let topology = Topology {
            peers: NAMES.map(peer).into(),
            local_count: 0,
            is_sole: false,
        };
        let offers = catalogs
            .iter()
            .enumerate()
            .map(|(source, catalog)| Offer { source, catalog });
        Blocks::divide(&topology, &Vec::from_iter(offers), spread)
    }

    #[test]
    fn aggregation_reads_each_partition_from_one_gateway() {
        let blocks = Vec::from_iter((0..400).flat_map(|window| (0..8).map(move |part| (window, part))));
        let mut divided = catalog(&[], &blocks);
        assert_eq!(spread(&vec![divided.clone(); 4], Spread::Together(1)).shares.len(), 1);
        divided.lineage = Vec::from_iter(divided.bucket_blocks.iter().zip(&blocks).map(|(block, (_, part))| {
            let mut lineage = model::select::Lineage::new(block.clone(), 0, Vec::new());
            lineage.partition = (3, (*part).into());
            lineage
        }));
        let shares = spread(&vec![divided; 4], Spread::Together(1)).shares;
        let parts = |ids: &Vec<String>| HashSet::<_>::from_iter(ids.iter().map(|id| id.chars().last())).len();
        assert!(shares.len() > 1);
        assert_eq!(shares.values().map(parts).sum::<usize>(), 8);
    }

    #[test]
    fn copies_of_a_block_are_all_read_from_receivers_or_all_by_one_gateway() {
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
    fn adding_a_gateway_moves_blocks_only_to_the_new_gateway() {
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
