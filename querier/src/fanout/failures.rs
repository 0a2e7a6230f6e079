//! Collects the failures and warnings of the sources of one read. If the [completeness check](super::completeness)
//! finds that data may be missing, turns that into a warning or an error.

use super::{
    Options, PartnersByName, Policy, Source,
    completeness::{Holdings, Member, Read, Report, Verdict},
    observed::Trace,
};
use crate::merge::OnFailure;
use futures::future::BoxFuture;
use model::{
    error::{ErrorKind, Fault, Warning},
    matcher::Matcher,
    select::{BucketStatus, BucketView, Samples, SelectError, replicas},
    tenant::Tenant,
    time::TimeRange,
};
use std::{
    collections::HashSet,
    sync::{Arc, OnceLock, atomic::Ordering},
};
use storage::{chunk::digest, merge::is_tied};

#[derive(Clone)]
pub(super) struct Failures {
    pub(super) sources: Arc<[Source]>,
    /// The number of local sources, which come first in `sources`.
    pub(super) local_count: usize,
    /// Whether the read has only one source. Its failure is then an error under every policy.
    pub(super) is_sole: bool,
    /// The state of each source's bucket, as reported with its list of blocks. Empty if the read requested no such
    /// lists.
    pub(super) buckets: Vec<Option<Bucket>>,
    /// The part of a bucket that each source serves; empty if all sources are in this process.
    pub(super) views: Vec<Option<BucketView>>,
    pub(super) options: Options,
    pub(super) range: TimeRange,
    /// Whether the remaining copies tie between two values, so that the vote of a failed replica would have decided.
    pub(super) has_tie: bool,
    /// The indices and errors of the failed sources, in order of failure.
    pub(super) failed: Vec<(usize, SelectError)>,
    /// The number of replicas that exist but are not among the sources of this read.
    pub(super) unqueried: usize,
    /// The replicas' partners. They are provisional until [`Self::check_replicas`] has compared them with the
    /// responses.
    pub(super) partners: Option<PartnersByName>,
    /// Reasons other than failed sources why the result is incomplete.
    pub(super) gaps: Vec<Fault>,
    /// Warnings that sources returned before sending any series: with their lists of blocks, or at the start of a
    /// push-down.
    pub(super) reported: Vec<Warning>,
    pub(super) trace: Trace,
    /// What the read selects; `None` if no endpoint may substitute for a failed one on the basis of its external
    /// labels.
    pub(super) selection: Option<Arc<Selection>>,
}

/// What one read selects.
pub(super) struct Selection {
    tenant: Tenant,
    matchers: Vec<Matcher>,
    replica_labels: Arc<[String]>,
    /// What each source announced. It is looked up at the first failure.
    holdings: OnceLock<Vec<Option<Holdings>>>,
}

impl Selection {
    /// Describes the read of the current task.
    pub(super) fn new(tenant: &Tenant, matchers: &[Matcher]) -> Arc<Self> {
        Arc::new(Self {
            tenant: tenant.clone(),
            matchers: matchers.to_vec(),
            replica_labels: replicas::labels(),
            holdings: OnceLock::new(),
        })
    }
}

/// The state of one source's bucket during a read.
#[derive(Clone)]
pub(super) struct Bucket {
    pub(super) status: BucketStatus,
    pub(super) needs_blocks: bool,
    /// Whether the bucket's blocks and warnings were left out because other sources have the same data.
    is_left_out: bool,
}

impl Bucket {
    pub(super) fn new(status: BucketStatus) -> Self {
        Self {
            status,
            needs_blocks: false,
            is_left_out: false,
        }
    }
}

impl Failures {
    pub(super) fn new(sources: Arc<[Source]>, local_count: usize, options: Options, range: TimeRange) -> Self {
        Self {
            sources,
            local_count,
            is_sole: false,
            buckets: Vec::new(),
            views: Vec::new(),
            partners: options.partners(&[]),
            options,
            range,
            has_tie: false,
            failed: Vec::new(),
            unqueried: 0,
            gaps: Vec::new(),
            reported: Vec::new(),
            trace: Trace::default(),
            selection: None,
        }
    }

