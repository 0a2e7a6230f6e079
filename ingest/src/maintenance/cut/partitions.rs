//! Divides the series of a large tenant's cut into partitions of the hash ring, one block for each.
//!
//! The copies of a series are then in blocks of the same partition, whichever members stored them, so that threads and
//! compactors can work on partitions independently. Members need not agree on the number of partitions.

use super::memory::{THREAD_SERIES, Workspace};
use crate::{head::Head, state::Core};
use model::tenant::Tenant;
use storage::block::Partition;

/// The number of series that are hashed per acquisition of the index lock.
const STEP: usize = 32;

/// The number of series from which a member estimates its share of the hash ring, to about 2 %.
const SAMPLED_SERIES: u64 = 1024;

/// A member's share of the hash ring is measured in slices, each identified by this many leading bits.
const SLICE_BITS: u32 = 8;

/// How long after its end a block counts as recent. The next window is cut three hours after that end.
const RECENT_MS: i64 = 6 * 3_600_000;

/// Returns the ascending `slots` of a tenant by partition, without the empty partitions.
pub(super) fn divide(
    core: &Core,
    (tenant_id, tenant): (u32, &Tenant),
    slots: Vec<u32>,
    workspace: &mut Workspace,
) -> Vec<(Partition, Vec<u32>)> {
    let ownership = core.settings.ownership();
    let mut without = ownership.map_or_else(Vec::new, |ownership| ownership.replica_labels());
    without.push("le".to_owned());
    let all = Partition::all(tenant.as_str(), without);
    let bits = match core.settings.partition_series() {
        u64::MAX => 0,
        undivided_max => bits_for(ring_series(core, tenant_id, &all), undivided_max).max(bits_min(core, tenant)),
    };
    if bits == 0 || slots.is_empty() || core.forbids_partitions.as_ref().is_some_and(|forbids| forbids()) {
        return vec![(Partition::default(), slots)];
    }
    let runs = Vec::from_iter(slots.chunks(THREAD_SERIES));
    let indexes = workspace.map(slots.len(), runs, |_, run| {
        let hashes = hashes(&core.head, &all, run).into_iter();
        Vec::from_iter(hashes.map(|hash| (hash >> (u64::BITS - bits)) as u16))
    });
    let mut parts = vec![Vec::new(); 1 << bits];
    for (slot, index) in slots.iter().zip(indexes.into_iter().flatten()) {
        parts[usize::from(index)].push(*slot);
    }
    let parts = (0..).zip(parts).filter(|(_, slots)| !slots.is_empty());
    parts
        .map(|(index, slots)| (all.with_prefix(bits, index), slots))
        .collect()
}

/// Returns the number of partition bits for a tenant. The number of partitions doubles when the series quadruple, so
/// both their number and their size grow sublinearly, and the number rarely changes.
fn bits_for(series: u64, undivided_max: u64) -> u32 {
    let fits = |bits: &u32| series.div_ceil(1 << (2 * bits)) <= undivided_max;
    (0..Partition::BITS_MAX).find(fits).unwrap_or(Partition::BITS_MAX)
}

/// Returns the minimum number of partition bits: one fewer than the tenant's recent blocks have. A head that has only
/// just started to fill would otherwise produce one block that spans all partitions, and force the compactor to merge
/// them all.
fn bits_min(core: &Core, tenant: &Tenant) -> u32 {
    let since = core.env.clock.now().saturating_sub(RECENT_MS);
    let recent = core.partition_bits.as_ref().map(|bits| bits(tenant, since));
    recent.unwrap_or(0).saturating_sub(1)
}

fn hashes(head: &Head, all: &Partition, slots: &[u32]) -> Vec<u64> {
    let (mut hashes, mut hash, mut pairs) = (Vec::with_capacity(slots.len()), all.hasher(), Vec::new());
    for step in slots.chunks(STEP) {
        let index = head.index.read();
        index.prefetch(step.iter().copied());
        for slot in step {
            pairs.clear();
            index.append_pairs(*slot, &mut pairs);
            hashes.push(hash(&pairs, &|symbol| index.text(symbol)));
        }
    }
    hashes
}

/// Estimates the series of a tenant in the whole ring, from how densely those in the head fill their part of the hash
/// ring. Unlike an estimate from the placement, this stays correct for a member that leaves, and after a change of the
/// ring.
fn ring_series(core: &Core, tenant_id: u32, all: &Partition) -> u64 {
    let own = core.head.index.read().tenant_series(tenant_id);
    if own << SLICE_BITS <= core.settings.partition_series() {
        return own;
    }
    let slots = core.head.index.read().tenants()[tenant_id as usize]
        .postings
        .all()
        .clone();
    let sample = Vec::from_iter(slots.iter().step_by(own.div_ceil(SAMPLED_SERIES) as usize));
    own.saturating_mul(spread_out(hashes(&core.head, all, &sample))) / 100
}

/// Estimates how many series the whole hash ring has per hundred series of the set that `hashes` samples. The estimate
/// uses how often two hashes fall into the same slice, so a few series of other members hardly affect it.
fn spread_out(mut hashes: Vec<u64>) -> u64 {
    hashes.sort_unstable();
    hashes.dedup();
    let pairs = |hashes: &[u64]| (hashes.len() * hashes.len().saturating_sub(1)) as u64;
    let slices = hashes.chunk_by(|a, b| (a ^ b) >> (u64::BITS - SLICE_BITS) == 0);
    let close: u64 = slices.map(pairs).sum();
    // A share of more than two thirds counts as the whole ring, so that noise does not change the result.
    let percent = ((100 * close) << SLICE_BITS).checked_div(pairs(&hashes));
    percent.filter(|percent| *percent >= 150).unwrap_or(100)
}

#[cfg(test)]
mod tests {
    use super::*;
    use xxhash_rust::xxh3::xxh3_64;

    #[test]
    fn partitions_double_when_the_series_quadruple() {
        let series = [0, 100_000, 100_001, 400_000, 400_001, 1_000_000_000, u64::MAX];
        assert_eq!(
            series.map(|series| 1 << bits_for(series, 100_000)),
            [1, 1, 2, 2, 4, 128, 4096]
        );
    }

    #[test]
    fn share_of_the_hash_ring_is_estimated_despite_series_of_other_members() {
        let hash = |number: u64| xxh3_64(&number.to_le_bytes());
        for groups in [1, 2, 4, 42] {
            let own = (0..1000).map(|number| hash(number) / groups);
            let percent = spread_out(own.chain((1000..1024).map(hash)).collect());
            assert!((85 * groups..=110 * groups).contains(&percent), "{groups}: {percent}");
        }
        // The buckets of one histogram have the same hash.
        assert_eq!((spread_out(vec![7; 500]), spread_out(Vec::new())), (100, 100));
    }
}
