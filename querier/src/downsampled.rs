//! Turns a series with aggregate chunks into the samples that one PromQL selector needs.
//!
//! A series can mix raw samples with windows of several resolutions, ring copies and HA replicas. [`Overlapping`] picks
//! the parts to use, so that no raw sample counts twice. Each window then yields the aggregate that suits the function
//! around the selector. [`narrow`] serves selectors whose value depends on where they fall in a window.

mod point;
mod estimate;
mod narrow;

pub(crate) use estimate::{needs_raw, needs_spread, shows_peaks_of_newest, tolerates_averages};

use estimate::Method;
use model::{
    sample::SampleBuffer,
    select::{Chunk, Hints, PieceReader, Reading, Resolution, Samples, SelectError, WindowReader, WindowedSamples},
    time::{TimeRange, Timestamp},
};
use narrow::{NarrowReader, Selector};
use std::sync::{Arc, OnceLock};
use storage::{
    chunk::{
        ChunkError, ChunkSamples, decoded_bytes, encode_samples, sample_count, stored_chunks,
        windows::{resolution_of, with_neighbours},
    },
    downsample::{Overlapping, Projection, Resolved, Spacing},
};

/// The minimum age of downsampled data. Younger samples are still in the head.
pub(crate) const NEVER_DOWNSAMPLED_MS: i64 = 90 * 60_000;

/// A callback that turns non-overlapping downsampled chunks into the samples of one aggregate, such as the sum.
pub(crate) type ReadChunks = Box<dyn Fn(Vec<Chunk>) -> Box<dyn Samples> + Send + Sync>;

