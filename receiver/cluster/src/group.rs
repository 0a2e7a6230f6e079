//! The Raft group that replicates the ring document.
//!
//! A node opens its [`Group`] at startup, then bootstraps or joins a ring. [`Group::document`] and [`Group::watch`]
//! serve the current document from memory, with or without a leader. Changes are submitted with [`Group::propose`] and
//! committed by up to five voters. The leader keeps the voters and learners in line with the document.
//!
//! openraft runs its own tasks and timers on tokio. Everything else uses the injected clock and spawner.

mod consensus;
mod caretaker;
mod moves;
mod poll;
mod reach;
mod rings;

pub use poll::Polled;

use crate::{
    disk::DiskError,
    document::{Command, Document, DocumentError, Newcomer},
    member::{MemberError, MemberId, check_address},
    metrics::Metrics,
    network::Network,
    peers::{Destination, Envelope, PeerError, Peers, Reply, Request, decode, encode},
    sections::{Edit, Proposal, Sections},
    store::{self, RaftTypes},
};
use bytes::Bytes;
use consensus::{Consensus, DISK_FULL};
use futures::future::BoxFuture;
use model::env::within;
use model::{
    backoff::Backoff,
    env::{Clock, Rng, Spawn},
};
use openraft::{
    BasicNode, Membership, ServerState, SnapshotPolicy,
    error::{ClientWriteError, InitializeError, RaftError},
    raft::InstallSnapshotRequest,
};
use prometheus_client::registry::Registry;
use std::{
    collections::{BTreeSet, VecDeque},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::sync::watch;

/// Number of log entries after which a snapshot is taken and the log purged.
const SNAPSHOT_AFTER: u64 = 1000;

/// Number of entries kept in the log after a snapshot, for slightly lagging members.
const ENTRIES_KEPT: u64 = 500;

/// Log entries per message, at most about 128 KiB. A message must arrive within a heartbeat interval, and a retry does
/// not make the message smaller.
const ENTRIES_PER_MESSAGE: u64 = 4;

/// Snapshot bytes per message. The JSON encoding is about four times as large.
const SNAPSHOT_CHUNK_BYTES: u64 = 256 << 10;

/// Delays between the attempts of a proposal.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// Configuration of a [`Group`].
#[derive(Debug, Clone)]
pub struct GroupSettings {
    /// The database directory, used exclusively by the group.
    pub dir: PathBuf,
    /// The leader's heartbeat interval. Must be longer than a round trip plus a disk write.
    pub heartbeat: Duration,
    /// The base election timeout. The effective timeout is a random multiple of it.
    pub election: Duration,
    /// Timeout for committing a proposal.
    pub propose_limit: Duration,
}

impl GroupSettings {
    /// Returns the default settings for a group stored in `dir`. A failed leader is replaced within about eight
    /// seconds, during which only ring changes are blocked.
    pub fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            heartbeat: Duration::from_millis(500),
            election: Duration::from_secs(2),
            propose_limit: Duration::from_secs(15),
        }
    }
}

/// The injected dependencies of a [`Group`].
#[derive(Clone)]
pub struct GroupEnv {
    /// Spawns background tasks.
    pub spawn: Arc<dyn Spawn>,
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// The source of randomness.
    pub rng: Arc<dyn Rng>,
    /// The transport to other members.
    pub peers: Arc<dyn Peers>,
}

/// An error that prevents a group from running.
#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    /// The database is unusable.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The settings are invalid.
    #[error("consensus settings: {0}")]
    Settings(String),
    /// Raft stopped on this node, for example after a disk failure.
    #[error("consensus stopped on this node: {0}")]
    Stopped(String),
}

/// A failed proposal.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The command is invalid for the current document.
    #[error(transparent)]
    Refused(#[from] DocumentError),
    /// The command was not committed in time. It may still commit; retrying is safe.
    #[error(
        "the change was not committed within {limit:?} and may still take effect when members return: {reason}. \
         Check the ring before retrying; if the quorum is permanently lost, use `narthex tools ring recover`"
    )]
    NotAgreed {
        /// The timeout that expired.
        limit: Duration,
        /// The error of the last attempt.
        reason: String,
    },
}

/// The group's Raft status, for display.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupStatus {
    /// This member's id.
    pub id: MemberId,
    /// The leader, if this member knows one.
    pub leader: Option<MemberId>,
    /// The voting members. During a joint-consensus change, only those in both the old and the new configuration, since
    /// the new voters cannot proceed without the old ones until the change completes.
    pub voters: BTreeSet<MemberId>,
    /// The non-voting members.
    pub learners: BTreeSet<MemberId>,
    /// The current Raft term.
    pub term: u64,
    /// Why the group stopped on this node, if it did.
    pub stopped: Option<String>,
}

