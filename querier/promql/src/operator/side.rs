//! The small side of a join, which is evaluated once and then matched with each batch of the large side.
//!
//! A side is sent to other processes with only the labels that the join reads, and with run-length encoded values.

use crate::{
    annotation::Annotations,
    ast::{BinaryOp, Span},
    operator::{
        BUCKET_LABEL, Evaluator,
        budget::Budget,
        column::{Cells, Column, Matrix},
        counts::Counts,
        encoding::{Reader, Writer, malformed},
        grouping::GroupFinder,
        signatures::is_matched,
    },
    plan::{Aggregate, Grid, Join, Node},
    query::QueryError,
};
use model::{
    matcher::{MatchOp, Matcher},
    select::replicas::OPERATOR_LABEL,
};
use std::{collections::BTreeSet, ops::Range, sync::Arc};
use tracing_mutex::stdsync::Mutex;

/// A side narrows the other operand by a label only if it has at most this many values, of at most this length. More
/// values cost more to look up than they are likely to save.
const NARROWING_VALUES_MAX: usize = 32;
const NARROWING_VALUE_BYTES_MAX: usize = 256;

/// An operand of a join that is already evaluated.
pub(crate) struct Side {
    span: Span,
    matrix: Arc<Matrix>,
    /// The annotations and statistics from evaluating the side. The final evaluation takes them, so they count once.
    effects: Mutex<Option<(Annotations, Counts)>>,
}

impl Evaluator<'_> {
    /// Evaluates an operand of a binary operator, unless it is among [`Self::sides`].
    pub(super) fn operand(&mut self, node: &Node, grid: Grid) -> Result<Arc<Matrix>, QueryError> {
        let Some(side) = self.sides.iter().find(|side| side.span == node.span) else {
            return self.vector(node, grid).map(Arc::new);
        };
        if self.relabeled.is_none()
            && let Some((notes, counts)) = side.effects.lock().ok().and_then(|mut effects| effects.take())
        {
            self.notes.merge(notes);
            self.shared.counts.add(counts.queryable(), counts.read());
        }
        Ok(side.matrix.clone())
    }

    pub(crate) fn side(&mut self, join: &Join<'_>, grid: Grid) -> Result<Side, QueryError> {
        Ok(Side {
            span: join.side.span,
            matrix: Arc::new(self.vector(join.side, grid)?),
            effects: Mutex::new(Some((
                std::mem::take(&mut self.notes),
                std::mem::take(&mut self.shared.counts),
            ))),
        })
    }
}

impl Side {
    pub(crate) fn series(&self) -> usize {
        self.matrix.columns.len()
    }

    /// Returns matchers that every series satisfies which `join` can match with this side.
    pub(crate) fn narrowing(&self, join: &Join<'_>) -> Vec<Matcher> {
        // These labels can be stored with other values than a query sees.
        let is_stored =
            |name: &&String| !name.starts_with("__") && ![BUCKET_LABEL, OPERATOR_LABEL].contains(&name.as_str());
        let names = join.matching.labels.iter().filter(is_stored);
        let matchers = Vec::from_iter(names.filter_map(|name| self.matcher(name)));
        // An ambiguous side is an error at the steps at which the other operand has any series, matched or not.
        match matchers.is_empty() || join.op == BinaryOp::And || !self.may_be_ambiguous(join) {
            true => matchers,
            false => Vec::new(),
        }
    }

    /// Returns a matcher for the side's values of the label `name`. A series without it has no matcher, because
    /// deduplication may have removed the label from the other operand too.
    fn matcher(&self, name: &str) -> Option<Matcher> {
        let mut values = BTreeSet::new();
        for column in &self.matrix.columns {
            let value = column.labels.get(name)?;
            values.insert(value);
            if values.len() > NARROWING_VALUES_MAX || value.len() > NARROWING_VALUE_BYTES_MAX {
                return None;
            }
        }
        match values.len() {
            0 | 1 => values.first().map(|value| Matcher::equal(name, value)),
            _ => {
                let pattern = Vec::from_iter(values.into_iter().map(regex::escape)).join("|");
                Matcher::new(MatchOp::Regex, name, &pattern).ok()
            }
        }
    }

