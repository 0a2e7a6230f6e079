//! The state of a partly computed aggregation, and the format in which another process contributes to it.
//!
//! A partial result holds the series and sample counts, the metadata labels, the hashes of relabeled series and the
//! notes. Then follow each group's labels, `drop_name` flag and per-step totals or, for a ranking, each candidate with
//! its values. Float totals include their Kahan compensation terms, so merging them is as exact as a single sum.

use crate::{
    annotation::{Annotations, RenderedNote, Repair},
    ast::Span,
    operator::{
        Evaluator, Selected, Settings, Shared,
        accumulation::Accumulation,
        budget::{Budget, Charge},
        column::{Cells, Column, Matrix, is_metadata, metadata},
        counts::Counts,
        encoding::{Reader, Writer, malformed},
        grouping::GroupFinder,
        side::Side,
    },
    plan::{Aggregate, Grid, Reduction, Selection},
    query::{Cancel, QueryError},
};
use hashbrown::HashSet;
use model::{label::Labels, select::Series};
use std::sync::Arc;

/// A partial aggregation result up to this size is always cheap enough to send, even if the series it replaces are
/// smaller.
const SMALL_BYTES: usize = 64 << 10;

/// Maximum encoded size of one step of a group.
const STEP_BYTES: usize = 32;

/// Estimated memory of one entry in the set of relabeled series' hashes.
const HASH_BYTES: usize = 20;

/// The state that an aggregation keeps for the series processed so far.
pub(super) enum State {
    Totals(Box<Accumulation>),
    /// For `topk` and `bottomk`, the best series of each batch so far, which are the candidates for the final result.
    Candidates(Matrix),
}

/// The state of an aggregation between batches of its series.
pub(crate) struct Partial {
    state: State,
    grid: Grid,
    notes: Annotations,
    counts: Counts,
    /// Whether the series arrived in a nondeterministic order, so that the groups must be sorted.
    pub(crate) is_unordered: bool,
    /// Number of series processed so far.
    pub(crate) series: usize,
    /// Whether aggregating in batches is valid only if all series belong to one metric.
    needs_one_metric: bool,
    /// The metric name, type and unit labels of the first series processed.
    metric: Option<Labels>,
    /// Hashes of the label sets that label functions have produced so far, used to detect collisions between batches.
    relabeled: HashSet<u64, foldhash::fast::RandomState>,
    /// The memory charged for `relabeled`.
    charge: Charge,
    /// Whether series of different batches may have ended up with the same labels. Checking that requires evaluating
    /// all series together.
    may_collide: bool,
}

impl Evaluator<'_> {
    /// Takes the state that `aggregate` accumulated during loading, if any, and whether its series arrived in a
    /// nondeterministic order.
    pub(super) fn resume(&mut self, aggregate: &Aggregate, grid: Grid) -> Result<Option<(State, bool)>, QueryError> {
        let selection = aggregate.operand().map(|operand| operand.selection);
        let Some(partial) = selection.and_then(|selection| self.partials.get_mut(selection)?.take()) else {
            return Ok(None);
        };
        if partial.grid != grid {
            return Err(QueryError::Internal("an aggregation began at other times".into()));
        }
        self.notes.merge(partial.notes);
        (self.shared.counts).add(partial.counts.queryable(), partial.counts.read());
        Ok(Some((partial.state, partial.is_unordered)))
    }
}

impl Partial {
    pub(crate) fn new(reduction: &Reduction<'_>, budget: &Arc<Budget>) -> Result<Self, QueryError> {
        budget.reserve_steps(reduction.grid.count)?;
        let state = match reduction.aggregate.ranked() {
            Some(_) => State::Candidates(Matrix {
                columns: Vec::new(),
                charge: budget.charge_samples(0)?,
            }),
            None => State::Totals(Box::new(Accumulation::new(
                budget,
                reduction.aggregate,
                reduction.grid,
            )?)),
        };
        Ok(Self {
            state,
            grid: reduction.grid,
            notes: Annotations::default(),
            counts: Counts::default(),
            is_unordered: false,
            series: 0,
            needs_one_metric: reduction.operand.drops_name,
            metric: None,
            relabeled: HashSet::default(),
            charge: budget.empty_charge(),
            may_collide: false,
        })
    }

