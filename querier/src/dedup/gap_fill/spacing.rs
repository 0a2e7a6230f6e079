//! Indexes where a series departs from its usual scrape interval, so that a window need not examine every sample.

use super::point::{Point, distances, positions};
use model::time::TimeRange;

/// The number of distances from which the usual one is taken.
const SAMPLED: usize = 15;

/// The distances between the samples of one replica. It only speeds up the search: no result depends on `usual`.
pub(super) struct Spacing {
    usual: i64,
    shortest: i64,
    /// The ascending positions of the samples whose distance from the previous one is not `usual`.
    unusual: Vec<usize>,
}

fn median(distances: impl Iterator<Item = i64>) -> Option<i64> {
    let mut distances = Vec::from_iter(distances);
    let middle = distances.len().checked_sub(1)? / 2;
    Some(*distances.select_nth_unstable(middle).1)
}

impl Spacing {
    pub(super) fn of(points: &[Point]) -> Self {
        let sampled = points.windows(2).step_by(1 + points.len() / SAMPLED);
        let usual = median(sampled.flat_map(distances)).unwrap_or(i64::MAX);
        let (mut shortest, mut unusual) = (usual, Vec::new());
        for (position, distance) in (1..).zip(distances(points)).filter(|(_, distance)| *distance != usual) {
            shortest = shortest.min(distance);
            unusual.push(position);
        }
        Self {
            usual,
            shortest,
            unusual,
        }
    }

    /// Returns the part of `points` inside `window`. They must be the samples that were indexed.
    pub(super) fn track<'a>(&'a self, points: &'a [Point], window: TimeRange) -> Track<'a> {
        let part = positions(points, window);
        let unusual = &self.unusual[self.unusual.partition_point(|position| *position <= part.start)..];
        Track {
            unusual: &unusual[..unusual.partition_point(|position| *position < part.end)],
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
    /// The part of [`Spacing::unusual`] that is about two of `points`.
    unusual: &'a [usize],
    spacing: &'a Spacing,
}

impl Track<'_> {
    /// Returns a lower bound for the distances between the samples.
    pub(super) fn distance_min(&self) -> i64 {
        self.spacing.shortest
    }

    pub(super) fn median_distance(&self) -> Option<i64> {
        if 2 * self.unusual.len() + 1 < self.points.len() {
            return Some(self.spacing.usual);
        }
        median(distances(self.points))
    }

    /// Returns the ascending indexes of the samples that are more than `distance` after the previous one.
    pub(super) fn further_apart_than(&self, distance: i64) -> impl Iterator<Item = usize> {
        let (all, unusual) = if self.spacing.usual > distance {
            (1..self.points.len(), &[][..])
        } else {
            (0..0, self.unusual)
        };
        let candidates = all.chain(unusual.iter().map(|position| position - self.first));
        candidates.filter(move |index| self.points[*index].since(&self.points[index - 1]) > distance)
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
            steps in prop::collection::vec(prop_oneof![3 => Just(10), 2 => 1..40_i64], 0..60),
            (min, width, limit) in (0..600_i64, 0..600_i64, 0..40_i64),
        ) {
            let (mut samples, mut at) = (SampleBuffer::default(), 0);
            for step in steps {
                at += step;
                samples.push_float(at, 1.0);
            }
            let replica = Decoded::default().add(samples);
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
