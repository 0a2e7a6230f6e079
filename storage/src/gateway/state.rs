//! What the gateway knows of the bucket since its last sync.

use super::{
    all_tenants::{self, StoredView},
    choose::{Chosen, around, choose},
    failure::Failure,
    remote::RemoteBlock,
    reversals::Reversals,
};
use crate::bucket::BlockListing;
use model::{label::Labels, select::Resolution, tenant::Tenant, time::TimeRange};
use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::{Arc, OnceLock},
};
use ulid::Ulid;

/// A block that cannot be served.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AsideBlock {
    /// Why.
    pub reason: String,
    /// Why, as a word, for metrics.
    pub kind: &'static str,
    /// Whose it is, when that is known.
    pub tenant: Option<Tenant>,
    /// Its span, when that is known.
    pub range: Option<TimeRange>,
    /// Whether another try may help although nothing changed in the bucket.
    pub transient: bool,
    /// What lay in the bucket when it was tried.
    pub(super) listing: BlockListing,
    /// Whether no request can name its tenant, so that no response lacks its data.
    pub(super) foreign: bool,
    /// Its visible labels and its sources, if only its index could not be fetched.
    pub(super) content: Option<(Labels, Vec<Ulid>)>,
}

impl AsideBlock {
    pub(super) fn new(failure: Failure, listing: BlockListing, owner: Option<(Tenant, TimeRange)>) -> Self {
        let (tenant, range) = owner.unzip();
        Self {
            reason: failure.reason,
            kind: failure.kind,
            tenant,
            range,
            transient: failure.transient,
            listing,
            foreign: false,
            content: None,
        }
    }
}

/// Why a block that is in order is not served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hidden {
    /// It was marked for deletion long enough ago.
    Marked,
    /// A mark says that it is not to be read.
    NoQuery,
    /// It is younger than the consistency delay.
    Fresh,
    /// No longer used: downsampled blocks are served.
    Downsampled,
    /// It lies outside of the span that is served.
    Outside,
    /// The selector leaves it to another gateway.
    NotSelected,
}

impl Hidden {
    /// All of them.
    pub const ALL: [Self; 6] = [
        Self::Marked,
        Self::NoQuery,
        Self::Fresh,
        Self::Downsampled,
        Self::Outside,
        Self::NotSelected,
    ];

    /// As a word, for metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Marked => "marked-for-deletion",
            Self::NoQuery => "marked-no-query",
            Self::Fresh => "too-fresh",
            Self::Downsampled => "downsampled",
            Self::Outside => "time-excluded",
            Self::NotSelected => "label-excluded",
        }
    }
}

/// The blocks of the bucket.
#[derive(Default, Clone)]
pub(super) struct State {
    /// Of each tenant the blocks that are served, by time.
    pub(super) by_tenant: HashMap<Tenant, Vec<Arc<RemoteBlock>>>,
    /// The blocks of [`Tenant::all`], once a read has asked for them.
    pub(super) all: OnceLock<Vec<Arc<RemoteBlock>>>,
    pub(super) stored_view: Option<Arc<StoredView>>,
    /// See [`BucketStatus::anchors`](model::select::BucketStatus::anchors).
    pub(super) anchors: Vec<u64>,
    /// The copy labels of the blocks that receivers cut in the last days, served or not.
    pub(super) writers: HashMap<Ulid, String>,
    /// Served blocks that another one has replaced.
    pub(super) replaced: HashSet<Ulid>,
    /// Where a change was undone since the start.
    pub(super) reversals: Reversals,
    /// Deletion requests that cannot be read.
    pub(super) unreadable_deletions: Vec<Ulid>,
    /// Blocks that cannot be served.
    pub(super) aside: BTreeMap<Ulid, AsideBlock>,
    /// How many blocks are not served, by reason.
    pub(super) hidden: BTreeMap<Hidden, usize>,
    /// Whether all this is what the manifest says, and the bucket was not looked at yet.
    pub(super) is_believed: bool,
    /// Whether the bucket could not be listed since the start.
    pub(super) is_unreached: bool,
    /// Whether the bucket is empty all at once, and these are the blocks that were in it.
    pub(super) is_emptied: bool,
}

impl State {
    pub(super) fn blocks(&self) -> impl Iterator<Item = &Arc<RemoteBlock>> {
        self.by_tenant.values().flatten()
    }

