//! Estimates a counter's increase where a downsampled series switches from one HA replica to another.
//!
//! The replicas may count from different bases, so their values cannot be compared. The increase comes from a replica
//! that has samples on both sides of the switch, wherever those are stored.

use super::{
    part::AggregateChunk,
    run::{Run, Sample},
};
use crate::{
    chunk::{ChunkError, decode, downsampled::is_downsampled},
    counter::{Point, is_change_of_base},
};
use model::{
    sample::SampleBuffer,
    select::Chunk,
    time::{TimeRange, Timestamp},
};
use std::borrow::Cow;

/// The raw chunks of each HA replica.
#[derive(Default)]
pub(super) struct RawChunks(Vec<Vec<Chunk>>);

impl RawChunks {
    pub(super) fn add(&mut self, replica: usize, chunks: &[Chunk]) {
        self.0.resize(self.0.len().max(replica + 1), Vec::new());
        self.0[replica].extend(chunks.iter().filter(|chunk| !is_downsampled(chunk)).cloned());
    }
}

fn decoded<'a>(chunk: &Chunk) -> Result<Run<'a>, ChunkError> {
    let mut samples = SampleBuffer::default();
    decode(chunk.encoding, &chunk.data, TimeRange::ALL, &mut samples)?;
    Ok(Run::of_raw(Cow::Owned(samples)))
}

/// A sample next to a switch of source, as its replica stores it.
pub(super) struct Edge<'a, V> {
    pub(super) replica: usize,
    pub(super) run: Run<'a>,
    pub(super) index: usize,
    pub(super) point: Point<V>,
}

impl<V: Sample> Edge<'_, V> {
    /// Returns whether this is a preferred replica that takes over from `other` again. Its previous window was then
    /// incomplete, so that window's total is older than its timestamp.
    pub(super) fn is_back_after(&self, other: &Edge<'_, V>) -> bool {
        self.run.chunk.is_some() && self.replica < other.replica
    }

    pub(super) fn raw(&self) -> Result<Option<V>, ChunkError> {
        V::raw(&self.run, self.index)
    }
}

/// An increase of `high - low`.
pub(super) struct Step<V> {
    pub(super) low: V,
    pub(super) high: V,
}

impl<V: Sample> Step<V> {
    /// Returns the share of the increase between two samples of a counter that falls into `elapsed` milliseconds.
    fn prorated(one: Point<V>, other: Point<V>, elapsed: i64) -> Option<Self> {
        let ((from, before), (to, after)) = if one.0 < other.0 { (one, other) } else { (other, one) };
        let low = if after.is_reset_since(&before) {
            after.zero()
        } else {
            before
        };
        let high = match elapsed as f64 / to.saturating_sub(from) as f64 {
            1.0.. => after,
            share => low.towards(&after, share),
        };
        (high.size() - low.size() >= 0.0).then_some(Self { low, high })
    }
}

#[derive(Clone, Copy)]
enum Side {
    Before,
    After,
}

impl Side {
    /// Returns how far `span` is from `at`, if it reaches beyond `at` on this side.
    fn distance(self, at: Timestamp, span: TimeRange) -> Option<i64> {
        match self {
            Self::Before => (span.min < at).then(|| at.saturating_sub(span.max)),
            Self::After => (span.max > at).then(|| span.min.saturating_sub(at)),
        }
    }

    /// Returns the sample of `run` that is nearest to `at` on this side, with its index.
    fn nearest<V: Sample>(self, at: Timestamp, run: &Run<'_>) -> Option<(usize, Point<V>)> {
        match self {
            Self::Before => run.points().rfind(|(_, point)| point.0 < at),
            Self::After => run.points().find(|(_, point)| point.0 > at),
        }
    }
}

enum Stored<'a> {
    Aggregate(&'a AggregateChunk),
    Raw(&'a Chunk),
}

/// All chunks of a series, including those that were not chosen for the result.
#[derive(Clone, Copy)]
pub(super) struct Replicas<'a> {
    pub(super) aggregates: &'a [AggregateChunk],
    pub(super) raw: &'a RawChunks,
}

