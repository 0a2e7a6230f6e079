//! Decides whether a read needs the bucket, given what the process holds on its own disk.
//!
//! A ring member covers a time range if it still has all samples of that range that it was sent. If all members that
//! respond cover the range, the write quorum makes their union complete, as it does for samples that were never
//! uploaded.

use super::{
    Gateway, Shared,
    all_tenants::may_select,
    remote::RemoteBlock,
    root::Summary,
    state::{State, UnreadableBlock},
};
use crate::{
    block::{BlockInfo, replacement::Required},
    merge::external_labels::rewrite_matchers,
};
use model::{
    error::Warning,
    external::COPY_LABEL,
    label::Labels,
    matcher::Matcher,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};
use ulid::Ulid;

const HOUR_MS: i64 = 3_600_000;

/// How far before the last bucket listing local data can substitute for the bucket. Local blocks are not kept longer
/// than this.
const BEFORE_LISTING_MS: i64 = 4 * HOUR_MS;

/// How long a receiver is expected to keep a block after its upload. It is a few syncs short of the default retention.
const KEPT_BY_WRITER_MS: i64 = 25 * 60_000;

/// The data that the receiver in this process holds for one tenant.
#[derive(Debug, Clone, Default)]
pub struct LocalData {
    /// The receiver still holds every sample that it was sent from this time on.
    pub since: Timestamp,
    /// The visible external labels of the receiver's blocks.
    pub labels: Labels,
    /// For [`Tenant::all`], the labels of each tenant's blocks.
    pub label_sets: BTreeSet<Labels>,
    /// The receiver's intact local blocks in and around the queried range.
    pub blocks: Vec<Ulid>,
    /// The copy labels of the other ring members, which serve their own blocks.
    pub peers: Vec<String>,
}

/// Maps each block that a receiver uploaded in the last three days to that receiver's copy label value; see
/// [`State::writers`].
pub(super) fn recent_writers<'a>(blocks: impl Iterator<Item = &'a BlockInfo>, now: Timestamp) -> HashMap<Ulid, String> {
    let writer = |meta: &BlockInfo| {
        let thanos = meta.thanos.as_ref().filter(|thanos| thanos.source == "receive")?;
        Some((meta.ulid, thanos.labels.get(COPY_LABEL)?.clone()))
    };
    let recent = blocks.filter(|meta| meta.max_time > now.saturating_sub(72 * HOUR_MS));
    recent.filter_map(writer).collect()
}

/// A callback that reports the local receiver's data, or `None` while the receiver cannot be read.
pub(super) type LocalCheck = Box<dyn Fn(&Tenant, TimeRange) -> Option<LocalData> + Send + Sync>;

/// The timestamps that determine from when on local data can substitute for the bucket.
#[derive(Debug, Clone, Copy)]
struct Times {
    now: Timestamp,
    /// When a process first ran on this disk.
    first_start: Timestamp,
    /// When a process on this disk last listed the bucket.
    listed: Option<Timestamp>,
    /// The time from which the local receiver still holds every sample; see [`LocalData::since`].
    local: Timestamp,
    /// Whether another writer, such as a sidecar, has recently uploaded blocks that the query could match.
    has_other_writer: bool,
}

impl Times {
    /// Returns the earliest sample time from which local data makes up for blocks that are missing from the listing.
    fn covered_since(self) -> Timestamp {
        let known = match self.listed {
            // The listing shows the blocks uploaded before this disk was in use, so even on a new node, local data
            // counts as sufficient from an hour before the first start.
            Some(listed) => (self.first_start.saturating_sub(HOUR_MS)).max(listed.saturating_sub(BEFORE_LISTING_MS)),
            // Without a listing, the blocks that this node uploaded from a previous disk are unknown. They may hold
            // samples up to the time of the first start on this disk.
            None => self.first_start,
        };
        // Another writer's samples older than an hour may be only in the bucket, because Prometheus and receivers cut a
        // block an hour after its end.
        let uncut = self.has_other_writer.then(|| self.now.saturating_sub(HOUR_MS));
        known.max(self.local).max(uncut.unwrap_or(Timestamp::MIN))
    }
}

/// The parameters of one read of the gateway.
pub(super) struct Read<'a> {
    pub(super) tenant: &'a Tenant,
    pub(super) matchers: &'a [Matcher],
    pub(super) range: TimeRange,
    /// Why the listing is overdue, if it is.
    pub(super) overdue: Option<String>,
    /// Whether a querier chooses the blocks, from the catalogs of all its sources.
    pub(super) is_catalog: bool,
}

