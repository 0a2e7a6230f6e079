//! The interface of the output formats.

use model::{histogram::Histogram, label::Labels, time::Timestamp};
use std::fmt;

/// One sample.
#[derive(Clone, Copy)]
pub(super) struct Row<'a> {
    pub(super) at: Timestamp,
    pub(super) start: Option<Timestamp>,
    pub(super) value: Value<'a>,
}

#[derive(Clone, Copy)]
pub(super) enum Value<'a> {
    Float(f64),
    Histogram(&'a Histogram),
}

pub(super) trait RowWriter {
    /// Sets the labels of the following rows.
    fn begin_series(&mut self, labels: &Labels) -> anyhow::Result<()>;

    fn write(&mut self, row: Row<'_>) -> anyhow::Result<()>;

    /// Writes the end of the file. It is called only if the export is complete.
    fn finish(self: Box<Self>) -> anyhow::Result<()>;
}

/// Formats a float with the fewest digits that restore its bits. A finite one has a decimal point or an exponent, so
/// that readers do not infer an integer column.
pub(super) struct Number(pub(super) f64);

impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            f64::INFINITY => f.write_str("Inf"),
            f64::NEG_INFINITY => f.write_str("-Inf"),
            value => fmt::Debug::fmt(&value, f),
        }
    }
}
