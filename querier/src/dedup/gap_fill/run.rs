//! The samples that consecutive windows share.
//!
//! Each window chooses its samples on its own. As long as it agrees with the earlier ones where they overlap, its choice
//! is only compared, one stretch of a replica at a time, and the samples are copied once for all those windows.

use super::point::Point;
use model::time::{TimeRange, Timestamp};

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Open,
    /// The only window has samples that cannot be compared.
    Closed,
    /// The current window disagrees with an earlier one.
    Diverged,
}

/// The samples of a run of windows, the last of which is being chosen.
#[derive(Default)]
pub(super) struct Run {
    points: Vec<Point>,
    /// The ascending positions of the points that are from another replica than the previous one.
    switches: Vec<usize>,
    /// The end of the previous window, and the number of points up to there.
    settled: Option<(Timestamp, usize)>,
    /// The positions of the current window's first point, and of its next one.
    start: usize,
    cursor: usize,
    state: State,
}

impl Run {
    pub(super) fn with_capacity(points: usize) -> Self {
        Self {
            points: Vec::with_capacity(points),
            ..Self::default()
        }
    }

    /// Adds a window, whose samples `choose` appends. Returns `false`, and adds nothing, if it does not fit the run.
    pub(super) fn add(&mut self, window: TimeRange, choose: impl FnOnce(&mut Self)) -> bool {
        if self.state != State::Open {
            return false;
        }
        self.start = self.points.partition_point(|point| point.at < window.min);
        self.cursor = self.start;
        choose(self);
        if let Some((_, count)) = self.settled
            && (self.state == State::Diverged || self.cursor < count)
        {
            self.points.truncate(count);
            self.state = State::Diverged;
            return false;
        }
        self.settled = Some((window.max, self.points.len()));
        true
    }

    /// Adds a window that is known to agree with the previous one, and to go on with the replica of its last sample.
    /// `later` returns the samples of `window` that follow that one. Returns `false` if the run is closed.
    pub(super) fn advance<'a>(&mut self, window: TimeRange, later: impl FnOnce(&Point) -> &'a [Point]) -> bool {
        let (State::Open, Some(last)) = (self.state, self.points.last()) else {
            return false;
        };
        self.points.extend_from_slice(later(last));
        self.settled = Some((window.max, self.points.len()));
        true
    }

    pub(super) fn has_diverged(&self) -> bool {
        self.state == State::Diverged
    }

    /// Returns the samples that the current window has so far. They are meaningless once it has diverged.
    pub(super) fn chosen(&self) -> &[Point] {
        &self.points[self.start..self.cursor]
    }

    /// Appends consecutive samples of one replica to the current window, or any samples after [`Self::close`].
    pub(super) fn extend(&mut self, points: &[Point]) {
        let (old, new) = points.split_at(points.len().min(self.points.len() - self.cursor));
        let is_seen = |point: &Point| self.settled.is_some_and(|(end, _)| point.at <= end);
        if self.state == State::Diverged || !self.continues_with(old) || new.first().is_some_and(is_seen) {
            self.state = State::Diverged;
            return;
        }
        if (self.points.last().zip(new.first())).is_some_and(|(last, next)| last.replica != next.replica) {
            self.switches.push(self.points.len());
        }
        self.points.extend_from_slice(new);
        self.cursor += points.len();
    }

    /// Returns whether `points`, which are from one replica, follow at the cursor.
    fn continues_with(&self, points: &[Point]) -> bool {
        let known = &self.points[self.cursor..][..points.len()];
        let ends = |points: &[Point]| [points.first(), points.last()].map(|end| end.map(|end| (end.replica, end.at)));
        let next_switch = self.switches[self.switches.partition_point(|position| *position <= self.cursor)..].first();
        ends(known) == ends(points) && next_switch.is_none_or(|position| *position >= self.cursor + points.len())
    }

    /// Declares that the current window cannot share its samples with another.
    pub(super) fn close(&mut self) {
        self.state = self.settled.map_or(State::Closed, |_| State::Diverged);
    }

    /// [Closes](Self::close) the current window, and takes its samples unless that makes it diverge.
    pub(super) fn restart(&mut self) -> Vec<Point> {
        self.close();
        if self.has_diverged() {
            return Vec::new();
        }
        (self.cursor, self.switches) = (0, Vec::new());
        std::mem::take(&mut self.points)
    }

    pub(super) fn into_points(self) -> Vec<Point> {
        self.points
    }
}
