//! The hash join: matches up the copies of a series from different sources by a hash of its labels, so no source has to
//! sort its series or build labels that the query does not use.

use super::{Failures, Pending, TenantFanout, observed::Probe};
use crate::merge::OnFailure as _;
use futures::future::{BoxFuture, join_all};
use model::{
    error::Warning,
    select::{Account, IdentifiedBatch, IdentifiedSet, SelectError, SelectRequest, Series, SeriesSet},
};
use std::{
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
};
use storage::merge::{
    MergedSamples,
    hash_join::{JOINED_SERIES_MAX, JoinTable, hold},
};

/// The batch size for the series left in the table after the last source has ended.
const BATCH_SERIES: usize = 512;

impl TenantFanout {
    /// Joins the sources by series identity. Falls back to a sorted merge if a source has no identities or the result
    /// is too large for the table.
    pub(super) async fn join(&self, request: &SelectRequest) -> Result<Box<dyn SeriesSet>, SelectError> {
        // Results do not depend on the hash key, so it can be random.
        let key = RandomState::new().hash_one(0);
        // Drop the limit here: it counts joined series, so it is applied after the join.
        let unlimited = SelectRequest {
            limit: 0,
            ..request.clone()
        };
        let call = |source: usize| {
            let call = self.selects[source].select_identified(&unlimited, key)?;
            Some(open(call, self.trace.source(source)))
        };
        let merge = || {
            self.trace.add_plan("sorted merge");
            self.merge_everything(request)
        };
        let Some(mut calls) = (0..self.selects.len()).map(call).collect::<Option<Vec<_>>>() else {
            return merge().await;
        };
        let (mut failures, mut sources) = (self.failures(request.needed())?, Vec::new());
        let others = join_all(calls.split_off(1)).await;
        // Often only the first source has series, because recent samples are not in the bucket yet. No join is needed
        // then.
        let is_empty = |other: &Opened| other.first.is_none() && other.set.warnings().is_empty();
        if others.iter().all(|other| other.as_ref().is_ok_and(is_empty)) {
            return self.read_first(request, failures).await;
        }
        for (source, opened) in join_all(calls).await.into_iter().chain(others).enumerate() {
            match opened {
                Ok(opened) => sources.push((source, opened)),
                Err(error) => failures.failed(source, error)?,
            }
        }
        let last = sources.pop();
        let held = sources.iter().map(|(_, source)| source.series_max());
        if held.fold(0, usize::saturating_add) > JOINED_SERIES_MAX {
            drop((sources, last));
            return merge().await;
        }
        Ok(Box::new(JoinedSet {
            held: sources,
            last,
            table: JoinTable::counted(request.account.clone()),
            account: request.account.clone(),
            failures,
            warnings: Vec::new(),
            blocks: Vec::new(),
            left: if request.limit == 0 { usize::MAX } else { request.limit },
        }))
    }
}

/// A source's response, with its first batch already read.
struct Opened {
    first: Option<IdentifiedBatch>,
    set: Box<dyn IdentifiedSet>,
}

async fn open(call: Pending<'_, Box<dyn IdentifiedSet>>, probe: Probe) -> Result<Opened, SelectError> {
    let mut set = probe.identified(probe.run(call).await?);
    let first = set.next().await.transpose()?;
    Ok(Opened { first, set })
}

impl Opened {
    async fn next(&mut self) -> Option<Result<IdentifiedBatch, SelectError>> {
        match self.first.take() {
            Some(batch) => Some(Ok(batch)),
            None => self.set.next().await,
        }
    }

    fn series_max(&self) -> usize {
        self.set
            .series_max()
            .saturating_add(self.first.as_ref().map_or(0, Vec::len))
    }

    /// Reads all batches until the end or an error, and charges them to `account`.
    async fn collect(&mut self, account: Option<&Arc<dyn Account>>) -> (Vec<IdentifiedBatch>, Option<SelectError>) {
        let mut batches = Vec::new();
        loop {
            match self.next().await {
                Some(Ok(batch)) => match hold(account, &batch) {
                    Ok(()) => batches.push(batch),
                    Err(error) => return (batches, Some(error)),
                },
                Some(Err(error)) => return (batches, Some(error)),
                None => return (batches, None),
            }
        }
    }
}

/// The joined series of several sources. All sources but the last are buffered in a table; the last, which may be the
/// largest, is streamed.
struct JoinedSet {
    held: Vec<(usize, Opened)>,
    last: Option<(usize, Opened)>,
    table: JoinTable,
    account: Option<Arc<dyn Account>>,
    failures: Failures,
    /// The warnings of the sources that have ended. `blocks` lists the blocks that those sources read.
    warnings: Vec<Warning>,
    blocks: Vec<String>,
    /// The number of further series that the request's limit allows.
    left: usize,
}

impl JoinedSet {
    async fn fill_table(&mut self) -> Result<(), SelectError> {
        let mut held = std::mem::take(&mut self.held);
        let account = self.account.as_ref();
        let collected = held.iter_mut().map(|(_, source)| source.collect(account));
        let collected = join_all(collected).await;
        // Insert in source order, because earlier sources are preferred.
        for ((index, source), (batches, error)) in held.iter().zip(collected) {
            for (identity, series) in batches.into_iter().flatten() {
                self.table.add(identity, series);
            }
            self.warnings.extend(source.set.warnings());
            self.blocks.extend(source.set.blocks());
            if let Some(error) = error {
                self.failures.failed(*index, error)?;
            }
        }
        Ok(())
    }

    async fn next_batch(&mut self) -> Result<Vec<Series>, SelectError> {
        self.fill_table().await?;
        if let Some((index, source)) = &mut self.last {
            match source.next().await {
                Some(Ok(batch)) => {
                    let joined = batch
                        .into_iter()
                        .map(|(identity, series)| self.table.complete(identity, series, MergedSamples::join));
                    return Ok(joined.collect());
                }
                Some(Err(error)) => self.failures.failed(*index, error)?,
                None => {}
            }
            self.warnings.extend(source.set.warnings());
            self.blocks.extend(source.set.blocks());
            self.last = None;
        }
        let left = std::iter::from_fn(|| self.table.take_left()).take(BATCH_SERIES);
        Ok(left
            .map(|(_, parted)| parted.into_series(MergedSamples::join))
            .collect())
    }
}

impl SeriesSet for JoinedSet {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async move {
            if self.left == 0 {
                return None;
            }
            match self.next_batch().await {
                Ok(mut batch) => {
                    batch.truncate(self.left);
                    self.left -= batch.len();
                    (!batch.is_empty()).then_some(Ok(batch))
                }
                Err(error) => {
                    self.left = 0;
                    Some(Err(error))
                }
            }
        })
    }

    fn warnings(&self) -> Vec<Warning> {
        let mut warnings = self.failures.warnings();
        warnings.extend(self.warnings.iter().cloned());
        let open = self.held.iter().chain(&self.last);
        warnings.extend(open.flat_map(|(_, source)| source.set.warnings()));
        warnings.sort();
        warnings.dedup();
        warnings
    }

    fn blocks(&self) -> Vec<String> {
        let open = self.held.iter().chain(&self.last);
        let open = open.flat_map(|(_, source)| source.set.blocks());
        let mut blocks: Vec<String> = self.blocks.iter().cloned().chain(open).collect();
        blocks.sort();
        blocks.dedup();
        blocks
    }
}
