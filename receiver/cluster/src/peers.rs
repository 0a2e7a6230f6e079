//! The protocol between members. A transport (gRPC) implements [`Peers`] and carries an encoded `Request` and its
//! `Reply` as opaque bytes.
//!
//! A request names its target member and the sender's ring, and any other member or ring rejects it. Otherwise a node
//! that inherited an address could follow another ring's leader. Messages are JSON, since traffic is low and JSON is
//! readable in traces.

use crate::{
    document::{Document, DocumentError},
    member::MemberId,
    sections::Proposal,
    store::RaftTypes,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use model::env::Clock;
use openraft::{
    error::{InstallSnapshotError, RaftError},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
        VoteResponse,
    },
};
use proto::peer::{self, Client, Method};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::sync::Arc;

/// Maximum message size in either direction: the largest document plus 1 MiB.
pub const MESSAGE_BYTES_MAX: usize = peer::MESSAGE_BYTES_MAX;
const _: () = assert!(MESSAGE_BYTES_MAX >= crate::document::DOCUMENT_BYTES_MAX + (1 << 20));

/// The method that carries the Raft group's messages.
pub const CONSENSUS: Method = Method::new("consensus");

/// The recipient of a message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    /// The member's id, or `None` for a node known only by its address.
    pub id: Option<MemberId>,
    /// The gRPC address, as `host:port`.
    pub address: String,
}

impl Destination {
    pub(crate) fn new(id: Option<MemberId>, address: &str) -> Self {
        let address = address.to_owned();
        Self { id, address }
    }
}

/// A failed request to a peer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// The peer was unreachable or timed out.
    #[error("{0}")]
    Unreachable(String),
    /// The message is malformed or reached the wrong recipient.
    #[error("{0}")]
    Refused(String),
}

/// A transport to other members. Requests to one member may run concurrently and be reordered. Dropping the future
/// cancels the request.
pub trait Peers: Send + Sync + 'static {
    /// Calls `method`, and returns the response.
    fn call(&self, to: Destination, method: Method, request: Bytes) -> BoxFuture<'static, Result<Bytes, peer::Error>>;
}

/// Returns a client that sends its requests through `peers`.
pub fn client(peers: Arc<dyn Peers>, clock: Arc<dyn Clock>) -> Client {
    Client::new(clock, move |address, method, request| {
        peers.call(Destination { id: None, address }, method, request)
    })
}

/// A request with its addressing information.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Envelope {
    /// The target member. `None` lets any node respond.
    pub(crate) to: Option<MemberId>,
    /// The id of the member that bootstrapped the sender's ring, which identifies that ring. `None` if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ring: Option<MemberId>,
    pub(crate) request: Request,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    /// Log entries or a heartbeat from the leader.
    Append(AppendEntriesRequest<RaftTypes>),
    /// A candidate's vote request.
    Vote(VoteRequest<MemberId>),
    /// A snapshot chunk from the leader.
    Snapshot(InstallSnapshotRequest<RaftTypes>),
    /// A proposed change to the document. Only the leader accepts it.
    Propose(Proposal),
    /// Requests the document if its epoch is greater than `newer_than`.
    Document { newer_than: u64 },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Reply {
    Append(Result<AppendEntriesResponse<MemberId>, RaftError<MemberId>>),
    Vote(Result<VoteResponse<MemberId>, RaftError<MemberId>>),
    Snapshot(Result<InstallSnapshotResponse<MemberId>, RaftError<MemberId, InstallSnapshotError>>),
    /// The resulting epoch, or the reason why the command was rejected.
    Proposed(Result<u64, DocumentError>),
    /// This member is not the leader. Holds the leader's destination, if known.
    NotLeader(Option<Destination>),
    /// The proposal was not committed, because Raft has stopped, failed or timed out.
    NotAgreed(String),
    /// The document, or `None` if it is not newer than the requester's.
    Document(Option<Box<Document>>),
}

/// Encodes a message as JSON, enforcing the size limit.
pub(crate) fn encode<T: Serialize>(message: &T) -> Result<Bytes, PeerError> {
    let bytes = serde_json::to_vec(message).map_err(|error| PeerError::Refused(format!("write a message: {error}")))?;
    match bytes.len() {
        0..=MESSAGE_BYTES_MAX => Ok(bytes.into()),
        length => Err(PeerError::Refused(format!(
            "a message of {length} bytes exceeds the send limit of {MESSAGE_BYTES_MAX}"
        ))),
    }
}

/// Decodes a JSON message, enforcing the size limit.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, PeerError> {
    if bytes.len() > MESSAGE_BYTES_MAX {
        let length = bytes.len();
        return Err(PeerError::Refused(format!(
            "a message of {length} bytes exceeds the receive limit of {MESSAGE_BYTES_MAX}"
        )));
    }
    serde_json::from_slice(bytes).map_err(|error| PeerError::Refused(format!("read a message: {error}")))
}
