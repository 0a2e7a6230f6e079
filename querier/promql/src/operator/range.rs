//! Range functions, which at each step reduce a window of samples from a selector or subquery.

use crate::{
    annotation::{Annotations, Note},
    ast::{Extension, Function, Span},
    function::{
        change, extended, extent, over_time, rate, regression,
        window::{Notes, Samples, Window},
    },
    operator::{
        Evaluator, Scratch, Selected, Shared,
        column::{Cell, Cells, Column, Matrix, histogram_samples},
        runs::{Evaluate, Reach, Run},
        scalar::Scalars,
        sweep::{self, Fold, Sweep, SweepSpec},
    },
    plan::{self, Call, Grid, Kind, Node, Shift, Subquery},
    query::QueryError,
    value::Point,
};
use model::{
    histogram::{Histogram, ResetHint},
    label::Labels,
    sample::{HistogramSample, SampleBuffer},
    select::Series,
    time::Timestamp,
};
use std::sync::Arc;

/// Maximum number of samples processed for one series between cancellation checks.
const UNCHECKED_SAMPLES_MAX: usize = 1 << 20;

/// The implementation of a range function for one window.
type Kernel = fn(&Window<'_>, &mut Notes<'_>) -> Option<Point>;

/// The source of a range vector's samples.
pub(super) enum Source<'a> {
    /// A selector.
    Selected(&'a Selected),
    /// A subquery's result and the grid on which it was evaluated.
    Evaluated(Matrix, Grid),
}

/// The position and width of a range vector's windows relative to each step.
#[derive(Debug, Clone, Copy)]
pub(super) struct Frame {
    pub(super) shift: Shift,
    pub(super) range_ms: i64,
    pub(super) extension: Option<Extension>,
    /// The position in the query text that is reported in warnings and infos about this range vector.
    pub(super) span: Span,
    /// Whether the samples count in the statistics. For a subquery, those that it has read count instead.
    pub(super) is_counted: bool,
}

impl Frame {
    /// Returns how many milliseconds an `anchored` or `smoothed` window reads before its start and after its end.
    fn margins(&self, lookback_ms: i64) -> (i64, i64) {
        match self.extension {
            None => (0, 0),
            Some(Extension::Anchored) => (lookback_ms, 0),
            Some(Extension::Smoothed) => (lookback_ms, lookback_ms),
        }
    }
}

/// One series of a range vector's [`Source`]: a selected series or a column of a subquery's result.
pub(super) enum Item<'a> {
    Selected(&'a Selected, &'a Series),
    Evaluated(&'a Column, Grid),
}

impl Item<'_> {
    pub(super) fn labels(&self) -> &Labels {
        match self {
            Item::Selected(_, series) => &series.labels,
            Item::Evaluated(column, _) => &column.labels,
        }
    }

    pub(super) fn drop_name(&self) -> bool {
        match self {
            Item::Selected(..) => false,
            Item::Evaluated(column, _) => column.drop_name,
        }
    }

    /// Evaluates the windows of `function` a run of steps at a time; see [`Shared::evaluate_runs`].
    pub(super) fn evaluate_runs(
        &self,
        shared: &Shared<'_>,
        (frame, function): (&Frame, Function),
        grid: Grid,
        scratch: &mut Scratch,
        evaluate: Evaluate<'_>,
    ) -> Result<Cells, QueryError> {
        let Item::Selected(selected, series) = *self else {
            self.read(shared, scratch)?;
            return evaluate(Run::whole(grid), scratch);
        };
        let mut reach = Reach::of(function, frame.shift, frame.range_ms);
        if frame.extension.is_some() {
            let (before, after) = frame.margins(shared.settings.lookback_ms);
            (reach.before, reach.after) = (reach.before.saturating_add(before), after);
            reach.allows_thinning = false;
        }
        shared.evaluate_runs((selected, series), &reach, grid, scratch, evaluate)
    }

    /// Fills the scratch buffer with the series' samples, without stale markers.
    pub(super) fn read(&self, shared: &Shared<'_>, scratch: &mut Scratch) -> Result<(), QueryError> {
        match self {
            Item::Selected(selected, series) => shared.read_whole((selected, series), scratch)?,
            Item::Evaluated(column, grid) => {
                let buffer = &mut scratch.buffer;
                buffer.clear();
                for (step, cell) in column.cells.iter() {
                    match cell {
                        Cell::Float(value) => buffer.push_float(grid.at(step), value),
                        Cell::Histogram(histogram) => {
                            let histogram = without_reset_hint(histogram);
                            buffer.histograms.push(HistogramSample {
                                at: grid.at(step),
                                start: 0,
                                histogram,
                            });
                        }
                        Cell::Absent => {}
                    }
                }
            }
        }
        Ok(())
    }
}