/// A handle to the local member of the Raft group. Clones share the same member.
#[derive(Clone)]
pub struct Group {
    inner: Arc<Inner>,
}

struct Inner {
    id: MemberId,
    consensus: tracing_mutex::parkinglot::Mutex<Consensus>,
    /// Held while Raft is being restarted.
    resuming: tokio::sync::Mutex<()>,
    env: GroupEnv,
    network: Network,
    sections: watch::Sender<Arc<Sections>>,
    published: watch::Sender<Arc<Document>>,
    document: watch::Receiver<Arc<Document>>,
    settings: GroupSettings,
    metrics: Metrics,
    /// Stops the caretaker task when set to true or dropped.
    stop: watch::Sender<bool>,
    /// True if this member is alone in its ring and another ring expects a member at this node's address.
    misplaced: watch::Sender<bool>,
}

// The async methods return boxed futures so that calling crates do not monomorphise openraft again.
impl Group {
    /// Opens the database and rejoins the stored group, if any. If the disk is full, serves the last stored document
    /// and rejoins once there is space.
    pub fn open(
        settings: GroupSettings,
        env: GroupEnv,
        registry: &mut Registry,
    ) -> BoxFuture<'_, Result<Self, GroupError>> {
        Self::open_with(settings, env, registry, false)
    }

    /// Like [`Self::open`], but sends no consensus messages until [`Self::unmute`]. Two processes that lead under one
    /// id would corrupt the log, so a node first verifies that its database is not a copy of another running member's.
    pub fn open_muted(
        settings: GroupSettings,
        env: GroupEnv,
        registry: &mut Registry,
    ) -> BoxFuture<'_, Result<Self, GroupError>> {
        Self::open_with(settings, env, registry, true)
    }

    fn open_with(
        settings: GroupSettings,
        env: GroupEnv,
        registry: &mut Registry,
        is_muted: bool,
    ) -> BoxFuture<'_, Result<Self, GroupError>> {
        Box::pin(async move {
            let config = raft_config(&settings, &*env.rng)?;
            let opened = store::open(&settings.dir, Arc::clone(&env.spawn), &*env.rng).await;
            let (id, document, opened) = match opened {
                Ok(opened) => {
                    let document = Arc::clone(&opened.published.borrow());
                    (opened.id, document, Some(opened))
                }
                Err(error) if store::is_full(&settings.dir, &*env.spawn).await => {
                    let peeked = store::peek(&settings.dir, &*env.spawn, &*env.rng).await;
                    let (id, document) = peeked.map_err(|cause| {
                        tracing::error!(%cause, "cannot read the ring database while the disk is full");
                        error
                    })?;
                    (id, document, None)
                }
                Err(error) => return Err(error.into()),
            };
            let (published, document) = watch::channel(document);
            let network = Network {
                peers: Arc::clone(&env.peers),
                clock: Arc::clone(&env.clock),
                document: document.clone(),
                detours: Arc::default(),
                is_muted: Arc::new(is_muted.into()),
            };
            let (stop, stopped) = watch::channel(false);
            let inner = Arc::new(Inner {
                id,
                consensus: tracing_mutex::parkinglot::Mutex::new(Err(DISK_FULL.into())),
                resuming: tokio::sync::Mutex::default(),
                env: env.clone(),
                network,
                sections: watch::Sender::default(),
                published,
                document,
                settings,
                metrics: Metrics::new(registry),
                stop,
                misplaced: watch::Sender::new(false),
            });
            if let Some(opened) = opened
                && let Err(error) = inner.start(opened, config).await
                && !store::is_full(&inner.settings.dir, &*env.spawn).await
            {
                return Err(error);
            }
            if let Err(reason) = inner.raft() {
                tracing::error!(reason, "starting without consensus");
            }
            caretaker::start(&inner, stopped, &*env.spawn, env.rng);
            Ok(Self { inner })
        })
    }

    /// Recovers from a permanent loss of quorum by making the member in `dir` the only voter. The member must be
    /// stopped. Run this on one member only: each recovered member forms a separate ring.
    ///
    /// After a normal start the member becomes leader, the surviving members follow it, and the lost ones can be
    /// removed by force.
    pub async fn recover(dir: &Path, spawn: &dyn Spawn) -> Result<MemberId, GroupError> {
        Ok(store::make_sole_voter(dir, spawn).await?)
    }

    /// Returns this member's id, which is stable for the lifetime of its database.
    pub fn id(&self) -> MemberId {
        self.inner.id
    }

    /// Returns the latest document known locally, which has epoch 0 until this member belongs to a ring.
    pub fn document(&self) -> Arc<Document> {
        Arc::clone(&self.inner.document.borrow())
    }

    /// Subscribes to document updates.
    pub fn watch(&self) -> watch::Receiver<Arc<Document>> {
        self.inner.document.clone()
    }

    /// Subscribes to the document's sections.
    pub fn sections(&self) -> watch::Receiver<Arc<Sections>> {
        self.inner.sections.subscribe()
    }

    /// Bootstraps a ring with this member as its first. `newest_ms` is the timestamp of the newest sample already on
    /// its disk, if any.
    pub fn bootstrap<'a>(
        &'a self,
        address: &'a str,
        zone: &'a str,
        weight: u32,
        newest_ms: Option<i64>,
        factor: u32,
    ) -> BoxFuture<'a, Result<u64, ProposeError>> {
        Box::pin(async move {
            check_address(address).map_err(DocumentError::from)?;
            let node = BasicNode::new(address);
            let raft = self.inner.raft().map_err(|reason| self.inner.not_committed(reason))?;
            match raft
                .initialize(std::collections::BTreeMap::from([(self.inner.id, node)]))
                .await
            {
                // `NotAllowed` means that an earlier start initialised Raft but stopped before the proposal below.
                Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
                Err(error) => return Err(self.inner.not_committed(error.to_string())),
            }
            let member = self.newcomer(address, zone, weight, newest_ms);
            self.propose(Command::Found {
                member,
                replication_factor: factor,
            })
            .await
        })
    }

    /// Announces this member to the ring of the members at `seeds`, or to its own ring after a restart. A new member
    /// becomes JOINING and owns series only after [`Command::Activate`]. `newest_ms` is as for [`Group::bootstrap`].
    pub fn join<'a>(
        &'a self,
        seeds: &'a [String],
        address: &'a str,
        zone: &'a str,
        weight: u32,
        newest_ms: Option<i64>,
    ) -> BoxFuture<'a, Result<u64, ProposeError>> {
        Box::pin(async move {
            let seeds = &self.inner.check_seeds(seeds).await?;
            let member = self.newcomer(address, zone, weight, newest_ms);
            self.inner.propose(Command::Join { member }.into(), seeds).await
        })
    }

    fn newcomer(&self, address: &str, zone: &str, weight: u32, newest_ms: Option<i64>) -> Newcomer {
        Newcomer {
            id: self.inner.id,
            address: address.to_owned(),
            zone: zone.to_owned(),
            weight,
            newest_ms,
        }
    }

    /// Commits a command and returns the epoch of the resulting document. Any member may call this; its local document
    /// may lag briefly (see [`Group::wait_for`]).
    pub fn propose(&self, command: Command) -> BoxFuture<'_, Result<u64, ProposeError>> {
        self.propose_with(Some(command), Vec::new())
    }

    /// Like [`Self::propose`], and edits sections in the same commit.
    pub fn propose_with(&self, command: Option<Command>, edits: Vec<Edit>) -> BoxFuture<'_, Result<u64, ProposeError>> {
        Box::pin(async move { self.inner.propose(Proposal::new(command, edits)?, &[]).await })
    }

    /// Waits until the local document reaches `epoch`. Returns `None` if that takes longer than `limit`.
    pub async fn wait_for(&self, epoch: u64, limit: Duration) -> Option<Arc<Document>> {
        let mut document = self.watch();
        let reached = document.wait_for(|document| document.epoch >= epoch);
        let reached = within(&*self.inner.network.clock, limit, reached).await?;
        reached.ok().map(|document| Arc::clone(&document))
    }

    /// Returns whether a member responds at the address listed in the document.
    pub fn is_reachable(&self, id: MemberId) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            id == self.inner.id || self.inner.reach(self.inner.network.destination(id, "")).await.is_ok()
        })
    }

    /// Handles a request that another member sent through [`Peers`].
    pub fn respond<'a>(&'a self, request: &'a [u8]) -> BoxFuture<'a, Result<Bytes, PeerError>> {
        Box::pin(async move {
            let envelope: Envelope = decode(request)?;
            self.inner.check_sender(&envelope)?;
            encode(&self.inner.dispatch(envelope).await?)
        })
    }

    /// Returns the group's Raft status.
    pub fn status(&self) -> GroupStatus {
        let metrics = self.inner.raft_metrics();
        let membership = metrics.membership_config.membership();
        GroupStatus {
            id: self.inner.id,
            leader: metrics.current_leader,
            voters: stable_voters(membership),
            learners: membership.learner_ids().collect(),
            term: metrics.current_term,
            stopped: self.inner.stopped(),
        }
    }

    /// Stops Raft on this member and closes the database.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.inner.stop.send_replace(true);
            let _resuming = self.inner.resuming.lock().await;
            self.inner.end("the node is shutting down".into()).await;
        })
    }
}

