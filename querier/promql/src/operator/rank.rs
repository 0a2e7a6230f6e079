//! Aggregations that select series and keep their labels: `topk`, `bottomk`, `limitk` and `limit_ratio`.

use crate::{
    annotation::Note,
    ast::{AggregateOp, Span},
    format::float_g,
    operator::{
        Evaluator,
        column::{Cell, Cells, Column, Matrix},
        grouping::{Group, groups},
        scalar::Scalars,
        sort::by_number,
    },
    plan::{Aggregate, Grid},
    query::QueryError,
};
use model::label::Labels;
use std::cmp::Ordering;
use xxhash_rust::xxh64::xxh64;

/// Bytes of working memory per selected value. `STEP_BYTES` below is the working memory for one step's list of best
/// candidates.
const CHOICE_BYTES: usize = 16;
const STEP_BYTES: usize = 64;

impl Evaluator<'_> {
    pub(super) fn choose(&mut self, aggregate: &Aggregate, span: Span, grid: Grid) -> Result<Matrix, QueryError> {
        let Some(param) = &aggregate.param else {
            return Err(QueryError::Internal(format!("{} without a parameter", aggregate.op)));
        };
        let params = self.scalar(param, grid)?;
        // Evaluate the operand even if nothing will be selected, so that its annotations are raised.
        let matrix = self.vector(&aggregate.inner, grid);
        let is_batched = self.relabeled.is_some() || self.partials.iter().any(|partial| partial.span == span);
        let mut matrix = self.after_earlier(span, grid, matrix)?;
        if aggregate.op == AggregateOp::LimitK && is_batched {
            // Take the first series by their labels, so that the choice does not depend on the batches.
            matrix.columns.sort_by(|a, b| a.labels.cmp(&b.labels));
        }
        if !self.check_param(aggregate.op, &params, param.span)? {
            return Ok(Matrix::default());
        }
        let mut labels = self.shared.budget.empty_charge();
        let groups = groups(&matrix.columns, &aggregate.grouping, aggregate.without, &mut labels)?;
        let cells: usize = matrix.columns.iter().map(|column| column.cells.steps().len()).sum();
        let chosen_max = match aggregate.op {
            AggregateOp::LimitRatio => cells,
            _ => {
                let most = params.values().iter().copied().fold(0.0, f64::max) as usize;
                cells.min(most.saturating_mul(groups.len()).saturating_mul(grid.count))
            }
        };
        let _working = self
            .shared
            .budget
            .charge_working(chosen_max * CHOICE_BYTES + grid.count * STEP_BYTES)?;
        let chosen = match aggregate.op {
            AggregateOp::LimitRatio => by_ratio(&matrix, &params),
            AggregateOp::LimitK => first_of_groups(&matrix, &groups, &params, grid),
            op => {
                if matrix.columns.iter().any(|column| column.cells.has_histograms()) {
                    self.notes.add(Note::HistogramIgnored(op), span);
                }
                best_of_groups(&matrix, &groups, &params, grid, op == AggregateOp::TopK)
            }
        };
        let keep = |(column, steps): (Column, Vec<usize>)| {
            let mut cells = Cells::default();
            for step in steps {
                if let Some(point) = column.cells.at(step).to_point() {
                    cells.push(step, point);
                }
            }
            (!cells.is_empty()).then_some(Column { cells, ..column })
        };
        let all = std::mem::take(&mut matrix.columns);
        let mut columns: Vec<Option<Column>> = all.into_iter().zip(chosen).map(keep).collect();
        drop(matrix);
        let columns = match grid.count {
            // An instant query lists the results group by group, sorted by value for `topk` and `bottomk`.
            1 => in_groups(&mut columns, &groups, aggregate.op),
            _ => columns.into_iter().flatten().collect(),
        };
        self.matrix(columns)
    }

    /// Rejects invalid parameters. Returns `false` if they select nothing at any step.
    fn check_param(&mut self, op: AggregateOp, params: &Scalars, span: Span) -> Result<bool, QueryError> {
        let values = params.values();
        let reject = |text: String| Err(QueryError::execution(text));
        let has_nan = values.iter().any(|value| value.is_nan());
        let most = values.iter().copied().fold(f64::NEG_INFINITY, f64::max);
        let least = values.iter().copied().fold(f64::INFINITY, f64::min);
        if op == AggregateOp::LimitRatio {
            if has_nan {
                return reject("Ratio value is NaN".into());
            }
            for (got, capped) in [(most, 1i8), (least, -1)] {
                if (capped > 0 && got > 1.0) || (capped < 0 && got < -1.0) {
                    self.notes.add(
                        Note::InvalidRatio {
                            got: got.into(),
                            capped,
                        },
                        span,
                    );
                }
            }
            return Ok(most != 0.0 || least != 0.0);
        }
        if has_nan {
            return reject("Parameter value is NaN".into());
        }
        if most < 1.0 {
            return Ok(false);
        }
        if least <= i64::MIN as f64 {
            return reject(format!("Scalar value {} underflows int64", float_g(least)));
        }
        if most >= i64::MAX as f64 {
            return reject(format!("Scalar value {} overflows int64", float_g(most)));
        }
        Ok(true)
    }
}

