//! Whether a deletion is still cancellable, final or cancelled.
//!
//! ```text
//! <id>.json       the request; removed by a cancellation, so that earlier releases stop hiding the samples too
//! <id>.decision   written once, with a conditional put: a compactor and a cancellation compete for it
//! <id>.cancelled  the request after its cancellation; it overrides a <id>.json that a restore has put back
//! ```

use super::{
    BucketError, Corrections, DELETIONS_DIR, DeletionRequest, READS_IN_FLIGHT, REQUEST_BYTES_MAX, object_of,
    read_deletion, read_object, read_request,
};
use crate::bucket::object;
use futures::{StreamExt as _, TryStreamExt as _};
use model::{
    admin::{Cancellation, DeletionReport, DeletionStatus, Rest},
    tenant::Tenant,
    time::Timestamp,
};
use object_store::{ObjectStore, PutMode, path::Path};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, sync::Arc};
use ulid::Ulid;

const REQUEST: &str = "json";
const DECISION: &str = "decision";
const CANCELLED: &str = "cancelled";
pub(super) const UNDO: &str = "undo";

/// Number of conditional puts to try before a decision is written unconditionally. Retries are needed because a put
/// also fails while a competing one is running.
const CONDITIONAL_PUTS: usize = 3;

pub(super) fn path_of(id: Ulid, extension: &str) -> Path {
    Path::from(format!("{DELETIONS_DIR}/{id}.{extension}"))
}

/// The state of a deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DeletionState {
    /// The deletion is neither final nor cancelled. Readers hide the samples, but nothing may remove them yet.
    Undecided,
    /// The deletion can no longer be cancelled, so the samples may be removed.
    Final,
    /// The deletion was cancelled, so the samples are kept.
    Cancelled,
}

impl DeletionRequest {
    /// Returns the reason why the deletion cannot be cancelled at `now`, or `None` if it can. Repeating a cancellation
    /// is allowed.
    pub fn refusal(&self, state: DeletionState, now: Timestamp) -> Option<String> {
        let reason = match (state, self.cancellable_until()) {
            (DeletionState::Cancelled, _) => return None,
            (DeletionState::Undecided, Some(until)) if now < until => return None,
            _ if self.is_purge() => "it was requested with purge=true",
            (_, None) => "it was requested without a delete delay",
            _ => "the delete delay has passed",
        };
        Some(format!("deletion {} is final: {reason}", self.deletion_id()))
    }

    /// Builds the status report of the deletion at `now`. Does not fill in the number of blocks to which it has yet to
    /// be applied.
    pub fn report(&self, state: DeletionState, now: Timestamp) -> DeletionReport {
        let mut report = DeletionReport::from(DeletionStatus {
            id: self.deletion_id().to_string(),
            created: self.created(),
            selectors: self.selector_texts(),
            range: self.shown_range(),
            pending_blocks: 0,
        });
        let until = self.cancellable_until().filter(|until| now < *until);
        report.cancellable_until = until.filter(|_| state == DeletionState::Undecided);
        (report.is_cancelled, report.is_purge) = (state == DeletionState::Cancelled, self.is_purge());
        report.members = self.members().map(str::to_owned).collect();
        report
    }
}

/// The record that a deletion was finalized or cancelled.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Decision {
    /// Final or cancelled.
    pub state: DeletionState,
    /// The time of the decision.
    pub at: Timestamp,
    /// Samples written into the deleted range before the cancellation. They take precedence over the restored samples.
    #[serde(default, skip_serializing_if = "Corrections::is_empty")]
    pub corrections: Corrections,
}

impl Decision {
    /// Creates the decision that makes a deletion final.
    pub fn finalize(at: Timestamp) -> Self {
        Self {
            state: DeletionState::Final,
            at,
            corrections: Corrections::default(),
        }
    }

    /// Creates the decision that cancels a deletion.
    pub fn cancel(at: Timestamp, corrections: Corrections) -> Self {
        Self {
            state: DeletionState::Cancelled,
            at,
            corrections,
        }
    }
}

