//! Single-pass evaluation of all windows of a float series: `rate`, `increase`, `delta`, sums, means, minima and
//! maxima, and the functions that need at most one sample value.
//!
//! Window bounds and extrapolation factors depend only on the sample timestamps, which all series of a scrape target
//! share. They are computed once and cached in a [`WindowCache`] while consecutive series have the same timestamps,
//! leaving only array arithmetic for each series. Results are bit-identical to those of [`crate::function::rate`].

mod fold;

pub(crate) use fold::Fold;

use crate::{
    function::extent::{Extent, RateKind},
    operator::column::Cells,
    plan::{Grid, Shift},
};
use model::{cpu::with_cpu_features, sample::Seams, time::Timestamp};
use std::ops::Range;

/// Maximum number of a series' timestamps that are kept to check whether the next series has the same ones and can
/// reuse the cached windows.
const KEPT_TIMES_MAX: usize = 1 << 16;

/// Minimum average number of windows per `Run` for evaluation by runs to pay off. With shorter runs, it is cheaper to
/// look up each window's bounds separately.
const RUN_WINDOWS_MIN: usize = 16;

/// Size of the cache of extrapolation factors, each of which takes several divisions to compute.
const CACHED_LAYOUTS: usize = 512;

/// A series of floats in time order.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Series<'a> {
    pub(crate) times: &'a [Timestamp],
    pub(crate) values: &'a [f64],
}

/// Sample counts of all windows of one series, for query statistics and limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SweepStats {
    /// Sum of the sample counts of all windows.
    pub(crate) samples: u64,
    /// Distinct samples that fall into at least one window.
    pub(crate) read: u64,
    /// Sample count of the largest window.
    pub(crate) most: usize,
}

/// A function that can be computed for all windows in one pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sweep {
    /// `rate`, `increase` or `delta`.
    Extrapolated(RateKind),
    /// The last sample.
    Last,
    /// The first sample.
    First,
    /// The number of samples.
    Count,
    /// The value 1 for each window that contains a sample.
    Present,
    /// An aggregate of all samples in the window: their sum, mean, minimum or maximum.
    Folded(Fold),
}

/// The parameters of a single-pass evaluation: the function and its windows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SweepSpec {
    pub(crate) sweep: Sweep,
    /// Width of the windows.
    pub(crate) range_ms: i64,
    /// The evaluation steps.
    pub(crate) grid: Grid,
    /// Maps a step's time to the end of its window.
    pub(crate) shift: Shift,
}

impl SweepSpec {
    fn end(&self, step: usize) -> Timestamp {
        self.shift.apply(self.grid.at(step))
    }

    /// Returns the minimum number of samples that a window needs for a result.
    fn samples_min(&self) -> usize {
        match self.sweep {
            Sweep::Extrapolated(_) => 2,
            Sweep::Last | Sweep::First | Sweep::Count | Sweep::Present | Sweep::Folded(_) => 1,
        }
    }
}

/// The window bounds and extrapolation factors for one [`SweepSpec`] and one set of sample timestamps.
#[derive(Debug, Default)]
pub(crate) struct WindowCache {
    spec: Option<SweepSpec>,
    times: Vec<Timestamp>,
    /// For each step, the start and exclusive end index of its window's samples.
    bounds: Vec<(usize, usize)>,
    /// The windows that have a result, in step order, grouped into runs of evenly spaced windows.
    runs: Vec<Run>,
    /// The steps that have a result, if their windows are evaluated individually; otherwise empty. This replaces `runs`
    /// when the runs would be short, as happens when scrape jitter moves samples across window edges.
    scattered: Range<usize>,
    /// Whether [`Run::short_lead`] holds for the windows of all steps in `scattered`.
    all_short_lead: bool,
    /// Cached extrapolation factors for `spec`, indexed by [`Layout::slot`].
    known: Vec<(Layout, f64)>,
    /// The extrapolation factor of each window with a result; empty if the function does not extrapolate.
    factors: Vec<f64>,
    stats: SweepStats,
}

