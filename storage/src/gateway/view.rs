//! Label projection and series identities for query results.
//!
//! The blocks are merged by full label sets, which needs only a window of series per block however many blocks there
//! are. Identities and projected labels are then computed once per merged series rather than once per block.

use model::{identity::Identity, label::Labels, select::SelectRequest};
use std::sync::Arc;

/// Maps a series' labels to the identity and labels that the caller requested.
pub(super) struct View {
    /// The hash key for identities, if they are requested.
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
