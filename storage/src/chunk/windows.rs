//! The downsampling windows of an aggregate chunk: their width, and the removal of some of them.

use super::{
    ChunkError, ENCODING_XOR, HistogramChunk, XOR_APPEND_ROOM, XorAppender, XorReader,
    aggregate::{self, Aggregate, ENCODING_AGGREGATE, RESOLUTION_1H, RESOLUTION_5M},
    decode,
};
use model::{
    sample::SampleBuffer,
    select::Chunk,
    time::{TimeRange, Timestamp},
};

/// Timestamps that [`resolution_of`] inspects.
const INSPECTED_WINDOWS: usize = 4;

/// The window of width `resolution` that contains `at`.
pub fn window_of(at: Timestamp, resolution: i64) -> TimeRange {
    let offset = at.rem_euclid(resolution);
    TimeRange::new(at.saturating_sub(offset), at.saturating_add(resolution - 1 - offset))
}

/// Extends a range by the windows around it, which a selector narrower than the resolution needs.
pub fn with_neighbours(range: TimeRange, resolution: i64) -> TimeRange {
    let margin = resolution.saturating_mul(2);
    TimeRange::new(range.min.saturating_sub(margin), range.max.saturating_add(margin))
}

/// The window width of a chunk in milliseconds; 0 for raw samples.
///
/// Neither the chunk nor StoreAPI states it, so it is inferred. Every timestamp is the end of a window, except the last
/// and, after the reset of a histogram, the first. A chunk that fits both levels counts as 5m.
pub fn resolution_of(chunk: &Chunk) -> i64 {
    if chunk.encoding != ENCODING_AGGREGATE {
        return 0;
    }
    let ends = |at: Timestamp, resolution| window_of(at, resolution).max == at;
    let (first, last) = (chunk.min_time, chunk.max_time);
    let is_hourly = if first == last {
        first_raw_time(chunk).is_some_and(|raw| raw < window_of(first, RESOLUTION_5M).min)
    } else {
        let follows_reset = !ends(first, RESOLUTION_5M) && last.saturating_sub(first) > 2 * RESOLUTION_5M;
        let inner = times(chunk, Aggregate::Count).skip(1).take_while(|at| *at < last);
        (follows_reset || ends(first, RESOLUTION_1H)) && inner.take(INSPECTED_WINDOWS).all(|at| ends(at, RESOLUTION_1H))
    };
    if is_hourly { RESOLUTION_1H } else { RESOLUTION_5M }
}

/// The time of the first raw sample that went into an aggregate chunk. Only float counters record it.
pub fn first_raw_time(chunk: &Chunk) -> Option<Timestamp> {
    let first = times(chunk, Aggregate::Counter).next();
    first.filter(|at| *at <= chunk.min_time)
}

/// The timestamps of a float aggregate. Corruption ends them early; it is reported when the values are decoded.
fn times(chunk: &Chunk, aggregate: Aggregate) -> impl Iterator<Item = Timestamp> {
    let mut reader = match aggregate::find(&chunk.data, aggregate) {
        Ok(Some((ENCODING_XOR, data))) => XorReader::new(data).ok(),
        _ => None,
    };
    std::iter::from_fn(move || Some(reader.as_mut()?.next().ok()??.0))
}

/// An aggregate chunk with only the windows whose timestamps satisfy `keep`; `None` if none does.
pub(crate) fn retain_windows(chunk: &Chunk, keep: impl Fn(Timestamp) -> bool) -> Result<Option<Chunk>, ChunkError> {
    let mut kept = times(chunk, Aggregate::Count).filter(|at| keep(*at));
    let mut parts: [Option<(u8, Vec<u8>)>; 5] = Default::default();
    for (part, aggregate) in parts.iter_mut().zip(Aggregate::ALL) {
        let Some((encoding, data)) = aggregate::find(&chunk.data, aggregate)? else {
            continue;
        };
        let mut samples = SampleBuffer::default();
        let last_raw = match (aggregate, encoding) {
            (Aggregate::Counter, ENCODING_XOR) => aggregate::decode_counter(data, &mut samples)?,
            _ => decode(encoding, data, TimeRange::ALL, &mut samples).map(|()| None)?,
        };
        *part = match encoding {
            ENCODING_XOR => retain_floats(&samples, last_raw, &keep),
            _ => retain_histograms(&samples, &keep)?,
        };
    }
    let Some(first) = kept.next() else { return Ok(None) };
    let range = TimeRange::new(first, kept.last().unwrap_or(first));
    let parts = parts
        .each_ref()
        .map(|part| part.as_ref().map(|(encoding, data)| (*encoding, &data[..])));
    Ok(Some(aggregate::encode(range, parts)))
}

/// `last_raw` is the closing sample of a counter.
fn retain_floats(
    samples: &SampleBuffer,
    last_raw: Option<f64>,
    keep: impl Fn(Timestamp) -> bool,
) -> Option<(u8, Vec<u8>)> {
    let mut data = Vec::with_capacity(samples.len() * 4 + XOR_APPEND_ROOM);
    let (mut appender, mut last) = (XorAppender::new(), None);
    for (&at, &value) in samples.timestamps.iter().zip(&samples.values) {
        if keep(at) {
            appender.append(&mut data, at, value);
            last = Some((at, value));
        }
    }
    let (at, total) = last?;
    if let Some((last_raw, last_total)) = last_raw.zip(samples.values.last()) {
        // If the end is removed, its raw value must go too. Resets are assumed to precede the new end if they can.
        let raw = if total == *last_total {
            last_raw
        } else {
            total - (last_total - last_raw)
        };
        appender.append(
            &mut data,
            at,
            if raw >= 0.0 || total == *last_total { raw } else { total },
        );
    }
    Some((ENCODING_XOR, data))
}

fn retain_histograms(
    samples: &SampleBuffer,
    keep: impl Fn(Timestamp) -> bool,
) -> Result<Option<(u8, Vec<u8>)>, ChunkError> {
    let mut kept = samples.histograms.iter().filter(|sample| keep(sample.at));
    let Some(first) = kept.next() else { return Ok(None) };
    let mut open = HistogramChunk::begin(first.at, &first.histogram, None);
    if !kept.all(|sample| open.append(sample.at, &sample.histogram)) {
        return Err(ChunkError::Malformed(
            "histograms of an aggregate do not share a layout",
        ));
    }
    let chunk = open.finish();
    Ok(Some((chunk.encoding, chunk.data.to_vec())))
}