/// Returns the steps at which `limit_ratio` selects each column: those where its label hash falls within the ratio.
///
/// A negative ratio r selects the complement of what 1 + r selects.
fn by_ratio(matrix: &Matrix, ratios: &Scalars) -> Vec<Vec<usize>> {
    let chosen = |column: &Column| {
        let position = hash_fraction(&column.labels);
        let within = |ratio: f64| {
            if ratio >= 0.0 {
                position < ratio
            } else {
                position >= 1.0 + ratio
            }
        };
        column
            .cells
            .iter()
            .map(|(step, _)| step)
            .filter(|&step| within(ratios.at(step).clamp(-1.0, 1.0)))
            .collect()
    };
    matrix.columns.iter().map(chosen).collect()
}

/// Maps a label set to a number between 0 and 1, using Prometheus's hash of the length-prefixed names and values.
fn hash_fraction(labels: &Labels) -> f64 {
    let mut bytes = Vec::with_capacity(labels.text_len() + 2 * labels.len());
    for text in labels.iter().flat_map(|(name, value)| [name, value]) {
        let length = text.len() as u32;
        if length < 255 {
            bytes.push(length as u8);
        } else {
            bytes.push(255);
            bytes.extend_from_slice(&length.to_le_bytes()[..3]);
        }
        bytes.extend_from_slice(text.as_bytes());
    }
    xxh64(&bytes, 0) as f64 / u64::MAX as f64
}

/// Selects the first k series of each group at each step.
fn first_of_groups(matrix: &Matrix, groups: &[Group], counts: &Scalars, grid: Grid) -> Vec<Vec<usize>> {
    let mut chosen = vec![Vec::new(); matrix.columns.len()];
    for group in groups {
        let mut taken = vec![0.0; grid.count];
        for &member in &group.members {
            for (step, _) in matrix.columns[member].cells.iter() {
                if taken[step] + 1.0 <= counts.at(step) {
                    taken[step] += 1.0;
                    chosen[member].push(step);
                }
            }
        }
    }
    chosen
}

/// Largest k for which `topk` and `bottomk` keep a sorted list of the best candidates per step. For a larger k, they
/// partition all of the group's values at each step.
const ORDERED_MAX: usize = 128;

/// Selects the k series with the largest (if `greatest`) or smallest values in each group at each step. Ties are broken
/// by labels, so the result depends neither on the order of the sources nor on the query's range.
fn best_of_groups(matrix: &Matrix, groups: &[Group], counts: &Scalars, grid: Grid, greatest: bool) -> Vec<Vec<usize>> {
    let mut chosen = vec![Vec::new(); matrix.columns.len()];
    let most = counts.values().iter().copied().fold(0.0, f64::max) as usize;
    for group in groups {
        if most.min(group.members.len()) <= ORDERED_MAX {
            best_in_order(matrix, group, counts, grid, greatest, &mut chosen);
        } else {
            best_by_step(matrix, group, counts, grid, greatest, &mut chosen);
        }
    }
    // Each column's steps must be in ascending order, however they were collected.
    chosen.iter_mut().for_each(|steps| steps.sort_unstable());
    chosen
}

/// Orders two candidates, each a value and its column, best first.
#[inline]
fn rank(matrix: &Matrix, a: (f64, usize), b: (f64, usize), greatest: bool) -> Ordering {
    by_number(a.0, b.0, greatest).then_with(|| matrix.columns[a.1].labels.cmp(&matrix.columns[b.1].labels))
}

/// Finds the group's best k series at each step by visiting one series at a time and keeping a sorted list of the best
/// candidates per step.
fn best_in_order(
    matrix: &Matrix,
    group: &Group,
    counts: &Scalars,
    grid: Grid,
    greatest: bool,
    chosen: &mut [Vec<usize>],
) {
    let mut best: Vec<Vec<(f64, usize)>> = vec![Vec::new(); grid.count];
    // For each step that already has k candidates, the value of the worst one. Comparing with this threshold is enough
    // to reject most series.
    let mut thresholds = vec![f64::NAN; grid.count];
    for &member in &group.members {
        for (step, value) in matrix.columns[member].cells.floats() {
            if (greatest && value < thresholds[step]) || (!greatest && value > thresholds[step]) {
                continue;
            }
            let (best, count) = (&mut best[step], counts.at(step));
            if count < 1.0 {
                continue;
            }
            let is_full = best.len() as f64 >= count.floor();
            let is_better = |known: (f64, usize)| rank(matrix, (value, member), known, greatest) == Ordering::Less;
            if is_full && !best.last().is_some_and(|&worst| is_better(worst)) {
                continue;
            }
            if is_full {
                best.pop();
            }
            let index = best.partition_point(|&known| !is_better(known));
            best.insert(index, (value, member));
            if best.len() as f64 >= count.floor() {
                thresholds[step] = best[best.len() - 1].0;
            }
        }
    }
    for (step, best) in best.into_iter().enumerate() {
        best.into_iter().for_each(|(_, member)| chosen[member].push(step));
    }
}

