//! Converts the evaluated columns to the query's result value.

use crate::{
    ast::{Extension, ValueType},
    function::{
        extended::{interpolate, interpolate_histograms},
        window::{Samples, Window},
    },
    operator::{
        Evaluator, PARALLEL_SERIES_PER_ROUND, Scratch,
        budget::Budget,
        column::{Cell, Column, Matrix, histogram_samples, join_same_labels, same_labelset, without_metadata},
        columns_per_task,
        range::for_each_window,
    },
    plan::{Grid, Kind, Node, Plan},
    query::{Held, QueryError},
    value::{MatrixSeries, Point, Value, VectorSample},
};
use hashbrown::HashSet;
use model::{
    cpu::yield_in_loop,
    histogram::Histogram,
    label::{Labels, sort_by_labels},
    sample::HistogramSample,
    time::Timestamp,
};
use rayon::prelude::*;
use std::sync::Arc;

type TimedHistogram = (Timestamp, Arc<Histogram>);

/// Evaluates the plan. For an `instant` query, vectors and scalars keep their type; for a range query they become a
/// matrix.
pub(crate) fn value(evaluator: &mut Evaluator<'_>, plan: &Plan, instant: bool) -> Result<Value, QueryError> {
    let grid = plan.grid;
    match (plan.value_type, &plan.root.kind) {
        (ValueType::String, Kind::Text(text)) => Ok(Value::String {
            at: grid.start,
            text: text.value.clone(),
        }),
        (ValueType::Scalar, _) => {
            let scalars = evaluator.scalar(&plan.root, grid)?;
            if instant {
                return Ok(Value::Scalar {
                    at: grid.start,
                    value: scalars.at(0),
                });
            }
            let floats = (0..grid.count).map(|step| (grid.at(step), scalars.at(step))).collect();
            Ok(Value::Matrix(vec![MatrixSeries {
                labels: Labels::empty(),
                floats,
                histograms: Vec::new(),
            }]))
        }
        (ValueType::Vector, _) => {
            let matrix = evaluator.vector(&plan.root, grid)?;
            if instant {
                vector(matrix, grid.start)
            } else {
                range(matrix, grid)
            }
        }
        (ValueType::Matrix, _) => windows(evaluator, &plan.root, grid),
        (ValueType::String, _) => Err(QueryError::Internal("a string was expected".into())),
    }
}

/// Estimated memory of a result series apart from its samples and label text.
const ELEMENT_BYTES: usize = 160;

/// Charges the result's memory to `budget` until the returned `Held` is dropped. The charges made during evaluation
/// have already been released when this is called.
pub(crate) fn held(budget: &Arc<Budget>, value: &Value) -> Result<Held, QueryError> {
    let (mut samples, mut bytes) = (0, 0);
    match value {
        Value::Scalar { .. } | Value::String { .. } => {}
        Value::Vector(elements) => {
            for element in elements {
                bytes += ELEMENT_BYTES + element.labels.text_len();
                samples += match &element.value {
                    Point::Float(_) => 1,
                    Point::Histogram(histogram) => histogram_samples(histogram),
                };
            }
        }
        Value::Matrix(all) => {
            for series in all {
                bytes += ELEMENT_BYTES + series.labels.text_len();
                let histograms = series.histograms.iter();
                samples += series.floats.len();
                samples += histograms
                    .map(|(_, histogram)| histogram_samples(histogram))
                    .sum::<usize>();
            }
        }
    }
    let mut charge = budget.charge_samples(samples)?;
    charge.grow_bytes(bytes)?;
    Ok(Held::by(charge))
}

/// Drops the metric names that were marked for delayed removal.
fn drop_marked_names(columns: &mut [Column]) {
    for column in columns.iter_mut().filter(|column| column.drop_name) {
        column.labels = without_metadata(&column.labels);
        column.drop_name = false;
    }
}

fn vector(matrix: Matrix, at: Timestamp) -> Result<Value, QueryError> {
    let mut columns = matrix.columns;
    drop_marked_names(&mut columns);
    let mut seen: HashSet<&Labels, foldhash::fast::RandomState> = HashSet::default();
    if !columns.iter().all(|column| seen.insert(&column.labels)) {
        return Err(same_labelset());
    }
    let sample = |column: &Column| {
        let value = column.cells.at(0).to_point()?;
        Some(VectorSample {
            labels: column.labels.clone(),
            at,
            value,
        })
    };
    Ok(Value::Vector(columns.iter().filter_map(sample).collect()))
}

