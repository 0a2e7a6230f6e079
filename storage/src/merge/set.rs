//! Streams the merge of several sorted [`SeriesSet`]s, holding one batch of each input and one of the output.
//!
//! An unsorted input is an error, because it would yield a series twice.

use super::{Conflict, MergedSamples, SeriesMerge, VotedSamples, stragglers::await_responses};
use futures::future::BoxFuture;
use model::{
    error::Warning,
    label::Labels,
    select::{Samples, SelectError, Series, SeriesSet},
};
use std::vec;

/// Series per output batch: large enough to amortize a call, small enough to stream.
const BATCH_SERIES: usize = 512;

/// Total chunk bytes at which an output batch ends, even if it has room for more series.
const BATCH_BYTES: usize = 1 << 20;

/// The policy for an input that fails while the response is streaming.
pub trait OnFailure: Send + Sync {
    /// Handles an error from `input`. `Ok` continues without that input, and `Err` fails the response.
    fn failed(&mut self, input: usize, error: SelectError) -> Result<(), SelectError>;

    /// Returns warnings about the inputs skipped so far.
    fn warnings(&self) -> Vec<Warning>;

    /// Returns a future that completes when the merge should stop waiting for slow inputs, or `None` if the inputs are
    /// required. `missing` lists the inputs that have not responded yet or have just failed.
    fn patience(&self, _missing: &[usize]) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// Shows the parts of a series, each with its input, before they are merged.
    fn merging(&mut self, _parts: &[(usize, Box<dyn Samples>)]) {}

    /// Like [`Self::failed`], for an input abandoned after the grace period.
    fn given_up(&mut self, input: usize) -> Result<(), SelectError> {
        self.failed(input, SelectError::unavailable("timed out"))
    }
}

/// A policy that fails the response on any error.
pub struct FailAlways;

impl OnFailure for FailAlways {
    fn failed(&mut self, _input: usize, error: SelectError) -> Result<(), SelectError> {
        Err(error)
    }

    fn warnings(&self) -> Vec<Warning> {
        Vec::new()
    }
}

/// Merges sorted series sets. Series with equal labels become one, with the union of their samples.
pub struct MergedSet<F: OnFailure> {
    inputs: Vec<Input>,
    /// The number of inputs, counted from the first, that belong to one process. Together they get one vote when sample
    /// values conflict.
    local_count: usize,
    /// The index of the first input that reads a part of the bucket, and the number of processes that can read the
    /// bucket.
    shares: Option<(usize, usize)>,
    merge: SeriesMerge<Part>,
    /// The last merged series. It is held back because an input may continue it in its next batch.
    pending: Option<(Labels, Vec<Part>)>,
    on_failure: F,
    warnings: Vec<Warning>,
    /// The blocks queried by the inputs that have ended.
    blocks: Vec<String>,
    /// Number of series that the limit still allows.
    left: usize,
    /// Chunk bytes of the batch that is being made.
    batch_bytes: usize,
    done: bool,
}

/// The index of an input, and that input's samples of one series.
type Part = (usize, Box<dyn Samples>);

struct Input {
    /// The input's series set; `None` once it has ended or failed.
    set: Option<Box<dyn SeriesSet>>,
    batch: vec::IntoIter<Series>,
    /// Whether the input's next series is in the merge heap.
    has_head: bool,
}

impl Input {
    /// Takes the next series of the current batch. If it sorts before `previous`, the input is dropped and reported as
    /// failed.
    fn advance(
        &mut self,
        index: usize,
        previous: Option<&Labels>,
        on_failure: &mut impl OnFailure,
    ) -> Result<Option<(Labels, Part)>, SelectError> {
        let mut next = self.batch.next();
        if let Some(previous) = previous
            && let Some(series) = next.take_if(|series| series.labels < *previous)
        {
            self.set = None;
            let text = format!("series are not sorted: {} came after {previous}", series.labels);
            on_failure.failed(index, SelectError::corrupt(text))?;
        }
        self.has_head = next.is_some();
        Ok(next.map(|series| (series.labels, (index, series.samples))))
    }

    /// Whether the merge must wait for this input's next batch.
    fn is_drained(&self) -> bool {
        !self.has_head && self.set.is_some()
    }
}

impl<F: OnFailure> MergedSet<F> {
    /// Merges the sorted `sets`, preferring earlier ones in a conflict. `None` is an input that has already failed. A
    /// `limit` of 0 means unlimited.
    pub fn new(sets: Vec<Option<Box<dyn SeriesSet>>>, limit: usize, on_failure: F) -> Self {
        let inputs: Vec<Input> = sets
            .into_iter()
            .map(|set| Input {
                set,
                batch: Vec::new().into_iter(),
                has_head: false,
            })
            .collect();
        Self {
            merge: SeriesMerge::default(),
            local_count: inputs.len(),
            shares: None,
            inputs,
            pending: None,
            on_failure,
            warnings: Vec::new(),
            blocks: Vec::new(),
            left: if limit == 0 { usize::MAX } else { limit },
            batch_bytes: 0,
            done: false,
        }
    }

    /// Declares that the first `local_count` inputs belong to one process, and that every other input is a separate
    /// process. Conflicting values are then resolved by a majority of processes.
    pub fn of_processes(mut self, local_count: usize) -> Self {
        self.local_count = local_count;
        self
    }

    /// Declares that the inputs from index `first` on each read a different subset of one bucket, to which `gateways`
    /// processes have access. Each earlier input is the local data of one process, unless [`Self::of_processes`] groups
    /// some. This determines the votes on conflicting samples; see [`VotedSamples`].
    pub fn with_bucket_shares(mut self, first: usize, gateways: usize) -> Self {
        self.shares = Some((first, gateways));
        if self.local_count == self.inputs.len() {
            self.local_count = 0;
        }
        self
    }