/// Clears a counter histogram's reset hint. A hint is relative to the previous stored sample, but a subquery may skip
/// or repeat samples.
fn without_reset_hint(histogram: &Arc<Histogram>) -> Arc<Histogram> {
    match histogram.reset_hint {
        ResetHint::Reset | ResetHint::NotReset => Arc::new(Histogram {
            reset_hint: ResetHint::Unknown,
            ..(**histogram).clone()
        }),
        ResetHint::Unknown | ResetHint::Gauge => histogram.clone(),
    }
}

impl Source<'_> {
    pub(super) fn items(&self) -> Vec<Item<'_>> {
        match self {
            Source::Selected(selected) => selected
                .series
                .iter()
                .map(|series| Item::Selected(selected, series))
                .collect(),
            Source::Evaluated(matrix, grid) => matrix
                .columns
                .iter()
                .map(|column| Item::Evaluated(column, *grid))
                .collect(),
        }
    }
}

/// Calls `visit` with the window of each step, including empty windows.
pub(super) fn for_each_window(
    samples: Samples<'_>,
    frame: Frame,
    grid: Grid,
    lookback_ms: i64,
    mut visit: impl FnMut(usize, Window<'_>) -> Result<(), QueryError>,
) -> Result<(), QueryError> {
    let (before, after) = frame.margins(lookback_ms);
    let (mut floats, mut histograms) = (0..0, 0..0);
    for step in 0..grid.count {
        let at = grid.at(step);
        let end = frame.shift.apply(at);
        let start = end.saturating_sub(frame.range_ms);
        let (oldest, newest) = (start.saturating_sub(before), end.saturating_add(after));
        // Windows only move forward in time, so continue from the previous window's indexes.
        while samples.times.get(floats.end).is_some_and(|&time| time <= newest) {
            floats.end += 1;
        }
        while floats.start < floats.end && samples.times[floats.start] <= oldest {
            floats.start += 1;
        }
        while samples
            .histograms
            .get(histograms.end)
            .is_some_and(|sample| sample.at <= newest)
        {
            histograms.end += 1;
        }
        while histograms.start < histograms.end && samples.histograms[histograms.start].at <= oldest {
            histograms.start += 1;
        }
        let window = Window {
            samples: samples.slice(floats.clone(), histograms.clone()),
            at,
            start,
            end,
            range_ms: frame.range_ms,
            params: [0.0; 2],
            use_start_timestamps: false,
            lookback_ms,
        };
        visit(step, window)?;
    }
    Ok(())
}

/// Counts the queryable and read samples in the windows of one series.
pub(super) struct SampleCounter {
    is_counted: bool,
    /// Timestamp of the newest sample counted so far. Only later samples count as read.
    seen: Timestamp,
    queryable: u64,
    read: u64,
}

impl SampleCounter {
    pub(super) fn new(frame: &Frame, run: Run) -> Self {
        Self {
            is_counted: frame.is_counted,
            seen: run.counted_until,
            queryable: 0,
            read: 0,
        }
    }

    /// Counts the samples of the window at `step` and returns their number.
    pub(super) fn add(&mut self, step: usize, samples: &Samples<'_>, shared: &Shared<'_>) -> Result<usize, QueryError> {
        let count = weight(samples);
        shared.budget.check(count)?;
        if !self.is_counted {
            return Ok(count);
        }
        let newly_read = weight(&samples.after(self.seen)) as u64;
        self.seen = samples.newest().map_or(self.seen, |newest| newest.max(self.seen));
        self.queryable += count as u64;
        self.read += newly_read;
        shared.counts.add_at(step, count as u64, newly_read);
        Ok(count)
    }

    /// Adds the totals to `scratch`. Call this after the last window.
    pub(super) fn finish(self, scratch: &mut Scratch) {
        scratch.count(self.queryable, self.read);
    }
}

/// Returns how many samples the contents of a window count as in statistics and limits. A histogram counts as several,
/// depending on its size.
fn weight(samples: &Samples<'_>) -> usize {
    let histograms = samples.histograms.iter();
    let histograms: usize = histograms.map(|sample| histogram_samples(&sample.histogram)).sum();
    samples.times.len() + histograms
}

impl<'a> Evaluator<'a> {
    /// Returns the series of a range vector and the position of its windows. A subquery is evaluated first.
    pub(super) fn source(&mut self, node: &Node, grid: Grid) -> Result<(Source<'a>, Frame), QueryError> {
        match &node.kind {
            Kind::Window(window) => {
                let plan::Window {
                    selection,
                    shift,
                    range_ms,
                    extension,
                    ..
                } = *window;
                let frame = Frame {
                    shift,
                    range_ms,
                    extension,
                    span: node.span,
                    is_counted: true,
                };
                Ok((Source::Selected(&self.shared.selected[selection]), frame))
            }
            Kind::Subquery(subquery) => {
                let (matrix, inner) = self.subquery(subquery, grid)?;
                let frame = Frame {
                    shift: subquery.shift,
                    range_ms: subquery.range_ms,
                    extension: None,
                    // Prometheus reports notes about a subquery's windows at the start of the query.
                    span: Span::default(),
                    is_counted: false,
                };
                Ok((Source::Evaluated(matrix, inner), frame))
            }
            _ => Err(QueryError::Internal("a range vector was expected".into())),
        }
    }

    /// Evaluates a subquery once for the windows of all steps.
    fn subquery(&mut self, subquery: &Subquery, grid: Grid) -> Result<(Matrix, Grid), QueryError> {
        let inner = plan::subquery_grid(
            subquery.shift.apply_span(grid.span()),
            subquery.range_ms,
            subquery.step_ms,
        );
        let counts = self.shared.counts.for_inner_grid(inner.count);
        let all = std::mem::replace(&mut self.shared.counts, counts);
        let matrix = self.vector(&subquery.inner, inner);
        let inside = std::mem::replace(&mut self.shared.counts, all);
        let until = |at: Timestamp| Grid::range(inner.start, at, inner.step_ms).count.min(inner.count);
        let windows = (0..grid.count).map(|step| {
            let end = subquery.shift.apply(grid.at(step));
            until(end.saturating_sub(subquery.range_ms))..until(end)
        });
        self.shared.counts.add_subquery(&inside, inner.count, windows);
        Ok((matrix?, inner))
    }

    /// Evaluates a call of a range function.
    pub(super) fn range_call(&mut self, call: &Call, grid: Grid) -> Result<Matrix, QueryError> {
        let prepared = self.prepare_range_call(call, grid)?;
        self.range_columns(&prepared, grid)
    }

    /// Evaluates a range function's scalar arguments and subquery, and picks the implementation to apply to each
    /// window.
    pub(super) fn prepare_range_call(&mut self, call: &Call, grid: Grid) -> Result<RangeCall<'a>, QueryError> {
        let function = call.function;
        let mut range = None;
        let mut params = Vec::new();
        for arg in &call.args {
            match arg.kind {
                Kind::Window(_) | Kind::Subquery(_) => range = Some(arg),
                _ => params.push(self.scalar(arg, grid)?),
            }
        }
        let Some(range) = range else {
            return Err(QueryError::Internal(format!("{function} without a range vector")));
        };
        let (source, mut frame) = self.source(range, grid)?;
        if function == Function::QuantileOverTime {
            frame.span = call.args[0].span;
        }
        if function == Function::Integral && params.is_empty() {
            params.push(Scalars::Constant(2.0));
        }
        let kernel = kernel(function, frame.extension)?;
        Ok(RangeCall {
            function,
            kernel,
            source,
            frame,
            params,
            last_argument: call.args[call.args.len() - 1].span,
        })
    }

    /// Applies a prepared range function to every series.
    pub(super) fn range_columns(&mut self, call: &RangeCall<'_>, grid: Grid) -> Result<Matrix, QueryError> {
        let items = call.source.items();
        let columns = self.par_columns(&items, |shared, item, scratch: &mut Scratch| {
            Ok(Column {
                labels: item.labels().clone(),
                drop_name: item.drop_name(),
                cells: call.cells(shared, item, grid, scratch)?,
            })
        })?;
        if call.keeps_name() {
            return self.matrix(columns);
        }
        self.without_names(columns)
    }
}

