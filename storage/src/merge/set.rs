//! Streams the merge of several sorted [`SeriesSet`]s, holding one batch of each input and one of the output.
//!
//! An unsorted input is an error, because it would yield a series twice.

use super::{Conflict, MergedSamples, SeriesMerge, VotedSamples, stragglers::answers};
use futures::future::BoxFuture;
use model::{
    label::Labels,
    select::{Samples, SelectError, Series, SeriesSet},
};
use std::vec;

/// Series in a batch of the merged answer: large enough to hide the cost of a call, small enough to stream.
const BATCH_SERIES: usize = 512;

/// A batch ends early once its chunks are this large.
const BATCH_BYTES: usize = 1 << 20;

/// What to do when an input fails after the answer began.
pub trait OnFailure: Send + Sync {
    /// Decides about the error of input number `input`: `Ok` goes on without it, `Err` ends the answer.
    fn failed(&mut self, input: usize, error: SelectError) -> Result<(), SelectError>;

    /// What was left out so far, in words.
    fn warnings(&self) -> Vec<String>;

    /// Ends when nobody should wait any longer for those of the inputs `missing` that are silent, the others having failed just now; `None`
    /// where they are needed.
    fn patience(&self, _missing: &[usize]) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// Decides like [`Self::failed`] about an input that was silent for too long.
    fn given_up(&mut self, input: usize) -> Result<(), SelectError> {
        self.failed(input, SelectError::Unavailable("timed out".to_owned()))
    }
}

/// Every failure ends the answer.
pub struct FailAlways;

impl OnFailure for FailAlways {
    fn failed(&mut self, _input: usize, error: SelectError) -> Result<(), SelectError> {
        Err(error)
    }

    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }
}

/// The merge of several sorted answers; equal labels become one series with the union of the samples.
pub struct MergedSet<F: OnFailure> {
    inputs: Vec<Input>,
    /// Inputs before this one are of one process.
    near: usize,
    /// The first input that is a share of the bucket, and the number of processes that can read the bucket.
    shares: Option<(usize, usize)>,
    merge: SeriesMerge<Part>,
    /// The last merged series. It is held back because an input may continue it in its next batch.
    pending: Option<(Labels, Vec<Part>)>,
    on_failure: F,
    warnings: Vec<String>,
    /// Blocks that the inputs that have ended looked into.
    blocks: Vec<String>,
    /// How many series may still be given out.
    left: usize,
    /// Chunk bytes of the batch that is being made.
    batch_bytes: usize,
    done: bool,
}

/// Samples with the number of their input.
type Part = (usize, Box<dyn Samples>);

struct Input {
    /// `None` after the end.
    set: Option<Box<dyn SeriesSet>>,
    batch: vec::IntoIter<Series>,
    /// Whether its next series is among the heads.
    has_head: bool,
}

impl Input {
    /// Takes the next series of the current batch. An input that goes back before `previous` is dropped and reported.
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
            on_failure.failed(index, SelectError::Corrupt(text))?;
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
    /// Merges `sets`, each sorted, earlier ones preferred; `None` stands for an input that has already failed. `limit` 0 means none.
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
            near: inputs.len(),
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

    /// The same where only the first `near` inputs are of one process, and each of the others is of its own: where their values differ,
    /// most processes decide.
    pub fn of_processes(mut self, near: usize) -> Self {
        self.near = near;
        self
    }

    /// The same where the inputs from `first` on are shares of a bucket that `gateways` processes can read, and each
    /// input before is the local data of one process, unless [`Self::of_processes`] joins some. See [`VotedSamples`].
    pub fn with_bucket_shares(mut self, first: usize, gateways: usize) -> Self {
        self.shares = Some((first, gateways));
        if self.near == self.inputs.len() {
            self.near = 0;
        }
        self
    }

    fn join(&self, mut parts: Vec<Part>) -> Box<dyn Samples> {
        let samples = |parts: Vec<Part>| parts.into_iter().map(|(_, samples)| samples).collect();
        let Some((first, gateways)) = self.shares else {
            let near = parts.partition_point(|(input, _)| *input < self.near);
            return MergedSamples::join_processes(samples(parts), near);
        };
        let shares = parts.split_off(parts.partition_point(|(input, _)| *input < first));
        let bucket = (!shares.is_empty()).then(|| MergedSamples::of(samples(shares), Conflict::Majority));
        let others = parts.split_off(parts.partition_point(|(input, _)| *input < self.near));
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

    /// Takes the smallest series, which either continues or completes the pending one.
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
        // The merge waits while an input is drained, so the pending series is the last one of this input.
        let previous = self.pending.as_ref().map(|(labels, _)| labels);
        if let Some((labels, part)) = input.advance(index, previous, &mut self.on_failure)? {
            self.merge.push(index, labels, part);
        }
        Ok(())
    }

    /// Asks all inputs without a head for their next batch, at the same time.
    async fn fill_heads(&mut self) -> Result<(), SelectError> {
        let asked = self.inputs.iter_mut().enumerate().filter(|(_, input)| !input.has_head);
        let asked = asked.filter_map(|(index, input)| input.set.as_mut().map(|set| (index, set)));
        let asked = asked.map(|(index, set)| (index, set.next()));
        let is_failure = |answer: &Option<Result<_, _>>| matches!(answer, Some(Err(_)));
        let answers = answers(asked, is_failure, |missing| self.on_failure.patience(missing));
        for (index, answer) in answers.await {
            match answer {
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

    fn warnings(&self) -> Vec<String> {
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
