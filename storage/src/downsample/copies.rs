//! Tells whether two overlapping runs of windows summarise the same raw samples or different ones.
//!
//! Ring copies and repeated writes hold the same samples and must count once. Backfill holds others and must be added.
//! Windows do not list their samples, and chunks from a store do not name their block, so the evidence is what a chunk
//! does record: the times of its first and last sample, how many samples fit into a window, and the aggregates.

use super::part::Window;
use crate::chunk::windows::window_of;
use model::time::{TimeRange, Timestamp};

/// Maximum deviation of a sample's timestamp from its scrape schedule, in milliseconds.
const JITTER_MS: i64 = 200;

/// Sample interval above which a series counts as sparse. Its windows then hold so few samples that equal counts may be
/// chance.
const SPARSE_MS: f64 = 120_000.0;

/// Minimum number of windows with the same sample count for a sparse series to count as having a fixed interval.
const STEADY_WINDOWS_MIN: usize = 12;

/// A non-empty sequence of windows: those of one aggregate chunk, or raw samples that are each treated as one window.
#[derive(Clone, Copy)]
pub(super) struct Run<'a> {
    pub(super) windows: &'a [Window],
    /// 0 for raw samples.
    pub(super) resolution: i64,
}

/// A scrape schedule: samples occur at `origin` plus any multiple of `interval`.
struct Schedule {
    origin: Timestamp,
    interval: i64,
}

impl Schedule {
    fn has(&self, at: Timestamp) -> bool {
        let offset = at.wrapping_sub(self.origin).rem_euclid(self.interval);
        offset.min(self.interval - offset) <= JITTER_MS.min(self.interval / 20)
    }
}

impl Run<'_> {
    fn span(&self) -> TimeRange {
        TimeRange::new(self.windows[0].span.min, self.windows[self.windows.len() - 1].span.max)
    }

    /// Returns the times of the first and last sample. The last is `None` if the chunk records only the end of its
    /// window, and the first may be the start of a window.
    fn ends(&self) -> [Option<Timestamp>; 2] {
        let span = self.span();
        let is_last_known = self.resolution == 0 || window_of(span.max, self.resolution).max != span.max;
        [Some(span.min), is_last_known.then_some(span.max)]
    }

    pub(super) fn has_sample_at(&self, at: Timestamp) -> bool {
        match self.resolution {
            0 => self.windows.binary_search_by_key(&at, |sample| sample.span.max).is_ok(),
            _ => self.ends().contains(&Some(at)),
        }
    }

    /// The number of samples in a window, if most windows agree on it to within one.
    pub(super) fn usual_count(&self) -> Option<f64> {
        let mut counts = Vec::from_iter(self.windows.iter().map(|window| window.count));
        counts.sort_by(f64::total_cmp);
        let median = counts[counts.len() / 2];
        let usual = counts.iter().filter(|count| (*count - median).abs() <= 1.0).count();
        let windows = self.span().max.saturating_sub(self.span().min) / self.resolution.max(1);
        (self.resolution > 0 && usual >= 2 && usual as i64 * 2 >= windows).then_some(median)
    }

    /// Infers the scrape schedule. Returns `None` unless the first and the last sample are a whole number of intervals
    /// apart.
    fn schedule(&self) -> Option<Schedule> {
        let [Some(origin), Some(last)] = self.ends() else {
            return None;
        };
        let samples: f64 = self.windows.iter().map(|window| window.count).sum();
        let by_window = self.usual_count().map(|count| self.resolution as f64 / count);
        let by_span = (samples > 1.0).then(|| last.saturating_sub(origin) as f64 / (samples - 1.0));
        let schedule = |estimate: f64| {
            let interval = ((estimate / 1000.0).round() as i64).saturating_mul(1000);
            (interval > 0 && (interval as f64 - estimate).abs() < 10.0).then_some(Schedule { origin, interval })
        };
        let mut schedules = by_span.into_iter().chain(by_window).filter_map(schedule);
        schedules.find(|schedule| schedule.has(last))
    }

    /// Whether the windows hold so few samples that equal aggregates may be chance.
    pub(super) fn is_sparse(&self) -> bool {
        let samples: f64 = self.windows.iter().map(|window| window.count).sum();
        self.resolution as f64 * self.windows.len() as f64 / samples > SPARSE_MS
    }

    /// Like [`Self::usual_count`], but returns `None` for a sparse, irregular series, whose windows may have equal
    /// counts by chance.
    pub(super) fn steady_count(&self) -> Option<f64> {
        self.usual_count().filter(|usual| {
            let agreeing = self.windows.iter().filter(|window| window.count == *usual).count();
            self.resolution as f64 / usual <= SPARSE_MS
                || (agreeing >= STEADY_WINDOWS_MIN && agreeing * 10 >= self.windows.len() * 9)
                || (agreeing * 2 >= self.windows.len() && self.schedule().is_some())
        })
    }

    pub(super) fn at_resolution(&self, resolution: i64) -> Vec<Window> {
        let mut grouped: Vec<Window> = Vec::new();
        for window in self.windows {
            match grouped.last_mut() {
                Some(last) if window.span.max <= window_of(last.span.max, resolution).max => last.add_numbers(window),
                _ => grouped.push(window.clone()),
            }
        }
        grouped
    }
}

