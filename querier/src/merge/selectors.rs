//! Reads the union of several selectors.

use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future::BoxFuture};
use model::{
    matcher::Matcher,
    quota,
    select::{LabelList, ReadySet, Select, SelectError, SelectRequest, Series, SeriesSet},
    time::TimeRange,
};
use storage::merge::{FailAlways, MergedSet};

type Opening<'a> = BoxFuture<'a, Result<Box<dyn SeriesSet>, SelectError>>;

/// The maximum number of selectors of one request that are looked up at the same time.
const SELECTORS_AT_ONCE: usize = 8;

/// Maximum number of selectors in one request that are streamed; the rest are buffered. An unread stream occupies a
/// slot at its source, so too many streams could block each other.
const STREAMS_MAX: usize = 4;

/// Returns the values of the label `name`, or label names, over all selectors, with at most `limit` per selector. No
/// selector means all series.
pub(crate) async fn list_names(
    select: &dyn Select,
    name: Option<String>,
    mut selectors: Vec<Vec<Matcher>>,
    range: TimeRange,
    limit: usize,
) -> Result<LabelList, SelectError> {
    if selectors.is_empty() {
        selectors.push(Vec::new());
    }
    let fetch = |matchers| match &name {
        Some(name) => select.label_values(name.clone(), matchers, range, limit),
        None => select.label_names(matchers, range, limit),
    };
    Ok(union(run_bounded(selectors.into_iter().map(fetch).collect()).await?))
}

/// Runs `calls`, at most `SELECTORS_AT_ONCE` at a time, and returns their results in order.
async fn run_bounded<T>(calls: Vec<BoxFuture<'_, Result<T, SelectError>>>) -> Result<Vec<T>, SelectError> {
    futures::stream::iter(calls)
        .buffered(SELECTORS_AT_ONCE)
        .try_collect()
        .await
}

/// Merges sorted lists; a single list is returned unchanged.
fn union(mut lists: Vec<LabelList>) -> LabelList {
    let mut all = lists.pop().unwrap_or_default();
    if lists.is_empty() {
        return all;
    }
    for list in lists {
        all.items.extend(list.items);
        all.warnings.extend(list.warnings);
    }
    all.items.sort();
    all.items.dedup();
    all
}

/// Returns the sorted union of the series that the requests select.
pub(crate) async fn select_any(
    select: &dyn Select,
    requests: impl Iterator<Item = SelectRequest>,
) -> Result<Box<dyn SeriesSet>, SelectError> {
    let open = |request| async move { select.select(request).await }.boxed();
    merge_sets(requests.map(open).collect()).await
}

/// Opens sorted sets and returns their sorted union.
pub(crate) async fn merge_sets(mut buffered: Vec<Opening<'_>>) -> Result<Box<dyn SeriesSet>, SelectError> {
    let streamed = buffered.split_off(buffered.len().saturating_sub(STREAMS_MAX));
    let mut sets = run_bounded(buffered.into_iter().map(|set| read_all(set).boxed()).collect()).await?;
    sets.extend(run_bounded(streamed).await?);
    match sets.pop() {
        Some(lone) if sets.is_empty() => Ok(lone),
        last => {
            sets.extend(last);
            Ok(Box::new(MergedSet::new(
                sets.into_iter().map(Some).collect(),
                0,
                FailAlways,
            )))
        }
    }
}

/// Reads all series of `set` into memory, which stays charged until the read ends.
async fn read_all(set: Opening<'_>) -> Result<Box<dyn SeriesSet>, SelectError> {
    let (mut set, mut all) = (set.await?, Vec::new());
    while let Some(batch) = set.next().await {
        let batch = batch?;
        let bytes =
            |series: &Series| 2 * (size_of::<Series>() + series.labels.text_len()) + series.samples.held_bytes();
        quota::hold(batch.iter().map(bytes).sum())?;
        all.extend(batch);
    }
    Ok(Box::new(ReadySet::remade(all, &*set)))
}
