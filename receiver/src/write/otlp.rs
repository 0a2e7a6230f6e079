//! The steps of a write that only OTLP has: delta totals, merged resources, and requests sent to the wrong URL.

use super::{Receiver, Stop, outcome::Tally};
use crate::{
    decode::{Request, Slice},
    deltas::{Totals, overlap_notice},
    resources::{MERGED_RESOURCES, MERGED_WARNING},
    senders::OVERLAPPING_DELTAS,
};
use formats::{Document, otlp};
use futures::future::BoxFuture;
use http::StatusCode;
use model::{
    push::{PushError, SeriesId, WriteOutcome},
    time::Timestamp,
};
use std::sync::Arc;

const OVERLAP_WARNING: &str = "deltas overlap in time, so several workers write one series; all are added to its total, \
    but irate can be far too high; give each worker its own service.instance.id";

fn document<'a>(request: &Request<'a>) -> Option<&'a otlp::Document<'a>> {
    match request.document {
        Some(Document::Otlp(document)) => Some(document),
        _ => None,
    }
}

impl Receiver {
    /// The running totals of OTLP deltas.
    pub fn totals(&self) -> &Arc<Totals> {
        &self.totals
    }

    /// Pushes the batch of a slice. If the request has OTLP deltas, the batch goes through `Totals`, which converts
    /// them to running totals.
    #[inline]
    pub(super) fn push_batch<'a>(
        &'a self,
        slice: &'a Slice,
        request: &Request<'_>,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        let Some(document) = document(request).filter(|document| document.has_deltas()) else {
            return self.push.push(&slice.batch, received);
        };
        let fingerprints = document.fingerprints(slice.origins.iter().map(|origin| origin.locator()));
        Box::pin(self.totals.push(&slice.batch, fingerprints, received))
    }

    /// Records which OTLP resource wrote each series that was pushed with its labels, to detect resources that share a
    /// series. Also adds any warning of overlapping deltas to the tally.
    #[inline]
    pub(super) fn note_resources(
        &self,
        slice: &Slice,
        outcome: &WriteOutcome,
        request: &Request<'_>,
        now: Timestamp,
        tally: &mut Tally,
    ) {
        let Some(document) = document(request) else { return };
        let overlap = outcome
            .exceptions
            .iter()
            .find(|one| **one == overlap_notice(one.series));
        if let Some(origin) = overlap.and_then(|notice| slice.origins.get(notice.series as usize)) {
            let text = format!("{OVERLAP_WARNING}; example: {:.200}", request.describe(origin));
            tally.warning = Some((OVERLAPPING_DELTAS, text));
        }
        for (series, reference) in &outcome.refs {
            if let Some(origin) = slice.origins.get(*series as usize)
                && let Some((resource, is_delta)) = document.resource_of(origin.locator())
            {
                // References of delta series come from a separate numbering, so flip their bits to keep them distinct
                // from those of ordinary series.
                let series = if is_delta { !reference.0 } else { reference.0 };
                let describe = || request.describe(origin);
                self.resources
                    .note(&slice.batch.tenant, (series, resource), now, describe);
            }
        }
        if self.push.is_relaying() {
            self.note_relayed_resources(slice, document, request, now);
        }
    }

    /// Records one series of each resource by its labels. A relayed series has no reference, and recording every such
    /// series in every request would displace the other records.
    fn note_relayed_resources(
        &self,
        slice: &Slice,
        document: &otlp::Document<'_>,
        request: &Request<'_>,
        now: Timestamp,
    ) {
        let mut last = None;
        for (series, origin) in slice.batch.series.iter().zip(&slice.origins) {
            if let SeriesId::New(labels) = &series.id
                && let Some((resource, _)) = document.resource_of(origin.locator())
                && last.replace(resource) != Some(resource)
            {
                let (key, describe) = ((labels.stable_hash(), resource), || request.describe(origin));
                self.resources.note(&slice.batch.tenant, key, now, describe);
            }
        }
    }

    /// Adds the OTLP data point count and any merged-resources warning to the tally, once the whole request has been
    /// read.
    #[inline]
    pub(super) fn finish_otlp(&self, request: &Request<'_>, tally: &mut Tally) {
        if let Some((document, tenant)) = document(request).zip(tally.tenant.as_ref()) {
            tally.points = document.points_read();
            if let Some(text) = self.resources.check(tenant, document.resources(), tally.received) {
                // The example in the warning may be a series outside the selector.
                let text = request.filter.map_or(text, |_| MERGED_WARNING.to_owned());
                tally.warning = Some((MERGED_RESOURCES, text));
            }
        }
    }
}

/// Replaces the error of a failed remote write request with a clear message if `body` is actually OTLP.
#[cold]
pub(super) fn explain_misdirected(stop: Stop, body: &[u8]) -> Stop {
    let text = || "the body is OTLP, not remote write; send it to /v1/metrics".into();
    match stop {
        Stop::Refused(status, _) if status != StatusCode::PAYLOAD_TOO_LARGE && otlp::is_export(body) => {
            Stop::Refused(status, text())
        }
        Stop::Unsupported(header, _) if otlp::is_export(body) => Stop::Unsupported(header, text()),
        stop => stop,
    }
}
