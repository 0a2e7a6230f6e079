//! Evaluates series whose samples are chosen per window, such as downsampled ones.
//!
//! The steps are split into runs that share their samples, and each run goes through the ordinary operator.

use crate::{
    ast::Function,
    operator::{Scratch, Selected, Shared, clean, column::Cells},
    plan::{Grid, Shift},
    query::QueryError,
};
use model::{
    select::{WindowUse, WindowedSamples},
    time::TimeRange,
};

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
}

/// Returns which samples of its window the range function `function` needs, and how it interprets them.
pub(super) fn usage_of(function: Function) -> WindowUse {
    match function {
        Function::Rate | Function::Increase | Function::Resets => WindowUse::Counter,
        Function::Irate | Function::Idelta => WindowUse::NewestTwo,
        Function::Delta | Function::Deriv | Function::PredictLinear | Function::DoubleExponentialSmoothing => {
            WindowUse::Trend
        }
        _ => WindowUse::All,
    }
}

impl Shared<'_> {
    /// Splits `grid` into runs of consecutive steps that use the same samples. For each run that has samples, loads
    /// them into the scratch buffer and calls `evaluate` with the index of the run's first step and the run's grid.
    pub(super) fn for_each_run(
        &self,
        (selected, samples): (&Selected, &dyn WindowedSamples),
        reach: &Reach,
        grid: Grid,
        scratch: &mut Scratch,
        mut evaluate: impl FnMut(usize, Grid, &mut Scratch) -> Result<(), QueryError>,
    ) -> Result<(), QueryError> {
        let reader = samples.open(selected.range)?;
        let window = |step: usize| {
            let at = reach.shift.apply(grid.at(step));
            TimeRange::new(
                at.saturating_sub(reach.before).saturating_add(1),
                at.saturating_add(reach.after),
            )
        };
        let (mut first, mut unchecked) = (0, 0);
        while first < grid.count {
            scratch.buffer.clear();
            let current = window(first);
            let until = reader.read(current, reach.usage, &mut scratch.buffer);
            let run = Grid {
                start: grid.at(first),
                count: (grid.count - first).min(grid.within(until.saturating_sub(current.max))),
                ..grid
            };
            if !scratch.buffer.is_empty() {
                clean(selected, &mut scratch.buffer);
                evaluate(first, run, scratch)?;
            }
            first += run.count;
            unchecked += 1 + scratch.buffer.len();
            if unchecked > UNCHECKED_SAMPLES_MAX {
                unchecked = 0;
                self.cancel.check()?;
            }
        }
        Ok(())
    }
}

/// Appends `run`, the values of consecutive steps starting at step `first`, to `cells`.
pub(super) fn append_run(cells: &mut Cells, first: usize, run: Cells) {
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
