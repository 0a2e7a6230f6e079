//! The running totals of all groups of an aggregation.

use crate::{
    annotation::{Annotations, Note},
    ast::{AggregateOp, Span},
    operator::{
        PARALLEL_SERIES_PER_ROUND,
        accumulate::Accumulator,
        budget::{Budget, Charge},
        column::{Cells, Column, Matrix},
        encoding::{Reader, Writer, malformed},
        free,
        grouping::GroupFinder,
        part::{Part, Share},
    },
    plan::{Aggregate, Grid},
    query::QueryError,
};
use model::{cpu::yield_in_loop, label::Labels};
use rayon::prelude::*;
use std::sync::Arc;

/// Fewer cells than this are added on the calling thread.
const PARALLEL_CELLS_MIN: usize = 1 << 17;

/// The running state of all groups of an aggregation.
pub(super) struct Accumulation {
    op: AggregateOp,
    /// Position of the aggregated expression in the query.
    span: Span,
    pub(super) grid: Grid,
    pub(super) finder: GroupFinder,
    /// The state of each group, indexed by the group's index in `finder`.
    groups: Vec<Group>,
    /// An empty accumulator, cloned for each new group.
    pub(super) blank: Accumulator,
    /// The memory charged for the groups.
    charge: Charge,
    /// Number of groups already charged by [`Self::charge_groups`].
    charged: usize,
}

/// Estimated memory of a group apart from its labels and per-step state.
const GROUP_BYTES: usize = 256;

#[derive(Default)]
struct Group {
    /// Whether any series of the group is marked for name removal.
    drop_name: bool,
    /// The group's running aggregate; `None` until a series contributes a value. A single series is kept without an
    /// accumulator, because most groups of a batch have only one series.
    total: Option<Share>,
    /// Bytes charged for histograms received from other processes.
    histogram_bytes: usize,
}

impl Accumulation {
    pub(super) fn new(budget: &Arc<Budget>, aggregate: &Aggregate, grid: Grid) -> Result<Self, QueryError> {
        budget.reserve_steps(grid.count)?;
        let op = aggregate.op;
        let blank = Accumulator::new(op, grid.count);
        Ok(Self {
            op,
            span: aggregate.inner.span,
            grid,
            finder: GroupFinder::new(&aggregate.grouping, aggregate.without),
            groups: Vec::new(),
            blank: blank.ok_or_else(|| QueryError::Internal(format!("{op} cannot be accumulated")))?,
            charge: budget.charge_samples(0)?,
            charged: 0,
        })
    }

    /// Returns the index of a series' group, creating the group if needed.
    pub(super) fn group_index(&mut self, labels: &Labels, drop_name: bool) -> Result<usize, QueryError> {
        let group_index = self.finder.group_index(labels);
        if group_index == self.groups.len() {
            self.groups.push(Group::default());
            self.charge.grow_labels(self.finder.labels()[group_index].text_len())?;
        }
        self.groups[group_index].drop_name |= drop_name;
        Ok(group_index)
    }

    /// Adds a series to its group.
    pub(super) fn add(
        &mut self,
        labels: &Labels,
        drop_name: bool,
        cells: &Cells,
        notes: &mut Annotations,
    ) -> Result<(), QueryError> {
        if cells.is_empty() {
            return Ok(());
        }
        let group_index = self.group_index(labels, drop_name)?;
        let (op, span) = (self.op, self.span);
        let mut note = |note: Note<'_>| notes.add(note, span);
        self.total(group_index)?.add(op, cells, labels, &mut note);
        Ok(())
    }

    /// Adds all series of `matrix`. Groups are summed in parallel, each in the order of its series.
    #[inline(never)]
    pub(super) fn add_all(&mut self, matrix: Matrix, notes: &mut Annotations) -> Result<(), QueryError> {
        for round in matrix.columns.chunks(PARALLEL_SERIES_PER_ROUND) {
            // Histograms can raise annotations, whose order must be deterministic, so they are added serially.
            let is_small = round.len() * self.grid.count < PARALLEL_CELLS_MIN;
            if is_small || round.iter().any(|column| column.cells.has_histograms()) {
                (round.iter())
                    .try_for_each(|column| self.add(&column.labels, column.drop_name, &column.cells, notes))?;
                continue;
            }
            let mut members = Vec::with_capacity(round.len());
            for column in round.iter().filter(|column| !column.cells.is_empty()) {
                let group_index = self.group_index(&column.labels, column.drop_name)?;
                self.total(group_index)?;
                members.push((group_index, &column.cells));
            }
            members.sort_by_key(|(group_index, _)| *group_index);
            let (mut groups, mut next) = (self.groups.iter_mut(), 0);
            let tasks = members.chunk_by(|a, b| a.0 == b.0).filter_map(|members| {
                let skipped = members[0].0 - std::mem::replace(&mut next, members[0].0 + 1);
                Some((groups.nth(skipped)?.total.as_mut()?.several(&self.blank), members))
            });
            Vec::from_iter(tasks).into_par_iter().for_each(|(total, members)| {
                for (_, cells) in members {
                    yield_in_loop();
                    total.add_floats(cells);
                }
            });
        }
        free(matrix);
        Ok(())
    }

    /// Merges into the groups the partial result that one thread computed.
    pub(super) fn join(&mut self, mut part: Part, notes: &mut Annotations) -> Result<(), QueryError> {
        for (group_index, share) in part.take_shares() {
            yield_in_loop();
            self.add_share(group_index, share)?;
        }
        let (op, span) = (self.op, self.span);
        for (group_index, labels, cells) in &part.histogram_series {
            let mut note = |note: Note<'_>| notes.add(note, span);
            self.total(*group_index)?.add(op, cells, labels, &mut note);
        }
        Ok(())
    }

