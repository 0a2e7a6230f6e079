//! The record in `meta.json` of samples that a block lacks, although it lists the sources that had them.

use super::BlockInfo;
use model::time::{TimeRange, Timestamp};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fmt};
use ulid::Ulid;

const KEY: &str = "narthex_lost";

/// Samples that a repair had to drop, or that a restore left out. Blocks inherit it from their inputs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Loss {
    /// The damaged block that had the samples; nil if a restore left them out.
    pub(crate) block: Ulid,
    pub(crate) min_time: Timestamp,
    /// The last time that may be affected.
    pub(crate) max_time: Timestamp,
    /// The uploads that the samples may have come from. The loss ends when all of them have been merged in again.
    pub(crate) uploads: BTreeSet<Ulid>,
    /// Whether an operator has accepted the loss, so that queries do not warn.
    pub(crate) accepted: bool,
}

impl Loss {
    pub(crate) fn range(&self) -> TimeRange {
        TimeRange::new(self.min_time, self.max_time)
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = |at| jiff::Timestamp::from_millisecond(at).map_or_else(|_| format!("{at}"), |at| at.to_string());
        let (from, to) = (shown(self.min_time), shown(self.max_time));
        write!(
            f,
            "samples between {from} and {to} were lost to damage in block {}",
            self.block
        )
    }
}

impl BlockInfo {
    pub(crate) fn losses(&self) -> Vec<Loss> {
        let stored = self.unknown.get(KEY).and_then(|value| Vec::deserialize(value).ok());
        stored.unwrap_or_default()
    }

    pub(crate) fn set_losses(&mut self, losses: &[Loss]) {
        match losses.is_empty() {
            true => self.unknown.remove(KEY),
            false => self.unknown.insert(KEY.to_owned(), serde_json::json!(losses)),
        };
    }

    /// Describes the samples that the block has lost to damage, unless an operator has accepted that.
    pub fn open_losses(&self) -> Vec<String> {
        self.losses()
            .iter()
            .filter(|loss| !loss.accepted)
            .map(Loss::to_string)
            .collect()
    }
}
