//! Chooses the samples of one evaluation window from all replicas.

use super::{
    counter,
    gaps::{DEFAULT_INTERVAL_MS, Pair, splice, with_jitter},
    point::{Decoded, Point, Replica, distances, shared_times, within},
    run::Run,
    spacing::{Spacing, Track},
    subquery,
};
use crate::dedup::flaw::{Flaw, Flaws};
use model::{
    sample::SampleBuffer,
    select::{Samples, SelectError, WindowReader, WindowUse},
    time::{TimeRange, Timestamp},
};
use std::{cmp::Reverse, sync::Arc};

/// When a whole range is read at once, a replica's stale marker is dropped if another replica has a live sample within
/// this time before it. It is Prometheus's default lookback.
const LOOKBACK_MS: i64 = 300_000;

/// The most windows in a run. The caller can be cancelled only between runs.
const RUN_WINDOWS_MAX: usize = 256;

/// The decoded replicas of one series, in order of preference.
pub(super) struct Replicas {
    decoded: Decoded,
    replicas: Vec<Replica>,
    /// The largest distance between samples that never counts as a gap. `None` if the replicas are incomplete copies of
    /// the same scrapes, in which case every missing sample is filled.
    steady_distance: Option<i64>,
    /// Whether any two replicas have a timestamp in common.
    share_times: bool,
    /// The index of each replica's sample spacing.
    spacings: Vec<Spacing>,
    /// Whether the sample types differ anywhere, so that each window of a counter must be checked.
    mixes_types: bool,
    /// Present if the series may be the counter of a PromQL function such as `rate`.
    flaws: Option<Arc<Flaws>>,
    newest: subquery::Newest,
}

