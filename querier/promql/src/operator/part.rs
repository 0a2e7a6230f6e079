//! The partial result that one thread computes from a few series of an aggregation.
//!
//! Each series is accumulated on the thread that evaluated it, while it is still in that core's cache, and only one
//! column per group is passed on. Part boundaries do not depend on the number of threads, and parts are merged in
//! series order, so results are deterministic.

use crate::operator::{accumulate::Accumulator, budget::Charge, column::Cells};
use model::label::Labels;

/// Minimum number of series that one thread aggregates into a `Part`. It is large enough that a part usually has
/// several series per group.
pub(super) const PART_SERIES_MIN: usize = 64;

/// The per-group partial aggregates of a few series.
#[derive(Default)]
pub(super) struct Part {
    /// Indexes of the aggregation groups in this partial result. They are few enough for a linear search.
    indexes: Vec<usize>,
    /// This partial result's contribution to each group, in the order of `indexes`.
    shares: Vec<Share>,
    /// Series with histograms, and their group indexes. These are added during the merge, so that their notes are
    /// raised in series order.
    pub(super) histogram_series: Vec<(usize, Labels, Cells)>,
    /// The memory charged for the values that this part holds, released when the part is dropped.
    pub(super) charge: Charge,
}

/// One thread's partial result for one aggregation group.
pub(super) enum Share {
    /// The floats of a single series.
    Series(Cells),
    /// The accumulated floats of several series.
    Several(Accumulator),
}

impl Share {
    /// Returns the accumulator, after converting a single series to one. `blank` is an empty accumulator.
    pub(super) fn several(&mut self, blank: &Accumulator) -> &mut Accumulator {
        if let Self::Series(cells) = self {
            *self = Self::Several(Self::Series(std::mem::take(cells)).into_several(blank));
        }
        match self {
            Self::Several(several) => several,
            Self::Series(_) => unreachable!("it has just been converted"),
        }
    }

    pub(super) fn into_several(self, blank: &Accumulator) -> Accumulator {
        match self {
            Self::Several(several) => several,
            Self::Series(cells) => {
                let mut several = blank.clone();
                several.add_floats(&cells);
                several
            }
        }
    }
}

impl Part {
    /// Adds a series to the group `group_index`; `blank` is an empty accumulator. Returns the number of additional
    /// samples that the part holds.
    pub(super) fn add(
        &mut self,
        (blank, steps): (&Accumulator, usize),
        group_index: usize,
        labels: &Labels,
        cells: Cells,
    ) -> usize {
        if cells.is_empty() {
            return 0;
        }
        if cells.has_histograms() {
            let weight = cells.weight();
            self.histogram_series.push((group_index, labels.clone(), cells));
            return weight;
        }
        let Some(known) = self.indexes.iter().position(|&known| known == group_index) else {
            self.indexes.push(group_index);
            let weight = cells.weight();
            self.shares.push(Share::Series(cells));
            return weight;
        };
        let share = &mut self.shares[known];
        let weight = if matches!(share, Share::Series(_)) { steps } else { 0 };
        share.several(blank).add_floats(&cells);
        weight
    }

    /// Removes and returns each group's index and contribution.
    pub(super) fn take_shares(&mut self) -> impl Iterator<Item = (usize, Share)> {
        std::mem::take(&mut self.indexes)
            .into_iter()
            .zip(std::mem::take(&mut self.shares))
    }
}
