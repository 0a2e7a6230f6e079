//! `count_values`, which counts the series that have each value.

use crate::{
    ast::Span,
    format::{float_f, quote_bytes},
    operator::{
        Evaluator,
        call::label_name,
        column::{Cell, Cells, Column, Matrix},
        grouping::group_labels,
    },
    plan::{Aggregate, Grid},
    query::QueryError,
};
use hashbrown::HashMap;
use model::label::Labels;
use std::collections::BTreeMap;

impl Evaluator<'_> {
    pub(super) fn count_values(&mut self, aggregate: &Aggregate, span: Span, grid: Grid) -> Result<Matrix, QueryError> {
        let Some(param) = &aggregate.param else {
            return Err(QueryError::Internal("count_values without a label name".into()));
        };
        let target = label_name(param, |name| {
            let bytes = name.bytes.as_deref().unwrap_or(name.value.as_bytes());
            format!("invalid label name {}", quote_bytes(bytes))
        })?;
        let mut grouping = aggregate.grouping.clone();
        if !aggregate.without {
            grouping.push(target.to_owned());
        }
        let matrix = self.vector(&aggregate.inner, grid)?;
        let mut counts: HashMap<Labels, Counts, foldhash::fast::RandomState> = HashMap::default();
        // Every distinct value creates a group, so label text is the main memory cost.
        let mut charge = self.shared.budget.empty_charge();
        let mut working = self.shared.budget.empty_charge();
        // The results of earlier batches have their final labels, and their values are counts.
        let earlier = self.after_earlier(span, grid, Ok(Matrix::default()))?;
        let inputs = matrix.columns.iter().map(|column| (column, false));
        for (column, is_counted) in earlier.columns.iter().map(|column| (column, true)).chain(inputs) {
            let mut entries = 0;
            self.shared.cancel.check()?;
            for (step, cell) in column.cells.iter() {
                let group =
                    |value: String| group_labels(&column.labels.with(target, &value), &grouping, aggregate.without);
                let (labels, series) = match cell {
                    Cell::Float(count) if is_counted => (column.labels.clone(), count),
                    Cell::Float(value) => (group(float_f(value)), 1.0),
                    Cell::Histogram(histogram) => (group(histogram.to_string()), 1.0),
                    Cell::Absent => continue,
                };
                let (order, text) = (counts.len(), labels.text_len());
                let counts = counts.entry(labels).or_insert_with(|| Counts {
                    order,
                    steps: BTreeMap::new(),
                });
                let count = counts.steps.entry(step).or_default();
                entries += usize::from(*count == 0.0);
                *count += series;
                // Charge memory for the group only if this value has just created it.
                if counts.order == order {
                    charge.grow_bytes(GROUP_BYTES + text)?;
                }
            }
            self.shared.budget.check(counts.len())?;
            working.grow_working(entries * ENTRY_BYTES)?;
        }
        let mut counted: Vec<_> = counts.into_iter().collect();
        counted.sort_unstable_by_key(|(_, counts)| counts.order);
        drop((matrix, earlier));
        let column = |(labels, counts): (Labels, Counts)| {
            let mut cells = Cells::default();
            counts
                .steps
                .into_iter()
                .for_each(|(step, count)| cells.push_float(step, count));
            working.grow_working(cells.bytes())?;
            Ok(Column::new(labels, cells))
        };
        let columns = counted.into_iter().map(column).collect::<Result<_, QueryError>>()?;
        drop(working);
        let mut matrix = self.matrix(columns)?;
        matrix.charge.join(charge);
        Ok(matrix)
    }
}

/// Estimated memory of a group apart from its labels.
const GROUP_BYTES: usize = 256;

/// Estimated memory of one step's count in the B-tree.
const ENTRY_BYTES: usize = 32;

/// The number of series in a group at each step.
struct Counts {
    /// The group's position when groups are ordered by first occurrence.
    order: usize,
    steps: BTreeMap<usize, f64>,
}
