//! Spaces a merged counter's samples evenly, for a client that computes the rate itself.
//!
//! PromQL takes a pause of 1.1 intervals at the edge of a window for the end of the series, and a switch of replica can
//! leave 1.5. Before a switch, interpolated samples therefore drift slowly from the old phase to the new one.

use super::replica::Replica;
use model::{histogram::ResetHint, sample::SampleBuffer, time::TimeRange};

/// An interval changes by at most one part in this many, which keeps the longest below 1.1 times the shortest.
const DRIFT_PARTS: i64 = 25;

/// Appends the samples of `merged` in `range`, without stale markers. Works backwards, so that the newest is a real one.
pub(super) fn space_evenly(merged: &Replica, range: TimeRange, out: &mut SampleBuffer) {
    let mut bridges = merged
        .samples
        .seams
        .iter()
        .flat_map(|seams| &seams.bridges)
        .rev()
        .peekable();
    let mut points = (0..merged.times().len()).rev().map(|index| merged.point(index));
    let Some(mut after) = points.next() else { return };
    // The interval is set as long as the oldest point is out of phase.
    let (mut even, mut drifting) = (vec![after.clone()], None);
    for before in points {
        let bridge = std::iter::from_fn(|| bridges.next_if(|bridge| bridge.span.min >= before.at)).last();
        let switch = bridge.filter(|bridge| bridge.span == TimeRange::new(before.at, after.at));
        let length = after.at.saturating_sub(before.at);
        drifting = drifting.filter(|interval| length <= interval + interval / 2);
        drifting = switch.map(|bridge| bridge.intervals[0]).or(drifting);
        drifting = drifting.filter(|_| !after.is_reset_since(&before));
        if drifting.is_none() && even[even.len() - 1].at > after.at {
            even.push(after.clone());
        }
        while let Some(interval) = drifting {
            let (due, drift) = (even[even.len() - 1].at.saturating_sub(interval), interval / DRIFT_PARTS);
            if due.abs_diff(before.at) <= drift as u64 {
                drifting = None;
            } else if due < before.at {
                break;
            } else {
                let mut point = after.clone();
                point.at = due
                    + if due - before.at < after.at - due {
                        -drift
                    } else {
                        drift
                    };
                let share = ((point.at - before.at) as f64 / length as f64).min(1.0);
                point.value = before.value.towards(&after.value, share).hinted(ResetHint::Unknown);
                even.push(point);
            }
        }
        if drifting.is_none() {
            even.push(before.clone());
        }
        after = before;
    }
    if even[even.len() - 1].at > after.at {
        even.push(after);
    }
    (even.into_iter().rev().filter(|point| range.contains(point.at))).for_each(|point| point.push(out));
}
