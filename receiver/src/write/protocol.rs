//! The write protocols, and the steps that differ between them before samples are decoded.

use crate::{
    decode::{
        Counts,
        headers::{self, Refusal, Version},
    },
    senders::DOUBTFUL_BODY,
};
use formats::{
    Document, otlp,
    text::{influx, prometheus},
};
use http::{HeaderMap, header};
use model::{error::Fault, time::Timestamp};
use proto::compression::Encoding;

/// The protocol of a request body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol<'a> {
    /// Prometheus remote write; the headers select the version.
    RemoteWrite,
    /// An OTLP `ExportMetricsServiceRequest` in protobuf.
    Otlp,
    /// An OTLP `ExportMetricsServiceRequest` in JSON.
    OtlpJson,
    /// Prometheus or OpenMetrics text.
    Text {
        /// The query string of the URL.
        query: &'a str,
    },
    /// Influx line protocol.
    Influx {
        /// The query string of the URL.
        query: &'a str,
    },
    /// The JSON lines of VictoriaMetrics.
    JsonLines {
        /// The query string of the URL.
        query: &'a str,
    },
}

/// The request details and settings that a decoder needs besides the body.
pub(super) struct Context<'a> {
    pub(super) headers: &'a HeaderMap,
    pub(super) received: Timestamp,
    pub(super) options: &'a otlp::Options,
    pub(super) decoded_bytes_max: usize,
}

impl Protocol<'_> {
    /// The version of remote write whose rules apply.
    #[inline]
    pub(super) fn version(self, headers: &HeaderMap) -> Result<Version, Refusal> {
        match self {
            Self::RemoteWrite => headers::version(headers),
            _ => Ok(Version::V1),
        }
    }

    /// Returns this protocol's value for the `version` label of the request metrics.
    pub(super) fn name(self, version: Version) -> &'static str {
        match self {
            Self::RemoteWrite => version.as_str(),
            Self::Otlp | Self::OtlpJson => "otlp",
            Self::Text { .. } => "text",
            Self::Influx { .. } => "influx",
            Self::JsonLines { .. } => "json",
        }
    }

    /// Returns the body's compression. Without a header, remote write is snappy; other protocols are uncompressed, or
    /// gzip if the body starts with its magic bytes.
    #[inline]
    pub(super) fn encoding(self, headers: &HeaderMap, body: &[u8]) -> Result<Encoding, Refusal> {
        Ok(match headers::encoding(headers)? {
            Encoding::Unstated if self != Self::RemoteWrite && body.starts_with(b"\x1f\x8b") => Encoding::Gzip,
            Encoding::Unstated if self != Self::RemoteWrite => Encoding::Identity,
            stated => stated,
        })
    }

    /// An estimate of the memory that [`Self::open`] needs for a body of `len` bytes.
    pub(super) fn opening_bytes(self, len: usize) -> usize {
        match self {
            Self::Otlp | Self::OtlpJson => len / 2,
            Self::RemoteWrite | Self::Text { .. } | Self::Influx { .. } | Self::JsonLines { .. } => 0,
        }
    }

    /// Creates the decoder for a decompressed body (`None` for remote write), and returns it with the memory that it
    /// uses.
    pub(super) fn open<'a>(
        self,
        body: &'a [u8],
        transcoded: &'a mut Vec<u8>,
        context: &Context<'a>,
    ) -> Result<(Option<Document<'a>>, usize), Fault> {
        let now = context.received;
        let otlp = |body, more: usize| {
            let document = otlp::Document::new(body, context.options, now)?;
            let bytes = document.bytes() + more;
            Ok((Some(Document::Otlp(Box::new(document))), bytes))
        };
        match self {
            Self::RemoteWrite => Ok((None, 0)),
            Self::Otlp => otlp(body, 0),
            Self::OtlpJson => {
                otlp::json::transcode(body, transcoded, context.decoded_bytes_max)?;
                otlp(transcoded, transcoded.len())
            }
            Self::Text { query } => {
                let document = prometheus::Document::new(body, &content_type(context.headers), query, now)?;
                Ok((Some(Document::Prometheus(document)), 0))
            }
            Self::JsonLines { query } => Ok((Some(Document::json_lines(body, query)?), 0)),
            Self::Influx { query } => Ok((Some(Document::Influx(influx::Document::new(body, query, now)?)), 0)),
        }
    }
}

/// Returns the warning for a text body that was read to its end, if it may not be what its sender meant.
pub(super) fn warning(document: &Document<'_>, counts: &Counts, body: &[u8]) -> Option<(&'static str, String)> {
    let text = match document {
        Document::Otlp(_) => return None,
        // Influx clients test their connection with an empty write.
        Document::Influx(_) if body.trim_ascii().is_empty() => return None,
        _ if counts.seen == 0 && counts.skipped_strings > 0 => "nothing was stored: all fields are strings",
        _ if counts.seen == 0 => "nothing was stored: the body has no samples",
        Document::Influx(lines) if lines.has_doubtful_tag() => {
            "a tag value with = after an escaped comma is stored as one value; escape = in it, and end no value with a backslash"
        }
        Document::Prometheus(page) if page.lacks_eof() => "the OpenMetrics body lacks # EOF and may be truncated",
        _ => return None,
    };
    Some((DOUBTFUL_BODY, text.to_owned()))
}

/// The content type in lower case; empty if there is none.
fn content_type(headers: &HeaderMap) -> String {
    let value = headers.get(header::CONTENT_TYPE);
    String::from_utf8_lossy(value.map_or(&[][..], |value| value.as_bytes())).to_ascii_lowercase()
}

/// The content type in lower case and without parameters.
pub(crate) fn media_type(headers: &HeaderMap) -> String {
    content_type(headers)
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_owned()
}
