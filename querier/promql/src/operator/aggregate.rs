//! Aggregations: the series of a group become one.
//!
//! Groups are formed once per series. What is aggregated straight from a selector or a range function is never held as a whole: threads
//! add up a few series each, see [`Part`], and their sums come together in the order of the series. That order decides the last bits, so
//! it is the same each time.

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
        instant::{lone_cell, series_cells},
        part::{PART_SERIES_MIN, Part, Share},
        partial::State,
        range::is_range_function,
        scalar::Scalars,
    },
    plan::{Aggregate, Grid, Instant, Kind, Yield},
    query::{QueryError, SAMPLE_BYTES},
};
use model::{cpu::give_way_at_times, label::Labels, select::Series};
use std::sync::Arc;

/// Series that are evaluated before they are accumulated. Waking threads for few cells costs more than the cells, and many cells leave
/// the caches before they are accumulated.
pub(crate) fn batch_series(grid: Grid) -> usize {
    (BATCH_CELLS / grid.count.max(1)).clamp(512, 4096)
}

/// A part is charged whenever it holds this many samples more.
const UNCHARGED_SAMPLES_MAX: usize = 1 << 14;

/// Cells of a batch: two megabytes.
const BATCH_CELLS: usize = 1 << 18;

impl Evaluator<'_> {
    /// Its parts are not inlined, so that the deepest nesting fits the stack of a worker thread.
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
                        1 if !instant.smoothed => self.add_lone(batch, instant, grid, groups)?,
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
                        // The items still have the labels that the function drops.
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

    /// Evaluates the series of a batch, and adds them to their groups. `labels` also tells whether a series wishes its name to be dropped.
    #[inline(never)]
    fn add_batch<T: Sync>(
        &mut self,
        batch: &[T],
        groups: &mut Accumulation,
        labels: impl Fn(&T) -> (&Labels, bool) + Sync,
        cells: impl Fn(&Shared<'_>, &T, &mut Scratch) -> Result<Cells, QueryError> + Sync,
    ) -> Result<(), QueryError> {
        let mut placed = Vec::with_capacity(batch.len());
        for item in batch {
            let (labels, drop_name) = labels(item);
            placed.push((groups.place(labels, drop_name)?, item));
        }
        let blank = (&groups.blank, groups.grid.count);
        let parts = self.parts(&placed, PART_SERIES_MIN, |shared, some, scratch| {
            let (mut part, mut uncharged) = (Part::default(), 0);
            part.charge = shared.budget.nothing();
            for &(place, item) in some {
                uncharged += part.add(blank, place, labels(item).0, cells(shared, item, scratch)?);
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

    /// Adds the first series of a batch as long as each has a single sample that needs no buffer, which is less work than to spread them
    /// over threads; gives the rest.
    #[inline(never)]
    fn add_lone<'s>(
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
            && lone_cell(series, instant, grid, lookback_ms, &mut cells)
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
        let (mut columns, mut working) = (Vec::new(), self.shared.budget.nothing());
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

/// Whether groups are the same with and without the names of the series, which differ by other labels.
fn names_do_not_matter<'l>(aggregate: &Aggregate, labels: impl Iterator<Item = &'l Labels> + Clone) -> bool {
    let by_name = !aggregate.without && aggregate.grouping.iter().any(|name| is_metadata(name));
    let pairs = labels.clone().zip(labels.skip(1)).inspect(|_| give_way_at_times());
    !by_name && pairs.into_iter().all(|(one, other)| metadata(one).eq(metadata(other)))
}

/// The quantile of the floats of all columns at each step.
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

/// All groups so far.
pub(super) struct Accumulation {
    op: AggregateOp,
    /// Where the query speaks of what is aggregated.
    span: Span,
    grid: Grid,
    finder: GroupFinder,
    /// By their numbers.
    groups: Vec<Group>,
    /// A group without series.
    blank: Accumulator,
    /// What the groups take of the query's budget.
    charge: Charge,
    /// How many groups [`Self::charge_groups`] has seen.
    charged: usize,
}

/// What a group takes besides its labels and its steps.
const GROUP_BYTES: usize = 256;

#[derive(Default)]
struct Group {
    /// Whether any series wishes its name to be dropped.
    drop_name: bool,
    /// `None` as long as no series has a value.
    total: Option<Accumulator>,
    /// What is charged for the histograms of other processes.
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
            charge: budget.take(0)?,
            charged: 0,
        })
    }

    /// The number of the group of a series.
    fn place(&mut self, labels: &Labels, drop_name: bool) -> Result<usize, QueryError> {
        let place = self.finder.place(labels);
        if place == self.groups.len() {
            self.groups.push(Group::default());
            self.charge.grow_labels(self.finder.labels()[place].text_len())?;
        }
        self.groups[place].drop_name |= drop_name;
        Ok(place)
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
        let place = self.place(labels, drop_name)?;
        let (op, span) = (self.op, self.span);
        let mut note = |note: Note<'_>| notes.add(note, span);
        self.total(place)?.add(op, cells, labels, &mut note);
        Ok(())
    }

    #[inline(never)]
    fn add_all(&mut self, matrix: &Matrix, notes: &mut Annotations) -> Result<(), QueryError> {
        matrix
            .columns
            .iter()
            .try_for_each(|column| self.add(&column.labels, column.drop_name, &column.cells, notes))
    }

    /// Adds what a thread made of some series.
    fn join(&mut self, mut part: Part, notes: &mut Annotations) -> Result<(), QueryError> {
        for (place, share) in part.take_shares() {
            give_way_at_times();
            match (share, &mut self.groups[place].total) {
                (Share::Series(cells), _) => self.total(place)?.add_floats(&cells),
                (Share::Several(several), Some(total)) => total.join(&several),
                (Share::Several(several), none) => {
                    *none = Some(several);
                    self.charge.grow(self.grid.count)?;
                }
            }
        }
        let (op, span) = (self.op, self.span);
        for (place, labels, cells) in &part.apart {
            let mut note = |note: Note<'_>| notes.add(note, span);
            self.total(*place)?.add(op, cells, labels, &mut note);
        }
        Ok(())
    }

    /// What is known of a group.
    fn total(&mut self, place: usize) -> Result<&mut Accumulator, QueryError> {
        let total = &mut self.groups[place].total;
        if total.is_none() {
            self.charge.grow(self.grid.count)?;
        }
        Ok(total.get_or_insert_with(|| self.blank.clone()))
    }

    /// Charges new groups, for when the series that they came from are no longer held and charged.
    pub(super) fn charge_groups(&mut self) -> Result<(), QueryError> {
        let new = &self.finder.labels()[self.charged..];
        self.charged += new.len();
        let bytes = new.iter().map(|labels| GROUP_BYTES + labels.text_len());
        self.charge.grow_bytes(bytes.sum())
    }

    /// Writes the groups that have a value; `None` if the histograms of one did not add up.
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

    /// Adds the groups that another process wrote.
    pub(super) fn add_encoded(&mut self, input: &mut Reader<'_>) -> Result<(), QueryError> {
        let mut other = self.blank.clone();
        while !input.is_empty() {
            let (labels, drop_name) = input.labels().zip(input.flag()).ok_or_else(malformed)?;
            other.decode(input).ok_or_else(malformed)?;
            let place = self.place(&labels, drop_name)?;
            let total = self.total(place)?;
            total.join(&other);
            let before = input.0.len();
            total.add_encoded_histograms(input).ok_or_else(malformed)?;
            // The first histograms of a group stay, with their rounding errors; later ones are mostly added to them.
            let bytes = 2 * (before - input.0.len());
            let charged = &mut self.groups[place].histogram_bytes;
            self.charge.grow_bytes(bytes.saturating_sub(*charged))?;
            *charged = bytes.max(*charged);
        }
        self.charge_groups()
    }

    /// The groups as columns, in the order in which they came up.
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
            give_way_at_times();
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
