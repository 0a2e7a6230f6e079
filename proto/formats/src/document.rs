//! A common interface to the Prometheus text, Influx and OTLP decoders.

use crate::{
    otlp,
    sink::{Locator, Series, Sink},
    text::{self, influx, json, prometheus},
};

/// A request body and how to read it. Bodies must be shorter than 4 GiB.
pub enum Document<'a> {
    /// Prometheus or OpenMetrics text.
    Prometheus(prometheus::Document<'a>),
    /// The JSON lines of VictoriaMetrics.
    Json(json::Lines<'a>),
    /// Influx line protocol.
    Influx(influx::Document<'a>),
    /// OTLP metrics in protobuf.
    Otlp(Box<otlp::Document<'a>>),
}

/// A position in a [`Document`].
#[derive(Default)]
pub struct Cursor {
    prometheus: prometheus::Cursor,
    influx: influx::Cursor,
    json: json::Cursor,
    otlp: otlp::Cursor,
}

impl<'a> Document<'a> {
    /// Creates a decoder for the JSON lines of VictoriaMetrics. `query` is the URL's query string.
    pub fn json_lines(body: &'a [u8], query: &str) -> Result<Self, String> {
        json::Lines::new(body, query).map(Self::Json)
    }

    /// Sets how the `_created` lines of OpenMetrics are handled.
    #[must_use]
    pub fn with_created(mut self, created: prometheus::Created) -> Self {
        if let Self::Prometheus(document) = &mut self {
            document.read_created_as(created);
        }
        self
    }

    /// Passes samples to `sink` until it is full, and returns whether more remain. An error means that the whole body
    /// is invalid.
    pub fn fill(&self, cursor: &mut Cursor, sink: &mut impl Sink) -> Result<bool, String> {
        match self {
            Self::Prometheus(document) => Ok(document.fill(&mut cursor.prometheus, sink)),
            Self::Json(lines) => Ok(lines.fill(&mut cursor.json, sink)),
            Self::Influx(document) => Ok(document.fill(&mut cursor.influx, sink)),
            Self::Otlp(document) => document.fill(&mut cursor.otlp, sink).map_err(|error| error.to_string()),
        }
    }

    /// Decodes the labels and metadata of the series at `locator` and passes them to `read`. An error means that only
    /// this series is invalid.
    pub fn series<R>(&self, locator: Locator, read: impl FnOnce(Series<'_>) -> R) -> Result<R, String> {
        match self {
            Self::Prometheus(document) => document.series(locator, read),
            Self::Json(lines) => lines.series(locator, read),
            Self::Influx(document) => document.series(locator, read),
            Self::Otlp(document) => document.series(locator, read),
        }
    }

    /// Returns the 1-based line number of the series at `locator`, or `None` for OTLP. Scans the body up to that line.
    pub fn line(&self, locator: Locator) -> Option<usize> {
        let body = match self {
            Self::Prometheus(document) => document.body,
            Self::Json(lines) => lines.body,
            Self::Influx(document) => document.body,
            Self::Otlp(_) => return None,
        };
        Some(text::line_number(body, locator.offset as usize))
    }

    /// Returns an id for the OTLP data point that a series came from. All series of one classic histogram point share
    /// it. Returns `None` for `target_info`, which comes from no point, and for other formats.
    pub fn data_point(&self, locator: Locator) -> Option<u32> {
        (matches!(self, Self::Otlp(_)) && locator.detail != otlp::TARGET_INFO).then_some(locator.offset)
    }
}
