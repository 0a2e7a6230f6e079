//! A batch built from a subset of another batch's series, with the mapping needed to report its outcome for the
//! original batch.

use super::value::Sample;
use crate::decode::columns;
use model::{
    push::{Exception, SampleKind, SeriesId, WriteBatch, WriteOutcome},
    verdict::Verdict,
};

pub(super) struct Part {
    pub(super) batch: WriteBatch,
    /// For each series, its index in the original batch.
    pub(super) origins: Vec<u32>,
}

impl Part {
    /// An empty part with the metadata of `whole` and room for `len` series.
    pub(super) fn of(whole: &WriteBatch, len: usize) -> Self {
        let batch = WriteBatch {
            tenant: whole.tenant.clone(),
            series: Vec::with_capacity(len),
            floats: Vec::with_capacity(len),
            metadata: whole.metadata.clone(),
            ..WriteBatch::default()
        };
        let origins = Vec::with_capacity(len);
        Self { batch, origins }
    }

    /// Adds series `index` of `whole` with its own samples.
    pub(super) fn copy(&mut self, whole: &WriteBatch, index: u32, id: SeriesId) {
        Sample::all_of(whole, index as usize).for_each(|sample| sample.append_to(&mut self.batch));
        self.finish(whole, index, id);
    }

    /// Ends a series whose samples were appended, with the exemplars of series `index` of `whole`.
    #[inline]
    pub(super) fn finish(&mut self, whole: &WriteBatch, index: u32, id: SeriesId) {
        if !whole.exemplars.is_empty() {
            let [_, _, exemplars] = columns(whole, index as usize);
            self.batch.exemplars.extend_from_slice(&whole.exemplars[exemplars]);
        }
        self.batch.finish_series(id);
        self.origins.push(index);
    }

    /// Adds the exceptions of `outcome` to `merged`, with their indices translated to those of the original batch
    /// `whole`. A total may be preceded by a baseline or a marker. The verdict on a series' last sample is reported for
    /// the original sample, and verdicts on its other samples are dropped.
    pub(super) fn translate(&self, whole: &WriteBatch, outcome: &WriteOutcome, merged: &mut WriteOutcome) {
        for exception in &outcome.exceptions {
            let Some(&series) = self.origins.get(exception.series as usize) else {
                continue;
            };
            let [floats, histograms, exemplars] = columns(&self.batch, exception.series as usize);
            let sample = exception.sample as usize;
            let is_last = match exception.kind {
                SampleKind::Float => sample + 1 == floats.end && histograms.is_empty(),
                SampleKind::Histogram => sample + 1 == histograms.end,
                SampleKind::Exemplar => false,
            };
            if *exception == overlap_notice(exception.series) {
                merged.exceptions.push(overlap_notice(series));
            } else if is_last {
                merged.exceptions.push(exception_of(whole, series, exception.verdict));
            } else if exception.kind == SampleKind::Exemplar && exemplars.contains(&sample) {
                let sample = (columns(whole, series as usize)[2].start + sample - exemplars.start) as u32;
                merged.exceptions.push(Exception {
                    series,
                    sample,
                    ..*exception
                });
            }
        }
    }
}

/// Returns an exception that applies `verdict` to the only sample of series `series` in `batch`.
pub(super) fn exception_of(batch: &WriteBatch, series: u32, verdict: Verdict) -> Exception {
    let [floats, histograms, _] = columns(batch, series as usize);
    let (kind, sample) = match floats.is_empty() {
        true => (SampleKind::Histogram, histograms.start as u32),
        false => (SampleKind::Float, floats.start as u32),
    };
    Exception {
        series,
        sample,
        kind,
        verdict,
    }
}

/// Returns the entry by which an outcome reports that deltas of `series` overlap. It names no sample and rejects
/// nothing.
pub(crate) fn overlap_notice(series: u32) -> Exception {
    Exception {
        series,
        sample: u32::MAX,
        kind: SampleKind::Exemplar,
        verdict: Verdict::Duplicate,
    }
}