/// A range function call that is ready to be applied to each series.
pub(super) struct RangeCall<'a> {
    function: Function,
    kernel: Kernel,
    pub(super) source: Source<'a>,
    frame: Frame,
    params: Vec<Scalars>,
    last_argument: Span,
}

impl RangeCall<'_> {
    /// Returns whether the function keeps the metric name.
    pub(super) fn keeps_name(&self) -> bool {
        matches!(self.function, Function::LastOverTime | Function::FirstOverTime)
    }

    /// Applies the function to all windows of one series.
    pub(super) fn cells(
        &self,
        shared: &Shared<'_>,
        item: &Item<'_>,
        grid: Grid,
        scratch: &mut Scratch,
    ) -> Result<Cells, QueryError> {
        if matches!(self.function, Function::CountOverTime | Function::AvgOverTime)
            && let Item::Selected(selected, series) = item
            && let Some(counts) = series.samples.counts()
        {
            return self.weighted_cells(shared, (selected, series), counts, grid, scratch);
        }
        let mut evaluate = |run: Run, scratch: &mut Scratch| match self.sweep_kind(shared, run.grid, &scratch.buffer) {
            Some(sweep) => self.sweep(shared, run, sweep, scratch),
            None => self.window_by_window(shared, run, item.labels().metric_name(), scratch),
        };
        let cells = item.evaluate_runs(shared, (&self.frame, self.function), grid, scratch, &mut evaluate)?;
        let expects_counter = matches!(self.function, Function::Rate | Function::Increase);
        if expects_counter && cells.floats().next().is_some() {
            note_possible_non_counter(shared, &mut scratch.notes, item.labels(), self.frame.span);
        }
        Ok(cells)
    }

    /// Computes `count_over_time` or `avg_over_time` of a downsampled series. Each sample of `series` is a sum of raw
    /// samples, and `counts` holds how many raw samples went into each sum.
    fn weighted_cells(
        &self,
        shared: &Shared<'_>,
        (selected, series): (&Selected, &Series),
        counts: Box<dyn model::select::Samples>,
        grid: Grid,
        scratch: &mut Scratch,
    ) -> Result<Cells, QueryError> {
        let sum = RangeCall {
            function: Function::SumOverTime,
            kernel: over_time::sum,
            source: Source::Selected(selected),
            frame: self.frame,
            params: Vec::new(),
            last_argument: self.last_argument,
        };
        let counts = Series {
            labels: series.labels.clone(),
            samples: counts,
        };
        let counts = sum.cells(shared, &Item::Selected(selected, &counts), grid, scratch)?;
        if self.function == Function::CountOverTime {
            return Ok(counts);
        }
        let mut averages = Cells::default();
        for (step, cell) in sum
            .cells(shared, &Item::Selected(selected, series), grid, scratch)?
            .iter()
        {
            match (cell, counts.at(step)) {
                (Cell::Float(sum), Cell::Float(count)) => averages.push_float(step, sum / count),
                (Cell::Histogram(sum), Cell::Float(count)) => {
                    let mut average = Histogram::clone(sum);
                    average.divide(count);
                    averages.push_histogram(step, Arc::new(average));
                }
                _ => {}
            }
        }
        Ok(averages)
    }

    /// Returns the single-pass implementation of the function, if it has one that supports these samples.
    fn sweep_kind(&self, shared: &Shared<'_>, grid: Grid, buffer: &SampleBuffer) -> Option<Sweep> {
        if shared.counts.by_step() {
            return None;
        }
        let plain = buffer.histograms.is_empty() && (buffer.starts.is_empty() || !shared.settings.use_start_timestamps);
        if !plain || self.frame.extension.is_some() {
            return None;
        }
        let folded = |fold| self.is_short(buffer, grid).then_some(Sweep::Folded(fold));
        match self.function {
            Function::SumOverTime => folded(Fold::Sum),
            Function::AvgOverTime => folded(Fold::Mean),
            Function::MaxOverTime => folded(Fold::Greatest),
            Function::MinOverTime => folded(Fold::Least),
            Function::Rate => Some(Sweep::Extrapolated(extent::RATE)),
            Function::Increase => Some(Sweep::Extrapolated(extent::INCREASE)),
            Function::Delta => Some(Sweep::Extrapolated(extent::DELTA)),
            Function::LastOverTime => Some(Sweep::Last),
            Function::FirstOverTime => Some(Sweep::First),
            Function::CountOverTime => Some(Sweep::Count),
            Function::PresentOverTime => Some(Sweep::Present),
            _ => None,
        }
    }

    /// Returns whether all windows together hold few enough samples to process without a cancellation check.
    fn is_short(&self, buffer: &SampleBuffer, grid: Grid) -> bool {
        let windows = self.frame.range_ms / grid.step_ms.max(1) + 1;
        let windows = usize::try_from(windows).unwrap_or(usize::MAX).min(grid.count);
        buffer.timestamps.len().saturating_mul(windows) <= UNCHECKED_SAMPLES_MAX
    }

    /// Evaluates all windows of a float series in one pass.
    fn sweep(&self, shared: &Shared<'_>, run: Run, sweep: Sweep, scratch: &mut Scratch) -> Result<Cells, QueryError> {
        let series = sweep::Series {
            times: &scratch.buffer.timestamps,
            values: &scratch.buffer.values,
        };
        let spec = SweepSpec {
            sweep,
            range_ms: self.frame.range_ms,
            grid: run.grid,
            shift: self.frame.shift,
        };
        let (cells, stats) = match (sweep, scratch.buffer.seams.as_deref()) {
            (Sweep::Extrapolated(kind), Some(seams)) => scratch.window_cache.sweep_across((series, seams), spec, kind),
            _ => scratch.window_cache.sweep(series, spec),
        };
        shared.budget.check(stats.most)?;
        if self.frame.is_counted {
            let counted = match run.first {
                0 => 0,
                _ => series.times.partition_point(|at| *at <= run.counted_until),
            };
            scratch.count(stats.samples, stats.read - counted as u64);
        }
        Ok(cells)
    }

    /// Evaluates the function one window at a time, which works for every kind of series.
    fn window_by_window(
        &self,
        shared: &Shared<'_>,
        run: Run,
        metric: &str,
        scratch: &mut Scratch,
    ) -> Result<Cells, QueryError> {
        let (Scratch { buffer, notes, .. }, Run { first, grid, .. }) = (&mut *scratch, run);
        let mut cells = Cells::default();
        let (mut counter, mut unchecked) = (SampleCounter::new(&self.frame, run), 0);
        let mut notes = Notes {
            all: notes,
            metric,
            span: self.frame.span,
        };
        let use_start_timestamps = shared.settings.use_start_timestamps;
        let samples = Samples::of(buffer);
        for_each_window(
            samples,
            self.frame,
            grid,
            shared.settings.lookback_ms,
            |step, mut window| {
                if window.samples.is_empty() {
                    return Ok(());
                }
                unchecked += counter.add(first + step, &window.samples, shared)?;
                if unchecked > UNCHECKED_SAMPLES_MAX {
                    unchecked = 0;
                    shared.cancel.check()?;
                }
                window.use_start_timestamps = use_start_timestamps;
                for (param, scalars) in window.params.iter_mut().zip(&self.params) {
                    *param = scalars.at(first + step);
                }
                if self.function == Function::DoubleExponentialSmoothing {
                    let [smoothing, trend] = window.params;
                    regression::check_smoothing(smoothing, trend)?;
                }
                if let Some(point) = (self.kernel)(&window, &mut notes) {
                    if self.function == Function::Integral && ![0.0, 1.0, 2.0].contains(&window.params[0]) {
                        (notes.all).add(Note::InvalidStrategy(window.params[0].into()), self.last_argument);
                    }
                    cells.push(step, point);
                }
                Ok(())
            },
        )?;
        counter.finish(scratch);
        Ok(cells)
    }
}

