//! The hash join: matches up the copies of a series from different sources by a hash of its labels, so no source has to
//! sort its series or build labels that the query does not use.

use super::{Pending, TenantFanout, observed::Probe};
use crate::merge::OnFailure as _;
use futures::future::{BoxFuture, join_all};
use model::{
    error::Warning,
    select::{IdentifiedBatch, IdentifiedSet, SelectError, SelectRequest, SeriesSet},
};
use std::hash::{BuildHasher as _, RandomState};
use storage::merge::hash_join::HashJoin;

impl TenantFanout {
    /// Joins the sources by series identity. Returns `None` if a source has no identities or the table would be too
    /// large.
    pub(super) async fn join(&self, request: &SelectRequest) -> Result<Option<Box<dyn SeriesSet>>, SelectError> {
        // Results do not depend on the hash key, so it can be random.
        let key = RandomState::new().hash_one(0);
        let unlimited = SelectRequest {
            limit: 0,
            ..request.clone()
        };
        let call = |source: usize| {
            let call = self.selects[source].select_identified(&unlimited, key)?;
            Some(open(call, self.trace.source(source)))
        };
        let Some(mut calls) = (0..self.selects.len()).map(call).collect::<Option<Vec<_>>>() else {
            return Ok(None);
        };
        let (mut failures, mut inputs) = (self.failures(request.needed())?, Vec::new());
        let others = join_all(calls.split_off(1)).await;
        // Often only the first source has series, because recent samples are not in the bucket yet. No join is needed
        // then.
        let is_empty = |other: &Opened| other.first.is_none() && other.set.warnings().is_empty();
        if others.iter().all(|other| other.as_ref().is_ok_and(is_empty)) {
            return self.read_first(request, failures).await.map(Some);
        }
        for (source, opened) in join_all(calls).await.into_iter().chain(others).enumerate() {
            match opened {
                Ok(opened) => inputs.push((source, Box::new(opened) as Box<dyn IdentifiedSet>)),
                Err(error) => failures.failed(source, error)?,
            }
        }
        let join = HashJoin::new(inputs, request, failures);
        Ok(join.fits().then(|| Box::new(join) as _))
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

impl IdentifiedSet for Opened {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<IdentifiedBatch, SelectError>>> {
        match self.first.take() {
            Some(batch) => Box::pin(async { Some(Ok(batch)) }),
            None => self.set.next(),
        }
    }

    fn series_max(&self) -> usize {
        (self.set.series_max()).saturating_add(self.first.as_ref().map_or(0, Vec::len))
    }

    fn warnings(&self) -> Vec<Warning> {
        self.set.warnings()
    }

    fn blocks(&self) -> Vec<String> {
        self.set.blocks()
    }
}
