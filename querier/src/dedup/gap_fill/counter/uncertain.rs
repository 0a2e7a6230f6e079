//! Finds the gaps of a counter where different histories of the target would have given the same samples.
//!
//! A query warns about such a gap. A gap is certain if one replica has samples on both sides of it and the replicas
//! agree about resets, which is the case for restarts and outages of one replica at a time.

use super::{
    super::{
        gaps::{Fill, Pair, gapless_max},
        point::{Lookup, Point},
    },
    Gap, enclosing, slope,
};
use storage::counter::is_usual_step;

/// Returns whether the increase or the resets are uncertain at any gap of the primary replica.
pub(super) fn has_uncertain_gap(lookup: Lookup<'_>, pair: Pair<'_>, fills: &[Fill<'_>], skew: i64) -> bool {
    let gap = |index: usize| {
        let ((before, after), other) = (pair.primary.points.split_at(index), pair.other.points);
        Gap {
            lookup,
            before,
            after,
            other,
            skew,
        }
    };
    let distance_max = gapless_max(pair.interval);
    let mut inner = pair.primary.further_apart_than(distance_max);
    fills
        .iter()
        .any(|fill| gap(fill.before).is_uncertain_switch(fill.points, distance_max))
        || inner.any(|index| gap(index).loses_increase_at_reset(distance_max))
}

impl Gap<'_> {
    fn is_uncertain_switch(&self, fill: &[Point], distance_max: i64) -> bool {
        let Some((from, to)) = self.switch(fill) else {
            return false;
        };
        let [before, after, other] = self.surroundings(self.skew);
        if [before, after]
            .iter()
            .any(|primary| self.has_other_temporality(primary, other))
        {
            return true;
        }
        // The other replica's reset may be stamped before the switch only because its clock is behind.
        let recent = enclosing(self.other, from.at.saturating_sub(self.skew), from.at);
        if self.falls_without_reset(&fill[0]) && self.growth(&[recent]).resets > 0 {
            return true;
        }
        if self.is_observed(from, to, 0) || self.is_plausible(from, to) {
            return false;
        }
        // An accepted step is limited by the primary's samples, if it has some on both sides. Any other step is
        // estimated, which matters only if no replica was up for longer than a scrape interval.
        if self.accepts(fill) {
            self.before.is_empty() || self.after.is_empty()
        } else {
            !self.is_observed(from, to, distance_max)
        }
    }

    /// Returns whether one replica sends deltas and the other a running total. It takes three samples to tell.
    fn has_other_temporality(&self, primary: &[Point], other: &[Point]) -> bool {
        let are_deltas = |points| self.lookup.decoded.are_deltas(points);
        primary.len().min(other.len()) > 2 && are_deltas(primary) != are_deltas(other)
    }

    /// Returns whether one replica's own samples or start timestamps show the increase between `from` and `to`, except
    /// for `slack` milliseconds at either end.
    fn is_observed(&self, from: &Point, to: &Point, slack: i64) -> bool {
        let start = |point| self.lookup.decoded.start(point);
        let primary = self.before.last().zip(self.after.first());
        primary.is_some_and(|(last, next)| !self.lookup.is_reset(last, next))
            || (self.other[0].since(from) <= slack && to.since(&self.other[self.other.len() - 1]) <= slack)
            || start(to).is_some_and(|at| at >= from.at || Some(at) == start(from))
    }

    /// Returns whether the step between two replicas resembles those within one. A step without any to compare it with
    /// is dropped from the window, so it needs no warning.
    fn is_plausible(&self, from: &Point, to: &Point) -> bool {
        let steepest = self.steepest();
        steepest.is_none_or(|steepest| is_usual_step(slope(from, to), steepest))
    }

    /// Returns whether the primary's counter was reset while both replicas were down, and the other's was not. The
    /// result then lacks the increase that the other replica saw across the outage.
    fn loses_increase_at_reset(&self, distance_max: i64) -> bool {
        let (Some(last), Some(next)) = (self.before.last(), self.after.first()) else {
            return false;
        };
        let around = enclosing(self.other, last.at.saturating_sub(self.skew), next.at);
        let is_down = matches!(around, [.., down, up] if next.since(down) > distance_max && up.at >= next.at);
        is_down && self.lookup.is_reset(last, next) && self.growth(&[around]).resets == 0
    }
}
