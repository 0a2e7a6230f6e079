//! The sorted merge: sources stream their series in label order.
//!
//! The merge fails unless each source confirms that it read the blocks that it promised or was assigned.

use super::{
    TenantFanout,
    assignment::{Assignment, Input},
    failures::Failures,
};
use crate::merge::{MergedSet, OnFailure};
use futures::future::{BoxFuture, join, try_join_all};
use model::{
    error::Warning,
    select::{Samples, SelectError, SelectRequest, SelectResult, Series, SeriesSet, SetLayer},
};

type Opened = Result<Box<dyn SeriesSet>, SelectError>;

impl TenantFanout {
    /// Merges all matching series of every source, without dividing blocks among the sources. With `needs_order`
    /// the series are sorted even if the request does not ask for that.
    pub(super) async fn merge_everything(&self, request: &SelectRequest, needs_order: bool) -> Opened {
        let failures = self.failures_of(&request.matchers, request.needed())?;
        let everything = Assignment::everything(&self.topology);
        // Only the full merge applies the rule that a store gateway has no vote if a receiver has a copy.
        if !needs_order && self.topology.can_join(request) && !everything.inputs.iter().any(|input| input.is_share) {
            return self.merge_unless_alone(request, failures).await;
        }
        self.merge(request, &everything, failures).await
    }

    /// Opens the sorted merge for `assignment`. `failures` has the sources that already failed when asked for their
    /// lists of blocks.
    pub(super) async fn merge(
        &self,
        request: &SelectRequest,
        assignment: &Assignment,
        mut failures: Failures,
    ) -> Opened {
        let (request, inputs) = (&sorted(request), &assignment.inputs);
        let open = async |input: &Input| {
            let mut set = self.open(input.source, input.request(request)).await?;
            if !input.names_blocks() {
                return Ok(set);
            }
            // A source reports its blocks with its first response.
            let first = set.next().await.transpose()?;
            Ok(Peeked(first).around(set))
        };
        let (needed, others): (Vec<_>, Vec<_>) = inputs.iter().partition(|input| input.is_needed());
        let others = others.into_iter().map(|input| (input.source, open(input)));
        let others = self.call_some(&mut failures, others.collect());
        let (others, needed) = join(others, try_join_all(Vec::from_iter(needed.into_iter().map(open)))).await;
        let (mut others, mut needed) = (others?, needed?.into_iter());
        let sets = Vec::from_iter(inputs.iter().map(|input| match input.is_needed() {
            true => needed.next(),
            false => others[input.source].take(),
        }));
        for (input, set) in inputs.iter().zip(&sets).filter(|(input, _)| input.names_blocks()) {
            set.iter().try_for_each(|set| input.verify(&set.blocks()))?;
        }
        let sources = inputs.iter().map(|input| (!input.is_needed()).then_some(input.source));
        let on_failure = ByInput(sources.collect(), failures);
        let voters = inputs.partition_point(|input| !input.is_share);
        let local_count = inputs[..voters].partition_point(|input| input.source < self.topology.local_count);
        let merged = MergedSet::new(sets, request.limit, on_failure).of_processes(local_count);
        Ok(Box::new(match voters < inputs.len() {
            true => merged.with_bucket_shares(voters, assignment.bucket_votes),
            false => merged,
        }))
    }

