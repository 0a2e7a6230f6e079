//! `absent` and `absent_over_time`, which return a series at the steps where their argument has none.

use crate::{
    ast::Span,
    function::window::Samples,
    operator::{
        Evaluator, Scratch,
        column::{Cells, Column, Matrix, is_metadata},
        part::PART_SERIES_MIN,
        range::{SampleCounter, check_extension, for_each_window},
    },
    plan::{Call, Grid, Kind, Node, Yield},
    query::QueryError,
};
use model::{
    label::Labels,
    matcher::{MatchOp, Matcher},
};
use std::collections::{BTreeMap, btree_map::Entry};

impl Evaluator<'_> {
    pub(super) fn absent(&mut self, call: &Call, span: Span, grid: Grid) -> Result<Matrix, QueryError> {
        let arg = only_arg(call)?;
        let present = self.vector(arg, grid)?.presence(grid.count);
        self.absence(arg, span, grid, present)
    }

    pub(super) fn absent_over_time(&mut self, call: &Call, span: Span, grid: Grid) -> Result<Matrix, QueryError> {
        let arg = only_arg(call)?;
        let (source, frame) = self.source(arg, grid)?;
        if let Some(extension) = frame.extension {
            check_extension(call.function, extension)?;
        }
        let items = source.items();
        let presence = self.par_map_chunks(&items, PART_SERIES_MIN, |shared, items, scratch: &mut Scratch| {
            let charge = shared.budget.charge_working(grid.count)?;
            let mut present = vec![false; grid.count];
            for item in items {
                item.evaluate_runs(shared, (&frame, call.function), grid, scratch, &mut |run, scratch| {
                    let (samples, mut counter) = (Samples::of(&scratch.buffer), SampleCounter::new(&frame, run));
                    for_each_window(samples, frame, run.grid, shared.settings.lookback_ms, |step, window| {
                        present[run.first + step] |= !window.samples.is_empty();
                        counter.add(run.first + step, &window.samples, shared).map(drop)
                    })?;
                    counter.finish(scratch);
                    Ok(Cells::default())
                })?;
            }
            Ok((present, charge))
        })?;
        let mut present = vec![false; grid.count];
        for (series, _charge) in presence {
            present.iter_mut().zip(series).for_each(|(any, one)| *any |= one);
        }
        self.absence(arg, span, grid, present)
    }

    /// Returns a series with value 1 at each step that is not `present`, labelled from the matchers of `arg`. For a
    /// batch, the series marks the present steps instead, because presence can be merged across batches.
    fn absence(&mut self, arg: &Node, span: Span, grid: Grid, present: Vec<bool>) -> Result<Matrix, QueryError> {
        let earlier = self
            .after_earlier(span, grid, Ok(Matrix::default()))?
            .presence(grid.count);
        let present = present.into_iter().zip(earlier).map(|(now, earlier)| now || earlier);
        let (mut cells, is_batch) = (Cells::default(), self.relabeled.is_some());
        for (step, _) in present.enumerate().filter(|(_, present)| *present == is_batch) {
            cells.push_float(step, 1.0);
        }
        if cells.is_empty() {
            return Ok(Matrix::default());
        }
        self.matrix(vec![Column::new(equality_labels(arg), cells)])
    }
}

fn only_arg(call: &Call) -> Result<&Node, QueryError> {
    call.args
        .first()
        .ok_or_else(|| QueryError::Internal(format!("{} without an argument", call.function)))
}

/// Returns the labels that a selector fixes with an equality matcher. Other expressions yield no labels.
fn equality_labels(arg: &Node) -> Labels {
    let matchers: &[Matcher] = match &arg.kind {
        Kind::Instant(instant) if instant.yields == Yield::Value => &instant.matchers,
        Kind::Window(window) => &window.matchers,
        Kind::Invariant(inner) => return equality_labels(inner),
        _ => &[],
    };
    // Matcher order matters. A label's first equality matcher sets the label, and any later matcher on that label
    // removes it again. Earlier matchers are ignored.
    let mut fixed: BTreeMap<&str, Option<&str>> = BTreeMap::new();
    for matcher in matchers.iter().filter(|matcher| !is_metadata(&matcher.name)) {
        match fixed.entry(&matcher.name) {
            Entry::Vacant(entry) if matcher.op == MatchOp::Equal => {
                entry.insert(Some(&matcher.value));
            }
            Entry::Vacant(_) => {}
            Entry::Occupied(mut entry) => {
                entry.insert(None);
            }
        }
    }
    Labels::new(fixed.into_iter().filter_map(|(name, value)| Some((name, value?)))).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{Instant, Shift};

    #[test]
    fn absent_keeps_a_label_only_if_its_single_equality_matcher_is_its_last_matcher() {
        let matchers = vec![
            Matcher::equal("__name__", "x"),
            Matcher::equal("job", "a"),
            Matcher::equal("twice", "a"),
            Matcher::not_equal("twice", "b"),
            Matcher::not_equal("after", "b"),
            Matcher::equal("after", "a"),
            Matcher::not_equal("other", "b"),
        ];
        let instant = Instant {
            selection: 0,
            shift: Shift::default(),
            smoothed: false,
            yields: Yield::Value,
            matchers,
        };
        let node = Node {
            span: Span::default(),
            kind: Kind::Instant(instant),
        };
        assert_eq!(equality_labels(&node).to_string(), "{after=\"a\", job=\"a\"}");
        assert!(
            equality_labels(&Node {
                span: Span::default(),
                kind: Kind::Number(1.0)
            })
            .is_empty()
        );
    }
}
