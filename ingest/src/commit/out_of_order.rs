//! Commits backfill, and samples that are not newer than their series' newest sample.
//!
//! A sample whose timestamp is already in the head is a duplicate or a conflict. Any other sample may be in a local
//! block. Blocks are not read under the commit lock, so the caller checks them and commits the remaining samples in a
//! second pass.
//!
//! Backfill takes this path even when it is in order, because the head no longer has samples that old. Only on this
//! path are samples compared with blocks, replayed without relying on their order, and counted against a memory limit.

use crate::{
    head::{
        chunk::FLAG_HISTOGRAM,
        out_of_order::{OooValue, Plain},
        shard::{Lookup, SHARD_SLOTS, Shard, is_same_histogram},
    },
    state::{
        Acceptable, BlockRanges, Core, TenantState,
        late_memory::Refusal,
        local_blocks::{LocalBlock, read_series},
    },
    wal::out_of_order::OooEncoder,
};
use futures::executor::block_on;
use model::{
    memory::{Consumer, Demand},
    sample::SampleBuffer,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
    verdict::{Reason, Verdict},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Limit on the number of a tenant's uncut two-hour windows plus local blocks. Backfill that would exceed it is refused
/// with a retryable error.
const BACKFILL_WINDOWS_MAX: usize = 8760;

/// The result of checking a sample that is not newer than its series' newest sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Judged {
    /// The verdict is final.
    Verdict(Verdict),
    /// The sample is not in the head but may be in a local block. If no block has it, it is stored when `storable` is
    /// set and gets `verdict` otherwise.
    Open { verdict: Verdict, storable: bool },
}

/// The state for committing the out-of-order samples of one batch.
pub(crate) struct OooStep<'a> {
    core: &'a Core,
    tenant: &'a Tenant,
    acceptable: Acceptable,
    /// Local blocks up to this sequence number have already been checked for duplicates of the samples.
    /// Set only in the second pass of a commit, whose samples have already passed the age check.
    read_until: Option<u32>,
    /// Time ranges of the tenant's local blocks that were not yet searched for the samples, sorted by start. Each end
    /// is the maximum of all ends so far, which allows a binary search. Loaded on first use.
    unread: Option<Vec<TimeRange>>,
    /// Number of the tenant's uncut two-hour windows before this commit.
    open_windows: usize,
    /// The time before which the tenant's samples have expired. Loaded on first use.
    expired_before: Option<Timestamp>,
    pub(crate) encoder: OooEncoder,
    /// Timestamps of the stored samples. The two-hour windows that contain them need a cut.
    pub(crate) taken: Vec<Timestamp>,
    /// Whether any sample was refused because the out-of-order memory or block limit was reached.
    pub(crate) refused: bool,
    /// The tenant's current usage of the limits on out-of-order samples. Loaded when the first sample is to be stored.
    room: Option<Box<Room>>,
}

/// The tenant's use of its out-of-order limits during a commit.
struct Room {
    /// Bytes of memory that the tenant's out-of-order samples use.
    bytes: usize,
    /// Number of the tenant's local blocks and uncut windows before the commit.
    blocks: usize,
    /// Start times of the blocks that this commit's backfill will be cut into.
    new_blocks: BTreeSet<Timestamp>,
    ranges: BlockRanges,
    refusal: Option<Refusal>,
    /// Set if a sample within the out-of-order window was refused. All further samples, including backfill, are then
    /// refused too.
    refuses_all: bool,
}

impl Drop for OooStep<'_> {
    fn drop(&mut self) {
        if let Some(room) = self.room.take() {
            let used = self.core.head.ooo_bytes();
            self.core.ooo_memory.settle(self.tenant, room.bytes, used, room.refusal);
        }
    }
}

impl<'a> OooStep<'a> {
    pub(crate) fn new(
        core: &'a Core,
        tenant: &'a Tenant,
        acceptable: Acceptable,
        read_until: Option<u32>,
        open_windows: usize,
    ) -> Self {
        Self {
            core,
            tenant,
            acceptable,
            read_until,
            unread: None,
            open_windows,
            expired_before: None,
            encoder: OooEncoder::default(),
            taken: Vec::new(),
            refused: false,
            room: None,
        }
    }

    /// Returns an `OooStep` that stores nothing, because it treats every sample as too far in the future.
    pub(crate) fn refusing(core: &'a Core, tenant: &'a Tenant, mut acceptable: Acceptable) -> Self {
        acceptable.max = Timestamp::MIN;
        Self::new(core, tenant, acceptable, None, 0)
    }

    /// Checks a sample that is not newer than its series' newest sample, and stores it if it is new and acceptable.
    pub(crate) fn sample(&mut self, shard: &mut Shard, row: usize, at: Timestamp, value: OooValue) -> Judged {
        match known(shard, row, at, &value) {
            Some(verdict) => Judged::Verdict(verdict),
            None => self.absent(shard, row, at, value),
        }
    }

