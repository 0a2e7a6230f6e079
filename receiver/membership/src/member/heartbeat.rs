//! Heartbeats among the nodes of a ring: which process runs where, and on which state of its data directory.
//!
//! They need no consensus and go to any address, so they also find members that have moved. Older versions refuse them.

use super::{Membership, lineage::Lineage};
use crate::peer;
use bytes::Bytes;
use cluster::{
    member::{MemberId, check_address},
    peers::{PeerError, Peers},
};
use model::env::Env;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    io::ErrorKind,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::sync::watch;

pub(super) const PREFIX: &[u8] = b"heartbeat:";

/// Name of the file in the data directory that stores the history of this directory and of the peers' directories.
const FILE: &str = "ring-lineage.json";

pub(super) const TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of peer disk histories kept, and also of peer heartbeats kept.
const PEERS_MAX: usize = 2000;

/// Whether a process may act as the member whose data directory it has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Admission {
    #[default]
    Pending,
    Admitted,
    Refused,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Heartbeat {
    /// The founder of the sender's consensus ring.
    ring: Option<MemberId>,
    pub(super) member: Option<MemberId>,
    /// The sender's advertised address.
    pub(super) address: String,
    pub(super) process: u64,
    pub(super) disk: u64,
    pub(super) admission: Admission,
    is_disk_hanging: bool,
    /// The history of the sender's data directory. `None` until its current run is saved to disk.
    pub(super) lineage: Option<Lineage>,
}

impl Heartbeat {
    /// Returns a placeholder heartbeat for a process of an older version that runs on `disk`.
    pub(super) fn of_older_version(disk: u64) -> Self {
        Self {
            disk,
            ..Self::default()
        }
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Reply {
    pub(super) sender: Heartbeat,
    /// The latest history of the caller's data directory that the responder has seen.
    pub(super) seen: Option<Lineage>,
    /// The epoch of the responder's ring document, and the address at which that document lists the caller.
    pub(super) listed: Option<(u64, String)>,
    /// Members that the responder has found at addresses other than the listed ones.
    moved: Vec<(MemberId, String)>,
}

/// The content of [`FILE`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Saved {
    /// The address at which this data directory was last admitted to the ring.
    pub(super) address: Option<String>,
    pub(super) own: Lineage,
    /// The latest known history of each peer's data directory, by disk id.
    seen: BTreeMap<u64, Lineage>,
}

/// The last heartbeat received from a peer.
pub(super) struct PeerReport {
    pub(super) process: u64,
    pub(super) is_disk_hanging: bool,
    /// When the heartbeat was received, on the monotonic clock.
    pub(super) at: Duration,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) saved: Saved,
    /// Whether `saved` has changes that must be written to the file.
    pub(super) is_dirty: bool,
    /// Whether a peer's WAL position has advanced beyond the position saved in the file.
    has_advanced: bool,
    /// The id of this directory's latest process run that has been saved to the file.
    saved_run: Option<u64>,
    /// The id under which this process's run is recorded in the data directory's history.
    pub(super) run: Option<u64>,
    /// Addresses that members advertise, which may differ from those in the ring document.
    pub(super) leads: BTreeMap<MemberId, String>,
    /// The last heartbeat of each peer, by advertised address.
    pub(super) heard: BTreeMap<String, PeerReport>,
}

pub(super) struct Heartbeats {
    pub(super) state: Mutex<State>,
    pub(super) admission: watch::Sender<Admission>,
    /// Held while the file is written.
    saving: tokio::sync::Mutex<()>,
    path: PathBuf,
    env: Env,
}

impl Heartbeats {
    pub(super) fn open(data_dir: &Path, admission: Admission, env: &Env) -> Self {
        let path = data_dir.join(FILE);
        let read = env.fs.read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let saved = read.unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                tracing::warn!(%error, path = %path.display(), "cannot read the history of this data directory");
            }
            Saved::default()
        });
        Self {
            state: Mutex::new(State {
                saved,
                ..State::default()
            }),
            admission: watch::Sender::new(admission),
            saving: tokio::sync::Mutex::default(),
            path,
            env: env.clone(),
        }
    }

    /// Makes the next [`Self::save`] write the file if a peer's WAL position has advanced.
    pub(super) fn include_progress(&self) {
        let state = &mut *self.state.lock();
        state.is_dirty |= std::mem::take(&mut state.has_advanced);
    }

    /// Writes the file if the state is marked as changed.
    pub(super) async fn save(&self) -> std::io::Result<()> {
        let _saving = self.saving.lock().await;
        let (bytes, run) = {
            let mut state = self.state.lock();
            if !std::mem::take(&mut state.is_dirty) {
                return Ok(());
            }
            (serde_json::to_vec(&state.saved)?, state.saved.own.last_run())
        };
        let (fs, path) = (self.env.fs.clone(), self.path.clone());
        let (sender, result) = tokio::sync::oneshot::channel();
        let write = move || drop(sender.send(storage::file::replace(&*fs, &path, &bytes)));
        self.env.spawn.blocking("ring-lineage", Box::new(write)).await;
        let result = result.await.unwrap_or_else(|_| Err(ErrorKind::Interrupted.into()));
        let mut state = self.state.lock();
        match result {
            Ok(()) => state.saved_run = Some(run),
            Err(_) => state.is_dirty = true,
        }
        result
    }
}

