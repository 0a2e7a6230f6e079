//! The JSON messages that members exchange about deletions.

use super::{Deletions, text};
use model::{
    admin::{Cancellation, Rest},
    tenant::Tenant,
    time::Timestamp,
};
use proto::peer::{self, Method, Topic};
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};
use storage::bucket::{Decision, DeletionRequest, DeletionState};
use xxhash_rust::xxh3::Xxh3;

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "lowercase")]
pub(super) enum Message {
    /// Applies a deletion to the recipient's head and, if `bucket` is set, to its bucket too.
    Delete {
        request: DeletionRequest,
        bucket: bool,
        #[serde(flatten)]
        padding: Padding,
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

/// The fields without which 0.5 cannot decode a [`Message::Delete`]. It does not use their values.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Padding {
    tenant: String,
    selectors: Vec<serde_json::Value>,
    min: i64,
    max: i64,
}

/// The response to any message.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Outcome {
    pub(super) series: u64,
    /// The two parts of a [`Rest`].
    #[serde(rename = "unreached")]
    undone: Vec<String>,
    warnings: Vec<String>,
    /// Whether the receiving node also deleted from its own bucket. Only 0.5 reads it.
    bucket: bool,
    /// Always true. Without it, 0.5 warns that a purge was not carried out.
    recorded: bool,
    /// In the response to `List`: each matching deletion, and whether it is cancelled.
    pub(super) deletions: Vec<(DeletionRequest, bool)>,
    pub(super) digest: u64,
}

impl Outcome {
    pub(super) fn rest(self) -> Rest {
        let Self { undone, warnings, .. } = self;
        Rest { undone, warnings }
    }
}

impl Topic for Message {
    const NAME: &'static str = "deletions";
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
    pub(super) async fn send(
        &self,
        address: &str,
        message: &Message,
        timeout: Duration,
    ) -> Result<Outcome, peer::Error> {
        self.membership.client.call_within(address, message, timeout).await
    }

    pub(super) async fn respond(self: Arc<Self>, message: Message) -> Result<Outcome, String> {
        let (node, mut rest) = (self.ingester.replica(), Rest::default());
        let mut outcome = Outcome {
            recorded: true,
            ..Outcome::default()
        };
        if let Err(reason) = self.check_enabled() {
            // An error would tell the sender that this node applies the deletion later.
            let Message::Delete { .. } = message else {
                return Err(reason);
            };
            outcome.undone = vec![format!("{node} did not delete its copies: {reason}")];
            return Ok(outcome);
        }
        match message {
            Message::Delete { request, bucket, .. } => {
                let (id, tenant) = (request.id(), request.tenant());
                tracing::info!(deletion = %id, tenant, "deleting series at the request of another member");
                let deleted = self.apply_here(&request).await.map_err(text)?;
                (outcome.series, rest, outcome.bucket) = (deleted.series, deleted.rest, bucket);
                if bucket {
                    match self.gateway.store_deletion_part(&request).await {
                        Ok(stored) => {
                            rest.add(stored);
                            self.note_stored(&request).await;
                        }
                        Err(reason) => rest.undone.push(format!(
                            "{node} cannot delete from its bucket; repeat the request: {reason}"
                        )),
                    }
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
                rest.undone = restored.await.map_err(text)?;
                if bucket {
                    match self.gateway.cancel_deletion(&tenant, id, &decision).await? {
                        Cancellation::Done(stored) => rest.add(stored),
                        Cancellation::Refused(reason) => rest.undone.push(format!("in the bucket of {node}, {reason}")),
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
        (outcome.undone, outcome.warnings) = (rest.undone, rest.warnings);
        Ok(outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{matcher::Matcher, time::TimeRange};

    #[test]
    fn delete_messages_are_exchanged_with_the_previous_release() {
        let (tenant, selectors) = (Tenant::new("a").unwrap(), [vec![Matcher::equal("job", "x")]]);
        let request = DeletionRequest::new(ulid::Ulid(7), &tenant, &selectors, TimeRange::new(1, i64::MAX));
        let request = request.with_cancellation_until(9);
        let received = serde_json::json!({
            "action": "delete", "request": request, "bucket": true,
            "tenant": "a", "selectors": [[["=", "job", "x"]]], "min": 1, "max": i64::MAX
        });
        let read: Message = serde_json::from_str(&received.to_string()).unwrap();
        assert!(
            matches!(read, Message::Delete { request, bucket: true, .. } if request.cancellable_until() == Some(9))
        );
        let expected = serde_json::json!({
            "action": "delete", "request": request, "bucket": true,
            "tenant": "", "selectors": [], "min": 0, "max": 0
        });
        let sent = Message::Delete {
            request,
            bucket: true,
            padding: Padding::default(),
        };
        assert_eq!(serde_json::to_value(sent).unwrap(), expected);
    }
}