/// Adds an info if a series used as a counter does not look like one, by its type label or name.
fn note_possible_non_counter(shared: &Shared<'_>, notes: &mut Annotations, labels: &Labels, span: Span) {
    let metric = labels.metric_name();
    if metric.is_empty() {
        return;
    }
    if shared.settings.type_and_unit_labels {
        let kind = labels.get("__type__").unwrap_or("");
        if !matches!(kind, "counter" | "histogram") {
            notes.add(
                Note::PossibleNonCounterType {
                    metric: metric.into(),
                    kind: kind.into(),
                },
                span,
            );
        }
    } else if !["_total", "_sum", "_count", "_bucket"]
        .iter()
        .any(|suffix| metric.ends_with(suffix))
    {
        notes.add(Note::PossibleNonCounter(metric.into()), span);
    }
}

/// Functions that support the `anchored` modifier.
const ANCHORED_FUNCTIONS: &[Function] = &[
    Function::Changes,
    Function::Delta,
    Function::Increase,
    Function::Rate,
    Function::Resets,
];

/// Functions that support the `smoothed` modifier.
const SMOOTHED_FUNCTIONS: &[Function] = &[Function::Delta, Function::Increase, Function::Rate];

/// Rejects a function that does not support `extension`.
pub(super) fn check_extension(function: Function, extension: Extension) -> Result<(), QueryError> {
    let allowed = match extension {
        Extension::Anchored => ANCHORED_FUNCTIONS,
        Extension::Smoothed => SMOOTHED_FUNCTIONS,
    };
    if allowed.contains(&function) {
        return Ok(());
    }
    let names: Vec<&str> = allowed.iter().map(|function| function.as_str()).collect();
    let (modifier, names) = (extension.as_str(), names.join(", "));
    Err(QueryError::execution(format!(
        "{modifier} modifier can only be used with: {names} - not with {function}"
    )))
}