    /// Adds `share` to a group. Returns `false` if it has histograms that cannot be added; see [`Accumulator::merge`].
    fn add_share(&mut self, group_index: usize, share: Share) -> Result<bool, QueryError> {
        match (&mut self.groups[group_index].total, share) {
            (Some(total), Share::Series(cells)) => total.several(&self.blank).add_floats(&cells),
            (Some(total), Share::Several(several)) => return Ok(total.several(&self.blank).merge(several).is_some()),
            (none, share) => {
                *none = Some(share);
                self.charge.grow(self.grid.count)?;
            }
        }
        Ok(true)
    }

    /// Merges the groups of `other`, which covers later series. Returns `false` if the result is inexact; see
    /// [`Accumulator::merge`].
    pub(super) fn merge(&mut self, other: Self) -> Result<bool, QueryError> {
        let mut is_exact = true;
        self.absorb(other, |this, group_index, share| {
            is_exact &= this.add_share(group_index, share)?;
            Ok(())
        })?;
        Ok(is_exact)
    }

    /// Adds the groups of a period that starts at step `first`. The period must not overlap one that was added before.
    pub(super) fn place(&mut self, period: Self, first: usize) -> Result<(), QueryError> {
        let blank = period.blank.clone();
        self.absorb(period, |this, group_index, share| {
            this.total(group_index)?.place(share.into_several(&blank), first);
            Ok(())
        })
    }

    fn absorb(
        &mut self,
        other: Self,
        mut add: impl FnMut(&mut Self, usize, Share) -> Result<(), QueryError>,
    ) -> Result<(), QueryError> {
        // Release the charge of `other` first, since most of its memory moves into `self` and is charged there.
        drop(other.charge);
        for (labels, group) in other.finder.labels().iter().zip(other.groups) {
            let group_index = self.group_index(labels, group.drop_name)?;
            self.charge_histograms(group_index, group.histogram_bytes)?;
            if let Some(share) = group.total {
                add(self, group_index, share)?;
            }
        }
        self.charge_groups()
    }

    fn charge_histograms(&mut self, group_index: usize, bytes: usize) -> Result<(), QueryError> {
        let charged = &mut self.groups[group_index].histogram_bytes;
        if bytes > *charged {
            self.charge.grow_bytes(bytes - std::mem::replace(charged, bytes))?;
        }
        Ok(())
    }

    /// Returns a group's accumulator, creating and charging it on first use.
    fn total(&mut self, group_index: usize) -> Result<&mut Accumulator, QueryError> {
        let total = &mut self.groups[group_index].total;
        if total.is_none() {
            self.charge.grow(self.grid.count)?;
        }
        let total = total.get_or_insert_with(|| Share::Several(self.blank.clone()));
        Ok(total.several(&self.blank))
    }

    /// Charges the groups created since the last call to the query's budget. This is needed once the series that the
    /// groups came from are released, because the series' charge no longer covers them.
    pub(super) fn charge_groups(&mut self) -> Result<(), QueryError> {
        let new = &self.finder.labels()[self.charged..];
        self.charged += new.len();
        let bytes = new.iter().map(|labels| GROUP_BYTES + labels.text_len());
        self.charge.grow_bytes(bytes.sum())
    }

    /// Encodes the groups that have a value. Returns `None` if a group's histograms had incompatible schemas.
    pub(super) fn encode(self, out: &mut Writer) -> Option<()> {
        for (labels, group) in self.finder.into_labels().iter().zip(self.groups) {
            if let Some(total) = group.total {
                out.labels(labels);
                out.flag(group.drop_name);
                total.into_several(&self.blank).encode(out)?;
            }
        }
        Some(())
    }

    /// Adds the groups encoded by another process.
    pub(super) fn add_encoded(&mut self, input: &mut Reader<'_>) -> Result<(), QueryError> {
        let mut other = self.blank.clone();
        while !input.is_empty() {
            let (labels, drop_name) = input.labels().zip(input.flag()).ok_or_else(malformed)?;
            other.decode(input).ok_or_else(malformed)?;
            let group_index = self.group_index(&labels, drop_name)?;
            let total = self.total(group_index)?;
            total.join(&other);
            let before = input.0.len();
            total.add_encoded_histograms(input).ok_or_else(malformed)?;
            // Estimate the group's histogram memory as twice the largest encoded input so far. The group keeps the
            // first histograms plus their Kahan compensation terms, and later histograms are mostly added in place.
            self.charge_histograms(group_index, 2 * (before - input.0.len()))?;
        }
        self.charge_groups()
    }

    /// Returns the groups as columns, in order of first occurrence.
    #[inline(never)]
    pub(super) fn finish(self, notes: &mut Annotations) -> Vec<Column> {
        let Self {
            finder,
            groups,
            span,
            charge,
            blank,
            ..
        } = self;
        let column = |(labels, group): (Labels, Group)| {
            yield_in_loop();
            let cells = group
                .total?
                .into_several(&blank)
                .finish(&mut |note| notes.add(note, span));
            (!cells.is_empty()).then_some(Column {
                labels,
                drop_name: group.drop_name,
                cells,
            })
        };
        let columns = finder
            .into_labels()
            .into_iter()
            .zip(groups)
            .filter_map(column)
            .collect();
        drop(charge);
        columns
    }
}
