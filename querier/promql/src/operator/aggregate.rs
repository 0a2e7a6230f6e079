//! Aggregations, which reduce each group of series to one.
//!
//! A series' group is looked up once. The output of a selector or range function is never materialised in full: each
//! thread aggregates a few series into a [`Part`], and the parts are merged in series order. The fixed order makes
//! floating-point rounding deterministic.

use crate::{
    annotation::{Annotations, Note},
    ast::{AggregateOp, Span},
    function::math::{self, quantile},
    operator::{
        Evaluator, Scratch, Shared,
        accumulate::Accumulator,
        budget::{Budget, Charge},
        column::{Cell, Cells, Column, Matrix, is_metadata, metadata},
        encoding::{Reader, Writer, malformed},
        grouping::{GroupFinder, groups},
        instant::{series_cells, single_sample_cell},
        part::{PART_SERIES_MIN, Part, Share},
        partial::State,
        range::is_range_function,
        scalar::Scalars,
    },
    plan::{Aggregate, Grid, Instant, Kind, Yield},
    query::{QueryError, SAMPLE_BYTES},
};
use model::{cpu::yield_in_loop, label::Labels, select::Series};
use std::sync::Arc;

/// Returns how many series to evaluate per batch. For small batches, waking threads costs more than it saves; large
/// ones fall out of the CPU cache before they are accumulated.
pub(crate) fn batch_series(grid: Grid) -> usize {
    (BATCH_CELLS / grid.count.max(1)).clamp(512, 4096)
}

/// Number of samples by which a thread's `Part` may grow before the growth is charged to the query's budget.
const UNCHARGED_SAMPLES_MAX: usize = 1 << 14;

/// Target number of cells per batch, 2 MiB of floats.
const BATCH_CELLS: usize = 1 << 18;

