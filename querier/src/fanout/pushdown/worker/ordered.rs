//! Reads a source that cannot load series on demand, such as the bucket or another site, one range of labels at a time.
//!
//! The series of a group, such as HA replicas, share the labels that sort before the first label in which they differ.
//! Once a series without that prefix has been read, the group is complete.

use model::{
    env::Clock,
    label::Labels,
    quota,
    select::{Account, SelectError, Series, SeriesSet},
};
use std::{ops::RangeInclusive, sync::Arc, time::Duration};

/// The memory of a series besides its labels and chunks.
pub(super) const SERIES_BYTES: usize = 160;

/// The size of a range, and the share of the read's memory limit that decides it within those bounds.
const RANGE_BYTES: RangeInclusive<usize> = 1 << 20..=16 << 20;
const RANGE_SHARE: usize = 32;

/// A range ends with the first batch after this time, so that a slow source stays within the endpoint's timeout.
const RANGE_DURATION: Duration = Duration::from_secs(3);

pub(super) fn bytes_of(series: &Series) -> usize {
    SERIES_BYTES + series.labels.text_len() + series.samples.held_bytes()
}

/// A source's series in label order, with those that are read but not yet taken.
pub(super) struct Ordered {
    pub(super) set: Box<dyn SeriesSet>,
    /// The first label name in which the series of a group may differ.
    pivot: Option<String>,
    buffered: Vec<Series>,
    /// The last series that was read; `None` once the source has ended.
    pub(super) frontier: Option<Labels>,
    clock: Arc<dyn Clock>,
}

impl Ordered {
    pub(super) fn new(set: Box<dyn SeriesSet>, grouped_labels: &[String], clock: Arc<dyn Clock>) -> Self {
        Self {
            set,
            pivot: grouped_labels.iter().min().cloned(),
            buffered: Vec::new(),
            frontier: Some(Labels::empty()),
            clock,
        }
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.frontier.is_none() && self.buffered.is_empty()
    }

    /// Reads the next range and charges it to `account`. What is buffered counts towards it, unless all sources have
    /// been `taken` up to this one's frontier and so wait for it.
    pub(super) async fn read(&mut self, taken: Option<&Labels>, account: &dyn Account) -> Result<(), SelectError> {
        let share = quota::current().map_or(usize::MAX, |lease| lease.bytes_max() / RANGE_SHARE);
        let (bytes_max, started) = (
            share.clamp(*RANGE_BYTES.start(), *RANGE_BYTES.end()),
            self.clock.monotonic(),
        );
        let mut bytes = 0;
        if taken != self.frontier.as_ref() {
            bytes = self.buffered.iter().map(bytes_of).sum();
        }
        while bytes < bytes_max
            && let Some(frontier) = &mut self.frontier
        {
            let Some(batch) = self.set.next().await.transpose()? else {
                self.frontier = None;
                break;
            };
            let size = batch.iter().map(bytes_of).sum();
            account.hold(size)?;
            bytes += size;
            if !std::iter::once(&*frontier)
                .chain(batch.iter().map(|series| &series.labels))
                .is_sorted()
            {
                return Err(SelectError::Unavailable("the series are not sorted".to_owned()));
            }
            batch.last().inspect(|last| frontier.clone_from(&last.labels));
            self.buffered.extend(batch);
            if self.clock.monotonic().saturating_sub(started) >= RANGE_DURATION {
                break;
            }
        }
        Ok(())
    }

    /// Takes the groups that are complete in every source that has been read up to `limit`, or all if that is `None`.
    /// They stay charged.
    pub(super) fn take(&mut self, limit: Option<&Labels>) -> Vec<Series> {
        let Some(limit) = limit else {
            return std::mem::take(&mut self.buffered);
        };
        let (end, pivot) = (
            self.buffered.partition_point(|series| series.labels < *limit),
            &self.pivot,
        );
        let is_complete = |series: &mut Series| {
            let Some(pivot) = pivot else { return true };
            let mut others = limit.iter();
            let mut prefix = series.labels.iter().take_while(|(name, _)| *name < pivot.as_str());
            prefix.any(|label| others.next() != Some(label))
        };
        self.buffered.extract_if(..end, is_complete).collect()
    }
}