/// How HA replicas are deduplicated.
pub(crate) enum Replicas<'a> {
    /// This module chooses among the replicas' downsampled windows. The callback merges only their raw samples.
    ByWindow(&'a dyn Fn(Vec<Box<dyn Samples>>) -> Box<dyn Samples>),
    /// The callback gets the chunks of all replicas and chooses among them itself.
    ByChunk(&'a dyn Fn(Vec<Chunk>, ReadChunks) -> Box<dyn Samples>),
}

/// Describes the downsampled data that one read used.
#[derive(Clone, Copy, Default)]
pub(crate) struct Usage {
    /// The coarsest resolution among the data that was used.
    pub(crate) resolution: i64,
    /// Whether the count and sum of a downsampled window may be wrong.
    pub(crate) is_uncertain: bool,
    /// Whether the function needs individual samples, which downsampled windows do not keep.
    pub(crate) lacks_samples: bool,
}

/// A callback that runs for each read of a series with aggregate chunks.
pub(crate) type OnUse = Arc<dyn Fn(Usage) + Send + Sync>;

/// The samples for a selector with these `hints` that reads `range`, from the replicas of one series.
pub(crate) fn project(
    replicas: Vec<Box<dyn Samples>>,
    join: &Replicas<'_>,
    (hints, range): (&Hints, TimeRange),
    lookback_ms: i64,
    on_use: &OnUse,
) -> Result<Box<dyn Samples>, SelectError> {
    let held_bytes = replicas.iter().map(|replica| replica.held_bytes()).sum();
    let resolution = replicas.iter().map(|replica| replica.resolution()).max().unwrap_or(0);
    let stored = replicas.iter().map(|replica| match join {
        Replicas::ByWindow(_) => stored_chunks(&**replica),
        Replicas::ByChunk(_) => replica.chunks(),
    });
    let stored = stored.collect::<Result<Vec<_>, _>>()?;
    let projection = Projection::of(&hints.function);
    let method = match hints.range_ms {
        0 => Method::Stored,
        _ => Method::of(&hints.function),
    };
    let is_like_thanos = matches!(join, Replicas::ByChunk(_));
    let spans_range = || {
        let chunks = || stored.iter().flatten();
        chunks().any(|chunk| chunk.min_time <= range.min.saturating_add(resolution))
            && chunks().any(|chunk| chunk.max_time >= range.max.saturating_sub(resolution))
    };
    let purpose = Purpose {
        // Thanos extrapolates by half a window where a series begins or ends.
        method: match is_like_thanos && (method == Method::Integrated || method.follows_time() && !spans_range()) {
            true => Method::Unsupported,
            false => method,
        },
        range,
        first_step: range.min.saturating_add(hints.range_ms - 1),
        is_counter: hints.reading != Reading::Values,
        on_use: Arc::clone(on_use),
    };
    let (source, by_chunk) = match *join {
        Replicas::ByWindow(join) => (Source::new(join(replicas), stored, range, &purpose), None),
        Replicas::ByChunk(join) => {
            let all = stored.concat();
            let view = |projection| {
                let purpose = purpose.clone();
                let read = move |chunks: Vec<Chunk>| {
                    let raw = Box::new(ChunkSamples::new(chunks.clone(), "replica".into()));
                    let source = Source::new(raw, vec![chunks], TimeRange::ALL, &purpose);
                    Box::new(View(source, projection, Spacing::Stored)) as Box<dyn Samples>
                };
                Arc::from(join(all.clone(), Box::new(read)))
            };
            let views = [view(projection), view(Projection::Count)];
            let raw = Vec::from_iter(all.into_iter().filter(|chunk| resolution_of(chunk) == 0));
            let raw = join(
                raw,
                Box::new(|chunks| Box::new(ChunkSamples::new(chunks, "replica".into()))),
            );
            (Source::new(raw, stored, range, &purpose), Some(views))
        }
    };
    let view = |projection| Arc::new(View(Arc::clone(&source), projection, Spacing::Even)) as Arc<dyn Samples>;
    let [values, counts] = by_chunk.unwrap_or_else(|| [view(projection), view(Projection::Count)]);
    Ok(Box::new(Downsampled {
        source,
        values,
        counts,
        is_weighted: matches!(hints.function.as_str(), "avg_over_time" | "count_over_time"),
        resolution,
        selector: Selector {
            projection,
            method: if is_like_thanos { Method::Stored } else { method },
            range_ms: hints.range_ms,
            lookback_ms,
            is_like_thanos,
            coarsest: Resolution::coarsest_for(hints).unwrap_or(lookback_ms),
        },
        held_bytes,
    }))
}

/// How a selector uses a series: the function's method and the times of its steps.
#[derive(Clone)]
struct Purpose {
    method: Method,
    /// The time range of all steps together.
    range: TimeRange,
    /// The time at which the range of the first step ends.
    first_step: Timestamp,
    is_counter: bool,
    on_use: OnUse,
}

impl Purpose {
    /// Returns the time range in which the function needs single samples, if there is one.
    fn needs_samples(&self, raw: &SampleBuffer) -> Option<TimeRange> {
        match self.method {
            Method::Stored | Method::Extrapolated | Method::Fitted | Method::Integrated => None,
            Method::Weighted | Method::Unsupported => Some(self.range),
            Method::Newest => {
                let times = (raw.timestamps.iter().copied()).chain(raw.histograms.iter().map(|sample| sample.at));
                let newest = times.filter(|at| *at <= self.first_step).fold(self.range.min, i64::max);
                Some(TimeRange::new(newest, self.range.max))
            }
        }
    }
}

/// The stored data of a series.
struct Source {
    /// Yields the raw samples, deduplicated.
    raw: Box<dyn Samples>,
    /// The chunks of each replica.
    stored: Vec<Vec<Chunk>>,
    /// The time range that the query reads.
    range: TimeRange,
    /// The result of resolving overlaps among the chunks. Computed lazily by the thread that first evaluates the
    /// series, since it may need decoding.
    resolved: OnceLock<Result<Resolved, SelectError>>,
    purpose: Purpose,
}

fn corrupt(error: ChunkError) -> SelectError {
    SelectError::corrupt(format!("downsampled chunk: {error}"))
}

impl Source {
    fn new(raw: Box<dyn Samples>, stored: Vec<Vec<Chunk>>, range: TimeRange, purpose: &Purpose) -> Arc<Self> {
        Arc::new(Self {
            raw,
            stored,
            range,
            resolved: OnceLock::new(),
            purpose: purpose.clone(),
        })
    }

    fn resolved(&self) -> Result<&Resolved, SelectError> {
        let resolved = self.resolved.get_or_init(|| resolve(&self.stored, self.range));
        resolved.as_ref().map_err(Clone::clone)
    }

    /// Returns whether raw samples cover all that the query reads, so that no downsampled window is needed.
    fn is_raw(&self) -> bool {
        self.resolved().is_ok_and(|resolved| !has_windows(resolved, self.range))
    }
}

/// Resolves the overlaps among the chunks of each replica, for a query that reads `range`.
pub(crate) fn resolve(replicas: &[Vec<Chunk>], range: TimeRange) -> Result<Resolved, SelectError> {
    let mut all = Overlapping::default();
    for (replica, chunks) in replicas.iter().enumerate() {
        all.add_chunks(replica, chunks);
    }
    for (replica, chunks) in replicas.iter().enumerate() {
        let mut raw = SampleBuffer::default();
        ChunkSamples::new(chunks.clone(), "replica".into()).read(all.span(), &mut raw)?;
        all.set_raw(replica, &raw);
    }
    all.resolve(range).map_err(corrupt)
}

/// Returns whether any downsampled window is used within `range`.
pub(crate) fn has_windows(resolved: &Resolved, range: TimeRange) -> bool {
    resolved.spans().any(|(span, _)| span.overlaps(range))
}

/// Presents one aggregate of a downsampled series, such as its sums, as ordinary samples.
struct View(Arc<Source>, Projection, Spacing);

impl Samples for View {
    fn read(&self, range: TimeRange, buffer: &mut SampleBuffer) -> Result<(), SelectError> {
        let Self(source, projection, spacing) = self;
        let (resolved, mut raw) = (source.resolved()?, SampleBuffer::default());
        source.raw.read(range, &mut raw)?;
        let used = resolved.spans().filter(|(span, _)| span.overlaps(range));
        let is_counter = source.purpose.is_counter && *projection != Projection::Count;
        (resolved.read_as((*projection, *spacing), is_counter, &raw, range, buffer)).map_err(corrupt)?;
        (source.purpose.on_use)(Usage {
            resolution: used.map(|(_, resolution)| resolution).max().unwrap_or(0),
            is_uncertain: resolved.uncertain().iter().any(|span| span.overlaps(range)),
            lacks_samples: (source.purpose.needs_samples(&raw)).is_some_and(|needed| {
                let needed = needed.intersect(range);
                !needed.is_empty() && has_windows(resolved, needed)
            }),
        });
        Ok(())
    }

    fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
        let mut samples = SampleBuffer::default();
        self.read(TimeRange::ALL, &mut samples)?;
        Ok(encode_samples(&samples))
    }
}

