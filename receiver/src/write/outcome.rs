//! Accumulates the stored and rejected samples of a request, batch by batch, for its response.

use super::WriteRequest;
use crate::{
    decode::{Counts, Request, Slice, columns},
    rejections::Rejections,
};
use model::push::{SampleKind, WriteOutcome};
use model::time::{SECONDS, Timestamp};
use model::verdict::{Reason, Verdict};

/// Stored samples by kind, including duplicates.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Written {
    pub(crate) floats: u64,
    pub(crate) histograms: u64,
    pub(crate) exemplars: u64,
}

/// The counts and rejections accumulated over one request.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    pub(crate) written: Written,
    pub(crate) rejections: Rejections,
    pub(crate) counts: Counts,
    pub(crate) stale_references: u64,
    /// The tenant of the request, if it was processed to its end.
    pub(crate) tenant: Option<model::tenant::Tenant>,
    /// The timestamp of the request's last sample.
    pub(crate) last_sample: Option<Timestamp>,
    /// When the request arrived.
    pub(crate) received: Timestamp,
    /// Number of OTLP data points in the request.
    pub(crate) points: u64,
    /// The reason and text of a warning about a request that was accepted.
    pub(crate) warning: Option<(&'static str, String)>,
    /// Whether the body is empty, as that of a probe is. Refusing such a request loses no sample.
    pub(crate) has_no_body: bool,
}

impl Tally {
    /// Returns the empty tally of `request`.
    #[inline]
    pub(crate) fn of(request: &WriteRequest) -> Self {
        Self {
            has_no_body: request.body.is_empty(),
            ..Self::default()
        }
    }

    /// Adds a slice's decoding counters.
    pub(crate) fn add_counts(&mut self, counts: Counts) {
        let sum = &mut self.counts;
        sum.seen += counts.seen;
        sum.dropped_exemplars += counts.dropped_exemplars;
        sum.dropped_metadata += counts.dropped_metadata;
        sum.skipped_strings += counts.skipped_strings;
        sum.own_fields += counts.own_fields;
        sum.foreign_fields += counts.foreign_fields;
        sum.hits += counts.hits;
        sum.misses += counts.misses;
        for (sum, dropped) in sum.dropped.iter_mut().zip(counts.dropped) {
            *sum += dropped;
        }
        sum.elsewhere += counts.elsewhere;
    }

    /// Returns the written counts to report to the sender. They include samples dropped by relabelling, since the drop
    /// is intentional and a sender would alert on missing samples.
    pub(crate) fn reported_counts(&self) -> Written {
        let [floats, histograms, exemplars] = self.counts.dropped;
        Written {
            floats: self.written.floats + floats,
            histograms: self.written.histograms + histograms,
            exemplars: self.written.exemplars + exemplars,
        }
    }

    /// Adds the written and rejected samples of a pushed slice to the tally. Series whose references the sink did not
    /// know are excluded, because they are counted when resent.
    pub(crate) fn settle(&mut self, slice: &Slice, outcome: &WriteOutcome, request: &Request<'_>) {
        let batch = &slice.batch;
        let last = batch.floats.last().map(|sample| sample.at);
        self.last_sample = last
            .or(batch.histograms.last().map(|sample| sample.at))
            .or(self.last_sample);
        let mut written = Written {
            floats: batch.floats.len() as u64,
            histograms: batch.histograms.len() as u64,
            exemplars: batch.exemplars.len() as u64,
        };
        for series in &outcome.unknown {
            if (*series as usize) < batch.series.len() {
                let [floats, histograms, exemplars] =
                    columns(batch, *series as usize).map(|column| column.len() as u64);
                written.floats -= floats;
                written.histograms -= histograms;
                written.exemplars -= exemplars;
            }
        }
        for exception in &outcome.exceptions {
            let Verdict::Rejected(reason) = exception.verdict else {
                continue;
            };
            let index = exception.sample as usize;
            let (count, at) = match exception.kind {
                SampleKind::Float => (&mut written.floats, batch.floats.get(index).map(|sample| sample.at)),
                SampleKind::Histogram => (
                    &mut written.histograms,
                    batch.histograms.get(index).map(|sample| sample.at),
                ),
                SampleKind::Exemplar => (
                    &mut written.exemplars,
                    batch.exemplars.get(index).map(|sample| sample.at),
                ),
            };
            *count = count.saturating_sub(1);
            if exception.kind == SampleKind::Exemplar && request.exemplars_never_fail() {
                self.counts.dropped_exemplars += 1;
                continue;
            }
            if reason == Reason::SeriesLimit {
                self.rejections
                    .limited_tenant
                    .get_or_insert_with(|| batch.tenant.clone());
            }
            let series = slice.origins.get(exception.series as usize);
            request.reject(series, (reason, 1, at), &mut self.rejections, || {
                let labels = series.map_or_else(String::new, |origin| request.describe(origin));
                rejection_message(reason, &labels, at)
            });
        }
        self.written.floats += written.floats;
        self.written.histograms += written.histograms;
        self.written.exemplars += written.exemplars;
    }
}

/// Describes a rejection, with a hint if its cause is not obvious without knowing the settings.
fn rejection_message(reason: Reason, labels: &str, at: Option<Timestamp>) -> String {
    match reason {
        Reason::TooOld if at.is_some_and(|at| SECONDS.contains(&at)) => {
            format!("{reason}: its timestamp seems to be in seconds, not milliseconds, for series {labels}")
        }
        Reason::TooOld => format!(
            "{reason} for series {labels}: the retention and --write.out-of-order-window set how old a sample may be"
        ),
        _ => format!("{reason} for series {labels}"),
    }
}
