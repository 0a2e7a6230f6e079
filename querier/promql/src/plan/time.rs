//! Evaluation times, and the `offset` and `@` modifiers that shift them. Arithmetic saturates, because a query may name
//! extreme times; real samples are far from those extremes.

use model::time::Timestamp;

/// The evenly spaced times at which an expression is evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Grid {
    /// Time of the first step.
    pub(crate) start: Timestamp,
    /// Interval between steps; positive.
    pub(crate) step_ms: i64,
    /// Number of steps.
    pub(crate) count: usize,
}

impl Grid {
    /// Returns a grid with a single step.
    pub(crate) const fn instant(at: Timestamp) -> Self {
        Self {
            start: at,
            step_ms: 1,
            count: 1,
        }
    }

    /// Returns the steps from `start` to `end` inclusive; empty if `end` is before `start`.
    pub(crate) fn range(start: Timestamp, end: Timestamp, step_ms: i64) -> Self {
        let step_ms = step_ms.max(1);
        let count = match end.checked_sub(start) {
            Some(width) if width >= 0 => (width / step_ms) as usize + 1,
            Some(_) => 0,
            None if end < start => 0,
            None => usize::MAX,
        };
        Self { start, step_ms, count }
    }

    /// Returns the time of step `index`.
    #[inline]
    pub(crate) fn at(&self, index: usize) -> Timestamp {
        self.start.saturating_add((index as i64).saturating_mul(self.step_ms))
    }

    /// Returns the maximum number of steps that can fall within `width_ms` milliseconds.
    pub(crate) fn within(&self, width_ms: i64) -> usize {
        self.count.min((width_ms.max(0) / self.step_ms) as usize + 1)
    }

    /// Returns the times of the first and last step.
    pub(crate) fn span(&self) -> Span {
        Span {
            first: self.start,
            last: self.at(self.count.saturating_sub(1)),
        }
    }
}

/// A first and a last evaluation time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) first: Timestamp,
    pub(crate) last: Timestamp,
}

/// The resolved `@` and `offset` modifiers, which map an evaluation time to the time at which samples are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(crate) struct Shift {
    /// The time of the `@` modifier, if any, which replaces the evaluation time.
    pub(crate) at: Option<Timestamp>,
    /// The offset, subtracted from `at` or, if `at` is unset, from the evaluation time.
    pub(crate) offset_ms: i64,
}

impl Shift {
    /// Returns the shifted time for an evaluation at `at`.
    #[inline]
    pub(crate) fn apply(&self, at: Timestamp) -> Timestamp {
        self.at.unwrap_or(at).saturating_sub(self.offset_ms)
    }

    /// Returns the shift that applies this one and then `inner`. Shifts with the same effect are returned as equal.
    pub(crate) fn then(self, inner: Self) -> Self {
        match self.at.or(inner.at) {
            Some(at) => Self {
                at: Some(inner.apply(self.apply(at))),
                offset_ms: 0,
            },
            None => Self {
                at: None,
                offset_ms: self.offset_ms.saturating_add(inner.offset_ms),
            },
        }
    }

    /// Shifts both ends of `span`.
    pub(crate) fn apply_span(&self, span: Span) -> Span {
        Span {
            first: self.apply(span.first),
            last: self.apply(span.last),
        }
    }
}

/// Returns the steps of a subquery whose windows end between `ends.first` and `ends.last`. Steps are aligned to
/// multiples of `step_ms` and start strictly after the left edge of the first window.
pub(crate) fn subquery_grid(ends: Span, range_ms: i64, step_ms: i64) -> Grid {
    let open = ends.first.saturating_sub(range_ms);
    let start = open.div_euclid(step_ms).saturating_add(1).saturating_mul(step_ms);
    Grid::range(start, ends.last, step_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grid_includes_end_only_if_it_falls_on_a_step() {
        assert_eq!(Grid::range(0, 10, 5).count, 3);
        assert_eq!(Grid::range(0, 9, 5).count, 2);
        assert_eq!(Grid::range(3, 2, 5).count, 0);
        assert_eq!(Grid::range(-10, 0, 5).at(2), 0);
        assert_eq!(Grid::range(i64::MIN, i64::MAX, 1).count, usize::MAX);
        assert_eq!(Grid::instant(7).span(), Span { first: 7, last: 7 });
    }

    #[test]
    fn subqueries_are_aligned_to_multiples_of_their_step() {
        let check = |end: i64, range: i64, step: i64, start: i64, count: usize| {
            let grid = subquery_grid(Span { first: end, last: end }, range, step);
            assert_eq!((grid.start, grid.count), (start, count), "[{range}:{step}] at {end}");
        };
        check(10, 50, 10, -30, 5);
        check(1010, 30, 10, 990, 3);
        check(1001, 30, 10, 980, 3);
        check(-5, 50, 10, -50, 5);
        check(10, 3, 60, 60, 0);
    }
}
