//! The increase of native histograms over a window.

use crate::{
    annotation::{HistogramOperation, Note},
    function::{
        change::start_implies_reset,
        window::{Notes, Sample},
    },
};
use model::{
    histogram::{Histogram, ResetHint, arithmetic::IncompatibleSchemas},
    sample::HistogramSample,
};

/// Returns the increase from the first to the last histogram as a gauge histogram, corrected for counter resets.
/// `from_zero` means that the counter is known to have started at zero before the first sample. Returns `None`, with a
/// warning, if the schemas are incompatible.
pub(super) fn histogram_increase(
    samples: &[HistogramSample],
    counter: bool,
    use_start_timestamps: bool,
    from_zero: bool,
    notes: &mut Notes<'_>,
) -> Option<Histogram> {
    let (first, last) = (samples.first()?, samples.last()?);
    let is_gauge = |sample: &HistogramSample| sample.histogram.reset_hint == ResetHint::Gauge;
    if counter && samples.iter().any(is_gauge) {
        notes.not_a_counter();
    }
    let mut increase = Increase::new(samples, counter, use_start_timestamps);
    let Ok(mut total) = increase.total(from_zero) else {
        notes.exponential_and_custom();
        return None;
    };
    if !(counter || is_gauge(first) && is_gauge(last)) {
        notes.not_a_gauge();
    }
    increase
        .reconciled
        .iter()
        .flatten()
        .for_each(|&operation| notes.add(Note::ReconciledBounds(operation)));
    total.reset_hint = ResetHint::Gauge;
    total.compact();
    Some(total)
}

/// The state of an increase computation over at least one histogram.
struct Increase<'a> {
    samples: &'a [HistogramSample],
    counter: bool,
    /// For each pair of consecutive samples, whether the counter was reset between them.
    resets: Vec<bool>,
    /// Records whether a subtraction and whether an addition had to reconcile differing custom bucket bounds. Each
    /// recorded operation yields an annotation.
    reconciled: [Option<HistogramOperation>; 2],
}

impl<'a> Increase<'a> {
    fn new(samples: &'a [HistogramSample], counter: bool, use_start_timestamps: bool) -> Self {
        let is_reset = |pair: &[HistogramSample]| {
            pair[1].histogram.is_reset_since(&pair[0].histogram)
                || (use_start_timestamps
                    && start_implies_reset(Sample::Histogram(&pair[0]), Sample::Histogram(&pair[1])))
        };
        let resets = samples.windows(2).map(|pair| counter && is_reset(pair)).collect();
        Self {
            samples,
            counter,
            resets,
            reconciled: [None; 2],
        }
    }

    fn total(&mut self, from_zero: bool) -> Result<Histogram, IncompatibleSchemas> {
        let (first, last) = (
            &self.samples[0].histogram,
            &self.samples[self.samples.len() - 1].histogram,
        );
        // If the counter is reset right after the first histogram, that histogram contributes only its timestamp, so
        // its bucket layout is ignored.
        let skips_first = self.resets.first() == Some(&true);
        let relevant = &self.samples[usize::from(skips_first)..];
        let reference = &relevant[0].histogram;
        let differs =
            |sample: &HistogramSample| sample.histogram.uses_custom_buckets() != reference.uses_custom_buckets();
        if self.counter && relevant.iter().any(differs) {
            return Err(IncompatibleSchemas);
        }
        let mut total = (**last).clone();
        let ends = [reference.schema, last.schema];
        let inner = relevant
            .iter()
            .filter(|_| self.counter)
            .map(|sample| sample.histogram.schema);
        total.reduce(inner.chain(ends).min().unwrap_or(last.schema));
        match (skips_first, from_zero) {
            (false, false) => self.combine(&mut total, first, HistogramOperation::Subtraction)?,
            (true, true) => self.combine(&mut total, first, HistogramOperation::Addition)?,
            (true, false) | (false, true) => {}
        }
        for index in usize::from(skips_first)..self.resets.len() {
            if self.resets[index] {
                let before = self.samples[index].histogram.clone();
                self.combine(&mut total, &before, HistogramOperation::Addition)?;
            }
        }
        Ok(total)
    }

