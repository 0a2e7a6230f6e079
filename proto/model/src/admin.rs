//! The administration interface: series deletion, tombstone cleanup and snapshots.
//!
//! The HTTP admin API calls it, and components that store samples implement it. Each operation applies to one tenant
//! and can be retried after any failure: completed steps persist and the retry performs the rest.

use crate::{
    matcher::Matcher,
    metadata::Families,
    select::Select,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use futures::future::BoxFuture;
use std::sync::Arc;

/// What is left of an operation when it returns, in words for the operator.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rest {
    /// The parts that are not done unless the operator acts. With any of them, the operation has failed.
    pub undone: Vec<String>,
    /// The parts that complete by themselves, and remarks.
    pub warnings: Vec<String>,
}

impl Rest {
    /// Creates the rest that consists of these undone parts.
    pub fn undone(undone: Vec<String>) -> Self {
        let warnings = Vec::new();
        Self { undone, warnings }
    }

    /// Adds the parts of `other`.
    pub fn add(&mut self, other: Self) {
        self.undone.extend(other.undone);
        self.warnings.extend(other.warnings);
    }
}

/// The result of a deletion.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Deleted {
    /// Number of series that had samples to delete. A series that is both in the head and in blocks counts once for
    /// each.
    pub series: u64,
    /// The copies that the deletion has not reached.
    pub rest: Rest,
}

/// A deletion request that is stored in the bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletionStatus {
    /// The id of the deletion request.
    pub id: String,
    /// The time at which the deletion was requested.
    pub created: Timestamp,
    /// The selectors of the series to delete, in PromQL syntax.
    pub selectors: Vec<String>,
    /// The time range of the samples to delete.
    pub range: TimeRange,
    /// Number of blocks that may still contain the deleted samples. Queries do not return those samples.
    pub pending_blocks: usize,
}

/// A deletion and whether it can be cancelled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletionReport {
    /// The deletion request and its progress.
    pub status: DeletionStatus,
    /// The deadline for cancelling the deletion, or `None` if it cannot be cancelled.
    pub cancellable_until: Option<Timestamp>,
    /// Whether the deletion was cancelled.
    pub is_cancelled: bool,
    /// Whether the deletion is a purge, which erases the samples without a grace period.
    pub is_purge: bool,
    /// The names of the ring members that must apply the deletion.
    pub members: Vec<String>,
    /// For a purge, the places other than the pending blocks that may still hold the data.
    pub remains: Vec<String>,
}

impl DeletionReport {
    /// Whether the deletion is final and nothing is known to be left of its data.
    pub fn is_applied(&self) -> bool {
        let is_final = !self.is_cancelled && self.cancellable_until.is_none();
        is_final && self.status.pending_blocks == 0 && self.remains.is_empty()
    }
}

impl From<DeletionStatus> for DeletionReport {
    fn from(status: DeletionStatus) -> Self {
        Self {
            status,
            cancellable_until: None,
            is_cancelled: false,
            is_purge: false,
            members: Vec::new(),
            remains: Vec::new(),
        }
    }
}

/// The outcome of [`Administer::delete`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeletionReceipt {
    /// The id by which the deletion is listed and cancelled.
    pub id: Option<String>,
    /// The number of affected series, and any copies that the deletion could not reach.
    pub deleted: Deleted,
}

impl DeletionReceipt {
    /// Creates the receipt for the deletion `id`.
    pub fn new(id: Option<String>, deleted: Deleted) -> Self {
        Self { id, deleted }
    }
}

/// The outcome of [`Administer::cancel_deletion`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Cancellation {
    /// The deletion is cancelled. The rest names the copies that are not restored.
    Done(Rest),
    /// The tenant has no such deletion.
    Unknown,
    /// The deletion can no longer be cancelled. The string gives the reason.
    Refused(String),
}

/// An error from an admin operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    /// The storage is starting up or another operation is running. Retry later.
    #[error("{0}")]
    Unavailable(String),
    /// A file could not be read or written. The message names the file and the cause.
    #[error("{0}")]
    Storage(String),
}

/// Operations that modify or copy stored data. Implemented by the ingester.
pub trait Administer: Send + Sync {
    /// Deletes the samples in `range` (inclusive) of every series that matches any of the `selectors`. An empty list
    /// deletes nothing. After `Ok`, queries no longer return the samples, even after a restart or power loss.
    /// [`Administer::clean_tombstones`] frees the space later. Samples pushed into the range afterwards are kept.
    fn delete_series<'a>(
        &'a self,
        tenant: &'a Tenant,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<Deleted, AdminError>>;

    /// Like [`Self::delete_series`], but the deletion can be cancelled during a grace period if the storage supports
    /// that. With `purge`, the samples are instead erased from all files at once, and so is the metadata of these
    /// families.
    fn delete<'a>(
        &'a self,
        tenant: &'a Tenant,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        purge: Option<Families>,
    ) -> BoxFuture<'a, Result<DeletionReceipt, AdminError>> {
        Box::pin(async move {
            if purge.is_some() {
                return Err(AdminError::Storage("this storage does not support purge".to_owned()));
            }
            let deleted = self.delete_series(tenant, selectors, range).await?;
            Ok(DeletionReceipt::new(None, deleted))
        })
    }

    /// Restores what the deletion `id` removed. `current` returns the tenant's samples as queries see them, without
    /// deduplication: a value that was written since the deletion takes precedence over the restored one.
    fn cancel_deletion<'a>(
        &'a self,
        _tenant: &'a Tenant,
        _id: &'a str,
        _current: Arc<dyn Select>,
    ) -> BoxFuture<'a, Result<Cancellation, AdminError>> {
        Box::pin(async { Ok(Cancellation::Unknown) })
    }

    /// The tenant's deletions, cancelled ones included, oldest first.
    fn deletion_reports<'a>(&'a self, _tenant: &'a Tenant) -> BoxFuture<'a, Result<Vec<DeletionReport>, AdminError>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Rewrites local blocks that contain deleted samples to free their space. Blocks that become empty are removed.
    fn clean_tombstones<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<(), AdminError>>;

    /// Describes the tenant's samples that are stored elsewhere, and that a [snapshot](Self::snapshot) therefore lacks.
    fn beyond_snapshot<'a>(&'a self, _tenant: &'a Tenant) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async { Vec::new() })
    }

    /// Copies the local blocks, and the head unless `skip_head` is set, to a new directory under `snapshots/` in the
    /// data directory, and returns its name. The directory contains only Prometheus blocks, so Prometheus can be
    /// started on it. A failed snapshot leaves no directory under the final name.
    fn snapshot<'a>(&'a self, tenant: &'a Tenant, skip_head: bool) -> BoxFuture<'a, Result<String, AdminError>>;
}
