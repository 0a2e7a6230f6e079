//! The JSON messages that members exchange about deletions.
//!
//! Releases up to 0.2.0 read a [`Message::Delete`] as a deletion without an id, and reject the other messages.

use super::{Deletions, text};
use crate::deletion::{ForwardedDeletion, WITH_ID};
use model::{admin::Cancellation, tenant::Tenant, time::Timestamp};
use proto::peer::{Method, Topic};
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};
use storage::bucket::{Decision, DeletionRequest, DeletionState};
use xxhash_rust::xxh3::Xxh3;

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "lowercase")]
pub(super) enum Message {
    /// Applies a deletion to the recipient's head and, if `plain.bucket` is set, to its bucket too.
    Delete {
        request: DeletionRequest,
        #[serde(flatten)]
        plain: ForwardedDeletion,
    },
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

impl Topic for Message {
    const NAME: &'static str = WITH_ID;
    const METHOD: Method = Method::new(Self::NAME).destructive();
    type Reply = Outcome;

    fn method(&self) -> Method {
        match self {
            Self::List { .. } => Method::new(Self::NAME).periodic(),
            _ => Self::METHOD,
        }
    }
}

impl Deletions {
    pub(super) async fn send(&self, address: &str, message: &Message, timeout: Duration) -> Result<Outcome, String> {
        let outcome = self.membership.client.call_within(address, message, timeout).await;
        outcome.map_err(text)
    }

    pub(super) async fn respond(self: Arc<Self>, message: Message) -> Result<Outcome, String> {
        let mut outcome = Outcome {
            recorded: true,
            ..Outcome::default()
        };
        match message {
            Message::Delete { request, plain } => {
                let (id, tenant, bucket) = (request.id(), request.tenant(), plain.bucket);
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
            Message::Sync => _ = self.gateway.refresh().await.map_err(text)?,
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
                    let sync = async { self.gateway.refresh().await.map_err(text) };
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
            plain: ForwardedDeletion::new(&tenant, &selectors, request.requested_range(), true),
        };
        let bytes = serde_json::to_vec(&delete).unwrap();
        let order = serde_json::to_value(serde_json::from_slice::<ForwardedDeletion>(&bytes).unwrap()).unwrap();
        let expected = serde_json::json!({
            "tenant": "a", "selectors": [[["=", "job", "x"]]], "min": 1, "max": i64::MAX, "bucket": true
        });
        assert_eq!(order, expected);
        let read: Message = serde_json::from_slice(&bytes).unwrap();
        assert!(
            matches!(read, Message::Delete { request, plain } if plain.bucket && request.cancellable_until() == Some(9))
        );
        let cancel = Message::Cancel {
            request,
            decision: Decision::cancel(5, Default::default()),
            bucket: true,
        };
        assert!(serde_json::from_slice::<ForwardedDeletion>(&serde_json::to_vec(&cancel).unwrap()).is_err());
    }
}
