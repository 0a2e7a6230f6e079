//! Decides whether a read is complete: a pure function of its time range, the ring, and what each source reported.
//!
//! An acknowledged sample is on a write quorum of members, which need not own its series. So failures are counted among
//! the members that may have formed a quorum together: the members of one replica group, or all members if no groups
//! apply.

use model::{
    external::is_hidden,
    label::Labels,
    select::{
        BucketStatus, BucketView,
        replicas::{OPERATOR_LABEL, kept_value},
    },
    time::{TimeRange, Timestamp},
};
use std::collections::BTreeSet;

/// How much later a substitute's data may begin than that of the failed endpoint, because HA replicas scrape at
/// different times.
const SCRAPE_OFFSET_MS: i64 = 60_000;

/// How many replicated sources may fail before a result counts as incomplete, so that every write quorum still has a
/// member that responds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FailureTolerance {
    /// The number of failed sources tolerated for samples written now.
    pub now: usize,
    /// A time before which samples are under-replicated, and the number of failed sources tolerated for those samples.
    pub thin: Option<(Timestamp, usize)>,
}

impl FailureTolerance {
    /// Returns the number of failed sources tolerated for a read that goes back to `oldest`.
    pub fn since(self, oldest: Timestamp) -> usize {
        match self.thin {
            Some((until, tolerance)) if oldest < until => tolerance.min(self.now),
            _ => self.now,
        }
    }
}

/// The zone of a ring member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Zone {
    name: String,
    since: Timestamp,
}

impl Zone {
    /// Creates a zone. `since` is the time from which no write quorum has included two members of the zone `name`.
    pub fn new(name: String, since: Timestamp) -> Self {
        Self { name, since }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }
}

/// The members with which a ring member has formed all its write quorums.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Partners {
    names: BTreeSet<String>,
    since: Timestamp,
    is_uploaded: bool,
}

impl Partners {
    /// Creates a list that holds for samples from `since` on. `is_uploaded` says that earlier ones are in the bucket.
    pub fn new(names: BTreeSet<String>, since: Timestamp, is_uploaded: bool) -> Self {
        Self {
            names,
            since,
            is_uploaded,
        }
    }
}

/// Where a read finds the samples that members have uploaded.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Uploads {
    OnMembers,
    InBucket,
}

/// What an endpoint last announced, as far as it concerns one read.
#[derive(Debug)]
pub(crate) struct Holdings {
    pub(crate) kind: EndpointKind,
    /// The external label sets that the read may select. An empty set stands for any series.
    pub(crate) label_sets: Vec<Labels>,
    pub(crate) range: TimeRange,
}

/// The kind of an endpoint, which decides whether equal external labels mean that two endpoints have the same data.
#[derive(Debug)]
pub(crate) enum EndpointKind {
    /// Sidecars that differ only in replica labels belong to an HA pair.
    Sidecar,
    /// Two queriers read the same sources if all their label sets are equal. The field holds these label sets.
    Querier(BTreeSet<Labels>),
    /// Labels imply nothing: Thanos receivers differ only in a replica label, yet hold different series.
    Other,
}

/// The state of one source in a read.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Report<'a> {
    /// The ring member that the source belongs to. A process's own head and bucket are two sources of one member.
    pub(super) member: Option<Member<'a>>,
    /// Whether the source holds the replicated samples of `member`.
    pub(super) is_replica: bool,
    pub(super) has_failed: bool,
    /// The part of a bucket that the source served when it last responded.
    pub(super) view: Option<BucketView>,
    /// The status of its bucket that the source reported in this read.
    pub(super) bucket: Option<&'a BucketStatus>,
    /// Whether the source has blocks to read from the bucket.
    pub(super) needs_blocks: bool,
    /// What the source announced, if it is an endpoint outside the ring.
    pub(super) holdings: Option<&'a Holdings>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Member<'a> {
    pub(super) index: usize,
    pub(super) zone: Option<&'a Zone>,
    /// The name by which other members list it as a partner, and its own partners, if those are known.
    pub(super) name: Option<&'a str>,
    pub(super) partners: Option<&'a Partners>,
}

/// A failure domain: members that fail together, and hold at most one copy in any write quorum.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Domain<'a> {
    Zone(&'a str),
    Member(usize),
}

/// How a source's state affects the completeness of the result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The source responded and is healthy.
    Sound,
    /// The source failed or cannot rely on its bucket, but other sources have its data.
    Replaced,
    /// The sidecar failed, but its HA replica covers the same time range. Whether that replica has gaps is unknown.
    Substituted,
    /// The source failed or cannot rely on its bucket, and the result may lack its data.
    Gap,
}

