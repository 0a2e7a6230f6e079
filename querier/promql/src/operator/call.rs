//! Calls of functions that return an instant vector.

use crate::{
    ast::{Function, Span, StringLiteral},
    function::math,
    operator::{
        Evaluator,
        column::{Cell, Cells, Column, Matrix},
    },
    plan::{Call, Grid, Kind, Node},
    query::QueryError,
    value::Point,
};
use model::{histogram::Histogram, label::Labels};
use std::cmp::Ordering;

impl Evaluator<'_> {
    pub(super) fn call(&mut self, call: &Call, span: Span, grid: Grid) -> Result<Matrix, QueryError> {
        use Function as F;
        let args = call.args.as_slice();
        match (call.function, args) {
            (F::Absent, _) => self.absent(call, span, grid),
            (F::AbsentOverTime, _) => self.absent_over_time(call, span, grid),
            (F::Sort | F::SortDesc | F::SortByLabel | F::SortByLabelDesc, _) => self.sort(call, span, grid),
            (F::LabelReplace, _) => self.label_replace(args, grid),
            (F::LabelJoin, _) => self.label_join(args, grid),
            (F::HistogramQuantile | F::HistogramQuantiles | F::HistogramFraction, _) => {
                self.bucket_function(call, grid)
            }
            (F::Vector, [scalar]) => self.vector_of(scalar, grid),
            (F::Timestamp, [vector]) => {
                let matrix = self.vector(vector, grid)?;
                self.map_cells(matrix, |step, _| Some(Point::Float(grid.at(step) as f64 / 1000.0)))
            }
            // The argument is a computed expression, not a selector. It has no start timestamps, so the result is
            // empty.
            (F::StartTimestamp, [vector]) => self.vector(vector, grid).map(|_| Matrix::default()),
            (F::Clamp, [vector, low, high]) => {
                let matrix = self.vector(vector, grid)?;
                let (low, high) = (self.scalar(low, grid)?, self.scalar(high, grid)?);
                self.map_cells(matrix, |step, cell| match cell {
                    Cell::Float(value) if low.at(step).partial_cmp(&high.at(step)) != Some(Ordering::Greater) => Some(
                        Point::Float(math::greatest(low.at(step), math::least(high.at(step), value))),
                    ),
                    _ => None,
                })
            }
            (F::ClampMin, [vector, bound]) => self.with_scalar(vector, Some(bound), 0.0, grid, math::greatest),
            (F::ClampMax, [vector, bound]) => self.with_scalar(vector, Some(bound), 0.0, grid, math::least),
            (F::Round, [vector, rest @ ..]) => self.with_scalar(vector, rest.first(), 1.0, grid, math::round),
            (F::HistogramAvg, [vector]) => {
                self.of_histograms(vector, grid, |histogram| histogram.sum / histogram.count)
            }
            (F::HistogramCount, [vector]) => self.of_histograms(vector, grid, |histogram| histogram.count),
            (F::HistogramSum, [vector]) => self.of_histograms(vector, grid, |histogram| histogram.sum),
            (F::HistogramStddev, [vector]) => self.of_histograms(vector, grid, |histogram| histogram.variance().sqrt()),
            (F::HistogramStdvar, [vector]) => self.of_histograms(vector, grid, Histogram::variance),
            (function, []) if math::unary_function(function).is_some() => self.of_time(function, grid),
            (function, [vector]) => match math::unary_function(function) {
                Some(unary_function) => {
                    let matrix = self.vector(vector, grid)?;
                    self.map_floats(matrix, |_, value| unary_function(value))
                }
                None => self.range_call(call, grid),
            },
            _ => self.range_call(call, grid),
        }
    }

    /// Evaluates a date function without arguments, on the evaluation time truncated to whole seconds.
    fn of_time(&mut self, function: Function, grid: Grid) -> Result<Matrix, QueryError> {
        let Some(unary_function) = math::unary_function(function) else {
            return Err(QueryError::Internal(format!("{function} without an argument")));
        };
        let mut cells = Cells::with_capacity(grid.count);
        for step in 0..grid.count {
            cells.push_float(step, unary_function(grid.at(step).div_euclid(1000) as f64));
        }
        self.matrix(vec![Column::new(Labels::empty(), cells)])
    }

    fn vector_of(&mut self, scalar: &Node, grid: Grid) -> Result<Matrix, QueryError> {
        let scalars = self.scalar(scalar, grid)?;
        let mut cells = Cells::with_capacity(grid.count);
        (0..grid.count).for_each(|step| cells.push_float(step, scalars.at(step)));
        self.matrix(vec![Column::new(Labels::empty(), cells)])
    }

    /// Applies `function` to each float and a scalar argument, which defaults to `otherwise`.
    fn with_scalar(
        &mut self,
        vector: &Node,
        scalar: Option<&Node>,
        otherwise: f64,
        grid: Grid,
        function: fn(f64, f64) -> f64,
    ) -> Result<Matrix, QueryError> {
        let matrix = self.vector(vector, grid)?;
        let scalars = scalar.map(|scalar| self.scalar(scalar, grid)).transpose()?;
        // The scalar is always the second argument. That order matters for `round(value, to)`, but not for the minimum
        // or maximum of two numbers.
        self.map_floats(matrix, |step, value| {
            function(value, scalars.as_ref().map_or(otherwise, |scalars| scalars.at(step)))
        })
    }

    /// Maps each histogram to a float and drops floats.
    fn of_histograms(
        &mut self,
        vector: &Node,
        grid: Grid,
        number: fn(&Histogram) -> f64,
    ) -> Result<Matrix, QueryError> {
        let matrix = self.vector(vector, grid)?;
        self.map_cells(matrix, |_, cell| match cell {
            Cell::Histogram(histogram) => Some(Point::Float(number(histogram))),
            Cell::Float(_) | Cell::Absent => None,
        })
    }

    /// Maps each float, and drops histograms and metric names.
    pub(super) fn map_floats(
        &mut self,
        matrix: Matrix,
        change: impl Fn(usize, f64) -> f64,
    ) -> Result<Matrix, QueryError> {
        let mut columns = matrix.columns;

        for column in &mut columns {
            column.cells.map_floats(&change);
        }
        drop(matrix.charge);
        columns.retain(|column| !column.cells.is_empty());
        self.without_names(columns)
    }

    /// Maps each cell, and drops metric names.
    pub(super) fn map_cells(
        &mut self,
        matrix: Matrix,
        change: impl Fn(usize, Cell<'_>) -> Option<Point>,
    ) -> Result<Matrix, QueryError> {
        let mut columns = matrix.columns;

        for column in &mut columns {
            let mut cells = Cells::default();
            for (step, cell) in column.cells.iter() {
                if let Some(point) = change(step, cell) {
                    cells.push(step, point);
                }
            }
            column.cells = cells;
        }
        drop(matrix.charge);
        columns.retain(|column| !column.cells.is_empty());
        self.without_names(columns)
    }
}

/// Returns the value of a string argument.
pub(super) fn text(node: &Node) -> Result<&str, QueryError> {
    match &node.kind {
        Kind::Text(text) => Ok(&text.value),
        _ => Err(QueryError::Internal("a string was expected".into())),
    }
}

/// Returns a string argument as a label name. If it is empty or not UTF-8, `invalid` builds the error message.
pub(super) fn label_name(node: &Node, invalid: impl Fn(&StringLiteral) -> String) -> Result<&str, QueryError> {
    match &node.kind {
        Kind::Text(text) if text.value.is_empty() || text.bytes.is_some() => Err(QueryError::execution(invalid(text))),
        _ => text(node),
    }
}
