//! Connects the admission of new series to the head.

use crate::state::Core;
use std::sync::Arc;

/// Charges the memory of the head to the budget.
pub(super) fn follow_head(core: &Arc<Core>) {
    core.series_admission.charge.set(core.head.memory().index);
}
