//! Indexes where a series departs from its usual scrape interval, so that a window need not examine every sample.

use super::point::{Point, distances, positions};
use model::time::TimeRange;

/// The number of distances between samples from which the usual distance is estimated.
const SAMPLED: usize = 15;

/// A distance counts as jitter if it differs from the usual distance by at most the usual distance divided by this.
const JITTER_DIVISOR: i64 = 8;

/// The number of distances that are counted together.
const BLOCK: usize = 64;

/// The distances between the samples of one replica. It only speeds up the search: no result depends on `usual`.
pub(super) struct Spacing {
    usual: i64,
    /// The shortest distance, if there is any.
    pub(super) shortest: Option<i64>,
    /// Cumulative counts of the distances below and above `usual`: one entry before each block of [`BLOCK`] distances,
    /// and a last entry with the totals.
    counts: Vec<[u32; 2]>,
    /// The ascending positions of the samples whose distance from the previous sample differs from `usual` by more than
    /// jitter.
    irregular: Vec<u32>,
}

fn median(distances: impl Iterator<Item = i64>) -> Option<i64> {
    let mut distances = Vec::from_iter(distances);
    let middle = distances.len().checked_sub(1)? / 2;
    Some(*distances.select_nth_unstable(middle).1)
}

impl Spacing {
    pub(super) fn of(points: &[Point]) -> Self {
        let sampled = points.windows(2).step_by(1 + points.len() / SAMPLED);
        let usual = median(sampled.flat_map(distances)).unwrap_or(0);
        let is_irregular = |distance: i64| distance.abs_diff(usual) > (usual / JITTER_DIVISOR).cast_unsigned();
        let (mut counts, mut irregular, mut shortest) = (vec![[0, 0]], Vec::new(), i64::MAX);
        for first in (0..points.len().saturating_sub(1)).step_by(BLOCK) {
            let block = &points[first..points.len().min(first + BLOCK + 1)];
            let ([mut shorter, mut longer], mut least, mut most) = (counts[counts.len() - 1], usual, usual);
            // Jitter is unpredictable, so this loop has no branch.
            for distance in block.windows(2).map(|pair| pair[1].at.wrapping_sub(pair[0].at)) {
                (shorter, longer) = (
                    shorter + u32::from(distance < usual),
                    longer + u32::from(distance > usual),
                );
                (least, most) = (least.min(distance), most.max(distance));
            }
            if is_irregular(least) || is_irregular(most) {
                let all = (first as u32 + 1..).zip(distances(block));
                irregular.extend(
                    all.filter(|(_, distance)| is_irregular(*distance))
                        .map(|(position, _)| position),
                );
            }
            counts.push([shorter, longer]);
            shortest = shortest.min(least);
        }
        Self {
            usual,
            shortest: (points.len() > 1).then_some(shortest),
            counts,
            irregular,
        }
    }

    /// Returns the longest distance that is not irregular.
    pub(super) fn regular_max(&self) -> i64 {
        self.usual.saturating_add(self.usual / JITTER_DIVISOR)
    }

    /// Returns the part of `points` inside `window`. They must be the samples that were indexed.
    pub(super) fn track<'a>(&'a self, points: &'a [Point], window: TimeRange) -> Track<'a> {
        let part = positions(points, window);
        Track {
            first: part.start,
            points: &points[part],
            spacing: self,
        }
    }
}

/// The samples of one replica inside a window.
#[derive(Clone, Copy)]
pub(super) struct Track<'a> {
    pub(super) points: &'a [Point],
    /// The position of the first of `points` in the whole series.
    first: usize,
    spacing: &'a Spacing,
}

