//! Evaluates the small sides of joins between the two phases of loading, so that the large sides can be aggregated
//! while they arrive.

use super::{Loaded, task};
use crate::{
    operator::{Evaluator, Shared, side::Side},
    query::{Cancel, QueryError},
};
use std::sync::Arc;

/// A join with a larger side is evaluated whole, because every batch would index that side again.
const SIDE_SERIES_MAX: usize = 1 << 14;

/// The evaluated sides of the joins below one aggregation.
pub(super) struct Sides {
    pub(super) all: Vec<Arc<Side>>,
    /// Their encoding; `None` if they cannot be sent.
    pub(super) encoded: Option<Vec<u8>>,
}

impl Sides {
    pub(super) fn none() -> Self {
        Self {
            all: Vec::new(),
            encoded: Some(Vec::new()),
        }
    }

    pub(super) fn are_small(&self) -> bool {
        self.all.iter().all(|side| side.series() <= SIDE_SERIES_MAX)
    }
}

impl Loaded {
    /// Returns the selections that are not loaded yet, with the sides that they are joined with.
    pub(super) fn evaluate_sides(&mut self, cancel: &Cancel) -> Result<Vec<(usize, Sides)>, QueryError> {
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
            relabeled: None,
            sides: &[],
        };
        let mut waiting = Vec::new();
        for reduction in self
            .prepared
            .reductions()
            .into_iter()
            .flatten()
            .filter(|of| of.has_joins())
        {
            let joins = &reduction.operand.joins;
            let all = joins
                .iter()
                .map(|join| evaluator.side(join, reduction.grid).map(Arc::new));
            let all = all.collect::<Result<Vec<_>, _>>()?;
            self.sides.extend_from_slice(&all);
            let encoded = Side::encode(&all, joins, task::SIDES_BYTES_MAX);
            self.charge.grow_working(2 * encoded.as_ref().map_or(0, Vec::len))?;
            waiting.push((reduction.operand.selection, Sides { all, encoded }));
        }
        self.partials = evaluator.partials;
        Ok(waiting)
    }
}