    /// Checks the labels of a new batch of series, and returns whether the aggregation can still be computed in
    /// batches. It cannot once different series may end up with the same labels, for example because they belong to
    /// several metrics whose names are dropped.
    pub(crate) fn admits<'l>(&mut self, labels: impl Iterator<Item = &'l Labels>) -> bool {
        for labels in labels.filter(|_| self.needs_one_metric) {
            let metric = self.metric.get_or_insert_with(|| labels.filtered(is_metadata));
            self.may_collide |= !metadata(labels).eq(metric.iter());
        }
        !self.may_collide
    }

    /// Returns whether sending a partial aggregation result is worthwhile for series with these `labels`: its estimated
    /// size must be at most `chunk_bytes` (the size of their chunks) or `SMALL_BYTES`, whichever is larger.
    pub(crate) fn pays_off<'l>(
        reduction: &Reduction<'_>,
        sides: &[Arc<Side>],
        labels: impl Iterator<Item = &'l Labels>,
        chunk_bytes: usize,
    ) -> bool {
        let per_group = reduction.aggregate.ranked().unwrap_or(1).saturating_mul(STEP_BYTES);
        let groups_max = chunk_bytes.max(SMALL_BYTES) / reduction.grid.count.saturating_mul(per_group);
        let mut finder = GroupFinder::new(&reduction.aggregate.grouping, reduction.aggregate.without);
        // The labels that joins copy can split each group, at most into single series.
        let joins = sides.iter().zip(&reduction.operand.joins);
        let splits = joins
            .map(|(side, join)| side.copied_groups(join, reduction.aggregate))
            .fold(1, usize::saturating_mul);
        let mut groups = 0;
        labels.zip(1..).all(|(labels, series)| {
            groups = (finder.group_index(labels) + 1).max(groups);
            groups.saturating_mul(splits).min(series) <= groups_max
        })
    }

    /// Evaluates a batch of series that passed [`Self::admits`], and adds them to their groups.
    pub(crate) fn add_series(
        &mut self,
        (reduction, selection, sides): (&Reduction<'_>, &Selection, &[Arc<Side>]),
        series: Vec<Series>,
        (settings, budget, cancel): (Settings, &Arc<Budget>, &Cancel),
    ) -> Result<(), QueryError> {
        self.series += series.len();
        let of = |series| Selected {
            series,
            range: selection.range,
            stats_only: selection.stats_only,
        };
        let mut selected: Vec<Selected> = (0..reduction.operand.selection).map(|_| of(Vec::new())).collect();
        selected.push(of(series));
        let shared = Shared {
            settings,
            selected: &selected,
            cancel,
            budget: budget.clone(),
            counts: std::mem::take(&mut self.counts),
        };
        let mut evaluator = Evaluator {
            shared,
            notes: std::mem::take(&mut self.notes),
            partials: Vec::new(),
            relabeled: Some(Vec::new()),
            sides,
        };
        match &mut self.state {
            State::Totals(groups) => {
                evaluator.add_operand(reduction.aggregate, reduction.grid, groups)?;
                groups.charge_groups()?;
            }
            State::Candidates(candidates) => {
                let best = evaluator.choose(reduction.aggregate, reduction.span, reduction.grid)?;
                candidates.columns.extend(best.columns);
                candidates.charge.join(best.charge);
            }
        }
        (self.counts, self.notes) = (evaluator.shared.counts, evaluator.notes);
        self.add_relabeled(evaluator.relabeled.unwrap_or_default())
    }

    fn add_relabeled(&mut self, hashes: Vec<u64>) -> Result<(), QueryError> {
        self.charge.grow_working(hashes.len() * HASH_BYTES)?;
        for hash in hashes {
            self.may_collide |= !self.relabeled.insert(hash);
        }
        Ok(())
    }

    /// Encodes the partial result. Returns `None` if series may collide, histograms had incompatible schemas, or an
    /// annotation has an occurrence count, which the format cannot carry.
    pub(crate) fn encode(self) -> Option<Vec<u8>> {
        let mut out = Writer::default();
        for number in [self.series as u64, self.counts.queryable(), self.counts.read()] {
            out.number(number);
        }
        out.labels(&self.metric.unwrap_or_default());
        out.number(self.relabeled.len() as u64);
        self.relabeled.into_iter().for_each(|hash| out.number(hash));
        let notes = self.notes.into_rendered().filter(|_| !self.may_collide)?;
        out.number(notes.len() as u64);
        notes
            .iter()
            .for_each(|(note, repair)| write_note(&mut out, note, *repair));
        match self.state {
            State::Totals(groups) => groups.encode(&mut out)?,
            State::Candidates(best) => best.columns.iter().for_each(|column| write_column(&mut out, column)),
        }
        Some(out.0)
    }

    /// Merges in a partial result that another process [encoded](Self::encode).
    pub(crate) fn add_encoded(&mut self, bytes: &[u8]) -> Result<(), QueryError> {
        let mut input = Reader(bytes);
        let relabeled = self.add_header(&mut input).ok_or_else(malformed)?;
        self.add_relabeled(relabeled)?;
        match &mut self.state {
            State::Totals(groups) => groups.add_encoded(&mut input),
            State::Candidates(candidates) => {
                while !input.is_empty() {
                    let column = read_column(&mut input, self.grid).ok_or_else(malformed)?;
                    candidates.charge.grow(column.cells.samples())?;
                    candidates.charge.grow_working(column.bytes())?;
                    candidates.columns.push(column);
                }
                Ok(())
            }
        }
    }

    /// Reads the header of an encoded partial result and merges in its counts, metadata labels and notes. Returns the
    /// header's hashes of relabeled series.
    fn add_header(&mut self, input: &mut Reader<'_>) -> Option<Vec<u64>> {
        self.series = self.series.saturating_add(input.number()?.try_into().ok()?);
        self.counts.add(input.number()?, input.number()?);
        self.admits([&input.labels()?].into_iter());
        let relabeled = (0..input.number()?).map(|_| input.number()).collect::<Option<_>>()?;
        for _ in 0..input.number()? {
            match read_note(input)? {
                (note, Some(repair)) => self.notes.add_repair(&note.text, note.span, repair),
                (note, None) => self.notes.add_rendered(note),
            }
        }
        Some(relabeled)
    }
}

