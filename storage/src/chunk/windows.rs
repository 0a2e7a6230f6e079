//! Determines the width of an aggregate chunk's downsampling windows, and removes windows from such chunks.

use super::{
    ChunkError, ENCODING_XOR, HistogramChunk, XOR_APPEND_ROOM, XorAppender, XorReader,
    aggregate::{self, Aggregate, RESOLUTION_1H, RESOLUTION_5M},
    column::{aggregates, expand_aggregates, is_aggregate_column},
    decode, downsampled,
};
use model::{
    sample::SampleBuffer,
    select::Chunk,
    time::{TimeRange, Timestamp},
};

/// Number of timestamps that [`resolution_of`] inspects.
const INSPECTED_WINDOWS: usize = 4;

/// The window of width `resolution` that contains `at`.
pub fn window_of(at: Timestamp, resolution: i64) -> TimeRange {
    let offset = at.rem_euclid(resolution);
    TimeRange::new(at.saturating_sub(offset), at.saturating_add(resolution - 1 - offset))
}

/// Extends `range` outwards to the boundaries of windows of width `resolution`, which must be positive.
pub fn whole_windows(range: TimeRange, resolution: i64) -> TimeRange {
    TimeRange::new(
        window_of(range.min, resolution).min,
        window_of(range.max, resolution).max,
    )
}

/// Extends a range by two downsampling windows on each side. A query needs these neighbours if its range selector is
/// shorter than the resolution.
pub fn with_neighbours(range: TimeRange, resolution: i64) -> TimeRange {
    let margin = resolution.saturating_mul(2);
    TimeRange::new(range.min.saturating_sub(margin), range.max.saturating_add(margin))
}

/// Returns the width of a chunk's downsampling windows in milliseconds; 0 for raw samples.
///
/// Neither the chunk nor StoreAPI states the width, so it is inferred from the timestamps. Each timestamp is the end of
/// a window, except the last one and, after a histogram reset, the first. A chunk whose timestamps fit both 5m and 1h
/// windows counts as 5m.
pub fn resolution_of(chunk: &Chunk) -> i64 {
    if !downsampled::is_downsampled(chunk) {
        return 0;
    }
    let ends = |at: Timestamp, resolution| window_of(at, resolution).max == at;
    let (first, last) = (chunk.min_time, chunk.max_time);
    let is_hourly = if first == last {
        first_raw_time(chunk).is_some_and(|raw| raw < window_of(first, RESOLUTION_5M).min)
    } else {
        let follows_reset = !ends(first, RESOLUTION_5M) && last.saturating_sub(first) > 2 * RESOLUTION_5M;
        let inner = || times(chunk, Aggregate::Count).skip(1).take_while(|at| *at < last);
        (follows_reset || ends(first, RESOLUTION_1H))
            && inner().take(INSPECTED_WINDOWS).all(|at| ends(at, RESOLUTION_1H))
    };
    if is_hourly { RESOLUTION_1H } else { RESOLUTION_5M }
}

/// The time of the first raw sample that went into an aggregate chunk. Only float counters record it.
pub fn first_raw_time(chunk: &Chunk) -> Option<Timestamp> {
    let first = times(chunk, Aggregate::Counter).next();
    first.filter(|at| *at <= chunk.min_time)
}

/// Iterates over the timestamps of a float aggregate. Iteration stops at corrupt data, which is reported when the
/// values are decoded.
pub(crate) fn times(chunk: &Chunk, aggregate: Aggregate) -> impl Iterator<Item = Timestamp> {
    let (mut column, mut reader) = (Vec::new(), None);
    if is_aggregate_column(chunk) {
        column = aggregates::times(&chunk.data, aggregate).unwrap_or_default();
    } else if let Ok(Some((ENCODING_XOR, data))) = aggregate::find(&chunk.data, aggregate) {
        reader = XorReader::new(data).ok();
    }
    column
        .into_iter()
        .chain(std::iter::from_fn(move || Some(reader.as_mut()?.next().ok()??.0)))
}

/// The counter of a float chunk, window by window.
struct Counter {
    first: (Timestamp, f64),
    windows: Vec<CounterWindow>,
}

struct CounterWindow {
    at: Timestamp,
    total: f64,
    min: f64,
    max: f64,
    /// The counter's raw value at the end of the window.
    raw: f64,
}

impl Counter {
    /// Decodes the counter aggregate of a chunk. Returns `None` for histograms, or if the min or max aggregate is
    /// missing.
    ///
    /// The chunk stores the counter's final raw value only for its last window, so the other windows' values are
    /// reconstructed. In a window without a reset, the final value is the maximum. In a window with one, it is derived
    /// from how much of the next window's running total is due to resets.
    fn of(chunk: &Chunk) -> Result<Option<Self>, ChunkError> {
        let part = |aggregate| aggregate::find(&chunk.data, aggregate);
        let parts = (part(Aggregate::Counter)?, part(Aggregate::Min)?, part(Aggregate::Max)?);
        let (Some((ENCODING_XOR, counter)), Some(min), Some(max)) = parts else {
            return Ok(None);
        };
        let [mut totals, mut minima, mut maxima]: [SampleBuffer; 3] = Default::default();
        let Some(last_raw) = aggregate::decode_counter(counter, &mut totals)? else {
            return Ok(None);
        };
        decode(min.0, min.1, TimeRange::ALL, &mut minima)?;
        decode(max.0, max.1, TimeRange::ALL, &mut maxima)?;
        let window = |((&at, &min), &max): ((&Timestamp, &f64), &f64)| {
            let total = totals.values[totals.timestamps.partition_point(|time| *time <= at).saturating_sub(1)];
            CounterWindow {
                at,
                total,
                min,
                max,
                raw: last_raw,
            }
        };
        let windows = minima.timestamps.iter().zip(&minima.values).zip(&maxima.values);
        let (mut windows, mut lost) = (Vec::from_iter(windows.map(window)), 0.0);
        for index in 1..windows.len() {
            let (own, next) = (&windows[index - 1], &windows[index]);
            let (unreset, slack) = (own.total - lost, next.total.abs() * 1e-12);
            let is_possible = |raw: &f64| (own.min - slack..=own.max + slack).contains(raw);
            let guesses = [own.total - (next.total - next.max), unreset - own.max];
            let raw = match guesses.into_iter().find(is_possible) {
                _ if own.min > 0.0 && (unreset - own.max).abs() <= slack => own.max,
                Some(raw) if (raw - own.max).abs() > slack => raw.max(own.min),
                _ => own.max,
            };
            lost = own.total - raw;
            windows[index - 1].raw = raw;
        }
        let first = (totals.timestamps[0], totals.values[0]);
        Ok(Some(Self { first, windows }))
    }

