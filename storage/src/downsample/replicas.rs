//! Switches a counter with downsampled data from one HA replica to another, and estimates the increase at the switch.
//!
//! The replicas may count from different bases, so their values cannot be compared. The increase comes from a replica
//! that has samples on both sides of the switch, wherever those are stored.

use super::{
    part::AggregateChunk,
    run::{Run, Sample},
};
use crate::{
    chunk::{ChunkError, decode, downsampled::is_downsampled},
    counter::{Point, is_change_of_base, is_usual_step},
    merge::{Conflict, read_merged},
};
use model::{
    sample::SampleBuffer,
    select::Chunk,
    time::{TimeRange, Timestamp},
};
use std::{borrow::Cow, cell::Cell};

/// The raw chunks of each HA replica.
#[derive(Default)]
pub(super) struct RawChunks(Vec<Vec<Chunk>>);

impl RawChunks {
    pub(super) fn add(&mut self, replica: usize, chunks: &[Chunk]) {
        self.0.resize(self.0.len().max(replica + 1), Vec::new());
        self.0[replica].extend(chunks.iter().filter(|chunk| !is_downsampled(chunk)).cloned());
    }
}

/// A sample next to a switch of source, as its replica stores it.
pub(super) struct Edge<'a, V> {
    pub(super) replica: usize,
    pub(super) run: &'a Run<'a>,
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
        V::raw(self.run, self.index)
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
    /// Returns the sample of `run` that is nearest to `at` on this side, with its index.
    fn nearest<V: Sample>(self, at: Timestamp, run: &Run<'_>) -> Option<(usize, Point<V>)> {
        match self {
            Self::Before => run
                .points(TimeRange::new(Timestamp::MIN, at.checked_sub(1)?))
                .next_back(),
            Self::After => run.points(TimeRange::new(at.checked_add(1)?, Timestamp::MAX)).next(),
        }
    }
}

/// All data of a series, including what was not chosen for the result.
pub(super) struct Replicas<'a> {
    /// Sorted by their start.
    pub(super) aggregates: &'a [AggregateChunk],
    /// The raw samples, deduplicated.
    merged: Run<'a>,
    /// The raw samples of each replica; empty if there is only one.
    raw: Vec<Run<'a>>,
    /// The longest time between two `merged` samples that is not a gap: two scrape intervals.
    spacing_max: i64,
    /// Whether an [estimate](Self::estimate) was for an unusual step that no replica saw.
    pub(super) has_uncertain_switch: Cell<bool>,
}

/// A time span of the result, and the samples to use for it.
pub(super) type Part<'a> = (&'a Run<'a>, TimeRange);

impl<'a> Replicas<'a> {
    pub(super) fn new(
        aggregates: &'a [AggregateChunk],
        merged: &'a SampleBuffer,
        chunks: &RawChunks,
    ) -> Result<Self, ChunkError> {
        let (merged, mut raw, mut spacing_max) = (Run::of_raw(Cow::Borrowed(merged)), Vec::new(), i64::MAX);
        if chunks.0.len() > 1 {
            for chunks in &chunks.0 {
                let mut samples = SampleBuffer::default();
                let read = |chunk: &Chunk, out: &mut _| decode(chunk.encoding, &chunk.data, TimeRange::ALL, out);
                read_merged(chunks.iter(), read, Conflict::Majority, &mut samples)?;
                raw.push(Run::of_raw(Cow::Owned(samples)));
            }
            let times = merged.times(TimeRange::ALL);
            let mut intervals = Vec::from_iter(times.windows(2).map(|pair| pair[1].saturating_sub(pair[0])));
            intervals.sort_unstable();
            spacing_max = intervals
                .get(intervals.len() / 2)
                .map_or(0, |median| median.saturating_mul(2));
        }
        Ok(Self {
            aggregates,
            merged,
            raw,
            spacing_max,
            has_uncertain_switch: Cell::new(false),
        })
    }

