//! Spaces a merged counter's samples evenly, for a client that computes the rate itself.
//!
//! PromQL takes a pause of 1.1 intervals at the edge of a window for the end of the series, and a switch of replica can
//! leave 1.5. After a switch, interpolated samples therefore drift slowly from the old phase to the new one.

use super::replica::{Point, Replica};
use model::{sample::SampleBuffer, time::TimeRange};

/// An interval changes by at most one part in this many, which keeps the longest below 1.1 times the shortest.
const DRIFT_PARTS: i64 = 25;

/// Appends the samples of `merged` in `range`, without stale markers.
pub(super) fn space_evenly(merged: Replica, range: TimeRange, out: &mut SampleBuffer) {
    let mut bridges = merged.samples.seams.iter().flat_map(|seams| &seams.bridges).peekable();
    let mut push = |point: Point| {
        let at = point.at;
        if range.contains(at) {
            point.push(out);
        }
        at
    };
    let mut points = (0..merged.times().len()).map(|index| merged.point(index));
    let Some(mut before) = points.next() else { return };
    // The time of the newest written sample, and the interval as long as that is out of phase.
    let (mut written, mut drifting) = (push(before.clone()), None);
    for after in points {
        let bridge = std::iter::from_fn(|| bridges.next_if(|bridge| bridge.span.min <= before.at)).last();
        let is_switch = bridge.is_some_and(|bridge| bridge.span.max == after.at);
        drifting = bridge.filter(|_| is_switch).map(|bridge| bridge.interval).or(drifting);
        let is_broken = |interval: &i64| !is_switch && after.at.saturating_sub(before.at) > interval + interval / 2;
        drifting = drifting.filter(|interval| !is_broken(interval) && !after.is_reset_since(&before));
        if drifting.is_none() && written < before.at {
            push(before.clone());
        }
        while let Some(interval) = drifting {
            let (due, drift) = (written.saturating_add(interval), interval / DRIFT_PARTS);
            if due.abs_diff(after.at) <= drift as u64 {
                drifting = None;
            } else if due > after.at {
                break;
            } else {
                let at = if due - before.at < after.at - due {
                    due - drift
                } else {
                    due + drift
                };
                let share = (at - before.at).max(0) as f64 / (after.at - before.at) as f64;
                let value = before.value.towards(&after.value, share);
                written = push(Point {
                    at,
                    start: after.start,
                    value,
                });
            }
        }
        if drifting.is_none() {
            written = push(after.clone());
        }
        before = after;
    }
    if written < before.at {
        push(before);
    }
}
