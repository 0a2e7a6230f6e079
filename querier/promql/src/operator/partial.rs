//! The result of a [`Reduction`] over some of its series or steps. The partial results of batches, of other processes
//! and of periods are merged into one.

mod wire;

use crate::{
    annotation::Annotations,
    ast::{AggregateOp, Span},
    operator::{
        Evaluator,
        accumulation::Accumulation,
        budget::{Budget, Charge},
        column::{Column, Matrix, is_metadata, join_same_labels, metadata, without_metadata},
        counts::Counts,
    },
    plan::{Fold, Grid, Names, Reduction},
    query::{QueryError, SAMPLE_BYTES},
};
use hashbrown::HashSet;
use model::label::Labels;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// Estimated memory of one entry in the set of relabeled series' hashes.
const HASH_BYTES: usize = 20;

/// The state that a reduction keeps for the series processed so far.
pub(super) enum State {
    Totals(Box<Accumulation>),
    /// The results of all batches, one after the other.
    Columns(Matrix),
}

/// The state of a reduction between batches of its series.
pub(crate) struct Partial {
    /// The position of the reduction in the query.
    pub(super) span: Span,
    state: State,
    grid: Grid,
    notes: Annotations,
    counts: Counts,
    /// Whether the series arrived in a nondeterministic order, so that the result must be sorted.
    pub(crate) is_unordered: bool,
    /// Number of series processed so far.
    pub(crate) series: usize,
    names: Names,
    /// The metric name, type and unit labels of the first series processed, for [`Names::OneMetric`].
    metric: Option<Labels>,
    /// Hashes of the new label sets that operators have produced so far, used to detect collisions between batches.
    relabeled: HashSet<u64, foldhash::fast::RandomState>,
    /// The memory charged for `relabeled`.
    charge: Charge,
    /// Whether the result may differ from that of evaluating all series together. If so, it must be discarded and all
    /// series evaluated together. The usual cause is that series of different batches have ended up with the same
    /// labels.
    pub(crate) is_inexact: bool,
    /// See [`wire::has_histograms`].
    has_histograms: bool,
}

impl Evaluator<'_> {
    /// Takes the state that the node at `span` accumulated during loading, if any, and whether its series arrived in a
    /// nondeterministic order.
    pub(super) fn resume(&mut self, span: Span, grid: Grid) -> Result<Option<(State, bool)>, QueryError> {
        let Some(index) = self.partials.iter().position(|partial| partial.span == span) else {
            return Ok(None);
        };
        let partial = self.partials.swap_remove(index);
        if partial.grid != grid {
            return Err(QueryError::Internal("an evaluation began at other times".into()));
        }
        self.notes.merge(partial.notes);
        (self.shared.counts).add(partial.counts.queryable(), partial.counts.read());
        Ok(Some((partial.state, partial.is_unordered)))
    }

    /// Returns the columns that the node at `span` produced during loading, followed by those of `matrix`.
    #[inline(never)]
    pub(super) fn after_earlier(
        &mut self,
        span: Span,
        grid: Grid,
        matrix: Result<Matrix, QueryError>,
    ) -> Result<Matrix, QueryError> {
        let matrix = matrix?;
        match self.resume(span, grid)? {
            None => Ok(matrix),
            Some((State::Columns(mut all), is_unordered)) => {
                drop(all.charge);
                all = self.matrix(all.columns)?;
                append(&mut all, matrix);
                if is_unordered {
                    all.columns.sort_by(|a, b| a.labels.cmp(&b.labels));
                }
                Ok(all)
            }
            Some((State::Totals(_), _)) => Err(QueryError::Internal("an aggregation was not resumed".into())),
        }
    }

    /// Evaluates `reduction` over the selected series, which are one batch, and over any [`Self::partials`].
    pub(crate) fn partial(&mut self, reduction: &Reduction<'_>) -> Result<Partial, QueryError> {
        let mut partial = Partial::new(reduction, &self.shared.budget)?;
        for earlier in &mut self.partials {
            partial.take_checks(earlier)?;
        }
        let selected = self.shared.selected;
        partial.check_names(selected[reduction.operand.selection].series.iter().map(|of| &of.labels))?;
        if partial.is_inexact {
            return Ok(partial);
        }
        self.relabeled = Some(Vec::new());
        match (&mut partial.state, reduction.fold) {
            (State::Totals(groups), Fold::Totals(aggregate)) => {
                self.add_operand(aggregate, reduction.grid, groups)?;
                groups.charge_groups()?;
            }
            (state, _) => {
                let mut matrix = self.vector(reduction.node, reduction.grid)?;
                // Until its node is evaluated, this result replaces the loaded series, so it is charged in bytes as
                // they are. Otherwise the results of all selectors would count against the sample limit at once.
                matrix.charge = self.shared.budget.empty_charge();
                matrix.charge.grow_bytes(matrix.columns.iter().map(held_bytes).sum())?;
                *state = State::Columns(matrix);
            }
        }
        (partial.counts, partial.notes) = (std::mem::take(&mut self.shared.counts), std::mem::take(&mut self.notes));
        partial.add_relabeled(self.relabeled.take().unwrap_or_default())?;
        Ok(partial)
    }
}

