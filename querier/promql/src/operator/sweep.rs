//! Functions of a series of floats over all windows at once: `rate`, `increase` and `delta`, sums, means and extremes, and those that
//! look at one sample or none.
//!
//! Where windows lie among samples, and by what to extrapolate, depends on nothing but the times of the samples, and the series of a
//! target are all taken at the same times. So that is found out once ([`Pace`]) and kept as long as the times that come are those
//! that came before; what is left for each series is arithmetic on columns. The results are those of [`crate::function::rate`], bit for bit.

mod fold;

pub(crate) use fold::Fold;

use crate::{
    function::extent::{Extent, Flavour},
    operator::column::Cells,
    plan::{Grid, Shift},
};
use model::{cpu::on_this, time::Timestamp};
use std::ops::Range;

/// The most sample times that are kept for comparison with the next series.
const KEPT_TIMES_MAX: usize = 1 << 16;

/// Runs that are shorter on average cost more than a lookup for each window.
const RUN_WINDOWS_MIN: usize = 16;

/// The size of the cache of factors, each of which takes several divisions.
const KNOWN_LAYOUTS: usize = 512;

/// A series of floats, ascending by time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Series<'a> {
    pub(crate) times: &'a [Timestamp],
    pub(crate) values: &'a [f64],
}

/// What was looked at.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Looked {
    /// Samples in all windows together.
    pub(crate) samples: u64,
    /// Samples in any window.
    pub(crate) read: u64,
    /// Most samples in one window.
    pub(crate) most: usize,
}

/// What can be done for all windows at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sweep {
    /// `rate` and its relatives.
    Extrapolated(Flavour),
    /// The last sample.
    Last,
    /// The first sample.
    First,
    /// The number of samples.
    Count,
    /// 1 where there are samples.
    Present,
    /// What is made of all samples.
    Folded(Fold),
}

/// What is asked for: a function, and where the windows are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ask {
    pub(crate) sweep: Sweep,
    /// Width of the windows.
    pub(crate) range_ms: i64,
    /// The steps.
    pub(crate) grid: Grid,
    /// From a step to the end of its window.
    pub(crate) shift: Shift,
}

impl Ask {
    fn end(&self, step: usize) -> Timestamp {
        self.shift.apply(self.grid.at(step))
    }

    /// With fewer samples a window has no result.
    fn samples_min(&self) -> usize {
        match self.sweep {
            Sweep::Extrapolated(_) => 2,
            Sweep::Last | Sweep::First | Sweep::Count | Sweep::Present | Sweep::Folded(_) => 1,
        }
    }
}

/// Where the windows of a question lie among samples at certain times.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    ask: Option<Ask>,
    times: Vec<Timestamp>,
    /// For each step, the first sample of its window and the one after the last.
    bounds: Vec<(usize, usize)>,
    /// Windows with a result, ascending by step.
    runs: Vec<Run>,
    /// Replaces `runs` if they would be short: the steps with a result. Scrapes that are late at times move across the
    /// edges of windows.
    scattered: Range<usize>,
    /// [`Run::far`] of all `scattered` windows.
    is_far: bool,
    /// Factors that were computed for `ask`, by [`Layout::slot`].
    known: Vec<(Layout, f64)>,
    /// By what to multiply increases, one for each window with a result; empty when nothing is extrapolated.
    factors: Vec<f64>,
    looked: Looked,
}

/// Windows of consecutive steps, each of which begins and ends as many samples behind the one before.
#[derive(Debug, Clone, Copy)]
struct Run {
    /// Step of the first window.
    step: usize,
    /// Number of windows.
    count: usize,
    /// First sample of the first window, and the one behind its last.
    from: usize,
    to: usize,
    /// Samples from one window to the next.
    stride: usize,
    /// Whether a counter with samples far enough above zero is extrapolated by `factors`. It is not where the way from the edge to the
    /// first sample is longer than that between the samples: nothing is too far above zero then.
    far: bool,
}