/// The objects under the prefix of deletion requests, from one listing.
#[derive(Debug, Default)]
pub struct DeletionIndex {
    requests: BTreeSet<Ulid>,
    decided: BTreeSet<Ulid>,
    cancelled: BTreeSet<Ulid>,
}

impl DeletionIndex {
    /// Builds the index by listing the deletion objects in the bucket.
    pub async fn list(store: &dyn ObjectStore) -> Result<Self, BucketError> {
        let (mut index, mut objects) = (Self::default(), store.list(Some(&Path::from(DELETIONS_DIR))));
        let failed = |error| BucketError::store("list deletion requests")(error);
        while let Some(object) = objects.try_next().await.map_err(failed)? {
            let name = object.location.filename().and_then(|name| name.split_once('.'));
            let Some((Ok(id), extension)) = name.map(|(id, extension)| (Ulid::from_string(id), extension)) else {
                continue;
            };
            let ids = match extension {
                _ if path_of(id, extension) != object.location => continue,
                REQUEST => &mut index.requests,
                DECISION => &mut index.decided,
                CANCELLED => &mut index.cancelled,
                _ => continue,
            };
            ids.insert(id);
        }
        Ok(index)
    }

    /// The ids of the requests that readers apply.
    pub fn active(&self) -> impl Iterator<Item = Ulid> {
        self.requests.difference(&self.cancelled).copied()
    }

    /// Whether the deletion has a [`Decision`].
    pub fn is_decided(&self, id: Ulid) -> bool {
        self.decided.contains(&id)
    }
}

/// A request with its state.
#[derive(Debug, Clone)]
pub struct StoredDeletion {
    /// The request.
    pub request: Arc<DeletionRequest>,
    /// The state of the deletion.
    pub state: DeletionState,
    /// When the deletion was cancelled or made final; `None` if no decision is stored.
    pub decided_at: Option<Timestamp>,
    /// Whether `<id>.json` exists.
    is_listed: bool,
}

impl StoredDeletion {
    async fn read(store: &dyn ObjectStore, index: &DeletionIndex, id: Ulid) -> Result<Option<Self>, BucketError> {
        let active = match index.cancelled.contains(&id) {
            true => None,
            false => read_deletion(store, id).await?,
        };
        let is_cancelled = active.is_none();
        let request = match active {
            None => read_request(store, &path_of(id, CANCELLED), id).await?,
            active => active,
        };
        let Some(request) = request else { return Ok(None) };
        let decision = match is_cancelled || index.is_decided(request.deletion_id()) {
            true => read_decision(store, request.deletion_id()).await?,
            false => None,
        };
        let state = match &decision {
            _ if is_cancelled => DeletionState::Cancelled,
            Some(decision) => decision.state,
            None if request.cancellable_until().is_none() => DeletionState::Final,
            None => DeletionState::Undecided,
        };
        Ok(Some(Self {
            request: Arc::new(request),
            state,
            decided_at: decision.map(|decision| decision.at),
            is_listed: index.requests.contains(&id),
        }))
    }

    /// Renames a cancelled request from `<id>.json` to `<id>.cancelled`, so that readers stop applying it. Does nothing
    /// if it is already gone.
    pub(crate) async fn withdraw(&self, store: &dyn ObjectStore) -> Result<(), BucketError> {
        if !self.is_listed {
            return Ok(());
        }
        let id = self.request.id();
        let (path, original) = (path_of(id, CANCELLED), object_of(id));
        object::write(store, &path, object::to_json(&path, &*self.request, REQUEST_BYTES_MAX)?).await?;
        object::delete_object(store, &original).await
    }

    /// Removes all of this deletion's objects from the bucket. Call it only once the deletion applies to no block.
    pub(crate) async fn remove(&self, store: &dyn ObjectStore) -> Result<(), BucketError> {
        for extension in [REQUEST, CANCELLED, DECISION, UNDO] {
            object::delete_object(store, &path_of(self.request.id(), extension)).await?;
        }
        Ok(())
    }
}

/// All requests with their states, cancelled ones included, oldest first. Fails if one is unreadable.
pub async fn list_deletion_states(store: &dyn ObjectStore) -> Result<Vec<StoredDeletion>, BucketError> {
    read_states(store, |_| true).await?.into_iter().collect()
}