/// Windows of consecutive steps that have the same sample count and advance by a constant number of samples.
#[derive(Debug, Clone, Copy)]
struct Run {
    /// Step of the first window.
    step: usize,
    /// Number of windows.
    count: usize,
    /// Start and exclusive end index of the first window's samples.
    from: usize,
    to: usize,
    /// Number of samples from the start of one window to the start of the next.
    stride: usize,
    /// Whether the gap from the window's left edge to its first sample is at most the time between its first and last
    /// sample. If so, a counter whose first value is at least its increase cannot be extrapolated below zero, so the
    /// cached extrapolation factor is valid.
    short_lead: bool,
}

impl Run {
    /// Returns whether the window `next` can be appended to this run of evenly spaced windows.
    fn is_continued_by(&self, next: &Run) -> bool {
        let last = self.from + (self.count - 1) * self.stride;
        let moved = next.from - last;
        let fits = self.count == 1 || moved == self.stride;
        fits && next.step == self.step + self.count
            && next.to - next.from == self.to - self.from
            && next.short_lead == self.short_lead
    }

    /// Iterates over the windows as `(step, start index, exclusive end index)`.
    fn windows(&self) -> impl Iterator<Item = (usize, usize, usize)> + use<> {
        let Self {
            step, from, to, stride, ..
        } = *self;
        let window = move |index| (step + index, from + index * stride, to + index * stride);
        (0..self.count).map(window)
    }
}

impl WindowCache {
    /// Evaluates all windows of `series`. Returns the results and the windows' sample counts.
    pub(crate) fn sweep(&mut self, series: Series<'_>, spec: SweepSpec) -> (Cells, SweepStats) {
        if self.spec != Some(spec) || self.times != series.times {
            self.rebuild(series.times, spec);
        }
        if !self.scattered.is_empty() {
            return (self.gather(series, spec), self.stats);
        }
        let Series { values, .. } = series;
        let windows = match (self.runs.first(), self.runs.last()) {
            (Some(first), Some(last)) => last.step + last.count - first.step,
            _ => 0,
        };
        let mut cells = Cells::with_capacity(windows);
        match spec.sweep {
            Sweep::Extrapolated(rate_kind) => with_cpu_features(
                #[inline(always)]
                || self.extrapolate(series, rate_kind, spec, &mut cells),
            ),
            Sweep::Last => self.pick(|run| run.to - 1, values, &mut cells),
            Sweep::First => self.pick(|run| run.from, values, &mut cells),
            Sweep::Count => self.fill(|run| (run.to - run.from) as f64, &mut cells),
            Sweep::Present => self.fill(|_| 1.0, &mut cells),
            Sweep::Folded(fold) => fold::fold_runs(&self.runs, values, fold, &mut cells),
        }
        (cells, self.stats)
    }