impl Replicas<'_> {
    /// Returns the sample `index` of `run`. A raw sample is looked up in the replicas' own chunks, because
    /// deduplication does not record where it came from, and may have shifted its value.
    pub(super) fn edge<'r, V: Sample>(self, run: &'r Run<'_>, index: usize) -> Result<Edge<'r, V>, ChunkError> {
        let (at, value) = V::point(&run.samples, index);
        let mut found = Vec::new();
        if run.chunk.is_none() && self.raw.0.len() > 1 {
            for (replica, chunks) in self.raw.0.iter().enumerate() {
                for chunk in (chunks.iter()).filter(|chunk| (chunk.min_time..=chunk.max_time).contains(&at)) {
                    let run = decoded(chunk)?;
                    let own = run.points::<V>().find(|(_, point)| point.0 == at);
                    found.extend(own.map(|(index, point)| Edge {
                        replica,
                        run,
                        index,
                        point,
                    }));
                }
            }
        }
        let best = found.into_iter().min_by_key(|edge| edge.point.1.size() != value.size());
        Ok(best.unwrap_or_else(|| Edge {
            replica: run.chunk.map_or(0, |chunk| chunk.replica),
            run: run.borrowed(),
            index,
            point: (at, value),
        }))
    }

    /// Estimates the increase between two samples whose raw values cannot be compared.
    pub(super) fn estimate<V: Sample>(
        self,
        from: &Edge<'_, V>,
        to: &Edge<'_, V>,
    ) -> Result<Option<Step<V>>, ChunkError> {
        let elapsed = to.point.0.saturating_sub(from.point.0);
        let mut sides = [(to, Side::Before), (from, Side::After)];
        if to.is_back_after(from) {
            sides.reverse();
        }
        let within_run = |edge: &Edge<'_, V>, side: Side| {
            let (_, neighbour) = side.nearest(edge.point.0, &edge.run)?;
            Step::prorated(neighbour, edge.point.clone(), elapsed)
        };
        if from.replica == to.replica {
            return Ok(sides.into_iter().find_map(|(edge, side)| within_run(edge, side)));
        }
        for (edge, side) in sides {
            if let Some(step) = within_run(edge, side) {
                return Ok(Some(step));
            }
            if let Some((neighbour, raw)) = self.neighbour(edge, side)?.zip(edge.raw()?) {
                return Ok(Step::prorated(neighbour, (edge.point.0, raw), elapsed));
            }
        }
        // One replica ends before the other starts. As on raw data, a step up counts unless it is too steep.
        let steepest = from.run.steepest::<V>().max(to.run.steepest::<V>());
        let step = from.raw()?.zip(to.raw()?).map(|(low, high)| Step { low, high });
        let is_increase = |Step { low, high }: &Step<V>| {
            !high.is_reset_since(low) && !is_change_of_base((high.size() - low.size()) / elapsed as f64, steepest)
        };
        Ok(step.filter(is_increase).or_else(|| within_run(to, Side::After)))
    }

    /// Returns the raw value of the sample next to `edge` in any chunk of its replica.
    fn neighbour<V: Sample>(self, edge: &Edge<'_, V>, side: Side) -> Result<Option<Point<V>>, ChunkError> {
        let at = edge.point.0;
        let aggregates = self.aggregates.iter().filter(|chunk| chunk.replica == edge.replica);
        let aggregates = aggregates.map(|chunk| (chunk.span, Stored::Aggregate(chunk)));
        let raw = self.raw.0[edge.replica].iter();
        let raw = raw.map(|chunk| (TimeRange::new(chunk.min_time, chunk.max_time), Stored::Raw(chunk)));
        let by_distance = |(span, chunk)| Some((side.distance(at, span)?, chunk));
        let mut chunks = Vec::from_iter(aggregates.chain(raw).filter_map(by_distance));
        chunks.sort_by_key(|(distance, _)| *distance);
        for (_, chunk) in chunks {
            let run = match chunk {
                Stored::Aggregate(chunk) => Run::of(chunk)?,
                Stored::Raw(chunk) => decoded(chunk)?,
            };
            if let Some((index, (at, _))) = side.nearest::<V>(at, &run) {
                return Ok(V::raw(&run, index)?.map(|raw| (at, raw)));
            }
        }
        Ok(None)
    }
}
