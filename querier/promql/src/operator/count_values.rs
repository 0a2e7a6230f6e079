//! `count_values`, which counts the series that have each value.

use crate::{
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
    pub(super) fn count_values(&mut self, aggregate: &Aggregate, grid: Grid) -> Result<Matrix, QueryError> {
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
        for column in &matrix.columns {
            let mut entries = 0;
            self.shared.cancel.check()?;
            for (step, cell) in column.cells.iter() {
                let value = match cell {
                    Cell::Float(value) => float_f(value),
                    Cell::Histogram(histogram) => histogram.to_string(),
                    Cell::Absent => continue,
                };
                let labels = group_labels(&column.labels.with(target, &value), &grouping, aggregate.without);
                let (order, text) = (counts.len(), labels.text_len());
                let counts = counts.entry(labels).or_insert_with(|| Counts {
                    order,
                    steps: BTreeMap::new(),
                });
                let count = counts.steps.entry(step).or_default();
                entries += usize::from(*count == 0.0);
                *count += 1.0;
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
        drop(matrix);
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