/// Finds the group's best k series one step at a time, by partitioning all of the group's values at that step.
fn best_by_step(
    matrix: &Matrix,
    group: &Group,
    counts: &Scalars,
    grid: Grid,
    greatest: bool,
    chosen: &mut [Vec<usize>],
) {
    let mut candidates: Vec<(f64, usize)> = Vec::new();
    for step in 0..grid.count {
        let count = counts.at(step);
        if count < 1.0 {
            continue;
        }
        candidates.clear();
        candidates.extend(
            group
                .members
                .iter()
                .filter_map(|&member| match matrix.columns[member].cells.at(step) {
                    Cell::Float(value) => Some((value, member)),
                    Cell::Absent | Cell::Histogram(_) => None,
                }),
        );
        let count = count as usize;
        if count < candidates.len() {
            candidates.select_nth_unstable_by(count, |a, b| rank(matrix, *a, *b, greatest).then(a.1.cmp(&b.1)));
            candidates.truncate(count);
        }
        candidates.iter().for_each(|&(_, member)| chosen[member].push(step));
    }
}

fn in_groups(columns: &mut [Option<Column>], groups: &[Group], op: AggregateOp) -> Vec<Column> {
    let value = |column: &Column| match column.cells.at(0) {
        Cell::Float(value) => value,
        Cell::Absent | Cell::Histogram(_) => f64::NAN,
    };
    let mut ordered = Vec::with_capacity(columns.len());
    for group in groups {
        let mut members: Vec<Column> = group
            .members
            .iter()
            .filter_map(|&member| columns[member].take())
            .collect();
        if matches!(op, AggregateOp::TopK | AggregateOp::BottomK) {
            members.sort_by(|a, b| by_number(value(a), value(b), op == AggregateOp::TopK));
        }
        ordered.append(&mut members);
    }
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_hash_is_uniform_and_matches_prometheus() {
        let fractions: Vec<f64> = (0..1000)
            .map(|index| hash_fraction(&Labels::new([("__name__", "m"), ("i", &*index.to_string())]).unwrap()))
            .collect();
        assert!(fractions.iter().all(|value| (0.0..=1.0).contains(value)));
        let low = fractions.iter().filter(|&&value| value < 0.5).count();
        assert!((400..600).contains(&low), "{low} of 1000 lie in the lower half");
        // The xxHash64 of empty input is a published constant.
        assert_eq!(
            hash_fraction(&Labels::empty()),
            0xef46_db37_51d8_e999_u64 as f64 / u64::MAX as f64
        );
        let long = Labels::new([("l", "x".repeat(300))]).unwrap();
        let mut bytes = b"\x01l\xff\x2c\x01\x00".to_vec();
        bytes.extend([b'x'; 300]);
        assert_eq!(hash_fraction(&long), xxh64(&bytes, 0) as f64 / u64::MAX as f64);
    }

    #[test]
    fn both_topk_algorithms_select_the_same_series() {
        let mut seed = 7u64;
        let mut next = || {
            seed ^= seed << 13;
            seed ^= seed >> 7;
            seed ^= seed << 17;
            seed
        };
        let grid = Grid::range(0, 19, 1);
        let column = |index: usize, next: &mut dyn FnMut() -> u64| {
            let mut cells = Cells::default();
            for step in 0..grid.count {
                match next() % 12 {
                    0 => {}
                    1 => cells.push_float(step, f64::NAN),
                    value => cells.push_float(step, value as f64),
                }
            }
            Column {
                labels: Labels::new([("i", index.to_string())]).unwrap(),
                drop_name: false,
                cells,
            }
        };
        let columns: Vec<Column> = (0..30).map(|index| column(index, &mut next)).collect();
        let matrix = Matrix {
            columns,
            ..Matrix::default()
        };
        let group = Group {
            labels: Labels::empty(),
            drop_name: false,
            members: (0..30).collect(),
        };
        let counts = Scalars::Steps((0..grid.count).map(|step| step as f64 / 2.0).collect());
        for greatest in [true, false] {
            let mut chosen = [vec![Vec::new(); 30], vec![Vec::new(); 30]];
            best_in_order(&matrix, &group, &counts, grid, greatest, &mut chosen[0]);
            best_by_step(&matrix, &group, &counts, grid, greatest, &mut chosen[1]);
            chosen.iter_mut().flatten().for_each(|steps| steps.sort_unstable());
            assert_eq!(chosen[0], chosen[1]);
        }
    }
}
