//! Copies the chosen samples, and records the switches of replica among them.
//!
//! For a counter, the samples after a switch are shifted so that they continue those before it. The next reset ends the
//! shift. [`Seams`](model::sample::Seams) records the shift, so a counter function sees only steps that a replica saw.

use super::{
    choice::{Choice, Run},
    handover::{Side, Step, step},
    replica::{Point, Replica, Value, interval, within},
};
use model::{
    histogram::ResetHint,
    sample::{Bridge, SampleBuffer, is_stale},
    select::Reading,
    time::{TimeRange, Timestamp},
};

/// A sample as its replica has it, and as it was written.
#[derive(Clone)]
struct Written {
    own: Point,
    merged: Point,
}

pub(super) struct Writer {
    is_counter: bool,
    horizon: i64,
    /// The samples outside this range only update the state.
    kept: TimeRange,
    /// The newest sample and its replica.
    last: Option<(usize, Written)>,
    /// The first sample of the current shift. Later samples keep their distance from it.
    shift: Option<Written>,
}

impl Writer {
    /// Creates a writer whose handovers use the samples within `horizon` of a switch.
    pub(super) fn new(reading: Reading, horizon: i64, kept: TimeRange) -> Self {
        Self {
            is_counter: reading != Reading::Values,
            horizon,
            kept,
            last: None,
            shift: None,
        }
    }

    /// The time of the newest sample, which the replicas of the next [`Self::write`] must include.
    pub(super) fn last_time(&self) -> Option<Timestamp> {
        self.last.as_ref().map(|(_, last)| last.own.at)
    }

    /// Appends the chosen samples in `span`.
    pub(super) fn write(&mut self, replicas: &[Replica], choice: &Choice, span: TimeRange, out: &mut SampleBuffer) {
        for run in choice.runs.iter().filter(|run| run.span.overlaps(span)) {
            let (replica, span) = (&replicas[run.replica], run.span.intersect(span));
            if choice.markers.binary_search(&run.span.min).is_ok() {
                copy(replica, span.intersect(self.kept), true, out);
            } else {
                self.write_run(replicas, Run { span, ..*run }, out);
            }
        }
        for tail in choice.tails.iter().filter(|tail| span.contains(tail.span.min)) {
            let bridges = &mut out.seams.get_or_insert_default().bridges;
            if let Err(index) = bridges.binary_search_by_key(&tail.span.min, |bridge| bridge.span.min) {
                bridges.insert(index, *tail);
            }
        }
    }

    fn write_run(&mut self, replicas: &[Replica], run: Run, out: &mut SampleBuffer) {
        let replica = &replicas[run.replica];
        let mut indexes = within(replica.times(), run.span);
        while let Some(index) = indexes.next() {
            let own = replica.point(index);
            let merged = match self.last.take() {
                Some((earlier, last)) if earlier != run.replica => {
                    self.switch((&replicas[earlier], &last), &Side { replica, index }, out)
                }
                Some((_, last)) if self.shift.is_some() && own.is_reset_since(&last.own) => {
                    self.restart(&last, &own, (own.start, own.value.clone()), out)
                }
                Some((_, last))
                    if self.shift.as_ref().is_some_and(|shift| {
                        shift.own.at == last.own.at && !shift.merged.value.is_same(&last.merged.value)
                    }) =>
                {
                    let merged = self.shifted(&own);
                    Point {
                        value: merged.value.hinted(ResetHint::Reset),
                        ..merged
                    }
                }
                _ => self.shifted(&own),
            };
            if self.kept.contains(own.at) {
                merged.clone().push(out);
            }
            self.last = Some((run.replica, Written { own, merged }));

            // Copy as many of the next samples as possible at once.
            let count = self.plain_samples(replica, index..indexes.end) - 1;
            if count > 0 {
                let (times, floats) = (&replica.times()[index + 1..=index + count], out.values.len());
                copy(
                    replica,
                    TimeRange::new(times[0], times[count - 1]).intersect(self.kept),
                    false,
                    out,
                );
                if let Some(Written { own, merged }) = &self.shift {
                    let (from, to) = (own.value.size(), merged.value.size());
                    out.values[floats..]
                        .iter_mut()
                        .for_each(|value| *value = *value - from + to);
                }
                let own = replica.point(index + count);
                self.last = Some((
                    run.replica,
                    Written {
                        merged: self.shifted(&own),
                        own,
                    },
                ));
                indexes.start += count;
            }
        }
    }

    /// Returns how many of the samples at `indexes` are unshifted, or else floats without a start timestamp or a reset.
    /// The first always counts.
    fn plain_samples(&self, replica: &Replica, indexes: std::ops::Range<usize>) -> usize {
        let (samples, times) = (&replica.samples, replica.times());
        match &self.shift {
            None => indexes.len(),
            Some(shift) if shift.merged.start == 0 && samples.starts.is_empty() && samples.histograms.is_empty() => {
                let floats = within(
                    &samples.timestamps,
                    TimeRange::new(times[indexes.start], times[indexes.end - 1]),
                );
                1 + samples.values[floats]
                    .windows(2)
                    .take_while(|pair| pair[0] <= pair[1])
                    .count()
            }
            Some(_) => 1,
        }
    }

    fn shifted(&self, own: &Point) -> Point {
        let Some(shift) = &self.shift else { return own.clone() };
        Point {
            at: own.at,
            start: if own.start == shift.own.start {
                shift.merged.start
            } else {
                own.start
            },
            value: own.value.clone().minus(&shift.own.value).plus(&shift.merged.value),
        }
    }

