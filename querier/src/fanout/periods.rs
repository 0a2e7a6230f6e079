//! Chooses the times at which a range query is divided, so that one process has nearly all samples of each period.
//!
//! A bad choice only costs transfers: each period is a complete read of its own.

use super::assignment::Offer;
use model::{select::Hints, time::Timestamp};
use std::collections::{BTreeSet, HashSet};

/// Gateways share a long read in periods of this length. It is a multiple of the longest block's, and large enough
/// that reading the windows' overlap twice adds at most a quarter to the requests.
const EPOCH_MS: i64 = 56 * 24 * 3_600_000;

/// A range selector wider than this would overlap too much of the previous epoch.
const WINDOW_MAX_MS: i64 = EPOCH_MS / 8;

/// Returns the ascending times for a read of the `assigned` blocks from the bucket.
pub(super) fn boundaries(offers: &[Offer<'_>], assigned: &HashSet<&str>, hints: &Hints) -> Vec<Timestamp> {
    let catalogs = || offers.iter().map(|offer| offer.catalog);
    let lineage = catalogs().flat_map(|catalog| &catalog.lineage);
    // What is read of downsampled data depends on the range.
    if (lineage.filter(|of| of.resolution > 0)).any(|of| assigned.contains(&*of.block.id)) {
        return Vec::new();
    }
    let blocks = catalogs().flat_map(|catalog| &catalog.bucket_blocks);
    let ranges = Vec::from_iter(
        blocks
            .filter(|block| assigned.contains(&*block.id))
            .map(|block| block.range),
    );
    let mut times = BTreeSet::new();
    let gateways = catalogs().filter(|catalog| !catalog.bucket_blocks.is_empty()).count();
    if gateways > 1 && hints.range_ms <= WINDOW_MAX_MS && hints.lead_ms == 0 {
        times.extend(
            ranges
                .iter()
                .map(|range| range.min.saturating_sub(range.min.rem_euclid(EPOCH_MS))),
        );
        times.pop_first();
    }
    let end = ranges.iter().map(|range| range.max.saturating_add(1)).max();
    if let Some(end) = end
        && catalogs().any(|catalog| catalog.has_local)
    {
        // Receivers usually have the newest blocks too, and stand in for them from the time that all their disks cover.
        let covered = catalogs()
            .filter_map(|catalog| catalog.bucket.as_ref()?.covered_since)
            .max();
        // Where they may not, as after their first start, they still have all samples of the blocks that they hold.
        let held = HashSet::<&str>::from_iter(catalogs().flat_map(|catalog| &catalog.local_blocks).map(String::as_str));
        let blocks = catalogs().flat_map(|catalog| &catalog.bucket_blocks);
        let both = blocks.filter(|block| assigned.contains(&*block.id) && held.contains(&*block.id));
        times.extend(both.map(|block| block.range.min).min());
        times.extend([end, covered.map_or(end, |covered| covered.min(end))]);
    }
    times.into_iter().collect()
}
