//! `label_replace` and `label_join`.

use crate::{
    ast::{Span, StringLiteral},
    function::label::{expand, group_names},
    operator::{
        Evaluator,
        budget::Charge,
        call::{label_name, text},
        column::{Column, Matrix, join_same_labels},
    },
    plan::{Grid, Node},
    query::QueryError,
};
use model::{
    label::METRIC_NAME,
    matcher::{Capturing, RegexError},
    select::SelectError,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

impl Evaluator<'_> {
    pub(super) fn label_replace(&mut self, args: &[Node], grid: Grid) -> Result<Matrix, QueryError> {
        let [vector, target, replacement, source, pattern] = args else {
            return Err(QueryError::Internal("label_replace() takes five arguments".into()));
        };
        let (replacement, source, pattern) = (text(replacement)?, text(source)?, text(pattern)?);
        // Evaluate the operand before compiling the regex, so that nested calls hold only one compiled regex at a time.
        let matrix = self.vector(vector, grid)?;
        let regex = Capturing::new(pattern).map_err(|error| match error {
            RegexError::Exhausted(_) => QueryError::PoolExhausted(error.into()),
            RegexError::Refused(_) => SelectError::from(error).into(),
            RegexError::Invalid(_) => {
                QueryError::execution(format!("invalid regular expression in label_replace(): {pattern}"))
            }
        })?;
        let target = label_name(target, |name| invalid_target("label_replace", name))?;
        let names = group_names(regex.regex());
        self.with_label(matrix, (target, vector.span), |column, charge| {
            let captures = regex.captures(column.labels.get(source).unwrap_or(""))?;
            let value = captures.map(|captures| concat_charged(expand(replacement, &names, &captures), charge));
            value.transpose()
        })
    }

    pub(super) fn label_join(&mut self, args: &[Node], grid: Grid) -> Result<Matrix, QueryError> {
        let [vector, target, separator, sources @ ..] = args else {
            return Err(QueryError::Internal(
                "label_join() takes three arguments at least".into(),
            ));
        };
        let separator = text(separator)?;
        let invalid = |name: &StringLiteral| format!("invalid source label name in label_join(): {}", name.value);
        let sources: Vec<&str> = sources
            .iter()
            .map(|source| label_name(source, invalid))
            .collect::<Result<_, _>>()?;
        let target = label_name(target, |name| invalid_target("label_join", name))?;
        let matrix = self.vector(vector, grid)?;
        self.with_label(matrix, (target, vector.span), |column, charge| {
            let pieces = sources.iter().enumerate().flat_map(|(index, source)| {
                let before = if index == 0 { "" } else { separator };
                [before, column.labels.get(source).unwrap_or("")]
            });
            concat_charged(pieces, charge).map(Some)
        })
    }

    /// Calls `value` for each series and, if it returns a string, sets the label `target` to that string. The new
    /// labels are charged to the query's budget. Setting the metric name cancels its delayed removal.
    fn with_label(
        &mut self,
        matrix: Matrix,
        (target, operand): (&str, Span),
        value: impl Fn(&Column, &mut Charge) -> Result<Option<String>, QueryError>,
    ) -> Result<Matrix, QueryError> {
        let Matrix {
            mut columns,
            charge: before,
        } = matrix;
        // Charge the new labels to the budget. They combine existing values and query text, so nested calls can grow
        // them exponentially.
        let mut charge = self.shared.budget.empty_charge();
        for column in &mut columns {
            self.shared.cancel.check()?;
            let mut value_charge = self.shared.budget.empty_charge();
            let Some(value) = value(column, &mut value_charge)? else {
                continue;
            };
            charge.grow_bytes(column.labels.text_len() + target.len() + value.len())?;
            column.labels = column.labels.with(target, &value);
            if target == METRIC_NAME {
                column.drop_name = false;
            }
        }
        drop(before);
        let mut matrix = self.matrix(join_same_labels(columns)?)?;
        matrix.charge.join(charge);
        self.note_relabeled(&matrix, operand);
        Ok(matrix)
    }

    /// Records the hashes of the label sets that an operation on `operand` has produced for a batch, so that collisions
    /// between batches can be detected.
    pub(super) fn note_relabeled(&mut self, matrix: &Matrix, operand: Span) {
        if let Some(hashes) = &mut self.relabeled {
            let call = u64::from(operand.start) << 32 | u64::from(operand.end);
            let hash = |column: &Column| xxh3_64_with_seed(column.labels.raw().0.as_bytes(), call);
            hashes.extend(matrix.columns.iter().map(hash));
        }
    }
}

/// Concatenates `pieces`. Before allocating, charges twice the result's length: once for the string and once for its
/// copy in the new label set.
fn concat_charged<'a>(
    pieces: impl Iterator<Item = &'a str> + Clone,
    charge: &mut Charge,
) -> Result<String, QueryError> {
    let len = pieces.clone().map(str::len).sum();
    charge.grow_bytes(2 * len)?;
    let mut text = String::with_capacity(len);
    text.extend(pieces);
    Ok(text)
}

fn invalid_target(function: &str, name: &StringLiteral) -> String {
    format!("invalid destination label name in {function}(): {}", name.value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operator::budget::Budget;

    #[test]
    fn oversized_label_value_is_rejected_before_allocation() {
        let budget = Budget::new(10, 5 << 20, Vec::new());
        let mut charge = budget.empty_charge();
        let long = "x".repeat(1 << 20);
        // 2^20 pieces of 1 MiB each would need 1 TiB.
        let rejected = concat_charged(std::iter::repeat_n(&*long, 1 << 20), &mut charge);
        assert_eq!(rejected.unwrap_err(), QueryError::TooManyBytes(5 << 20));
        drop(charge);
        let made = concat_charged([&*long, "-", &*long].into_iter(), &mut budget.empty_charge());
        assert_eq!(made.unwrap().len(), (2 << 20) + 1);
    }
}