/// Everything that decides how the gaps of a replica pair are filled, in a window whose edges are far from any gap.
/// Windows with an equal `Interior` choose the same samples where they overlap.
#[derive(PartialEq)]
struct Interior<'a> {
    /// For each replica, the first and last position of [`Track::irregular`].
    irregular: [[Option<&'a u32>; 2]; 2],
    interval: i64,
    /// Whether the series is a counter whose second replica has more samples, and is therefore used as the primary.
    is_swapped: bool,
}

impl Replicas {
    pub(super) fn decode(
        parts: &[Box<dyn Samples>],
        range: TimeRange,
        flaws: Option<Arc<Flaws>>,
    ) -> Result<Self, SelectError> {
        let (mut decoded, mut replicas) = (Decoded::default(), Vec::with_capacity(parts.len()));
        let mut samples = SampleBuffer::default();
        for part in parts {
            part.read(range, &mut samples)?;
            replicas.push(decoded.add(&mut samples));
        }
        let (mut share_times, mut are_incomplete_copies) = (false, false);
        for (index, later) in replicas.iter().enumerate() {
            for earlier in &replicas[..index] {
                let shared = shared_times(&earlier.values, &later.values);
                share_times |= shared > 0;
                are_incomplete_copies |= (1..later.values.len()).contains(&shared);
            }
        }
        let spacings = Vec::from_iter(replicas.iter().map(|replica| Spacing::of(&replica.values)));
        let shortest = spacings.iter().filter_map(|spacing| spacing.shortest).min();
        Ok(Self {
            mixes_types: decoded.mixes_types(replicas.iter().flat_map(|replica| &replica.values)),
            flaws,
            newest: subquery::Newest::default(),
            steady_distance: shortest.filter(|_| !are_incomplete_copies).map(with_jitter),
            share_times,
            spacings,
            decoded,
            replicas,
        })
    }

    /// Appends the samples of `range`, treating it as one evaluation window. A stale marker is kept only where the
    /// series has ended on every replica.
    pub(super) fn read_with_markers(&self, range: TimeRange, usage: WindowUse, buffer: &mut SampleBuffer) {
        let is_end = |marker: &&Point| {
            let lookback = TimeRange::new(marker.at.saturating_sub(LOOKBACK_MS), marker.at);
            self.replicas.iter().all(|replica| replica.live(lookback).is_none())
        };
        let mut run = Run::default();
        run.add(range, |run| self.choose(range, usage, run));
        // The reader of downsampled counters fills gaps in histograms itself, and expects each replica's own values.
        let is_kept = |point: &Point| !(point.is_shifted() && point.is_histogram());
        let mut points = Vec::from_iter(run.points().iter().copied().filter(is_kept));
        points.extend(
            self.replicas
                .iter()
                .flat_map(|replica| &replica.stale_markers)
                .filter(is_end),
        );
        points.sort_by_key(|point| point.at);
        points.dedup_by_key(|point| point.at);
        run.lookup(&self.decoded).write(&points, buffer);
    }

    /// Chooses, from all replicas, the samples to evaluate for `window`. The choice depends only on samples inside
    /// `window`.
    fn choose(&self, window: TimeRange, usage: WindowUse, run: &mut Run) {
        let values = self.replicas.iter().map(|replica| within(&replica.values, window));
        let with_two = values.clone().filter(|values| values.len() >= 2);
        match usage {
            WindowUse::Newest => {
                run.close();
                run.extend(self.newest_sample(window));
            }
            // Take both samples from one replica. Samples of two replicas can be arbitrarily close in time, so their
            // difference would be noise.
            WindowUse::NewestTwo => {
                run.close();
                run.extend(freshest_two(with_two));
            }
            WindowUse::All => self.merge(window, usage, run),
            _ => {
                self.merge(window, usage, run);
                // A sample whose start timestamp is in the window has no base, and is enough for a rate.
                let has_start = |point: &Point| self.decoded.start(point).is_some_and(|start| window.contains(start));
                // A step between replicas could be a difference in base. Drop it if there is no other step to compare.
                if let (WindowUse::Counter, &[first, second]) = (usage, run.chosen())
                    && first.replica != second.replica
                    && first.value != second.value
                    && !has_start(&second)
                {
                    run.restart();
                    run.extend(&[first]);
                }
                let with_start = values.filter(|values| values.first().is_some_and(has_start));
                if run.chosen().len() < 2
                    && let Some(alone) = with_two.chain(with_start).next()
                {
                    run.restart();
                    run.extend(alone);
                }
            }
        }
    }

    fn report(&self, flaw: Flaw) {
        if let Some(flaws) = &self.flaws {
            flaws.lock().insert(flaw);
        }
    }

    /// Appends `points`, which serve `window` and possibly later ones, to `buffer`.
    fn write(&self, run: &Run, points: &[Point], (window, usage): (TimeRange, WindowUse), buffer: &mut SampleBuffer) {
        let is_subquery = self.flaws.is_some() && matches!(usage, WindowUse::Newest | WindowUse::All);
        if is_subquery && self.newest.has_false_step(&self.replicas, points, window.max) {
            self.report(Flaw::ReplicaInSubquery);
        }
        run.lookup(&self.decoded).write(points, buffer);
    }

    /// Returns the sample for an instant selector, if the series is not stale on every replica. A stale replica's last
    /// sample is used while no other has a later one, so that the series does not go back in time.
    fn newest_sample(&self, window: TimeRange) -> &[Point] {
        let candidates = self
            .replicas
            .iter()
            .map(|replica| (within(&replica.values, window), replica.live(window)));
        let candidates = candidates.filter(|(values, _)| !values.is_empty());
        if self.replicas.iter().all(|replica| replica.live(window).is_none()) {
            return &[];
        }
        let at = |values: &[Point]| values.last().map(|last| last.at);
        let chosen = candidates.reduce(|chosen @ (ours, live), other @ (theirs, _)| {
            let is_replaced = live.map_or(at(theirs) >= at(ours), |_| is_behind(ours, theirs));
            if is_replaced { other } else { chosen }
        });
        chosen.map_or(&[], |(values, _)| &values[values.len() - 1..])
    }

    fn tracks(&self, window: TimeRange) -> impl Iterator<Item = Track<'_>> {
        (self.replicas.iter().zip(&self.spacings)).map(move |(replica, spacing)| spacing.track(&replica.values, window))
    }

    /// Fills the gaps of the first replica that has samples in `window` from each of the later ones in turn.
    fn merge(&self, window: TimeRange, usage: WindowUse, run: &mut Run) {
        let mut tracks = self.tracks(window).filter(|track| !track.points.is_empty());
        let (first, second) = match (tracks.next(), tracks.next()) {
            (Some(first), Some(second)) => (first, second),
            (only, _) => return run.extend(only.map_or(&[], |only| only.points)),
        };
        let fill = |primary: Track<'_>, other: Track<'_>, run: &mut Run| {
            let pair = Pair::new(primary, other, window, self.share_times);
            match usage {
                WindowUse::Counter => counter::merge(&self.decoded, pair, run, &|| self.report(Flaw::ReplicaGap)),
                _ => splice(primary.points, &pair.fills(), run, |run, fill, _| run.extend(fill)),
            }
        };
        fill(first, second, run);
        for other in tracks {
            let merged = run.restart();
            if !run.has_diverged() {
                fill(Spacing::of(&merged).track(&merged, window), other, run);
            }
        }
    }

    /// Returns the samples of a single replica if the types in `window` differ, because a counter cannot continue in
    /// another type. It prefers a replica that PromQL can evaluate, then one without gaps, then the most complete one.
    fn one_of_mixed_types(&self, window: TimeRange) -> Option<&[Point]> {
        let tracks = Vec::from_iter(self.tracks(window).filter(|track| !track.points.is_empty()));
        if !self.decoded.mixes_types(tracks.iter().flat_map(|track| track.points)) {
            return None;
        }
        let has_gaps = |track: &Track<'_>| {
            let mut pairs = tracks
                .iter()
                .map(|other| Pair::new(*track, *other, window, self.share_times));
            pairs.any(|pair| !pair.fills().is_empty())
        };
        let chosen = tracks.iter().min_by_key(|track| {
            let is_unusable = track.points.len() < 2 || self.decoded.mixes_types(track.points);
            (is_unusable, has_gaps(track).then_some(Reverse(track.points.len())))
        })?;
        if has_gaps(chosen) {
            self.report(Flaw::ReplicaTypes);
        }
        Some(chosen.points)
    }

    fn interior(&self, window: TimeRange, usage: WindowUse) -> Option<Interior<'_>> {
        let (distance, [_, _], false) = (self.steady_distance?, &self.replicas[..], self.share_times) else {
            return None;
        };
        let mut tracks = self.tracks(window);
        let pair = Pair::new(tracks.next()?, tracks.next()?, window, false);
        let (tracks, margin) = ([pair.primary, pair.other], counter::reach(pair.interval, distance));
        let is_interior = self.spacings.iter().all(|spacing| spacing.regular_max() <= distance)
            && tracks
                .iter()
                .all(|track| track.has_regular_edges(window, distance, margin))
            && tracks.iter().any(|track| !track.irregular().is_empty());
        is_interior.then(|| Interior {
            irregular: tracks.map(|track| [track.irregular().first(), track.irregular().last()]),
            interval: pair.interval,
            is_swapped: usage == WindowUse::Counter && pair.other.points.len() > pair.primary.points.len(),
        })
    }

    /// A fast path for healthy replicas. If [`Self::choose`] would use a single replica from `window` on, returns that
    /// replica's samples and the time until which that holds.
    fn steady(&self, window: TimeRange) -> Option<(&[Point], Timestamp)> {
        let mut stretch = TimeRange::new(window.min, Timestamp::MAX);
        for (replica, spacing) in self.replicas.iter().zip(&self.spacings) {
            let values = within(&replica.values, stretch);
            let Some(first) = values.first() else { continue };
            if first.at > window.max {
                stretch.max = first.at - 1;
                continue;
            }
            let limit = self.steady_distance?;
            if first.at.saturating_sub(window.min) > limit || window.max.saturating_sub(window.min) / 2 < limit {
                return None;
            }
            if let Some(marker) = within(&replica.stale_markers, stretch).first() {
                stretch.max = marker.at.saturating_sub(1);
            }
            let track = spacing.track(&replica.values, stretch);
            let last = track.points[..track.further_apart_than(limit).next().unwrap_or(track.points.len())].last()?;
            stretch.max = stretch.max.min(last.at.saturating_add(limit));
            return (stretch.max >= window.max).then(|| (within(values, stretch), stretch.max));
        }
        Some((&[], stretch.max))
    }
}