    /// Returns whether two series with the same matched labels have overlapping spans of steps.
    fn may_be_ambiguous(&self, join: &Join<'_>) -> bool {
        let mut spans = Vec::from_iter(self.matrix.columns.iter().map(|column| {
            let key = Vec::from_iter(join.matching.labels.iter().map(|name| column.labels.get(name)));
            (key, column.cells.steps().start, column.cells.steps().end)
        }));
        spans.sort_unstable();
        (spans.array_windows()).any(|[(key, _, end), (next_key, next_start, _)]| key == next_key && next_start < end)
    }

    /// Returns the side restricted to `steps`, renumbered so that the first of them is step 0.
    pub(crate) fn over(&self, steps: Range<usize>, budget: &Arc<Budget>) -> Result<Self, QueryError> {
        let (mut columns, mut charge) = (Vec::new(), budget.empty_charge());
        for column in &self.matrix.columns {
            let mut part = Column::new(column.labels.clone(), Cells::default());
            part.drop_name = column.drop_name;
            for (index, step) in steps.clone().enumerate() {
                if let Some(point) = column.cells.at(step).to_point() {
                    part.cells.push(index, point);
                }
            }
            if !part.cells.is_empty() {
                charge.grow_working(part.bytes())?;
                columns.push(part);
            }
        }
        Ok(Self {
            span: self.span,
            matrix: Arc::new(Matrix { columns, charge }),
            effects: Mutex::default(),
        })
    }

    /// Returns into how many groups of `aggregate` the labels that `join` copies from this side fall; at least 1.
    pub(super) fn copied_groups(&self, join: &Join<'_>, aggregate: &Aggregate) -> usize {
        let mut finder = GroupFinder::new(&aggregate.grouping, aggregate.without);
        let is_copied = |name: &str| join.matching.include.iter().any(|copied| copied == name);
        let groups = self
            .matrix
            .columns
            .iter()
            .map(|column| finder.group_index(&column.labels.filtered(is_copied)) + 1);
        groups.fold(1, usize::max)
    }

    /// Encodes the `sides` of `joins`. Returns `None` if they have histograms or take more than `bytes_max`.
    pub(crate) fn encode(sides: &[Arc<Self>], joins: &[Join<'_>], bytes_max: usize) -> Option<Vec<u8>> {
        let mut out = Writer::default();
        for (side, Join { matching, .. }) in sides.iter().zip(joins) {
            out.number(side.series() as u64);
            for column in &side.matrix.columns {
                let is_read = |name: &str| is_matched(matching, name) || matching.include.iter().any(|own| own == name);
                out.labels(&column.labels.filtered(is_read));
                let mut floats = column.cells.floats().peekable();
                while let Some((first, value)) = floats.next() {
                    let mut end = first + 1;
                    while floats
                        .next_if(|(step, next)| *step == end && next.to_bits() == value.to_bits())
                        .is_some()
                    {
                        end += 1;
                    }
                    out.flag(true);
                    out.number(first as u64);
                    out.number(end as u64 - 1);
                    out.float(value);
                }
                out.flag(false);
                if column.cells.has_histograms() || out.0.len() > bytes_max {
                    return None;
                }
            }
        }
        Some(out.0)
    }

    pub(crate) fn decode(
        bytes: &[u8],
        joins: &[Join<'_>],
        grid: Grid,
        budget: &Arc<Budget>,
    ) -> Result<Vec<Arc<Self>>, QueryError> {
        let mut input = Reader(bytes);
        let read = |join: &Join<'_>| {
            let (mut columns, mut charge) = (Vec::new(), budget.empty_charge());
            for _ in 0..input.number().ok_or_else(malformed)? {
                let column = read_column(&mut input, grid).ok_or_else(malformed)?;
                charge.grow_working(column.bytes())?;
                columns.push(column);
            }
            Ok(Arc::new(Self {
                span: join.side.span,
                matrix: Arc::new(Matrix { columns, charge }),
                effects: Mutex::default(),
            }))
        };
        joins.iter().map(read).collect()
    }
}

fn read_column(input: &mut Reader<'_>, grid: Grid) -> Option<Column> {
    let (labels, mut cells) = (input.labels()?, Cells::default());
    while input.flag()? {
        let first = input.step(grid.count).filter(|step| *step >= cells.steps().end)?;
        let (last, value) = (input.step(grid.count)?, input.float()?);
        (first..=last).for_each(|step| cells.push_float(step, value));
    }
    Some(Column {
        labels,
        drop_name: false,
        cells,
    })
}
