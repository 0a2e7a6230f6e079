//! Shares the memory for out-of-order samples and backfill among tenants.
//!
//! A tenant may hold a multiple of what is still free. So one tenant alone can use most of the memory, and there is
//! always room for a tenant that holds little.

use crate::{head::Head, lock::Mutex};
use model::{
    memory::{Budget, Charge, Consumer, Demand},
    tenant::Tenant,
};
use std::{collections::BTreeMap, sync::Arc};
use tokio::sync::Notify;

/// A tenant's out-of-order samples may use up to this multiple of the out-of-order memory that is still free: 3 for
/// backfill, 7 for live senders. A lone tenant can thus use three quarters or seven eighths of the limit, respectively.
const BACKFILL_MULTIPLE: usize = 3;
const OUT_OF_ORDER_MULTIPLE: usize = 7;

/// The maximum number of bytes that are reserved in the memory budget at once, in advance of the samples that will use
/// them.
const STEP_BYTES: usize = 64 << 10;

/// A tenant's use of the out-of-order memory.
#[derive(Debug, Clone, Default)]
struct Held {
    bytes: usize,
    /// Whether the tenant was refused for lack of memory since the last cut.
    is_starved: bool,
    needs_cut: bool,
    /// The reason for the last refusal of the tenant's out-of-order samples.
    refusal: Option<String>,
}

/// How urgently a tenant's two-hour windows must be cut to free memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// Cut the two-hour windows that have ended, and do not wait for late samples.
    Early,
    /// Like `Early`, but if no two-hour window has ended, cut the unfinished ones.
    Now,
    /// Cut every window.
    All,
}

/// The memory of all out-of-order samples.
pub(crate) struct OooMemory {
    limit: usize,
    charge: Charge,
    tenants: Mutex<BTreeMap<Tenant, Held>>,
    /// Notified when a cut should not wait for the next round.
    pub(crate) pressure: Notify,
}

impl OooMemory {
    /// Limits the memory to `limit` bytes, and to the budget's share for backfill.
    pub(crate) fn new(budget: &Arc<Budget>, limit: usize) -> Self {
        Self {
            limit: limit.min(budget.share(Consumer::Backfill)),
            charge: budget.charge(Consumer::Backfill),
            tenants: Mutex::default(),
            pressure: Notify::new(),
        }
    }

    /// Returns the bytes of out-of-order samples that a tenant has in the head.
    pub(crate) fn held(&self, tenant: &Tenant) -> usize {
        self.tenants.lock().get(tenant).map_or(0, |held| held.bytes)
    }

    /// Reserves memory for another sample of a tenant that holds `own` of the `used` bytes. On failure, returns a
    /// description of the limit.
    pub(crate) fn admit(&self, own: usize, used: usize, is_backfill: bool) -> Result<(), String> {
        let (budget, free) = (self.charge.budget(), self.limit.saturating_sub(used));
        let fits = match is_backfill {
            true => own / BACKFILL_MULTIPLE < free && free > self.limit / 16,
            false => own / OUT_OF_ORDER_MULTIPLE < free,
        };
        if !fits {
            budget.count_refusal(Demand::Backfill);
            return Err(format!(
                "the tenant holds {own} bytes of such samples, which is its share of the node's limit of {} bytes \
                 (a tenth of --memory.limit, at most 1 GiB)",
                self.limit
            ));
        }
        let charged = self.charge.bytes();
        if used < charged {
            return Ok(());
        }
        // While a tenant has few out-of-order samples, give them the memory priority of a normal write. A live sender
        // retries its whole request, so refusing them would also hold up its current samples.
        let demand = match is_backfill || own > self.limit / 64 {
            true => Demand::Backfill,
            false => Demand::Write,
        };
        self.charge.grow(used - charged);
        let grown = self.charge.try_grow(demand, STEP_BYTES.min(free));
        grown.map_err(|error| error.to_string())
    }

    /// Records the `bytes` that a tenant holds after a commit and any `refusal`, and requests a cut if memory is short.
    /// `used` is the total of all tenants.
    pub(crate) fn settle(&self, tenant: &Tenant, bytes: usize, used: usize, refusal: Option<Refusal>) {
        let mut tenants = self.tenants.lock();
        let held = tenants.entry(tenant.clone()).or_default();
        held.bytes = bytes;
        if refusal.is_some() || used >= self.limit / 2 {
            self.pressure.notify_one();
        }
        if let Some(refusal) = refusal {
            held.is_starved |= refusal.is_memory;
            held.needs_cut |= refusal.needs_cut;
            held.refusal = Some(refusal.reason);
        }
    }

    /// Returns a description of the limit that last refused the tenant's samples, if that happened in this or the
    /// previous maintenance round.
    pub(crate) fn refusal(&self, tenant: &Tenant) -> Option<String> {
        self.tenants.lock().get(tenant)?.refusal.clone()
    }

    /// Returns whether out-of-order memory must be freed soon: half of the limit is used, or a tenant was refused for
    /// lack of memory.
    pub(crate) fn is_short(&self, head: &Head) -> bool {
        head.ooo_bytes() >= self.limit / 2 || self.tenants.lock().values().any(|held| held.is_starved)
    }

    /// Returns the tenants whose windows should be cut early to free out-of-order memory. Tenants that use little of it
    /// are left out, or they would get many tiny blocks.
    pub(crate) fn urgent(&self, head: &Head) -> BTreeMap<Tenant, Urgency> {
        if !self.is_short(head) {
            return BTreeMap::new();
        }
        let tenants = self.tenants.lock();
        let least = (head.ooo_bytes() / tenants.len().max(1) / 2).max(1);
        let urgency = |held: &Held| match held.needs_cut || (held.is_starved && held.bytes >= self.limit / 8) {
            true => Urgency::Now,
            false => Urgency::Early,
        };
        let large = tenants.iter().filter(|(_, held)| held.bytes >= least || held.needs_cut);
        large.map(|(tenant, held)| (tenant.clone(), urgency(held))).collect()
    }

    /// Recounts each tenant's out-of-order bytes in the head. Call it after samples were added or removed other than by
    /// a commit.
    pub(crate) fn recount(&self, head: &Head) {
        let mut by_id = BTreeMap::<u32, usize>::new();
        for shard in head.shards() {
            shard.lock_fair().count_ooo(&mut by_id);
        }
        let index = head.index.read();
        let named = |(id, bytes): (u32, usize)| Some((index.tenants().get(id as usize)?.tenant.clone(), bytes));
        let measured: BTreeMap<Tenant, usize> = by_id.into_iter().filter_map(named).collect();
        drop(index);
        let mut tenants = self.tenants.lock();
        tenants.retain(|tenant, held| {
            let bytes = measured.get(tenant).copied().unwrap_or(0);
            // A tenant that was refused for lack of memory keeps `is_starved` until at least half of its out-of-order
            // bytes were freed.
            let was_starved = held.is_starved;
            held.is_starved &= bytes > held.bytes / 2;
            held.needs_cut = false;
            held.bytes = bytes;
            bytes > 0 || was_starved
        });
        for (tenant, bytes) in measured {
            tenants.entry(tenant).or_default().bytes = bytes;
        }
        self.charge.set(head.ooo_bytes());
    }
}

/// Why a commit did not store all out-of-order samples.
pub(crate) struct Refusal {
    pub(crate) reason: String,
    pub(crate) is_memory: bool,
    /// Whether the tenant's out-of-order samples are refused until those that it already has are cut, even if they use
    /// little memory.
    pub(crate) needs_cut: bool,
}
