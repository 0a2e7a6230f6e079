//! The format in which another process contributes to a [`Partial`].
//!
//! It holds the series and sample counts, the metadata labels, the hashes of relabeled series and the notes. Then
//! follow each group's labels, `drop_name` flag and per-step totals, or else each column with its values. Float totals
//! include their Kahan compensation terms, so merging them is as exact as a single sum.

use super::{Partial, State, held_bytes};
use crate::{
    annotation::{RenderedNote, Repair},
    ast::{AggregateOp, Span},
    operator::{
        column::{Cell, Cells, Column, joined_cells},
        encoding::{Reader, Writer, malformed},
        grouping::GroupFinder,
        side::Side,
    },
    plan::{Aggregate, Fold, Grid, Kind, Reduction},
    query::QueryError,
};
use model::label::Labels;
use std::sync::Arc;

/// A partial aggregation result up to this size is always cheap enough to send, even if the series it replaces are
/// smaller.
const SMALL_BYTES: usize = 64 << 10;

/// Maximum encoded size of one step of a group.
const STEP_BYTES: usize = 32;

/// Returns whether the encoded columns of `fold` are followed by their histograms. The results of `topk` and `bottomk`
/// have no histograms.
pub(super) fn has_histograms(fold: Fold<'_>) -> bool {
    !matches!(fold, Fold::Again(of) if matches!(of.op, AggregateOp::TopK | AggregateOp::BottomK))
}

/// Returns how many columns `aggregate` is expected to yield for each group, or `None` if that grows with the series.
fn columns_per_group(aggregate: &Aggregate) -> Option<usize> {
    match (aggregate.op, aggregate.param.as_ref().map(|param| &param.kind)) {
        (AggregateOp::LimitRatio, _) => None,
        (_, None | Some(Kind::Text(_))) => Some(1),
        (_, Some(Kind::Number(k))) => Some((*k as usize).max(1)),
        _ => None,
    }
}

impl Partial {
    /// Returns whether sending a partial result is worthwhile for series with these `labels`: its estimated size must
    /// be at most `chunk_bytes` (the size of their chunks), or `SMALL_BYTES` for an aggregation.
    pub(crate) fn pays_off<'l>(
        reduction: &Reduction<'_>,
        sides: &[Arc<Side>],
        labels: impl Iterator<Item = &'l Labels>,
        chunk_bytes: usize,
    ) -> bool {
        let column_bytes = reduction.grid.count.saturating_mul(STEP_BYTES);
        let grouped = match reduction.fold {
            Fold::Presence => return true,
            Fold::Series => None,
            Fold::Totals(aggregate) | Fold::Again(aggregate) => Some(aggregate).zip(columns_per_group(aggregate)),
        };
        let Some((aggregate, columns)) = grouped else {
            return labels.count().saturating_mul(column_bytes) <= chunk_bytes;
        };
        let groups_max = chunk_bytes.max(SMALL_BYTES) / column_bytes.saturating_mul(columns);
        let mut finder = GroupFinder::new(&aggregate.grouping, aggregate.without);
        // Labels that a join copies from its side can split each group, at most into one group per series.
        let joins = sides.iter().zip(&reduction.operand.joins);
        let splits = joins
            .map(|(side, join)| side.copied_groups(join, aggregate))
            .fold(1, usize::saturating_mul);
        let mut groups = 0;
        labels.zip(1..).all(|(labels, series)| {
            groups = (finder.group_index(labels) + 1).max(groups);
            groups.saturating_mul(splits).min(series) <= groups_max
        })
    }

    /// Encodes the partial result. Returns `None` if series may collide, histograms had incompatible schemas, or an
    /// annotation has an occurrence count, which the format cannot carry.
    pub(crate) fn encode(self) -> Option<Vec<u8>> {
        if self.is_inexact {
            return None;
        }
        let mut out = Writer::default();
        for number in [self.series as u64, self.counts.queryable(), self.counts.read()] {
            out.number(number);
        }
        out.labels(&self.metric.unwrap_or_default());
        out.number(self.relabeled.len() as u64);
        self.relabeled.into_iter().for_each(|hash| out.number(hash));
        let notes = self.notes.into_rendered()?;
        out.number(notes.len() as u64);
        notes
            .iter()
            .for_each(|(note, repair)| write_note(&mut out, note, *repair));
        match self.state {
            State::Totals(groups) => groups.encode(&mut out)?,
            State::Columns(matrix) => {
                for column in &matrix.columns {
                    write_column(&mut out, column, self.has_histograms);
                }
            }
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
            State::Columns(matrix) => {
                while !input.is_empty() {
                    let column = read_column(&mut input, self.grid, self.has_histograms).ok_or_else(malformed)?;
                    matrix.charge.grow_bytes(held_bytes(&column))?;
                    matrix.columns.push(column);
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
        self.check_metric(&input.labels()?);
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

fn write_column(out: &mut Writer, column: &Column, has_histograms: bool) {
    out.labels(&column.labels);
    out.flag(column.drop_name);
    out.number(column.cells.floats().count() as u64);
    for (step, value) in column.cells.floats() {
        out.number(step as u64);
        out.float(value);
    }
    if has_histograms {
        for (step, cell) in column.cells.iter() {
            if let Cell::Histogram(histogram) = cell {
                out.flag(true);
                out.number(step as u64);
                out.histogram(histogram);
            }
        }
        out.flag(false);
    }
}

fn read_column(input: &mut Reader<'_>, grid: Grid, has_histograms: bool) -> Option<Column> {
    let (labels, drop_name) = (input.labels()?, input.flag()?);
    let (mut cells, mut histograms) = (Cells::default(), Cells::default());
    for _ in 0..input.number()? {
        let step = input.step(grid.count).filter(|step| *step >= cells.steps().end)?;
        cells.push_float(step, input.float()?);
    }
    while has_histograms && input.flag()? {
        let step = input.step(grid.count).filter(|step| *step >= histograms.steps().end)?;
        histograms.push_histogram(step, Arc::new(input.histogram()?));
    }
    if !histograms.is_empty() {
        cells = joined_cells(&cells, &histograms)?;
    }
    Some(Column {
        labels,
        drop_name,
        cells,
    })
}
