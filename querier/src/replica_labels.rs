//! What deduplication does to the labels of a series, and which replica labels a read has to consider.

use crate::settings::Dedup;
use futures::future::join_all;
use model::{
    label::Labels,
    matcher::Matcher,
    select::{
        Regroup, Select, SelectRequest, SelectResult, Series,
        replicas::{OPERATOR_LABEL, SCRAPER_LABELS, kept_value},
    },
};
use std::sync::Arc;

/// The labels by which series are deduplicated, and whether shards of the Prometheus Operator stay apart.
#[derive(Clone)]
pub(crate) struct ReplicaLabels {
    names: Arc<[String]>,
    keeps_shards: bool,
}

impl ReplicaLabels {
    /// The penalty algorithm merges shards, as Thanos does.
    pub(crate) fn new(names: Arc<[String]>, dedup: Dedup) -> Self {
        let keeps_shards = dedup != Dedup::Penalty && names.iter().any(|name| name == OPERATOR_LABEL);
        Self { names, keeps_shards }
    }

    pub(crate) fn keeps_shards(&self) -> bool {
        self.keeps_shards
    }

    /// Returns the value of [`OPERATOR_LABEL`] that a series keeps.
    pub(crate) fn shard<'a>(&self, labels: &'a Labels) -> Option<&'a str> {
        kept_value(OPERATOR_LABEL, self.keeps_shards.then(|| labels.get(OPERATOR_LABEL))??)
    }

    /// Returns the labels of the series into which the one with `labels` is merged.
    pub(crate) fn merged(&self, labels: &Labels) -> Labels {
        let is_replica = |name: &str| self.names.iter().any(|label| label == name);
        if !labels.iter().any(|(name, _)| is_replica(name)) {
            return labels.clone();
        }
        let shared = labels.without(is_replica);
        match self.shard(labels) {
            Some(shard) => shared.with(OPERATOR_LABEL, shard),
            None => shared,
        }
    }

    /// Applies [`Self::merged`] to a sorted stream; see [`Regroup::without`].
    pub(crate) fn regroup(&self, sorted: bool) -> Regroup {
        let own = self.clone();
        Regroup::reducing(&self.names, sorted, move |labels| own.merged(&labels))
    }

    /// Removes and returns the series of one later shard from `members`, which differ only in replica labels. Returns
    /// `None` once all that are left are replicas of each other. Their order is kept.
    pub(crate) fn take_shard(&self, members: &mut Vec<Series>) -> Option<Vec<Series>> {
        let mut shards = members.iter().map(|member| self.shard(&member.labels));
        let first = shards.next()?;
        let other = shards.find(|shard| *shard != first)?;
        let shard = first.or(other)?.to_owned();
        let is_taken = |member: &mut Series| self.shard(&member.labels) == Some(&shard);
        Some(members.extract_if(.., is_taken).collect())
    }
}

/// Returns those of the labels `names` that the series of `request` may have.
///
/// The default replica labels apply whether or not any sender uses them, and to group by a label, a read must sort and
/// buffer its series. So `source` is asked for them, if all are among `names`. Other labels are assumed to be in use.
pub(crate) async fn in_use(source: &dyn Select, request: &SelectRequest, names: &Arc<[String]>) -> Arc<[String]> {
    if !SCRAPER_LABELS
        .iter()
        .all(|label| names.iter().any(|name| name == label))
    {
        return names.clone();
    }
    let used = async |name: &String| {
        let is_unused = SCRAPER_LABELS.contains(&name.as_str()) && is_absent(source, request, name).await == Ok(true);
        (!is_unused).then(|| name.clone())
    };
    let used = join_all(Vec::from_iter(names.iter().map(used))).await;
    used.into_iter().flatten().collect()
}

/// Returns whether it is certain that no series of `request` has the label `name`.
async fn is_absent(source: &dyn Select, request: &SelectRequest, name: &str) -> SelectResult<bool> {
    if request.blocks.is_empty() {
        let range = request.needed();
        let values = (source.label_values(name.to_owned(), request.matchers.clone(), range, 1)).await?;
        return Ok(values.items.is_empty() && values.warnings.is_empty());
    }
    // A lookup of values would also open the blocks that are assigned to other processes.
    let mut first = request.clone();
    first.matchers.push(Matcher::not_equal(name, ""));
    (first.labels_only, first.sorted, first.limit) = (true, false, 1);
    let mut set = source.select(first).await?;
    Ok(set.next().await.is_none() && set.warnings().is_empty())
}
