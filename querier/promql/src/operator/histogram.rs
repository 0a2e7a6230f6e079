//! `histogram_quantile`, `histogram_quantiles` and `histogram_fraction`, for native and classic histograms.
//!
//! A classic histogram is a set of series that differ only in the `le` label. Series are grouped once, not per step.

use crate::{
    annotation::{Note, Repair},
    ast::{Function, Span},
    format::{float_label, quote},
    function::{bucket, bucket::Bucket, window::Notes},
    lex::parse_float,
    operator::{
        Evaluator, Scratch,
        budget::Charge,
        call::label_name,
        column::{Cell, Cells, Column, Matrix, join_same_labels},
        scalar::Scalars,
    },
    plan::{Call, Grid, Node},
    query::QueryError,
};
use hashbrown::HashMap;
use model::{
    histogram::{Histogram, quantile::NanEffect},
    label::Labels,
};

/// The label with the upper bound of a classic bucket.
pub(crate) const BUCKET_LABEL: &str = "le";

/// The statistic to compute from each histogram.
enum Statistic {
    /// A quantile. For `histogram_quantiles`, also the name of the label that receives φ.
    Quantile(Scalars, Option<String>),
    /// The fraction of observations between two bounds.
    Fraction(Scalars, Scalars),
}

/// A classic histogram.
struct Classic<'a> {
    /// The labels that the histogram's bucket series share, without `le`.
    labels: Labels,
    /// The buckets as pairs of upper bound and series, sorted by upper bound.
    buckets: Vec<(f64, &'a Column)>,
}

impl Classic<'_> {
    fn has_bucket(&self, step: usize) -> bool {
        self.buckets
            .iter()
            .any(|(_, column)| matches!(column.cells.at(step), Cell::Float(_)))
    }
}

impl Input<'_> {
    fn labels(&self) -> &Labels {
        match self {
            Input::Native(column, _) => &column.labels,
            Input::Classic(classic, _) => &classic.labels,
        }
    }
}

