//! Merges the copies of series that several sources hold, in whichever process evaluates them.

use model::select::{Samples, SelectError, Series};
use proto::thanos::session::malformed;
use storage::merge::{Conflict, MergedSamples, VotedSamples};

/// The maximum number of votes accepted for one copy. It bounds the work, since a copy may be decoded once per vote.
const VOTES_MAX: usize = 1 << 10;

/// Where one copy belongs among the copies of a batch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::fanout) struct Place {
    /// The number of receivers that hold an identical copy; 0 if this copy is from the bucket.
    pub(in crate::fanout) votes: usize,
    /// Whether the process that evaluates the series has this copy itself.
    pub(in crate::fanout) is_own: bool,
    /// Whether it is the last copy of its series, and of its group of HA replicas.
    pub(in crate::fanout) ends_member: bool,
    pub(in crate::fanout) ends_group: bool,
}

impl Place {
    pub(in crate::fanout) fn encode(self) -> u32 {
        let flags = u32::from(self.is_own) << 2 | u32::from(self.ends_member) << 1 | u32::from(self.ends_group);
        (self.votes as u32) << 3 | flags
    }

    pub(super) fn decode(word: u32) -> Self {
        Self {
            votes: (word as usize >> 3).min(VOTES_MAX),
            is_own: word & 4 != 0,
            ends_member: word & 2 != 0,
            ends_group: word & 1 != 0,
        }
    }
}

/// Merges the copies of each series, and passes the series of each group to `end_group`, which must remove them. Each
/// of the `places` consumes the next series from either `own` or `others`.
pub(in crate::fanout) fn merge_copies(
    places: impl Iterator<Item = Place>,
    (own, others): (Vec<Series>, Vec<Series>),
    bucket_votes: usize,
    mut end_group: impl FnMut(&mut Vec<Series>) -> Result<(), SelectError>,
) -> Result<(), SelectError> {
    let (mut own, mut others, mut members) = (own.into_iter(), others.into_iter(), Vec::new());
    let (mut local, mut bucket): (_, Vec<Box<dyn Samples>>) = (Vec::new(), Vec::new());
    for place in places {
        let mut series = if place.is_own { own.next() } else { others.next() }.ok_or_else(malformed)?;
        if !(place.ends_member && local.is_empty() && bucket.is_empty()) {
            match place.votes {
                0 => bucket.push(series.samples),
                votes => local.push((series.samples, votes)),
            }
            if !place.ends_member {
                continue;
            }
            let bucket = Some(std::mem::take(&mut bucket)).filter(|parts| !parts.is_empty());
            let bucket = bucket.map(|parts| MergedSamples::of(parts, Conflict::Majority));
            series.samples = VotedSamples::of(std::mem::take(&mut local), bucket, bucket_votes.min(VOTES_MAX));
        }
        members.push(series);
        if place.ends_group {
            end_group(&mut members)?;
        }
    }
    let left = own.len() + others.len() + local.len() + bucket.len() + members.len();
    if left == 0 { Ok(()) } else { Err(malformed()) }
}