/// Returns the voters. During a joint-consensus change, returns only those in both configurations.
fn stable_voters(membership: &Membership<MemberId, BasicNode>) -> BTreeSet<MemberId> {
    let configs = membership.get_joint_config();
    let is_in_all = |id: &MemberId| configs.iter().all(|config| config.contains(id));
    membership.voter_ids().filter(is_in_all).collect()
}

fn raft_config(settings: &GroupSettings, rng: &dyn Rng) -> Result<openraft::Config, GroupError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    // Randomise the election timeout here, because openraft's own generator cannot be seeded. A follower waits twice
    // this long: once for the leader's lease, which equals the maximum timeout, and once for the election.
    let election = settings
        .election
        .mul_f64(1.5 + 0.5 * (rng.next_u64() as f64 / u64::MAX as f64));
    let config = openraft::Config {
        cluster_name: "narthex".into(),
        heartbeat_interval: millis(settings.heartbeat),
        election_timeout_min: millis(election),
        election_timeout_max: millis(election).saturating_add(1),
        install_snapshot_timeout: 20_000,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_AFTER),
        snapshot_max_chunk_size: SNAPSHOT_CHUNK_BYTES,
        max_payload_entries: ENTRIES_PER_MESSAGE,
        max_in_snapshot_log_to_keep: ENTRIES_KEPT,
        ..openraft::Config::default()
    };
    config
        .validate()
        .map_err(|error| GroupError::Settings(error.to_string()))
}

