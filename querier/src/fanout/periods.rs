//! Chooses the times at which a range query is divided, so that one process has nearly all samples of each period.
//!
//! A bad choice only costs transfers: each period is a complete read of its own.

use super::assignment::Offer;
use model::{select::SelectRequest, time::Timestamp};
use std::collections::{BTreeSet, HashSet};

/// Long reads are divided among gateways in periods (epochs) of this length. It is a multiple of the longest block
/// duration, and large enough that reading the overlap of range windows twice adds at most a quarter to the requests.
const EPOCH_MS: i64 = 56 * 24 * 3_600_000;

/// A range selector wider than this would overlap too much of the previous epoch.
const WINDOW_MAX_MS: i64 = EPOCH_MS / 8;

/// Returns the ascending times at which to divide a query that reads the `assigned` blocks from the bucket.
pub(super) fn boundaries(offers: &[Offer<'_>], assigned: &HashSet<&str>, request: &SelectRequest) -> Vec<Timestamp> {
    let hints = &request.hints;
    let catalogs = || offers.iter().map(|offer| offer.catalog);
    let lineage = catalogs().flat_map(|catalog| &catalog.lineage);
    // A read of downsampled data is not divided, because the data that it returns depends on its time range.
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
        // Receivers usually have the newest blocks too, and serve them in place of the bucket from the time that all
        // their disks cover.
        let covered = catalogs()
            .filter_map(|catalog| catalog.bucket.as_ref()?.covered_since)
            .max();
        // Even where receivers may not replace the bucket, as after their first start, they have all samples of the
        // blocks that they hold.
        let held = HashSet::<&str>::from_iter(catalogs().flat_map(|catalog| &catalog.local_blocks).map(String::as_str));
        let blocks = catalogs().flat_map(|catalog| &catalog.bucket_blocks);
        let both = blocks.filter(|block| assigned.contains(&*block.id) && held.contains(&*block.id));
        times.extend(both.map(|block| block.range.min).min());
        times.extend([end, covered.map_or(end, |covered| covered.min(end))]);
    }
    // A period also reads the margin before it.
    let margin_ms = request.needed().min.saturating_sub(request.range.min);
    times.into_iter().map(|time| time.saturating_add(margin_ms)).collect()
}
