//! The mutable state of a local block: its upload, the other copies of its samples, and its health.

use model::time::Timestamp;
use std::time::Duration;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Upload {
    #[default]
    NotStarted,
    /// An earlier process may have uploaded the block, and the bucket has not been checked for it yet.
    Inherited,
    /// Part of the block may be in the bucket.
    Started,
    Done(Shipped),
}

/// A block that was confirmed complete in the bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Shipped {
    pub(crate) at: Timestamp,
    pub(crate) remote: Remote,
    pub(crate) local: Local,
    pub(crate) reads: Reads,
}

/// The state of a block's uploaded copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Remote {
    Current,
    /// It was seen marked for deletion, or replaced by a compactor. The block is never uploaded again.
    Superseded,
}

/// How the local copy relates to the uploaded one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Local {
    Original,
    /// It is a rewrite, which stands in for the uploaded block under that block's ULID.
    Rewrite,
}

/// Which copy queries read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reads {
    Local,
    Bucket,
}

/// Where else this node has the block's samples.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Copies {
    #[default]
    HeadAndWal,
    Head,
    Wal,
    None,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Health {
    #[default]
    Unverified,
    /// This process has written the block or verified all of its checksums.
    Verified,
    /// It is damaged and must not be uploaded, because the next start recovers its samples from the WAL.
    AwaitsRestart,
    /// It can never be uploaded, for the state's `reason`.
    Unusable,
}

/// Whether the block is in the list of local blocks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Listing {
    #[default]
    Unlisted,
    Listed,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct BlockState {
    pub(crate) upload: Upload,
    pub(crate) copies: Copies,
    pub(crate) health: Health,
    pub(super) listing: Listing,
    /// The number of consecutive failed uploads, and the reason for the last.
    pub(crate) failures: u32,
    pub(crate) reason: Option<String>,
    /// The monotonic time before which no upload is attempted.
    pub(crate) not_before: Duration,
}

impl BlockState {
    fn done(&self) -> Option<Shipped> {
        match self.upload {
            Upload::Done(shipped) => Some(shipped),
            Upload::NotStarted | Upload::Inherited | Upload::Started => None,
        }
    }

    /// Returns when the block was confirmed complete in the bucket.
    pub(crate) fn shipped(&self) -> Option<Timestamp> {
        self.done().map(|shipped| shipped.at)
    }

    pub(crate) fn is_superseded(&self) -> bool {
        self.done().is_some_and(|shipped| shipped.remote == Remote::Superseded)
    }

    pub(crate) fn stands_in(&self) -> bool {
        self.done().is_some_and(|shipped| shipped.local == Local::Rewrite)
    }

    pub(crate) fn is_bucket_only(&self) -> bool {
        self.done().is_some_and(|shipped| shipped.reads == Reads::Bucket)
    }

    /// Returns whether the head has dropped the block's samples.
    pub(crate) fn is_forgotten(&self) -> bool {
        matches!(self.copies, Copies::Wal | Copies::None)
    }

    /// Returns whether a checkpoint without the block's samples was written. Only then may the block be deleted.
    pub(crate) fn is_absorbed(&self) -> bool {
        matches!(self.copies, Copies::Head | Copies::None)
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.listing == Listing::Listed && self.shipped().is_none()
    }

    /// Returns whether neither the bucket nor the WAL has the block's samples.
    pub(crate) fn is_only_copy(&self) -> bool {
        self.is_absorbed() && self.shipped().is_none()
    }

    /// Returns whether the WAL has the block's samples, but neither the head nor the bucket does.
    pub(crate) fn is_in_log_only(&self) -> bool {
        self.copies == Copies::Wal && self.shipped().is_none()
    }

    pub(crate) fn may_upload(&self) -> bool {
        matches!(self.health, Health::Unverified | Health::Verified)
    }

    pub(crate) fn set_shipped(&mut self, at: Timestamp) {
        let (remote, local, reads) = (Remote::Current, Local::Original, Reads::Local);
        let shipped = self.done().unwrap_or(Shipped {
            at,
            remote,
            local,
            reads,
        });
        self.upload = Upload::Done(Shipped { at, ..shipped });
    }

    /// Changes what is known about the block if it is uploaded.
    pub(crate) fn change_shipped(&mut self, change: impl FnOnce(&mut Shipped)) {
        if let Upload::Done(shipped) = &mut self.upload {
            change(shipped);
        }
    }

    pub(crate) fn set_forgotten(&mut self) {
        self.copies = if self.is_absorbed() { Copies::None } else { Copies::Wal };
    }

    pub(crate) fn set_absorbed(&mut self) {
        self.copies = if self.is_forgotten() {
            Copies::None
        } else {
            Copies::Head
        };
    }

    pub(crate) fn set_verified(&mut self) {
        if self.health == Health::Unverified {
            self.health = Health::Verified;
        }
    }
}