    /// Returns what each source announced, or nothing as long as no source has failed.
    fn holdings(&self) -> &[Option<Holdings>] {
        let Some(selection) = self.selection.as_ref().filter(|_| !self.failed.is_empty()) else {
            return &[];
        };
        selection.holdings.get_or_init(|| {
            let lookups = self.options.holdings.read();
            let of = |source: &Source| {
                (lookups.iter()).find_map(|lookup| lookup(&source.name, &selection.tenant, &selection.matchers))
            };
            self.sources.iter().map(of).collect()
        })
    }

    /// Calls `decide` with the state that the read would have if the sources in `missing` failed as well.
    fn with_read<T>(&self, missing: &[usize], unqueried: usize, decide: impl FnOnce(&Read<'_>) -> T) -> T {
        let holdings = self.holdings();
        let zones = self.options.zones.read();
        let own = self.sources[..self.local_count]
            .iter()
            .position(|source| source.replicated);
        let report = |index: usize| {
            let source = &self.sources[index];
            let (member, zone) = match (index < self.local_count, source.replicated) {
                (true, true) => (Some(index), zones.own.as_ref()),
                (true, false) => (own, zones.own.as_ref()),
                (false, is_replica) => (is_replica.then_some(index), zones.by_name.get(&*source.name)),
            };
            let bucket = self.buckets.get(index).and_then(Option::as_ref);
            Report {
                member: member.map(|index| {
                    let name = (index >= self.local_count).then_some(&*source.name);
                    let partners = name.and_then(|name| self.partners.as_ref()?.get(name));
                    Member {
                        index,
                        zone,
                        name,
                        partners,
                    }
                }),
                is_replica: source.replicated,
                has_failed: missing.contains(&index) || self.failed.iter().any(|(failed, _)| *failed == index),
                view: self.views.get(index).copied().flatten(),
                bucket: bucket.map(|bucket| &bucket.status),
                needs_blocks: bucket.is_some_and(|bucket| bucket.needs_blocks),
                // An HA replica that is only slow gets no substitute, because it may fill a gap in the other replica.
                holdings: (holdings.get(index).and_then(Option::as_ref)).filter(|_| !missing.contains(&index)),
            }
        };
        let sources = Vec::from_iter((0..self.sources.len()).map(report));
        let tolerance = *self.options.tolerance.read();
        decide(&Read {
            oldest: self.range.min,
            newest: self.range.max,
            replica_labels: (self.selection.as_ref()).map_or(&[], |selection| &selection.replica_labels),
            tolerance,
            lost_zone: zones.lost.as_ref(),
            unqueried,
            sources: &sources,
        })
    }

    /// Returns whether other sources have the data of source `index`, even if the sources in `missing` fail as well.
    pub(super) fn is_tolerated(&self, index: usize, missing: &[usize]) -> bool {
        self.with_read(missing, self.unqueried, |read| read.verdict(index) != Verdict::Gap)
    }

    /// Marks each failing bucket as skipped if other sources have the same data. Call it after [`Self::buckets`] is
    /// filled.
    pub(super) fn leave_out_replaced_buckets(&mut self) {
        let is_replaced = |read: &Read<'_>, index: usize| read.verdict(index) == Verdict::Replaced;
        let replaced = self.with_read(&[], self.unqueried, |read| {
            tracing::trace!(read.oldest, ?read.tolerance, read.unqueried, ?read.sources, "sources of a read");
            Vec::from_iter((0..self.buckets.len()).map(|index| is_replaced(read, index)))
        });
        for (bucket, is_replaced) in self.buckets.iter_mut().zip(replaced) {
            bucket.iter_mut().for_each(|bucket| bucket.is_left_out = is_replaced);
        }
    }

    /// Returns the IDs of the blocks that need not be read from the bucket, because ring members hold their samples
    /// locally.
    pub(super) fn blocks_held_by_members(&self) -> HashSet<&str> {
        let own = self.sources[..self.local_count].iter().any(|source| source.replicated);
        let is_member = |index: usize| {
            if index < self.local_count {
                own
            } else {
                self.sources[index].replicated
            }
        };
        let buckets = self.buckets.iter().enumerate().filter(|(index, _)| is_member(*index));
        let ids = buckets
            .flat_map(|(_, bucket)| bucket)
            .flat_map(|bucket| &bucket.status.ring_blocks);
        let mut ids: HashSet<&str> = ids.map(String::as_str).collect();
        if !ids.is_empty() && !self.with_read(&[], self.unqueried, |read| read.is_held_by_members()) {
            ids.clear();
        }
        ids
    }

    /// Returns the index and bucket status of each source whose bucket was skipped because other sources have its data.
    pub(super) fn left_out(&self) -> impl Iterator<Item = (usize, &BucketStatus)> {
        let buckets = self.buckets.iter().enumerate();
        buckets.filter_map(|(index, bucket)| Some((index, &bucket.as_ref().filter(|of| of.is_left_out)?.status)))
    }

    /// Returns the warnings about buckets that were skipped because other sources have the same data. Returns an empty
    /// list if a source that failed in the `earlier` read has not failed in this one.
    pub(super) fn replaced_warnings(&self, earlier: &Failures) -> Vec<Warning> {
        let is_known = |index: &usize| self.failed.iter().any(|(failed, _)| failed == index);
        let is_same = earlier.failed.iter().all(|(index, _)| is_known(index));
        let left_out = self.left_out().filter(|_| is_same);
        left_out.flat_map(|(_, status)| status.warnings.clone()).collect()
    }

    /// Returns the failed sources whose data no other source has, each with its error.
    fn uncovered(&self) -> impl DoubleEndedIterator<Item = &(usize, SelectError)> {
        self.failed.iter().filter(|(index, _)| !self.is_tolerated(*index, &[]))
    }

    /// Returns an error if a source has failed, no other source has its data, and either the policy is strict or the
    /// source was overloaded. Overload never gives a partial result.
    fn enforce(&self) -> Result<(), SelectError> {
        let is_fatal = |error: &SelectError| self.options.policy == Policy::Strict || is_shortage(error);
        match self.uncovered().rfind(|(_, error)| is_fatal(error)) {
            Some((index, error)) => Err(named(&self.sources[*index].name, error.clone())),
            None => Ok(()),
        }
    }

    /// Counts the replicas that this read did not query. The sources' responses may have revealed new ones. If the
    /// result may be incomplete without them, records a warning, or fails under the strict policy.
    pub(super) fn check_replicas(&mut self) -> Result<(), SelectError> {
        let names = |is_left_out: &dyn Fn(usize) -> bool| {
            let sources = self.sources.iter().enumerate();
            let replicas = sources.filter(|(index, source)| source.replicated && !is_left_out(*index));
            Vec::from_iter(replicas.map(|(_, source)| &*source.name))
        };
        let has_failed = |index: usize| self.failed.iter().any(|(failed, _)| *failed == index);
        let mut accounted = names(&|_| false);
        accounted.extend(
            self.options
                .left_out
                .iter()
                .flat_map(|names| names.iter().map(String::as_str)),
        );
        let responded = names(&has_failed);
        if self.partners.is_some() {
            self.partners = self.options.partners(&responded);
        }
        let unqueried = match &*self.options.replica_check.read() {
            Some(check) if !self.is_sole => check(&accounted, &responded),
            _ => return Ok(()),
        };
        self.unqueried = self.unqueried.max(unqueried.replicas + unqueried.arriving);
        let lacks_members =
            unqueried.replicas > 0 && self.with_read(&[], unqueried.replicas, |read| read.lacks_members());
        if lacks_members || (self.unqueried > 0 && self.uncovered().next().is_some()) {
            self.options.needs_unqueried.store(true, Ordering::SeqCst);
        }
        if lacks_members {
            let unknown = ErrorKind::UnknownMembers
                .because("the ring has members that this process has not discovered yet, or ring files differ");
            if self.options.policy == Policy::Strict {
                return Err(SelectError::Unavailable(unknown));
            }
            self.gaps.push(unknown);
            self.gaps.dedup();
        }
        self.enforce()
    }

    /// If a replica has failed, checks whether the remaining `copies` of a series, each given with its number of votes,
    /// tie on a value.
    pub(super) fn check_votes<'a>(&mut self, copies: impl Iterator<Item = (&'a dyn Samples, usize)>) {
        if self.has_tie || !self.failed.iter().any(|(index, _)| self.sources[*index].replicated) {
            return;
        }
        let copies = Vec::from_iter(copies.filter(|(samples, _)| samples.resolution() == 0));
        let digest = |samples| digest::of_samples(samples, 0).ok().map(|contents| contents.digest);
        // Decoding errors are ignored here, because they fail the query when it reads the copy.
        self.has_tie = copies.windows(2).any(|pair| digest(pair[0].0) != digest(pair[1].0))
            && is_tied(&copies, self.range).unwrap_or(false);
    }

    pub(super) fn responded(&self, index: usize) {
        if let Some(grace_period) = &self.options.grace_period {
            grace_period.responded(&self.sources[index].name);
        }
    }
}

