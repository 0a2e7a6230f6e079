//! Evaluates a series a run of steps at a time, so that only the samples of those steps are decoded at once.
//!
//! A run ends where its samples would exceed [`RUN_BYTES`], or, for a downsampled series, where the choice of samples
//! changes. The memory is charged from the chunks' headers before they are decoded.

mod sizes;
mod thinning;

use crate::{
    ast::Function,
    operator::{Scratch, Selected, Shared, clean, column::Cells, remove_stale},
    plan::{Grid, Shift},
    query::{QueryError, SAMPLE_BYTES},
};
use model::{
    select::{Reading, Samples, Series, WindowUse, WindowedSamples},
    time::{TimeRange, Timestamp},
};
use sizes::Sizes;
use thinning::Thinning;

/// The decoded size of a run, apart from what long windows add to it, and of one piece of a longer run.
const RUN_BYTES: usize = 2 << 20;

/// A run may exceed [`RUN_BYTES`] by this many windows, so that at most a third of it is decoded again for the next.
const RUN_WINDOWS: usize = 3;

/// Decoded samples below this size are not charged, because all threads of a query contend for its lease.
const UNCHARGED_BYTES: usize = 64 << 10;

/// Number of samples to evaluate between cancellation checks.
const UNCHECKED_SAMPLES_MAX: usize = 1 << 16;

/// The time range of samples that a step reads, relative to the step.
pub(super) struct Reach {
    /// The `offset` and `@` modifiers.
    pub(super) shift: Shift,
    /// How many milliseconds the range extends before the step's time, after `shift` is applied. This edge is
    /// exclusive.
    pub(super) before: i64,
    /// How many milliseconds the range extends after the step's time, after `shift` is applied. This edge is
    /// inclusive.
    pub(super) after: i64,
    pub(super) usage: WindowUse,
    /// What the step itself needs, whatever the functions above it need.
    reading: Reading,
    /// Whether the histograms between the edges of the windows may be [thinned](thinning).
    pub(super) allows_thinning: bool,
}

impl Reach {
    /// The reach of an instant selector, which takes the newest sample within the lookback.
    pub(super) fn newest(shift: Shift, lookback_ms: i64) -> Self {
        Self {
            shift,
            before: lookback_ms,
            after: 0,
            usage: WindowUse::Newest,
            reading: Reading::Values,
            allows_thinning: false,
        }
    }

    /// The reach of `function` over windows without a modifier.
    pub(super) fn of(function: Function, shift: Shift, range_ms: i64) -> Self {
        use Function as F;
        Self {
            shift,
            before: range_ms,
            after: 0,
            usage: match function {
                F::Rate | F::Increase | F::Resets => WindowUse::Counter,
                F::Irate | F::Idelta => WindowUse::NewestTwo,
                F::Delta | F::Deriv | F::PredictLinear | F::DoubleExponentialSmoothing => WindowUse::Trend,
                _ => WindowUse::All,
            },
            reading: Reading::of(function.as_str()),
            allows_thinning: !matches!(function, F::SumOverTime | F::AvgOverTime | F::Changes),
        }
    }

    /// Returns the time range that the steps of `grid` read together.
    fn range(&self, grid: Grid) -> TimeRange {
        let ends = self.shift.apply_span(grid.span());
        TimeRange::new(
            ends.first.saturating_sub(self.before).saturating_add(1),
            ends.last.saturating_add(self.after),
        )
    }
}

/// Consecutive steps whose samples are in the scratch buffer. Only those of an instant selector include stale markers.
#[derive(Clone, Copy)]
pub(super) struct Run {
    /// The index of the first step among all steps.
    pub(super) first: usize,
    pub(super) grid: Grid,
    /// Whether the buffer is known to have no histograms and no stale markers.
    pub(super) only_floats: bool,
    /// The samples up to this time have been counted as read by an earlier run.
    pub(super) counted_until: Timestamp,
}