impl Membership {
    pub(super) fn admission(&self) -> Admission {
        *self.heartbeats.admission.borrow()
    }

    fn heartbeat(&self) -> Heartbeat {
        let (durable, state) = (self.ingester.wal_sequences(), self.heartbeats.state.lock());
        // Report the directory's history only once it is durable. If peers saw a later state than a restart recovers,
        // the directory would look like an outdated copy.
        let durable = durable.filter(|_| state.run.is_some() && state.run == state.saved_run);
        Heartbeat {
            ring: self.founder(),
            member: self.id(),
            address: self.address.clone(),
            process: self.replicator.process(),
            disk: self.gossip.id(),
            admission: self.admission(),
            is_disk_hanging: self.ingester.is_disk_hanging(),
            lineage: durable.map(|(_, durable)| state.saved.own.until(durable)),
        }
    }

    fn is_same_ring(&self, other: &Heartbeat) -> bool {
        match self.document() {
            Some(document) => other.member.is_some() && document.may_be_ring_of(other.ring),
            None => other.member.is_none(),
        }
    }

    /// Records a peer's heartbeat: its address, its process and the history of its disk.
    fn hear(&self, peer: &Heartbeat) {
        if peer.admission != Admission::Admitted || peer.disk == self.gossip.id() {
            return;
        }
        self.add_leads(peer.member.map(|id| (id, peer.address.clone())), true);
        let (now, state) = (self.monotonic(), &mut *self.heartbeats.state.lock());
        let heard = PeerReport {
            process: peer.process,
            is_disk_hanging: peer.is_disk_hanging,
            at: now,
        };
        state.heard.insert(peer.address.clone(), heard);
        if state.heard.len() > PEERS_MAX {
            state.heard.clear();
        }
        let known = state.saved.seen.get(&peer.disk);
        let lineage = peer.lineage.as_ref();
        if let Some(lineage) = lineage.filter(|lineage| known.is_none_or(|known| lineage.covers(known))) {
            state.is_dirty |= known.is_none_or(|known| known.last_run() != lineage.last_run());
            state.has_advanced |= known != Some(lineage);
            if known.is_none() && state.saved.seen.len() >= PEERS_MAX {
                state.saved.seen.pop_first();
            }
            state.saved.seen.insert(peer.disk, lineage.clone());
        }
    }

    /// Records addresses at which members may be reachable. An address that a member reports for itself
    /// (`is_first_hand`) replaces one reported by others.
    fn add_leads(&self, leads: impl IntoIterator<Item = (MemberId, String)>, is_first_hand: bool) {
        let Some(document) = self.document() else { return };
        let known = &mut self.heartbeats.state.lock().leads;
        for (id, address) in leads {
            let is_peer = Some(id) != self.id() && document.member(id).is_some();
            if is_peer && check_address(&address).is_ok() && (is_first_hand || !known.contains_key(&id)) {
                known.insert(id, address);
            }
        }
    }

    /// Handles a peer's heartbeat. Returns an empty response if the heartbeat is invalid or comes from another ring.
    pub(super) fn respond_to_heartbeat(&self, request: &[u8]) -> Bytes {
        let caller = serde_json::from_slice(request).ok();
        let Some(caller) = caller.filter(|caller| self.is_same_ring(caller)) else {
            return Bytes::new();
        };
        self.hear(&caller);
        let listed = self.document().and_then(|document| {
            let member = document.present().find(|member| Some(member.id) == caller.member)?;
            Some((document.epoch, member.address.clone()))
        });
        let seen = self.heartbeats.state.lock().saved.seen.get(&caller.disk).cloned();
        let reply = Reply {
            sender: self.heartbeat(),
            seen,
            listed,
            moved: self.group.iter().flat_map(|group| group.detours()).collect(),
        };
        serde_json::to_vec(&reply)
            .expect("a reply holds only plain values")
            .into()
    }

    /// Sends a heartbeat to `address`. [`PeerError::Refused`] means that the node there is an older version or
    /// standalone.
    pub(super) async fn send_heartbeat(&self, peers: &dyn Peers, address: &str) -> Result<Reply, PeerError> {
        let heartbeat = serde_json::to_vec(&self.heartbeat()).expect("a heartbeat holds only plain values");
        let response = self.send(peers, address, [PREFIX, &heartbeat].concat().into()).await?;
        let reply = serde_json::from_slice::<Reply>(&response).ok();
        let reply = reply.filter(|reply| self.is_same_ring(&reply.sender));
        let mut reply = reply.ok_or_else(|| PeerError::Unreachable("it belongs to another ring".to_owned()))?;
        self.hear(&reply.sender);
        self.add_leads(std::mem::take(&mut reply.moved), false);
        Ok(reply)
    }

    /// Sends a request to whatever runs at `address`, and waits for at most [`TIMEOUT`].
    pub(super) async fn send(&self, peers: &dyn Peers, address: &str, request: Bytes) -> Result<Bytes, PeerError> {
        peer::request(peers, address, request, TIMEOUT, &self.env).await
    }
}