impl Evaluator<'_> {
    /// Evaluates an aggregation. The functions called here are not inlined, which keeps this stack frame small enough
    /// for the most deeply nested query to fit a worker thread's stack.
    pub(super) fn aggregate(&mut self, aggregate: &Aggregate, span: Span, grid: Grid) -> Result<Matrix, QueryError> {
        use AggregateOp as Op;
        match aggregate.op {
            Op::TopK | Op::BottomK | Op::LimitK | Op::LimitRatio => self.choose(aggregate, span, grid),
            Op::CountValues => self.count_values(aggregate, grid),
            Op::Quantile => self.quantile(aggregate, grid),
            Op::Avg | Op::Count | Op::Group | Op::Max | Op::Min | Op::StdDev | Op::StdVar | Op::Sum => {
                self.accumulate(aggregate, grid)
            }
        }
    }

    #[inline(never)]
    fn accumulate(&mut self, aggregate: &Aggregate, grid: Grid) -> Result<Matrix, QueryError> {
        let (mut groups, is_unordered) = match self.resume(aggregate, grid)? {
            Some((State::Totals(groups), is_unordered)) => (*groups, is_unordered),
            _ => (Accumulation::new(&self.shared.budget, aggregate, grid)?, false),
        };
        self.add_operand(aggregate, grid, &mut groups)?;
        let mut columns = groups.finish(&mut self.notes);
        if is_unordered {
            columns.sort_by(|a, b| a.labels.cmp(&b.labels));
        }
        self.matrix(columns)
    }

    /// Evaluates the operand of an aggregation and adds its series to their groups.
    pub(super) fn add_operand(
        &mut self,
        aggregate: &Aggregate,
        grid: Grid,
        groups: &mut Accumulation,
    ) -> Result<(), QueryError> {
        self.shared.cancel.check()?;
        match &aggregate.inner.kind {
            Kind::Instant(instant) if instant.yields == Yield::Value => {
                let (span, selected) = (aggregate.inner.span, &self.shared.selected[instant.selection]);
                for batch in selected.series.chunks(batch_series(grid)) {
                    let batch = match grid.count {
                        1 if !instant.smoothed => self.add_single_samples(batch, instant, grid, groups)?,
                        _ => batch,
                    };
                    self.add_batch(
                        batch,
                        groups,
                        |series| (&series.labels, false),
                        |shared, series, scratch| series_cells(shared, selected, series, instant, span, grid, scratch),
                    )?;
                }
            }
            Kind::Call(call) if is_range_function(call.function) => {
                let call = self.prepare_range_call(call, grid)?;
                let items = call.source.items();
                let delayed = self.shared.settings.delayed_name_removal;
                let drops_name = !call.keeps_name();
                let labels = items.iter().map(|item| item.labels());
                if drops_name && !delayed && !names_do_not_matter(aggregate, labels) {
                    drop(items);
                    let matrix = self.range_columns(&call, grid)?;
                    groups.add_all(&matrix, &mut self.notes)?;
                } else {
                    if drops_name && !delayed {
                        // The input series still carry the name, type and unit labels that the function would drop, so
                        // the grouping must ignore those labels.
                        groups.finder.ignore_metadata();
                    }
                    for batch in items.chunks(batch_series(grid)) {
                        self.add_batch(
                            batch,
                            groups,
                            |item| (item.labels(), delayed && drops_name || item.drop_name()),
                            |shared, item, scratch| call.cells(shared, item, grid, scratch),
                        )?;
                    }
                }
            }
            _ => {
                let matrix = self.vector(&aggregate.inner, grid)?;
                groups.add_all(&matrix, &mut self.notes)?;
            }
        }
        Ok(())
    }

    /// Evaluates the series of a batch and adds them to their groups. `labels` returns an item's labels and whether it
    /// is marked for name removal.
    #[inline(never)]
    fn add_batch<T: Sync>(
        &mut self,
        batch: &[T],
        groups: &mut Accumulation,
        labels: impl Fn(&T) -> (&Labels, bool) + Sync,
        cells: impl Fn(&Shared<'_>, &T, &mut Scratch) -> Result<Cells, QueryError> + Sync,
    ) -> Result<(), QueryError> {
        let mut grouped = Vec::with_capacity(batch.len());
        for item in batch {
            let (labels, drop_name) = labels(item);
            grouped.push((groups.group_index(labels, drop_name)?, item));
        }
        let blank = (&groups.blank, groups.grid.count);
        let parts = self.par_map_chunks(&grouped, PART_SERIES_MIN, |shared, some, scratch| {
            let (mut part, mut uncharged) = (Part::default(), 0);
            part.charge = shared.budget.empty_charge();
            for &(group_index, item) in some {
                uncharged += part.add(blank, group_index, labels(item).0, cells(shared, item, scratch)?);
                if uncharged >= UNCHARGED_SAMPLES_MAX {
                    part.charge.grow_bytes(std::mem::take(&mut uncharged) * SAMPLE_BYTES)?;
                    shared.cancel.check()?;
                }
            }
            Ok(part)
        })?;
        parts
            .into_iter()
            .try_for_each(|part| groups.join(part, &mut self.notes))
    }

    /// Fast path for a grid with one step. Adds series to their groups on this thread for as long as their sample can
    /// be read without a buffer, which is cheaper than parallel evaluation. Returns the rest of the batch, from the
    /// first series that cannot be read that way.
    #[inline(never)]
    fn add_single_samples<'s>(
        &mut self,
        batch: &'s [Series],
        instant: &Instant,
        grid: Grid,
        groups: &mut Accumulation,
    ) -> Result<&'s [Series], QueryError> {
        self.shared.cancel.check()?;
        let lookback_ms = self.shared.settings.lookback_ms;
        let (mut cells, mut samples) = (Cells::with_capacity(1), 0);
        let mut left = batch;
        while let Some((series, rest)) = left.split_first()
            && single_sample_cell(series, instant, grid, lookback_ms, &mut cells)
        {
            left = rest;
            samples += u64::from(!cells.is_empty());
            groups.add(&series.labels, false, &cells, &mut self.notes)?;
        }
        self.shared.counts.add(samples, samples);
        self.shared.counts.add_at(0, samples, samples);
        Ok(left)
    }

    #[inline(never)]
    fn quantile(&mut self, aggregate: &Aggregate, grid: Grid) -> Result<Matrix, QueryError> {
        let Some(param) = &aggregate.param else {
            return Err(QueryError::Internal("quantile without a parameter".into()));
        };
        let phi = self.scalar(param, grid)?;
        let matrix = self.vector(&aggregate.inner, grid)?;
        self.note_invalid_quantiles(&phi, param.span);
        if matrix.columns.iter().any(|column| column.cells.has_histograms()) {
            self.notes
                .add(Note::HistogramIgnored(aggregate.op), aggregate.inner.span);
        }
        let (mut columns, mut working) = (Vec::new(), self.shared.budget.empty_charge());
        for group in groups(&matrix.columns, &aggregate.grouping, aggregate.without, &mut working)? {
            self.shared.cancel.check()?;
            let members: Vec<&Column> = group.members.iter().map(|&index| &matrix.columns[index]).collect();
            let cells = quantiles(&members, &phi, grid);
            working.grow_working(cells.bytes())?;
            if !cells.is_empty() {
                columns.push(Column {
                    labels: group.labels,
                    drop_name: group.drop_name,
                    cells,
                });
            }
        }
        drop((matrix, working));
        self.matrix(columns)
    }

    fn note_invalid_quantiles(&mut self, phi: &Scalars, span: Span) {
        let values = phi.values();
        let mut note = |phi: f64| self.notes.add(Note::InvalidQuantile(phi.into()), span);
        if values.iter().any(|phi| phi.is_nan()) {
            note(f64::NAN);
        }
        let most = values.iter().copied().fold(f64::NEG_INFINITY, math::greatest);
        let least = values.iter().copied().fold(f64::INFINITY, math::least);
        if most > 1.0 {
            note(most);
        }
        if least < 0.0 {
            note(least);
        }
    }
}

