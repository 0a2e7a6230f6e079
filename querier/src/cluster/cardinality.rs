//! Head statistics over several nodes, counting a replicated series once.
//!
//! The nodes' totals do not reveal how many series are copies, especially after an outage or a ring change. So the
//! label sets of all heads stream through the usual merge, and only the counts per label pair are kept.

use super::topics::HeadTotals;
use crate::status::HeadStats;
use hashbrown::HashMap;
use model::{
    error::Warning,
    label::METRIC_NAME,
    matcher::Matcher,
    select::{Account, Select, SelectError, SelectRequest, SeriesSet},
    time::{TimeRange, Timestamp},
};
use std::sync::Arc;

/// Estimated memory of one label pair, without its text.
const PAIR_BYTES: usize = 64;

/// How far before the current time the request for active series begins, so that it reaches heads that were just cut.
const RECENT_MS: i64 = 5 * 60_000;

/// Computes head statistics from the active series of `source`, whose heads are `heads`. Each top list has at most
/// `limit` entries. Also returns the warnings of `source`.
pub(crate) async fn count(
    source: &dyn Select,
    (heads, now): (&[HeadTotals], Timestamp),
    limit: usize,
    account: Arc<dyn Account>,
) -> Result<(HeadStats, Vec<Warning>), SelectError> {
    let spans = heads.iter().filter_map(|head| head.time);
    let union = |a: (Timestamp, Timestamp), b: (Timestamp, Timestamp)| (a.0.min(b.0), a.1.max(b.1));
    let (min_time, max_time) = spans.clone().reduce(union).unwrap_or_default();
    let recent = heads.first().map(|_| (now - RECENT_MS, now));
    let (from, until) = spans.chain(recent).reduce(union).unwrap_or_default();
    let request = SelectRequest {
        labels_only: true,
        account: Some(account.clone()),
        ..SelectRequest::new(vec![Matcher::not_equal(METRIC_NAME, "")], TimeRange::new(from, until)).active_only()
    };
    let mut set = source.select(request).await?;
    let (series, labels) = count_pairs(&mut *set, &*account).await?;
    let pairs = || {
        let of_name = labels.iter();
        of_name.flat_map(|(name, values)| values.iter().map(move |(value, count)| ((name, value), *count)))
    };
    // Count bytes as Prometheus does: for each series, the lengths of the label's name and value, plus two.
    let bytes = |name: &str, values: &HashMap<String, u64>| {
        let each = values.iter();
        each.map(|(value, count)| count * (name.len() + value.len() + 2) as u64)
            .sum()
    };
    let (copies, chunks) = heads
        .iter()
        .fold((0, 0), |sum, head| (sum.0 + head.series, sum.1 + head.chunks));
    let metrics = labels.get(METRIC_NAME).into_iter().flatten();
    let stats = HeadStats {
        series,
        label_pairs: pairs().count() as u64,
        chunks: (u128::from(chunks) * u128::from(series) / u128::from(copies.max(1))) as u64,
        min_time,
        max_time,
        series_by_metric: top(metrics.map(|(name, count)| (name, *count)), limit, String::clone),
        values_by_label: top(
            labels.iter().map(|(name, values)| (name, values.len() as u64)),
            limit,
            String::clone,
        ),
        bytes_by_label: top(
            labels.iter().map(|(name, values)| (name, bytes(name, values))),
            limit,
            String::clone,
        ),
        series_by_pair: top(pairs(), limit, |(name, value)| format!("{name}={value}")),
    };
    Ok((stats, set.warnings()))
}

/// The number of series by label name and value.
type Pairs = HashMap<String, HashMap<String, u64>>;

/// Counts the series of `set`, in all and by label pair.
pub(crate) async fn count_pairs(set: &mut dyn SeriesSet, account: &dyn Account) -> Result<(u64, Pairs), SelectError> {
    let (mut series, mut labels) = (0u64, Pairs::new());
    while let Some(batch) = set.next().await {
        let mut bytes = 0;
        for one in batch? {
            series += 1;
            for (name, value) in one.labels.iter() {
                let count = labels.entry_ref(name).or_default().entry_ref(value).or_default();
                bytes += if *count == 0 { PAIR_BYTES + value.len() } else { 0 };
                *count += 1;
            }
        }
        account.hold(bytes)?;
    }
    Ok((series, labels))
}

/// Returns the `limit` largest counts, breaking ties by key.
pub(crate) fn top<K: Ord>(
    counts: impl Iterator<Item = (K, u64)>,
    limit: usize,
    name: impl Fn(K) -> String,
) -> Vec<(String, u64)> {
    let mut counts = Vec::from_iter(counts);
    let order = |a: &(K, u64), b: &(K, u64)| b.1.cmp(&a.1).then_with(|| a.0.cmp(&b.0));
    if counts.len() > limit {
        counts.select_nth_unstable_by(limit, order);
        counts.truncate(limit);
    }
    counts.sort_unstable_by(order);
    counts.into_iter().map(|(key, count)| (name(key), count)).collect()
}
