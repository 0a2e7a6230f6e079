//! How `rate`, `increase` and `delta` extrapolate from the samples inside a window to its edges.

use model::{sample::Seams, time::Timestamp};

/// The variant being computed: `rate`, `increase` or `delta`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RateKind {
    /// Whether a decrease is a counter reset.
    pub(crate) counter: bool,
    /// Whether the result is per second.
    pub(crate) per_second: bool,
}

pub(crate) const RATE: RateKind = RateKind {
    counter: true,
    per_second: true,
};
pub(crate) const INCREASE: RateKind = RateKind {
    counter: true,
    per_second: false,
};
pub(crate) const DELTA: RateKind = RateKind {
    counter: false,
    per_second: false,
};

/// The part of a window that the samples cover.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Extent {
    /// Time of the first sample.
    pub(crate) first: Timestamp,
    /// Time of the last sample.
    pub(crate) last: Timestamp,
    /// Number of samples.
    pub(crate) count: usize,
    /// The counter's start timestamp, if it is inside the window and before the first sample. The counter was zero at
    /// that time.
    pub(crate) known_start: Option<Timestamp>,
    /// The counter's first value and its total increase, used to find the time at which backward extrapolation reaches
    /// zero. `None` if the first value is negative.
    pub(crate) from_zero: Option<(f64, f64)>,
}

impl Extent {
    /// Returns the factor that extrapolates the increase between the samples to the whole window, or to a per-second
    /// rate. The window spans `edges` and is `width` seconds long.
    ///
    /// If the gap to an edge is less than 1.1 average sample intervals, the series is extrapolated to that edge.
    /// Otherwise it is assumed to start or end half an interval beyond its samples. A counter is never extrapolated
    /// below zero.
    #[inline]
    pub(crate) fn factor(&self, edges: (Timestamp, Timestamp), width: f64, rate_kind: RateKind) -> f64 {
        self.extrapolate(edges, width, rate_kind, ([false; 2], 0.0))
    }

    /// Like [`Self::factor`], for a series that may switch between HA replicas. An edge inside a switch is no end of the
    /// series, a switch does not shorten the sample interval, and a counter's shift does not move its zero.
    pub(crate) fn factor_across(
        mut self,
        seams: Option<&Seams>,
        edges: (Timestamp, Timestamp),
        width: f64,
        rate_kind: RateKind,
    ) -> f64 {
        let Some(Seams { bridges, offsets }) = seams else {
            return self.factor(edges, width, rate_kind);
        };
        let (earlier, rest) = bridges.split_at(bridges.partition_point(|bridge| bridge.span.min < self.first));
        let (inside, later) = rest.split_at(rest.partition_point(|bridge| bridge.span.min < self.last));
        let head = earlier.last().filter(|bridge| bridge.span.max == self.first);
        let tail = later
            .first()
            .filter(|bridge| bridge.span.min == self.last && edges.1 <= bridge.span.max);
        let offset = offsets[..offsets.partition_point(|(at, _)| *at <= self.first)].last();
        if let Some((first, _)) = &mut self.from_zero {
            *first = (*first - offset.map_or(0.0, |(_, offset)| *offset)).max(head.map_or(0.0, |head| head.level));
        }
        let interval = inside.first().map_or(0.0, |bridge| seconds(0, bridge.intervals[1]));
        self.extrapolate(edges, width, rate_kind, ([head.is_some(), tail.is_some()], interval))
    }

    /// `continues` says for each edge whether the series is known to reach it.
    #[inline(always)]
    fn extrapolate(
        &self,
        edges: (Timestamp, Timestamp),
        width: f64,
        rate_kind: RateKind,
        (continues, interval_min): ([bool; 2], f64),
    ) -> f64 {
        let between = seconds(self.first, self.last);
        // A single sample has no interval and is not extrapolated.
        let average = if self.count > 1 {
            between / (self.count - 1) as f64
        } else {
            0.0
        };
        let threshold = if interval_min > average { interval_min } else { average } * 1.1;
        let mut to_start = seconds(edges.0, self.first);
        if to_start >= threshold && !continues[0] {
            to_start = average / 2.0;
        }
        if let Some((first, increase)) = self.from_zero
            && rate_kind.counter
            && increase > 0.0
        {
            to_start = to_start.min(between * (first / increase));
        }
        let mut sampled = between;
        if let Some(start) = self.known_start {
            sampled = seconds(start, self.last);
            to_start = 0.0;
        }
        let mut to_end = seconds(self.last, edges.1);
        if to_end >= threshold && !continues[1] {
            to_end = average / 2.0;
        }
        let factor = (sampled + to_start + to_end) / sampled;
        if rate_kind.per_second { factor / width } else { factor }
    }
}

fn seconds(from: Timestamp, to: Timestamp) -> f64 {
    to.wrapping_sub(from) as f64 / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extrapolates_to_window_edge_or_by_half_an_interval() {
        let check = |times: &[i64], edges: (i64, i64), from_zero: Option<(f64, f64)>, expected: f64| {
            let extent = Extent {
                first: times[0],
                last: times[times.len() - 1],
                count: times.len(),
                known_start: None,
                from_zero,
            };
            let factor = extent.factor(edges, 1.0, INCREASE);
            assert!((factor - expected).abs() < 1e-12, "{times:?} in {edges:?}: {factor}");
        };
        // The samples are close to both edges.
        check(&[10_000, 20_000, 30_000], (0, 40_000), None, 2.0);
        check(&[10_000, 20_000, 30_000], (10_000, 30_000), None, 1.0);
        // One edge is more than 1.1 intervals away.
        check(&[10_000, 20_000, 30_000], (-1_001, 30_000), None, 1.25);
        check(&[10_000, 20_000, 30_000], (10_000, 99_000), None, 1.25);
        // The counter rises by 20 in 20 s and starts at 4, so extrapolation reaches zero 4 s before the first sample.
        check(&[10_000, 20_000, 30_000], (0, 30_000), Some((4.0, 20.0)), 1.2);
        check(&[10_000, 20_000, 30_000], (0, 30_000), Some((0.0, 20.0)), 1.0);
        check(&[10_000, 20_000, 30_000], (0, 30_000), Some((40.0, 20.0)), 1.5);
    }

    #[test]
    fn known_start_timestamp_limits_extrapolation_to_the_left() {
        let extent = Extent {
            first: 20_000,
            last: 30_000,
            count: 2,
            known_start: Some(10_000),
            from_zero: None,
        };
        assert_eq!(extent.factor((0, 35_000), 35.0, INCREASE), 1.25);
        let lone = Extent {
            first: 30_000,
            last: 30_000,
            count: 1,
            known_start: Some(10_000),
            from_zero: None,
        };
        assert_eq!(lone.factor((0, 90_000), 90.0, INCREASE), 1.0);
    }
}
