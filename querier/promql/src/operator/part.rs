//! What one thread makes of a few series of an aggregation.
//!
//! The cells of a series are added up where they were made, while they are in the cache of that core, and what is handed on is a column for
//! each group. Parts are as long whatever the number of threads, and come together in the order of the series, so that results
//! do not depend on chance.

use crate::operator::{accumulate::Accumulator, budget::Charge, column::Cells};
use model::label::Labels;

/// Series of a part, at least: enough for groups to have several of them.
pub(super) const PART_SERIES_MIN: usize = 64;

/// The groups of a few series.
#[derive(Default)]
pub(super) struct Part {
    /// Numbers of the groups, which are few.
    places: Vec<usize>,
    /// One for each of `places`.
    shares: Vec<Share>,
    /// Series with histograms and the numbers of their groups: what there is to say of them is said in the order of the series.
    pub(super) apart: Vec<(usize, Labels, Cells)>,
    /// Covers the columns until the part is dropped.
    pub(super) charge: Charge,
}

/// What a part adds to a group.
pub(super) enum Share {
    /// The floats of a single series.
    Series(Cells),
    /// The floats of several.
    Several(Accumulator),
}

impl Part {
    /// Adds a series to the group `place`, which is `blank` at first. Returns how many samples more the part holds.
    pub(super) fn add(
        &mut self,
        (blank, steps): (&Accumulator, usize),
        place: usize,
        labels: &Labels,
        cells: Cells,
    ) -> usize {
        if cells.is_empty() {
            return 0;
        }
        if cells.has_histograms() {
            let weight = cells.weight();
            self.apart.push((place, labels.clone(), cells));
            return weight;
        }
        let Some(known) = self.places.iter().position(|&known| known == place) else {
            self.places.push(place);
            let weight = cells.weight();
            self.shares.push(Share::Series(cells));
            return weight;
        };
        let (share, mut weight) = (&mut self.shares[known], 0);
        if let Share::Series(first) = share {
            weight = steps;
            let mut several = blank.clone();
            several.add_floats(first);
            *share = Share::Several(several);
        }
        if let Share::Several(several) = share {
            several.add_floats(&cells);
        }
        weight
    }

    /// What there is for each group, by the numbers of the groups.
    pub(super) fn take_shares(&mut self) -> impl Iterator<Item = (usize, Share)> {
        std::mem::take(&mut self.places)
            .into_iter()
            .zip(std::mem::take(&mut self.shares))
    }
}
