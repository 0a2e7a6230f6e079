//! Decodes series into rows, and counts what is written and what is left out.

use super::{
    Format,
    row::{Row, RowWriter, Value},
    selection::Progress,
};
use anyhow::ensure;
use model::{
    sample::{SampleBuffer, is_stale},
    select::{Samples, SelectError, SeriesSet},
    time::TimeRange,
};
use std::io::Write as _;

/// The number of chunks that are decoded at a time.
const SLICE_CHUNKS: usize = 128;

/// The NaN of Prometheus's Go clients. Like Rust's NaN, it carries no information.
const GO_NAN_BITS: u64 = 0x7ff8_0000_0000_0001;

/// Which samples are written.
pub(super) struct Filter {
    pub(super) range: TimeRange,
    pub(super) stale_markers: bool,
    pub(super) histograms: bool,
}

#[derive(Default)]
pub(super) struct Counts {
    series: u64,
    samples: u64,
    starts: u64,
    nan_payloads: u64,
    omitted_stale_markers: u64,
    omitted_histograms: u64,
}

/// Writes all series of `set`. Fails if the set may be incomplete.
pub(super) async fn copy(
    mut set: Box<dyn SeriesSet>,
    filter: &Filter,
    writer: &mut dyn RowWriter,
    progress: Progress,
) -> anyhow::Result<Counts> {
    let (mut counts, mut buffer) = (Counts::default(), SampleBuffer::default());
    loop {
        let batch = set.next().await.transpose()?;
        let warnings = set.warnings();
        ensure!(
            warnings.is_empty(),
            "the read is incomplete: {}",
            Vec::from_iter(warnings.iter().map(|warning| &*warning.text)).join("; ")
        );
        let Some(batch) = batch else { return Ok(counts) };
        for series in batch {
            let before = counts.samples;
            writer.begin_series(&series.labels)?;
            for slice in slices(&*series.samples, filter.range)? {
                buffer.clear();
                series.samples.read(slice, &mut buffer)?;
                for row in rows(&buffer).filter_map(|row| counts.admit(row, filter)) {
                    writer.write(row)?;
                }
                progress.bar.set_message(counts.samples.to_string());
                // Let the caller notice a signal.
                tokio::task::yield_now().await;
            }
            counts.series += u64::from(counts.samples > before);
            progress.bar.inc(progress.counts_series.into());
        }
    }
}

/// Divides `range`, so that a long series is never decoded as a whole.
fn slices(samples: &dyn Samples, mut range: TimeRange) -> Result<Vec<TimeRange>, SelectError> {
    let (mut slices, mut chunks) = (Vec::new(), 0);
    samples.for_each_stored_chunk(&mut |chunk| {
        chunks += 1;
        if chunks > SLICE_CHUNKS && chunk.min_time > range.min && chunk.min_time <= range.max {
            slices.push(TimeRange::new(range.min, chunk.min_time - 1));
            (range.min, chunks) = (chunk.min_time, 1);
        }
    })?;
    slices.push(range);
    Ok(slices)
}

/// Returns the floats and histograms in time order.
fn rows(buffer: &SampleBuffer) -> impl Iterator<Item = Row<'_>> {
    let (mut floats, mut histograms) = (0..buffer.timestamps.len(), buffer.histograms.iter().peekable());
    std::iter::from_fn(move || {
        let next_float = buffer.timestamps.get(floats.start);
        let (at, start, value) = match histograms.next_if(|sample| next_float.is_none_or(|at| sample.at < *at)) {
            Some(sample) if is_stale(sample.histogram.sum) => {
                (sample.at, sample.start, Value::Float(sample.histogram.sum))
            }
            Some(sample) => (sample.at, sample.start, Value::Histogram(&sample.histogram)),
            None => {
                let index = floats.next()?;
                let start = buffer.starts.get(index).copied().unwrap_or(0);
                (buffer.timestamps[index], start, Value::Float(buffer.values[index]))
            }
        };
        Some(Row {
            at,
            start: (start != 0).then_some(start),
            value,
        })
    })
}

impl Counts {
    /// Counts `row`, and returns it if it passes the filter.
    fn admit<'a>(&mut self, row: Row<'a>, filter: &Filter) -> Option<Row<'a>> {
        match row.value {
            Value::Float(value) if is_stale(value) && !filter.stale_markers => {
                self.omitted_stale_markers += 1;
                return None;
            }
            Value::Histogram(_) if !filter.histograms => {
                self.omitted_histograms += 1;
                return None;
            }
            Value::Float(value) if value.is_nan() && ![f64::NAN.to_bits(), GO_NAN_BITS].contains(&value.to_bits()) => {
                self.nan_payloads += 1;
            }
            _ => {}
        }
        self.samples += 1;
        self.starts += u64::from(row.start.is_some());
        Some(row)
    }

    /// Prints the summary to standard error, since standard output may carry the data.
    pub(super) fn report(&self, format: Format) {
        let warn = |count: u64, what: &str| {
            if count > 0 {
                tracing::warn!("{what}: {count}");
            }
        };
        warn(
            self.omitted_stale_markers,
            "stale markers omitted (Parquet keeps them with --stale-markers)",
        );
        warn(self.omitted_histograms, "native histogram samples omitted");
        if format != Format::Parquet {
            warn(
                self.nan_payloads,
                "NaN values written without their sign and payload (Parquet keeps them)",
            );
        }
        if format == Format::Openmetrics {
            warn(self.starts, "start timestamps omitted (CSV and Parquet keep them)");
        }
        if self.samples == 0 {
            tracing::warn!("the export is empty; check --match, --tenant and the time range");
        }
        let _ = writeln!(
            std::io::stderr(),
            "exported {} samples of {} series",
            self.samples,
            self.series
        );
    }
}