fn range(matrix: Matrix, grid: Grid) -> Result<Value, QueryError> {
    let mut columns = matrix.columns;
    drop_marked_names(&mut columns);
    let columns = join_same_labels(columns)?;
    let convert = |column: Column| {
        yield_in_loop();
        let mut series = MatrixSeries {
            labels: column.labels,
            ..MatrixSeries::default()
        };
        if let Some(values) = column.cells.plain_floats() {
            series.floats.extend(
                column
                    .cells
                    .steps()
                    .zip(values)
                    .map(|(step, value)| (grid.at(step), *value)),
            );
            return series;
        }
        if !column.cells.has_histograms() {
            series.floats.reserve_exact(column.cells.samples());
        }
        for (step, cell) in column.cells.iter() {
            match cell {
                Cell::Float(value) => series.floats.push((grid.at(step), value)),
                Cell::Histogram(histogram) => series.histograms.push((grid.at(step), histogram.clone())),
                Cell::Absent => {}
            }
        }
        series
    };
    let (mut series, mut columns) = (Vec::<MatrixSeries>::with_capacity(columns.len()), columns.into_iter());
    while columns.len() > 0 {
        let round = Vec::from_iter(columns.by_ref().take(PARALLEL_SERIES_PER_ROUND)).into_par_iter();
        series.par_extend(round.with_min_len(columns_per_task(grid)).map(convert));
    }
    sort_by_labels(&mut series, |one| &one.labels);
    Ok(Value::Matrix(series))
}

/// Evaluates an instant query of type range vector, whose result is the samples in each window.
fn windows(evaluator: &mut Evaluator<'_>, node: &Node, grid: Grid) -> Result<Value, QueryError> {
    let (source, frame) = evaluator.source(node, grid)?;
    let items = source.items();
    let found = evaluator.par_map(&items, |shared, item, scratch: &mut Scratch| {
        item.read(shared, scratch)?;
        let mut series = MatrixSeries::default();
        let samples = Samples::of(&scratch.buffer);
        for_each_window(samples, frame, grid, shared.settings.lookback_ms, |step, window| {
            let samples = window.samples.len() as u64 * u64::from(frame.is_counted);
            shared.counts.add(samples, samples);
            shared.counts.add_at(step, samples, samples);
            let times = window.samples.times.iter().copied();
            series.floats = times.zip(window.samples.values.iter().copied()).collect();
            let histograms = window.samples.histograms.iter();
            series.histograms = histograms.map(|sample| (sample.at, sample.histogram.clone())).collect();
            if let Some(extension) = frame.extension {
                let smoothed = extension == Extension::Smoothed;
                series.floats = with_edges(&series.floats, &window, smoothed, |from, to, at| {
                    interpolate(*from, *to, at, false)
                });
                series.histograms = with_edges(&series.histograms, &window, smoothed, histogram_between);
            }
            shared.budget.check(window.samples.len())
        })?;
        let histograms = series.histograms.iter();
        let histograms: usize = histograms.map(|(_, histogram)| histogram_samples(histogram)).sum();
        let charge = shared.budget.charge_samples(series.floats.len() + histograms)?;
        let series = Some(series).filter(|series| !series.floats.is_empty() || !series.histograms.is_empty());
        Ok(series.map(|series| (series, charge)))
    })?;
    let named = found.into_iter().zip(&items).filter_map(|(found, item)| {
        let (series, _charge) = found?;
        let labels = if item.drop_name() {
            without_metadata(item.labels())
        } else {
            item.labels().clone()
        };
        Some(MatrixSeries { labels, ..series })
    });
    let mut all: Vec<MatrixSeries> = named.collect();
    sort_by_labels(&mut all, |one| &one.labels);
    if all.windows(2).any(|pair| pair[0].labels == pair[1].labels) {
        return Err(same_labelset());
    }
    Ok(Value::Matrix(all))
}

/// Returns the samples of an `anchored` or `smoothed` window, with a value added at each edge. `between` interpolates
/// between two samples.
fn with_edges<T: Clone>(
    all: &[(Timestamp, T)],
    window: &Window<'_>,
    smoothed: bool,
    between: impl Fn(&(Timestamp, T), &(Timestamp, T), Timestamp) -> T,
) -> Vec<(Timestamp, T)> {
    let before = all.partition_point(|(at, _)| *at <= window.start);
    let within = all.partition_point(|(at, _)| *at <= window.end);
    if before == all.len() || within == 0 {
        return Vec::new();
    }
    let at_edge = |index: usize, edge: Timestamp| match all.get(index + 1) {
        Some(next) if smoothed && all[index].0 < edge => between(&all[index], next, edge),
        _ => all[index].1.clone(),
    };
    let left = match before.checked_sub(1) {
        Some(last) => at_edge(last, window.start),
        None => all[0].1.clone(),
    };
    let inner = all[before..within].iter().filter(|(at, _)| *at < window.end);
    std::iter::once((window.start, left))
        .chain(inner.cloned())
        .chain([(window.end, at_edge(within - 1, window.end))])
        .collect()
}

/// Interpolates between two histograms. Returns the first if their schemas are incompatible.
fn histogram_between(from: &TimedHistogram, to: &TimedHistogram, at: Timestamp) -> Arc<Histogram> {
    let sample = |(at, histogram): &TimedHistogram| HistogramSample {
        at: *at,
        start: 0,
        histogram: histogram.clone(),
    };
    match interpolate_histograms(&sample(from), &sample(to), at, false) {
        Ok(mut histogram) => {
            histogram.compact();
            Arc::new(histogram)
        }
        Err(_) => from.1.clone(),
    }
}
