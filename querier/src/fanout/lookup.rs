//! Label, exemplar and metadata calls, whose results are lists.

use super::{TenantFanout, failures::Failures};
use crate::merge::{OnFailure as _, exemplar::merge_exemplars};
use futures::future::{BoxFuture, MaybeDone, join_all, maybe_done, select};
use model::{
    matcher::Matcher,
    metadata::Metadata,
    select::{ExemplarSeries, LabelList, LabelQuery, Listed, SelectError, SelectRequest},
    time::TimeRange,
};
use std::{collections::HashSet, pin::pin, time::Duration};

/// How long to wait for the preferred replica's label list before asking the other replicas. If the list arrives in
/// time, the other replicas get its digest, so they need not send an identical list.
const FIRST_LABELS_TIMEOUT: Duration = Duration::from_millis(50);

type LabelCall<'a> = MaybeDone<BoxFuture<'a, Result<LabelList, SelectError>>>;

impl TenantFanout {
    pub(super) async fn labels(self, query: LabelQuery) -> Result<LabelList, SelectError> {
        let mut failures = self.failures_of(&query.matchers, query.range)?;
        let (mut first, known) = self.first_labels(&query).await;
        let call = |source: usize| -> BoxFuture<'_, _> {
            if let Some(mut call) = first[source].take() {
                return Box::pin(async move {
                    (&mut call).await;
                    let output = std::pin::Pin::new(&mut call).take_output();
                    output.expect("a call that has ended has its output")
                });
            }
            let (select, is_replica) = (&*self.selects[source], self.sources[source].replicated);
            let unless = |known| select.distributed()?.labels_unless(&query, known);
            (known.filter(|_| is_replica).and_then(unless)).unwrap_or_else(|| query.clone().run(select))
        };
        let lists = self.call_all(&mut failures, call).await?;
        let mut list = merge(lists, &failures, |lists| merge_labels(lists, query.limit));
        // A label lookup fetches the sources' block lists for one purpose: to drop the warnings about a failing bucket
        // whose data other sources also have.
        let request = SelectRequest {
            labels_only: true,
            ..SelectRequest::new(query.matchers, query.range)
        };
        if !list.warnings.is_empty() && self.needs_catalogs(self.read_of(&request, false)) {
            let mut planned = self.failures_of(&request.matchers, query.range)?;
            if self.fetch_catalogs(&request, None, false, &mut planned).await.is_ok() {
                let replaced = planned.replaced_warnings(&failures);
                list.warnings.retain(|warning| !replaced.contains(warning));
            }
        }
        Ok(list)
    }

    /// Starts the label lookup on the preferred replica. Returns the started calls, indexed by source, and a digest of
    /// their result if it arrived within `FIRST_LABELS_TIMEOUT`.
    async fn first_labels(&self, query: &LabelQuery) -> (Vec<Option<LabelCall<'_>>>, Option<u128>) {
        let mut calls = Vec::from_iter(self.selects.iter().map(|_| None));
        let replicas = (0..calls.len()).filter(|source| self.sources[*source].replicated);
        let preferred = replicas.min_by_key(|source| self.preference(*source, &query.matchers));
        let scans = self.options.scans.as_ref().filter(|_| self.topology.has_replicas());
        let Some((preferred, scans)) = preferred.zip(scans) else {
            return (calls, None);
        };
        // If this process is the preferred replica, call all its sources, so that its label list covers both head and
        // bucket, as those of the other members do.
        let local = 0..self.topology.local_count;
        for source in if local.contains(&preferred) {
            local
        } else {
            preferred..preferred + 1
        } {
            calls[source] = Some(maybe_done(query.clone().run(&*self.selects[source])));
        }
        let timeout = scans.clock().sleep(FIRST_LABELS_TIMEOUT);
        select(pin!(join_all(calls.iter_mut().flatten())), timeout).await;
        let lists = calls.iter_mut().flatten().map(|call| match call {
            MaybeDone::Done(Ok(list)) => Some(&mut list.items),
            _ => None,
        });
        let known = lists.collect::<Option<Vec<_>>>().and_then(|mut lists| {
            let taken = lists.iter_mut().map(|items| std::mem::take(*items)).collect();
            let merged = lists.pop()?;
            *merged = merge_labels(taken, query.limit);
            Some(LabelQuery::digest(merged))
        });
        (calls, known)
    }

    pub(super) async fn all_exemplars(
        self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> Result<Listed<ExemplarSeries>, SelectError> {
        let matchers = if let [sole] = &selectors[..] { &sole[..] } else { &[] };
        let mut failures = self.failures_of(matchers, range)?;
        let call = |source: usize| self.selects[source].exemplars(selectors.clone(), range);
        let lists = self.call_all(&mut failures, call).await?;
        Ok(merge(lists, &failures, |lists| merge_exemplars(joined(lists))))
    }

    pub(super) async fn all_metadata(self, family: Option<String>) -> Result<Listed<Metadata>, SelectError> {
        let mut failures = self.failures_of(&[], TimeRange::ALL)?;
        let call = |source: usize| self.selects[source].metadata(family.clone());
        let lists = self.call_all(&mut failures, call).await?;
        Ok(merge(lists, &failures, |lists| merge_metadata(joined(lists))))
    }
}

/// Merges lists, combining their items with `fold`. The result has the warnings of the lists and of the failed sources.
fn merge<T>(lists: Vec<Option<Listed<T>>>, failures: &Failures, fold: impl FnOnce(Vec<Vec<T>>) -> Vec<T>) -> Listed<T> {
    let (mut items, mut warnings) = (Vec::new(), failures.warnings());
    for list in lists.into_iter().flatten() {
        items.push(list.items);
        warnings.extend(list.warnings);
    }
    warnings.sort();
    warnings.dedup();
    Listed {
        items: fold(items),
        warnings,
    }
}

fn joined<T>(lists: Vec<Vec<T>>) -> Vec<T> {
    let join = |mut all: Vec<T>, mut list: Vec<T>| {
        all.append(&mut list);
        all
    };
    lists.into_iter().reduce(join).unwrap_or_default()
}

/// Merges sorted lists of label names or values, and keeps at most `limit`; 0 means all.
fn merge_labels(mut lists: Vec<Vec<String>>, limit: usize) -> Vec<String> {
    lists.retain(|list| !list.is_empty());
    let (are_several, mut items) = (lists.len() > 1, joined(lists));
    if are_several {
        // The stable sort detects sorted runs, so this is a merge.
        items.sort();
        items.dedup();
    }
    if limit > 0 {
        items.truncate(limit);
    }
    items
}

/// Sorts metadata by family and removes duplicates. Entries of one family keep their order, newest first.
fn merge_metadata(mut entries: Vec<Metadata>) -> Vec<Metadata> {
    entries.sort_by(|a, b| a.family.cmp(&b.family));
    let mut seen = HashSet::with_capacity(entries.len());
    entries.retain(|metadata| seen.insert(metadata.clone()));
    entries
}