    /// Merges all sources, but skips sorting if only the first has series. This matters because the first source reads
    /// the head, which is costly to sort.
    async fn merge_unless_alone(&self, request: &SelectRequest, mut failures: Failures) -> Opened {
        let ordered = &sorted(request);
        let peek = async |source: usize| {
            let mut set = self.open(source, ordered.clone()).await?;
            let first = set.next().await.transpose()?;
            let is_empty = first.is_none() && set.warnings().is_empty();
            Ok((Peeked(first).around(set), is_empty))
        };
        let others = (1..self.selects.len()).map(|source| (source, peek(source)));
        let others = self.call_some(&mut failures, others.collect()).await?;
        if others[1..]
            .iter()
            .all(|other| other.as_ref().is_some_and(|(_, is_empty)| *is_empty))
        {
            return self.read_first(request, failures).await;
        }
        let mut sets = Vec::from_iter(others.into_iter().map(|other| Some(other?.0)));
        match self.open(0, ordered.clone()).await {
            Ok(set) => sets[0] = Some(set),
            Err(error) => failures.failed(0, error)?,
        }
        let merged = MergedSet::new(sets, request.limit, failures);
        Ok(Box::new(merged.of_processes(self.topology.local_count)))
    }

    /// Returns the first source's response without merging, for a read in which no other source has series.
    pub(super) async fn read_first(&self, request: &SelectRequest, mut failures: Failures) -> Opened {
        match self.open(0, request.clone()).await {
            Ok(set) => Ok(FirstSource(failures).around(set)),
            Err(error) => {
                failures.failed(0, error)?;
                Ok(Box::new(MergedSet::new(Vec::new(), 0, failures)))
            }
        }
    }

    async fn open(&self, source: usize, request: SelectRequest) -> Opened {
        let probe = self.trace.source(source);
        Ok(probe.set(probe.run(self.selects[source].select(request)).await?))
    }
}

fn sorted(request: &SelectRequest) -> SelectRequest {
    SelectRequest {
        sorted: true,
        ..request.clone()
    }
}

/// Attributes the failure of a merge input to its source. An input that is the only reader of some blocks has no source
/// index (`None`), so its failure fails the whole merge.
struct ByInput(Vec<Option<usize>>, Failures);

impl OnFailure for ByInput {
    fn failed(&mut self, input: usize, error: SelectError) -> Result<(), SelectError> {
        match self.0[input] {
            Some(source) => self.1.failed(source, error),
            None => Err(error),
        }
    }

    fn warnings(&self) -> Vec<Warning> {
        self.1.warnings()
    }

    fn merging(&mut self, parts: &[(usize, Box<dyn Samples>)]) {
        if !self.1.failed.is_empty() {
            let sources = self.1.sources.clone();
            let copies = parts
                .iter()
                .filter(|(input, _)| self.0[*input].is_some_and(|source| sources[source].replicated));
            self.1.check_votes(copies.map(|(_, samples)| (&**samples, 1)));
        }
    }

    fn patience(&self, missing: &[usize]) -> Option<BoxFuture<'static, ()>> {
        let sources = missing.iter().map(|input| self.0[*input]);
        self.1.patience(&sources.collect::<Option<Vec<_>>>()?)
    }

    fn given_up(&mut self, input: usize) -> Result<(), SelectError> {
        self.0[input].map_or(Ok(()), |source| self.1.given_up(source))
    }
}

/// Puts back the first batch of a response.
struct Peeked(Option<Vec<Series>>);

impl SetLayer for Peeked {
    async fn on_next(&mut self, inner: &mut Box<dyn SeriesSet>) -> Option<SelectResult<Vec<Series>>> {
        match self.0.take() {
            Some(batch) => Some(Ok(batch)),
            None => inner.next().await,
        }
    }

    fn buffered(&self) -> usize {
        self.0.as_ref().map_or(0, Vec::len)
    }
}

struct FirstSource(Failures);

impl SetLayer for FirstSource {
    const PERMITS_DEFERRING: bool = true;

    async fn on_next(&mut self, inner: &mut Box<dyn SeriesSet>) -> Option<SelectResult<Vec<Series>>> {
        match inner.next().await? {
            Ok(batch) => Some(Ok(batch)),
            Err(error) => self.0.failed(0, error).err().map(Err),
        }
    }

    fn on_warnings(&self, inner: Vec<Warning>) -> Vec<Warning> {
        [self.0.warnings(), inner].concat()
    }
}
