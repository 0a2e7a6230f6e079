//! Label projection and series identities for query results.
//!
//! The blocks are merged by full label sets, which needs only one batch of series per block in memory, however many
//! blocks there are. Identities and projected labels are then computed once per merged series rather than once per
//! block.

use model::{identity::Identity, label::Labels, select::SelectRequest};
use std::sync::Arc;

/// Converts a series' labels to what the caller requested: an identity hash, a subset of the labels, or both.
pub(super) struct View {
    /// The hash key for computing each series' identity hash; `None` if the caller did not request identities.
    key: Option<u64>,
    /// Names of the labels to return; `None` for all.
    shown: Option<Arc<[String]>>,
    /// The previous projected label set, reused because consecutive series usually share it.
    last: Labels,
}

impl View {
    pub(super) fn new(request: &SelectRequest, key: Option<u64>) -> Self {
        let shown = request.hints.labels.clone();
        Self {
            key,
            // Return all labels if the caller merges sorted series by their labels rather than by identity hash.
            shown: shown.filter(|_| key.is_some() || !request.sorted),
            last: Labels::empty(),
        }
    }

    /// Returns the identity and the projected labels of a series.
    pub(super) fn of(&mut self, labels: Labels) -> (Identity, Labels) {
        let identity = self.key.map(|key| Identity::of(&labels, key)).unwrap_or_default();
        let Some(names) = &self.shown else {
            return (identity, labels);
        };
        let is_shown = |name: &str| names.iter().any(|shown| shown == name);
        if !labels.iter().filter(|(name, _)| is_shown(name)).eq(self.last.iter()) {
            self.last = labels.filtered(is_shown);
        }
        (identity, self.last.clone())
    }
}