impl OnFailure for Failures {
    fn failed(&mut self, index: usize, error: SelectError) -> Result<(), SelectError> {
        let source = &self.sources[index];
        self.trace.source(index).update(|cost| cost.has_failed = true);
        if let Some(metrics) = &self.options.metrics {
            metrics.failed(&source.name);
        }
        // No other source can make up for a request that is too large or was canceled.
        let is_of_caller = matches!(error, SelectError::Limit(_) | SelectError::Canceled(_)) && !is_shortage(&error);
        // After a handover the plan is out of date but the source is healthy, so the caller must repeat the read.
        if is_of_caller || error.fault().kind == ErrorKind::HandedOver || self.is_sole {
            return Err(named(&source.name, error));
        }
        tracing::debug!(source = &*source.name, %error, "source failed");
        self.options.failure_count.fetch_add(1, Ordering::SeqCst);
        self.failed.push((index, error));
        self.enforce()
    }

    fn warnings(&self) -> Vec<Warning> {
        if self.sources.is_empty() {
            let gaps = std::iter::once(NO_SOURCE_QUERIED.into()).chain(self.gaps.iter().cloned());
            return gaps.map(Warning::from).collect();
        }
        let failed = self
            .uncovered()
            .map(|(index, error)| error.fault().clone().of_source(&self.sources[*index].name));
        // Check the skipped buckets again, because the other sources that had their data may have failed since.
        let unread = self.left_out().filter(|(index, _)| !self.is_tolerated(*index, &[]));
        let is_substituted =
            |index: usize| self.with_read(&[], self.unqueried, |read| read.verdict(index) == Verdict::Substituted);
        let substituted = self.failed.iter().filter(|(index, _)| is_substituted(*index));
        failed
            .chain(
                unread.map(|(index, _)| format!("source {} cannot read the bucket", self.sources[index].name).into()),
            )
            .chain(self.gaps.iter().cloned())
            .map(|fault| Warning::from(fault).context("the result may be incomplete"))
            .chain(self.reported.iter().cloned())
            .chain(substituted.map(|(index, _)| Warning::substituted(&self.sources[*index].name)))
            .chain(self.has_tie.then(Warning::tied_values))
            .collect()
    }

