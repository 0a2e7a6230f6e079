//! Looks up the series that a batch gives by labels, before the commit lock is taken.

use crate::head::Head;
use model::{
    label::Labels,
    push::{SeriesId, WriteBatch},
};

/// The number of series that are looked up per acquisition of the index lock. A commit that creates series waits for
/// one such step.
const STEP: usize = 64;

/// A series given by labels that is not in the head, or is closed.
#[derive(Clone, Copy)]
pub(super) struct Missing<'a> {
    /// The series' position in the batch.
    pub(super) position: usize,
    pub(super) hash: u64,
    pub(super) labels: &'a Labels,
    /// Whether this entry of the batch justifies creating or reopening the series.
    pub(super) is_wanted: bool,
}

/// The series that a batch gives by labels. Another commit may since have created those that were missing.
#[derive(Default)]
pub(crate) struct Lookup<'a> {
    /// The series that were in the index, each with its slot and number.
    pub(super) found: Vec<(Missing<'a>, u32, u64)>,
    pub(super) missing: Vec<Missing<'a>>,
    /// How many series the index had dropped before the lookup. `None` if it lacked the tenant.
    dropped: Option<u64>,
}

impl<'a> Lookup<'a> {
    /// Returns `None` if the batch gives no series by labels.
    pub(crate) fn of(head: &Head, batch: &'a WriteBatch) -> Option<Self> {
        let labelled = batch
            .series
            .iter()
            .enumerate()
            .filter_map(|(position, series)| match &series.id {
                SeriesId::New(labels) => Some(Missing {
                    position,
                    hash: 0,
                    labels,
                    is_wanted: false,
                }),
                SeriesId::Known(_) => None,
            });
        let mut missing = Vec::from_iter(labelled);
        if missing.is_empty() {
            return None;
        }
        let known = {
            let index = head.index.read();
            index.tenant_id(&batch.tenant).map(|id| (id, index.dropped()))
        };
        let Some((tenant, dropped)) = known else {
            return Some(Self::default());
        };
        let (mut found, mut kept) = (Vec::new(), 0);
        for begin in (0..missing.len()).step_by(STEP) {
            let (index, step) = (head.index.read(), begin..missing.len().min(begin + STEP));
            // Prefetch each hash bucket while the following series are hashed.
            for series in &mut missing[step.clone()] {
                series.hash = index.hash(tenant, series.labels);
                index.prefetch_hash(series.hash);
            }
            for position in step {
                let series = missing[position];
                if let Some(slot) = index.find_hashed(series.hash, tenant, series.labels) {
                    found.push((series, slot, index.number(slot)));
                } else {
                    missing[kept] = series;
                    kept += 1;
                }
            }
        }
        missing.truncate(kept);
        Some(Self {
            found,
            missing,
            dropped: Some(dropped),
        })
    }

    /// Repeats the lookup if a series was dropped since, because its slot may have been reused. The caller must hold
    /// the commit lock, which prevents further drops, and the index must have the tenant.
    pub(super) fn confirm(self, head: &Head, batch: &'a WriteBatch) -> Option<Self> {
        let dropped = head.index.read().dropped();
        if self.dropped == Some(dropped) {
            return Some(self);
        }
        Self::of(head, batch)
    }
}
