//! Instant selectors, which return the latest sample within the lookback at each step.

use crate::{
    annotation::Note,
    ast::Span,
    function::extended::{interpolate, interpolate_histograms},
    operator::{
        Evaluator, Scratch, Selected, Shared,
        column::{Cells, Column, Matrix, cell_samples},
        runs::{Reach, Run},
        sweep::{self, Sweep, SweepSpec},
    },
    plan::{Grid, Instant, Yield},
    query::QueryError,
    value::Point,
};
use model::{
    histogram::ResetHint,
    sample::{SampleBuffer, is_stale},
    select::{Series, WindowUse},
};
use std::sync::Arc;

impl Evaluator<'_> {
    pub(super) fn instant(&mut self, instant: &Instant, span: Span, grid: Grid) -> Result<Matrix, QueryError> {
        if instant.yields == Yield::Start && !self.shared.settings.use_start_timestamps {
            return Ok(Matrix::default());
        }
        let selected = &self.shared.selected[instant.selection];
        let columns = self.par_columns(&selected.series, |shared, series, scratch: &mut Scratch| {
            let cells = series_cells(shared, selected, series, instant, span, grid, scratch)?;
            Ok(Column::new(series.labels.clone(), cells))
        })?;
        match instant.yields {
            Yield::Value => self.matrix_of_selected(columns),
            Yield::Timestamp | Yield::Start => self.without_names(columns),
        }
    }

    /// Repeats the result of a step-invariant expression at every step.
    pub(super) fn repeated(&self, once: Matrix, grid: Grid) -> Result<Matrix, QueryError> {
        let mut columns = once.columns;
        drop(once.charge);
        let samples: usize = columns.iter().map(|column| column.cells.samples()).sum();
        let charge = self
            .shared
            .budget
            .charge_samples(samples.saturating_mul(grid.count).min(u32::MAX as usize))?;
        for column in &mut columns {
            let Some(point) = column.cells.at(0).to_point() else {
                continue;
            };
            column.cells = match point {
                Point::Float(value) => Cells::constant(value, grid.count),
                Point::Histogram(histogram) => {
                    let mut cells = Cells::with_capacity(grid.count);
                    (0..grid.count).for_each(|step| cells.push_histogram(step, histogram.clone()));
                    cells
                }
            };
        }
        drop(charge);
        self.matrix(columns)
    }
}

/// Evaluates an instant selector for one series.
pub(super) fn series_cells(
    shared: &Shared<'_>,
    selected: &Selected,
    series: &Series,
    instant: &Instant,
    span: Span,
    grid: Grid,
    scratch: &mut Scratch,
) -> Result<Cells, QueryError> {
    let mut reach = Reach::newest(instant.shift, shared.settings.lookback_ms);
    if instant.smoothed {
        (reach.after, reach.usage) = (reach.before, WindowUse::All);
    }
    let mut evaluate = |run, scratch: &mut Scratch| Ok(buffered_cells(shared, series, instant, span, run, scratch));
    let cells = shared.evaluate_runs((selected, series), &reach, grid, scratch, &mut evaluate)?;
    let samples = cells.samples() as u64;
    scratch.count(samples, samples);
    if shared.counts.by_step() {
        for (step, cell) in cells.iter() {
            let samples = cell_samples(cell) as u64;
            shared.counts.add_at(step, samples, samples);
        }
    }
    Ok(cells)
}

/// Evaluates the selector over the samples in the scratch buffer.
fn buffered_cells(
    shared: &Shared<'_>,
    series: &Series,
    instant: &Instant,
    span: Span,
    Run { grid, only_floats, .. }: Run,
    scratch: &mut Scratch,
) -> Cells {
    let lookback_ms = shared.settings.lookback_ms;
    if instant.smoothed {
        let Scratch { buffer, notes, .. } = scratch;
        let mut note = |mix| {
            let metric = series.labels.metric_name().into();
            let note = match mix {
                Mix::Kinds => Note::FloatsAndHistograms(metric),
                Mix::Schemas => Note::ExponentialAndCustom(metric),
            };
            notes.add(note, span);
        };
        smoothed_cells(buffer, instant, grid, lookback_ms, &mut note)
    } else if instant.yields == Yield::Value && grid.count > 1 && only_floats {
        let Scratch {
            buffer, window_cache, ..
        } = scratch;
        let series = sweep::Series {
            times: &buffer.timestamps,
            values: &buffer.values,
        };
        let spec = SweepSpec {
            sweep: Sweep::Last,
            range_ms: lookback_ms,
            grid,
            shift: instant.shift,
        };
        window_cache.sweep(series, spec).0
    } else {
        plain_cells(&scratch.buffer, instant, grid, lookback_ms)
    }
}

/// Single-step fast path of [`series_cells`] for a series whose only sample can be read without a buffer. For any other
/// series, returns `false` and leaves `cells` unchanged.
pub(super) fn single_sample_cell(
    series: &Series,
    instant: &Instant,
    grid: Grid,
    lookback_ms: i64,
    cells: &mut Cells,
) -> bool {
    let Some((time, value)) = series.samples.lone_float() else {
        return false;
    };
    cells.clear();
    let at = instant.shift.apply(grid.start);
    if time <= at && time > at.saturating_sub(lookback_ms) && !is_stale(value) {
        cells.push_float(0, value);
    }
    true
}

