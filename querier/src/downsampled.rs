//! Turns a series with aggregate chunks into the samples that one PromQL selector needs.
//!
//! A series can mix raw samples with windows of several resolutions, ring copies and HA replicas. [`overlap`] picks
//! the parts to use, so that no raw sample counts twice. Each window then yields the aggregate that suits the function
//! around the selector. [`narrow`] serves selectors that are shorter than a window.

mod part;
mod overlap;
mod counter;
mod narrow;

use counter::Spacing;
use model::{
    sample::SampleBuffer,
    select::{Chunk, Hints, Resolution, Samples, SelectError, WindowReader, WindowedSamples},
    time::TimeRange,
};
use narrow::NarrowReader;
use part::{AggregateChunk, Projection};
use std::sync::Arc;
use storage::chunk::{ChunkError, ChunkSamples, encode_samples, windows::with_neighbours};

/// Reads one aggregate of chunks that do not overlap.
pub(crate) type ReadChunks = Box<dyn Fn(Vec<Chunk>) -> Box<dyn Samples> + Send + Sync>;

/// How HA replicas are deduplicated.
pub(crate) enum Replicas<'a> {
    /// Windows are chosen here. The function merges the replicas' raw samples.
    ByWindow(&'a dyn Fn(Vec<Box<dyn Samples>>) -> Box<dyn Samples>),
    /// The function gets the chunks of all replicas and chooses among them itself.
    ByChunk(&'a dyn Fn(Vec<Chunk>, ReadChunks) -> Box<dyn Samples>),
}

/// Is told the resolution of each aggregate chunk that contributes to a result.
pub(crate) type OnUse = Arc<dyn Fn(i64) + Send + Sync>;

/// The samples for a selector with these `hints`, from the replicas of one series.
pub(crate) fn project(
    replicas: Vec<Box<dyn Samples>>,
    join: &Replicas<'_>,
    hints: &Hints,
    lookback_ms: i64,
    on_use: &OnUse,
) -> Result<Box<dyn Samples>, SelectError> {
    let held_bytes = replicas.iter().map(|replica| replica.held_bytes()).sum();
    let (mut stored, mut chunks) = (Vec::new(), Vec::new());
    for (number, replica) in replicas.iter().enumerate() {
        let own = replica.chunks()?;
        chunks.extend(AggregateChunk::all(&own, number));
        stored.extend(own);
    }
    let mut spans: Vec<_> = chunks.iter().map(|chunk| (chunk.span, chunk.resolution)).collect();
    let view: Box<dyn Fn(Projection) -> Arc<dyn Samples>> = match *join {
        Replicas::ByWindow(join) => {
            let source = Source::new(join(replicas), chunks, on_use);
            Box::new(move |projection| Arc::new(View(Arc::clone(&source), projection, Spacing::Even)))
        }
        Replicas::ByChunk(join) => Box::new(move |projection| {
            let on_use = Arc::clone(on_use);
            let read = move |chunks: Vec<Chunk>| {
                let aggregates = AggregateChunk::all(&chunks, 0);
                let raw = Box::new(ChunkSamples::new(chunks, "replica".into()));
                Box::new(View(Source::new(raw, aggregates, &on_use), projection, Spacing::Stored)) as Box<dyn Samples>
            };
            join(stored.clone(), Box::new(read)).into()
        }),
    };
    spans.sort_by_key(|(span, _)| span.min);
    let resolution = spans.iter().map(|(_, resolution)| *resolution).max().unwrap_or(0);
    let projection = Projection::of(&hints.function);
    let is_weighted = matches!(hints.function.as_str(), "avg_over_time" | "count_over_time");
    Ok(Box::new(Downsampled {
        values: view(projection),
        counts: is_weighted.then(|| view(Projection::Count)),
        projection,
        spans: spans.into(),
        resolution,
        is_narrow: Resolution::coarsest_for(hints).unwrap_or(lookback_ms) < resolution,
        range_ms: hints.range_ms,
        held_bytes,
    }))
}

/// The stored data of a series.
struct Source {
    /// Yields the raw samples.
    raw: Box<dyn Samples>,
    /// Ascending by start.
    chunks: Vec<AggregateChunk>,
    on_use: OnUse,
}

impl Source {
    fn new(raw: Box<dyn Samples>, mut chunks: Vec<AggregateChunk>, on_use: &OnUse) -> Arc<Self> {
        chunks.sort_by_key(|chunk| chunk.span.min);
        let on_use = Arc::clone(on_use);
        Arc::new(Self { raw, chunks, on_use })
    }
}

/// One aggregate of a series as ordinary samples.
struct View(Arc<Source>, Projection, Spacing);

impl Samples for View {
    fn read(&self, range: TimeRange, buffer: &mut SampleBuffer) -> Result<(), SelectError> {
        let Self(source, projection, spacing) = self;
        let mut raw = SampleBuffer::default();
        source.raw.read(range, &mut raw)?;
        let chunks: Vec<_> = source
            .chunks
            .iter()
            .filter(|chunk| chunk.span.overlaps(range))
            .collect();
        let mut read = || -> Result<(), ChunkError> {
            let pieces = overlap::choose(&chunks, &raw, range)?;
            let used = pieces
                .iter()
                .filter(|piece| piece.span.overlaps(range))
                .filter_map(|piece| piece.chunk);
            (source.on_use)(used.map(|chunk| chunks[chunk].resolution).max().unwrap_or(0));
            if *projection == Projection::Counter {
                return counter::read(&chunks, &raw, &pieces, (range, *spacing), buffer);
            }
            for piece in pieces {
                let span = piece.span.intersect(range);
                match piece.chunk {
                    Some(chunk) => chunks[chunk].read(*projection, span, buffer)?,
                    None => part::read_raw(&raw, *projection, span, buffer),
                }
            }
            Ok(())
        };
        read().map_err(|error| SelectError::Corrupt(format!("downsampled chunk: {error}")))
    }

    fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
        let mut samples = SampleBuffer::default();
        self.read(TimeRange::ALL, &mut samples)?;
        Ok(encode_samples(&samples))
    }
}

