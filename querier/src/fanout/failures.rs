//! The sources that failed during one read, and whether others make up for them.

use super::{Policy, Rules, Source};
use crate::merge::OnFailure;
use futures::future::BoxFuture;
use model::{
    select::{BucketView, SelectError},
    time::Timestamp,
};
use std::sync::Arc;

pub(super) struct Failures {
    pub(super) sources: Arc<[Source]>,
    /// What each source serves of a bucket; empty if all sources are of this process.
    pub(super) views: Vec<Option<BucketView>>,
    pub(super) rules: Rules,
    /// How far back the read goes.
    pub(super) oldest: Timestamp,
    /// Indices and errors, in the order of failing.
    pub(super) failed: Vec<(usize, SelectError)>,
    /// Replicas that are not among the sources.
    pub(super) unqueried: usize,
    /// What else makes the result incomplete.
    pub(super) gaps: Vec<String>,
    /// Warnings that sources gave outside their series.
    pub(super) reported: Vec<String>,
}

impl Failures {
    /// Whether the result is complete without source `index`, if the sources `missing` fail as well. That holds for a
    /// replica while the write quorum makes up for it, and for a store gateway while another serves the same blocks.
    pub(super) fn is_tolerated(&self, index: usize, missing: &[usize]) -> bool {
        let lost = || self.failed.iter().map(|(index, _)| index).chain(missing);
        if self.sources[index].replicated {
            let lost = lost().filter(|index| self.sources[**index].replicated).count();
            return lost + self.unqueried <= self.rules.spare.read().since(self.oldest);
        }
        let Some(Some(BucketView { id, is_all: true })) = self.views.get(index) else {
            return false;
        };
        let replaces = |(other, view): (usize, &Option<BucketView>)| {
            view.is_some_and(|view| view.id == *id) && !lost().any(|lost| *lost == other)
        };
        self.views.iter().enumerate().any(replaces)
    }

    /// The failures that nothing makes up for.
    fn uncovered(&self) -> impl DoubleEndedIterator<Item = &(usize, SelectError)> {
        self.failed.iter().filter(|(index, _)| !self.is_tolerated(*index, &[]))
    }

    /// Fails under the strict policy if a failure is uncovered. An overloaded source never gives a partial result.
    fn enforce(&self) -> Result<(), SelectError> {
        let is_fatal = |error: &SelectError| self.rules.policy == Policy::Strict || is_shortage(error);
        match self.uncovered().rfind(|(_, error)| is_fatal(error)) {
            Some((index, error)) => Err(named(&self.sources[*index].name, error.clone())),
            None => Ok(()),
        }
    }

    /// Accounts for the replicas that the responses have revealed to be missing from the sources.
    pub(super) fn check_replicas(&mut self) -> Result<(), SelectError> {
        let names = |is_left_out: &dyn Fn(usize) -> bool| {
            let sources = self.sources.iter().enumerate();
            let replicas = sources.filter(|(index, source)| source.replicated && !is_left_out(*index));
            Vec::from_iter(replicas.map(|(_, source)| &*source.name))
        };
        let has_failed = |index: usize| self.failed.iter().any(|(failed, _)| *failed == index);
        let unqueried = match &*self.rules.replica_check.read() {
            Some(check) => check(&names(&|_| false), &names(&has_failed)),
            None => return Ok(()),
        };
        self.unqueried = self.unqueried.max(unqueried.replicas + unqueried.arriving);
        if unqueried.replicas > self.rules.spare.read().since(self.oldest) {
            if self.rules.policy == Policy::Strict {
                return Err(SelectError::Unavailable(UNKNOWN_MEMBERS.to_owned()));
            }
            self.gaps.push(UNKNOWN_MEMBERS.to_owned());
            self.gaps.dedup();
        }
        self.enforce()
    }

    pub(super) fn answered(&self, index: usize) {
        if let Some(silence) = &self.rules.silence {
            silence.answered(&self.sources[index].name);
        }
    }
}

impl OnFailure for Failures {
    fn failed(&mut self, index: usize, error: SelectError) -> Result<(), SelectError> {
        let source = &self.sources[index];
        if let Some(metrics) = &self.rules.metrics {
            metrics.failed(&source.name);
        }
        // Asking for too much, or going away, is the asker's doing: other sources cannot make up for it.
        if matches!(error, SelectError::Limit(_) | SelectError::Canceled(_)) && !is_shortage(&error) {
            return Err(named(&source.name, error));
        }
        tracing::debug!(source = &*source.name, %error, "source failed");
        self.failed.push((index, error));
        self.enforce()
    }

    fn warnings(&self) -> Vec<String> {
        if self.sources.is_empty() {
            return [&[NOBODY_ASKED.to_owned()], &self.gaps[..]].concat();
        }
        let failed = self
            .uncovered()
            .map(|(index, error)| format!("source {} failed: {error}", self.sources[*index].name));
        failed
            .chain(self.gaps.iter().cloned())
            .map(|text| format!("the result may be incomplete: {text}"))
            .chain(self.reported.iter().cloned())
            .collect()
    }

    fn patience(&self, missing: &[usize]) -> Option<BoxFuture<'static, ()>> {
        let silence = self.rules.silence.as_ref()?;
        let sources = missing.iter().map(|index| &self.sources[*index]);
        let mut lost = missing.iter().chain(self.failed.iter().map(|(index, _)| index));
        // A source that has already failed without a replacement is no reason to wait for the others.
        let is_spare = lost.all(|index| {
            self.is_tolerated(*index, missing) || !(missing.contains(index) || self.is_tolerated(*index, &[]))
        });
        is_spare.then(|| silence.enough(sources.map(|source| &source.name)))
    }

    fn given_up(&mut self, index: usize) -> Result<(), SelectError> {
        let name = &self.sources[index].name;
        if let Some(silence) = &self.rules.silence {
            silence.given_up(name);
        }
        let text = "it did not respond within the grace period";
        self.failed(index, SelectError::Unavailable(text.to_owned()))
    }
}

/// Whether a source is overloaded or too small for the read. Another one may have room.
fn is_shortage(error: &SelectError) -> bool {
    // Sources on the way put their names before the text.
    let names_memory = |text: &str| text.split(": ").any(model::quota::is_refusal);
    error.is_overload() || matches!(error, SelectError::Limit(text) if names_memory(text))
}

/// What an answer says that had to be made without sources: of a member before it has its ring, or of a querier without endpoints.
const NOBODY_ASKED: &str = "no source was queried: no endpoint or ring member is known yet";

/// The warning of a read whose list of ring members was out of date.
const UNKNOWN_MEMBERS: &str = "the ring has members that this process has not discovered yet, or ring files differ";

/// The error with the name of the source before it.
pub(super) fn named(source: &str, error: SelectError) -> SelectError {
    let text = format!("source {source} failed: {error}");
    match error {
        SelectError::Limit(_) => SelectError::Limit(text),
        SelectError::Unavailable(_) => SelectError::Unavailable(text),
        SelectError::Corrupt(_) => SelectError::Corrupt(text),
        SelectError::Canceled(_) => SelectError::Canceled(text),
    }
}
