//! Plans one batch of a push-down, called a *window*: which copies of its series are sent, and who evaluates them.

use super::{
    coverage::{self, Candidate},
    holder::{Holder, Order, SeriesCopy},
    worker::Place,
};
use model::{quota, select::SelectError, time::TimeRange};

/// The most bytes of series in a window. It also bounds the response in which a source sends
/// the series that it declines to aggregate.
const WINDOW_BYTES: usize = 16 << 20;

/// The most series in a window. It bounds the memory for planning the batch.
const WINDOW_SERIES: usize = 1 << 15;

/// If a read's memory limit is below this, batches shrink in proportion, since a batch is in memory several times.
const FULL_WINDOW_LEASE_BYTES: usize = 512 << 20;

/// Differing copies are compared by their samples if they exceed the size of a batch divided by this. A few copies
/// always differ because of concurrent writes, and are not worth two more requests.
const COMPARED_SHARE: usize = 8;

/// What a read needs of its series.
#[derive(Clone, Copy)]
pub(super) struct Purpose {
    /// Whether sources may aggregate them.
    pub(super) aggregates: bool,
    /// Whether only labels are read, in which case any one copy of a series is enough.
    pub(super) labels_only: bool,
    /// Whether a copy that adds no sample can change the result. The penalty algorithm treats it as another replica.
    pub(super) depends_on_chunks: bool,
}

/// A copy of a series that is merged with others.
pub(super) struct Part {
    pub(super) holder: usize,
    /// The source that is asked to evaluate the series; `None` for the querier.
    pub(super) evaluator: Option<usize>,
    pub(super) place: Place,
}

/// The groups of HA replicas that one source is asked to aggregate.
#[derive(Clone, Default)]
pub(super) struct Offer {
    /// The number of series in each group of which the source has all samples, and their total size.
    pub(super) groups: Vec<u32>,
    pub(super) bytes: u64,
    /// The positions of its series in the groups that need a supplement from other sources, and their total size.
    pub(super) supplemented: Vec<u32>,
    pub(super) supplemented_bytes: u64,
}

/// One batch of series that the querier requests from the sources of a push-down.
pub(super) struct Window {
    purpose: Purpose,
    pub(super) parts: Vec<Part>,
    /// The offer to each source.
    pub(super) offers: Vec<Offer>,
    pub(super) series: usize,
    bytes: usize,
    /// The part of `bytes` that is certain to be transferred, because no source is asked to aggregate those series.
    pub(super) sent_bytes: usize,
    /// Whether all series that have a [`Part`] consist only of raw floats.
    is_plain: bool,
}

fn size(copies: &[SeriesCopy]) -> usize {
    copies.iter().map(|copy| copy.entry.bytes as usize).sum()
}

impl Window {
    /// Takes groups of HA replicas from the sources' series summaries, until the batch is full or a source must send
    /// more summaries. While any source lists ranges of labels, the groups are those of its current range.
    pub(super) async fn plan(holders: &mut [Holder], purpose: Purpose, range: TimeRange) -> Result<Self, SelectError> {
        let mut window = Self {
            purpose,
            parts: Vec::new(),
            offers: vec![Offer::default(); holders.len()],
            series: 0,
            bytes: 0,
            sent_bytes: 0,
            is_plain: true,
        };
        let divisor = quota::current().map_or(1, |lease| {
            (FULL_WINDOW_LEASE_BYTES / lease.bytes_max().max(1)).clamp(1, 32)
        });
        let has_ranges = holders.iter().any(Holder::has_ranges);
        let leads = |holder: &&Holder| !has_ranges || matches!(holder.order, Order::Labels(_));
        // The groups that are not requested yet, because one source may turn out to have all their samples.
        let (mut candidates, mut candidate_bytes, mut candidate_series) = (Vec::new(), 0, 0);
        let mut copies: Vec<SeriesCopy> = Vec::new();
        while window.bytes + candidate_bytes < WINDOW_BYTES / divisor
            && window.series + candidate_series < WINDOW_SERIES / divisor
            && !holders.iter().any(Holder::needs_page)
            && let Some(group) = holders
                .iter()
                .filter(leads)
                .filter_map(|of| Some(of.peek()?.group))
                .min()
        {
            copies.clear();
            for (holder, of) in holders.iter_mut().enumerate() {
                of.take_group(group, holder, &mut copies);
            }
            let is_complete = |own: &&[SeriesCopy]| {
                (copies.iter()).all(|copy| copy.among(own).is_some_and(|own| own.entry.digest == copy.entry.digest))
            };
            // Only a series with a replica label can belong to a shard of the Prometheus Operator.
            let is_at_risk = |copy: &SeriesCopy| holders[copy.holder].merges_shards;
            if !purpose.aggregates
                || (copies.iter().any(is_at_risk) && copies.iter().any(|copy| copy.entry.member != 0))
            {
                window.request(&mut copies, None, holders);
            } else if let Some(own) = copies.chunk_by(|a, b| a.holder == b.holder).find(is_complete) {
                window.offer(own, holders);
            } else if let Some(evaluator) = evaluator(&copies, holders) {
                window.request(&mut copies, Some(evaluator), holders);
            } else if !purpose.depends_on_chunks
                && let Some(candidate) = Candidate::new(&copies)
            {
                (candidate_bytes, candidate_series) =
                    (candidate_bytes + size(&copies), candidate_series + copies.len());
                candidates.push(candidate);
            } else {
                window.request(&mut copies, None, holders);
            }
        }
        if candidate_bytes > window.bytes / COMPARED_SHARE {
            coverage::verify(&mut candidates, holders, range).await?;
        }
        for mut candidate in candidates {
            match candidate.whole() {
                Some(own) => window.offer(own, holders),
                None => window.request(&mut candidate.copies, None, holders),
            }
        }
        Ok(window)
    }

