//! The set operators `and`, `or` and `unless`, which match series by their matching labels at each step.

use crate::{
    ast::BinaryOp,
    operator::{
        Evaluator,
        column::{Cells, Column, Matrix, join_same_labels},
        signatures::signatures,
    },
    plan::{Binary, Grid},
    query::QueryError,
};
use model::label::METRIC_NAME;

impl Evaluator<'_> {
    pub(super) fn set_operator(&mut self, binary: &Binary, grid: Grid) -> Result<Matrix, QueryError> {
        let left = self.vector(&binary.left, grid)?;
        if let (BinaryOp::Or, Some(hashes)) = (binary.op, &mut self.relabeled) {
            // The default of `or vector(…)` is added after all batches. A series with no label but its name could
            // replace that default, so record a collision, which makes the result of the batches inexact.
            let is_bare = |column: &Column| column.labels.iter().all(|(name, _)| name == METRIC_NAME);
            if left.columns.iter().any(is_bare) {
                hashes.extend([0, 0]);
            }
            return Ok(left);
        }
        let right = self.operand(&binary.right, grid)?;
        let signatures = signatures(&binary.matching, &left, &right);
        let (marked, sides): (_, &[&Matrix]) = match binary.op {
            BinaryOp::Or => (left.columns.len(), &[&left, &right]),
            _ => (right.columns.len(), &[&left]),
        };
        let copies: usize = sides
            .iter()
            .flat_map(|side| &side.columns)
            .map(|column| column.cells.bytes())
            .sum();
        let marks = marked.min(signatures.count).saturating_mul(grid.count / 8);
        let working = self.shared.budget.charge_working(marks.saturating_add(copies))?;
        let columns = match binary.op {
            BinaryOp::Or => {
                let taken = Marks::of(&left.columns, &signatures.left, signatures.count, grid.count);
                let rest = filtered(&right.columns, &signatures.right, &taken, false);
                left.columns.iter().cloned().chain(rest).collect()
            }
            _ => {
                let present = Marks::of(&right.columns, &signatures.right, signatures.count, grid.count);
                filtered(&left.columns, &signatures.left, &present, binary.op == BinaryOp::And).collect()
            }
        };
        drop((left, right, working));
        // The two sides of `or` may contribute different steps of the same series, so merge columns with equal labels.
        self.matrix(if binary.op == BinaryOp::Or {
            join_same_labels(columns)?
        } else {
            columns
        })
    }
}

/// For each signature (the id of a set of matching label values), a bitmap of the steps at which a column with that
/// signature has a value. The bitmap is empty if there is no such column.
struct Marks {
    rows: Vec<Vec<u64>>,
}

impl Marks {
    fn of(columns: &[Column], signatures: &[u32], count: usize, steps: usize) -> Self {
        let mut rows = vec![Vec::new(); count];
        for (column, &signature) in columns.iter().zip(signatures) {
            let row = &mut rows[signature as usize];
            row.resize(steps.div_ceil(64), 0);
            for (step, _) in column.cells.iter() {
                row[step / 64] |= 1 << (step % 64);
            }
        }
        Self { rows }
    }

    fn has(&self, signature: u32, step: usize) -> bool {
        self.rows[signature as usize]
            .get(step / 64)
            .is_some_and(|word| word >> (step % 64) & 1 == 1)
    }
}

/// Keeps each column's values at the steps that `marks` has set for the column's match group (signature). If
/// `keep_marked` is false, keeps the values at the other steps instead.
fn filtered<'a>(
    columns: &'a [Column],
    signatures: &'a [u32],
    marks: &'a Marks,
    keep_marked: bool,
) -> impl Iterator<Item = Column> + 'a {
    columns.iter().zip(signatures).filter_map(move |(column, &signature)| {
        if column
            .cells
            .steps()
            .all(|step| marks.has(signature, step) == keep_marked)
        {
            return Some(column.clone());
        }
        let mut cells = Cells::default();
        for (step, cell) in column
            .cells
            .iter()
            .filter(|(step, _)| marks.has(signature, *step) == keep_marked)
        {
            if let Some(point) = cell.to_point() {
                cells.push(step, point);
            }
        }
        (!cells.is_empty()).then(|| Column {
            cells,
            labels: column.labels.clone(),
            drop_name: column.drop_name,
        })
    })
}