fn write_note(out: &mut Writer, note: &RenderedNote, repair: Option<Repair>) {
    out.flag(note.is_warning);
    out.text(&note.text);
    out.number(note.span.start.into());
    out.number(note.span.end.into());
    out.flag(repair.is_some());
    if let Some(Repair {
        times,
        bounds,
        difference,
        count,
    }) = repair
    {
        for number in [times.0 as u64, times.1 as u64] {
            out.number(number);
        }
        for value in [bounds.0, bounds.1, difference] {
            out.float(value);
        }
        out.number(count as u64);
    }
}

fn read_note(input: &mut Reader<'_>) -> Option<(RenderedNote, Option<Repair>)> {
    let note = RenderedNote {
        is_warning: input.flag()?,
        text: input.text()?.to_owned(),
        span: Span {
            start: input.number()?.try_into().ok()?,
            end: input.number()?.try_into().ok()?,
        },
    };
    if !input.flag()? {
        return Some((note, None));
    }
    let repair = Repair {
        times: (input.number()? as i64, input.number()? as i64),
        bounds: (input.float()?, input.float()?),
        difference: input.float()?,
        count: input.number()?.try_into().ok()?,
    };
    Some((note, Some(repair)))
}

/// Encodes a candidate series of `topk` or `bottomk`. Candidates never contain histograms.
fn write_column(out: &mut Writer, column: &Column) {
    out.labels(&column.labels);
    out.flag(column.drop_name);
    out.number(column.cells.floats().count() as u64);
    for (step, value) in column.cells.floats() {
        out.number(step as u64);
        out.float(value);
    }
}

fn read_column(input: &mut Reader<'_>, grid: Grid) -> Option<Column> {
    let (labels, drop_name, mut cells) = (input.labels()?, input.flag()?, Cells::default());
    for _ in 0..input.number()? {
        let step = input.step(grid.count).filter(|step| *step >= cells.steps().end)?;
        cells.push_float(step, input.float()?);
    }
    Some(Column {
        labels,
        drop_name,
        cells,
    })
}
