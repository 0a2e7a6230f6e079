//! Data versions: hashes of the served blocks, with which the query result cache validates its entries.

use super::{Gateway, remote::RemoteBlock, reversals::reach};
use model::{tenant::Tenant, time::TimeRange};
use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};

impl Gateway {
    /// Returns, for each range, a hash of the tenant's blocks in it with their labels and pending deletions. Gateways
    /// with the same view of the bucket return the same hashes, unless one of them saw a change that was later
    /// reverted. Returns `None` while the bucket is failing or blocks in the ranges are missing.
    pub fn data_versions(&self, tenant: &Tenant, ranges: &[TimeRange]) -> Option<Vec<u64>> {
        let (shared, state) = (&self.shared, self.shared.state());
        let Some(hull) = ranges
            .iter()
            .copied()
            .reduce(|a, b| TimeRange::new(a.min.min(b.min), a.max.max(b.max)))
        else {
            return Some(Vec::new());
        };
        if !shared.is_current(&state) || !state.warnings(tenant, hull).is_empty() {
            return None;
        }
        let hash = |block: &Arc<RemoteBlock>| {
            let mut hasher = DefaultHasher::new();
            (block.ulid(), state.replaced.contains(&block.ulid()), &block.visible).hash(&mut hasher);
            for (matchers, range) in block.deletions.selectors() {
                (range.min, range.max, matchers.len()).hash(&mut hasher);
                for matcher in matchers {
                    (&*matcher.name, matcher.op.as_str(), &*matcher.value).hash(&mut hasher);
                }
            }
            (reach(block), hasher.finish())
        };
        let blocks = state.of(tenant).iter();
        let mut blocks = Vec::from_iter(blocks.filter(|block| reach(block).overlaps(hull)).map(hash));
        blocks.extend(state.reversals.of(tenant));
        let version = |range: &TimeRange| {
            let overlapping = blocks.iter().filter(|(span, _)| span.overlaps(*range));
            overlapping.fold(0, |sum: u64, (_, hash)| sum.wrapping_add(*hash))
        };
        Some(ranges.iter().map(version).collect())
    }
}
