//! Finds the switches of replica that a counter function over a subquery would take for a reset or a jump.
//!
//! The selector in a subquery returns each replica's own values, because it is not told that it reads a counter.

use super::{
    counter::enclosing,
    point::{Point, Replica, distances},
};
use model::time::Timestamp;
use std::cell::Cell;

/// The newest sample that a subquery's selector has returned so far.
#[derive(Default)]
pub(super) struct Newest(Cell<Option<Point>>);

impl Newest {
    /// Follows `points`, which serve the windows that end at `from` or later. Returns whether the newest sample moves
    /// to another replica by a step that no replica saw.
    pub(super) fn has_false_step(&self, replicas: &[Replica], points: &[Point], from: Timestamp) -> bool {
        let later = &points[points.partition_point(|point| point.at <= from).saturating_sub(1)..];
        let (Some(first), Some(last)) = (later.first(), later.last()) else {
            return false;
        };
        let is_false = |from: &Point, to: &Point| from.replica != to.replica && !was_seen(replicas, from, to);
        let previous = self.0.replace(Some(*last));
        previous.is_some_and(|previous| is_false(&previous, first))
            || later.windows(2).any(|pair| is_false(&pair[0], &pair[1]))
    }
}

/// Returns whether a replica's own samples have a step like that between `from` and `to`, at about the same time.
fn was_seen(replicas: &[Replica], from: &Point, to: &Point) -> bool {
    let around = |point: &Point| {
        let values = &replicas[point.replica as usize].values;
        let near = enclosing(values, point.at.saturating_sub(1), point.at.saturating_add(1));
        // Allow half a scrape interval for scrape latency and clock skew.
        let skew = distances(near).min().unwrap_or(0) / 2;
        let (min, max) = (from.at.min(to.at), from.at.max(to.at));
        enclosing(values, min.saturating_sub(skew), max.saturating_add(skew)).windows(2)
    };
    if to.value < from.value {
        return around(to).any(|pair| pair[1].at <= to.at && pair[1].value < pair[0].value);
    }
    let rise = |pair: &[Point]| (pair[1].value - pair[0].value).max(0.0);
    [from, to]
        .into_iter()
        .any(|point| to.value - from.value <= around(point).map(rise).sum())
}
