//! The record in `meta.json` of samples that a block lacks, although it lists the sources that had them.

use super::{BlockInfo, revision::is_revision};
use model::{
    error::Warning,
    time::{TimeRange, Timestamp},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{collections::BTreeSet, fmt};
use ulid::Ulid;

const KEY: &str = "narthex_lost";

/// Samples that a repair had to drop, that a restore left out, or that a receiver lost before the upload. Blocks
/// inherit it from their inputs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Loss {
    /// The damaged block that had the samples; nil if a restore left them out. For a receiver's loss, the ID of
    /// its record.
    pub(crate) block: Ulid,
    pub(crate) min_time: Timestamp,
    /// The last time that may be affected.
    pub(crate) max_time: Timestamp,
    /// The uploads that the samples may have come from. The loss ends when all of them have been merged in again.
    pub(crate) uploads: BTreeSet<Ulid>,
    /// Whether an operator has accepted the loss, so that queries do not warn.
    pub(crate) accepted: bool,
    #[serde(default, skip_serializing_if = "Cause::is_block")]
    pub(crate) cause: Cause,
}

/// Why a block counts as lacking samples.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Cause {
    /// A receiver's WAL or local block was damaged.
    Receiver,
    /// The record of a loss is malformed, so any sample may be missing.
    MalformedRecord,
    /// A block in the bucket was damaged, or restored in part.
    #[default]
    #[serde(other)]
    Block,
}

impl Cause {
    fn is_block(&self) -> bool {
        *self == Self::Block
    }
}

/// Names the times of `range` in a message about lost samples.
pub fn lost_times(range: TimeRange) -> String {
    let shown = |at| jiff::Timestamp::from_millisecond(at).map_or_else(|_| format!("{at}"), |at| at.to_string());
    match range.min {
        Timestamp::MIN => format!("up to {}", shown(range.max)),
        min => format!("between {} and {}", shown(min), shown(range.max)),
    }
}

impl Loss {
    pub(crate) fn range(&self) -> TimeRange {
        TimeRange::new(self.min_time, self.max_time)
    }

    /// Returns the warning for a read of the lost times.
    pub(crate) fn warning(&self) -> Warning {
        let remedy = match self.cause {
            Cause::Receiver => {
                "accept the loss with `narthex tools ring accept-loss`, or if that receiver is gone with"
            }
            Cause::Block | Cause::MalformedRecord => "restore a backup, or accept the loss with",
        };
        format!("{self}; {remedy} `narthex tools bucket verify --repair --accept-loss`").into()
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (times, block) = (lost_times(self.range()), self.block);
        match self.cause {
            Cause::Block => write!(f, "samples {times} were lost to damage in block {block}"),
            Cause::Receiver => write!(f, "samples {times} were lost to damage on a receiver's disk"),
            Cause::MalformedRecord => write!(
                f,
                "samples {times} may be lost: block {block} has a malformed record of a loss"
            ),
        }
    }
}

impl BlockInfo {
    /// Returns the recorded losses. A malformed record stands for a loss anywhere in the block.
    pub(crate) fn losses(&self) -> Vec<Loss> {
        let malformed = || self.loss(self.ulid, self.range(), Cause::MalformedRecord);
        let read = |record| {
            let loss = Loss::deserialize(record).ok();
            loss.filter(|loss| !loss.range().is_empty()).unwrap_or_else(malformed)
        };
        match self.unknown.get(KEY) {
            None | Some(Value::Null) => Vec::new(),
            Some(Value::Array(records)) => records.iter().map(read).collect(),
            Some(_) => vec![malformed()],
        }
    }

    /// Returns an open loss that may concern any source of this block.
    fn loss(&self, block: Ulid, range: TimeRange, cause: Cause) -> Loss {
        let sources = self.compaction.sources.iter().copied();
        let mut uploads = BTreeSet::from_iter(sources.filter(|id| !is_revision(id)));
        if uploads.is_empty() {
            uploads.insert(self.ulid);
        }
        Loss {
            block,
            min_time: range.min,
            max_time: range.max,
            uploads,
            accepted: false,
            cause,
        }
    }

    /// Records that the receiver which wrote this block lost samples in `range`. `id` names the receiver's own record.
    pub fn add_receiver_loss(&mut self, id: Ulid, range: TimeRange) {
        let mut losses = self.losses();
        losses.push(self.loss(id, range, Cause::Receiver));
        self.set_losses(&losses);
    }

    /// Accepts the open losses whose ID is chosen. Returns whether there were any.
    pub(crate) fn accept_losses(&mut self, is_chosen: impl Fn(Ulid) -> bool) -> bool {
        let (mut losses, mut is_changed) = (self.losses(), false);
        for loss in losses.iter_mut().filter(|loss| !loss.accepted && is_chosen(loss.block)) {
            (loss.accepted, is_changed) = (true, true);
        }
        self.set_losses(&losses);
        is_changed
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