/// The result of [`Shared::narrow`].
#[derive(Default)]
pub(super) struct Narrowed {
    /// Why the remaining blocks may be incomplete.
    pub(super) warnings: Vec<Warning>,
    /// The blocks still to be read that ring members wrote. Set only if local data covers the query's time range.
    pub(super) ring_blocks: Option<Vec<Ulid>>,
    /// The time from which local data would cover a query, if it does not cover this one.
    pub(super) covered_since: Option<Timestamp>,
}

impl Gateway {
    /// Tells the gateway which data the receiver in this process holds. The gateway then skips blocks that this data
    /// makes unnecessary, so every query of the gateway must also read that receiver.
    pub fn set_local_data(&self, check: impl Fn(&Tenant, TimeRange) -> Option<LocalData> + Send + Sync + 'static) {
        self.shared.local.get_or_init(|| Box::new(check));
    }

    /// Returns a check of whether this gateway can serve every block of the bucket at the moment. It does not keep the
    /// gateway alive.
    pub fn whole_bucket_check(&self) -> impl Fn() -> bool + use<> {
        let shared = Arc::downgrade(&self.shared);
        move || {
            shared.upgrade().is_some_and(|shared| {
                shared.stored_view.get().is_none()
                    && !shared.settings.has_filters()
                    && shared.is_current(&shared.state())
            })
        }
    }

    /// Returns a handle for queriers, such as Thanos's, that cannot tell when receivers make up for an outdated bucket
    /// listing. Queries of the last hour then get no warning about the listing, since receivers hold those samples and
    /// warn if they do not.
    pub fn beside_receivers(&self) -> Self {
        Self {
            shared: self.shared.clone(),
            is_beside_receivers: true,
        }
    }
}

/// Whether a read over `range` at `now` concerns only samples that are not normally in the bucket yet.
pub(super) fn is_uncut(range: TimeRange, now: Timestamp) -> bool {
    range.min >= now.saturating_sub(HOUR_MS)
}

impl Shared {
    /// Whether the bucket responds and its listing is recent.
    pub(super) fn is_current(&self, state: &State) -> bool {
        let is_overdue = self.freshness.warning(self.env.clock.monotonic()).is_some();
        let is_failing = self.freshness.has_failed() || self.reads.is_unresponsive();
        !is_overdue && !is_failing && state.listing_warning().is_none() && !state.is_emptied
    }

    /// Like [`Self::is_current`], and the blocks for this read are loaded.
    pub(super) fn is_current_for(&self, state: &State, tenant: &Tenant, range: TimeRange) -> bool {
        self.is_current(state) && state.unloaded_of(tenant, range).next().is_none()
    }

    /// Whether `block` is a recent upload of another ring member, so that queries read it from that member's disk.
    pub(super) fn is_read_from_peer(&self, state: &State, block: &RemoteBlock) -> bool {
        let (Some(check), Some(writer)) = (self.local.get(), state.writers.get(&block.ulid())) else {
            return false;
        };
        block.known.modified > self.env.clock.now().saturating_sub(KEPT_BY_WRITER_MS)
            && check(&block.tenant, block.meta().range()).is_some_and(|local| local.peers.contains(writer))
    }

    /// Removes the `blocks` that only the margin of a read overlaps, if the read is recent or the bucket fails. An alert
    /// must not depend on the bucket for them.
    pub(super) fn skip_margin(
        &self,
        state: &State,
        (read, needed): (TimeRange, TimeRange),
        blocks: &mut Vec<Arc<RemoteBlock>>,
    ) {
        if read != needed && (is_uncut(needed, self.env.clock.now()) || !self.is_current(state)) {
            blocks.retain(|block| block.meta().range().overlaps(needed) || !block.meta().range().overlaps(read));
        }
    }

