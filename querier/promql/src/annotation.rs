//! Annotations on a query result: warnings (the result may be wrong) and infos (hints). Operators and functions add
//! notes, and the engine renders them as text after evaluation.
//!
//! A note raised by many series and steps is stored once.

mod note;

pub(crate) use note::{HistogramOperation, Kind, Note};

use crate::ast::Span;
use hashbrown::HashMap;
use model::{
    error::{Warning, WarningKind},
    histogram::text::Shortest,
    time::{Moment, Timestamp},
};
use std::{collections::BTreeMap, fmt};

/// A summary of the corrections that made classic buckets monotonic, merged over all steps and series of a metric.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Repair {
    /// The first and last evaluation time at which buckets were corrected.
    pub(crate) times: (Timestamp, Timestamp),
    /// Lowest and highest upper bound of the corrected buckets.
    pub(crate) bounds: (f64, f64),
    /// The largest amount by which a bucket's count was raised to make the histogram monotonic.
    pub(crate) difference: f64,
    /// Number of computed quantiles whose input buckets had to be corrected.
    pub(crate) count: usize,
}

impl Repair {
    pub(crate) fn merge(&mut self, other: Repair) {
        self.times = (self.times.0.min(other.times.0), self.times.1.max(other.times.1));
        self.bounds = (self.bounds.0.min(other.bounds.0), self.bounds.1.max(other.bounds.1));
        self.difference = self.difference.max(other.difference);
        self.count = self.count.saturating_add(other.count);
    }
}

/// The distinct notes of an evaluation, in order of first occurrence.
#[derive(Debug, Default)]
pub(crate) struct Annotations {
    /// Index of each note in `entries`.
    indexes: HashMap<Note<'static>, usize, foldhash::fast::RandomState>,
    entries: Vec<Entry>,
    /// Warnings and infos received from other processes, already rendered as text.
    rendered: Vec<RenderedNote>,
}

/// A warning or info, in the form that is sent between processes.
#[derive(Debug)]
pub(crate) struct RenderedNote {
    pub(crate) text: String,
    pub(crate) is_warning: bool,
    pub(crate) span: Span,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    /// The part of the query that the warning or info refers to. If it is raised several times, the most recent
    /// position is kept.
    span: Span,
    repair: Option<Repair>,
    occurrences: usize,
}

impl Annotations {
    /// Adds a note about the part of the query at `span`.
    pub(crate) fn add(&mut self, note: Note<'_>, span: Span) {
        self.insert(note, span, None, 1);
    }

    /// Adds a note that the classic buckets of `metric` had to be made monotonic.
    pub(crate) fn add_repair(&mut self, metric: &str, span: Span, repair: Repair) {
        self.insert(Note::ForcedMonotonicity(metric.into()), span, Some(repair), 1);
    }

    /// Appends all notes of `other`, merging duplicates.
    pub(crate) fn merge(&mut self, mut other: Annotations) {
        self.rendered.append(&mut other.rendered);
        for (note, entry) in other.in_order() {
            self.insert(note, entry.span, entry.repair, entry.occurrences);
        }
    }

    /// Adds a note received from another process.
    pub(crate) fn add_rendered(&mut self, note: RenderedNote) {
        self.rendered.push(note);
    }

    /// Renders the notes for sending to another process. Returns `None` if there is a `StartOverlap` note, because the
    /// rendered form cannot carry that note's occurrence count.
    pub(crate) fn into_rendered(self) -> Option<Vec<(RenderedNote, Option<Repair>)>> {
        let render = |(note, entry): (Note<'_>, Entry)| {
            let text = match (&note, entry.repair) {
                (Note::StartOverlap(_), _) => return None,
                // Send only the metric name. The receiving process rebuilds the note from it and merges the summaries
                // of the bucket corrections.
                (Note::ForcedMonotonicity(metric), Some(_)) => metric.to_string(),
                _ => note.text(),
            };
            let (is_warning, span) = (note.is_warning(), entry.span);
            Some((RenderedNote { text, is_warning, span }, entry.repair))
        };
        self.in_order().map(render).collect()
    }

    fn insert(&mut self, note: Note<'_>, span: Span, repair: Option<Repair>, occurrences: usize) {
        // Shorten the lifetime of the map's `'static` keys, so that a borrowed note can be looked up without copying
        // it.
        let indexes: &HashMap<Note<'_>, usize, _> = &self.indexes;
        let Some(&index) = indexes.get(&note) else {
            self.indexes.insert(note.into_owned(), self.entries.len());
            self.entries.push(Entry {
                span,
                repair,
                occurrences,
            });
            return;
        };
        let entry = &mut self.entries[index];
        entry.span = span;
        entry.occurrences += occurrences;
        match (&mut entry.repair, repair) {
            (Some(known), Some(new)) => known.merge(new),
            (known @ None, new) => *known = new,
            (Some(_), None) => {}
        }
    }