impl Run {
    /// Whether the window at the next step goes on with this run.
    fn goes_on(&self, next: &Run) -> bool {
        let last = self.from + (self.count - 1) * self.stride;
        let moved = next.from - last;
        let fits = self.count == 1 || moved == self.stride;
        fits && next.step == self.step + self.count
            && next.to - next.from == self.to - self.from
            && next.far == self.far
    }

    /// The windows: step, first sample, and the one behind the last.
    fn windows(&self) -> impl Iterator<Item = (usize, usize, usize)> + use<> {
        let Self {
            step, from, to, stride, ..
        } = *self;
        let window = move |index| (step + index, from + index * stride, to + index * stride);
        (0..self.count).map(window)
    }
}

impl Pace {
    /// The results for a series, and what was looked at.
    pub(crate) fn sweep(&mut self, series: Series<'_>, ask: Ask) -> (Cells, Looked) {
        if self.ask != Some(ask) || self.times != series.times {
            self.begin(series.times, ask);
        }
        if !self.scattered.is_empty() {
            return (self.gather(series, ask), self.looked);
        }
        let Series { values, .. } = series;
        let windows = match (self.runs.first(), self.runs.last()) {
            (Some(first), Some(last)) => last.step + last.count - first.step,
            _ => 0,
        };
        let mut cells = Cells::with_capacity(windows);
        match ask.sweep {
            Sweep::Extrapolated(flavour) => on_this(
                #[inline(always)]
                || self.extrapolate(series, flavour, ask, &mut cells),
            ),
            Sweep::Last => self.pick(|run| run.to - 1, values, &mut cells),
            Sweep::First => self.pick(|run| run.from, values, &mut cells),
            Sweep::Count => self.fill(|run| (run.to - run.from) as f64, &mut cells),
            Sweep::Present => self.fill(|_| 1.0, &mut cells),
            Sweep::Folded(fold) => self
                .runs
                .iter()
                .for_each(|run| fold::fold(*run, values, fold, &mut cells)),
        }
        (cells, self.looked)
    }

    /// Finds the windows among samples at `times`.
    fn begin(&mut self, times: &[Timestamp], ask: Ask) {
        if self.ask != Some(ask) {
            self.known.clear();
        }
        // Finding the windows of a very long series again costs less than copying and comparing its times.
        self.ask = (times.len() <= KEPT_TIMES_MAX).then_some(ask);
        self.times.clear();
        self.times.extend_from_slice(self.ask.map_or(&[], |_| times));
        self.runs.clear();
        self.factors.clear();
        self.scattered = 0..0;
        let breaks = self.find_bounds(times, ask);
        if breaks > 4 && breaks * RUN_WINDOWS_MIN > ask.grid.count && self.scatter(times, ask) {
            return;
        }
        let mut known: Option<(Layout, f64)> = None;
        for step in 0..ask.grid.count {
            let ((from, to), end) = (self.bounds[step], ask.end(step));
            let (start, count) = (end.saturating_sub(ask.range_ms), to - from);
            if count < ask.samples_min() {
                continue;
            }
            let mut far = true;
            if let Sweep::Extrapolated(flavour) = ask.sweep {
                let layout = Layout::new(&times[from..to], start, end);
                far = layout.before <= layout.between;
                // As long as samples and steps are evenly spaced, one factor serves window after window.
                let factor = match known {
                    Some((same, factor)) if same == layout => factor,
                    _ => extent(&times[from..to], None).factor((start, end), ask.range_ms as f64 / 1000.0, flavour),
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
                far,
            });
        }
    }

    /// Fills `bounds` and `looked`. Returns how many windows moved by another distance than the one before.
    fn find_bounds(&mut self, times: &[Timestamp], ask: Ask) -> usize {
        let (mut from, mut to, mut moved, mut breaks) = (0, 0, (0, 0), 0);
        let mut looked = Looked::default();
        self.bounds.clear();
        self.bounds.extend((0..ask.grid.count).map(|step| {
            let (end, seen) = (ask.end(step), to);
            // Windows move forward only.
            let added = count_until(&times[to..], end, moved.1);
            let left = count_until(&times[from..], end.saturating_sub(ask.range_ms).min(end), added);
            breaks += usize::from((left != moved.0) | (added != moved.1));
            (from, to, moved) = (from + left, to + added, (left, added));
            looked.read += (to - seen.max(from)) as u64;
            looked.samples += (to - from) as u64;
            looked.most = looked.most.max(to - from);
            (from, to)
        }));
        self.looked = looked;
        breaks
    }