/// Returns whether the aggregation can skip dropping metric names from its input. It can if the grouping does not use
/// the name and all series belong to one metric, so that dropping it would not make any label sets equal.
fn names_do_not_matter<'l>(aggregate: &Aggregate, labels: impl Iterator<Item = &'l Labels> + Clone) -> bool {
    let by_name = !aggregate.without && aggregate.grouping.iter().any(|name| is_metadata(name));
    let pairs = labels.clone().zip(labels.skip(1)).inspect(|_| yield_in_loop());
    !by_name && pairs.into_iter().all(|(one, other)| metadata(one).eq(metadata(other)))
}

/// Returns the quantile of the columns' floats at each step.
fn quantiles(columns: &[&Column], phi: &Scalars, grid: Grid) -> Cells {
    let mut cells = Cells::default();
    let mut values = Vec::with_capacity(columns.len());
    for step in 0..grid.count {
        values.clear();
        values.extend(columns.iter().filter_map(|column| match column.cells.at(step) {
            Cell::Float(value) => Some(value),
            Cell::Absent | Cell::Histogram(_) => None,
        }));
        if !values.is_empty() {
            cells.push_float(step, quantile(phi.at(step), &values));
        }
    }
    cells
}

/// The running state of all groups of an aggregation.
pub(super) struct Accumulation {
    op: AggregateOp,
    /// Position of the aggregated expression in the query.
    span: Span,
    grid: Grid,
    finder: GroupFinder,
    /// The state of each group, indexed by the group's index in `finder`.
    groups: Vec<Group>,
    /// An empty accumulator, cloned for each new group.
    blank: Accumulator,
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
    /// The group's running aggregate; `None` until a series contributes a value.
    total: Option<Accumulator>,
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
    fn group_index(&mut self, labels: &Labels, drop_name: bool) -> Result<usize, QueryError> {
        let group_index = self.finder.group_index(labels);
        if group_index == self.groups.len() {
            self.groups.push(Group::default());
            self.charge.grow_labels(self.finder.labels()[group_index].text_len())?;
        }
        self.groups[group_index].drop_name |= drop_name;
        Ok(group_index)
    }

    /// Adds a series to its group.
    fn add(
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

    #[inline(never)]
    fn add_all(&mut self, matrix: &Matrix, notes: &mut Annotations) -> Result<(), QueryError> {
        matrix
            .columns
            .iter()
            .try_for_each(|column| self.add(&column.labels, column.drop_name, &column.cells, notes))
    }

    /// Merges into the groups the partial result that one thread computed.
    fn join(&mut self, mut part: Part, notes: &mut Annotations) -> Result<(), QueryError> {
        for (group_index, share) in part.take_shares() {
            yield_in_loop();
            match (share, &mut self.groups[group_index].total) {
                (Share::Series(cells), _) => self.total(group_index)?.add_floats(&cells),
                (Share::Several(several), Some(total)) => total.join(&several),
                (Share::Several(several), none) => {
                    *none = Some(several);
                    self.charge.grow(self.grid.count)?;
                }
            }
        }
        let (op, span) = (self.op, self.span);
        for (group_index, labels, cells) in &part.histogram_series {
            let mut note = |note: Note<'_>| notes.add(note, span);
            self.total(*group_index)?.add(op, cells, labels, &mut note);
        }
        Ok(())
    }

    /// Returns a group's accumulator, creating and charging it on first use.
    fn total(&mut self, group_index: usize) -> Result<&mut Accumulator, QueryError> {
        let total = &mut self.groups[group_index].total;
        if total.is_none() {
            self.charge.grow(self.grid.count)?;
        }
        Ok(total.get_or_insert_with(|| self.blank.clone()))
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
                total.encode(out)?;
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
            let bytes = 2 * (before - input.0.len());
            let charged = &mut self.groups[group_index].histogram_bytes;
            self.charge.grow_bytes(bytes.saturating_sub(*charged))?;
            *charged = bytes.max(*charged);
        }
        self.charge_groups()
    }

    /// Returns the groups as columns, in order of first occurrence.
    #[inline(never)]
    fn finish(self, notes: &mut Annotations) -> Vec<Column> {
        let Self {
            finder,
            groups,
            span,
            charge,
            ..
        } = self;
        let column = |(labels, group): (Labels, Group)| {
            yield_in_loop();
            let cells = group.total?.finish(&mut |note| notes.add(note, span));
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
