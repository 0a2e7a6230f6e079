//! The administration seam: take samples back, tidy up after it, keep a copy.
//!
//! The HTTP API asks, behind a switch; whatever holds samples on a disk of its own answers. Each operation concerns one tenant, and
//! may be asked again after any failure: what was done stays done, the rest follows.

use crate::{
    matcher::Matcher,
    select::Select,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use futures::future::BoxFuture;
use std::sync::Arc;

/// What became of a deletion.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Deleted {
    /// Series that had samples to delete; a series that lies in memory and in blocks counts once for each.
    pub series: u64,
    /// Copies that the deletion could not reach, in words for the operator (such as blocks that lie in the bucket already). Empty
    /// when nothing that this process serves gives the samples back any more.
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

/// Why an operation was not done.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    /// Starting, or another operation is under way: ask again later.
    #[error("{0}")]
    Unavailable(String),
    /// A file could not be written or read; says which and why.
    #[error("{0}")]
    Storage(String),
}

/// Operations that change or copy what is stored. Implemented by the ingester.
pub trait Administer: Send + Sync {
    /// Deletes the samples inside `range` (both ends included) of every series that satisfies all matchers of any of the
    /// `selectors`; no selector, nothing deleted. When it answers `Ok`, the samples are not given back any more, also not after a
    /// restart or power loss. Space is freed later ([`Administer::clean_tombstones`]). A sample of that time that is pushed
    /// afterwards is a new one and stays.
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

    /// Rewrites the local blocks that hold deleted samples, so that their space is free. A block that loses its last sample goes.
    fn clean_tombstones<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<(), AdminError>>;

    /// Keeps a copy of the local blocks, and of what is in memory unless `skip_head`, in a new folder below `snapshots/` of the
    /// data folder, and gives that folder's name. The folder holds Prometheus blocks and nothing else, so that a Prometheus can be
    /// started on it. A failed snapshot leaves no folder of a final name behind.
    fn snapshot<'a>(&'a self, tenant: &'a Tenant, skip_head: bool) -> BoxFuture<'a, Result<String, AdminError>>;
}