    fn in_order(self) -> impl Iterator<Item = (Note<'static>, Entry)> {
        let mut notes: Vec<_> = self.indexes.into_iter().collect();
        notes.sort_unstable_by_key(|(_, index)| *index);
        notes.into_iter().map(move |(note, index)| (note, self.entries[index]))
    }

    /// Returns the warnings and the infos, each ending with its line and column in `query`.
    pub(crate) fn into_warnings(mut self, query: &str) -> (Vec<Warning>, Vec<Warning>) {
        let (mut warnings, mut infos) = (Vec::new(), Vec::new());
        let rendered = std::mem::take(&mut self.rendered).into_iter();
        let mut rendered: BTreeMap<String, RenderedNote> = rendered.map(|note| (note.text.clone(), note)).collect();
        for (note, mut entry) in self.in_order() {
            let text = note.text();
            if let Some(same) = rendered.remove(&text)
                && same.span.start > entry.span.start
            {
                entry.span = same.span;
            }
            let (line, column) = entry.span.line_col(query);
            let text = match entry.repair {
                Some(repair) => WarningKind::Summary.because(format!("{text}{repair} ({line}:{column})")),
                None if entry.occurrences > 1 && matches!(note, Note::StartOverlap(_)) => WarningKind::Summary
                    .because(format!("{text} ({} occurrences) ({line}:{column})", entry.occurrences)),
                None => WarningKind::Remark.because(format!("{text} ({line}:{column})")),
            };
            if note.is_warning() {
                warnings.push(text)
            } else {
                infos.push(text)
            }
        }
        for note in rendered.into_values() {
            let (line, column) = note.span.line_col(query);
            let texts = if note.is_warning { &mut warnings } else { &mut infos };
            texts.push(WarningKind::Remark.because(format!("{} ({line}:{column})", note.text)));
        }
        (warnings, infos)
    }
}

impl fmt::Display for Repair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (low, high) = (Shortest(self.bounds.0), Shortest(self.bounds.1));
        let (from, to) = (Moment(self.times.0), Moment(self.times.1));
        let difference = TwoDigits(self.difference);
        write!(
            f,
            ", from buckets {low} to {high}, with a max diff of {difference}, over {} samples",
            self.count
        )?;
        write!(f, " from {from} to {to}")
    }
}

/// Displays a float with two significant digits, like C's `%.2g`.
struct TwoDigits(f64);

impl fmt::Display for TwoDigits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.0.is_finite() {
            return Shortest(self.0).fmt(f);
        }
        let rounded: f64 = format!("{:.1e}", self.0).parse().unwrap_or(self.0);
        if rounded == 0.0 || (1e-4..100.0).contains(&rounded.abs()) {
            return write!(f, "{rounded}");
        }
        let text = format!("{rounded:e}");
        let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
        let exponent: i32 = exponent.parse().unwrap_or(0);
        let sign = if exponent < 0 { '-' } else { '+' };
        write!(f, "{digits}e{sign}{:02}", exponent.abs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ast::AggregateOp;

    #[test]
    fn notes_are_deduplicated_and_include_their_position() {
        let query = "sum(a)\n + rate(b[5m])";
        let mut notes = Annotations::default();
        notes.add(Note::NotCounterHistogram("b".into()), Span::new(15, 20));
        notes.add(Note::HistogramIgnored(AggregateOp::Max), Span::new(4, 5));
        let mut others = Annotations::default();
        others.add(Note::InvalidQuantile(f64::NAN.into()), Span::new(0, 1));
        others.add(Note::NotCounterHistogram(String::from("b").into()), Span::new(15, 20));
        others.add(
            Note::InvalidRatio {
                got: 1.1.into(),
                capped: 1,
            },
            Span::new(0, 1),
        );
        notes.merge(others);
        let (warnings, infos) = notes.into_warnings(query);
        let expected = [
            "PromQL warning: this native histogram metric is not a counter: \"b\" (2:9)",
            "PromQL warning: quantile value should be between 0 and 1, got NaN (1:1)",
            "PromQL warning: ratio value should be between -1 and 1, got 1.1, capping to 1 (1:1)",
        ];
        assert_eq!(warnings, expected);
        assert_eq!(infos, ["PromQL info: ignored histogram in max aggregation (1:5)"]);
    }

    #[test]
    fn notes_about_forced_bucket_monotonicity_are_merged_per_metric() {
        let mut notes = Annotations::default();
        let repair = Repair {
            times: (1000, 1000),
            bounds: (0.1, 10.0),
            difference: 3.0,
            count: 1,
        };
        notes.add_repair("m", Span::default(), repair);
        let later = Repair {
            times: (61_500, 61_500),
            bounds: (1.0, f64::INFINITY),
            difference: 123.0,
            count: 1,
        };
        notes.add_repair("m", Span::default(), later);
        let (_, infos) = notes.into_warnings("x");
        let expected = "for metric name \"m\", from buckets 0.1 to +Inf, with a max diff of 1.2e+02, over 2 samples \
                        from 1970-01-01T00:00:01Z to 1970-01-01T00:01:01.5Z (1:1)";
        assert!(infos[0].text.ends_with(expected), "{infos:?}");
    }
}
