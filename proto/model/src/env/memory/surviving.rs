//! The durability model of in-memory files and directories.
//!
//! Each has a visible and a durable state. A sync copies the visible state to the durable one. A power loss reverts to
//! the durable state plus a random part of the unsynced changes.

use std::{collections::BTreeMap, io, ops::Range};

/// Size in bytes of a disk sector. In a power loss, each unsynced sector survives or is lost as a whole.
const SECTOR: usize = 512;

/// A directory: maps names to node ids.
#[derive(Default)]
pub(super) struct Directory {
    pub(super) names: BTreeMap<String, usize>,
    pub(super) durable_names: BTreeMap<String, usize>,
    /// Directory changes since the last sync, in order.
    pub(super) pending: Vec<NameChange>,
}

/// A directory change, which becomes durable when the directory is synced.
#[derive(Clone)]
pub(super) enum NameChange {
    Add(String, usize),
    Remove(String),
    Rename(String, String, usize),
}

/// The bytes of a file.
#[derive(Default)]
pub(super) struct Content {
    pub(super) visible: Vec<u8>,
    pub(super) durable: Vec<u8>,
    /// Length of the common prefix of `visible` and `durable`.
    pub(super) common: usize,
    /// Unsynced byte ranges that a failed sync discarded. They never become durable.
    pub(super) lost: Vec<(usize, usize)>,
    /// The byte range that can no longer be read.
    pub(super) unreadable: Option<Range<usize>>,
}

impl Content {
    /// Returns the contents, or an error if a range is unreadable.
    pub(super) fn read(&self) -> io::Result<Vec<u8>> {
        match self.unreadable {
            Some(_) => Err(io::Error::other("the disk does not give the file back")),
            None => Ok(self.visible.clone()),
        }
    }

    /// Returns a copy with the unreadable range zeroed, or `None` if there is no such range.
    pub(super) fn salvage(&self) -> Option<Vec<u8>> {
        let unreadable = self.unreadable.clone()?;
        let mut bytes = self.visible.clone();
        bytes.get_mut(unreadable)?.fill(0);
        Some(bytes)
    }
}

impl Directory {
    /// Applies `change` to `names`.
    pub(super) fn apply(names: &mut BTreeMap<String, usize>, change: &NameChange) {
        match change {
            NameChange::Add(name, id) => {
                names.insert(name.clone(), *id);
            }
            NameChange::Remove(name) => {
                names.remove(name);
            }
            NameChange::Rename(from, to, id) => {
                names.remove(from);
                names.insert(to.clone(), *id);
            }
        }
    }

    /// Makes the pending changes durable.
    pub(super) fn sync(&mut self) {
        for change in std::mem::take(&mut self.pending) {
            Self::apply(&mut self.durable_names, &change);
        }
    }

    /// Simulates a power loss.
    pub(super) fn power_loss(&mut self, rng: &mut SplitMix) {
        // A journal preserves the order of changes, so a prefix of them survives.
        let kept = rng.below(self.pending.len() as u64 + 1) as usize;
        self.pending[..kept]
            .iter()
            .for_each(|change| Self::apply(&mut self.durable_names, change));
        self.pending.clear();
        self.names = self.durable_names.clone();
    }
}

impl Content {
    /// Makes the visible contents durable, except for ranges dropped by a failed sync.
    pub(super) fn sync(&mut self) {
        self.durable.truncate(self.common);
        self.durable.extend_from_slice(&self.visible[self.common..]);
        for &(begin, end) in &self.lost {
            let end = end.min(self.durable.len());
            self.durable[begin.min(end)..end].fill(0);
        }
        self.common = self.visible.len();
    }

    /// Writes `bytes`, starting `over` bytes before the end of the visible contents.
    pub(super) fn write(&mut self, over: usize, bytes: &[u8]) {
        let begin = self.visible.len() - over;
        let (first, rest) = bytes.split_at(over.min(bytes.len()));
        self.visible[begin..begin + first.len()].copy_from_slice(first);
        self.visible.extend_from_slice(rest);
        self.common = self.common.min(begin);
    }

    /// Truncates the visible contents.
    pub(super) fn truncate(&mut self, len: usize) {
        self.visible.truncate(len);
        self.common = self.common.min(len);
        self.lost.retain_mut(|(begin, end)| {
            *end = (*end).min(len);
            begin < end
        });
    }

    /// Simulates a power loss.
    pub(super) fn power_loss(&mut self, rng: &mut SplitMix) {
        let (same, before) = (self.common.min(self.durable.len()), self.durable.len());
        if self.visible.len() >= before {
            // A random subset of the unsynced sectors survives, and the length is anywhere between the synced and the
            // visible one.
            let reached = before + rng.below((self.visible.len() - before) as u64 + 1) as usize;
            let mut survived = self.visible[..reached].to_vec();
            survived[..same].copy_from_slice(&self.durable[..same]);
            let mut at = same;
            while at < reached {
                let end = ((at / SECTOR + 1) * SECTOR).min(reached);
                if rng.below(3) == 0 {
                    let old = at.min(before)..end.min(before);
                    survived[at..end].fill(0);
                    survived[old.clone()].copy_from_slice(&self.durable[old]);
                }
                at = end;
            }
            self.durable = survived;
        }
        self.visible = self.durable.clone();
        self.common = self.visible.len();
        self.lost.clear();
    }
}

/// A seeded random number generator (SplitMix64).
pub(super) struct SplitMix(pub(super) u64);

impl SplitMix {
    /// Returns a number below `bound`, which must be positive.
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ mixed >> 31) % bound
    }
}