    fn join(&self, mut parts: Vec<Part>) -> Box<dyn Samples> {
        let samples = |parts: Vec<Part>| parts.into_iter().map(|(_, samples)| samples).collect();
        let Some((first, gateways)) = self.shares else {
            let local_count = parts.partition_point(|(input, _)| *input < self.local_count);
            return MergedSamples::join_processes(samples(parts), local_count);
        };
        let shares = parts.split_off(parts.partition_point(|(input, _)| *input < first));
        let bucket = (!shares.is_empty()).then(|| MergedSamples::of(samples(shares), Conflict::Majority));
        let others = parts.split_off(parts.partition_point(|(input, _)| *input < self.local_count));
        let own = (!parts.is_empty()).then(|| MergedSamples::join(samples(parts)));
        let local = own.into_iter().chain(others.into_iter().map(|(_, samples)| samples));
        let local = local.map(|samples| (samples, 1));
        VotedSamples::of(local.collect(), bucket, gateways)
    }

    fn has_room(&self, out: &[Series]) -> bool {
        !self.done && out.len() < BATCH_SERIES && self.batch_bytes < BATCH_BYTES
    }

    async fn next_batch(&mut self) -> Result<Vec<Series>, SelectError> {
        let mut out = Vec::new();
        self.batch_bytes = 0;
        while self.has_room(&out) {
            self.fill_heads().await?;
            while !self.inputs.iter().any(Input::is_drained) && self.has_room(&out) {
                self.step(&mut out)?;
            }
        }
        Ok(out)
    }

    /// Takes the next series in label order. If it has the labels of the pending series, it is merged into that;
    /// otherwise the pending series is output and this one takes its place.
    fn step(&mut self, out: &mut Vec<Series>) -> Result<(), SelectError> {
        let (inputs, on_failure) = (&mut self.inputs, &mut self.on_failure);
        let next = (self.merge).next(|index, previous| inputs[index].advance(index, Some(previous), on_failure))?;
        match (&mut self.pending, next) {
            (Some((pending, parts)), Some((labels, more))) if *pending == labels => {
                parts.extend(more);
                parts.sort_by_key(|(input, _)| *input);
            }
            (pending, next) => {
                if let Some((labels, parts)) = std::mem::replace(pending, next) {
                    self.on_failure.merging(&parts);
                    let samples = self.join(parts);
                    self.batch_bytes += samples.held_bytes();
                    out.push(Series { labels, samples });
                    self.left -= 1;
                }
                self.done = self.left == 0 || self.pending.is_none();
            }
        }
        Ok(())
    }

    /// Adds the first series of a new batch to the merge.
    fn begin(&mut self, index: usize, batch: Vec<Series>) -> Result<(), SelectError> {
        let input = &mut self.inputs[index];
        input.batch = batch.into_iter();
        // Check the sort order across batches. The merge pauses while an input waits for its next batch, so `pending`
        // is the last series that this input supplied.
        let previous = self.pending.as_ref().map(|(labels, _)| labels);
        if let Some((labels, part)) = input.advance(index, previous, &mut self.on_failure)? {
            self.merge.push(index, labels, part);
        }
        Ok(())
    }

    /// Concurrently requests the next batch from every input that has no series in the merge heap.
    async fn fill_heads(&mut self) -> Result<(), SelectError> {
        let requests = self.inputs.iter_mut().enumerate().filter(|(_, input)| !input.has_head);
        let requests = requests.filter_map(|(index, input)| input.set.as_mut().map(|set| (index, set)));
        let requests = requests.map(|(index, set)| (index, set.next()));
        let is_failure = |response: &Option<Result<_, _>>| matches!(response, Some(Err(_)));
        let responses = await_responses(requests, is_failure, |missing| self.on_failure.patience(missing));
        for (index, response) in responses.await {
            match response {
                Some(Some(Ok(batch))) => self.begin(index, batch)?,
                Some(None) => self.end(index),
                Some(Some(Err(error))) => {
                    self.end(index);
                    self.on_failure.failed(index, error)?;
                }
                None => {
                    self.inputs[index].set = None;
                    self.on_failure.given_up(index)?;
                }
            }
        }
        Ok(())
    }

    fn end(&mut self, index: usize) {
        if let Some(set) = self.inputs[index].set.take() {
            self.warnings.extend(set.warnings());
            self.blocks.extend(set.blocks());
        }
    }
}

impl<F: OnFailure> SeriesSet for MergedSet<F> {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async move {
            if self.done {
                return None;
            }
            match self.next_batch().await {
                Ok(batch) if batch.is_empty() => None,
                Ok(batch) => Some(Ok(batch)),
                Err(error) => {
                    self.done = true;
                    Some(Err(error))
                }
            }
        })
    }

    fn warnings(&self) -> Vec<Warning> {
        let mut warnings = self.on_failure.warnings();
        warnings.extend(self.warnings.iter().cloned());
        for set in self.inputs.iter().filter_map(|input| input.set.as_ref()) {
            warnings.extend(set.warnings());
        }
        warnings.sort();
        warnings.dedup();
        warnings
    }

    fn blocks(&self) -> Vec<String> {
        let open = self.inputs.iter().filter_map(|input| input.set.as_ref());
        let mut blocks: Vec<String> = open.flat_map(|set| set.blocks()).collect();
        blocks.extend(self.blocks.iter().cloned());
        blocks.sort();
        blocks.dedup();
        blocks
    }
}
