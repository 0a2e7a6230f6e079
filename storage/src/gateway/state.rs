//! The gateway's view of the bucket as of the last sync.

use super::{
    all_tenants::{self, StoredView},
    choose::{Chosen, around, choose},
    failure::Failure,
    remote::RemoteBlock,
    reversals::Reversals,
    root::Summary,
};
use crate::bucket::BlockListing;
use crate::merge::warnings::REMEDY;
use model::{error::Warning, label::Labels, select::Resolution, tenant::Tenant, time::TimeRange};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::{Arc, OnceLock},
};
use ulid::Ulid;

/// A block that cannot be served.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnreadableBlock {
    /// The error message.
    pub reason: String,
    /// The kind of failure, used as a metric label.
    pub kind: &'static str,
    /// The block's tenant, if known.
    pub tenant: Option<Tenant>,
    /// The block's time range, if known.
    pub range: Option<TimeRange>,
    /// Whether a retry may succeed without any change in the bucket.
    pub transient: bool,
    /// The block's objects in the bucket when loading it failed.
    pub(super) listing: BlockListing,
    /// Whether the block's tenant ID is valid only in Thanos. No request can name such a tenant, so only reads of all
    /// tenants warn about the block.
    pub(super) foreign: bool,
    /// The block's visible labels and sources, if it has vanished or only its index could not be fetched.
    pub(super) content: Option<(Labels, Vec<Ulid>)>,
}

impl UnreadableBlock {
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

/// Why a valid block is not served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hidden {
    /// The block's deletion mark is older than the deletion marks delay.
    Marked,
    /// The block has a no-query mark.
    NoQuery,
    /// The block is younger than the consistency delay.
    Fresh,
    /// The block is downsampled. This variant is never produced, because downsampled blocks are served.
    Downsampled,
    /// The block is outside the served time range.
    Outside,
    /// The block selector excludes the block.
    NotSelected,
}

impl Hidden {
    /// All variants.
    pub const ALL: [Self; 6] = [
        Self::Marked,
        Self::NoQuery,
        Self::Fresh,
        Self::Downsampled,
        Self::Outside,
        Self::NotSelected,
    ];

    /// Returns the metric label value.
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

/// A snapshot of the blocks in the bucket.
#[derive(Default, Clone)]
pub(super) struct State {
    /// Each tenant's served blocks, sorted by start time.
    pub(super) by_tenant: HashMap<Tenant, Vec<Arc<RemoteBlock>>>,
    /// The tenants that have served blocks, which this process has not loaded.
    pub(super) unloaded: Arc<HashMap<Tenant, Summary>>,
    /// The blocks that a read of all tenants ([`Tenant::all`]) sees. Computed on first use.
    pub(super) all: OnceLock<Vec<Arc<RemoteBlock>>>,
    pub(super) stored_view: Option<Arc<StoredView>>,
    /// See [`BucketStatus::anchors`](model::select::BucketStatus::anchors).
    pub(super) anchors: Vec<u64>,
    /// For each block that a receiver wrote in the last three days, served or not, the label value that identifies that
    /// receiver.
    pub(super) writers: HashMap<Ulid, String>,
    /// Served blocks that another one has replaced.
    pub(super) replaced: HashSet<Ulid>,
    /// The time spans in which a change to the served blocks was undone since startup.
    pub(super) reversals: Reversals,
    /// Deletion requests that cannot be read.
    pub(super) unreadable_deletions: Vec<Ulid>,
    /// Blocks that cannot be served.
    pub(super) unreadable: BTreeMap<Ulid, UnreadableBlock>,
    /// How many blocks are not served, by reason.
    pub(super) hidden: BTreeMap<Hidden, usize>,
    /// Whether this state comes from the bucket's index and the bucket has not been listed yet.
    pub(super) is_from_manifest: bool,
    /// Whether every listing since startup has failed.
    pub(super) is_unlisted: bool,
    /// Whether the bucket suddenly appears empty. The blocks are then those last seen in it.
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
            .chain(self.unloaded.keys())
            .filter(|tenant| !tenant.is_all())
            .cloned()
            .collect();
        tenants.sort_unstable();
        tenants
    }

    /// The summaries of the blocks that a read of `tenant` over `range` lacks, because they are not loaded.
    pub(super) fn unloaded_of(&self, tenant: &Tenant, range: TimeRange) -> impl Iterator<Item = &Summary> {
        let all = tenant.is_all().then(|| self.unloaded.values()).into_iter().flatten();
        (all.chain(self.unloaded.get(tenant))).filter(move |summary| summary.range().overlaps(range))
    }

    /// The blocks whose header could not be loaded.
    pub(super) fn unloaded_headers(&self) -> BTreeSet<Ulid> {
        let failed = self.unreadable.iter().filter(|(_, block)| block.content.is_some());
        failed.map(|(ulid, _)| *ulid).collect()
    }

