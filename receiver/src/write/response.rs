//! Responses to writes. Senders keep, drop or retry data by the status code.
//!
//! 204: all stored. 400: some samples can never be accepted, and the rest are stored (409 for vmagent with zstd). 415:
//! unsupported encoding or content type. 503 with `Retry-After`: retry. 413, except for remote write: too large. Other
//! codes are avoided, because some senders drop data on them and others retry for ever.

use super::{outcome::Written, protocol::Protocol};
use crate::decode::headers::{Negotiated, Version, encoding, is_vmagent_zstd};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use model::{
    env::Rng,
    error::{ErrorKind, Fault, KIND_HEADER},
};
use std::time::Duration;

/// Maximum length of a response body, in bytes. Prometheus reads the first 1,024.
const TEXT_BYTES_MAX: usize = 8 << 10;

const SAMPLES_WRITTEN: HeaderName = HeaderName::from_static("x-prometheus-remote-write-samples-written");
const HISTOGRAMS_WRITTEN: HeaderName = HeaderName::from_static("x-prometheus-remote-write-histograms-written");
const EXEMPLARS_WRITTEN: HeaderName = HeaderName::from_static("x-prometheus-remote-write-exemplars-written");

/// The response to a write, before conversion to HTTP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteResponse {
    /// The status code.
    pub status: StatusCode,
    /// The response headers.
    pub headers: HeaderMap,
    /// The plain-text body; empty on success.
    pub body: String,
    /// Whether this is a partial write: all samples not reported as rejected are stored.
    pub is_partial: bool,
    /// The cause of a failure.
    pub kind: ErrorKind,
}

impl WriteResponse {
    /// Returns the 204 response: all samples are stored.
    pub(crate) fn stored() -> Self {
        Self {
            status: StatusCode::NO_CONTENT,
            headers: HeaderMap::new(),
            body: String::new(),
            kind: ErrorKind::Other,
            is_partial: false,
        }
    }

    /// Returns an error response with a plain-text message.
    pub(crate) fn refused(status: StatusCode, fault: impl Into<Fault>) -> Self {
        let Fault { mut text, mut kind, .. } = fault.into();
        if (status, kind) == (StatusCode::PAYLOAD_TOO_LARGE, ErrorKind::Other) {
            kind = ErrorKind::TooLarge;
        }
        if text.len() > TEXT_BYTES_MAX {
            text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        }
        let mut headers = HeaderMap::new();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("text/plain; charset=utf-8"),
        );
        // The text echoes labels from the request, so browsers must not interpret it as HTML.
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.insert(KIND_HEADER, HeaderValue::from_static(kind.id()));
        text.push('\n');
        Self {
            status,
            headers,
            body: text,
            kind,
            is_partial: false,
        }
    }

    /// Returns a 415 that lists the supported values of `header`.
    pub(crate) fn unsupported(header: Negotiated, fault: Fault) -> Self {
        let mut reply = Self::refused(StatusCode::UNSUPPORTED_MEDIA_TYPE, fault);
        reply.headers.extend([header.offer()]);
        reply
    }

    /// Returns a 503. `retry_after` is jittered by up to a factor of two, so that senders do not all retry at once.
    pub(crate) fn unavailable(fault: impl Into<Fault>, retry_after: Duration, rng: &dyn Rng) -> Self {
        let mut reply = Self::refused(StatusCode::SERVICE_UNAVAILABLE, fault);
        let least = retry_after.as_secs_f64().ceil().clamp(1.0, 3_600.0) as u64;
        let seconds = least + rng.next_u64() % (least + 1);
        reply.headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        reply
    }

    /// Maps 413 to 400 for remote write, since some of its senders retry a 413 forever.
    #[inline]
    pub(crate) fn for_protocol(mut self, protocol: Protocol<'_>) -> Self {
        if self.status == StatusCode::PAYLOAD_TOO_LARGE && protocol == Protocol::RemoteWrite {
            self.status = StatusCode::BAD_REQUEST;
        }
        self
    }

    /// Maps 400 to 409 for senders that would misinterpret a 400. A 415 for the content type also lists the encodings
    /// if the sender's is unsupported too.
    pub(crate) fn for_sender(mut self, sender: &HeaderMap) -> Self {
        if self.status == StatusCode::BAD_REQUEST && is_vmagent_zstd(sender) {
            self.status = StatusCode::CONFLICT;
        }
        if self.status == StatusCode::UNSUPPORTED_MEDIA_TYPE && encoding(sender).is_err() {
            let (name, value) = Negotiated::Encoding.offer();
            self.headers.insert(name, value);
        }
        self
    }

    /// Adds the written-count headers. Remote write 2.0 requires them on every response, and on a 1.0 response they
    /// would signal 2.0.
    pub(crate) fn with_written(mut self, version: Version, written: Written) -> Self {
        if version == Version::V2 {
            self.headers.insert(SAMPLES_WRITTEN, HeaderValue::from(written.floats));
            self.headers
                .insert(HISTOGRAMS_WRITTEN, HeaderValue::from(written.histograms));
            self.headers
                .insert(EXEMPLARS_WRITTEN, HeaderValue::from(written.exemplars));
        }
        self
    }
}
