//! Aggregations, which reduce each group of series to one.
//!
//! A series' group is looked up once. The output of a selector or range function is never materialised in full: each
//! thread aggregates a few series into a [`Part`], and the parts are merged in series order. The fixed order makes
//! floating-point rounding deterministic.

use crate::{
    annotation::Note,
    ast::{AggregateOp, Span},
    function::math::{self, quantile},
    operator::{
        Evaluator, Scratch, Shared, UNCHARGED_SAMPLES_MAX,
        accumulation::Accumulation,
        column::{Cell, Cells, Column, Matrix, is_metadata, metadata},
        grouping::groups,
        instant::{series_cells, single_sample_cell},
        part::{PART_SERIES_MIN, Part},
        partial::State,
        scalar::Scalars,
    },
    plan::{Aggregate, Grid, Instant, Kind, Yield, is_range_function},
    query::{QueryError, SAMPLE_BYTES},
};
use model::{cpu::yield_in_loop, label::Labels, select::Series};

/// Returns how many series to evaluate per batch. For small batches, waking threads costs more than it saves; large
/// ones fall out of the CPU cache before they are accumulated.
fn batch_series(grid: Grid) -> usize {
    (BATCH_CELLS / grid.count.max(1)).clamp(512, 4096)
}

/// Target number of cells per batch, 2 MiB of floats.
const BATCH_CELLS: usize = 1 << 18;

impl Evaluator<'_> {
    /// Evaluates an aggregation. The functions called here are not inlined, which keeps this stack frame small enough
    /// for the most deeply nested query to fit a worker thread's stack.
    pub(super) fn aggregate(&mut self, aggregate: &Aggregate, span: Span, grid: Grid) -> Result<Matrix, QueryError> {
        use AggregateOp as Op;
        match aggregate.op {
            Op::TopK | Op::BottomK | Op::LimitK | Op::LimitRatio => self.choose(aggregate, span, grid),
            Op::CountValues => self.count_values(aggregate, span, grid),
            Op::Quantile => self.quantile(aggregate, grid),
            Op::Avg | Op::Count | Op::Group | Op::Max | Op::Min | Op::StdDev | Op::StdVar | Op::Sum => {
                self.accumulate(aggregate, span, grid)
            }
        }
    }

    #[inline(never)]
    fn accumulate(&mut self, aggregate: &Aggregate, span: Span, grid: Grid) -> Result<Matrix, QueryError> {
        let (mut groups, is_unordered) = match self.resume(span, grid)? {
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
                    groups.add_all(matrix, &mut self.notes)?;
                } else {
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
                groups.add_all(matrix, &mut self.notes)?;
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
