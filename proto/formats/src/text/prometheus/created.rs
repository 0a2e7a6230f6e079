//! Start timestamps from the `_created` lines of OpenMetrics 1.0, each of which follows the samples that it describes.

use super::{Comment, Content, Document, Written, comment, labels, numbers, split};
use crate::text::{line_end, skip_blanks};
use model::{label::METRIC_NAME, metadata::MetricType, time::Timestamp};

/// How a `_created` line of a counter, histogram or summary is stored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Created {
    /// Store the line as an ordinary sample.
    #[default]
    Sample,
    /// Use the line's value as the start timestamp of the samples before it.
    Start,
    /// Store the line as a sample and also use its value as the start timestamp.
    SampleAndStart,
}

/// The sorted labels that the series of one counter, histogram or summary share.
type Identity = Vec<(Vec<u8>, Vec<u8>)>;

#[derive(Default)]
pub(super) struct Lookahead {
    /// The name and type of the current metric family, if metrics of that type have start timestamps.
    family: Option<(Vec<u8>, MetricType)>,
    /// The offset up to which the body has been searched for `_created` lines, so that no line is searched twice.
    searched: usize,
    /// The labels and timestamp of the `_created` line that the last search found, if any.
    found: Option<(Identity, Timestamp)>,
}

impl Lookahead {
    pub(super) fn comment(&mut self, line: &[u8]) {
        if let Ok(Some(Comment {
            family,
            content: Content::Type(kind),
        })) = comment(line)
        {
            let has_starts = matches!(kind, MetricType::Counter | MetricType::Histogram | MetricType::Summary);
            // In the Prometheus text format, unlike OpenMetrics, a counter's family name includes `_total`.
            self.family = has_starts.then(|| (family.strip_suffix(b"_total").unwrap_or(&family).to_vec(), kind));
        }
    }

    /// Returns the labels of a sample line without the name, `le` and `quantile`, and whether it is a `_created` line.
    /// Returns `None` if the line is not in the current family.
    fn identify(&self, line: &[u8]) -> Option<(Identity, bool)> {
        let (family, kind) = self.family.as_ref()?;
        let (mut identity, mut is_created) = (Identity::new(), None);
        for (name, value) in labels(line).ok()?.0 {
            match (&*name, kind) {
                (name, _) if name == METRIC_NAME.as_bytes() => {
                    is_created = Some(value.strip_prefix(&family[..])? == b"_created");
                }
                (b"le", MetricType::Histogram) | (b"quantile", MetricType::Summary) => {}
                _ => identity.push((name.into_owned(), value.into_owned())),
            }
        }
        identity.sort_unstable();
        Some((identity, is_created?))
    }

    /// Returns the start timestamp for the line at `offset`, or 0 if unknown. Returns `None` for a `_created` line that
    /// is not stored as a sample.
    pub(super) fn start(&mut self, document: &Document<'_>, offset: usize, line: &[u8]) -> Option<Timestamp> {
        let Some((identity, is_created)) = self.identify(line) else {
            return Some(0);
        };
        if is_created {
            // Treat an invalid `_created` line as a sample, so that it is rejected with an error.
            return (document.created != Created::Start || start_in(line).is_none()).then_some(0);
        }
        if offset >= self.searched {
            self.search(document.body, offset);
        }
        let found = self.found.as_ref().filter(|(own, _)| *own == identity);
        Some(found.map_or(0, |(_, start)| *start))
    }

    /// Finds the next `_created` line before the next comment.
    fn search(&mut self, body: &[u8], from: usize) {
        (self.searched, self.found) = (from, None);
        while self.searched < body.len() {
            let end = line_end(body, self.searched);
            let line = skip_blanks(&body[self.searched..end]);
            self.searched = end + 1;
            if line.starts_with(b"#") {
                return;
            }
            if let Some((identity, true)) = self.identify(line) {
                self.found = start_in(line).map(|start| (identity, start));
                return;
            }
        }
    }
}

/// Parses the value of a `_created` line as a timestamp, truncated to milliseconds as in Prometheus.
fn start_in(line: &[u8]) -> Option<Timestamp> {
    match numbers(split(line, line.contains(&b'#')).ok()?.numbers).ok()?.value {
        Written::Float(seconds) if seconds.is_finite() => Some((seconds * 1000.0) as Timestamp),
        _ => None,
    }
}