/// The facts about one read from which its completeness is decided.
pub(super) struct Read<'a> {
    /// The start of the read's time range.
    pub(super) oldest: Timestamp,
    /// The end of the read's time range.
    pub(super) newest: Timestamp,
    /// The labels by which the read's series are deduplicated.
    pub(super) replica_labels: &'a [String],
    pub(super) tolerance: FailureTolerance,
    /// The zone that contains all lost disks. Set only if nothing else has left samples under-replicated since the
    /// zone's `since` time.
    pub(super) lost_zone: Option<&'a Zone>,
    /// The number of ring members that exist but are not among the sources.
    pub(super) unqueried: usize,
    pub(super) sources: &'a [Report<'a>],
}

impl Report<'_> {
    /// Returns whether the source has warnings about its bucket, or needs blocks from a bucket that is failing.
    fn is_impaired(&self) -> bool {
        let is_impaired =
            |bucket: &BucketStatus| !bucket.warnings.is_empty() || (!bucket.is_current && self.needs_blocks);
        self.bucket.is_some_and(is_impaired)
    }

    /// Returns whether this source serves every bucket block that `other` serves.
    fn includes(&self, other: &Report<'_>) -> bool {
        let Some((own, theirs)) = self.bucket.zip(other.bucket) else {
            return false;
        };
        if self.view.zip(other.view).is_some_and(|(a, b)| a.id == b.id) {
            return true;
        }
        // Ring members always share a bucket. Other sources must have a common anchor (a hash of a block's source ID),
        // since two sites may use the same bucket name.
        let are_members = self.member.is_some() && other.member.is_some();
        let is_same = match (&own.anchors[..], &theirs.anchors[..]) {
            ([], []) => are_members || other.view.is_some(),
            ([], _) => false,
            (own, theirs) => are_members || own.iter().any(|anchor| theirs.contains(anchor)),
        };
        own.name == theirs.name && is_same && own.is_whole
    }
}