    /// Returns whether sources should drop the samples outside the read's range from the series that they send.
    pub(super) fn trims(&self) -> bool {
        self.is_plain && !self.purpose.depends_on_chunks && self.parts.iter().any(|part| part.evaluator.is_some())
    }

    /// Asks the source that has all samples of a group of HA replicas, in the copies `own`, to aggregate the group.
    fn offer(&mut self, own: &[SeriesCopy], holders: &mut [Holder]) {
        let (holder, offer) = (&mut holders[own[0].holder], &mut self.offers[own[0].holder]);
        holder.wanted.aggregate.extend(own.iter().map(|copy| copy.position));
        holder.offered_bytes += size(own);
        offer.groups.push(own.len() as u32);
        offer.bytes += size(own) as u64;
        (self.series, self.bytes) = (self.series + own.len(), self.bytes + size(own));
    }

    /// Requests one copy of each distinct version of a series, except those of the `evaluator`. `copies` must be sorted
    /// by source.
    fn request(&mut self, copies: &mut [SeriesCopy], evaluator: Option<usize>, holders: &mut [Holder]) {
        copies.sort_by_key(|copy| copy.entry.member);
        for copies in copies.chunk_by(|a, b| a.entry.member == b.entry.member) {
            let all_agree =
                self.purpose.labels_only || copies.iter().all(|copy| copy.entry.digest == copies[0].entry.digest);
            let own = copies.iter().position(|copy| Some(copy.holder) == evaluator);
            for (index, copy) in copies.iter().enumerate() {
                let is_bucket = holders[copy.holder].is_bucket;
                let is_same = |other: &&SeriesCopy| {
                    holders[other.holder].is_bucket == is_bucket && other.entry.digest == copy.entry.digest
                };
                let is_redundant = if all_agree {
                    index != own.unwrap_or(0)
                } else {
                    copies[..index].iter().any(|other| is_same(&other))
                };
                if is_redundant {
                    continue;
                }
                let place = Place {
                    votes: if is_bucket {
                        0
                    } else {
                        copies.iter().filter(is_same).count()
                    },
                    is_own: own == Some(index),
                    ..Place::default()
                };
                self.add_part(copy, evaluator, place, &mut holders[copy.holder]);
            }
            self.parts
                .last_mut()
                .into_iter()
                .for_each(|part| part.place.ends_member = true);
        }
        self.parts
            .last_mut()
            .into_iter()
            .for_each(|part| part.place.ends_group = true);
    }

    fn add_part(&mut self, copy: &SeriesCopy, evaluator: Option<usize>, place: Place, source: &mut Holder) {
        let (holder, bytes) = (copy.holder, copy.entry.bytes as usize);
        if place.is_own {
            self.offers[holder].supplemented.push(copy.position);
            self.offers[holder].supplemented_bytes += bytes as u64;
            source.offered_bytes += bytes;
        } else {
            source.wanted.send.push(copy.position);
            self.sent_bytes += bytes;
        }
        (self.series, self.bytes) = (self.series + 1, self.bytes + bytes);
        self.is_plain &= copy.entry.is_plain;
        self.parts.push(Part {
            holder,
            evaluator,
            place,
        });
    }
}

/// Returns the gateway that has most of a group's samples, if it accepts the rest as a supplement. That costs less than
/// fetching the gateway's samples, although the supplement is transferred twice.
fn evaluator(copies: &[SeriesCopy], holders: &[Holder]) -> Option<usize> {
    let own = (copies.chunk_by(|a, b| a.holder == b.holder)).max_by_key(|own| size(own))?;
    let holder = &holders[own[0].holder];
    if !holder.is_bucket || !holder.is_remote() {
        return None;
    }
    let mut distinct = Vec::from_iter(
        copies
            .iter()
            .map(|copy| (copy.entry.member, copy.entry.digest, copy.entry.bytes)),
    );
    distinct.sort_unstable();
    distinct.dedup();
    let all: usize = distinct.iter().map(|(.., bytes)| *bytes as usize).sum();
    (all < 2 * size(own)).then_some(own[0].holder)
}
