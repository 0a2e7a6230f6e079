//! Evaluates the small operands (sides) of joins between the two phases of loading, so that the series of the large
//! operands can be aggregated as they arrive.

use super::{
    Loaded,
    batches::{Extent, Job},
};
use crate::{
    operator::{Evaluator, Shared},
    query::{Cancel, QueryError},
};
use std::sync::Arc;

/// The maximum number of series in a side. A join with a larger side is not evaluated in batches, because every batch
/// would index that side again.
const SIDE_SERIES_MAX: usize = 1 << 14;

impl Loaded {
    /// Returns the jobs for the selections that are not loaded yet, with the sides that they are joined with.
    pub(super) fn evaluate_sides(&mut self, cancel: &Cancel) -> Result<Vec<Job>, QueryError> {
        let mut evaluator = Evaluator {
            shared: Shared {
                settings: self.prepared.settings,
                selected: &self.selected,
                cancel,
                budget: self.budget.clone(),
                counts: Default::default(),
            },
            notes: Default::default(),
            partials: std::mem::take(&mut self.partials),
            is_serial: false,
            relabeled: None,
            sides: &[],
        };
        let (mut waiting, reductions) = (Vec::new(), self.prepared.reductions());
        for reduction in reductions.iter().flatten().filter(|of| of.has_joins()) {
            let mut job = self.job(reduction.operand.selection);
            for join in &reduction.operand.joins {
                job.sides.push(Arc::new(evaluator.side(join, reduction.grid)?));
            }
            self.sides.extend_from_slice(&job.sides);
            if job.sides.iter().any(|side| side.series() > SIDE_SERIES_MAX) {
                (job.extent, job.sides) = (Extent::Base, Vec::new());
            }
            waiting.push(job);
        }
        self.partials = evaluator.partials;
        Ok(waiting)
    }
}