    /// Prepares [`Self::gather`], if it supports the function and no window between two results is without one.
    fn scatter(&mut self, times: &[Timestamp], ask: Ask) -> bool {
        let has_result = |(from, to): &(usize, usize)| to - from >= ask.samples_min();
        let first = self.bounds.iter().position(has_result).unwrap_or(0);
        let steps = first..self.bounds.iter().rposition(has_result).map_or(0, |last| last + 1);
        if !self.bounds[steps.clone()].iter().all(has_result) {
            return false;
        }
        self.is_far = true;
        match ask.sweep {
            Sweep::Last | Sweep::First => {}
            Sweep::Count | Sweep::Present | Sweep::Folded(_) => return false,
            Sweep::Extrapolated(flavour) => {
                self.known.resize(KNOWN_LAYOUTS, (Layout::default(), 0.0));
                for step in steps.clone() {
                    let ((from, to), end) = (self.bounds[step], ask.end(step));
                    let (times, start) = (&times[from..to], end.saturating_sub(ask.range_ms));
                    let layout = Layout::new(times, start, end);
                    let known = &mut self.known[layout.slot()];
                    if known.0 != layout {
                        let factor = extent(times, None).factor((start, end), ask.range_ms as f64 / 1000.0, flavour);
                        *known = (layout, factor);
                    }
                    self.factors.push(known.1);
                    self.is_far &= layout.before <= layout.between;
                }
            }
        }
        self.scattered = steps;
        true
    }

    /// The results of the `scattered` steps.
    fn gather(&self, series: Series<'_>, ask: Ask) -> Cells {
        let (values, first_step) = (series.values, self.scattered.start);
        let bounds = &self.bounds[self.scattered.clone()];
        let mut cells = Cells::with_capacity(bounds.len());
        let Sweep::Extrapolated(flavour) = ask.sweep else {
            let pick = |&(from, to): &(usize, usize)| values[if ask.sweep == Sweep::First { from } else { to - 1 }];
            cells.extend_floats(first_step, bounds.iter().map(pick));
            return cells;
        };
        let resets = match flavour.counter {
            true => on_this(
                #[inline(always)]
                || resets(values),
            ),
            false => Vec::new(),
        };
        if !flavour.counter || self.is_far && resets.is_empty() {
            let mut is_above_zero = true;
            let result = |(&(from, to), factor): (&(usize, usize), &f64)| {
                let increase = values[to - 1] - values[from];
                is_above_zero &= values[from] >= increase;
                increase * factor
            };
            cells.extend_floats(first_step, bounds.iter().zip(&self.factors).map(result));
            if !flavour.counter || is_above_zero {
                return cells;
            }
            cells.clear();
        }
        let windows = (first_step..).zip(bounds).map(|(step, &(from, to))| (step, from, to));
        let windows = (windows, self.is_far);
        Self::extrapolate_each(windows, series, &self.factors, &resets, flavour, ask, &mut cells);
        cells
    }

    /// Adds a window, to the last run if it goes on with it.
    fn add(&mut self, next: Run) {
        match self.runs.last_mut() {
            Some(run) if run.goes_on(&next) => {
                if run.count == 1 {
                    run.stride = next.from - run.from;
                }
                run.count += 1;
            }
            _ => self.runs.push(next),
        }
    }

    /// One sample of each window; `first` says which of the first one.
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

    /// The same for all windows of a run.
    fn fill(&self, value: impl Fn(&Run) -> f64, cells: &mut Cells) {
        for run in &self.runs {
            cells.extend_floats(run.step, std::iter::repeat_n(value(run), run.count));
        }
    }