    /// Like [`Self::sweep`], for `rate`, `increase` or `delta` of a series that switches between HA replicas.
    pub(crate) fn sweep_across(
        &mut self,
        (Series { times, values }, seams): (Series<'_>, &Seams),
        spec: SweepSpec,
        rate_kind: RateKind,
    ) -> (Cells, SweepStats) {
        self.spec = None;
        self.find_bounds(times, spec);
        let all_resets = if rate_kind.counter { resets(values) } else { Vec::new() };
        let (mut cells, mut resets) = (Cells::with_capacity(self.bounds.len()), &all_resets[..]);
        for (step, &(from, to)) in self.bounds.iter().enumerate().filter(|(_, (from, to))| to - from > 1) {
            resets = &resets[resets.iter().take_while(|&&index| index <= from).count()..];
            let (first, in_window) = (values[from], resets.iter().take_while(|&&index| index < to));
            let increase = in_window.fold(values[to - 1] - first, |increase, &index| increase + values[index - 1]);
            let (end, extent) = (
                spec.end(step),
                extent(&times[from..to], (first >= 0.0).then_some((first, increase))),
            );
            let (edges, width) = ((end.saturating_sub(spec.range_ms), end), spec.range_ms as f64 / 1000.0);
            cells.push_float(
                step,
                increase * extent.factor_across(Some(seams), edges, width, rate_kind),
            );
        }
        (cells, self.stats)
    }

    /// Recomputes the windows for samples at `times`.
    fn rebuild(&mut self, times: &[Timestamp], spec: SweepSpec) {
        if self.spec != Some(spec) {
            self.known.clear();
        }
        // For a very long series, recomputing the windows is cheaper than copying and comparing its timestamps.
        self.spec = (times.len() <= KEPT_TIMES_MAX).then_some(spec);
        self.times.clear();
        self.times.extend_from_slice(self.spec.map_or(&[], |_| times));
        self.runs.clear();
        self.factors.clear();
        self.scattered = 0..0;
        let breaks = self.find_bounds(times, spec);
        if breaks > 4 && breaks * RUN_WINDOWS_MIN > spec.grid.count && self.scatter(times, spec) {
            return;
        }
        let mut known: Option<(Layout, f64)> = None;
        for step in 0..spec.grid.count {
            let ((from, to), end) = (self.bounds[step], spec.end(step));
            let (start, count) = (end.saturating_sub(spec.range_ms), to - from);
            if count < spec.samples_min() {
                continue;
            }
            let mut short_lead = true;
            if let Sweep::Extrapolated(rate_kind) = spec.sweep {
                let layout = Layout::new(&times[from..to], start, end);
                short_lead = layout.before <= layout.between;
                // While samples and steps are evenly spaced, consecutive windows have the same extrapolation factor, so
                // reuse it.
                let factor = match known {
                    Some((same, factor)) if same == layout => factor,
                    _ => extent(&times[from..to], None).factor((start, end), spec.range_ms as f64 / 1000.0, rate_kind),
                };
                known = Some((layout, factor));
                self.factors.push(factor);
            }
            self.add(Run {
                step,
                count: 1,
                from,
                to,
                stride: 0,
                short_lead,
            });
        }
    }

    /// Fills `bounds` and `stats`. Returns how many windows moved forward by a different number of samples than the
    /// window before them did.
    fn find_bounds(&mut self, times: &[Timestamp], spec: SweepSpec) -> usize {
        let (mut from, mut to, mut moved, mut breaks) = (0, 0, (0, 0), 0);
        let mut stats = SweepStats::default();
        self.bounds.clear();
        self.bounds.extend((0..spec.grid.count).map(|step| {
            let (end, seen) = (spec.end(step), to);
            // Windows only move forward in time, so continue from the previous window's indexes.
            let added = count_until(&times[to..], end, moved.1);
            let left = count_until(&times[from..], end.saturating_sub(spec.range_ms).min(end), added);
            breaks += usize::from((left != moved.0) | (added != moved.1));
            (from, to, moved) = (from + left, to + added, (left, added));
            stats.read += (to - seen.max(from)) as u64;
            stats.samples += (to - from) as u64;
            stats.most = stats.most.max(to - from);
            (from, to)
        }));
        self.stats = stats;
        breaks
    }

    /// Prepares [`Self::gather`], which evaluates windows individually instead of in runs. Returns `false` if `gather`
    /// does not support the function, or if the steps with a result are not contiguous.
    fn scatter(&mut self, times: &[Timestamp], spec: SweepSpec) -> bool {
        let has_result = |(from, to): &(usize, usize)| to - from >= spec.samples_min();
        let first = self.bounds.iter().position(has_result).unwrap_or(0);
        let steps = first..self.bounds.iter().rposition(has_result).map_or(0, |last| last + 1);
        if !self.bounds[steps.clone()].iter().all(has_result) {
            return false;
        }
        self.all_short_lead = true;
        match spec.sweep {
            Sweep::Last | Sweep::First => {}
            Sweep::Count | Sweep::Present | Sweep::Folded(_) => return false,
            Sweep::Extrapolated(rate_kind) => {
                self.known.resize(CACHED_LAYOUTS, (Layout::default(), 0.0));
                for step in steps.clone() {
                    let ((from, to), end) = (self.bounds[step], spec.end(step));
                    let (times, start) = (&times[from..to], end.saturating_sub(spec.range_ms));
                    let layout = Layout::new(times, start, end);
                    let known = &mut self.known[layout.slot()];
                    if known.0 != layout {
                        let factor = extent(times, None).factor((start, end), spec.range_ms as f64 / 1000.0, rate_kind);
                        *known = (layout, factor);
                    }
                    self.factors.push(known.1);
                    self.all_short_lead &= layout.before <= layout.between;
                }
            }
        }
        self.scattered = steps;
        true
    }

    /// Computes the result of each step in `scattered` from the bounds of that step's window.
    fn gather(&self, series: Series<'_>, spec: SweepSpec) -> Cells {
        let (values, first_step) = (series.values, self.scattered.start);
        let bounds = &self.bounds[self.scattered.clone()];
        let mut cells = Cells::with_capacity(bounds.len());
        let Sweep::Extrapolated(rate_kind) = spec.sweep else {
            let pick = |&(from, to): &(usize, usize)| values[if spec.sweep == Sweep::First { from } else { to - 1 }];
            cells.extend_floats(first_step, bounds.iter().map(pick));
            return cells;
        };
        let resets = match rate_kind.counter {
            true => with_cpu_features(
                #[inline(always)]
                || resets(values),
            ),
            false => Vec::new(),
        };
        if !rate_kind.counter || self.all_short_lead && resets.is_empty() {
            let mut is_above_zero = true;
            let result = |(&(from, to), factor): (&(usize, usize), &f64)| {
                let increase = values[to - 1] - values[from];
                is_above_zero &= values[from] >= increase;
                increase * factor
            };
            cells.extend_floats(first_step, bounds.iter().zip(&self.factors).map(result));
            if !rate_kind.counter || is_above_zero {
                return cells;
            }
            cells.clear();
        }
        let windows = (first_step..).zip(bounds).map(|(step, &(from, to))| (step, from, to));
        let windows = (windows, self.all_short_lead);
        Self::extrapolate_each(windows, series, &self.factors, &resets, rate_kind, spec, &mut cells);
        cells
    }

    /// Appends a window, extending the last run if possible.
    fn add(&mut self, next: Run) {
        match self.runs.last_mut() {
            Some(run) if run.is_continued_by(&next) => {
                if run.count == 1 {
                    run.stride = next.from - run.from;
                }
                run.count += 1;
            }
            _ => self.runs.push(next),
        }
    }

    /// Appends to `cells` the value of one sample from each window. For each run of evenly spaced windows, `first`
    /// returns the index of the sample to take from the run's first window.
    fn pick(&self, first: impl Fn(&Run) -> usize, values: &[f64], cells: &mut Cells) {
        for run in &self.runs {
            let values = &values[first(run)..];
            match run.stride {
                0 => cells.extend_floats(run.step, std::iter::repeat_n(values[0], run.count)),
                1 => cells.extend_floats(run.step, values[..run.count].iter().copied()),
                stride => cells.extend_floats(run.step, values.iter().step_by(stride).take(run.count).copied()),
            }
        }
    }

    /// Appends, for each run of evenly spaced windows, the result `value(run)` at every step of that run.
    fn fill(&self, value: impl Fn(&Run) -> f64, cells: &mut Cells) {
        for run in &self.runs {
            cells.extend_floats(run.step, std::iter::repeat_n(value(run), run.count));
        }
    }

    /// Computes each window's increase from first to last sample, multiplied by its extrapolation factor.
    #[inline(always)]
    fn extrapolate(&self, series: Series<'_>, rate_kind: RateKind, spec: SweepSpec, cells: &mut Cells) {
        let values = series.values;
        let resets = if rate_kind.counter { resets(values) } else { Vec::new() };
        let mut factors = self.factors.as_slice();
        for run in &self.runs {
            let (mine, rest) = factors.split_at(run.count);
            factors = rest;
            let plain = !rate_kind.counter || run.short_lead && resets.is_empty();
            if !plain || !extrapolate_run(run, values, mine, rate_kind, cells) {
                Self::extrapolate_each(
                    (run.windows(), run.short_lead),
                    series,
                    mine,
                    &resets,
                    rate_kind,
                    spec,
                    cells,
                );
            }
        }
    }

    /// Like [`Self::extrapolate`], but window by window, for counters that were reset or are close to zero.
    fn extrapolate_each(
        (windows, all_short_lead): (impl Iterator<Item = (usize, usize, usize)>, bool),
        Series { times, values }: Series<'_>,
        factors: &[f64],
        resets: &[usize],
        rate_kind: RateKind,
        spec: SweepSpec,
        cells: &mut Cells,
    ) {
        let mut resets = resets;
        for ((step, from, to), &factor) in windows.zip(factors) {
            let (first, last) = (values[from], values[to - 1]);
            let passed = resets.iter().take_while(|&&index| index <= from).count();
            resets = &resets[passed..];
            let in_window = resets.iter().take_while(|&&index| index < to);
            let increase = in_window.fold(last - first, |increase, &index| increase + values[index - 1]);
            // The cached extrapolation factor is valid for a gauge, and for a counter that starts so high that
            // extrapolating backwards cannot reach zero.
            if !rate_kind.counter || all_short_lead && first >= increase {
                cells.push_float(step, increase * factor);
                continue;
            }
            let end = spec.end(step);
            let edges = (end.saturating_sub(spec.range_ms), end);
            let from_zero = (first >= 0.0).then_some((first, increase));
            let extent = extent(&times[from..to], from_zero);
            let factor = extent.factor(edges, spec.range_ms as f64 / 1000.0, rate_kind);
            cells.push_float(step, increase * factor);
        }
    }
}

/// Returns how many of the sorted `times` are at most `bound`. `guess` is the likely answer; if it is right, as with
/// evenly spaced samples, no scan is needed.
#[inline(always)]
fn count_until(times: &[Timestamp], bound: Timestamp, guess: usize) -> usize {
    // Avoid branching on the count, which is unpredictable when samples lie near the window edges.
    if let Some(&[a, b, c, _]) = times.first_chunk().filter(|[_, _, _, d]| *d > bound) {
        return usize::from(a <= bound) + usize::from(b <= bound) + usize::from(c <= bound);
    }
    let scan = |times: &[Timestamp]| times.iter().take_while(|&&time| time <= bound).count();
    match times.get(guess.wrapping_sub(1)..=guess) {
        Some(&[last, next]) if last <= bound && next > bound => guess,
        // Jitter moves a sample across either edge of a window, so scan from just before the guess.
        Some(_) if guess > 2 && times[guess - 3] <= bound => guess - 2 + scan(&times[guess - 2..]),
        _ => scan(times),
    }
}

/// Computes the results for a run of evenly spaced windows of a series without resets. Returns `false` and appends
/// nothing if the series is a counter and some window's first value is below its increase, because extrapolation could
/// then go below zero.
#[inline(always)]
fn extrapolate_run(run: &Run, values: &[f64], factors: &[f64], rate_kind: RateKind, cells: &mut Cells) -> bool {
    let (firsts, lasts) = (&values[run.from..], &values[run.to - 1..]);
    if run.stride == 1 {
        let ends = || firsts[..run.count].iter().zip(&lasts[..run.count]);
        // The fold does not short-circuit, so it vectorises.
        let above_zero = ends().fold(true, |all, (first, last)| all & (*first >= last - first));
        if rate_kind.counter && !above_zero {
            return false;
        }
        cells.extend_floats(
            run.step,
            ends()
                .zip(factors)
                .map(|((first, last), factor)| (last - first) * factor),
        );
        return true;
    }
    let ends = || (0..run.count).map(|index| (firsts[index * run.stride], lasts[index * run.stride]));
    if rate_kind.counter && !ends().all(|(first, last)| first >= last - first) {
        return false;
    }
    cells.extend_floats(
        run.step,
        ends()
            .zip(factors)
            .map(|((first, last), factor)| (last - first) * factor),
    );
    true
}

/// The position of the samples within a window relative to its edges, which determines the extrapolation factor.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Layout {
    before: i64,
    between: i64,
    after: i64,
    count: usize,
}