    pub(super) fn hidden(&self, why: Hidden) -> usize {
        self.hidden.get(&why).copied().unwrap_or(0)
    }

    pub(super) fn tenants(&self) -> Vec<Tenant> {
        let mut tenants: Vec<Tenant> = self
            .by_tenant
            .keys()
            .filter(|tenant| !tenant.is_all())
            .cloned()
            .collect();
        tenants.sort_unstable();
        tenants
    }

    /// The blocks of a tenant, by time.
    pub(super) fn of(&self, tenant: &Tenant) -> &[Arc<RemoteBlock>] {
        match tenant.is_all() {
            true => (self.all).get_or_init(|| all_tenants::shown(self.blocks(), self.stored_view.as_deref())),
            false => self.by_tenant.get(tenant).map_or(&[][..], Vec::as_slice),
        }
    }

    /// The blocks of a tenant with samples in `range`.
    pub(super) fn overlapping(&self, tenant: &Tenant, range: TimeRange) -> Vec<Arc<RemoteBlock>> {
        let blocks = self.of(tenant);
        blocks
            .iter()
            .filter(|block| block.meta().range().overlaps(range))
            .cloned()
            .collect()
    }

    /// The blocks of `tenant` among which a query over `range` chooses.
    pub(super) fn around(&self, tenant: &Tenant, range: TimeRange) -> Vec<&Arc<RemoteBlock>> {
        let blocks = self.of(tenant);
        around(blocks, &self.replaced, range)
    }

    /// The blocks that a query of `tenant` reads.
    pub(super) fn chosen(&self, tenant: &Tenant, range: TimeRange, resolution: Resolution) -> Chosen {
        choose(&self.around(tenant, range), range, resolution)
    }

    /// What an answer to `tenant` over `range` may lack.
    pub(super) fn warnings(&self, tenant: &Tenant, range: TimeRange) -> Vec<String> {
        self.warnings_but(tenant, range, |_| false)
    }

    /// The same apart from the blocks for which `is_needless` holds.
    pub(super) fn warnings_but(
        &self,
        tenant: &Tenant,
        range: TimeRange,
        is_needless: impl Fn(&AsideBlock) -> bool,
    ) -> Vec<String> {
        let mut warnings = self.block_warnings(tenant, range, is_needless);
        if !self.overlapping(tenant, range).is_empty() {
            warnings.extend(self.emptied_warning().map(str::to_owned));
        }
        warnings.extend(self.listing_warning().map(str::to_owned));
        warnings
    }

    /// What a read of the known blocks must say.
    pub(super) fn emptied_warning(&self) -> Option<&'static str> {
        let text = "the bucket is empty, although it had blocks in this time range; their data may be missing";
        self.is_emptied.then_some(text)
    }

    /// Why blocks may be unknown, if the bucket was not listed since the start.
    pub(super) fn listing_warning(&self) -> Option<&'static str> {
        if self.is_believed {
            return Some(
                "the bucket has not been listed since start-up; blocks newer than its manifest may be missing",
            );
        }
        let text = "the bucket could not be listed since start-up; its data is missing";
        self.is_unreached.then_some(text)
    }

    /// Which of the known blocks a response lacks, apart from those for which `is_needless` holds.
    pub(super) fn block_warnings(
        &self,
        tenant: &Tenant,
        range: TimeRange,
        is_needless: impl Fn(&AsideBlock) -> bool,
    ) -> Vec<String> {
        let concerns = |block: &AsideBlock| {
            (!block.foreign || tenant.is_all())
                && !is_needless(block)
                && block
                    .tenant
                    .as_ref()
                    .is_none_or(|owner| owner == tenant || tenant.is_all())
                && block.range.is_none_or(|held| held.overlaps(range))
        };
        // A tenant must not learn what another's block says, so a block of unknown owner is named without its reason.
        let tell = |(ulid, block): (&Ulid, &AsideBlock)| match block.tenant {
            Some(_) => format!("block {ulid} is missing from the result: {}", block.reason),
            None => format!("block {ulid} cannot be read and may be missing from the result"),
        };
        let mut warnings: Vec<String> = self
            .aside
            .iter()
            .filter(|(_, block)| concerns(block))
            .map(tell)
            .collect();
        let unreadable = |id| format!("deletion request {id} is unreadable; the result may include deleted samples");
        warnings.extend(self.unreadable_deletions.iter().map(unreadable));
        warnings
    }
}