    /// The increases between first and last samples, times the factors.
    #[inline(always)]
    fn extrapolate(&self, series: Series<'_>, flavour: Flavour, ask: Ask, cells: &mut Cells) {
        let values = series.values;
        let resets = if flavour.counter { resets(values) } else { Vec::new() };
        let mut factors = self.factors.as_slice();
        for run in &self.runs {
            let (mine, rest) = factors.split_at(run.count);
            factors = rest;
            let plain = !flavour.counter || run.far && resets.is_empty();
            if !plain || !extrapolate_run(run, values, mine, flavour, cells) {
                Self::extrapolate_each((run.windows(), run.far), series, mine, &resets, flavour, ask, cells);
            }
        }
    }

    /// The same window by window, for counters that were reset or are near zero.
    fn extrapolate_each(
        (windows, is_far): (impl Iterator<Item = (usize, usize, usize)>, bool),
        Series { times, values }: Series<'_>,
        factors: &[f64],
        resets: &[usize],
        flavour: Flavour,
        ask: Ask,
        cells: &mut Cells,
    ) {
        let mut resets = resets;
        for ((step, from, to), &factor) in windows.zip(factors) {
            let (first, last) = (values[from], values[to - 1]);
            let behind = resets.iter().take_while(|&&index| index <= from).count();
            resets = &resets[behind..];
            let lost = resets.iter().take_while(|&&index| index < to);
            let increase = lost.fold(last - first, |increase, &index| increase + values[index - 1]);
            // A counter that is far above zero is not drawn down to it.
            if !flavour.counter || is_far && first >= increase {
                cells.push_float(step, increase * factor);
                continue;
            }
            let end = ask.end(step);
            let edges = (end.saturating_sub(ask.range_ms), end);
            let from_zero = (first >= 0.0).then_some((first, increase));
            let extent = extent(&times[from..to], from_zero);
            let factor = extent.factor(edges, ask.range_ms as f64 / 1000.0, flavour);
            cells.push_float(step, increase * factor);
        }
    }
}

/// How many of `times` are at most `bound`. With evenly spaced samples that is `guess`, and no scan is needed.
#[inline(always)]
fn count_until(times: &[Timestamp], bound: Timestamp, guess: usize) -> usize {
    // Without a branch on the count, which is unpredictable if samples lie near the edges.
    if let Some(&[a, b, c, _]) = times.first_chunk().filter(|[_, _, _, d]| *d > bound) {
        return usize::from(a <= bound) + usize::from(b <= bound) + usize::from(c <= bound);
    }
    match times.get(guess.wrapping_sub(1)..=guess) {
        Some(&[last, next]) if last <= bound && next > bound => guess,
        _ => times.iter().take_while(|&&time| time <= bound).count(),
    }
}