impl Inner {
    fn not_committed(&self, reason: String) -> ProposeError {
        ProposeError::NotAgreed {
            limit: self.settings.propose_limit,
            reason,
        }
    }

    async fn propose(&self, proposal: Proposal, seeds: &[String]) -> Result<u64, ProposeError> {
        self.metrics.proposals.inc();
        let mut reason = "no member of the ring is known".to_owned();
        let trying = self.retry_until_committed(proposal, seeds, &mut reason);
        let result = within(&*self.network.clock, self.settings.propose_limit, trying).await;
        let result = result.unwrap_or_else(|| Err(self.not_committed(reason)));
        if result.is_err() {
            self.metrics.proposals_failed.inc();
        }
        result
    }

    /// Sends the proposal to each candidate, the likely leader first, and retries with backoff until it is committed or
    /// rejected.
    async fn retry_until_committed(
        &self,
        proposal: Proposal,
        seeds: &[String],
        reason: &mut String,
    ) -> Result<u64, ProposeError> {
        let mut retry = 0;
        let mut logged_reason = String::new();
        loop {
            let mut candidates = self.candidates(seeds);
            let mut attempts = 0;
            while let Some(candidate) = candidates.pop_front() {
                // Bound the number of attempts, because leader hints may form a cycle.
                attempts += 1;
                if attempts > 20 {
                    break;
                }
                match self.propose_to(&candidate, proposal.clone()).await {
                    Ok(Reply::Proposed(result)) => return result.map_err(ProposeError::from),
                    Ok(Reply::NotLeader(Some(leader))) if leader != candidate => candidates.push_front(leader),
                    Ok(Reply::NotLeader(_)) => *reason = format!("{} knows no leader", candidate.address),
                    Ok(Reply::NotAgreed(why)) => *reason = format!("{}: {why}", candidate.address),
                    Ok(_) => *reason = format!("{} sent an unexpected response", candidate.address),
                    Err(error) => *reason = format!("{}: {error}", candidate.address),
                }
            }
            // Log each new reason immediately, so that an operator need not wait for the timeout to see why a join
            // fails.
            if *reason != logged_reason {
                tracing::info!(reason, "a ring change is not committed yet; retrying");
                logged_reason.clone_from(reason);
            }
            self.network.clock.sleep(BACKOFF.delay(retry)).await;
            retry += 1;
        }
    }