impl<'a> Track<'a> {
    /// Returns the positions in the whole series of the samples that follow an irregular distance within `points`.
    pub(super) fn irregular(&self) -> &'a [u32] {
        let (all, end) = (&self.spacing.irregular, self.first + self.points.len());
        let later = &all[all.partition_point(|position| *position as usize <= self.first)..];
        &later[..later.partition_point(|position| (*position as usize) < end)]
    }

    fn irregular_indexes(&self) -> impl DoubleEndedIterator<Item = usize> + use<'a> {
        let first = self.first;
        self.irregular().iter().map(move |position| *position as usize - first)
    }

    /// Returns whether the first and last sample are within `distance` of the edges of `window`, and no irregular
    /// distance lies within `margin` of either edge.
    pub(super) fn has_regular_edges(&self, window: TimeRange, distance: i64, margin: i64) -> bool {
        let is_within = |min: i64, max: i64, limit: i64| max.saturating_sub(min) <= limit;
        let (first, last) = (self.irregular_indexes().next(), self.irregular_indexes().next_back());
        (self.points.first()).is_some_and(|first| is_within(window.min, first.at, distance))
            && (self.points.last()).is_some_and(|last| is_within(last.at, window.max, distance))
            && first.is_none_or(|index| !is_within(window.min, self.points[index - 1].at, margin))
            && last.is_none_or(|index| !is_within(self.points[index].at, window.max, margin))
    }

    fn distance(&self, index: usize) -> i64 {
        self.points[index].since(&self.points[index - 1])
    }

    /// Returns a lower bound for the distances between the samples.
    pub(super) fn distance_min(&self) -> i64 {
        let regular_min = self.spacing.usual - self.spacing.usual / JITTER_DIVISOR;
        (self.irregular_indexes().map(|index| self.distance(index))).fold(regular_min, i64::min)
    }

    /// Returns the median time between consecutive samples; the lower median if their number is even.
    pub(super) fn median_distance(&self) -> Option<i64> {
        let count = self.points.len().checked_sub(1)?;
        let middle = count.checked_sub(1)? / 2;
        // These are upper bounds, since they count whole blocks.
        let [before, until] =
            [self.first / BLOCK, (self.first + count).div_ceil(BLOCK)].map(|block| self.spacing.counts[block]);
        let [shorter, longer] = [0, 1].map(|side| (until[side] - before[side]) as usize);
        if (shorter..count.saturating_sub(longer)).contains(&middle) {
            return Some(self.spacing.usual);
        }
        median(distances(self.points))
    }

    /// Returns the ascending indexes of the samples that are more than `distance` after the previous one.
    pub(super) fn further_apart_than(&self, distance: i64) -> impl Iterator<Item = usize> {
        let is_regular_enough = self.spacing.regular_max() <= distance;
        let all = if is_regular_enough { 0..0 } else { 1..self.points.len() };
        let irregular = is_regular_enough.then(|| self.irregular_indexes());
        all.chain(irregular.into_iter().flatten())
            .filter(move |index| self.distance(*index) > distance)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::point::Decoded, *};
    use model::sample::SampleBuffer;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn index_gives_the_results_of_examining_the_window(
            steps in prop::collection::vec(prop_oneof![3 => Just(10), 2 => 1..40_i64], 0..200),
            (min, width, limit) in (0..2000_i64, 0..2000_i64, 0..40_i64),
        ) {
            let (mut samples, mut at) = (SampleBuffer::default(), 0);
            for step in steps {
                at += step;
                samples.push_float(at, 1.0);
            }
            let replica = Decoded::default().add(&mut samples);
            let spacing = Spacing::of(&replica.values);
            let track = spacing.track(&replica.values, TimeRange::new(min, min + width));
            let all = Vec::from_iter(distances(track.points));
            prop_assert_eq!(track.median_distance(), median(all.iter().copied()));
            prop_assert!(all.iter().all(|distance| *distance >= track.distance_min()));
            let wide = (1..=all.len()).filter(|index| all[index - 1] > limit);
            prop_assert_eq!(Vec::from_iter(track.further_apart_than(limit)), Vec::from_iter(wide));
        }
    }
}
