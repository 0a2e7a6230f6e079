//! Errors of the compactor.

use crate::{
    block::BlockWriteError,
    bucket::{BucketError, DownloadError, UploadError},
};
use std::{fmt, io};
use ulid::Ulid;

/// Why a job or a pass failed. The bucket is consistent after every one of these.
#[derive(Debug, thiserror::Error)]
pub enum CompactError {
    /// A block cannot be read, and retrying will not help.
    #[error("block {ulid} is damaged: {reason}")]
    Damaged {
        /// The block's ID.
        ulid: Ulid,
        /// A description of the damage.
        reason: String,
    },
    /// An input was deleted or marked for deletion, or the lease went to another compactor.
    #[error("another process has replaced or removed an input block")]
    Obsolete,
    /// The work directory is too small for the job.
    #[error("not enough disk space in the work directory (need {needed} bytes, {free} free)")]
    DiskSpace {
        /// Bytes needed: twice the size of the inputs.
        needed: u64,
        /// Available bytes.
        free: u64,
    },
    /// A repair or restore would make things worse, and has changed nothing.
    #[error("{0}")]
    Refused(String),
    /// The block that was written does not read back correctly.
    #[error("the new block failed verification: {0}")]
    Verification(String),
    /// An I/O error in the work directory.
    #[error("work directory: {0}")]
    Local(#[from] io::Error),
    /// The new block could not be written.
    #[error(transparent)]
    Write(#[from] BlockWriteError),
    /// The new block could not be uploaded.
    #[error(transparent)]
    Upload(#[from] UploadError),
    /// A request to the bucket failed.
    #[error(transparent)]
    Bucket(#[from] BucketError),
}

impl CompactError {
    pub(super) fn damaged(ulid: Ulid, reason: impl fmt::Display) -> Self {
        let reason = reason.to_string();
        Self::Damaged { ulid, reason }
    }
}

impl From<DownloadError> for CompactError {
    fn from(error: DownloadError) -> Self {
        match error {
            DownloadError::Local(error) => error.into(),
            DownloadError::Bucket(error) => error.into(),
        }
    }
}