/// The results of a run for a series without resets; `false`, and nothing done, when it is a counter that comes near zero.
#[inline(always)]
fn extrapolate_run(run: &Run, values: &[f64], factors: &[f64], flavour: Flavour, cells: &mut Cells) -> bool {
    let (firsts, lasts) = (&values[run.from..], &values[run.to - 1..]);
    if run.stride == 1 {
        let ends = || firsts[..run.count].iter().zip(&lasts[..run.count]);
        // Without a way out of the loop, many are compared at once.
        let far = ends().fold(true, |far, (first, last)| far & (*first >= last - first));
        if flavour.counter && !far {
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
    if flavour.counter && !ends().all(|(first, last)| first >= last - first) {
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

/// How samples lie in a window.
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
        (mixed >> (64 - KNOWN_LAYOUTS.ilog2())) as usize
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

/// Indexes of the values that are less than the one before.
#[inline(always)]
fn resets(values: &[f64]) -> Vec<usize> {
    /// Values per vectorised test. Only a block with a reset is searched.
    const BLOCK: usize = 256;
    let mut resets = Vec::new();
    let mut first = 1;
    while first < values.len() {
        let end = values.len().min(first + BLOCK);
        let pairs = values[first - 1..end - 1].iter().zip(&values[first..end]);
        if pairs.fold(false, |any, (before, value)| any | (value < before)) {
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

    /// What a function makes of each window for itself.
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
                trust_starts: false,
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

    fn one_by_one(buffer: &SampleBuffer, ends: &[i64], range_ms: i64, flavour: Flavour) -> Vec<(usize, u64)> {
        let function = match flavour {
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
        fn all_at_once_is_the_same_as_one_by_one(
            gaps in prop::collection::vec(prop_oneof![Just(15_000i64), 14_998i64..15_003, 1i64..60_000], 0..60),
            steps in prop::collection::vec(-5i64..50, 60),
            begin in 0.0f64..1e4,
            (step_ms, range_ms) in (prop_oneof![Just(15_000i64), Just(30_000), 0i64..40_000], prop_oneof![Just(60_000i64), 1i64..200_000]),
        ) {
            // Half of the series have no resets.
            let steps: Vec<i64> = steps.iter().map(|step| if gaps.len() % 2 == 0 { step.abs() } else { *step }).collect();
            let mut pace = Pace::default();
            let mut buffer = SampleBuffer::default();
            let (mut at, mut value) = (1_000_000, begin);
            for (gap, step) in gaps.iter().zip(&steps) {
                at += gap;
                value = if *step < 0 { 0.0 } else { value + *step as f64 };
                buffer.push_float(at, value);
            }
            let ends: Vec<i64> = (0..100).map(|step| 1_000_000 + step * step_ms).collect();
            let grid = Grid { start: ends[0], step_ms, count: ends.len() };
            let ask = |sweep| Ask { sweep, range_ms, grid, shift: Shift::default() };
            let series = Series { times: &buffer.timestamps, values: &buffer.values };
            for flavour in [RATE, INCREASE, DELTA] {
                let (cells, _) = pace.sweep(series, ask(Sweep::Extrapolated(flavour)));
                let results: Vec<_> = cells.floats().map(|(step, value)| (step, value.to_bits())).collect();
                prop_assert_eq!(&results, &one_by_one(&buffer, &ends, range_ms, flavour));
            }
            let inside = |end: i64| buffer.timestamps.iter().zip(&buffer.values).filter(move |(at, _)| **at > end - range_ms && **at <= end);
            for sweep in [Sweep::Last, Sweep::First, Sweep::Count, Sweep::Present] {
                let (cells, looked) = pace.sweep(series, ask(sweep));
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
                prop_assert_eq!(looked.samples, counts().sum::<usize>() as u64);
                prop_assert_eq!(looked.most, counts().max().unwrap_or(0));
                let read = buffer.timestamps.iter().filter(|at| ends.iter().any(|end| **at > end - range_ms && **at <= *end));
                prop_assert_eq!(looked.read, read.count() as u64);
            }
            // Some are infinite, or none.
            let odd = [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, f64::MAX, -0.0, 0.1, f64::MIN, 1e300];
            let values = steps.iter().zip(&buffer.values).map(|(step, value)| if *step < 0 { odd[value.to_bits() as usize % 8] } else { *value });
            let values: Vec<f64> = values.chain(buffer.values.iter().skip(steps.len()).copied()).collect();
            let odd = SampleBuffer { values: values.clone(), ..buffer.clone() };
            for (fold, function) in [(Fold::Sum, over_time::sum as Kernel), (Fold::Mean, over_time::average), (Fold::Greatest, over_time::max), (Fold::Least, over_time::min)] {
                for (buffer, values) in [(&buffer, &buffer.values), (&odd, &values)] {
                    let series = Series { times: &buffer.timestamps, values };
                    let (cells, _) = pace.sweep(series, ask(Sweep::Folded(fold)));
                    let plain = |(step, value): (usize, f64)| (step, if value.is_nan() { f64::NAN.to_bits() } else { value.to_bits() });
                    let results: Vec<_> = cells.floats().map(plain).collect();
                    let expected = of_windows(buffer, &ends, range_ms, function);
                    prop_assert_eq!(results, expected.into_iter().map(plain).collect::<Vec<_>>());
                }
            }
        }
    }

    #[test]
    fn resets_are_found_at_every_position() {
        for at in 1..600 {
            let values: Vec<f64> = (0..600)
                .map(|index| if index < at { index + 1 } else { index - at } as f64)
                .collect();
            assert_eq!(resets(&values), [at]);
        }
    }
}