    fn patience(&self, missing: &[usize]) -> Option<BoxFuture<'static, ()>> {
        let grace_period = self.options.grace_period.as_ref().filter(|_| !self.is_sole)?;
        let sources = missing.iter().map(|index| &self.sources[*index]);
        // Stop waiting for the `missing` sources only if that loses no further data. Ignore earlier failures whose data
        // no other source has, because waiting would not help with those.
        let mut lost = (self.failed.iter().map(|(index, _)| *index)).chain(self.left_out().map(|(index, _)| index));
        let is_redundant = self.with_read(missing, self.unqueried, |read| {
            missing.iter().all(|index| read.verdict(*index) != Verdict::Gap)
        }) && lost.all(|index| self.is_tolerated(index, missing) || !self.is_tolerated(index, &[]));
        is_redundant.then(|| grace_period.enough(sources.map(|source| &source.name)))
    }

    fn given_up(&mut self, index: usize) -> Result<(), SelectError> {
        let name = &self.sources[index].name;
        if let Some(grace_period) = &self.options.grace_period {
            grace_period.given_up(name);
        }
        let text = "it did not respond within the grace period";
        self.failed(index, SelectError::unavailable(text))
    }
}

/// Returns whether `error` means that a source is overloaded or lacks the memory for the read, so another source may
/// succeed.
fn is_shortage(error: &SelectError) -> bool {
    matches!(error, SelectError::Limit(fault) if fault.kind.is_overload() || fault.kind.is_memory())
}

/// The warning of a read without any source: on a member that has no ring yet, or a querier without endpoints.
const NO_SOURCE_QUERIED: &str = "no source was queried: no endpoint or ring member is known yet";

/// Prefixes the error with the name of its source.
fn named(source: &Arc<str>, error: SelectError) -> SelectError {
    error.map(|fault| fault.of_source(source))
}