/// Like [`list_deletion_states`] for one tenant. Invalid requests are skipped, but a failed read fails the call.
pub(crate) async fn list_tenant_deletions(
    store: &dyn ObjectStore,
    tenant: &str,
) -> Result<Vec<StoredDeletion>, BucketError> {
    let mut stored = read_states(store, |_| true).await?;
    stored.retain(|read| match read {
        Ok(stored) => stored.request.tenant() == tenant,
        Err(error) => !matches!(error, BucketError::Invalid { .. }),
    });
    stored.into_iter().collect()
}

/// The requests that make up the tenant's deletion `id`. Their ids have the same timestamp.
pub(crate) async fn list_deletion_parts(
    store: &dyn ObjectStore,
    tenant: &str,
    id: Ulid,
) -> Result<Vec<StoredDeletion>, BucketError> {
    let stored = read_states(store, |other| other.timestamp_ms() == id.timestamp_ms()).await?;
    let mut parts = stored.into_iter().collect::<Result<Vec<_>, _>>()?;
    parts.retain(|part| part.request.deletion_id() == id && part.request.tenant() == tenant);
    Ok(parts)
}

async fn read_states(
    store: &dyn ObjectStore,
    is_wanted: impl Fn(&Ulid) -> bool,
) -> Result<Vec<Result<StoredDeletion, BucketError>>, BucketError> {
    let index = DeletionIndex::list(store).await?;
    let ids = index.requests.union(&index.cancelled).filter(|id| is_wanted(id));
    let reads: Vec<_> = ids.map(|id| StoredDeletion::read(store, &index, *id)).collect();
    let stored: Vec<_> = futures::stream::iter(reads).buffered(READS_IN_FLIGHT).collect().await;
    Ok(stored.into_iter().filter_map(Result::transpose).collect())
}

/// The decision about the deletion `id`, if there is one.
pub async fn read_decision(store: &dyn ObjectStore, id: Ulid) -> Result<Option<Decision>, BucketError> {
    read_object(store, &path_of(id, DECISION)).await
}

/// Stores `decision` unless the deletion `id` already has one. Returns the decision that is in effect.
///
/// In a bucket without conditional puts, two concurrent decisions may both succeed.
pub async fn decide_deletion(store: &dyn ObjectStore, id: Ulid, decision: &Decision) -> Result<Decision, BucketError> {
    if let Some(earlier) = read_decision(store, id).await? {
        return Ok(earlier);
    }
    let path = path_of(id, DECISION);
    let payload = object::to_json(&path, decision, REQUEST_BYTES_MAX)?;
    let missing = || BucketError::invalid(&path, "the object is missing after it was written");
    for _ in 0..CONDITIONAL_PUTS {
        // Read the object back, because the error does not distinguish a lost race from a service without conditional
        // puts.
        let put = store
            .put_opts(&path, payload.clone().into(), PutMode::Create.into())
            .await;
        match read_decision(store, id).await? {
            Some(stored) => return Ok(stored),
            None if put.is_ok() => return Err(missing()),
            None => {}
        }
    }
    object::write(store, &path, payload).await?;
    read_decision(store, id).await?.ok_or_else(missing)
}

/// Cancels the tenant's deletion `id` in the bucket. Readers return the samples from their next sync on. Repeating the
/// call is harmless, and completes a call that failed.
pub async fn cancel_deletion(
    store: &dyn ObjectStore,
    tenant: &Tenant,
    id: Ulid,
    decision: &Decision,
) -> Result<Cancellation, BucketError> {
    let parts = list_deletion_parts(store, tenant.as_str(), id).await?;
    let Some(first) = parts.first() else {
        return Ok(Cancellation::Unknown);
    };
    if let Some(reason) = first.request.refusal(first.state, decision.at) {
        return Ok(Cancellation::Refused(reason));
    }
    if decide_deletion(store, id, decision).await?.state != DeletionState::Cancelled {
        let reason = format!("deletion {id} is final: the compactor's delete delay has passed");
        return Ok(Cancellation::Refused(reason));
    }
    for part in &parts {
        part.withdraw(store).await?;
    }
    Ok(Cancellation::Done(Rest::default()))
}