impl Run {
    pub(super) fn whole(grid: Grid) -> Self {
        Self {
            first: 0,
            grid,
            only_floats: false,
            counted_until: Timestamp::MIN,
        }
    }
}

/// Returns the values at the steps of a run.
pub(super) type Evaluate<'a> = &'a mut dyn FnMut(Run, &mut Scratch) -> Result<Cells, QueryError>;

impl Shared<'_> {
    /// Calls `evaluate` for each run of `series` that has samples, and returns the values at all steps.
    pub(super) fn evaluate_runs(
        &self,
        (selected, series): (&Selected, &Series),
        reach: &Reach,
        grid: Grid,
        scratch: &mut Scratch,
        evaluate: Evaluate<'_>,
    ) -> Result<Cells, QueryError> {
        if let Some(next) = selected.next_after(series) {
            next.samples.prefetch();
        }
        let (samples, bytes) = (&*series.samples, sizes::within(&*series.samples, selected.range));
        if bytes <= RUN_BYTES {
            self.reserve(scratch, bytes)?;
            if let Some(windowed) = samples.windowed() {
                let source = (selected, windowed, selected.range);
                return self.evaluate_windowed(source, reach, Run::whole(grid), scratch, evaluate);
            }
            scratch.buffer.clear();
            samples.read(selected.range, &mut scratch.buffer)?;
            return evaluate_buffer(selected, reach, Run::whole(grid), scratch, evaluate);
        }
        self.evaluate_large((selected, samples), reach, grid, scratch, evaluate)
    }

    #[inline(never)]
    fn evaluate_large(
        &self,
        (selected, samples): (&Selected, &dyn Samples),
        reach: &Reach,
        grid: Grid,
        scratch: &mut Scratch,
        evaluate: Evaluate<'_>,
    ) -> Result<Cells, QueryError> {
        let (sizes, windowed) = (Sizes::of(samples, selected.range), samples.windowed());
        let (mut cells, mut results, mut run) = (Cells::default(), self.budget.empty_charge(), Run::whole(grid));
        while run.first < grid.count {
            self.cancel.check()?;
            let steps = |count| Grid {
                start: grid.at(run.first),
                count,
                ..grid
            };
            let bytes = |count| sizes.within(reach.range(steps(count)));
            // Each read may shift a counter by another amount, and a function over a subquery would subtract those.
            let bytes_max = match selected.reading == reach.reading {
                true => bytes(1).saturating_mul(RUN_WINDOWS).saturating_add(RUN_BYTES),
                false => usize::MAX,
            };
            let (mut count, mut count_max) = (1, grid.count - run.first);
            while count < count_max {
                match (count + count_max).div_ceil(2) {
                    middle if bytes(middle) <= bytes_max => count = middle,
                    middle => count_max = middle - 1,
                }
            }
            run.grid = steps(count);
            let range = reach.range(run.grid).intersect(selected.range);
            let values = match windowed {
                Some(windowed) => {
                    self.reserve(scratch, sizes.within(range))?;
                    self.evaluate_windowed((selected, windowed, range), reach, run, scratch, evaluate)?
                }
                None => {
                    let thinning = reach.allows_thinning.then(|| Thinning::new(reach, run.grid));
                    self.read_in_pieces((samples, &sizes), range, thinning, scratch)?;
                    evaluate_buffer(selected, reach, run, scratch, evaluate)?
                }
            };
            results.grow_working(values.weight() * SAMPLE_BYTES)?;
            append(&mut cells, run.first, values);
            (run.first, run.counted_until) = (run.first + count, range.max);
        }
        Ok(cells)
    }

    /// Fills the scratch buffer with the samples in `range`.
    fn read_in_pieces(
        &self,
        (samples, sizes): (&dyn Samples, &Sizes),
        range: TimeRange,
        thinning: Option<Thinning<'_>>,
        scratch: &mut Scratch,
    ) -> Result<(), QueryError> {
        scratch.buffer.clear();
        let (Some(mut thinning), Some(mut read)) = (thinning, samples.pieces(range)) else {
            self.reserve(scratch, sizes.within(range))?;
            return Ok(samples.read(range, &mut scratch.buffer)?);
        };
        let mut from = range.min;
        loop {
            let until = sizes.piece_end(from, RUN_BYTES).min(range.max);
            let held = thinning.bytes(&scratch.buffer);
            self.reserve(scratch, held.saturating_add(sizes.within(TimeRange::new(from, until))))?;
            read(until, &mut scratch.buffer)?;
            thinning.apply(&mut scratch.buffer.histograms);
            if until == range.max {
                return Ok(());
            }
            from = until + 1;
            self.cancel.check()?;
        }
    }

    /// Evaluates the steps of `all`, which read `range`, for a series whose samples are chosen per window.
    fn evaluate_windowed(
        &self,
        (selected, samples, range): (&Selected, &dyn WindowedSamples, TimeRange),
        reach: &Reach,
        all: Run,
        scratch: &mut Scratch,
        evaluate: Evaluate<'_>,
    ) -> Result<Cells, QueryError> {
        let (reader, grid) = (samples.open(range)?, all.grid);
        let (mut cells, mut first, mut unchecked) = (Cells::default(), 0, 0);
        while first < grid.count {
            scratch.buffer.clear();
            let window = reach.range(Grid::instant(grid.at(first)));
            let until = reader.read(window, reach.usage, &mut scratch.buffer);
            let steps = Grid {
                start: grid.at(first),
                count: (grid.count - first).min(grid.within(until.saturating_sub(window.max))),
                ..grid
            };
            let run = Run {
                first: all.first + first,
                ..Run::whole(steps)
            };
            unchecked += 1 + scratch.buffer.len();
            let values = evaluate_buffer(selected, reach, run, scratch, evaluate)?;
            append(&mut cells, first, values);
            first += steps.count;
            if unchecked > UNCHECKED_SAMPLES_MAX {
                unchecked = 0;
                self.cancel.check()?;
            }
        }
        Ok(cells)
    }

    /// Fills the scratch buffer with all selected samples of `series`, without stale markers.
    pub(super) fn read_whole(
        &self,
        (selected, series): (&Selected, &Series),
        scratch: &mut Scratch,
    ) -> Result<(), QueryError> {
        self.reserve(scratch, sizes::within(&*series.samples, selected.range))?;
        scratch.buffer.clear();
        series.samples.read(selected.range, &mut scratch.buffer)?;
        if clean(selected, &mut scratch.buffer) {
            remove_stale(&mut scratch.buffer);
        }
        Ok(())
    }

    /// Raises the charge for the scratch buffer to `bytes`. It is never lowered, because the buffer keeps its capacity.
    #[inline]
    fn reserve(&self, scratch: &mut Scratch, bytes: usize) -> Result<(), QueryError> {
        let (charged, charge) = &mut scratch.buffer_charge;
        if bytes > UNCHARGED_BYTES.max(*charged) {
            let more = bytes - std::mem::replace(charged, bytes);
            charge.join(self.budget.charge_working(more)?);
        }
        Ok(())
    }
}

#[inline]
fn evaluate_buffer(
    selected: &Selected,
    reach: &Reach,
    mut run: Run,
    scratch: &mut Scratch,
    evaluate: Evaluate<'_>,
) -> Result<Cells, QueryError> {
    run.only_floats = !clean(selected, &mut scratch.buffer);
    if !run.only_floats && reach.usage != WindowUse::Newest {
        remove_stale(&mut scratch.buffer);
    }
    match scratch.buffer.is_empty() {
        true => Ok(Cells::default()),
        false => evaluate(run, scratch),
    }
}

/// Appends `run`, the values of consecutive steps starting at step `first`, to `cells`.
fn append(cells: &mut Cells, first: usize, run: Cells) {
    if first == 0 {
        *cells = run;
        return;
    }
    for (step, cell) in run.iter() {
        if let Some(point) = cell.to_point() {
            cells.push(first + step, point);
        }
    }
}
