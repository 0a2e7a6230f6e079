//! Responses to writes. Senders keep, drop or retry data by the status code.
//!
//! 204: all stored. 400: some samples can never be accepted, and the rest are stored (409 for vmagent with zstd). 415:
//! unsupported encoding or message type. 503 with `Retry-After`: retry. 413, except for remote write: too large. Other
//! codes are avoided, because some senders drop data on them and others retry for ever.

use super::{outcome::Written, protocol::Protocol};
use crate::decode::headers::{Version, gives_up_zstd};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use model::env::Rng;
use std::time::Duration;

/// Longest text of an answer. Prometheus reads 1,024 bytes of it.
const TEXT_BYTES_MAX: usize = 8 << 10;

const SAMPLES_WRITTEN: HeaderName = HeaderName::from_static("x-prometheus-remote-write-samples-written");
const HISTOGRAMS_WRITTEN: HeaderName = HeaderName::from_static("x-prometheus-remote-write-histograms-written");
const EXEMPLARS_WRITTEN: HeaderName = HeaderName::from_static("x-prometheus-remote-write-exemplars-written");

/// The answer to a write, before it becomes HTTP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteAnswer {
    /// The status code.
    pub status: StatusCode,
    /// Headers of the answer.
    pub headers: HeaderMap,
    /// Plain text; empty on success.
    pub body: String,
    /// Whether what is not named as refused is stored.
    pub is_partial: bool,
}

impl WriteAnswer {
    /// Everything is stored.
    pub(crate) fn stored() -> Self {
        Self {
            status: StatusCode::NO_CONTENT,
            headers: HeaderMap::new(),
            body: String::new(),
            is_partial: false,
        }
    }

    /// Something is wrong with the request, in words.
    pub(crate) fn refused(status: StatusCode, mut text: String) -> Self {
        if text.len() > TEXT_BYTES_MAX {
            text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        }
        let mut headers = HeaderMap::new();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("text/plain; charset=utf-8"),
        );
        // The text shows labels as sent; no browser is to take them for a page.
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        text.push('\n');
        Self {
            status,
            headers,
            body: text,
            is_partial: false,
        }
    }

    /// Not now. `retry_after` is stretched at random to up to twice, so that senders do not come back all at once.
    pub(crate) fn unavailable(text: String, retry_after: Duration, rng: &dyn Rng) -> Self {
        let mut answer = Self::refused(StatusCode::SERVICE_UNAVAILABLE, text);
        let least = retry_after.as_secs_f64().ceil().clamp(1.0, 3_600.0) as u64;
        let seconds = least + rng.next_u64() % (least + 1);
        answer.headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        answer
    }

    /// Remote write has no 413: some of its senders retry it for ever.
    #[inline]
    pub(crate) fn in_terms_of(mut self, protocol: Protocol<'_>) -> Self {
        if self.status == StatusCode::PAYLOAD_TOO_LARGE && protocol == Protocol::RemoteWrite {
            self.status = StatusCode::BAD_REQUEST;
        }
        self
    }

    /// Puts another code in the place of 400 for who would misunderstand it.
    pub(crate) fn understood_by(mut self, sender: &HeaderMap) -> Self {
        if self.status == StatusCode::BAD_REQUEST && gives_up_zstd(sender) {
            self.status = StatusCode::CONFLICT;
        }
        self
    }

    /// Adds how much was written, which 2.0 wants on every answer, and which on a 1.0 answer would be taken for 2.0.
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
