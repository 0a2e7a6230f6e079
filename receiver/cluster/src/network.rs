//! openraft's network layer, implemented on [`Peers`].
//!
//! Every transport failure is reported as `Unreachable`, because openraft retries other errors immediately and forever.

use crate::{
    document::Document,
    member::MemberId,
    peers::{CONSENSUS, Destination, Envelope, PeerError, Peers, Reply, Request, decode, encode},
    store::RaftTypes,
};
use model::env::within;
use model::{backoff::Backoff, env::Clock};
use openraft::{
    AnyError, BasicNode, RaftNetwork, RaftNetworkFactory,
    error::{InstallSnapshotError, RPCError, RaftError, RemoteError, Unreachable},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
        VoteResponse,
    },
};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::sync::watch;
use tracing_mutex::parkinglot::RwLock;

/// Delays between the attempts to reach a peer.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// A client for requests to any member.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) peers: Arc<dyn Peers>,
    pub(crate) clock: Arc<dyn Clock>,
    /// The ring document, used to look up current member addresses. The addresses in the Raft membership may be
    /// outdated.
    pub(crate) document: watch::Receiver<Arc<Document>>,
    /// Discovered addresses of members that moved, which override the document's.
    pub(crate) detours: Arc<RwLock<BTreeMap<MemberId, String>>>,
    /// While true, no Raft messages are sent.
    pub(crate) is_muted: Arc<AtomicBool>,
}

/// A Raft client for one member.
pub(crate) struct PeerClient {
    network: Network,
    id: MemberId,
    /// The member's address when it was added to Raft, used if the document does not list it.
    address: String,
}

impl Network {
    /// Sends one request and waits up to `limit` for the response.
    pub(crate) async fn call(
        &self,
        mut to: Destination,
        request: Request,
        limit: Duration,
    ) -> Result<Reply, PeerError> {
        if let Some(address) = to.id.and_then(|id| self.detours.read().get(&id).cloned()) {
            to.address = address;
        }
        let ring = self.document.borrow().founder;
        let method = match request {
            Request::Document { .. } => CONSENSUS.periodic(),
            _ => CONSENSUS,
        };
        let envelope = encode(&Envelope {
            to: to.id,
            ring,
            request,
        })?;
        match within(&*self.clock, limit, self.peers.call(to, method, envelope)).await {
            Some(Ok(reply)) => decode(&reply),
            Some(Err(proto::peer::Error::Refused(reason))) => Err(PeerError::Refused(reason)),
            Some(Err(error)) => Err(PeerError::Unreachable(error.to_string())),
            None => Err(PeerError::Unreachable(format!("no response within {limit:?}"))),
        }
    }

    /// Returns a member's destination, using its address in the document or else `fallback`.
    pub(crate) fn destination(&self, id: MemberId, fallback: &str) -> Destination {
        let known = self.document.borrow().member(id).map(|member| member.address.clone());
        Destination {
            id: Some(id),
            address: known.unwrap_or_else(|| fallback.to_owned()),
        }
    }
}

impl RaftNetworkFactory<RaftTypes> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: MemberId, node: &BasicNode) -> PeerClient {
        PeerClient {
            network: self.clone(),
            id: target,
            address: node.addr.clone(),
        }
    }
}

type Failure<E> = RPCError<MemberId, BasicNode, RaftError<MemberId, E>>;

impl PeerClient {
    async fn call<E: std::error::Error>(&self, request: Request, option: &RPCOption) -> Result<Reply, Failure<E>> {
        if self.network.is_muted.load(Ordering::Acquire) {
            let reason = "this node has not ruled out yet that it runs on a copy of a member's data directory";
            return Err(unreachable(&PeerError::Unreachable(reason.to_owned())));
        }
        let to = self.network.destination(self.id, &self.address);
        let reply = self.network.call(to, request, option.soft_ttl()).await;
        reply.map_err(|error| unreachable(&error))
    }

    #[expect(clippy::result_large_err, reason = "openraft's type")]
    fn remote<T, E: std::error::Error>(&self, result: Result<T, RaftError<MemberId, E>>) -> Result<T, Failure<E>> {
        result.map_err(|error| RPCError::RemoteError(RemoteError::new(self.id, error)))
    }
}

fn unreachable<E: std::error::Error>(error: &PeerError) -> Failure<E> {
    RPCError::Unreachable(Unreachable::new(error))
}

fn unexpected<E: std::error::Error>(reply: &Reply) -> Failure<E> {
    let error = AnyError::error(format!("unexpected response: {reply:?}"));
    RPCError::Unreachable(Unreachable::new(&error))
}

impl RaftNetwork<RaftTypes> for PeerClient {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<RaftTypes>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<MemberId>, Failure<openraft::error::Infallible>> {
        match self.call(Request::Append(request), &option).await? {
            Reply::Append(result) => self.remote(result),
            other => Err(unexpected(&other)),
        }
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<RaftTypes>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<MemberId>, Failure<InstallSnapshotError>> {
        match self.call(Request::Snapshot(request), &option).await? {
            Reply::Snapshot(result) => self.remote(result),
            other => Err(unexpected(&other)),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<MemberId>,
        option: RPCOption,
    ) -> Result<VoteResponse<MemberId>, Failure<openraft::error::Infallible>> {
        match self.call(Request::Vote(request), &option).await? {
            Reply::Vote(result) => self.remote(result),
            other => Err(unexpected(&other)),
        }
    }

    fn backoff(&self) -> openraft::network::Backoff {
        openraft::network::Backoff::new((0..).map(|retry| BACKOFF.delay(retry)))
    }
}