/// Whether `a` and `b` are equal, allowing for rounding errors in sums of magnitude `size`.
fn is_close(a: f64, b: f64, size: f64) -> bool {
    a == b || (a - b).abs() <= size.abs() * 1e-12
}

fn is_identical(a: &Window, b: &Window) -> bool {
    a.count == b.count && is_close(a.sum, b.sum, a.sum) && !exceeds(a, b) && !exceeds(b, a)
}

/// Whether `a` has a value beyond those of `b`. Unknown extremes are NaN and exceed nothing.
fn exceeds(a: &Window, b: &Window) -> bool {
    a.min < b.min || a.max > b.max
}

/// Whether `value` could be one of the window's samples. For up to three samples the test is exact, because the
/// minimum, maximum and sum determine all values.
pub(super) fn may_have(window: &Window, value: f64) -> bool {
    let third = window.sum - window.min - window.max;
    let is_third = window.count == 3.0 && (third - value).abs() <= window.min.abs().max(window.max.abs()) * 1e-9;
    let is_between = window.min < value && value < window.max;
    value == window.min || value == window.max || (is_between && (window.count > 3.0 || is_third))
}

/// Whether the minimum and maximum of `part` could be values of `whole`. Unknown extremes are NaN and could be.
pub(super) fn may_have_extremes(whole: &Window, part: &Window) -> bool {
    let is_possible = |value: f64| value.is_nan() || whole.min.is_nan() || whole.max.is_nan() || may_have(whole, value);
    !exceeds(part, whole) && is_possible(part.min) && is_possible(part.max)
}

/// Whether the samples of `part` could all be among those of `whole`.
fn could_contain(whole: &Window, part: &Window) -> bool {
    let (others, their_sum) = (whole.count - part.count, whole.sum - part.sum);
    let slack = whole.sum.abs() * 1e-12;
    let is_impossible = their_sum < others * whole.min - slack || their_sum > others * whole.max + slack;
    is_identical(whole, part) || (others > 0.0 && !is_impossible && may_have_extremes(whole, part))
}

/// Returns the single-sample windows of `coarse` that `raw` seems to duplicate, where only equal values suggest so.
/// Such a window does not record its sample's time, so a new sample with the same value looks like a copy. Returns
/// nothing if `raw` has more than two samples, or one at a sample time that `coarse` is known to have.
pub(super) fn matched_by_value(coarse: Run<'_>, raw: &[Window]) -> Vec<TimeRange> {
    let (ends, schedule) = (coarse.ends(), coarse.schedule());
    let is_known = |at: Timestamp| ends.contains(&Some(at)) || schedule.as_ref().is_some_and(|of| of.has(at));
    if raw.len() > 2 || raw.iter().any(|sample| is_known(sample.span.max)) {
        return Vec::new();
    }
    let is_matched = |own: &&Window| own.count == 1.0 && raw.iter().any(|sample| own.span.overlaps(sample.span));
    coarse.windows.iter().filter(is_matched).map(|own| own.span).collect()
}

