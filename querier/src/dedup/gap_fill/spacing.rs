//! Indexes where a series departs from its usual scrape interval, so that a window need not examine every sample.

use super::point::{Point, distances, positions};
use model::time::TimeRange;

/// The number of distances from which the usual one is taken.
const SAMPLED: usize = 15;

/// A distance that differs from the usual one by at most this fraction is jitter.
const JITTER_DIVISOR: i64 = 8;

/// The distances between the samples of one replica. It only speeds up the search: no result depends on `usual`.
pub(super) struct Spacing {
    usual: i64,
    /// The shortest distance, if there is any.
    pub(super) shortest: Option<i64>,
    /// The ascending positions of the samples whose distance from the previous one is below `usual`, above it, and
    /// beyond its jitter.
    shorter: Vec<u32>,
    longer: Vec<u32>,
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
        let shortest = median(sampled.flat_map(distances));
        let mut spacing = Self {
            usual: shortest.unwrap_or(0),
            shortest,
            shorter: Vec::new(),
            longer: Vec::new(),
            irregular: Vec::new(),
        };
        let usual = spacing.usual;
        for (position, distance) in (1..).zip(distances(points)).filter(|(_, distance)| *distance != usual) {
            if distance < usual {
                spacing.shortest = spacing.shortest.min(Some(distance));
                spacing.shorter.push(position);
            } else {
                spacing.longer.push(position);
            }
            if (distance - usual).abs() > usual / JITTER_DIVISOR {
                spacing.irregular.push(position);
            }
        }
        spacing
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
    /// Returns the indexes in `points` of those `positions` whose distance lies between two of them.
    fn among(&self, positions: &'a [u32]) -> impl ExactSizeIterator<Item = usize> + use<'a> {
        let (first, end) = (self.first, self.first + self.points.len());
        let later = &positions[positions.partition_point(|position| *position as usize <= first)..];
        let own = &later[..later.partition_point(|position| (*position as usize) < end)];
        own.iter().map(move |position| *position as usize - first)
    }

    fn distance(&self, index: usize) -> i64 {
        self.points[index].since(&self.points[index - 1])
    }

    /// Returns a lower bound for the distances between the samples.
    pub(super) fn distance_min(&self) -> i64 {
        let Spacing { usual, irregular, .. } = self.spacing;
        (self.among(irregular).map(|index| self.distance(index))).fold(usual - usual / JITTER_DIVISOR, i64::min)
    }

    /// Returns the median time between consecutive samples, the lower one of two.
    pub(super) fn median_distance(&self) -> Option<i64> {
        let count = self.points.len().checked_sub(1)?;
        let middle = count.checked_sub(1)? / 2;
        let [shorter, longer] = [&self.spacing.shorter, &self.spacing.longer].map(|all| self.among(all).len());
        if (shorter..count - longer).contains(&middle) {
            return Some(self.spacing.usual);
        }
        median(distances(self.points))
    }

    /// Returns the ascending indexes of the samples that are more than `distance` after the previous one.
    pub(super) fn further_apart_than(&self, distance: i64) -> impl Iterator<Item = usize> {
        let Spacing { usual, irregular, .. } = self.spacing;
        let (all, irregular) = if usual.saturating_add(usual / JITTER_DIVISOR) > distance {
            (1..self.points.len(), &[][..])
        } else {
            (0..0, &irregular[..])
        };
        all.chain(self.among(irregular))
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
            steps in prop::collection::vec(prop_oneof![3 => Just(10), 2 => 1..40_i64], 0..60),
            (min, width, limit) in (0..600_i64, 0..600_i64, 0..40_i64),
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