    /// Returns the raw samples to use for `span`. Deduplication leaves a gap where only a replica with another base has
    /// samples, so the replicas' own samples fill such gaps.
    pub(super) fn raw_parts(&self, span: TimeRange) -> Vec<Part<'_>> {
        let mut parts = vec![(&self.merged, span)];
        for substitute in &self.raw {
            parts = Vec::from_iter(parts.into_iter().flat_map(|part| self.filled(part, substitute)));
        }
        parts
    }

    /// Splits a part at each of its gaps in which `substitute` has samples.
    fn filled<'r>(&self, (run, span): Part<'r>, substitute: &'r Run<'r>) -> Vec<Part<'r>> {
        let (mut parts, mut start, mut previous) = (Vec::new(), span.min, span.min.saturating_sub(1));
        for at in run.times(span).into_iter().chain([span.max.saturating_add(1)]) {
            let gap = TimeRange::new(previous.saturating_add(1), at.saturating_sub(1));
            if at.saturating_sub(previous) > self.spacing_max && !substitute.times(gap).is_empty() {
                parts.extend([(run, TimeRange::new(start, previous)), (substitute, gap)]);
                start = at;
            }
            previous = at;
        }
        parts.push((run, TimeRange::new(start, span.max)));
        parts
    }

    /// Returns the sample `index` of `run`. A raw sample is looked up among the replicas' own, because deduplication
    /// does not record where it came from, and may have shifted its value.
    pub(super) fn edge<'r, V: Sample>(&'r self, run: &'r Run<'r>, index: usize) -> Edge<'r, V> {
        let (at, value) = V::point(&run.samples, index);
        let candidates = self.raw.iter().enumerate().filter(|_| run.chunk.is_none());
        let found = candidates.filter_map(|(replica, run)| {
            let (index, point) = run.points::<V>(TimeRange::new(at, at)).next()?;
            Some(Edge {
                replica,
                run,
                index,
                point,
            })
        });
        let best = found.min_by_key(|edge| edge.point.1.size() != value.size());
        best.unwrap_or_else(|| Edge {
            replica: run.chunk.map_or(0, |chunk| chunk.replica),
            run,
            index,
            point: (at, value),
        })
    }

    /// Estimates the increase between two samples whose raw values cannot be compared.
    pub(super) fn estimate<V: Sample>(
        &self,
        from: &Edge<'_, V>,
        to: &Edge<'_, V>,
    ) -> Result<Option<Step<V>>, ChunkError> {
        let elapsed = to.point.0.saturating_sub(from.point.0);
        let mut sides = [(to, Side::Before), (from, Side::After)];
        if to.is_back_after(from) {
            sides.reverse();
        }
        let within_run = |edge: &Edge<'_, V>, side: Side| {
            let (_, neighbour) = side.nearest(edge.point.0, edge.run)?;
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
        let slope = |Step { low, high }: &Step<V>| (high.size() - low.size()) / elapsed as f64;
        if step.as_ref().is_some_and(|step| !is_usual_step(slope(step), steepest)) {
            self.has_uncertain_switch.set(true);
        }
        let is_increase =
            |step: &Step<V>| !step.high.is_reset_since(&step.low) && !is_change_of_base(slope(step), steepest);
        Ok(step.filter(is_increase).or_else(|| within_run(to, Side::After)))
    }

    /// Returns the raw value of the sample next to `edge` in any chunk of its replica.
    fn neighbour<V: Sample>(&self, edge: &Edge<'_, V>, side: Side) -> Result<Option<Point<V>>, ChunkError> {
        let at = edge.point.0;
        let start = edge.run.chunk.map_or(at, |chunk| chunk.span.min);
        let (all, is_own) = (self.aggregates, |chunk: &&AggregateChunk| chunk.replica == edge.replica);
        let chunk = match side {
            Side::Before => all[..all.partition_point(|chunk| chunk.span.min < start)]
                .iter()
                .rfind(is_own),
            Side::After => all[all.partition_point(|chunk| chunk.span.min <= at)..]
                .iter()
                .find(is_own),
        };
        let chunk = chunk.map(Run::of).transpose()?;
        let runs = chunk.iter().chain(self.raw.get(edge.replica));
        let found = runs.filter_map(|run| Some((run, side.nearest::<V>(at, run)?)));
        let Some((run, (index, (time, _)))) = found.min_by_key(|(_, (_, point))| point.0.abs_diff(at)) else {
            return Ok(None);
        };
        Ok(V::raw(run, index)?.map(|raw| (time, raw)))
    }
}