/// Whether two runs of windows summarise the same raw samples where they overlap. `coarse` must be downsampled, and at
/// least as coarse as `fine`. Set `has_backfill` if backfill was added to either run: its first and last sample then do
/// not reveal all of its scrape schedules.
pub(super) fn are_copies(coarse: Run<'_>, fine: Run<'_>, has_backfill: bool) -> bool {
    if coarse.ends().into_iter().flatten().any(|at| fine.has_sample_at(at)) && !starts_by_default(coarse, fine) {
        return true;
    }
    let grouped = fine.at_resolution(coarse.resolution);
    if fine.resolution == 0 && adds_up_to(coarse, &grouped) && (fine.windows.len() < 3 || is_on_schedule(coarse, fine))
    {
        return true;
    }
    let counts = coarse.windows.iter().chain(&grouped).map(|window| window.count);
    let schedule = coarse.schedule().map(|schedule| (schedule, fine));
    let schedule = schedule.or_else(|| Some((fine.schedule()?, coarse)));
    let scheduled = (schedule.as_ref()).map_or(0, |(schedule, _)| coarse.resolution / schedule.interval);
    let capacity = counts.fold(scheduled as f64, f64::max);
    // Collect the pairs of overlapping windows that together have more samples than one window can hold. Other pairs
    // may complement each other, as where a gap was filled.
    let mut crowded = Vec::new();
    for other in &grouped {
        let index = coarse.windows.partition_point(|own| own.span.max < other.span.min);
        let own = coarse.windows.get(index).filter(|own| own.span.overlaps(other.span));
        if own.is_some_and(|own| own.count > 2.0 && own.min < own.max && is_identical(own, other)) {
            return true;
        }
        crowded.extend(own.filter(|own| own.count + other.count > capacity).zip(Some(other)));
    }
    let mostly = |test: &dyn Fn(&Window, &Window) -> bool| {
        crowded.iter().filter(|(own, other)| test(own, other)).count() * 2 >= crowded.len()
    };
    let usual = coarse.steady_count();
    // A late sample remains available as raw data for a while after it was added to its downsampled window. Such a
    // window is recognised by having more samples than usual.
    let was_added = |own: &Window, other: &Window| {
        fine.resolution == 0 && usual.is_some_and(|usual| own.count - other.count >= usual) && could_contain(own, other)
    };
    if crowded.is_empty() {
        return false;
    }
    // Identical windows alone do not prove a copy: two scrapers of a constant series also produce them.
    let repeated = crowded.iter().filter(|(own, other)| is_identical(own, other));
    let averages = Vec::from_iter(repeated.map(|(own, _)| own.sum / own.count));
    let varies = averages
        .iter()
        .any(|average| !is_close(*average, averages[0], *average));
    if (mostly(&is_identical) && (varies || has_backfill)) || mostly(&was_added) {
        return true;
    }
    if let Some((schedule, other)) = schedule {
        let is_edge = |at: &Timestamp| other.resolution > 0 && window_of(*at, other.resolution).min == *at;
        let times = Vec::from_iter(other.ends().into_iter().flatten());
        // A time on a window boundary may be a placeholder for an unknown time, so it is no evidence of another
        // schedule.
        if times.iter().any(|at| schedule.has(*at)) || !times.iter().all(is_edge) {
            return times.iter().any(|at| schedule.has(*at));
        }
    }
    let is_steady = usual.is_some() || fine.steady_count().is_some();
    mostly(&is_identical) || (is_steady && mostly(&|a, b| could_contain(a, b) || could_contain(b, a)))
}

/// Whether the `raw` samples, grouped into downsampling windows, reproduce the windows of `coarse`. This test also
/// works for an intermittent series whose windows are never full. The first and last window of `raw` may be incomplete.
fn adds_up_to(coarse: Run<'_>, raw: &[Window]) -> bool {
    let mut is_any_identical = false;
    for (position, own) in raw.iter().enumerate() {
        let index = coarse.windows.partition_point(|stored| stored.span.max < own.span.min);
        let Some(stored) = coarse
            .windows
            .get(index)
            .filter(|stored| stored.span.overlaps(own.span))
        else {
            return false;
        };
        let is_edge = position == 0 || position + 1 == raw.len();
        if !(is_identical(stored, own) || is_edge && could_contain(stored, own)) {
            return false;
        }
        // Do not count a match if a neighbouring window has twice the samples. `stored` and `own` may then be the two
        // halves of one window, which for a constant series are identical without being copies.
        let is_twice = |other: Option<&Window>| other.is_some_and(|other| other.count == 2.0 * stored.count);
        let is_half = is_twice(coarse.windows[..index].last()) || is_twice(coarse.windows.get(index + 1));
        is_any_identical |= is_identical(stored, own) && !(is_half && coarse.usual_count() == Some(2.0 * stored.count));
    }
    is_any_identical
}

/// Whether the raw samples of `fine` fit the scrape schedule of `coarse`, or that schedule is unknown.
fn is_on_schedule(coarse: Run<'_>, fine: Run<'_>) -> bool {
    let schedule = coarse.usual_count().and(coarse.schedule());
    schedule.is_none_or(|schedule| fine.windows.iter().any(|sample| schedule.has(sample.span.max)))
}

/// Whether the only sample time that two runs share is a first timestamp on a window boundary. Such a timestamp may be
/// a placeholder for an unknown time, so it does not prove that they are copies.
fn starts_by_default(coarse: Run<'_>, fine: Run<'_>) -> bool {
    let [first, last] = coarse.ends();
    let is_edge = first.is_some_and(|at| window_of(at, coarse.resolution).min == at);
    is_edge && !last.is_some_and(|at| fine.has_sample_at(at))
}
