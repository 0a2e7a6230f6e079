//! A uniform view of the float and histogram samples of decoded replicas.

use model::{
    histogram::{Histogram, ResetHint},
    sample::{HistogramSample, SampleBuffer, is_stale},
    time::{TimeRange, Timestamp},
};
use std::{ops::Range, sync::Arc};

/// A reference to one sample in [`Decoded`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Point {
    pub(super) at: Timestamp,
    /// The float, or the count of the histogram.
    pub(super) value: f64,
    pub(super) replica: u32,
    /// Position among the floats of its replica, or among its histograms if [`HISTOGRAM`] is set. If
    /// [`SHIFTED`] is set too, the position in [`Lookup::shifted`].
    index: u32,
}

const HISTOGRAM: u32 = 1 << 31;
const SHIFTED: u32 = 1 << 30;

impl Point {
    pub(super) fn is_histogram(&self) -> bool {
        self.index & HISTOGRAM != 0
    }

    pub(super) fn is_shifted(&self) -> bool {
        self.index & SHIFTED != 0
    }

    /// Returns this point with a `value` that continues another replica's counter. `index` is the position of its
    /// histogram in [`Lookup::shifted`], and is ignored for a float.
    pub(super) fn shifted(self, value: f64, index: usize) -> Self {
        let index = (self.index & HISTOGRAM) | SHIFTED | index as u32;
        Self { value, index, ..self }
    }

    fn index(&self) -> usize {
        (self.index & !(HISTOGRAM | SHIFTED)) as usize
    }

    /// Milliseconds since `earlier`.
    pub(super) fn since(&self, earlier: &Point) -> i64 {
        self.at.saturating_sub(earlier.at)
    }
}

/// The positions of the points inside `range`.
pub(super) fn positions(points: &[Point], range: TimeRange) -> Range<usize> {
    let start = points.partition_point(|point| point.at < range.min);
    start..start + points[start..].partition_point(|point| point.at <= range.max)
}

/// The points inside `range`.
pub(super) fn within(points: &[Point], range: TimeRange) -> &[Point] {
    &points[positions(points, range)]
}

/// The time between each point and the next.
pub(super) fn distances(points: &[Point]) -> impl DoubleEndedIterator<Item = i64> + '_ {
    points.windows(2).map(|pair| pair[1].since(&pair[0]))
}

/// Counts the timestamps that occur in both `a` and `b`.
pub(super) fn shared_times(a: &[Point], b: &[Point]) -> usize {
    let (mut left, mut right, mut shared) = (0, 0, 0);
    while let (Some(one), Some(other)) = (a.get(left), b.get(right)) {
        shared += usize::from(one.at == other.at);
        left += usize::from(one.at <= other.at);
        right += usize::from(other.at <= one.at);
        // The samples of two replicas mostly alternate, and checking for that is faster than merging them.
        let pairs = a[left..].windows(2).zip(&b[right..]);
        let alternating = pairs
            .take_while(|(own, other)| own[0].at < other.at && other.at < own[1].at)
            .count();
        (left, right) = (left + alternating, right + alternating);
    }
    shared
}

/// The samples of one replica, ascending by time.
pub(super) struct Replica {
    pub(super) values: Vec<Point>,
    pub(super) stale_markers: Vec<Point>,
}

impl Replica {
    /// Returns the samples in `window`. Returns `None` if there are none, or if a stale marker in `window` follows the
    /// newest.
    pub(super) fn live(&self, window: TimeRange) -> Option<&[Point]> {
        let values = within(&self.values, window);
        let after = TimeRange::new(values.last()?.at, window.max);
        within(&self.stale_markers, after).is_empty().then_some(values)
    }
}

/// The start timestamps and histograms of each replica, which a `Point` refers to by index.
#[derive(Default)]
pub(super) struct Decoded(Vec<SampleBuffer>);

impl Decoded {
    /// Takes the decoded samples of the next replica out of `samples`, and returns the points that refer to them.
    pub(super) fn add(&mut self, samples: &mut SampleBuffer) -> Replica {
        let replica = self.0.len() as u32;
        let point = |index, at, value| Point {
            at,
            value,
            replica,
            index,
        };
        let floats = samples.timestamps.iter().zip(&samples.values).enumerate();
        let mut values = Vec::from_iter(floats.map(|(index, (at, value))| point(index as u32, *at, *value)));
        let mut stale_markers = Vec::new();
        if samples.values.iter().fold(false, |any, value| any | is_stale(*value)) {
            stale_markers.extend(values.extract_if(.., |point| is_stale(point.value)));
        }
        for (index, HistogramSample { at, histogram, .. }) in (HISTOGRAM..).zip(&samples.histograms) {
            let points = if is_stale(histogram.sum) {
                &mut stale_markers
            } else {
                &mut values
            };
            points.push(point(index, *at, histogram.count));
        }
        if !samples.histograms.is_empty() {
            values.sort_by_key(|point| point.at);
            stale_markers.sort_by_key(|point| point.at);
        }
        self.0.push(SampleBuffer {
            starts: std::mem::take(&mut samples.starts),
            histograms: std::mem::take(&mut samples.histograms),
            ..SampleBuffer::default()
        });
        samples.clear();
        Replica { values, stale_markers }
    }