    /// Encodes the counter aggregate of the windows in `range`. Like the aggregate of a whole chunk, it starts and ends
    /// with raw counter values.
    fn slice(&self, range: TimeRange, resolution: i64) -> Option<(u8, Vec<u8>)> {
        let start = self.windows.partition_point(|window| window.at < range.min);
        let windows = self
            .windows
            .get(start..self.windows.partition_point(|window| window.at <= range.max))?;
        let (first, last) = (windows.first()?, windows.last()?);
        let begin = window_of(first.at, resolution).min;
        let (opening, shift) = match start {
            0 => (self.first, 0.0),
            _ if first.raw == first.max => ((begin, first.min), first.total - first.raw),
            _ => ((begin, first.max), first.total - first.raw - first.max),
        };
        let (mut appender, mut data) = (XorAppender::new(), Vec::with_capacity(XOR_APPEND_ROOM));
        appender.append(&mut data, opening.0, opening.1);
        for window in windows {
            appender.append(&mut data, window.at, window.total - shift);
        }
        appender.append(&mut data, last.at, last.raw);
        Some((ENCODING_XOR, data))
    }
}

/// Returns the raw value of a float counter at the end of the window with timestamp `at`. Requires the min and max
/// aggregates.
pub(crate) fn raw_counter_at(chunk: &Chunk, at: Timestamp) -> Result<Option<f64>, ChunkError> {
    let windows = Counter::of(&expand_aggregates(chunk.clone())?)?
        .map(|counter| counter.windows)
        .unwrap_or_default();
    Ok(windows.iter().find(|window| window.at == at).map(|window| window.raw))
}

/// Keeps the windows of an aggregate chunk whose timestamps satisfy `keep`, and returns one chunk for each consecutive
/// run of them. Counters then behave as if the removed windows had never had samples.
pub(crate) fn retain_windows(chunk: &Chunk, keep: impl Fn(Timestamp) -> bool) -> Result<Vec<Chunk>, ChunkError> {
    let all = Vec::from_iter(times(chunk, Aggregate::Count));
    let runs = all.chunk_by(|a, b| keep(*a) == keep(*b)).filter(|run| keep(run[0]));
    let ranges = Vec::from_iter(runs.map(|run| TimeRange::new(run[0], run[run.len() - 1])));
    if ranges == [TimeRange::new(chunk.min_time, chunk.max_time)] {
        return Ok(vec![chunk.clone()]);
    }
    let (counter, resolution) = (Counter::of(chunk)?, resolution_of(chunk));
    let mut columns: [Option<(u8, SampleBuffer)>; 5] = Default::default();
    for (column, aggregate) in columns.iter_mut().zip(Aggregate::ALL) {
        let Some((encoding, data)) = aggregate::find(&chunk.data, aggregate)? else {
            continue;
        };
        let mut samples = SampleBuffer::default();
        match (aggregate, encoding) {
            (Aggregate::Counter, ENCODING_XOR) => drop(aggregate::decode_counter(data, &mut samples)?),
            _ => decode(encoding, data, TimeRange::ALL, &mut samples)?,
        }
        *column = Some((encoding, samples));
    }
    let slice = |range: TimeRange| {
        let mut parts: [Option<(u8, Vec<u8>)>; 5] = Default::default();
        for (part, column) in parts.iter_mut().zip(&columns) {
            *part = match column {
                None => None,
                Some((ENCODING_XOR, samples)) => retain_floats(samples, range),
                Some((_, samples)) => retain_histograms(samples, |at| range.contains(at))?,
            };
        }
        if let Some(counter) = &counter {
            parts[Aggregate::Counter as usize] = counter.slice(range, resolution);
        }
        let parts = parts.each_ref();
        Ok(aggregate::encode(
            range,
            parts.map(|part| part.as_ref().map(|(encoding, data)| (*encoding, &data[..]))),
        ))
    };
    ranges.into_iter().map(slice).collect()
}

fn retain_floats(samples: &SampleBuffer, range: TimeRange) -> Option<(u8, Vec<u8>)> {
    let (mut appender, mut data) = (
        XorAppender::new(),
        Vec::with_capacity(samples.len() * 4 + XOR_APPEND_ROOM),
    );
    for (&at, &value) in samples.timestamps.iter().zip(&samples.values) {
        if range.contains(at) {
            appender.append(&mut data, at, value);
        }
    }
    (appender.count() > 0).then_some((ENCODING_XOR, data))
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