impl WindowReader for Replicas {
    fn read(&self, window: TimeRange, usage: WindowUse, buffer: &mut SampleBuffer) -> Timestamp {
        self.read_run(window, &mut std::iter::empty(), usage, buffer)
    }

    fn read_run(
        &self,
        window: TimeRange,
        later: &mut dyn Iterator<Item = TimeRange>,
        usage: WindowUse,
        buffer: &mut SampleBuffer,
    ) -> Timestamp {
        let may_mix = usage == WindowUse::Counter && self.mixes_types;
        if !may_mix && let Some((points, until)) = self.steady(window) {
            self.write(&Run::default(), points, (window, usage), buffer);
            return until;
        }
        if may_mix && let Some(points) = self.one_of_mixed_types(window) {
            self.write(&Run::default(), points, (window, usage), buffer);
            return window.max;
        }
        // Reserve room for two windows of the replica with the most samples, because growing the run would copy it.
        let counts = self.replicas.iter().map(|of| within(&of.values, window).len());
        let (mut run, mut until) = (Run::with_capacity(2 * counts.max().unwrap_or(0)), window.max);
        run.add(window, |run| self.choose(window, usage, run));
        let mut previous = None;
        for next in later
            .take(RUN_WINDOWS_MAX)
            .take_while(|next| next.max > window.max && !may_mix)
        {
            let interior = self.interior(next, usage);
            let is_added = if interior.is_some() && interior == previous {
                let values = |last: &Point| &self.replicas[last.replica as usize].values;
                run.advance(next, |last| within(values(last), TimeRange::new(last.at + 1, next.max)))
            } else {
                self.steady(next).is_none() && run.add(next, |run| self.choose(next, usage, run))
            };
            if !is_added {
                break;
            }
            (until, previous) = (next.max, interior);
        }
        self.write(&run, run.points(), (window, usage), buffer);
        until
    }
}

