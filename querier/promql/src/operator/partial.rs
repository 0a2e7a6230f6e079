//! An aggregation that has seen some of its series, and the format in which another process contributes to it.
//!
//! A partial result is: the series and sample counts, the metadata labels, the notes, and then each group's labels,
//! name flag and totals by step. Totals keep their rounding errors, so that sums of sums are as exact as one sum.

use crate::{
    annotation::{Annotations, RenderedNote},
    ast::Span,
    operator::{
        Evaluator, Selected, Settings, Shared,
        aggregate::Accumulation,
        budget::Budget,
        column::{is_metadata, metadata},
        counts::Counts,
        encoding::{Reader, Writer, malformed},
        grouping::GroupFinder,
    },
    plan::{Reduction, Selection},
    query::{Cancel, QueryError},
};
use model::{label::Labels, select::Series};
use std::sync::Arc;

/// A partial result of at most this size is always cheap enough to send.
const SMALL_BYTES: usize = 64 << 10;

/// The most that one step of a group takes in a partial result.
const STEP_BYTES: usize = 32;

/// The state of an aggregation between batches of its series.
pub(crate) struct Partial {
    pub(super) groups: Accumulation,
    pub(super) notes: Annotations,
    pub(super) counts: Counts,
    /// Whether series came in an order that differs from query to query, so that groups must be sorted.
    pub(crate) is_unordered: bool,
    /// Series so far.
    pub(crate) series: usize,
    /// Whether all series must be of one metric.
    needs_one_metric: bool,
    /// Name, type and unit of the first series.
    metric: Option<Labels>,
    is_mixed: bool,
}

impl Partial {
    pub(crate) fn new(reduction: &Reduction<'_>, budget: &Arc<Budget>) -> Result<Self, QueryError> {
        Ok(Self {
            groups: Accumulation::new(budget, reduction.aggregate, reduction.grid)?,
            notes: Annotations::default(),
            counts: Counts::default(),
            is_unordered: false,
            series: 0,
            needs_one_metric: reduction.operand.drops_name,
            metric: None,
            is_mixed: false,
        })
    }

    /// Notes the metrics of some series, and returns whether the aggregation can still be computed in parts.
    pub(crate) fn admits<'l>(&mut self, labels: impl Iterator<Item = &'l Labels>) -> bool {
        for labels in labels.filter(|_| self.needs_one_metric) {
            let metric = self.metric.get_or_insert_with(|| labels.filtered(is_metadata));
            self.is_mixed |= !metadata(labels).eq(metric.iter());
        }
        !self.is_mixed
    }

    /// Whether the partial result of series with these labels is smaller than their `chunk_bytes`.
    pub(crate) fn pays_off<'l>(
        reduction: &Reduction<'_>,
        mut labels: impl Iterator<Item = &'l Labels>,
        chunk_bytes: usize,
    ) -> bool {
        let groups_max = chunk_bytes.max(SMALL_BYTES) / reduction.grid.count.saturating_mul(STEP_BYTES);
        let mut finder = GroupFinder::new(&reduction.aggregate.grouping, reduction.aggregate.without);
        labels.all(|labels| finder.place(labels) < groups_max)
    }

    /// Evaluates series that were [admitted](Self::admits), and adds them to their groups.
    pub(crate) fn add_series(
        &mut self,
        (reduction, selection): (&Reduction<'_>, &Selection),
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
        };
        evaluator.add_operand(reduction.aggregate, reduction.grid, &mut self.groups)?;
        (self.counts, self.notes) = (evaluator.shared.counts, evaluator.notes);
        self.groups.charge_groups()
    }

    /// The partial result; `None` if it has histograms, or notes that count occurrences.
    pub(crate) fn encode(self) -> Option<Vec<u8>> {
        let mut out = Writer::default();
        for number in [self.series as u64, self.counts.queryable(), self.counts.read()] {
            out.number(number);
        }
        out.labels(&self.metric.unwrap_or_default());
        let notes = self.notes.into_rendered()?;
        out.number(notes.len() as u64);
        for note in notes {
            out.flag(note.is_warning);
            out.text(&note.text);
            out.number(note.span.start.into());
            out.number(note.span.end.into());
        }
        self.groups.encode(&mut out)?;
        Some(out.0)
    }

    /// Adds what another process [encoded](Self::encode).
    pub(crate) fn add_encoded(&mut self, bytes: &[u8]) -> Result<(), QueryError> {
        let mut input = Reader(bytes);
        self.add_header(&mut input).ok_or_else(malformed)?;
        self.groups.add_encoded(&mut input)
    }

    fn add_header(&mut self, input: &mut Reader<'_>) -> Option<()> {
        self.series = self.series.saturating_add(input.number()?.try_into().ok()?);
        self.counts.add(input.number()?, input.number()?);
        self.admits([&input.labels()?].into_iter());
        for _ in 0..input.number()? {
            self.notes.add_rendered(RenderedNote {
                is_warning: input.flag()?,
                text: input.text()?.to_owned(),
                span: Span {
                    start: input.number()?.try_into().ok()?,
                    end: input.number()?.try_into().ok()?,
                },
            });
        }
        Some(())
    }
}