    /// Removes the `blocks` that local data makes unnecessary.
    pub(super) fn narrow(&self, state: &State, read: &Read<'_>, blocks: &mut Vec<Arc<RemoteBlock>>) -> Narrowed {
        let (tenant, range) = (read.tenant, read.range);
        let is_current = self.is_current_for(state, tenant, range);
        let needs_local_check = read.is_catalog || !is_current || !blocks.is_empty() || !state.unreadable.is_empty();
        let local = self.local.get().filter(|_| needs_local_check);
        let is_unselected = |block: &UnreadableBlock| {
            let is_other = |owner: &Tenant| !may_select(read.matchers, owner, &self.settings.default_tenant);
            tenant.is_all() && block.tenant.as_ref().is_some_and(is_other)
        };
        let uncovered = |covered_since| Narrowed {
            warnings: [
                state.warnings_except(tenant, range, is_unselected),
                Vec::from_iter(read.overdue.clone().map(Warning::from)),
            ]
            .concat(),
            ring_blocks: None,
            covered_since,
        };
        let Some(local) = local.and_then(|check| check(tenant, range)) else {
            return uncovered(None);
        };
        let is_own = |visible: &Labels| *visible == local.labels || local.label_sets.contains(visible);
        let is_held = |block: &RemoteBlock| {
            let is_same = is_own(&block.visible) && block.meta().resolution() == 0;
            is_same
                && block
                    .ancestry()
                    .is_held(Required::All, |source| local.blocks.contains(source))
        };
        if !read.is_catalog {
            blocks.retain(|block| !is_held(block));
        }
        let history = self.history.lock().clone();
        let known = history.recalled.as_deref().unwrap_or(state);
        let is_of_ring = |visible: &Labels, sources: &[Ulid]| {
            let is_of_peer = |source| {
                known
                    .writers
                    .get(source)
                    .is_some_and(|writer| local.peers.contains(writer))
            };
            is_own(visible)
                && sources
                    .iter()
                    .all(|source| local.blocks.contains(source) || is_of_peer(source))
        };
        let is_covered = |block: &RemoteBlock| is_of_ring(&block.visible, block.sources());
        let matching = |range: TimeRange| {
            let blocks = known.overlapping(tenant, range).into_iter();
            blocks.filter(|block| rewrite_matchers(read.matchers, &block.visible).is_some())
        };
        let has_unloaded_writer = |range: TimeRange| {
            let mut labels = known.unloaded_of(tenant, range).flat_map(Summary::labels);
            labels.any(|visible| !is_own(&visible) && rewrite_matchers(read.matchers, &visible).is_some())
        };
        let last_day = TimeRange::new(history.listed.unwrap_or(0).saturating_sub(24 * HOUR_MS), Timestamp::MAX);
        let times = || Times {
            now: self.env.clock.now(),
            first_start: history.first_start,
            listed: history.listed,
            local: local.since,
            has_other_writer: !is_current
                && (matching(last_day).any(|block| !is_own(&block.visible)) || has_unloaded_writer(last_day)),
        };
        // Blocks known only from an earlier process's listing are not served, because their deletion requests are
        // unknown.
        let lacks_recalled = || history.recalled.is_some() && !matching(range).all(|block| is_covered(&block));
        // Unloaded blocks count as uncovered, because only a block's sources show whether this ring wrote it.
        let lacks_unloaded = known.unloaded_of(tenant, range).next().is_some();
        if range.min < local.since || range.min < times().covered_since() || lacks_recalled() || lacks_unloaded {
            return uncovered(Some(times().covered_since()));
        }
        if !is_current {
            blocks.retain(|block| !is_covered(block));
        }
        // Treat a block whose `meta.json` has never been read like one that was not listed.
        let is_needless = |block: &UnreadableBlock| {
            let is_covered = |(visible, sources): &(Labels, Vec<Ulid>)| is_of_ring(visible, sources);
            is_unselected(block)
                || (block.tenant.is_none() && block.range.is_none_or(|held| held.min == Timestamp::MIN))
                || (block.transient && block.content.as_ref().is_some_and(is_covered))
        };
        let mut warnings = state.block_warnings(tenant, range, is_needless);
        warnings.extend(
            state
                .emptied_warning()
                .filter(|_| !blocks.is_empty())
                .map(Warning::from),
        );
        let ring_blocks = blocks.iter().filter(|block| is_covered(block));
        Narrowed {
            warnings,
            ring_blocks: Some(ring_blocks.map(|block| block.ulid()).collect()),
            covered_since: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_covered_by_local_data_depends_on_first_start_last_listing_and_other_writers() {
        // In hours: the first start, the last listing, the oldest local sample, another writer, and the result.
        let cases = [
            ("young node", 100, Some(100), -1000, false, 99),
            ("never listed", 100, None, -1000, false, 100),
            ("blocks were deleted locally", 0, Some(100), 98, false, 98),
            ("long outage", 0, Some(80), 77, false, 77),
            ("idle node", 0, Some(100), -1000, false, 96),
            ("beside a sidecar", 0, Some(80), 77, true, 100),
        ];
        for (name, first_start, listed, local, has_other_writer, expected) in cases {
            let times = Times {
                now: 101 * HOUR_MS,
                first_start: first_start * HOUR_MS,
                listed: listed.map(|listed: i64| listed * HOUR_MS),
                local: local * HOUR_MS,
                has_other_writer,
            };
            assert_eq!(times.covered_since(), expected * HOUR_MS, "{name}");
        }
    }
}