/// An input histogram.
enum Input<'a> {
    /// A native histogram series, and any conflicting classic histogram with the same labels.
    Native(&'a Column, Option<&'a Classic<'a>>),
    /// A classic histogram, and any conflicting native histogram series with the same labels.
    Classic(&'a Classic<'a>, Option<&'a Column>),
}

impl Evaluator<'_> {
    pub(super) fn bucket_function(&mut self, call: &Call, grid: Grid) -> Result<Matrix, QueryError> {
        let (statistics, vector) = self.statistics(call, grid)?;
        let matrix = self.vector(vector, grid)?;
        let span = vector.span;
        let mut working = self.shared.budget.empty_charge();
        let classics = self.classics(&matrix, span, &mut working)?;
        let natives: HashMap<&Labels, &Column, foldhash::fast::RandomState> = matrix
            .columns
            .iter()
            .filter(|column| column.cells.has_histograms())
            .map(|column| (&column.labels, column))
            .collect();
        let by_labels: HashMap<&Labels, &Classic<'_>, foldhash::fast::RandomState> =
            classics.iter().map(|classic| (&classic.labels, classic)).collect();
        let native_inputs = matrix
            .columns
            .iter()
            .filter(|column| column.cells.has_histograms())
            .map(|column| Input::Native(column, by_labels.get(&column.labels).copied()));
        let classic_inputs = classics
            .iter()
            .map(|classic| Input::Classic(classic, natives.get(&classic.labels).copied()));
        let inputs: Vec<Input<'_>> = native_inputs.chain(classic_inputs).collect();
        let mut columns = Vec::new();
        for statistic in &statistics {
            self.compute_statistic(statistic, &inputs, span, grid, (&mut columns, &mut working))?;
        }
        drop(inputs);
        drop((natives, by_labels));
        drop(classics);
        drop((matrix, working));
        self.matrix(join_same_labels(columns)?)
    }

    /// Computes `statistic` for all histograms and appends the results to `columns`.
    fn compute_statistic(
        &mut self,
        statistic: &Statistic,
        inputs: &[Input<'_>],
        span: Span,
        grid: Grid,
        (columns, working): (&mut Vec<Column>, &mut Charge),
    ) -> Result<(), QueryError> {
        let results = self.par_map(inputs, |shared, input, scratch: &mut Scratch| {
            // As in Prometheus, notes include the metric name only with delayed name removal.
            let delayed = shared.settings.delayed_name_removal;
            let metric = if delayed { input.labels().metric_name() } else { "" };
            let mut notes = Notes {
                all: &mut scratch.notes,
                metric,
                span,
            };
            let results = match input {
                Input::Native(column, conflicting) => native_results(statistic, column, *conflicting, &mut notes),
                Input::Classic(classic, conflicting) => {
                    classic_results(statistic, classic, *conflicting, grid, &mut notes)
                }
            };
            let charge = shared.budget.charge_working(size_of_val(&*results.steps))?;
            Ok((results, charge))
        })?;
        for (input, (results, _charge)) in inputs.iter().zip(results) {
            for (value, cells) in results.into_columns(statistic) {
                let labels = match (statistic, value) {
                    (Statistic::Quantile(_, Some(name)), Some(value)) => input.labels().with(name, &value),
                    _ => input.labels().clone(),
                };
                let mut column = Column::new(labels, cells);
                self.drop_name(&mut column);
                working.grow_working(column.bytes())?;
                columns.push(column);
            }
        }
        Ok(())
    }

    /// Returns the statistics that `call` requests and its vector argument. Warns about invalid quantiles even if there
    /// is no histogram.
    fn statistics<'n>(&mut self, call: &'n Call, grid: Grid) -> Result<(Vec<Statistic>, &'n Node), QueryError> {
        match (call.function, call.args.as_slice()) {
            (Function::HistogramQuantile, [phi, vector]) => {
                let quantiles = self.quantiles(phi, grid)?;
                Ok((vec![Statistic::Quantile(quantiles, None)], vector))
            }
            (Function::HistogramFraction, [lower, upper, vector]) => {
                let (lower, upper) = (self.scalar(lower, grid)?, self.scalar(upper, grid)?);
                Ok((vec![Statistic::Fraction(lower, upper)], vector))
            }
            (Function::HistogramQuantiles, [vector, name, phis @ ..]) => {
                let name = label_name(name, |name| format!("invalid label name {}", quote(&name.value)))?;
                let statistics = phis
                    .iter()
                    .map(|phi| Ok(Statistic::Quantile(self.quantiles(phi, grid)?, Some(name.to_owned()))))
                    .collect::<Result<_, QueryError>>()?;
                Ok((statistics, vector))
            }
            (function, _) => Err(QueryError::Internal(format!("{function} with unexpected arguments"))),
        }
    }

    fn quantiles(&mut self, node: &Node, grid: Grid) -> Result<Scalars, QueryError> {
        let quantiles = self.scalar(node, grid)?;
        for &phi in quantiles.values() {
            if !(0.0..=1.0).contains(&phi) {
                self.notes.add(Note::InvalidQuantile(phi.into()), node.span);
            }
        }
        Ok(quantiles)
    }

    /// Groups bucket series into classic histograms, in order of first occurrence. Warns about float series without a
    /// valid `le` label.
    fn classics<'m>(
        &mut self,
        matrix: &'m Matrix,
        span: Span,
        working: &mut Charge,
    ) -> Result<Vec<Classic<'m>>, QueryError> {
        let mut classics: Vec<Classic<'m>> = Vec::new();
        let mut indexes: HashMap<Labels, usize, foldhash::fast::RandomState> = HashMap::default();
        for column in matrix
            .columns
            .iter()
            .filter(|column| column.cells.floats().next().is_some())
        {
            let bound = column.labels.get(BUCKET_LABEL).unwrap_or("");
            let Some(upper) = parse_float(bound).filter(|upper| !upper.is_nan()) else {
                let delayed = self.shared.settings.delayed_name_removal;
                let metric = if delayed { column.labels.metric_name() } else { "" }.into();
                self.notes.add(
                    Note::BadBucketLabel {
                        metric,
                        value: bound.into(),
                    },
                    span,
                );
                continue;
            };
            let labels = column.labels.without(|name| name == BUCKET_LABEL);
            let index = *indexes.entry(labels).or_insert_with_key(|labels| {
                classics.push(Classic {
                    labels: labels.clone(),
                    buckets: Vec::new(),
                });
                classics.len() - 1
            });
            if classics[index].buckets.is_empty() {
                working.grow_labels(classics[index].labels.text_len())?;
            }
            classics[index].buckets.push((upper, column));
        }
        for classic in &mut classics {
            classic.buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
        }
        Ok(classics)
    }
}

/// The results for one histogram, as `(step, value)` pairs.
#[derive(Default)]
struct StepValues {
    steps: Vec<(usize, f64)>,
}