/// A series with downsampled parts, as the engine sees it. If the query needs none of those parts, it behaves exactly
/// like the raw series.
#[derive(Clone)]
struct Downsampled {
    source: Arc<Source>,
    values: Arc<dyn Samples>,
    counts: Arc<dyn Samples>,
    /// Whether the engine needs each downsampled window's sample count in addition to its value.
    is_weighted: bool,
    /// The coarsest resolution among the series' chunks.
    resolution: i64,
    selector: Selector,
    held_bytes: usize,
}

impl Downsampled {
    fn current(&self) -> &dyn Samples {
        match self.source.is_raw() {
            true => &*self.source.raw,
            false => &*self.values,
        }
    }
}

impl Samples for Downsampled {
    fn read(&self, range: TimeRange, buffer: &mut SampleBuffer) -> Result<(), SelectError> {
        self.current().read(range, buffer)
    }

    fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
        self.current().chunks()
    }

    /// A counter's running total starts anew with each read.
    fn pieces(&self, range: TimeRange) -> Option<PieceReader<'_>> {
        self.source.is_raw().then(|| self.source.raw.pieces(range))?
    }

    fn for_each_size(&self, visit: &mut dyn FnMut(TimeRange, usize)) {
        if self.source.is_raw() {
            return self.source.raw.for_each_size(visit);
        }
        for chunk in self.source.stored.iter().flatten() {
            let span = match self.selector.is_like_thanos {
                true => TimeRange::ALL,
                false => with_neighbours(TimeRange::new(chunk.min_time, chunk.max_time), self.resolution),
            };
            let points = sample_count(chunk.encoding, &chunk.data).map_or(0, usize::from);
            visit(
                span,
                decoded_bytes(chunk.encoding, &chunk.data) + points * size_of::<point::Point>(),
            );
        }
    }

    fn windowed(&self) -> Option<&dyn WindowedSamples> {
        if self.source.is_raw() {
            return None;
        }
        let is_mixed = || {
            let mut chunks = self.source.stored.iter().flatten();
            chunks.any(|chunk| resolution_of(chunk) != self.resolution)
        };
        let selector = &self.selector;
        let follows_values = matches!(selector.projection, Projection::Counter | Projection::Average);
        let is_needed = selector.coarsest < self.resolution
            || selector.method.follows_time()
            || selector.method == Method::Integrated
            || (!selector.is_like_thanos && (selector.range_ms == 0 || (follows_values && is_mixed())));
        is_needed.then_some(self)
    }

    fn resolution(&self) -> i64 {
        self.resolution
    }

    fn counts(&self) -> Option<Box<dyn Samples>> {
        if !self.is_weighted || self.source.is_raw() {
            return None;
        }
        let mut counts = self.clone();
        (counts.values, counts.is_weighted) = (Arc::clone(&self.counts), false);
        counts.selector.projection = Projection::Count;
        Some(Box::new(counts))
    }

    fn held_bytes(&self) -> usize {
        self.held_bytes
    }
}

impl WindowedSamples for Downsampled {
    fn open(&self, range: TimeRange) -> Result<Box<dyn WindowReader>, SelectError> {
        let range = with_neighbours(range, self.resolution);
        let (mut samples, mut counts) = (SampleBuffer::default(), SampleBuffer::default());
        self.values.read(range, &mut samples)?;
        let Selector { range_ms, method, .. } = self.selector;
        if range_ms == 0 || method.follows_time() || matches!(method, Method::Weighted | Method::Integrated) {
            self.counts.read(range, &mut counts)?;
        }
        let spans = Vec::from_iter(self.source.resolved()?.spans());
        let on_use = Arc::clone(&self.source.purpose.on_use);
        let on_lacking = Box::new(move || {
            on_use(Usage {
                lacks_samples: true,
                ..Usage::default()
            })
        });
        let reader = NarrowReader::new(samples, &counts, &spans, self.selector, on_lacking)?;
        Ok(Box::new(reader))
    }
}

#[cfg(test)]
mod tests;
