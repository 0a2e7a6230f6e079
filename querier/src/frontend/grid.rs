//! Divides the steps of a range query into cells, the unit of caching.
//!
//! Cell boundaries depend on the step and its phase but not on the start, so a dashboard that moves forward in time
//! meets the same cells again.

use model::time::{TimeRange, Timestamp};
use std::ops::Range;

/// The target number of cells (separately cached runs of steps) per query; a query may have up to twice as many. A
/// dashboard refresh then evaluates only the last one or two.
const CELLS: i64 = 32;

/// The minimum number of steps in a cell. Each cell repeats its series' labels, so smaller ones would waste memory.
const CELL_STEPS_MIN: i64 = 8;

/// The maximum number of cells (separately cached runs of steps) in a query, however short the split interval is.
pub(crate) const CELLS_MAX: usize = 256;

/// The latest time (in the year 5138) for which queries are split. Later times would lose milliseconds as JSON numbers.
const TIME_MAX: Timestamp = 100_000_000_000_000;

/// The steps of a range query, divided into cells: runs of consecutive steps that are cached separately.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Grid {
    /// The first and the last step.
    pub(crate) steps: TimeRange,
    pub(crate) step_ms: i64,
    pub(crate) cell_ms: i64,
    /// The first step of the first cell, at or before the start of the query.
    origin: Timestamp,
}

impl Grid {
    /// Divides a query's steps into cells, the runs of steps that are cached separately. A cell spans at most
    /// `split_ms`, unless that would give too many cells. Returns `None` if the times or the step are invalid or out of
    /// range.
    pub(crate) fn new(start: Timestamp, end: Timestamp, step_ms: i64, split_ms: i64) -> Option<Self> {
        if start < -TIME_MAX || end > TIME_MAX || end < start || !(1..TIME_MAX).contains(&step_ms) {
            return None;
        }
        let count = (end - start) / step_ms + 1;
        let preferred = (1 << (count / CELLS).max(CELL_STEPS_MIN).ilog2()).min(split_ms / step_ms);
        let cell_ms = preferred.max(count / (CELLS_MAX as i64 - 2) + 1) * step_ms;
        let phase = start.rem_euclid(step_ms);
        Some(Self {
            steps: TimeRange::new(start, start + (count - 1) * step_ms),
            step_ms,
            cell_ms,
            origin: (start - phase).div_euclid(cell_ms) * cell_ms + phase,
        })
    }

    pub(crate) fn cells(&self) -> usize {
        ((self.steps.max - self.origin) / self.cell_ms) as usize + 1
    }

    /// Returns the time range of all steps of the cell at `index`, including steps outside the query.
    pub(crate) fn cell(&self, index: usize) -> TimeRange {
        let first = self.origin + index as i64 * self.cell_ms;
        TimeRange::new(first, first + self.cell_ms - self.step_ms)
    }

    /// Returns the time range of the query's steps that lie in the consecutive `cells`.
    pub(crate) fn span(&self, cells: &Range<usize>) -> TimeRange {
        TimeRange::new(self.cell(cells.start).min, self.cell(cells.end - 1).max).intersect(self.steps)
    }

    /// Returns the index of the cell that contains the step `at`; `None` if `at` is not a step of the query.
    pub(crate) fn cell_of(&self, at: Timestamp) -> Option<usize> {
        let is_step = self.steps.contains(at) && (at - self.origin) % self.step_ms == 0;
        is_step.then(|| ((at - self.origin) / self.cell_ms) as usize)
    }

    /// Groups the `missing` cells into parts, each of which is one evaluation of about `split_ms` at most. If that
    /// gives more than `parts_max`, parts get longer and also cover the cells between the missing ones.
    pub(crate) fn parts(&self, missing: &[usize], split_ms: i64, parts_max: usize) -> Vec<Range<usize>> {
        let divide = |run: &[usize]| {
            let run = run[0]..run[run.len() - 1] + 1;
            let span = self.span(&run);
            let count = ((span.max - span.min) as u64).div_ceil(split_ms.max(1) as u64) as usize;
            let count = count.clamp(1, run.len().min(parts_max));
            let boundary = move |part: usize| run.start + run.len() * part / count;
            (0..count).map(move |part| boundary(part)..boundary(part + 1))
        };
        let parts = Vec::from_iter(missing.chunk_by(|a, b| a + 1 == *b).flat_map(divide));
        match parts.len() > parts_max {
            true => divide(missing).collect(),
            false => parts,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]
        #[test]
        fn query_parts_cover_every_uncached_step_exactly_once(
            start in -100_000i64..100_000, count in 0i64..3000, step in 1i64..500, split in 1i64..200_000, holes: u64,
        ) {
            let grid = Grid::new(start, start + count * step + step / 2, step, split).unwrap();
            prop_assert!(grid.cells() <= CELLS_MAX);
            let missing = Vec::from_iter((0..grid.cells()).filter(|cell| holes >> (cell % 64) & 1 == 1));
            let parts = grid.parts(&missing, split, 8);
            prop_assert!(parts.len() <= 8);
            for at in (0..=count).map(|index| start + index * step) {
                let cell = grid.cell_of(at).unwrap();
                let covering = parts.iter().filter(|part| grid.span(part).contains(at)).count();
                prop_assert!(grid.cell(cell).contains(at));
                prop_assert!(covering == 1 || (covering == 0 && !missing.contains(&cell)));
            }
        }
    }
}