fn kernel(function: Function, extension: Option<Extension>) -> Result<Kernel, QueryError> {
    const ANCHORED: Option<Extension> = Some(Extension::Anchored);
    const SMOOTHED: Option<Extension> = Some(Extension::Smoothed);
    if let Some(extension) = extension {
        check_extension(function, extension)?;
    }
    Ok(match (function, extension) {
        (Function::Rate, None) => rate::rate,
        (Function::Increase, None) => rate::increase,
        (Function::Delta, None) => rate::delta,
        (Function::Rate, ANCHORED) => |window, notes| extended::anchored(window, notes, extent::RATE),
        (Function::Increase, ANCHORED) => |window, notes| extended::anchored(window, notes, extent::INCREASE),
        (Function::Delta, ANCHORED) => |window, notes| extended::anchored(window, notes, extent::DELTA),
        (Function::Rate, SMOOTHED) => |window, notes| extended::smoothed(window, notes, extent::RATE),
        (Function::Increase, SMOOTHED) => |window, notes| extended::smoothed(window, notes, extent::INCREASE),
        (Function::Delta, SMOOTHED) => |window, notes| extended::smoothed(window, notes, extent::DELTA),
        (Function::Changes, ANCHORED) => change::anchored_changes,
        (Function::Resets, ANCHORED) => change::anchored_resets,
        (Function::Changes, _) => change::changes,
        (Function::Resets, _) => change::resets,
        (Function::Irate, _) => rate::irate,
        (Function::Idelta, _) => rate::idelta,
        (Function::Deriv, _) => regression::deriv,
        (Function::PredictLinear, _) => regression::predict_linear,
        (Function::DoubleExponentialSmoothing, _) => regression::smooth,
        (Function::AvgOverTime, _) => over_time::average,
        (Function::CountOverTime, _) => over_time::count,
        (Function::FirstOverTime, _) => over_time::first,
        (Function::Integral, _) => over_time::integral,
        (Function::LastOverTime, _) => over_time::last,
        (Function::MadOverTime, _) => over_time::median_deviation,
        (Function::MaxOverTime, _) => over_time::max,
        (Function::MinOverTime, _) => over_time::min,
        (Function::PresentOverTime, _) => over_time::present,
        (Function::QuantileOverTime, _) => over_time::quantile_of,
        (Function::StddevOverTime, _) => over_time::deviation,
        (Function::StdvarOverTime, _) => over_time::variance,
        (Function::SumOverTime, _) => over_time::sum,
        (Function::TsOfFirstOverTime, _) => over_time::time_of_first,
        (Function::TsOfLastOverTime, _) => over_time::time_of_last,
        (Function::TsOfMaxOverTime, _) => over_time::time_of_max,
        (Function::TsOfMinOverTime, _) => over_time::time_of_min,
        (function, _) => return Err(QueryError::Internal(format!("{function} is no range function"))),
    })
}
