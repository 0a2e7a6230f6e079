//! Records the time spans in which a change to the served blocks was undone. A data version (the value by which cached
//! query results are validated) then never returns to an earlier value.

use super::remote::RemoteBlock;
use crate::block::replacement::Rule;
use crate::chunk::windows::with_neighbours;
use model::{tenant::Tenant, time::TimeRange};
use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};
use ulid::Ulid;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum number of undone changes tracked per tenant. Beyond it the entries are merged into one, which is safe but
/// invalidates more cached results.
const ENTRIES_MAX: usize = 256;

/// The served blocks of each tenant, and those among them that are replaced.
type Served<'a> = (&'a HashMap<Tenant, Vec<Arc<RemoteBlock>>>, &'a HashSet<Ulid>);

/// For each tenant, the time spans in which a change was undone, each with a number that is mixed into the data version
/// of that span.
#[derive(Default, Clone)]
pub(super) struct Reversals(HashMap<Tenant, Vec<(TimeRange, u64)>>);

/// Returns the time range in which the block can affect a query result, including the neighbouring downsampling
/// windows.
pub(super) fn reach(block: &RemoteBlock) -> TimeRange {
    with_neighbours(block.meta().range(), block.meta().resolution())
}

impl Reversals {
    pub(super) fn of(&self, tenant: &Tenant) -> Vec<(TimeRange, u64)> {
        match tenant.is_all() {
            true => self.0.values().flatten().copied().collect(),
            false => self.0.get(tenant).cloned().unwrap_or_default(),
        }
    }

    /// Compares the served blocks `before` and `now`, and records the time ranges in which an earlier change was
    /// undone. New blocks, compactions and new deletions undo nothing, so they add no entry. Only the tenants that
    /// are still loaded are compared.
    pub(super) fn after(
        mut self,
        (before, was_replaced): Served<'_>,
        (now, is_replaced): Served<'_>,
        is_loaded: impl Fn(&Tenant) -> bool,
    ) -> Self {
        for (tenant, old_blocks) in before.iter().filter(|(tenant, _)| is_loaded(tenant)) {
            let new_blocks = now.get(tenant).map_or(&[][..], Vec::as_slice);
            let by_id: HashMap<Ulid, &RemoteBlock> = new_blocks.iter().map(|new| (new.ulid(), &**new)).collect();
            for old in old_blocks {
                let (id, deletions) = (old.ulid(), old.deletions.selectors());
                let succeeds = |new: &Arc<RemoteBlock>| Rule::DataVersion.replaces(new.ancestry(), old.ancestry());
                let is_forward = match by_id.get(&id) {
                    Some(new) => {
                        (is_replaced.contains(&id) || !was_replaced.contains(&id))
                            && new.visible == old.visible
                            && new.deletions.selectors().starts_with(deletions)
                    }
                    None => was_replaced.contains(&id) || new_blocks.iter().any(succeeds),
                };
                if !is_forward {
                    self.add(tenant, id, reach(old));
                }
            }
        }
        self
    }

    fn add(&mut self, tenant: &Tenant, block: Ulid, span: TimeRange) {
        let entries = self.0.entry(tenant.clone()).or_default();
        let earlier = entries.iter().filter(|(other, _)| other.overlaps(span));
        let seed = earlier.fold(0u64, |sum, (_, number)| sum.wrapping_add(*number));
        entries.push((span, xxh3_64_with_seed(&block.to_bytes(), seed)));
        if entries.len() > ENTRIES_MAX {
            let join = |(a, sum): (TimeRange, u64), (b, number): (TimeRange, u64)| {
                let hull = TimeRange::new(a.min.min(b.min), a.max.max(b.max));
                (hull, xxh3_64_with_seed(&number.to_le_bytes(), sum))
            };
            *entries = Vec::from_iter(entries.iter().copied().reduce(join));
        }
    }
}