impl Layout {
    fn slot(&self) -> usize {
        let mixed = ((self.before as u64) << 32 ^ self.after as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (mixed >> (64 - CACHED_LAYOUTS.ilog2())) as usize
    }

    fn new(times: &[Timestamp], start: Timestamp, end: Timestamp) -> Self {
        let (first, last) = (times[0], times[times.len() - 1]);
        Self {
            before: first.wrapping_sub(start),
            between: last.wrapping_sub(first),
            after: end.wrapping_sub(last),
            count: times.len(),
        }
    }
}

fn extent(times: &[Timestamp], from_zero: Option<(f64, f64)>) -> Extent {
    Extent {
        first: times[0],
        last: times[times.len() - 1],
        count: times.len(),
        known_start: None,
        from_zero,
    }
}

/// Returns the indexes of the values that are less than their predecessor.
#[inline(always)]
fn resets(values: &[f64]) -> Vec<usize> {
    /// Number of values checked for a reset in one vectorised pass. Only a block that contains a reset is then searched
    /// for its index.
    const BLOCK: usize = 256;
    let mut resets = Vec::new();
    let mut first = 1;
    while first < values.len() {
        let end = values.len().min(first + BLOCK);
        let pairs = values[first - 1..end - 1].iter().zip(&values[first..end]);
        if pairs.fold(0, |count, (before, value)| count + u64::from(value < before)) > 0 {
            resets.extend((first..end).filter(|&index| values[index] < values[index - 1]));
        }
        first = end;
    }
    resets
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        annotation::Annotations,
        ast::Span,
        function::{
            extent::{DELTA, INCREASE, RATE},
            over_time, rate,
            window::{Notes, Samples, Window},
        },
        value::Point,
    };
    use model::sample::SampleBuffer;
    use proptest::prelude::*;

