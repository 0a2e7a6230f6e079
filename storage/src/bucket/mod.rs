//! Blocks in a bucket, in Thanos's layout.
//!
//! ```text
//! 01J…/                        a block, named by its ULID
//!     chunks/000001 …          uploaded first
//!     index                    uploaded next
//!     meta.json                uploaded last: readers ignore a block without it as partial
//!     deletion-mark.json       optional: to be deleted; not read after a delay
//!     no-compact-mark.json     optional
//!     no-downsample-mark.json  optional
//!     no-query-mark.json       optional, Narthex only: excluded from queries
//! narthex-deletions/01J….json  optional: deletion requests
//! narthex-undo/                optional: undo blocks staged for a backup
//! narthex-index/               optional: a cached listing, and the record of missing blocks
//! narthex-owner.json           optional: the installation that founded the bucket
//! narthex-read-by-thanos       optional: by default, write only what Thanos reads
//! narthex-manifest.json        optional: the same in one object, from earlier releases
//! ```
//!
//! The ingester uploads with [`upload_block`]; the gateway and the compactor list with [`list_blocks`].

#[cfg(test)]
#[expect(dead_code, reason = "only the simulation reads some details of a request")]
pub(crate) mod faulty;
mod layout;
pub(crate) mod object;
mod deletion;
mod listing;
mod mark;
mod manifest;
pub(crate) mod compressed;
pub(crate) mod sources;
pub(crate) mod index;
pub(crate) mod lineage;
mod denials;
mod metered;
mod placing;
mod folder;
mod selector;
mod multipart;
mod upload;
mod download;
mod removed;
mod presence;
mod vanished;
mod audit;
mod ownership;

pub use audit::{settle_expected_blocks, vanished_blocks};
pub use deletion::{
    BlockDeletions, DELETIONS_DIR, DeletionRequest, list_deletions, record_deletions, remove_intervals, write_deletion,
};
pub(crate) use deletion::{
    CORRECTION_TIME_MS, applied_ids, list_deletion_ids, list_deletion_parts, list_tenant_deletions, undo_staging_of,
};
pub use deletion::{
    Corrections, Decision, DeletionIndex, DeletionState, StoredDeletion, UndoBlocks, cancel_deletion,
    clear_undo_staging, decide_deletion, list_deletion_states, read_decision, read_deletion, undo_staging,
};
pub(crate) use download::compare_with_file;
pub use download::{DownloadError, check_files, download_block, list_block, object_checksum};
pub use folder::{FolderBucket, LocalFile, StoredBytes};
pub use index::expect_blocks;
pub(crate) use layout::PORTIONS_DIR;
pub use layout::{
    DELETION_MARK_FILE, NO_COMPACT_MARK_FILE, NO_DOWNSAMPLE_MARK_FILE, NO_QUERY_MARK_FILE, RESTORED_MARK_FILE,
    block_dir, block_object, chunks_object,
};
pub(crate) use listing::read_meta_bytes;
pub use listing::{BlockListing, list_blocks, read_meta};
pub use manifest::{MANIFEST_FILE, Manifest, ManifestBlock, manifest_tag, read_manifest};
pub use mark::{
    DeletionMark, Mark, NoCompactMark, NoDownsampleMark, NoQueryMark, delete_block, mark_for_deletion, read_mark,
    write_mark,
};
pub use metered::MeteredBucket;
pub use multipart::{LargeUpload, PartBytesMin};
pub(crate) use object::delete_object;
pub use ownership::{OWNER_FILE, Ownership, may_delete_blocks};
pub use presence::missing_blocks;
pub(crate) use removed::{forget_removal, prune_removals, record_removal, record_retirement, retired_sources};
pub use removed::{forget_retirement, removed_among, removed_blocks};
pub use selector::{Selector, SelectorAction, SelectorRule};
pub use upload::{
    UploadError, Uploaded, accept_receiver_losses, discard_uploads, upload_block, upload_block_as,
    upload_block_described, upload_open_block, upload_open_block_as,
};
pub(crate) use upload::{publish_meta, upload_data};
pub(crate) use vanished::Vanished;

use std::io::ErrorKind;

/// Re-exported so that crates that only pass a bucket along need no dependency on `object_store`.
pub use object_store::ObjectStore;

/// An error from a bucket operation.
#[derive(Debug, thiserror::Error)]
pub enum BucketError {
    /// The store returned an error or did not respond. A retry may succeed.
    #[error("{what}: {error}")]
    Store {
        /// The attempted operation and its object.
        what: String,
        /// The store's error.
        error: object_store::Error,
    },
    /// An object is invalid. Retrying does not help.
    #[error("{object}: {reason}")]
    Invalid {
        /// The object's path.
        object: String,
        /// Why the object is invalid.
        reason: String,
    },
}

impl BucketError {
    /// Whether the object does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Store { error, .. } if matches!(error, object_store::Error::NotFound { .. }))
    }

    /// Whether the bucket is a directory on a full disk.
    pub(crate) fn is_full(&self) -> bool {
        matches!(self, Self::Store { error, .. } if is_caused_by(error, [ErrorKind::StorageFull, ErrorKind::QuotaExceeded]))
    }

    /// Whether the process lacks the permission.
    pub(crate) fn is_denied(&self) -> bool {
        matches!(self, Self::Store { error, .. } if is_denial(error))
    }

    pub(crate) fn is_missing_or_invalid(&self) -> bool {
        self.is_not_found() || matches!(self, Self::Invalid { .. })
    }

    pub(crate) fn store(what: impl Into<String>) -> impl FnOnce(object_store::Error) -> Self {
        let what = what.into();
        move |error| Self::Store { what, error }
    }

    pub(crate) fn invalid(object: &object_store::path::Path, reason: impl Into<String>) -> Self {
        Self::Invalid {
            object: object.to_string(),
            reason: reason.into(),
        }
    }
}

fn is_caused_by(error: &object_store::Error, kinds: [ErrorKind; 2]) -> bool {
    let causes = std::iter::successors(std::error::Error::source(error), |cause| cause.source());
    let mut found = causes.filter_map(|cause| cause.downcast_ref().map(std::io::Error::kind));
    found.any(|kind| kinds.contains(&kind))
}

/// Whether a policy, or the mode or mount of a directory, forbids the request.
fn is_denial(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::PermissionDenied { .. })
        || is_caused_by(error, [ErrorKind::PermissionDenied, ErrorKind::ReadOnlyFilesystem])
}