fn held_bytes(column: &Column) -> usize {
    let histograms = if column.cells.has_histograms() {
        column.cells.samples()
    } else {
        0
    };
    column.bytes() + histograms * SAMPLE_BYTES
}

fn append(all: &mut Matrix, mut more: Matrix) {
    all.columns.append(&mut more.columns);
    all.charge.join(more.charge);
}

impl Partial {
    pub(crate) fn new(reduction: &Reduction<'_>, budget: &Arc<Budget>) -> Result<Self, QueryError> {
        budget.reserve_steps(reduction.grid.count)?;
        let state = match reduction.fold {
            Fold::Totals(aggregate) => State::Totals(Box::new(Accumulation::new(budget, aggregate, reduction.grid)?)),
            Fold::Series | Fold::Again(_) | Fold::Presence => State::Columns(Matrix {
                columns: Vec::new(),
                charge: budget.empty_charge(),
            }),
        };
        Ok(Self {
            span: reduction.node.span,
            state,
            grid: reduction.grid,
            notes: Annotations::default(),
            counts: Counts::default(),
            is_unordered: false,
            series: 0,
            names: reduction.names,
            metric: None,
            relabeled: HashSet::default(),
            charge: budget.empty_charge(),
            is_inexact: false,
            has_histograms: wire::has_histograms(reduction.fold),
        })
    }

    /// Returns the number of columns that the batches have produced; 0 for running totals.
    pub(crate) fn columns(&self) -> usize {
        match &self.state {
            State::Totals(_) => 0,
            State::Columns(matrix) => matrix.columns.len(),
        }
    }

    /// Counts the series with these `labels`. Marks the result as inexact if dropping their metric names may make two
    /// label sets equal.
    fn check_names<'l>(&mut self, labels: impl ExactSizeIterator<Item = &'l Labels>) -> Result<(), QueryError> {
        self.series += labels.len();
        let hash = |labels: &Labels| xxh3_64(without_metadata(labels).raw().0.as_bytes());
        match self.names {
            Names::Kept => {}
            Names::OneMetric => labels.for_each(|labels| self.check_metric(labels)),
            Names::Several => self.add_relabeled(labels.map(hash).collect())?,
        }
        Ok(())
    }

    fn check_metric(&mut self, labels: &Labels) {
        if self.names == Names::OneMetric {
            let metric = self.metric.get_or_insert_with(|| labels.filtered(is_metadata));
            self.is_inexact |= !metadata(labels).eq(metric.iter());
        }
    }

    fn add_relabeled(&mut self, hashes: Vec<u64>) -> Result<(), QueryError> {
        self.charge.grow_working(hashes.len() * HASH_BYTES)?;
        for hash in hashes {
            self.is_inexact |= !self.relabeled.insert(hash);
        }
        Ok(())
    }

    /// Merges the series count of `other`, and its state for detecting label collisions, into `self`.
    fn take_checks(&mut self, other: &mut Self) -> Result<(), QueryError> {
        self.series += std::mem::take(&mut other.series);
        self.is_inexact |= other.is_inexact;
        other.metric.iter().for_each(|metric| self.check_metric(metric));
        self.add_relabeled(other.relabeled.drain().collect())
    }

    /// Adds the result of other series at the same steps.
    pub(crate) fn merge(&mut self, mut other: Self) -> Result<(), QueryError> {
        self.take_checks(&mut other)?;
        self.notes.merge(other.notes);
        self.counts.add(other.counts.queryable(), other.counts.read());
        match (&mut self.state, other.state) {
            (State::Totals(groups), State::Totals(more)) => self.is_inexact |= !groups.merge(*more)?,
            (State::Columns(all), State::Columns(more)) => append(all, more),
            _ => unreachable!("both are results of one reduction"),
        }
        Ok(())
    }

    /// Adds the result of a period that starts at step `first`. The period must not overlap one that was added before.
    pub(crate) fn place(&mut self, mut period: Self, first: usize, fold: Fold<'_>) -> Result<(), QueryError> {
        // Periods mostly have the same series, so take the maximum of their counts instead of the sum.
        self.series = self.series.max(std::mem::take(&mut period.series));
        period.relabeled.clear();
        self.take_checks(&mut period)?;
        self.notes.merge(period.notes);
        self.counts.add(period.counts.queryable(), period.counts.read());
        match (&mut self.state, period.state) {
            (State::Totals(groups), State::Totals(more)) => groups.place(*more, first)?,
            (State::Columns(all), State::Columns(mut more)) => {
                more.columns.iter_mut().for_each(|column| column.cells.delay(first));
                append(all, more);
                // Presence and `count_values` results are summed later, so their columns with equal labels stay
                // separate.
                let adds_up = matches!(fold, Fold::Presence)
                    || matches!(fold, Fold::Again(of) if of.op == AggregateOp::CountValues);
                if !adds_up && !self.is_inexact {
                    all.columns = join_same_labels(std::mem::take(&mut all.columns))?;
                }
            }
            _ => unreachable!("both are results of one reduction"),
        }
        Ok(())
    }
}
