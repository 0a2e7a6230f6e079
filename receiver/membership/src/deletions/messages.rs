//! The JSON messages that members exchange about deletions, on the gRPC method that earlier releases also use.
//!
//! Those releases read a [`Message::Delete`] as a deletion without an id, and reject the other messages.

use super::{Deletions, text};
use crate::deletion::ForwardedDeletion;
use model::{admin::Cancellation, tenant::Tenant, time::Timestamp};
use proto::grpc::unary::Topic;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{sync::Arc, time::Duration};
use storage::bucket::{Decision, DeletionRequest, DeletionState};
use xxhash_rust::xxh3::Xxh3;

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "lowercase")]
pub(super) enum Message {
    /// Applies a deletion to the recipient's head and, if `bucket` is set, to its bucket too.
    Delete { request: DeletionRequest, bucket: bool },
    /// Makes the recipient read the deletion requests in its bucket now.
    Sync,
    /// Cancels a deletion in the recipient's head and, if `bucket` is set, in its bucket too.
    Cancel {
        request: DeletionRequest,
        decision: Decision,
        bucket: bool,
    },
    /// Requests the deletions created at or after `since` that are meant for a member with one of `names`. The response
    /// omits the list if its hash equals `digest`.
    List {
        names: Vec<String>,
        since: Timestamp,
        digest: Option<u64>,
    },
}

/// The response to any message.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Outcome {
    pub(super) series: u64,
    /// Warnings about data that the deletion or cancellation could not be applied to.
    pub(super) unreached: Vec<String>,
    /// Whether the receiving node also deleted from its own bucket.
    pub(super) bucket: bool,
    /// Whether the recipient recorded the deletion under its id. Always false in responses from earlier releases.
    pub(super) recorded: bool,
    /// In the response to `List`: each matching deletion, and whether it is cancelled.
    pub(super) deletions: Vec<(DeletionRequest, bool)>,
    pub(super) digest: u64,
}

impl Message {
    fn encode(&self) -> Result<Vec<u8>, String> {
        let mut json = serde_json::to_value(self).map_err(text)?;
        if let (Self::Delete { request, .. }, Value::Object(members)) = (self, &mut json) {
            let tenant = Tenant::new(request.tenant()).map_err(text)?;
            let order = ForwardedDeletion::new(&tenant, request.matchers().map_err(text)?, request.requested_range());
            if let Value::Object(order) = serde_json::to_value(order).map_err(text)? {
                for (key, value) in order {
                    members.entry(key).or_insert(value);
                }
            }
        }
        serde_json::to_vec(&json).map_err(text)
    }
}

pub(super) fn serve(deletions: &Arc<Deletions>) {
    let this = Arc::downgrade(deletions);
    deletions.membership.serve_deletions(Arc::new(move |bytes| {
        let this = this.upgrade();
        Box::pin(async move {
            let message = serde_json::from_slice(&bytes).map_err(text)?;
            let outcome = this.ok_or("it is shutting down")?.respond(message).await?;
            serde_json::to_vec(&outcome).map(Into::into).map_err(text)
        })
    }));
}

impl Deletions {
    pub(super) async fn send(&self, address: &str, message: &Message, timeout: Duration) -> Result<Outcome, String> {
        let bytes = message.encode()?.into();
        let call = async { self.client.request(address, Topic::Deletion, bytes).await.map_err(text) };
        match self.within(timeout, call).await {
            Ok(response) => serde_json::from_slice(&response).map_err(text),
            Err(reason) if reason.starts_with("missing field `tenant`") => Err("it runs an earlier release".to_owned()),
            Err(reason) if reason.starts_with("unknown variant") => Err("it runs an earlier release".to_owned()),
            Err(reason) => Err(reason),
        }
    }