    type Kernel = fn(&Window<'_>, &mut Notes<'_>) -> Option<Point>;

    /// Reference implementation: applies `function` to each window separately.
    fn of_windows(buffer: &SampleBuffer, ends: &[i64], range_ms: i64, function: Kernel) -> Vec<(usize, f64)> {
        let mut results = Vec::new();
        for (step, &end) in ends.iter().enumerate() {
            let start = end - range_ms;
            let inside = |at: &i64| *at > start && *at <= end;
            let from = buffer.timestamps.iter().position(inside).unwrap_or(0);
            let count = buffer.timestamps.iter().filter(|at| inside(at)).count();
            if count == 0 {
                continue;
            }
            let samples = Samples::of(buffer).slice(from..from + count, 0..0);
            let window = Window {
                samples,
                at: end,
                start,
                end,
                range_ms,
                params: [0.0; 2],
                use_start_timestamps: false,
                lookback_ms: 0,
            };
            let mut all = Annotations::default();
            let mut notes = Notes {
                all: &mut all,
                metric: "",
                span: Span::default(),
            };
            if let Some(Point::Float(value)) = function(&window, &mut notes) {
                results.push((step, value));
            }
        }
        results
    }

    fn one_by_one(buffer: &SampleBuffer, ends: &[i64], range_ms: i64, rate_kind: RateKind) -> Vec<(usize, u64)> {
        let function = match rate_kind {
            RATE => rate::rate,
            INCREASE => rate::increase,
            _ => rate::delta,
        };
        let results = of_windows(buffer, ends, range_ms, function);
        results
            .into_iter()
            .map(|(step, value)| (step, value.to_bits()))
            .collect()
    }