    fn combine(
        &mut self,
        total: &mut Histogram,
        other: &Histogram,
        operation: HistogramOperation,
    ) -> Result<(), IncompatibleSchemas> {
        let (combined, slot) = match operation {
            HistogramOperation::Subtraction => (total.subtract(other)?, 0),
            HistogramOperation::Addition | HistogramOperation::Aggregation => (total.add(other)?, 1),
        };
        if combined.bounds_reconciled {
            self.reconciled[slot] = Some(operation);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{annotation::Annotations, ast::Span};
    use model::histogram::CUSTOM_BUCKETS_SCHEMA;
    use std::sync::Arc;

    /// Checks the increase over `(count, schema)` samples one minute apart.
    fn check(items: &[(f64, i32)], counter: bool, from_zero: bool, expected: Option<f64>, expected_notes: &[&str]) {
        let sample = |(index, &(count, schema)): (usize, &(f64, i32))| HistogramSample {
            at: index as i64 * 60_000,
            start: 0,
            histogram: Arc::new(Histogram {
                schema,
                count,
                ..Histogram::default()
            }),
        };
        let samples: Vec<HistogramSample> = items.iter().enumerate().map(sample).collect();
        let mut all = Annotations::default();
        let mut notes = Notes {
            all: &mut all,
            metric: "m",
            span: Span::default(),
        };
        let total = histogram_increase(&samples, counter, false, from_zero, &mut notes);
        assert_eq!(total.as_ref().map(|total| total.count), expected, "{items:?}");
        assert!(total.is_none_or(|total| total.reset_hint == ResetHint::Gauge));
        let (warnings, infos) = all.into_warnings("m");
        let notes = [warnings, infos].concat();
        assert!(notes.len() == expected_notes.len(), "{items:?}: {notes:?}");
        assert!(
            notes
                .iter()
                .zip(expected_notes)
                .all(|(note, text)| note.text.contains(text)),
            "{items:?}: {notes:?}"
        );
    }

    #[test]
    fn counter_reset_adds_the_value_before_the_reset_to_the_increase() {
        check(&[(1.0, 0), (4.0, 0), (9.0, 0)], true, false, Some(8.0), &[]);
        check(&[(1.0, 0), (4.0, 0), (3.0, 0), (5.0, 0)], true, false, Some(8.0), &[]);
        check(&[(4.0, 0), (3.0, 0), (5.0, 0)], true, false, Some(5.0), &[]);
        check(&[(4.0, 0), (3.0, 0)], false, false, Some(-1.0), &["not a gauge"]);
    }

    #[test]
    fn increase_includes_the_first_histogram_if_the_counter_is_known_to_start_at_zero() {
        check(&[(7.0, 0)], true, true, Some(7.0), &[]);
        check(&[(1.0, 0), (4.0, 0)], true, true, Some(4.0), &[]);
        check(&[(4.0, 0), (3.0, 0)], true, true, Some(7.0), &[]);
    }

    #[test]
    fn mixed_custom_and_exponential_buckets_are_rejected_unless_a_reset_discards_the_first_sample() {
        const CUSTOM: i32 = CUSTOM_BUCKETS_SCHEMA;
        check(&[(1.0, CUSTOM), (4.0, 0), (5.0, 0)], true, false, Some(5.0), &[]);
        check(
            &[(1.0, 0), (4.0, CUSTOM), (5.0, 0)],
            true,
            false,
            None,
            &["exponential and custom"],
        );
        check(
            &[(1.0, 0), (4.0, 0), (5.0, CUSTOM)],
            true,
            false,
            None,
            &["exponential and custom"],
        );
        check(
            &[(1.0, 0), (4.0, CUSTOM)],
            false,
            false,
            None,
            &["exponential and custom"],
        );
        check(&[(1.0, 3), (4.0, 1), (5.0, 1)], true, false, Some(4.0), &[]);
        // An increase in resolution is a counter reset.
        check(&[(1.0, 3), (4.0, 1), (5.0, 2)], true, false, Some(8.0), &[]);
    }
}