    async fn respond(&self, message: Message) -> Result<Outcome, String> {
        let mut outcome = Outcome {
            recorded: true,
            ..Outcome::default()
        };
        match message {
            Message::Delete { request, bucket } => {
                let (id, tenant) = (request.id(), request.tenant());
                tracing::info!(deletion = %id, tenant, "deleting series at the request of another member");
                let deleted = self.ingester.apply_deletion(&request).await.map_err(text)?;
                (outcome.series, outcome.unreached, outcome.bucket) = (deleted.series, deleted.unreached, bucket);
                if bucket {
                    let stored = self.gateway.store_deletion_part(&request).await;
                    outcome.unreached.extend(stored.unwrap_or_else(|reason| {
                        let node = self.ingester.replica();
                        vec![format!(
                            "{node} cannot delete from its bucket; repeat the request: {reason}"
                        )]
                    }));
                }
            }
            Message::Sync => _ = self.gateway.sync().await.map_err(text)?,
            Message::Cancel {
                request,
                decision,
                bucket,
            } => {
                let (id, tenant) = (request.id(), Tenant::new(request.tenant()).map_err(text)?);
                tracing::info!(deletion = %id, %tenant, "cancelling a deletion at the request of another member");
                let restored = self.ingester.restore_deletion(&request, decision.corrections.clone());
                outcome.unreached = restored.await.map_err(text)?;
                if bucket {
                    match self.gateway.cancel_deletion(&tenant, id, &decision).await? {
                        Cancellation::Done(warnings) => outcome.unreached.extend(warnings),
                        Cancellation::Refused(reason) => {
                            let node = self.ingester.replica();
                            outcome.unreached.push(format!("in the bucket of {node}, {reason}"));
                        }
                        _ => {}
                    }
                } else {
                    // Sync now, so that this member's queries reflect the change without waiting for the next periodic
                    // sync.
                    let sync = async { self.gateway.sync().await.map_err(text) };
                    drop(self.within(super::LOOKUP_TIMEOUT, sync).await);
                }
            }
            Message::List { names, since, digest } => {
                let (mut records, mut hasher) = (self.ingester.deletion_records(), Xxh3::new());
                records.retain(|record| {
                    record.request.created() >= since && names.iter().any(|name| record.request.names_member(name))
                });
                let listed = || {
                    let records = records.iter();
                    records.map(|record| (&record.request, record.state == DeletionState::Cancelled))
                };
                for (request, is_cancelled) in listed() {
                    hasher.update(&request.id().to_bytes());
                    hasher.update(&[is_cancelled.into()]);
                }
                outcome.digest = hasher.digest();
                if digest != Some(outcome.digest) {
                    outcome.deletions = listed().map(|(request, state)| (request.clone(), state)).collect();
                }
            }
        }
        Ok(outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{matcher::Matcher, time::TimeRange};

    #[test]
    fn earlier_release_parses_delete_messages_but_rejects_cancel_messages() {
        let (tenant, selectors) = (Tenant::new("a").unwrap(), [vec![Matcher::equal("job", "x")]]);
        let request = DeletionRequest::new(ulid::Ulid(7), &tenant, &selectors, TimeRange::new(1, i64::MAX));
        let request = request.with_cancellation_until(9);
        let delete = Message::Delete {
            request: request.clone(),
            bucket: true,
        };
        let bytes = delete.encode().unwrap();
        let order = serde_json::to_value(serde_json::from_slice::<ForwardedDeletion>(&bytes).unwrap()).unwrap();
        let expected = serde_json::json!({
            "tenant": "a", "selectors": [[["=", "job", "x"]]], "min": 1, "max": i64::MAX, "bucket": true
        });
        assert_eq!(order, expected);
        let read: Message = serde_json::from_slice(&bytes).unwrap();
        assert!(matches!(read, Message::Delete { request, bucket: true } if request.cancellable_until() == Some(9)));
        let cancel = Message::Cancel {
            request,
            decision: Decision::cancel(5, Default::default()),
            bucket: true,
        };
        assert!(serde_json::from_slice::<ForwardedDeletion>(&cancel.encode().unwrap()).is_err());
    }
}