    fn absent(&mut self, shard: &mut Shard, row: usize, at: Timestamp, value: OooValue) -> Judged {
        let Acceptable {
            min,
            max,
            ooo_window_ms,
            ..
        } = self.acceptable;
        let newest = shard.hot[row].last_at;
        // The out-of-order window is measured from this series' newest sample, so a fast clock in another series
        // rejects nothing. The second pass skips the check: newer samples of the same batch are stored by then, and
        // must not push earlier ones out of the window.
        let is_outside_window = at > newest || at < self.acceptable.oldest_out_of_order(newest);
        if self.read_until.is_none() && is_outside_window && at < self.oldest_backfill() {
            let reason = match ooo_window_ms {
                0 if at >= min => Reason::OutOfOrder,
                _ => Reason::TooOld,
            };
            return Judged::Open {
                verdict: Verdict::Rejected(reason),
                storable: false,
            };
        }
        if at > max {
            return Judged::Verdict(Verdict::Rejected(Reason::TooFarInFuture));
        }
        if self.may_be_in_a_block(at) {
            return Judged::Open {
                verdict: Verdict::Rejected(Reason::OutOfOrder),
                storable: true,
            };
        }
        // A cut or replay decodes all out-of-order samples of a series at once, and decoded histograms are up to 64
        // times larger. Their decoded size is therefore limited.
        let is_too_long = matches!(value.plain(), Plain::Histogram(_))
            && shard.ooo_decodes_beyond(row, &value, self.core.env.memory().share(Consumer::Backfill));
        if !self.has_room(at, is_too_long) {
            self.refused = true;
            return Judged::Verdict(Verdict::Rejected(Reason::OutOfOrder));
        }
        self.encoder.push(shard.hot[row].number, at, &value);
        // Advance the series' newest timestamp if needed: no out-of-order sample may be newer than it.
        shard.catch_up(row, at, None);
        let before = self.core.head.ooo_bytes();
        shard.insert_ooo(row, at, value);
        if let Some(room) = &mut self.room {
            room.bytes = (room.bytes + self.core.head.ooo_bytes()).saturating_sub(before);
        }
        self.taken.push(at);
        Judged::Verdict(Verdict::Written)
    }

    fn oldest_backfill(&mut self) -> Timestamp {
        let expired_before = || self.core.expired_before(self.tenant, self.acceptable.now);
        let expired_before = *self.expired_before.get_or_insert_with(expired_before);
        self.acceptable.backfill_from.max(expired_before)
    }

    /// Returns whether the limits allow storing a sample at `at`. `is_too_long` means that its series has too many
    /// out-of-order histograms and must be cut first.
    fn has_room(&mut self, at: Timestamp, is_too_long: bool) -> bool {
        let (core, tenant, now) = (self.core, self.tenant, self.acceptable.now);
        let room = self.room.get_or_insert_with(|| {
            Box::new(Room {
                bytes: core.ooo_memory.held(tenant),
                blocks: self.open_windows + core.blocks.of(tenant, TimeRange::ALL).len(),
                new_blocks: BTreeSet::new(),
                ranges: BlockRanges::new(now, core.expired_before(tenant, now)),
                refusal: None,
                refuses_all: false,
            })
        });
        let is_backfill = self.acceptable.is_backfill(at);
        if room.refusal.is_some() && (is_backfill || room.refuses_all) {
            return false;
        }
        if is_backfill {
            room.new_blocks.insert(room.ranges.start(at));
        }
        let (reason, is_memory) = if is_backfill && room.blocks + room.new_blocks.len() > BACKFILL_WINDOWS_MAX {
            let reason = format!("the tenant has reached the limit of {BACKFILL_WINDOWS_MAX} blocks on this node");
            (reason, false)
        } else if is_too_long {
            core.env.memory().count_refusal(Demand::Backfill);
            let reason = "the histograms of one series would take a tenth of --memory.limit when they are cut";
            (reason.to_owned(), true)
        } else if let Err(reason) = core.ooo_memory.admit(room.bytes, core.head.ooo_bytes(), is_backfill) {
            (reason, true)
        } else {
            return true;
        };
        (room.refusal, room.refuses_all) = (
            Some(Refusal {
                reason,
                is_memory,
                needs_cut: is_too_long,
            }),
            !is_backfill,
        );
        false
    }