    /// Returns the first sample of another replica, as it follows the `last` sample of the `earlier` one.
    fn switch(&mut self, (earlier, last): (&Replica, &Written), to: &Side<'_>, out: &mut SampleBuffer) -> Point {
        let own = to.replica.point(to.index);
        let is_counter = |value: &Value| match value {
            Value::Float(value) => value.is_finite(),
            Value::Histogram(histogram) => histogram.reset_hint != ResetHint::Gauge,
        };
        let continues = self.is_counter && own.value.is_like(&last.own.value);
        let from = earlier.times().binary_search(&last.own.at).ok();
        let from = from.filter(|_| continues && is_counter(&own.value) && is_counter(&last.merged.value));
        let mut level = 0.0;
        let merged = match from.map(|index| {
            step(
                &Side {
                    replica: earlier,
                    index,
                },
                to,
                self.horizon,
            )
        }) {
            None => {
                let mut merged = own.clone();
                if is_counter(&own.value) {
                    merged.value = merged.value.hinted(ResetHint::Unknown);
                }
                self.begin_shift(&own, merged, out)
            }
            Some(Step::Reset(rise)) => {
                level = rise.size();
                // The rise is that since the last sample, whenever the counter started.
                let start = if own.start == 0 {
                    0
                } else {
                    last.own.at + i64::from(last.merged.start == 0)
                };
                self.restart(last, &own, (start, rise), out)
            }
            Some(step) => {
                let value = match step {
                    Step::Rise(rise) if rise.size().is_finite() => last.merged.value.clone().plus(&rise),
                    Step::Plain if self.shift.is_none() => own.value.clone(),
                    Step::Plain => own.value.clone().minus(&last.own.value).plus(&last.merged.value),
                    _ => last.merged.value.clone(),
                };
                level = last.own.value.size() + (value.size() - last.merged.value.size());
                let (at, start, value) = (own.at, last.merged.start, value.hinted(ResetHint::NotReset));
                self.begin_shift(&own, Point { at, start, value }, out)
            }
        };
        let span = TimeRange::new(last.own.at, own.at);
        let mut intervals = [
            interval(earlier.times(), span.min),
            interval(to.replica.times(), span.max),
        ];
        intervals.sort();
        if let [faster, Some(slower)] = intervals
            && span.max.saturating_sub(span.min) <= 2 * slower
        {
            let intervals = [faster.unwrap_or(slower), slower];
            out.seams
                .get_or_insert_default()
                .bridges
                .push(Bridge { span, intervals, level });
        }
        merged
    }

    /// Returns `own` as the sample after a reset, with a total `rise` since the `last` sample.
    fn restart(
        &mut self,
        last: &Written,
        own: &Point,
        (start, rise): (Timestamp, Value),
        out: &mut SampleBuffer,
    ) -> Point {
        let mut merged = Point {
            at: own.at,
            start,
            value: rise.hinted(ResetHint::Reset),
        };
        if !merged.is_reset_since(&last.merged) {
            merged.value = merged.value.plus(&last.merged.value);
        }
        self.begin_shift(own, merged, out)
    }

    /// Records that `own` is written as `merged`, which it returns.
    fn begin_shift(&mut self, own: &Point, merged: Point, out: &mut SampleBuffer) -> Point {
        let mut base = merged.clone();
        if let (Value::Histogram(own_value), Value::Histogram(value)) = (&own.value, &merged.value) {
            // A shift must not make all later samples coarser, or spoil their sums. The next one restarts instead.
            if !own_value.has_layout_of(value) || own_value.sum.is_finite() && !value.sum.is_finite() {
                base.value = own.value.scaled(0.0);
            }
        }
        let is_finite = (base.value.size() - own.value.size()).is_finite();
        let is_shifted = is_finite && !(base.start == own.start && base.value.is_same(&own.value));
        if is_shifted || self.shift.is_some() {
            let offset = |at, of: &Point| {
                (
                    at,
                    if is_shifted {
                        of.value.size() - own.value.size()
                    } else {
                        0.0
                    },
                )
            };
            let offsets = &mut out.seams.get_or_insert_default().offsets;
            offsets.push(offset(own.at, &merged));
            offsets.extend((base.value.size() != merged.value.size()).then(|| offset(own.at + 1, &base)));
        }
        self.shift = is_shifted.then(|| Written {
            own: own.clone(),
            merged: base,
        });
        merged
    }
}

/// Appends the stale markers of `replica` in `span`, or else its other samples there.
fn copy(replica: &Replica, span: TimeRange, markers: bool, out: &mut SampleBuffer) {
    let samples = &replica.samples;
    let floats = within(&samples.timestamps, span);
    if !markers && within(&replica.markers, span).is_empty() && samples.starts.is_empty() && out.starts.is_empty() {
        out.timestamps.extend_from_slice(&samples.timestamps[floats.clone()]);
        out.values.extend_from_slice(&samples.values[floats]);
    } else {
        for index in floats.filter(|index| is_stale(samples.values[*index]) == markers) {
            let start = samples.starts.get(index).copied().unwrap_or(0);
            out.push_float_started(samples.timestamps[index], samples.values[index], start);
        }
    }
    let later = samples.histograms[samples.histograms.partition_point(|sample| sample.at < span.min)..].iter();
    let histograms = later.take_while(|sample| sample.at <= span.max);
    out.histograms.extend(
        histograms
            .filter(|sample| sample.histogram.is_stale() == markers)
            .cloned(),
    );
}
