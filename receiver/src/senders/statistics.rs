//! What a node reports about a sender.

use model::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;

/// The rejections of one sender for one reason.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rejection {
    /// The id of a [`model::verdict::Reason`], `invalid_input`, the id of a [`Cause`](super::Cause), or
    /// [`UNAVAILABLE`](super::UNAVAILABLE).
    pub reason: String,
    /// Number of rejected samples, or of requests if whole requests failed.
    pub count: u64,
    /// The time of the most recent rejection for this reason.
    pub last_at: Timestamp,
    /// The message that the sender received.
    pub example: String,
    /// Advice on how to end these rejections.
    #[serde(default)]
    pub fix: Cow<'static, str>,
    /// The series that grow fastest, at a series limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub explosion: Option<ExplodingSeries>,
    /// When this node last logged a rejection of this sender for this reason.
    #[serde(skip)]
    pub(super) logged_at: Option<Timestamp>,
}

impl Rejection {
    /// The size of the texts that senders choose.
    pub(super) fn text_bytes(&self) -> usize {
        let names = |series: &ExplodingSeries| series.text.len() + series.metric.len() + series.label.len();
        self.example.len() + self.explosion.as_ref().map_or(0, names)
    }
}

/// An [explosion](model::push::Explosion) as the list of senders shows it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExplodingSeries {
    /// What to call the series.
    pub text: String,
    /// Their metric name.
    pub metric: String,
    /// The label whose values multiply.
    pub label: String,
}

/// The statistics of one sender, which is identified by its tenant, address, user agent, credential and protocol.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Sender {
    /// The tenant id. Empty if the request named no valid tenant, or none that the caller has credentials for.
    pub tenant: String,
    /// The first address in `X-Forwarded-For`, or else the peer's address. Empty for writes from rule evaluation and
    /// from Thanos's gRPC API.
    pub address: String,
    /// The sender's `User-Agent` header.
    pub agent: String,
    /// The names of the sender's credentials, such as `token agent`. Empty without authentication.
    #[serde(default)]
    pub credential: String,
    /// The protocol, as in the `version` label of the request metrics.
    pub protocol: String,
    /// Samples stored per second, over the last one to two minutes.
    pub samples_per_second: f64,
    /// How old the last sample of the sender's last request was when it arrived.
    pub lag_ms: Option<i64>,
    /// The time at which the sender's last request ended.
    pub last_seen: Timestamp,
    /// Number of requests since the node started tracking this sender.
    pub requests: u64,
    /// Number of samples stored since the node started tracking this sender.
    pub samples: u64,
    /// The sender's rejections by reason, most recent first.
    pub rejections: Vec<Rejection>,
}
