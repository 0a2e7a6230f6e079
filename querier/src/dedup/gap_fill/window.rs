//! Chooses the samples of one evaluation window from all replicas.

use super::{
    counter,
    gaps::{DEFAULT_INTERVAL_MS, Pair, splice, with_jitter},
    point::{Decoded, Point, Replica, distances, shared_times, within},
    spacing::Spacing,
};
use model::{
    sample::SampleBuffer,
    select::{Samples, SelectError, WindowReader, WindowUse},
    time::{TimeRange, Timestamp},
};
use std::cell::OnceCell;

/// When a whole range is read at once, a replica's stale marker is dropped if another replica has a live sample within
/// this time before it. It is Prometheus's default lookback.
const LOOKBACK_MS: i64 = 300_000;

/// The decoded replicas of one series, in order of preference.
pub(super) struct Replicas {
    decoded: Decoded,
    replicas: Vec<Replica>,
    /// The largest distance between samples that never counts as a gap. `None` if the replicas are incomplete copies of
    /// the same scrapes, in which case every missing sample is filled.
    steady_distance: Option<i64>,
    /// Whether any two replicas have a timestamp in common.
    share_times: bool,
    /// The index of each replica, built for the first window that may have a gap.
    spacings: OnceCell<Vec<Spacing>>,
}

impl Replicas {
    pub(super) fn decode(parts: &[Box<dyn Samples>], range: TimeRange) -> Result<Self, SelectError> {
        let (mut decoded, mut replicas) = (Decoded::default(), Vec::with_capacity(parts.len()));
        for part in parts {
            let mut samples = SampleBuffer::default();
            part.read(range, &mut samples)?;
            replicas.push(decoded.add(samples));
        }
        let (mut share_times, mut are_incomplete_copies) = (false, false);
        for (index, later) in replicas.iter().enumerate() {
            for earlier in &replicas[..index] {
                let shared = shared_times(&earlier.values, &later.values);
                share_times |= shared > 0;
                are_incomplete_copies |= (1..later.values.len()).contains(&shared);
            }
        }
        let shortest = replicas
            .iter()
            .filter_map(|replica| distances(&replica.values).min())
            .min();
        Ok(Self {
            steady_distance: shortest.filter(|_| !are_incomplete_copies).map(with_jitter),
            share_times,
            spacings: OnceCell::new(),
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
        let mut points = self.choose(range, usage);
        points.extend(
            self.replicas
                .iter()
                .flat_map(|replica| &replica.stale_markers)
                .filter(is_end),
        );
        points.sort_by_key(|point| point.at);
        points.dedup_by_key(|point| point.at);
        self.decoded.write(&points, buffer);
    }

    /// Chooses, from all replicas, the samples to evaluate for `window`. The choice depends only on samples inside
    /// `window`.
    fn choose(&self, window: TimeRange, usage: WindowUse) -> Vec<Point> {
        let values = self.replicas.iter().map(|replica| within(&replica.values, window));
        let mut with_two = values.filter(|values| values.len() >= 2);
        match usage {
            WindowUse::Newest => freshest(self.replicas.iter().filter_map(|replica| replica.live(window)), 1),
            // Take both samples from one replica. Samples of two replicas can be arbitrarily close in time, so their
            // difference would be noise.
            WindowUse::NewestTwo => freshest(with_two, 2),
            WindowUse::All => self.merge(window, usage),
            _ => match (self.merge(window, usage), with_two.next()) {
                (merged, Some(alone)) if merged.len() < 2 => alone.to_vec(),
                (merged, _) => merged,
            },
        }
    }

    /// Fills the gaps of the first replica that has samples in `window` from each of the later ones in turn.
    fn merge(&self, window: TimeRange, usage: WindowUse) -> Vec<Point> {
        let values = self.replicas.iter().map(|replica| &replica.values[..]);
        let spacings = self.spacings.get_or_init(|| values.clone().map(Spacing::of).collect());
        let tracks = values.zip(spacings).map(|(values, of)| of.track(values, window));
        let mut tracks = tracks.filter(|track| !track.points.is_empty());
        let (first, second) = match (tracks.next(), tracks.next()) {
            (Some(first), Some(second)) => (first, second),
            (only, _) => return only.map_or_else(Vec::new, |only| only.points.to_vec()),
        };
        let fill = |pair: Pair<'_>| match usage {
            WindowUse::Counter => counter::merge(&self.decoded, pair),
            _ => splice(pair.primary.points, &pair.fills(), |out, fill, _| out.extend(fill)),
        };
        let pair = Pair::new(first, second, window, self.share_times);
        tracks.fold(fill(pair), |merged, other| {
            let spacing = Spacing::of(&merged);
            let primary = spacing.track(&merged, window);
            fill(Pair::new(primary, other, window, self.share_times))
        })
    }

    /// A fast path for healthy replicas. If [`Self::choose`] would use a single replica from `window` on, returns that
    /// replica's samples and the time until which that holds.
    fn steady(&self, window: TimeRange) -> Option<(&[Point], Timestamp)> {
        let mut stretch = TimeRange::new(window.min, Timestamp::MAX);
        for replica in &self.replicas {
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
            let values = within(values, stretch);
            let last = values.get(distances(values).take_while(|distance| *distance <= limit).count())?;
            stretch.max = stretch.max.min(last.at.saturating_add(limit));
            return (stretch.max >= window.max).then(|| (within(values, stretch), stretch.max));
        }
        Some((&[], stretch.max))
    }
}

impl WindowReader for Replicas {
    fn read(&self, window: TimeRange, usage: WindowUse, buffer: &mut SampleBuffer) -> Timestamp {
        if let Some((points, until)) = self.steady(window) {
            self.decoded.write(points, buffer);
            return until;
        }
        self.decoded.write(&self.choose(window, usage), buffer);
        window.max
    }
}

/// Returns the newest `count` samples of the first replica in `candidates` that does not lag behind another. Each
/// candidate must have at least `count` samples.
fn freshest<'a>(candidates: impl Iterator<Item = &'a [Point]>, count: usize) -> Vec<Point> {
    let chosen = candidates.reduce(|chosen, other| if is_behind(chosen, other) { other } else { chosen });
    chosen.map_or_else(Vec::new, |values| values[values.len() - count..].to_vec())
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
