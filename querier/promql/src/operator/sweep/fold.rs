//! Sums, means, minima and maxima of all windows of a series in one pass.
//!
//! Evenly spaced windows are processed in lockstep: the first sample of each, then the second, and so on. The additions
//! of different windows are independent and run in parallel, whereas within one window each depends on the last. Every
//! window still sees its samples in order, so results are bit-identical to those of [`crate::function::over_time`].

use super::{RUN_WINDOWS_MIN, Run};
use crate::{function::over_time::Mean, operator::column::Cells};
use model::{cpu::with_cpu_features, histogram::compensated::kahan_add};

/// The aggregate to compute for each window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fold {
    Sum,
    Mean,
    Greatest,
    Least,
}

/// Number of windows processed in lockstep; few enough that their state stays in the L1 cache.
const TILE: usize = 64;

/// Number of windows summed together in `accumulate_group`; few enough that their sums fit in registers.
const GROUP: usize = 8;

/// Minimum number of samples in a window for summing in groups to pay off.
const WIDTH_MIN: usize = 4 * GROUP;

/// Computes the aggregate `kind` for the windows of all `runs`, and appends the results to `cells`.
#[inline(never)]
pub(super) fn fold_runs(runs: &[Run], values: &[f64], kind: Fold, cells: &mut Cells) {
    let is_uneven = |run: &Run| run.count < RUN_WINDOWS_MIN && run.to - run.from >= WIDTH_MIN;
    for runs in runs.chunk_by(|a, b| is_uneven(a) && is_uneven(b)) {
        match kind {
            Fold::Sum | Fold::Mean if runs.len() > 1 => sum_uneven(runs, values, kind == Fold::Mean, cells),
            _ => runs.iter().for_each(|run| fold(*run, values, kind, cells)),
        }
    }
}

/// Sums or averages long windows whose lengths differ because of jitter or missed scrapes.
fn sum_uneven(runs: &[Run], values: &[f64], is_mean: bool, cells: &mut Cells) {
    for group in Vec::from_iter(runs.iter().flat_map(Run::windows)).chunks(GROUP) {
        let bounds: [_; GROUP] = std::array::from_fn(|lane| group[lane.min(group.len() - 1)]);
        let mut sums = bounds.map(|(_, from, _)| if is_mean { values[from] } else { 0.0 });
        let windows = bounds.map(|(_, from, to)| &values[from + usize::from(is_mean)..to]);
        let shortest = windows.iter().map(|window| window.len()).min().unwrap_or(0);
        let errors = with_cpu_features(
            #[inline(always)]
            || accumulate_group(windows, shortest, &mut sums),
        );
        for (lane, &(step, from, to)) in group.iter().enumerate() {
            let (mut sum, mut error) = (sums[lane], errors[lane]);
            for value in &windows[lane][shortest..] {
                kahan_add(*value, &mut sum, &mut error);
            }
            let count = (to - from) as f64;
            let result = match is_mean {
                false => sum + error,
                true if sum.is_finite() => sum / count + error / count,
                true => mean_of(&values[from..to]),
            };
            cells.push_float(step, result);
        }
    }
}

/// Adds the first `length` samples of each window to its sum. Returns the Kahan compensation terms.
#[inline(always)]
fn accumulate_group(mut windows: [&[f64]; GROUP], length: usize, sums: &mut [f64; GROUP]) -> [f64; GROUP] {
    for window in &mut windows {
        *window = &window[..length];
    }
    let (mut sum, mut error) = (*sums, [0.0; GROUP]);
    for index in 0..length {
        for ((window, sum), error) in windows.iter().zip(&mut sum).zip(&mut error) {
            kahan_add(window[index], sum, error);
        }
    }
    *sums = sum;
    error
}

/// Computes the mean of a window whose sum is not finite.
#[cold]
fn mean_of(values: &[f64]) -> f64 {
    let mut mean = Mean::new(values[0]);
    values[1..].iter().for_each(|value| mean.add(*value));
    mean.finish()
}

/// Computes the aggregate `fold` for each of the evenly spaced windows in `run`, and appends the results to `cells`.
fn fold(run: Run, values: &[f64], fold: Fold, cells: &mut Cells) {
    let width = run.to - run.from;
    // With a stride of 0, all windows of the run are identical.
    let windows = if run.stride == 0 { 1 } else { run.count };
    for begin in (0..windows).step_by(TILE) {
        let count = TILE.min(windows - begin);
        let samples = Samples {
            values: &values[run.from + begin * run.stride..],
            stride: run.stride,
            count,
            width,
        };
        let mut results = [0.0; TILE];
        match fold {
            Fold::Sum => samples.sum(&mut results),
            Fold::Mean => samples.mean(&mut results),
            Fold::Greatest => samples.extreme(&mut results, |value, most| value > most),
            Fold::Least => samples.extreme(&mut results, |value, least| value < least),
        }
        match run.stride {
            0 => cells.extend_floats(run.step, std::iter::repeat_n(results[0], run.count)),
            _ => cells.extend_floats(run.step + begin, results[..count].iter().copied()),
        }
    }
}