/// A series with downsampled parts, as the engine sees it.
#[derive(Clone)]
struct Downsampled {
    values: Arc<dyn Samples>,
    counts: Option<Arc<dyn Samples>>,
    projection: Projection,
    /// The time span and resolution of each aggregate chunk, ascending by start.
    spans: Arc<[(TimeRange, i64)]>,
    /// The coarsest of those resolutions.
    resolution: i64,
    /// Whether the selector can fall between two windows.
    is_narrow: bool,
    /// The width of the range selector; 0 for an instant selector.
    range_ms: i64,
    held_bytes: usize,
}

impl Samples for Downsampled {
    fn read(&self, range: TimeRange, buffer: &mut SampleBuffer) -> Result<(), SelectError> {
        self.values.read(range, buffer)
    }

    fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
        self.values.chunks()
    }

    fn windowed(&self) -> Option<&dyn WindowedSamples> {
        self.is_narrow.then_some(self)
    }

    fn resolution(&self) -> i64 {
        self.resolution
    }

    fn counts(&self) -> Option<Box<dyn Samples>> {
        Some(Box::new(Self {
            values: self.counts.clone()?,
            counts: None,
            projection: Projection::Count,
            ..self.clone()
        }))
    }

    fn held_bytes(&self) -> usize {
        self.held_bytes
    }
}

impl WindowedSamples for Downsampled {
    fn open(&self, range: TimeRange) -> Result<Box<dyn WindowReader>, SelectError> {
        let mut samples = SampleBuffer::default();
        self.values
            .read(with_neighbours(range, self.resolution), &mut samples)?;
        Ok(Box::new(NarrowReader::new(
            samples,
            &self.spans,
            self.projection,
            self.range_ms,
        )))
    }
}

#[cfg(test)]
mod tests;
