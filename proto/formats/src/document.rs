//! A common interface to the Prometheus text, Influx and OTLP decoders.

use crate::{
    otlp,
    sink::{Locator, Series, Sink},
    text::{self, influx, prometheus},
};

/// A request body and how to read it. Bodies must be shorter than 4 GiB.
pub enum Document<'a> {
    /// Prometheus or OpenMetrics text.
    Prometheus(prometheus::Document<'a>),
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
    otlp: otlp::Cursor,
}

impl Document<'_> {
    /// Sets how the `_created` lines of OpenMetrics are handled.
    #[must_use]
    pub fn with_created(mut self, created: prometheus::Created) -> Self {
        if let Self::Prometheus(document) = &mut self {
            document.read_created_as(created);
        }
        self
    }

    /// Gives samples to `sink` until it is full, and returns whether more follow. An error concerns the whole body.
    pub fn fill(&self, cursor: &mut Cursor, sink: &mut impl Sink) -> Result<bool, String> {
        match self {
            Self::Prometheus(document) => Ok(document.fill(&mut cursor.prometheus, sink)),
            Self::Influx(document) => Ok(document.fill(&mut cursor.influx, sink)),
            Self::Otlp(document) => document.fill(&mut cursor.otlp, sink).map_err(|error| error.to_string()),
        }
    }

    /// Decodes the series at `locator` and passes it to `read`. An error concerns this series only.
    pub fn series<R>(&self, locator: Locator, read: impl FnOnce(Series<'_>) -> R) -> Result<R, String> {
        match self {
            Self::Prometheus(document) => document.series(locator, read),
            Self::Influx(document) => document.series(locator, read),
            Self::Otlp(document) => document.series(locator, read),
        }
    }

    /// The line of a series in a text format, counted from 1. Takes time in proportion to its offset.
    pub fn line(&self, locator: Locator) -> Option<usize> {
        let body = match self {
            Self::Prometheus(document) => document.body,
            Self::Influx(document) => document.body,
            Self::Otlp(_) => return None,
        };
        Some(text::line_number(body, locator.offset as usize))
    }

    /// Identifies the OTLP data point that a series came from. A classic histogram has many series per point, and
    /// `target_info` has no point.
    pub fn data_point(&self, locator: Locator) -> Option<u32> {
        (matches!(self, Self::Otlp(_)) && locator.detail != otlp::TARGET_INFO).then_some(locator.offset)
    }
}