impl StepValues {
    /// Converts the results to columns. For `histogram_quantiles`, returns one column per distinct φ, with its label
    /// value.
    fn into_columns(self, statistic: &Statistic) -> Vec<(Option<String>, Cells)> {
        let all = |steps: &mut dyn Iterator<Item = (usize, f64)>| {
            let mut cells = Cells::default();
            steps.for_each(|(step, value)| cells.push_float(step, value));
            cells
        };
        if self.steps.is_empty() {
            return Vec::new();
        }
        match statistic {
            Statistic::Quantile(Scalars::Constant(phi), Some(_)) => {
                vec![(Some(float_label(*phi)), all(&mut self.steps.into_iter()))]
            }
            Statistic::Quantile(phi, Some(_)) => {
                let mut parts: Vec<(String, Vec<(usize, f64)>)> = Vec::new();
                for (step, value) in self.steps {
                    let text = float_label(phi.at(step));
                    match parts.iter_mut().find(|(known, _)| *known == text) {
                        Some((_, steps)) => steps.push((step, value)),
                        None => parts.push((text, vec![(step, value)])),
                    }
                }
                parts
                    .into_iter()
                    .map(|(text, steps)| (Some(text), all(&mut steps.into_iter())))
                    .collect()
            }
            Statistic::Quantile(_, None) | Statistic::Fraction(..) => vec![(None, all(&mut self.steps.into_iter()))],
        }
    }
}

fn native_results(
    statistic: &Statistic,
    column: &Column,
    conflicting: Option<&Classic<'_>>,
    notes: &mut Notes<'_>,
) -> StepValues {
    let mut results = StepValues::default();
    for (step, cell) in column.cells.iter() {
        let Cell::Histogram(histogram) = cell else { continue };
        if conflicting.is_some_and(|conflicting| conflicting.has_bucket(step)) {
            notes.add(Note::ClassicAndNative(notes.metric.into()));
            continue;
        }
        results
            .steps
            .push((step, native_result(statistic, histogram, step, notes)));
    }
    results
}

fn native_result(statistic: &Statistic, histogram: &Histogram, step: usize, notes: &mut Notes<'_>) -> f64 {
    match statistic {
        Statistic::Quantile(phi, _) => {
            let (value, effect) = histogram.quantile(phi.at(step));
            match effect {
                NanEffect::None => {}
                NanEffect::Skewed => notes.add(Note::SkewedQuantile(notes.metric.into())),
                NanEffect::Result => notes.add(Note::NanQuantile(notes.metric.into())),
            }
            value
        }
        Statistic::Fraction(lower, upper) => {
            let (value, has_nan) = histogram.fraction(lower.at(step), upper.at(step));
            if has_nan {
                notes.add(Note::NanInFraction(notes.metric.into()));
            }
            value
        }
    }
}

fn classic_results(
    statistic: &Statistic,
    classic: &Classic<'_>,
    conflicting: Option<&Column>,
    grid: Grid,
    notes: &mut Notes<'_>,
) -> StepValues {
    let mut results = StepValues::default();
    let first = classic
        .buckets
        .iter()
        .map(|(_, column)| column.cells.steps().start)
        .min()
        .unwrap_or(0);
    let end = classic
        .buckets
        .iter()
        .map(|(_, column)| column.cells.steps().end)
        .max()
        .unwrap_or(0);
    let mut buckets: Vec<Bucket> = Vec::with_capacity(classic.buckets.len());
    let mut repairs: Option<Repair> = None;
    for step in first..end {
        buckets.clear();
        buckets.extend(
            classic
                .buckets
                .iter()
                .filter_map(|&(upper, column)| match column.cells.at(step) {
                    Cell::Float(count) => Some(Bucket { upper, count }),
                    Cell::Absent | Cell::Histogram(_) => None,
                }),
        );
        if buckets.is_empty()
            || conflicting.is_some_and(|conflicting| matches!(conflicting.cells.at(step), Cell::Histogram(_)))
        {
            continue;
        }
        let value = match statistic {
            Statistic::Quantile(phi, _) => {
                let (value, forced) = bucket::quantile(phi.at(step), &mut buckets);
                if let Some(forced) = forced {
                    let at = grid.at(step);
                    let repair = Repair {
                        times: (at, at),
                        bounds: (forced.lowest, forced.highest),
                        difference: forced.difference,
                        count: 1,
                    };
                    match &mut repairs {
                        Some(earlier) => earlier.merge(repair),
                        None => repairs = Some(repair),
                    }
                }
                value
            }
            Statistic::Fraction(lower, upper) => bucket::fraction(lower.at(step), upper.at(step), &mut buckets),
        };
        results.steps.push((step, value));
    }
    repairs.into_iter().for_each(|repair| notes.add_repair(repair));
    results
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantile_label_has_a_decimal_point_or_exponent() {
        for (phi, text) in [
            (0.5, "0.5"),
            (1.0, "1.0"),
            (0.0, "0.0"),
            (1e-7, "1e-07"),
            (f64::NAN, "NaN"),
        ] {
            assert_eq!(float_label(phi), text);
        }
    }
}
