//! Reads a source that cannot load series on demand, such as the bucket or another site, one range of labels at a time.

use crate::groups::{Group, Groups, bytes_of, order};
use model::{
    env::Clock,
    label::Labels,
    quota,
    select::{Account, SelectError, Series},
};
use std::{ops::RangeInclusive, sync::Arc, time::Duration};

/// The bounds on the size of a range. Within them, the size is the read's memory limit divided by `RANGE_SHARE`.
const RANGE_BYTES: RangeInclusive<usize> = 1 << 20..=16 << 20;
const RANGE_SHARE: usize = 32;

/// A range ends with the first batch after this time, so that a slow source stays within the endpoint's timeout.
const RANGE_DURATION: Duration = Duration::from_secs(3);

/// How far a source has been read.
#[derive(Clone, PartialEq, Eq)]
enum Progress {
    Start,
    /// Up to the group with this key.
    Until(Labels),
    End,
}

/// A source's groups of series, with those that are read but not yet taken.
pub(super) struct Ordered {
    pub(super) groups: Groups,
    buffered: Vec<Group>,
    progress: Progress,
    clock: Arc<dyn Clock>,
}

fn size(groups: &[Group]) -> usize {
    groups.iter().flat_map(|group| &group.members).map(bytes_of).sum()
}

impl Ordered {
    pub(super) fn new(groups: Groups, clock: Arc<dyn Clock>) -> Self {
        Self {
            groups,
            buffered: Vec::new(),
            progress: Progress::Start,
            clock,
        }
    }

    /// Returns the key of the last group that was read, unless the source has ended.
    pub(super) fn frontier(&self) -> Option<&Labels> {
        match &self.progress {
            Progress::Until(key) => Some(key),
            Progress::Start | Progress::End => None,
        }
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.progress == Progress::End && self.buffered.is_empty()
    }

    /// Reads until a range is buffered, and charges it to `account`.
    pub(super) async fn read(&mut self, account: &dyn Account) -> Result<(), SelectError> {
        let share = quota::current().map_or(usize::MAX, |lease| lease.bytes_max() / RANGE_SHARE);
        let (bytes_max, started) = (
            share.clamp(*RANGE_BYTES.start(), *RANGE_BYTES.end()),
            self.clock.monotonic(),
        );
        let mut bytes = size(&self.buffered);
        while bytes < bytes_max && self.progress != Progress::End {
            let batch = self.groups.next().await?;
            account.hold(size(&batch))?;
            bytes += size(&batch);
            let keys = self.frontier().into_iter().chain(batch.iter().map(|group| &group.key));
            if !keys.is_sorted_by(|a, b| order(a, b).is_lt()) {
                return Err(SelectError::unavailable("the series are not sorted"));
            }
            self.progress = batch
                .last()
                .map_or(Progress::End, |last| Progress::Until(last.key.clone()));
            self.buffered.extend(batch);
            if self.clock.monotonic().saturating_sub(started) >= RANGE_DURATION {
                break;
            }
        }
        Ok(())
    }

    /// Takes the series of the groups up to the key `limit`, or all if that is `None`. They stay charged.
    pub(super) fn take(&mut self, limit: Option<&Labels>) -> Vec<Series> {
        let end = (self.buffered).partition_point(|group| limit.is_none_or(|limit| order(&group.key, limit).is_le()));
        self.buffered.drain(..end).flat_map(|group| group.members).collect()
    }
}