impl Read<'_> {
    /// Decides how the source at `index` affects completeness. The result is complete if no source has
    /// [`Verdict::Gap`].
    pub(super) fn verdict(&self, index: usize) -> Verdict {
        let source = &self.sources[index];
        let is_replaced = match (source.has_failed, source.is_replica) {
            (true, true) => {
                let has_bucket = self
                    .sources
                    .iter()
                    .any(|other| !other.has_failed && other.member.is_some() && other.view.is_some());
                let uploads = if has_bucket {
                    Uploads::InBucket
                } else {
                    Uploads::OnMembers
                };
                self.has_copies_without(uploads, |other| other.has_failed && other.is_replica)
            }
            (true, false) if self.has_twin(source) => true,
            (true, false) => {
                return source
                    .holdings
                    .map_or(Verdict::Gap, |lost| self.verdict_by_labels(lost));
            }
            (false, _) if source.is_impaired() => self.has_other_gateway(source) || self.is_covered(source),
            (false, _) => return Verdict::Sound,
        };
        if is_replaced { Verdict::Replaced } else { Verdict::Gap }
    }

    /// Returns whether the unqueried ring members alone make the result incomplete, even if every source responds.
    pub(super) fn lacks_members(&self) -> bool {
        !self.has_copies_without(Uploads::OnMembers, |_| false)
    }

    /// Returns whether the responding ring members still hold locally all the data in the read's range that the ring
    /// has uploaded to the bucket.
    pub(super) fn is_held_by_members(&self) -> bool {
        let is_covered = |member: usize| {
            let mut own = self
                .sources
                .iter()
                .filter(|source| source.member.is_some_and(|of| of.index == member));
            own.any(|source| source.bucket.is_some_and(|bucket| bucket.is_covered))
        };
        let replicas = self
            .sources
            .iter()
            .filter(|source| source.is_replica && !source.has_failed);
        let mut members = replicas.filter_map(|source| source.member).peekable();
        members.peek().is_some()
            && members.all(|member| is_covered(member.index))
            && self.has_copies_without(Uploads::OnMembers, |other| other.has_failed && other.is_replica)
    }

    /// Returns whether every possible write quorum includes a member for which `is_lost` is false.
    fn has_copies_without(&self, uploads: Uploads, is_lost: impl Fn(&Report<'_>) -> bool) -> bool {
        let lost =
            Vec::from_iter((self.sources.iter().filter(|source| is_lost(source))).filter_map(|source| source.member));
        let applies = |of: &&Partners| of.since <= self.oldest || (of.is_uploaded && uploads == Uploads::InBucket);
        let excludes = |one: &Member<'_>, other: &Member<'_>| {
            (one.partners.filter(applies).zip(other.name))
                .is_some_and(|(partners, name)| !partners.names.contains(name))
        };
        self.tolerates(lost.iter())
            || (!lost.is_empty()
                && lost.iter().all(|one| {
                    self.tolerates(
                        lost.iter()
                            .filter(|other| !excludes(one, other) && !excludes(other, one)),
                    )
                }))
    }

    /// Returns whether the `lost` members are too few to be a write quorum.
    fn tolerates<'a>(&self, lost: impl Iterator<Item = &'a Member<'a>>) -> bool {
        let domains = lost.map(|member| {
            let zone = member.zone.filter(|zone| zone.since <= self.oldest);
            zone.map_or(Domain::Member(member.index), |zone| Domain::Zone(&zone.name))
        });
        let mut domains: BTreeSet<_> = domains.collect();
        if domains.len() + self.unqueried <= self.tolerance.since(self.oldest) {
            return true;
        }
        let lost_zone = self.lost_zone.filter(|zone| zone.since <= self.oldest);
        domains.extend(lost_zone.map(|zone| Domain::Zone(&zone.name)));
        lost_zone.is_some() && domains.len() + self.unqueried <= self.tolerance.now
    }

    /// Returns whether `failed` serves nothing but bucket blocks, and a source that has not failed serves the same
    /// blocks.
    fn has_twin(&self, failed: &Report<'_>) -> bool {
        let Some(BucketView { id, is_all: true }) = failed.view else {
            return false;
        };
        let is_twin = |other: &Report<'_>| !other.has_failed && other.view.is_some_and(|view| view.id == id);
        self.sources.iter().any(is_twin)
    }

    /// Judges a failed endpoint by whether others hold each of its label sets that the read may select.
    fn verdict_by_labels(&self, lost: &Holdings) -> Verdict {
        let needed = lost.range.intersect(TimeRange::new(self.oldest, self.newest));
        let others = (self.sources.iter().filter(|other| !other.has_failed)).filter_map(|other| other.holdings);
        let spans = |held: &Holdings| {
            held.range.min <= needed.min.saturating_add(SCRAPE_OFFSET_MS) && held.range.max >= needed.max
        };
        // A sidecar announces a time before 1970 if it does not know when its data begins, for example if its
        // Prometheus is empty.
        let has_times = |held: &Holdings| lost.range.min < 0 || (held.range.min >= 0 && spans(held));
        let covers = |held: &Holdings, set: &Labels| match (&lost.kind, &held.kind) {
            (EndpointKind::Sidecar, EndpointKind::Sidecar) => {
                has_times(held) && held.label_sets.iter().any(|other| self.are_replicas(set, other))
            }
            // Unrelated sites announce equal sets if their receivers have no external labels of their own. A querier
            // that reaches further back has other sources, such as a site's bucket instead of its sidecars.
            (EndpointKind::Querier(own), EndpointKind::Querier(other)) => {
                own == other
                    && set.iter().any(|(name, _)| !is_hidden(name))
                    && held.range.min >= lost.range.min.saturating_sub(SCRAPE_OFFSET_MS)
                    && spans(held)
            }
            _ => false,
        };
        let is_held = |set: &Labels| others.clone().any(|held| covers(held, set));
        match lost.kind {
            EndpointKind::Sidecar if needed.is_empty() || lost.label_sets.is_empty() => Verdict::Replaced,
            _ if !lost.label_sets.iter().all(is_held) => Verdict::Gap,
            EndpointKind::Sidecar => Verdict::Substituted,
            _ => Verdict::Replaced,
        }
    }

    /// Returns whether two Prometheus servers with these external labels are replicas of each other.
    fn are_replicas(&self, one: &Labels, other: &Labels) -> bool {
        let shared = |set: &Labels| set.without(|name| self.replica_labels.iter().any(|label| label == name));
        let is_same_shard = |label: &String| operator_shard(one.get(label)) == operator_shard(other.get(label));
        one != other
            && !one.is_empty()
            && !other.is_empty()
            && shared(one) == shared(other)
            && self.replica_labels.iter().all(is_same_shard)
    }

    /// Returns whether a healthy source has an up-to-date list of the bucket and serves every block of `impaired`, a
    /// source that cannot read its bucket reliably.
    fn has_other_gateway(&self, impaired: &Report<'_>) -> bool {
        let is_current = |other: &Report<'_>| other.bucket.is_some_and(|bucket| bucket.is_current);
        let mut others = self.sources.iter();
        others.any(|other| is_current(other) && !other.is_impaired() && other.includes(impaired))
    }

    /// Returns whether the data in the bucket of `impaired` is also in the members' heads and local blocks. A member
    /// that needs a bucket which no source can read counts as failed.
    fn is_covered(&self, impaired: &Report<'_>) -> bool {
        let is_lost = |other: &Report<'_>| {
            (other.has_failed && other.is_replica) || (other.is_impaired() && !self.has_other_gateway(other))
        };
        let covers = |other: &Report<'_>| !other.has_failed && !other.is_impaired() && other.includes(impaired);
        self.sources.iter().any(covers) && self.has_copies_without(Uploads::OnMembers, is_lost)
    }
}

/// Returns the shard of the Prometheus Operator that the value of a replica label names, even if the label was renamed.
fn operator_shard(replica: Option<&str>) -> Option<&str> {
    kept_value(OPERATOR_LABEL, replica?)
}

#[cfg(test)]
mod tests;