    proptest! {
        #[test]
        fn evaluating_all_windows_in_one_pass_equals_evaluating_each_separately(
            gaps in prop::collection::vec(prop_oneof![Just(15_000i64), 14_998i64..15_003, 1i64..60_000], 0..60),
            steps in prop::collection::vec(-5i64..50, 60),
            begin in 0.0f64..1e4,
            (step_ms, range_ms) in (prop_oneof![Just(15_000i64), Just(30_000), 0i64..40_000, 0i64..200_000], prop_oneof![Just(60_000i64), 1i64..200_000, 600_000i64..900_000]),
        ) {
            // Half of the series have no resets.
            let steps: Vec<i64> = steps.iter().map(|step| if gaps.len() % 2 == 0 { step.abs() } else { *step }).collect();
            let mut window_cache = WindowCache::default();
            let mut buffer = SampleBuffer::default();
            let (mut at, mut value) = (1_000_000, begin);
            for (gap, step) in gaps.iter().zip(&steps) {
                at += gap;
                value = if *step < 0 { 0.0 } else { value + *step as f64 };
                buffer.push_float(at, value);
            }
            let ends: Vec<i64> = (0..100).map(|step| 1_000_000 + step * step_ms).collect();
            let grid = Grid { start: ends[0], step_ms, count: ends.len() };
            let spec = |sweep| SweepSpec { sweep, range_ms, grid, shift: Shift::default() };
            let series = Series { times: &buffer.timestamps, values: &buffer.values };
            for rate_kind in [RATE, INCREASE, DELTA] {
                let (cells, _) = window_cache.sweep(series, spec(Sweep::Extrapolated(rate_kind)));
                let results: Vec<_> = cells.floats().map(|(step, value)| (step, value.to_bits())).collect();
                prop_assert_eq!(&results, &one_by_one(&buffer, &ends, range_ms, rate_kind));
            }
            let inside = |end: i64| buffer.timestamps.iter().zip(&buffer.values).filter(move |(at, _)| **at > end - range_ms && **at <= end);
            for sweep in [Sweep::Last, Sweep::First, Sweep::Count, Sweep::Present] {
                let (cells, stats) = window_cache.sweep(series, spec(sweep));
                let expected = ends.iter().enumerate().filter_map(|(step, &end)| {
                    let (first, last) = (inside(end).next()?, inside(end).next_back()?);
                    Some((step, match sweep {
                        Sweep::Last => *last.1,
                        Sweep::First => *first.1,
                        Sweep::Count => inside(end).count() as f64,
                        _ => 1.0,
                    }))
                });
                prop_assert_eq!(cells.floats().collect::<Vec<_>>(), expected.collect::<Vec<_>>());
                let counts = || ends.iter().map(|&end| inside(end).count());
                prop_assert_eq!(stats.samples, counts().sum::<usize>() as u64);
                prop_assert_eq!(stats.most, counts().max().unwrap_or(0));
                let read = buffer.timestamps.iter().filter(|at| ends.iter().any(|end| **at > end - range_ms && **at <= *end));
                prop_assert_eq!(stats.read, read.count() as u64);
            }
            // Replace some values with infinities, NaN and extremes.
            let special = [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, f64::MAX, -0.0, 0.1, f64::MIN, 1e300];
            let values = steps.iter().zip(&buffer.values).map(|(step, value)| if *step < 0 { special[value.to_bits() as usize % 8] } else { *value });
            let values: Vec<f64> = values.chain(buffer.values.iter().skip(steps.len()).copied()).collect();
            let special = SampleBuffer { values: values.clone(), ..buffer.clone() };
            for (fold, function) in [(Fold::Sum, over_time::sum as Kernel), (Fold::Mean, over_time::average), (Fold::Greatest, over_time::max), (Fold::Least, over_time::min)] {
                for (buffer, values) in [(&buffer, &buffer.values), (&special, &values)] {
                    let series = Series { times: &buffer.timestamps, values };
                    let (cells, _) = window_cache.sweep(series, spec(Sweep::Folded(fold)));
                    let plain = |(step, value): (usize, f64)| (step, if value.is_nan() { f64::NAN.to_bits() } else { value.to_bits() });
                    let results: Vec<_> = cells.floats().map(plain).collect();
                    let expected = of_windows(buffer, &ends, range_ms, function);
                    prop_assert_eq!(results, expected.into_iter().map(plain).collect::<Vec<_>>());
                }
            }
        }
    }

    #[test]
    fn counter_reset_is_found_at_every_index_of_a_long_series() {
        for at in 1..600 {
            let values: Vec<f64> = (0..600)
                .map(|index| if index < at { index + 1 } else { index - at } as f64)
                .collect();
            assert_eq!(resets(&values), [at]);
        }
    }
}