    /// Returns the destinations to try for a proposal, in order: the leader, the voters, all present members if local
    /// Raft has stopped, and the seeds.
    fn candidates(&self, seeds: &[String]) -> VecDeque<Destination> {
        let metrics = self.raft_metrics();
        let membership = metrics.membership_config.membership();
        let address = |id: MemberId| membership.get_node(&id).map_or("", |node| node.addr.as_str());
        let mut ids: Vec<MemberId> = metrics.current_leader.into_iter().collect();
        ids.extend(membership.voter_ids());
        if metrics.running_state.is_err() {
            ids.extend(self.document.borrow().present().map(|member| member.id));
        }
        let mut candidates: VecDeque<Destination> = VecDeque::new();
        let known = ids.into_iter().map(|id| self.network.destination(id, address(id)));
        let seeds = seeds.iter().map(|address| Destination::new(None, address));
        for candidate in known.chain(seeds) {
            if !candidates.iter().any(|other| other.address == candidate.address) {
                candidates.push_back(candidate);
            }
        }
        candidates
    }

    async fn propose_to(&self, candidate: &Destination, proposal: Proposal) -> Result<Reply, PeerError> {
        if candidate.id == Some(self.id) {
            return Ok(self.propose_locally(proposal).await);
        }
        // A third of the proposal timeout is long enough to commit, yet leaves time to try another member if this one
        // hangs.
        let limit = self.settings.propose_limit / 3;
        self.network
            .call(candidate.clone(), Request::Propose(proposal), limit)
            .await
    }

    /// Commits a proposal if this member is the leader.
    async fn propose_locally(&self, proposal: Proposal) -> Reply {
        let raft = match self.raft() {
            Ok(raft) => raft,
            Err(reason) => return Reply::NotAgreed(reason),
        };
        let write = within(
            &*self.network.clock,
            self.settings.propose_limit / 4,
            raft.client_write(proposal),
        );
        match write.await {
            Some(Ok(response)) => Reply::Proposed(response.data),
            Some(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(leader)))) => {
                let address = leader.leader_node.map(|node| node.addr).unwrap_or_default();
                Reply::NotLeader(leader.leader_id.map(|id| self.network.destination(id, &address)))
            }
            Some(Err(error)) => Reply::NotAgreed(error.to_string()),
            None => Reply::NotAgreed("too few voters respond".into()),
        }
    }

    async fn dispatch(&self, envelope: Envelope) -> Result<Reply, PeerError> {
        let is_addressed = envelope.to.is_some();
        let raft = || self.raft().map_err(PeerError::Unreachable);
        Ok(match envelope.request {
            Request::Append(_) | Request::Vote(_) | Request::Snapshot(_) if !is_addressed => {
                return Err(PeerError::Refused("a consensus message names no member".into()));
            }
            Request::Append(request) => Reply::Append(raft()?.append_entries(request).await),
            Request::Vote(request) => Reply::Vote(raft()?.vote(request).await),
            Request::Snapshot(request) => {
                check_snapshot_chunk(&request)?;
                Reply::Snapshot(raft()?.install_snapshot(request).await)
            }
            Request::Propose(proposal) => match self.check_newcomer(&proposal.command).await {
                Ok(()) => self.propose_locally(proposal).await,
                Err(error) => Reply::Proposed(Err(error.into())),
            },
            Request::Document { newer_than } => {
                let document = Arc::clone(&self.document.borrow());
                Reply::Document((document.epoch > newer_than).then(|| Box::new((*document).clone())))
            }
        })
    }

    fn is_leader(&self) -> bool {
        self.raft_metrics().state == ServerState::Leader
    }
}

/// Rejects a snapshot chunk that ends beyond the document size limit, since snapshots are assembled in memory at the
/// offsets that chunks specify.
fn check_snapshot_chunk(chunk: &InstallSnapshotRequest<RaftTypes>) -> Result<(), PeerError> {
    let end = chunk.offset.saturating_add(chunk.data.len() as u64);
    match end <= crate::document::DOCUMENT_BYTES_MAX as u64 {
        true => Ok(()),
        false => Err(PeerError::Refused(format!(
            "a snapshot of {end} bytes exceeds the size limit of the ring document"
        ))),
    }
}

impl From<MemberError> for ProposeError {
    fn from(error: MemberError) -> Self {
        ProposeError::Refused(error.into())
    }
}

#[cfg(test)]
mod tests;
