//! Continues one replica's counter with the increases of another replica that counts from a different base.

use super::point::{Lookup, Point, counter_hint};
use model::histogram::{Histogram, ResetHint};
use std::sync::Arc;

/// Shifted samples, ascending by time. `histograms` must be appended to [`Lookup::shifted`].
pub(super) struct Shifted {
    pub(super) points: Vec<Point>,
    pub(super) histograms: Vec<Arc<Histogram>>,
}

/// The increase at a switch of replica, as a share of the increase over some samples.
type Step<'a> = (&'a [Point], f64);

/// Returns the samples of `fill`, which lies entirely before or after `anchor`, with values that continue from `anchor`
/// by `step`. Returns `None` if the samples cannot be combined, as floats and histograms cannot.
pub(super) fn shift(lookup: Lookup<'_>, anchor: &Point, fill: &[Point], step: Step<'_>) -> Option<Shifted> {
    if anchor.is_histogram() {
        shift_as::<Histogram>(lookup, anchor, fill, step)
    } else {
        shift_as::<f64>(lookup, anchor, fill, step)
    }
}

fn shift_as<V: Value>(
    lookup: Lookup<'_>,
    anchor: &Point,
    fill: &[Point],
    (reference, share): Step<'_>,
) -> Option<Shifted> {
    let (first, step) = (fill.first()?, increase::<V>(lookup, reference)?);
    let mut offset = V::of(lookup, anchor)?.clone();
    offset.add_times(V::of(lookup, first)?, -1.0)?;
    // The bounds keep a rounding error from looking like a reset next to the anchor.
    let (min, max) = if first.at < anchor.at {
        offset.add_times(&step, -share)?;
        offset.add_times(&increase(lookup, fill)?, -1.0)?;
        (f64::MIN, anchor.value)
    } else {
        offset.add_times(&step, share)?;
        (anchor.value, f64::MAX)
    };
    let (mut points, mut histograms) = (Vec::<Point>::with_capacity(fill.len()), Vec::new());
    for run in between_resets(lookup, fill) {
        for point in run {
            let mut value = V::of(lookup, point)?.clone();
            value.add(&offset)?;
            if value.size().is_finite() {
                let size = value.size().max(points.last().map_or(min, |last| last.value)).min(max);
                points.push(point.shifted(size, lookup.shifted.len() + histograms.len()));
                histograms.extend(value.into_histogram());
            }
        }
        offset.add(V::of(lookup, run.last()?)?)?;
    }
    (!points.is_empty()).then_some(Shifted { points, histograms })
}

fn between_resets<'a>(lookup: Lookup<'a>, points: &'a [Point]) -> impl Iterator<Item = &'a [Point]> {
    points.chunk_by(move |before, after| !lookup.is_reset(before, after))
}

/// Returns the increase from the first to the last of `points`, corrected for resets.
fn increase<V: Value>(lookup: Lookup<'_>, points: &[Point]) -> Option<V> {
    let mut ends = between_resets(lookup, points).map(|run| V::of(lookup, run.last()?));
    let mut total = ends.next()??.clone();
    total.add_times(V::of(lookup, points.first()?)?, -1.0)?;
    ends.try_for_each(|end| total.add(end?))?;
    Some(total)
}

/// The value of a float or histogram counter.
trait Value: Clone {
    /// Returns the value of `point`, or `None` if it has the other type.
    fn of<'a>(lookup: Lookup<'a>, point: &'a Point) -> Option<&'a Self>;
    /// Adds `other`. Returns `None` if one has exponential buckets and the other custom ones.
    fn add(&mut self, other: &Self) -> Option<()>;
    fn multiply(&mut self, factor: f64);
    /// The float, or the count of the histogram.
    fn size(&self) -> f64;
    fn into_histogram(self) -> Option<Arc<Histogram>>;

    fn add_times(&mut self, other: &Self, factor: f64) -> Option<()> {
        let mut term = other.clone();
        term.multiply(factor);
        self.add(&term)
    }
}

impl Value for f64 {
    fn of<'a>(_: Lookup<'a>, point: &'a Point) -> Option<&'a Self> {
        (!point.is_histogram()).then_some(&point.value)
    }

    fn add(&mut self, other: &Self) -> Option<()> {
        *self += other;
        Some(())
    }

    fn multiply(&mut self, factor: f64) {
        *self *= factor;
    }

    fn size(&self) -> f64 {
        *self
    }

    fn into_histogram(self) -> Option<Arc<Histogram>> {
        None
    }
}

impl Value for Histogram {
    fn of<'a>(lookup: Lookup<'a>, point: &'a Point) -> Option<&'a Self> {
        lookup.histogram(point).map(|histogram| &**histogram)
    }

    fn add(&mut self, other: &Self) -> Option<()> {
        let hint = counter_hint(self, ResetHint::NotReset);
        Histogram::add(self, other).ok()?;
        self.reset_hint = hint;
        Some(())
    }

    fn multiply(&mut self, factor: f64) {
        Histogram::multiply(self, factor);
    }

    fn size(&self) -> f64 {
        self.count
    }

    fn into_histogram(self) -> Option<Arc<Histogram>> {
        Some(Arc::new(self))
    }
}
