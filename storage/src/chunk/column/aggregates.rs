//! Columns of the five aggregates of downsampled floats. A read decodes only the aggregates that it needs.

use super::{Column, ENCODING_AGGREGATE_COLUMN, MALFORMED, append_within, floats, integers, is_ascending};
use crate::{
    chunk::{ChunkError, aggregate::Aggregate},
    cursor::Cursor,
};
use model::{
    sample::SampleBuffer,
    select::Chunk,
    time::{TimeRange, Timestamp},
};

/// The counter's timestamps, which enclose those of the windows, and the values of each aggregate.
pub(super) type Aggregates = (Vec<Timestamp>, [Vec<f64>; 5]);

/// The aggregates that follow the count and the maximum in a dense column. Each is estimated from the earlier ones.
const ESTIMATED: [Aggregate; 3] = [Aggregate::Min, Aggregate::Counter, Aggregate::Sum];

/// Estimates one of [`ESTIMATED`] as if the series rose evenly.
fn estimate(aggregate: Aggregate, [count, _, min, max, _]: &[Vec<f64>; 5]) -> Vec<f64> {
    let last = max.len() - 1;
    match aggregate {
        Aggregate::Min => [&max[..1], &max[..last]].concat(),
        Aggregate::Counter => [&min[..1], max, &max[last..]].concat(),
        _ => Vec::from_iter((count.iter().zip(min).zip(max)).map(|((count, min), max)| count * ((min + max) / 2.0))),
    }
}

/// Appends the values of a dense column to `out`.
pub(super) fn encode_dense(columns: &[Vec<f64>; 5], out: &mut Vec<u8>) {
    floats::encode(&columns[Aggregate::Count as usize], out);
    floats::encode(&columns[Aggregate::Max as usize], out);
    for aggregate in ESTIMATED {
        floats::encode_near(&columns[aggregate as usize], &estimate(aggregate, columns), out);
    }
}

/// Decodes the `wanted` aggregate of a dense column and those that its estimate needs, or else all.
fn decode_dense(cursor: &mut Cursor<'_>, count: usize, wanted: Option<Aggregate>) -> Option<[Vec<f64>; 5]> {
    use Aggregate::{Count, Counter, Max, Sum};
    let mut columns = <[Vec<f64>; 5]>::default();
    for aggregate in [Count, Max].into_iter().chain(ESTIMATED) {
        match (aggregate, wanted) {
            (Count, Some(Count | Sum) | None) | (Max, _) => {
                floats::decode(cursor, count, &mut columns[aggregate as usize])?
            }
            (Count, _) => floats::skip(cursor, count)?,
            (Counter, Some(Sum)) => floats::skip_near(cursor, count + 2)?,
            _ => columns[aggregate as usize] = floats::decode_near(cursor, &estimate(aggregate, &columns))?,
        }
        if Some(aggregate) == wanted {
            break;
        }
    }
    Some(columns)
}

pub(super) fn read_all(chunk: &Chunk) -> Option<Aggregates> {
    let (mut column, (mut times, mut columns)) = (Column::parse(&chunk.data)?, Aggregates::default());
    let with_ends = u16::try_from(column.count + 2).ok()?.into();
    integers::decode(&mut column.times, with_ends, &mut times)?;
    if chunk.encoding != ENCODING_AGGREGATE_COLUMN {
        return Some((times, decode_dense(&mut column.values, column.count, None)?));
    }
    for (values, count) in columns.iter_mut().zip([column.count; 4].into_iter().chain([with_ends])) {
        floats::decode(&mut column.values, count, values)?;
    }
    Some((times, columns))
}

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

fn read(chunk: &Chunk, aggregate: Aggregate, out: &mut SampleBuffer) -> Option<()> {
    let (mut column, start) = (Column::parse(&chunk.data)?, out.timestamps.len());
    read_times(&mut column, aggregate, &mut out.timestamps)?;
    if chunk.encoding != ENCODING_AGGREGATE_COLUMN {
        let columns = decode_dense(&mut column.values, column.count, Some(aggregate))?;
        out.values.extend_from_slice(&columns[aggregate as usize]);
        return Some(());
    }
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
    chunk: &Chunk,
    aggregate: Aggregate,
    range: TimeRange,
    out: &mut SampleBuffer,
) -> Result<(), ChunkError> {
    let start = out.timestamps.len();
    append_within(range, out, |out| {
        read(chunk, aggregate, out).filter(|()| is_ascending(&out.timestamps[start..]))
    })
}

/// Returns the counter's first raw sample and running totals, and its last raw value.
pub(in crate::chunk) fn decode_counter(chunk: &Chunk) -> Result<(SampleBuffer, Option<f64>), ChunkError> {
    let mut samples = SampleBuffer::default();
    read(chunk, Aggregate::Counter, &mut samples).ok_or(MALFORMED)?;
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