    /// Returns whether `at` is in the time range of a local block that has not been searched yet. Under the commit
    /// lock, samples cannot move from the head to a new block, so a sample that is in neither the head nor these blocks
    /// was never stored here.
    fn may_be_in_a_block(&mut self, at: Timestamp) -> bool {
        let unread = self.unread.get_or_insert_with(|| {
            let all = self.core.blocks.of(self.tenant, TimeRange::ALL).into_iter();
            let is_unread = |local: &Arc<LocalBlock>| self.read_until.is_none_or(|read| local.added > u64::from(read));
            let unread = all.filter(is_unread);
            let extend = |max: &mut Timestamp, local: Arc<LocalBlock>| {
                *max = local.range().max.max(*max);
                Some(TimeRange::new(local.range().min, *max))
            };
            unread.scan(Timestamp::MIN, extend).collect()
        });
        let started = &unread[..unread.partition_point(|span| span.min <= at)];
        started.last().is_some_and(|span| span.contains(at))
    }
}

/// Returns the verdict (duplicate or conflict) if the head already has a sample at `at`.
pub(crate) fn known(shard: &Shard, row: usize, at: Timestamp, value: &OooValue) -> Option<Verdict> {
    let same = match (shard.lookup(row, at), value.plain()) {
        (Lookup::Absent, _) => return None,
        (Lookup::Float(known), Plain::Float(bits)) => known == bits,
        (Lookup::Histogram(known), Plain::Histogram(histogram)) => is_same_histogram(&known, histogram),
        _ => false,
    };
    Some(match same {
        true => Verdict::Duplicate,
        false => Verdict::Rejected(Reason::DuplicateTimestamp),
    })
}

/// Inserts an out-of-order sample from the WAL into its series unless it is present. Returns whether it was inserted.
pub(crate) fn restore(shard: &mut Shard, row: usize, at: Timestamp, value: OooValue, tenant: &mut TenantState) -> bool {
    if shard.lookup(row, at) != Lookup::Absent {
        return false;
    }
    shard.insert_ooo(row, at, value);
    tenant.note_chunk(at);
    tenant.newest = tenant.newest.max(at);
    tenant.oldest = tenant.oldest.min(at);
    true
}

/// After replay, drops out-of-order samples that are already in local blocks. The WAL does not record which samples
/// were cut, so the blocks are read. Only blocks with sequence numbers up to `added` can contain such samples.
pub(crate) fn forget_cut(core: &Core, added: u32) {
    let mut open = BTreeMap::<Tenant, Vec<_>>::new();
    for local in core.blocks.all() {
        if local.added <= u64::from(added) && !local.state().is_absorbed() {
            open.entry(local.tenant.clone()).or_default().push(local);
        }
    }
    for (number, shard) in core.head.shards().iter().enumerate() {
        let rows = shard.lock().ooo_rows();
        for row in rows {
            let slot = (number * SHARD_SLOTS + row) as u32;
            let index = core.head.index.read();
            let (labels, tenant) = (index.labels(slot), index.tenant_of(slot).cloned());
            drop(index);
            let (Some(labels), Some(tenant)) = (labels, tenant) else {
                continue;
            };
            let Some(ooo_range) = shard.lock().ooo_span(row) else {
                continue;
            };
            let blocks = open.get(&tenant).map_or(&[][..], Vec::as_slice);
            if !blocks.iter().any(|local| local.range().overlaps(ooo_range))
                && ooo_range.max < shard.lock().hot[row].last_at
            {
                continue;
            }
            let read = shard.lock().read_ooo(row);
            let ooo = match read {
                Ok(ooo) => ooo,
                Err(error) => {
                    tracing::error!(%error, series = %labels, "cannot read out-of-order samples; leaving them unchanged");
                    continue;
                }
            };
            let Some(span) = span(&ooo) else { continue };
            let known = block_on(read_series(blocks, &labels, span)).unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot read a local block; its out-of-order samples may be cut again");
                SampleBuffer::default()
            });
            let mut shard = shard.lock();
            if !known.is_empty() {
                shard.replace_ooo(row, &ooo.without(|at| known.contains(at)));
            }
            keep_newest(&mut shard, row, &ooo);
        }
    }
}

/// Returns the range from the first to the last sample.
fn span(samples: &SampleBuffer) -> Option<TimeRange> {
    let histograms = || samples.histograms.iter().map(|sample| sample.at);
    let times = || samples.timestamps.iter().copied().chain(histograms());
    Some(TimeRange::new(times().min()?, times().max()?))
}

/// Restores the invariant that no out-of-order sample is newer than the series' `last_at`. The invariant breaks if
/// corruption destroyed the newer in-order samples.
fn keep_newest(shard: &mut Shard, row: usize, ooo: &SampleBuffer) {
    let Some(newest) = span(ooo).map(|span| span.max) else {
        return;
    };
    if newest < shard.hot[row].last_at {
        return;
    }
    shard.seal(row);
    let is_histogram = ooo.timestamps.last() != Some(&newest);
    let hot = &mut shard.hot[row];
    hot.last_at = newest;
    if is_histogram {
        hot.flags |= FLAG_HISTOGRAM;
    } else {
        hot.last_bits = ooo.values.last().map_or(0, |value| value.to_bits());
        hot.flags &= !FLAG_HISTOGRAM;
    }
}