    /// Returns the start timestamp of `point`, if it has one. A shifted point has none, because that would show the
    /// resets that the shift has already accounted for.
    pub(super) fn start(&self, point: &Point) -> Option<Timestamp> {
        let samples = Some(&self.0[point.replica as usize]).filter(|_| !point.is_shifted())?;
        let start = if point.is_histogram() {
            samples.histograms[point.index()].start
        } else {
            *samples.starts.get(point.index())?
        };
        (start != 0).then_some(start)
    }

    /// Returns whether `points` include both floats and histograms, or both exponential and custom buckets.
    pub(super) fn mixes_types<'p>(&self, points: impl IntoIterator<Item = &'p Point>) -> bool {
        if self.0.iter().all(|samples| samples.histograms.is_empty()) {
            return false;
        }
        let mut types = points.into_iter().map(|point| {
            let sample = || &self.0[point.replica as usize].histograms[point.index()];
            point.is_histogram().then(|| sample().histogram.uses_custom_buckets())
        });
        types.next().is_some_and(|first| types.any(|other| other != first))
    }

    /// Returns whether most `points` count from the one before. A restarted counter has one such point.
    pub(super) fn are_deltas(&self, points: &[Point]) -> bool {
        let is_delta = |pair: &[Point]| {
            self.start(&pair[1])
                .is_some_and(|start| (pair[0].at..pair[1].at).contains(&start))
        };
        points.len() > 2 && 2 * points.windows(2).filter(|pair| is_delta(pair)).count() >= points.len()
    }
}

/// Resolves points to their samples.
#[derive(Clone, Copy)]
pub(super) struct Lookup<'a> {
    pub(super) decoded: &'a Decoded,
    /// The histograms of the [shifted](Point::shifted) points.
    pub(super) shifted: &'a [Arc<Histogram>],
}

impl<'a> Lookup<'a> {
    fn stored_histograms(&self, point: &Point) -> &'a [HistogramSample] {
        &self.decoded.0[point.replica as usize].histograms
    }

    pub(super) fn histogram(&self, point: &Point) -> Option<&'a Arc<Histogram>> {
        point.is_histogram().then(|| {
            if point.is_shifted() {
                &self.shifted[point.index()]
            } else {
                &self.stored_histograms(point)[point.index()].histogram
            }
        })
    }

    /// Appends the samples of `points` to `buffer`.
    pub(super) fn write(&self, points: &[Point], buffer: &mut SampleBuffer) {
        let is_plain = |samples: &SampleBuffer| samples.starts.is_empty() && samples.histograms.is_empty();
        if is_plain(buffer) && self.decoded.0.iter().all(is_plain) {
            buffer.timestamps.extend(points.iter().map(|point| point.at));
            buffer.values.extend(points.iter().map(|point| point.value));
            return;
        }
        // Samples that were shifted backwards continue into this one, so its start timestamp must not show a reset.
        let anchor = points
            .iter()
            .position(|point| !point.is_shifted())
            .filter(|index| *index > 0);
        for (index, point) in points.iter().enumerate() {
            let before = &points[index.saturating_sub(1)];
            let start = self.decoded.start(point).filter(|_| Some(index) != anchor).unwrap_or(0);
            match self.histogram(point) {
                Some(histogram) if point.is_shifted() || before.is_shifted() => {
                    let is_reset = self.is_reset(before, point);
                    let hint = counter_hint(
                        histogram,
                        if is_reset {
                            ResetHint::Reset
                        } else {
                            ResetHint::NotReset
                        },
                    );
                    let (at, mut histogram) = (point.at, Arc::clone(histogram));
                    if histogram.reset_hint != hint {
                        Arc::make_mut(&mut histogram).reset_hint = hint;
                    }
                    buffer.histograms.push(HistogramSample { at, start, histogram });
                }
                Some(_) => buffer.push_histogram_of(self.stored_histograms(point), point.index()),
                None => buffer.push_float_started(point.at, point.value, start),
            }
        }
    }

    /// Whether PromQL sees a counter reset when `after` follows `before`. Next to a shifted histogram only the count
    /// decides, because the shift can change the bucket layout.
    pub(super) fn is_reset(&self, before: &Point, after: &Point) -> bool {
        if !(before.is_histogram() && after.is_histogram()) || before.is_shifted() || after.is_shifted() {
            return after.value < before.value;
        }
        let sample = |point: &Point| &self.stored_histograms(point)[point.index()];
        let mut later = sample(after).clone();
        if (before.replica, before.index + 1) != (after.replica, after.index) {
            later.forget_reset();
        }
        later.histogram.is_reset_since(&sample(before).histogram)
    }
}

/// Returns `hint`, unless `histogram` is a gauge. PromQL warns about gauges, so that hint must stay.
pub(super) fn counter_hint(histogram: &Histogram, hint: ResetHint) -> ResetHint {
    match histogram.reset_hint {
        ResetHint::Gauge => ResetHint::Gauge,
        _ => hint,
    }
}