    /// Returns a copy in which the `failed` blocks are unreadable.
    pub(super) fn without(&self, failed: Vec<(Arc<RemoteBlock>, Failure)>) -> Self {
        let mut state = self.clone();
        for (block, failure) in failed {
            let owner_and_range = (block.tenant.clone(), block.meta().range());
            if let Some(blocks) = state.by_tenant.get_mut(&block.tenant) {
                blocks.retain(|other| other.ulid() != block.ulid());
            }
            let mut unreadable = UnreadableBlock::new(failure, block.known.listing(), Some(owner_and_range));
            unreadable.content = Some((block.visible.clone(), block.sources().to_vec()));
            state.unreadable.insert(block.ulid(), unreadable);
        }
        state.by_tenant.retain(|_, blocks| !blocks.is_empty());
        state
    }

    /// The blocks of a tenant, by time.
    pub(super) fn of(&self, tenant: &Tenant) -> &[Arc<RemoteBlock>] {
        match tenant.is_all() {
            true => (self.all).get_or_init(|| all_tenants::shown(self.blocks(), self.stored_view.as_deref())),
            false => self.by_tenant.get(tenant).map_or(&[][..], Vec::as_slice),
        }
    }

    /// Returns the tenant's blocks that overlap `range`.
    pub(super) fn overlapping(&self, tenant: &Tenant, range: TimeRange) -> Vec<Arc<RemoteBlock>> {
        let blocks = self.of(tenant);
        blocks
            .iter()
            .filter(|block| block.meta().range().overlaps(range))
            .cloned()
            .collect()
    }

    /// Returns the candidate blocks of `tenant` for a query over `range`, before a resolution is chosen.
    pub(super) fn around(&self, tenant: &Tenant, range: TimeRange) -> Vec<&Arc<RemoteBlock>> {
        let blocks = self.of(tenant);
        around(blocks, &self.replaced, range)
    }

    /// The blocks that a query of `tenant` reads.
    pub(super) fn chosen(&self, tenant: &Tenant, range: TimeRange, resolution: Resolution) -> Chosen {
        choose(&self.around(tenant, range), range, resolution)
    }

    /// Returns warnings about data that a response to `tenant` over `range` may lack.
    pub(super) fn warnings(&self, tenant: &Tenant, range: TimeRange) -> Vec<Warning> {
        self.warnings_except(tenant, range, |_| false)
    }

    /// Like [`Self::warnings`], omitting the blocks for which `is_needless` holds.
    pub(super) fn warnings_except(
        &self,
        tenant: &Tenant,
        range: TimeRange,
        is_needless: impl Fn(&UnreadableBlock) -> bool,
    ) -> Vec<Warning> {
        let mut warnings = self.block_warnings(tenant, range, is_needless);
        if !self.overlapping(tenant, range).is_empty() {
            warnings.extend(self.emptied_warning().map(Warning::from));
        }
        warnings.extend(self.listing_warning().map(Warning::from));
        let unloaded = "the tenant's blocks could not be loaded from the bucket's index; their data is missing";
        warnings.extend(self.unloaded_of(tenant, range).next().map(|_| unloaded.into()));
        warnings
    }

    /// Returns the warning for reads of known blocks while the bucket appears empty.
    pub(super) fn emptied_warning(&self) -> Option<&'static str> {
        let text = "the bucket is empty, although it had blocks in this time range; their data may be missing";
        self.is_emptied.then_some(text)
    }

    /// Returns a warning if the bucket has not been listed since startup, in which case blocks may be missing.
    pub(super) fn listing_warning(&self) -> Option<&'static str> {
        if self.is_from_manifest {
            return Some(
                "the bucket has not been listed since start-up; blocks newer than its manifest may be missing",
            );
        }
        let text = "the bucket could not be listed since start-up; its data is missing";
        self.is_unlisted.then_some(text)
    }

    /// Returns warnings about the known blocks that a response lacks, except those for which `is_needless` holds.
    pub(super) fn block_warnings(
        &self,
        tenant: &Tenant,
        range: TimeRange,
        is_needless: impl Fn(&UnreadableBlock) -> bool,
    ) -> Vec<Warning> {
        let concerns = |block: &UnreadableBlock| {
            (!block.foreign || tenant.is_all())
                && !is_needless(block)
                && block
                    .tenant
                    .as_ref()
                    .is_none_or(|owner| owner == tenant || tenant.is_all())
                && block.range.is_none_or(|held| !held.is_empty() && held.overlaps(range))
        };
        // The reason could leak another tenant's data, so omit it if the block's owner is unknown.
        let format_warning = |(ulid, block): (&Ulid, &UnreadableBlock)| {
            let remedy = if block.transient { "" } else { REMEDY };
            match block.tenant {
                Some(_) => format!("block {ulid} is missing from the result: {}{remedy}", block.reason),
                None => format!("block {ulid} cannot be read and may be missing from the result{remedy}"),
            }
        };
        let mut warnings: Vec<Warning> = self
            .unreadable
            .iter()
            .filter(|(_, block)| concerns(block))
            .map(format_warning)
            .map(Warning::from)
            .collect();
        // Requests apply only to blocks.
        if !self.unreadable_deletions.is_empty() && !self.overlapping(tenant, range).is_empty() {
            let unreadable =
                |id| format!("deletion request {id} is unreadable; the result may include deleted samples");
            warnings.extend(self.unreadable_deletions.iter().map(unreadable).map(Warning::from));
        }
        warnings
    }
}
