//! Continues one replica's counter with the increases of another replica that counts from a different base.

use super::point::{Lookup, Point};
use model::histogram::Histogram;

/// Shifted samples, ascending by time. `histograms` must be appended to [`Lookup::shifted`].
pub(super) struct Shifted {
    pub(super) points: Vec<Point>,
    pub(super) histograms: Vec<Histogram>,
}

/// Returns the samples of `fill`, which lies entirely before or after `anchor`, with values that continue from
/// `anchor`. The increase up to the nearest sample is estimated from the average rate of `reference`, which must have
/// two samples. Returns `None` if the samples cannot be combined, as floats and histograms cannot.
pub(super) fn shift(lookup: Lookup<'_>, anchor: &Point, fill: &[Point], reference: &[Point]) -> Option<Shifted> {
    if anchor.is_histogram() {
        shift_as::<Histogram>(lookup, anchor, fill, reference)
    } else {
        shift_as::<f64>(lookup, anchor, fill, reference)
    }
}

fn shift_as<V: Value>(lookup: Lookup<'_>, anchor: &Point, fill: &[Point], reference: &[Point]) -> Option<Shifted> {
    let is_backward = fill.first()?.at < anchor.at;
    let (nearest, sign) = if is_backward {
        (fill.last()?, -1.0)
    } else {
        (fill.first()?, 1.0)
    };
    let share = nearest.since(anchor) as f64 / reference.last()?.since(reference.first()?) as f64;
    let mut value = V::of(lookup, anchor)?;
    value.add(increase(lookup, reference)?, share)?;
    let mut shifted = Shifted {
        points: Vec::with_capacity(fill.len()),
        histograms: Vec::new(),
    };
    let (mut pairs, mut point) = (fill.windows(2), nearest);
    loop {
        let index = lookup.shifted.len() + shifted.histograms.len();
        let size = Some(value.size()).filter(|size| size.is_finite());
        shifted.points.extend(size.map(|size| point.shifted(size, index)));
        shifted.histograms.extend(value.histogram());
        let Some(pair) = (if is_backward { pairs.next_back() } else { pairs.next() }) else {
            break;
        };
        value.add(increase(lookup, pair)?, sign)?;
        point = &pair[usize::from(!is_backward)];
    }
    shifted.points.sort_by_key(|point| point.at);
    Some(shifted).filter(|shifted| !shifted.points.is_empty())
}

/// Returns the increase from the first to the last of `points`, corrected for resets.
fn increase<V: Value>(lookup: Lookup<'_>, points: &[Point]) -> Option<V> {
    let mut runs = points.chunk_by(|before, after| !lookup.is_reset(before, after));
    let first = runs.next()?;
    let mut total = V::of(lookup, first.last()?)?;
    total.add(V::of(lookup, first.first()?)?, -1.0)?;
    for run in runs {
        total.add(V::of(lookup, run.last()?)?, 1.0)?;
    }
    Some(total)
}

/// The value of a float or histogram counter.
trait Value: Sized {
    /// Returns the value of `point`, or `None` if it has the other type.
    fn of(lookup: Lookup<'_>, point: &Point) -> Option<Self>;
    /// Adds `other` times `factor`. Returns `None` if one has exponential buckets and the other custom ones.
    fn add(&mut self, other: Self, factor: f64) -> Option<()>;
    /// The float, or the count of the histogram.
    fn size(&self) -> f64;
    fn histogram(&self) -> Option<Histogram>;
}

impl Value for f64 {
    fn of(_: Lookup<'_>, point: &Point) -> Option<Self> {
        (!point.is_histogram()).then_some(point.value)
    }

    fn add(&mut self, other: Self, factor: f64) -> Option<()> {
        *self += other * factor;
        Some(())
    }

    fn size(&self) -> f64 {
        *self
    }

    fn histogram(&self) -> Option<Histogram> {
        None
    }
}

impl Value for Histogram {
    fn of(lookup: Lookup<'_>, point: &Point) -> Option<Self> {
        lookup.histogram(point).cloned()
    }

    fn add(&mut self, mut other: Self, factor: f64) -> Option<()> {
        // Keep the hint, which tells PromQL whether the series is a gauge.
        let hint = self.reset_hint;
        other.multiply(factor);
        Histogram::add(self, &other).ok()?;
        self.reset_hint = hint;
        Some(())
    }

    fn size(&self) -> f64 {
        self.count
    }

    fn histogram(&self) -> Option<Histogram> {
        Some(self.clone())
    }
}
