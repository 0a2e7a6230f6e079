//! The administration interface: series deletion, tombstone cleanup and snapshots.
//!
//! The HTTP admin API calls it, and components that store samples implement it. Each operation applies to one tenant
//! and can be retried after any failure: completed steps persist and the retry performs the rest.

use crate::{
    matcher::Matcher,
    select::Select,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use futures::future::BoxFuture;
use std::sync::Arc;

/// The result of a deletion.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Deleted {
    /// Number of series that had samples to delete. A series that is both in the head and in blocks counts once for
    /// each.
    pub series: u64,
    /// Operator-facing descriptions of copies that the deletion could not reach, such as uploaded blocks. Empty if this
    /// process no longer serves any of the samples.
    pub unreached: Vec<String>,
}

/// A deletion request that is stored in the bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletionStatus {
    /// Its id.
    pub id: String,
    /// When it was made.
    pub created: Timestamp,
    /// Its selectors in PromQL syntax.
    pub selectors: Vec<String>,
    /// The time range that it deletes.
    pub range: TimeRange,
    /// Blocks that may still contain the deleted samples. Queries do not return them.
    pub pending_blocks: usize,
}

/// A deletion and whether it can be cancelled.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeletionReport {
    /// What it deletes.
    pub status: DeletionStatus,
    /// Set while it can be cancelled.
    pub cancellable_until: Option<Timestamp>,
    /// Whether it was cancelled.
    pub is_cancelled: bool,
    /// Whether it erases the samples without any delay.
    pub is_purge: bool,
}

impl From<DeletionStatus> for DeletionReport {
    fn from(status: DeletionStatus) -> Self {
        Self {
            status,
            cancellable_until: None,
            is_cancelled: false,
            is_purge: false,
        }
    }
}

/// The outcome of [`Administer::delete`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeletionReceipt {
    /// The id by which the deletion is listed and cancelled.
    pub id: Option<String>,
    /// What was deleted.
    pub deleted: Deleted,
}

impl DeletionReceipt {
    /// The receipt of the deletion `id`.
    pub fn new(id: Option<String>, deleted: Deleted) -> Self {
        Self { id, deleted }
    }
}

/// The outcome of [`Administer::cancel_deletion`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cancellation {
    /// The deletion is cancelled. The warnings name copies that are not restored yet.
    Done(Vec<String>),
    /// The tenant has no such deletion.
    Unknown,
    /// The deletion is final, for this reason.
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

    /// The tenant's deletion requests in the bucket, oldest first.
    fn deletions<'a>(&'a self, _tenant: &'a Tenant) -> BoxFuture<'a, Result<Vec<DeletionStatus>, AdminError>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Like [`Self::delete_series`], but it can be cancelled for a while where that is supported. With `purge`, the
    /// samples are erased from all files at once instead.
    fn delete<'a>(
        &'a self,
        tenant: &'a Tenant,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        purge: bool,
    ) -> BoxFuture<'a, Result<DeletionReceipt, AdminError>> {
        Box::pin(async move {
            if purge {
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
    fn deletion_reports<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<Vec<DeletionReport>, AdminError>> {
        Box::pin(async move { Ok(self.deletions(tenant).await?.into_iter().map(Into::into).collect()) })
    }

    /// Rewrites local blocks that contain deleted samples to free their space. Blocks that become empty are removed.
    fn clean_tombstones<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<(), AdminError>>;

    /// Copies the local blocks, and the head unless `skip_head` is set, to a new directory under `snapshots/` in the
    /// data directory, and returns its name. The directory contains only Prometheus blocks, so Prometheus can be
    /// started on it. A failed snapshot leaves no directory under the final name.
    fn snapshot<'a>(&'a self, tenant: &'a Tenant, skip_head: bool) -> BoxFuture<'a, Result<String, AdminError>>;
}
