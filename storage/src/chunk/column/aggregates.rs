//! Decodes one aggregate from a column of aggregates, and skips the other four.

use super::{Column, MALFORMED, append_within, floats, integers, is_ascending};
use crate::chunk::{ChunkError, aggregate::Aggregate};
use model::{
    sample::SampleBuffer,
    time::{TimeRange, Timestamp},
};

/// Appends the timestamps of `aggregate` to `out`.
fn read_times(column: &mut Column<'_>, aggregate: Aggregate, out: &mut Vec<Timestamp>) -> Option<()> {
    let start = out.len();
    integers::decode(&mut column.times, column.count + 2, out)?;
    if aggregate != Aggregate::Counter {
        out.pop();
        out.remove(start);
    }
    Some(())
}

fn read(data: &[u8], aggregate: Aggregate, out: &mut SampleBuffer) -> Option<()> {
    let (mut column, start) = (Column::parse(data)?, out.timestamps.len());
    read_times(&mut column, aggregate, &mut out.timestamps)?;
    (0..aggregate as usize).try_for_each(|_| floats::skip(&mut column.values, column.count))?;
    floats::decode(&mut column.values, out.timestamps.len() - start, &mut out.values)
}

/// Returns the timestamps of `aggregate`, or `None` if the column is invalid.
pub(in crate::chunk) fn times(data: &[u8], aggregate: Aggregate) -> Option<Vec<Timestamp>> {
    let mut times = Vec::new();
    read_times(&mut Column::parse(data)?, aggregate, &mut times).map(|()| times)
}

/// Appends the windows in `range` of any aggregate but the counter to `out`.
pub(in crate::chunk) fn decode(
    data: &[u8],
    aggregate: Aggregate,
    range: TimeRange,
    out: &mut SampleBuffer,
) -> Result<(), ChunkError> {
    let start = out.timestamps.len();
    append_within(range, out, |out| {
        read(data, aggregate, out).filter(|()| is_ascending(&out.timestamps[start..]))
    })
}

/// Returns the counter's first raw sample and running totals, and its last raw value.
pub(in crate::chunk) fn decode_counter(data: &[u8]) -> Result<(SampleBuffer, Option<f64>), ChunkError> {
    let mut samples = SampleBuffer::default();
    read(data, Aggregate::Counter, &mut samples).ok_or(MALFORMED)?;
    let (times, values) = (&mut samples.timestamps, &mut samples.values);
    let last_raw = values.last().copied();
    // The raw values at both ends can have the timestamp of a window. The earlier sample of each pair is kept.
    for index in [times.len() - 1, 1] {
        if times[index - 1] == times[index] {
            times.remove(index);
            values.remove(index);
        }
    }
    is_ascending(times)
        .then_some((samples, last_raw))
        .ok_or(ChunkError::Order)
}
