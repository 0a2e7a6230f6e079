//! Blocks in a bucket, laid out as Thanos does.
//!
//! ```text
//! 01J…/                        a block, by its ULID
//!     chunks/000001 …          uploaded first
//!     index                    then
//!     meta.json                last: a block without it is partial, and nobody reads it
//!     deletion-mark.json       optional: to be deleted, and after a delay not read any more
//!     no-compact-mark.json     optional
//!     no-downsample-mark.json  optional
//!     no-query-mark.json       optional, ours: not to be read
//! narthex-deletions/01J….json  optional: deletion requests
//! narthex-undo/                optional: undo blocks on their way to a backup
//! narthex-manifest.json        optional: what a listing would say, in one object
//! ```
//!
//! The ingester uploads through [`upload_block`], gateway and compactor list through [`list_blocks`].

#[cfg(test)]
#[expect(dead_code, reason = "only the simulation reads some details of a request")]
pub(crate) mod faulty;
mod layout;
mod deletion;
mod listing;
mod mark;
mod manifest;
mod metered;
mod placing;
mod folder;
mod selector;
mod upload;
mod download;
mod removed;
mod presence;

pub use deletion::{
    BlockDeletions, DELETIONS_DIR, DeletionRequest, list_deletions, record_deletions, remove_intervals, write_deletion,
};
pub(crate) use deletion::{CORRECTION_TIME_MS, list_deletion_ids, list_deletion_parts, list_tenant_deletions};
pub use deletion::{
    Corrections, Decision, DeletionIndex, DeletionState, StoredDeletion, UndoBlocks, cancel_deletion,
    clear_undo_staging, decide_deletion, list_deletion_states, read_decision, read_deletion, undo_staging,
};
pub(crate) use download::compare_with_file;
pub use download::{DownloadError, check_files, download_block, list_block};
pub use folder::{FolderBucket, LocalFile, StoredBytes};
pub use layout::{
    DELETION_MARK_FILE, NO_COMPACT_MARK_FILE, NO_DOWNSAMPLE_MARK_FILE, NO_QUERY_MARK_FILE, block_dir, block_object,
    chunks_object,
};
pub use listing::{BlockListing, list_blocks, read_meta};
pub use manifest::{MANIFEST_FILE, Manifest, ManifestBlock, manifest_tag, read_manifest, write_manifest};
pub(crate) use mark::delete_object;
pub use mark::{
    DeletionMark, Mark, NoCompactMark, NoDownsampleMark, NoQueryMark, delete_block, mark_for_deletion, read_mark,
    write_mark,
};
pub use metered::MeteredBucket;
pub use presence::missing_blocks;
pub use removed::removed_blocks;
pub(crate) use removed::{forget_removal, prune_removals, record_removal};
pub use selector::{Selector, SelectorAction, SelectorRule};
pub use upload::{
    UploadError, Uploaded, upload_block, upload_block_as, upload_block_with_labels, upload_open_block,
    upload_open_block_as,
};
pub(crate) use upload::{publish_meta, upload_data};

/// The bucket itself, so that whoever only passes one on need not know the library.
pub use object_store::ObjectStore;

/// Why something in a bucket cannot be done.
#[derive(Debug, thiserror::Error)]
pub enum BucketError {
    /// The store answered with an error, or not at all. It may be worth trying again.
    #[error("{what}: {error}")]
    Store {
        /// What was tried, and on which object.
        what: String,
        /// What the store said.
        error: object_store::Error,
    },
    /// An object is not what it should be. Trying again does not help.
    #[error("{object}: {reason}")]
    Invalid {
        /// Which object.
        object: String,
        /// What is wrong with it.
        reason: String,
    },
}

impl BucketError {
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