/// Returns the newest two samples of the first replica in `candidates` that does not lag behind another. Each
/// candidate must have at least two samples.
fn freshest_two<'a>(candidates: impl Iterator<Item = &'a [Point]>) -> &'a [Point] {
    let chosen = candidates.reduce(|chosen, other| if is_behind(chosen, other) { other } else { chosen });
    chosen.map_or(&[], |values| &values[values.len() - 2..])
}

fn is_behind(ours: &[Point], theirs: &[Point]) -> bool {
    let ([earlier @ .., our], [.., their]) = (ours, theirs) else {
        return false;
    };
    let recent = [ours, theirs]
        .into_iter()
        .flat_map(|values| distances(values).rev().take(2));
    let limit = with_jitter(recent.min().unwrap_or(DEFAULT_INTERVAL_MS));
    let is_longer_copy = their.at > our.at && theirs.binary_search_by_key(&our.at, |point| point.at).is_ok();
    // The first sample after a gap can be lower than the other replica's last, which a subquery would see as a reset.
    let would_step_back = earlier.last().is_some_and(|previous| {
        our.since(previous) > limit
            && our.since(their) <= limit
            && (previous.value..their.value).contains(&our.value)
            && theirs.is_sorted_by(|a, b| a.value <= b.value)
    });
    their.since(our) > limit || is_longer_copy || would_step_back
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::sample::STALE_NAN_BITS;
    use proptest::prelude::*;
    use storage::chunk::{ChunkSamples, encode_samples};

    /// Generates a replica of a counter that is scraped every 100 s, with jitter, outages, resets and stale markers.
    fn replica() -> impl Strategy<Value = SampleBuffer> {
        let base = prop_oneof![3 => Just(0), 1 => 0..90_000_i64];
        let scrapes = prop::sample::select(vec![10, 100]).prop_flat_map(|regular| {
            let distance = prop_oneof![
                4 * regular => Just(100_000),
                regular => 99_990..100_010_i64,
                8 => (2..9_i64).prop_map(|missed| 100_000 * missed),
                100 / regular - 1 => 1..300_000_i64,
            ];
            prop::collection::vec((distance, 0..200), 0..160)
        });
        (prop_oneof![Just(0), 0..100_000_i64], base, scrapes).prop_map(|(mut at, base, scrapes)| {
            let mut samples = SampleBuffer::default();
            for (distance, kind) in scrapes {
                at += distance;
                let value = (base + at / 1000 % 3000) as f64;
                samples.push_float(
                    at,
                    if kind == 0 {
                        f64::from_bits(STALE_NAN_BITS)
                    } else {
                        value
                    },
                );
            }
            samples
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1000))]

        #[test]
        fn run_has_the_samples_that_each_of_its_windows_chooses_alone(
            replicas in prop_oneof![3 => prop::collection::vec(replica(), 2), 1 => prop::collection::vec(replica(), 3)],
            (width, step) in (1..8_000_000_i64, 1..400_000_i64),
            usage in prop::sample::select(vec![WindowUse::All, WindowUse::Counter, WindowUse::Trend]),
        ) {
            let part = |samples| Box::new(ChunkSamples::new(encode_samples(samples), "test".into())) as Box<dyn Samples>;
            let reader = Replicas::decode(&Vec::from_iter(replicas.iter().map(part)), TimeRange::ALL, None).unwrap();
            let windows = Vec::from_iter((0..80).map(|index| TimeRange::new(index * step - width, index * step)));
            let (mut shared, mut until) = (SampleBuffer::default(), Timestamp::MIN);
            for (index, window) in windows.iter().enumerate() {
                if window.max > until {
                    shared.clear();
                    until = reader.read_run(*window, &mut windows[index + 1..].iter().copied(), usage, &mut shared);
                }
                let mut alone = SampleBuffer::default();
                reader.read(*window, usage, &mut alone);
                let inside = |of: &SampleBuffer| {
                    let samples = of.timestamps.iter().copied().zip(of.values.iter().copied());
                    Vec::from_iter(samples.filter(|(at, _)| window.contains(*at)))
                };
                prop_assert_eq!(inside(&shared), inside(&alone), "{:?}", window);
            }
        }
    }
}