/// Estimates at how many steps the series has a sample within the lookback. The estimate sizes the result, so that
/// short-lived series allocate little.
fn steps_reached(buffer: &SampleBuffer, grid: Grid, lookback_ms: i64) -> usize {
    let (floats, histograms) = (&buffer.timestamps, &buffer.histograms);
    let ends = |floats: Option<&i64>, histogram: Option<i64>| floats.copied().into_iter().chain(histogram);
    let oldest = ends(floats.first(), histograms.first().map(|sample| sample.at)).min();
    let newest = ends(floats.last(), histograms.last().map(|sample| sample.at)).max();
    match (oldest, newest) {
        (Some(oldest), Some(newest)) => grid.within(newest.saturating_sub(oldest).saturating_add(lookback_ms)),
        _ => 0,
    }
}

/// Evaluates a selector without the `smoothed` modifier.
fn plain_cells(buffer: &SampleBuffer, instant: &Instant, grid: Grid, lookback_ms: i64) -> Cells {
    let mut cells = Cells::with_capacity(steps_reached(buffer, grid, lookback_ms));
    // Number of floats and of histograms at or before the current step.
    let (mut floats, mut histograms) = (0, 0);
    for step in 0..grid.count {
        let at = instant.shift.apply(grid.at(step));
        while buffer.timestamps.get(floats).is_some_and(|&time| time <= at) {
            floats += 1;
        }
        while buffer.histograms.get(histograms).is_some_and(|sample| sample.at <= at) {
            histograms += 1;
        }
        let oldest = at.saturating_sub(lookback_ms);
        let float = floats.checked_sub(1).filter(|&index| buffer.timestamps[index] > oldest);
        let histogram = histograms
            .checked_sub(1)
            .map(|index| &buffer.histograms[index])
            .filter(|sample| sample.at > oldest);
        match (float, histogram) {
            (Some(index), histogram) if histogram.is_none_or(|sample| sample.at < buffer.timestamps[index]) => {
                if is_stale(buffer.values[index]) {
                    continue;
                }
                let value = match instant.yields {
                    Yield::Value => buffer.values[index],
                    Yield::Timestamp => buffer.timestamps[index] as f64 / 1000.0,
                    Yield::Start => buffer.starts.get(index).copied().unwrap_or(0) as f64 / 1000.0,
                };
                cells.push_float(step, value);
            }
            (_, Some(sample)) if !is_stale(sample.histogram.sum) => match instant.yields {
                Yield::Value => cells.push_histogram(step, sample.histogram.clone()),
                Yield::Timestamp => cells.push_float(step, sample.at as f64 / 1000.0),
                Yield::Start => cells.push_float(step, sample.start as f64 / 1000.0),
            },
            _ => {}
        }
    }
    cells
}

/// A mix of samples that cannot be interpolated.
enum Mix {
    /// The samples mix floats and histograms.
    Kinds,
    /// The histograms mix exponential and custom buckets.
    Schemas,
}

/// Evaluates a `smoothed` selector: interpolates between the samples around each step, or uses the earlier one if there
/// is no later one. Steps with both floats and histograms within the lookback get no value.
fn smoothed_cells(
    buffer: &SampleBuffer,
    instant: &Instant,
    grid: Grid,
    lookback_ms: i64,
    note: &mut dyn FnMut(Mix),
) -> Cells {
    let mut cells = Cells::default();
    for step in 0..grid.count {
        let at = instant.shift.apply(grid.at(step));
        let (oldest, newest) = (at.saturating_sub(lookback_ms), at.saturating_add(lookback_ms));
        let floats = buffer.timestamps.partition_point(|&time| time <= at);
        let histograms = buffer.histograms.partition_point(|sample| sample.at <= at);
        let float = floats.checked_sub(1).filter(|&index| buffer.timestamps[index] > oldest);
        let histogram = histograms
            .checked_sub(1)
            .filter(|&index| buffer.histograms[index].at > oldest);
        let next_float = buffer.timestamps.get(floats).is_some_and(|&time| time <= newest);
        let next_histogram = buffer.histograms.get(histograms).is_some_and(|next| next.at <= newest);
        if (float.is_some() || next_float) && (histogram.is_some() || next_histogram) {
            note(Mix::Kinds);
            continue;
        }
        if let Some(index) = float {
            let before = (buffer.timestamps[index], buffer.values[index]);
            let next = buffer
                .timestamps
                .get(floats)
                .filter(|&&time| time <= newest && before.0 < at);
            let value = match next {
                Some(&time) => interpolate(before, (time, buffer.values[floats]), at, false),
                None => before.1,
            };
            cells.push_float(step, value);
        } else if let Some(index) = histogram {
            let before = &buffer.histograms[index];
            let next = buffer
                .histograms
                .get(histograms)
                .filter(|next| next.at <= newest && before.at < at);
            let Some(next) = next else {
                cells.push_histogram(step, before.histogram.clone());
                continue;
            };
            let counter = [before, next]
                .iter()
                .all(|sample| sample.histogram.reset_hint != ResetHint::Gauge);
            match interpolate_histograms(before, next, at, counter) {
                Ok(mut histogram) => {
                    histogram.compact();
                    cells.push_histogram(step, Arc::new(histogram));
                }
                Err(_) => note(Mix::Schemas),
            }
        }
    }
    cells
}
