//! Stores the deduplicated samples of a *run*: consecutive range windows that choose the same samples where they
//! overlap.
//!
//! Each window chooses its samples independently. Where it overlaps earlier windows, its choice is only compared with
//! theirs, one stretch of a replica at a time, so each sample is copied once for the whole run.

use super::point::{Decoded, Lookup, Point};
use model::{
    histogram::Histogram,
    time::{TimeRange, Timestamp},
};
use std::sync::Arc;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Open,
    /// The run has one window, whose samples cannot be shared with later windows.
    Closed,
    /// The current window chose other samples than an earlier window where they overlap.
    Diverged,
}

/// The samples of a run of windows. The last window is the current one, whose samples are being chosen.
#[derive(Default)]
pub(super) struct Run {
    points: Vec<Point>,
    /// The histograms of the shifted points.
    shifted: Vec<Arc<Histogram>>,
    /// The ascending positions of the points that come from a different replica than the preceding point.
    switches: Vec<usize>,
    /// The end of the previous window, and the number of points up to there.
    settled: Option<(Timestamp, usize)>,
    /// The positions in `points` of the current window's first point, and of the next point that it appends.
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

    /// Adds a window, whose samples `choose` appends. Returns `false`, and adds nothing, if the run is closed or the
    /// window disagrees with the earlier ones.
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

    /// Adds a window that is known to agree with the previous window, and to continue with the replica of the run's
    /// last sample. `later` gets that sample, and returns the samples of `window` after it. Returns `false` if the run
    /// is not open or is empty.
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

    /// [Closes](Self::close) the current window and appends shifted `points`, whose `histograms` follow the earlier
    /// ones in [`Lookup::shifted`].
    pub(super) fn extend_shifted(&mut self, points: &[Point], histograms: Vec<Arc<Histogram>>) {
        self.close();
        self.extend(points);
        self.shifted.extend(histograms);
    }

    /// Returns whether the stored points at the cursor equal `points`, which must all be from one replica.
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

    /// [Closes](Self::close) the current window, and removes and returns its samples. Returns none if the run has
    /// earlier windows, because it then diverges.
    pub(super) fn restart(&mut self) -> Vec<Point> {
        self.close();
        if self.has_diverged() {
            return Vec::new();
        }
        (self.cursor, self.switches) = (0, Vec::new());
        std::mem::take(&mut self.points)
    }

    /// Returns the samples of all windows.
    pub(super) fn points(&self) -> &[Point] {
        &self.points
    }

    pub(super) fn lookup<'a>(&'a self, decoded: &'a Decoded) -> Lookup<'a> {
        let shifted = &self.shifted;
        Lookup { decoded, shifted }
    }
}