/// The samples of up to `TILE` evenly spaced windows.
#[derive(Clone, Copy)]
struct Samples<'a> {
    /// The values, starting at the first sample of the first window.
    values: &'a [f64],
    /// Number of samples from the start of one window to the start of the next.
    stride: usize,
    count: usize,
    /// Number of samples per window.
    width: usize,
}

impl Samples<'_> {
    /// Calls `visit` with sample `index` of each window and that window's state.
    #[inline(always)]
    fn each<K>(self, index: usize, state: &mut [K], mut visit: impl FnMut(f64, &mut K)) {
        let values = &self.values[index..];
        if self.stride == 1 {
            // Slicing both to the same length lets the loop vectorise.
            let pairs = values[..self.count].iter().zip(&mut state[..self.count]);
            pairs.for_each(|(value, state)| visit(*value, state));
        } else {
            let values = values.iter().step_by(self.stride.max(1));
            let pairs = values.zip(&mut state[..self.count]);
            pairs.for_each(|(value, state)| visit(*value, state));
        }
    }

    /// Adds each window's samples from index `first` on to its sum. Returns the Kahan compensation terms.
    fn accumulate(self, first: usize, sums: &mut [f64; TILE]) -> [f64; TILE] {
        if self.stride > 1 && self.count >= GROUP && self.width >= WIDTH_MIN {
            return with_cpu_features(
                #[inline(always)]
                || self.accumulate_wide(first, sums),
            );
        }
        with_cpu_features(
            #[inline(always)]
            || {
                let (mut errors, mut gathered) = ([0.0; TILE], [0.0; TILE]);
                for index in first..self.width {
                    // Use a contiguous row, so that the additions vectorise.
                    let row = if self.stride == 1 {
                        &self.values[index..][..self.count]
                    } else {
                        self.each(index, &mut gathered, |value, slot| *slot = value);
                        &gathered[..self.count]
                    };
                    for ((value, sum), error) in row.iter().zip(&mut *sums).zip(&mut errors) {
                        kahan_add(*value, sum, error);
                    }
                }
                errors
            },
        )
    }

    /// Like [`Self::accumulate`], for long windows with a stride above 1. Keeps the sums of `GROUP` windows in
    /// registers.
    #[inline(always)]
    fn accumulate_wide(self, first: usize, sums: &mut [f64; TILE]) -> [f64; TILE] {
        let (mut errors, length) = ([0.0; TILE], self.width - first);
        let groups = sums
            .as_chunks_mut::<GROUP>()
            .0
            .iter_mut()
            .zip(errors.as_chunks_mut::<GROUP>().0);
        for (begin, (sums, errors)) in (0..self.count).step_by(GROUP).zip(groups) {
            let mut windows = [self.values; GROUP];
            for (lane, window) in windows.iter_mut().enumerate() {
                // Unused SIMD lanes repeat the last window.
                *window = &self.values[(begin + lane).min(self.count - 1) * self.stride + first..];
            }
            *errors = accumulate_group(windows, length, sums);
        }
        errors
    }

    fn sum(self, results: &mut [f64; TILE]) {
        let errors = self.accumulate(0, results);
        results.iter_mut().zip(errors).for_each(|(sum, error)| *sum += error);
    }

    fn mean(self, results: &mut [f64; TILE]) {
        self.each(0, results, |value, sum| *sum = value);
        let errors = self.accumulate(1, results);
        let count = self.width as f64;
        for (window, (result, error)) in results.iter_mut().zip(errors).enumerate().take(self.count) {
            let sum = *result;
            *result = if sum.is_finite() {
                sum / count + error / count
            } else {
                mean_of(&self.values[window * self.stride..][..self.width])
            };
        }
    }

    fn extreme(self, results: &mut [f64; TILE], better: impl Fn(f64, f64) -> bool + Copy) {
        results.fill(f64::NAN);
        for index in 0..self.width {
            self.each(index, results, |value, best| {
                *best = if better(value, *best) || best.is_nan() {
                    value
                } else {
                    *best
                };
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_pass_mean_of_long_windows_equals_per_window_mean() {
        let mut values = Vec::from_iter((0..4000).map(|index| f64::from(index).sin() * 10f64.powi(index % 17)));
        (values[100], values[900]) = (f64::INFINITY, f64::NAN);
        let (run, mut cells) = (
            Run {
                step: 0,
                count: 75,
                from: 3,
                to: 53,
                stride: 41,
                short_lead: true,
            },
            Cells::with_capacity(75),
        );
        fold(run, &values, Fold::Mean, &mut cells);
        assert_eq!(cells.floats().count(), 75);
        for ((_, from, to), (_, found)) in run.windows().zip(cells.floats()) {
            let mut mean = Mean::new(values[from]);
            values[from + 1..to].iter().for_each(|value| mean.add(*value));
            assert!(
                found == mean.finish() || (found.is_nan() && mean.finish().is_nan()),
                "{from}"
            );
        }
    }
}
