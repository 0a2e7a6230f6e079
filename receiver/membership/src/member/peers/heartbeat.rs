//! Heartbeats among the nodes of a ring: which process runs where, and on which state of its data directory.
//!
//! They need no consensus and go to any address, so they also find members that have moved.

use super::{clock::ClockOffset, lineage::Lineage};
use crate::member::{
    Membership,
    records::disks::{GroupPromise, MissedScope},
};
use cluster::member::{MemberId, check_address};
use model::{env::Env, time::Timestamp};
use prometheus_client::registry::Registry;
use proto::{
    grpc::release::TooOld,
    peer::{Client, Error, Method, Topic},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::sync::watch;
use tracing_mutex::parkinglot::Mutex;

/// What 0.5 requires of every member before it uses sections or changes the placement. 0.4 lacks [`REPLICA_GROUPS`].
const CAPABILITIES: [&str; 3] = ["sections", "grouping", REPLICA_GROUPS];
const REPLICA_GROUPS: &str = "replica_groups";

/// Name of the file in the data directory that stores the history of this directory and of the peers' directories.
const FILE: &str = "ring-lineage.json";

pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of peer disk histories kept, and also of peer heartbeats kept.
const PEERS_MAX: usize = 2000;

/// Whether a process may act as the member whose data directory it has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Admission {
    #[default]
    Pending,
    Admitted,
    Refused,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Heartbeat {
    /// The founder of the sender's consensus ring.
    ring: Option<MemberId>,
    pub(crate) member: Option<MemberId>,
    /// The sender's advertised address.
    pub(crate) address: String,
    pub(crate) process: u64,
    pub(crate) disk: u64,
    pub(crate) admission: Admission,
    is_disk_hanging: bool,
    /// The history of the sender's data directory. `None` until its current run is saved to disk.
    pub(crate) lineage: Option<Lineage>,
    capabilities: Vec<String>,
}

impl Topic for Heartbeat {
    const NAME: &'static str = "heartbeat";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(TIMEOUT).periodic();
    /// `None` from a node of another ring.
    type Reply = Option<Reply>;
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Reply {
    pub(crate) sender: Heartbeat,
    /// The latest history of the caller's data directory that the responder has seen.
    pub(crate) seen: Option<Lineage>,
    /// The epoch of the responder's ring document, and the address at which that document lists the caller.
    pub(crate) listed: Option<(u64, String)>,
    /// Members that the responder has found at addresses other than the listed ones.
    moved: Vec<(MemberId, String)>,
    /// The responder's clock.
    now: Option<Timestamp>,
}

/// The content of [`FILE`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Saved {
    /// The address at which this data directory was last admitted to the ring.
    pub(crate) address: Option<String>,
    pub(crate) own: Lineage,
    /// The latest known history of each peer's data directory, by disk id.
    seen: BTreeMap<u64, Lineage>,
    /// Whether the last run shut down with no copy of a write in flight.
    pub(crate) was_idle: bool,
    /// The writes that may lack a copy, if the last run shut down idle and could list them.
    pub(crate) stopped: Option<MissedScope>,
    /// A placement's version and grouping step, and the time after which all samples on this disk were stored under
    /// them.
    pub(crate) settled: Option<((u64, u8), Timestamp)>,
    /// The replica group promise that peers may have received from this disk.
    pub(crate) group_promise: Option<GroupPromise>,
}

/// The last heartbeat received from a peer.
pub(crate) struct PeerReport {
    pub(crate) process: u64,
    pub(crate) is_disk_hanging: bool,
    /// When the heartbeat was received, on the monotonic clock.
    pub(crate) at: Duration,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) saved: Saved,
    /// Whether `saved` has changes that must be written to the file.
    pub(crate) is_dirty: bool,
    /// Whether a peer's WAL position has advanced beyond the position saved in the file.
    has_advanced: bool,
    /// The id of this directory's latest process run that has been saved to the file.
    saved_run: Option<u64>,
    /// The id under which this process's run is recorded in the data directory's history.
    pub(crate) run: Option<u64>,
    /// Addresses that members advertise, which may differ from those in the ring document.
    pub(crate) leads: BTreeMap<MemberId, String>,
    /// The last heartbeat of each peer, by advertised address.
    pub(crate) heard: BTreeMap<String, PeerReport>,
    /// The members whose heartbeat has been received.
    heard_members: BTreeSet<MemberId>,
}

pub(crate) struct Heartbeats {
    pub(crate) state: Mutex<State>,
    pub(crate) admission: watch::Sender<Admission>,
    /// Locked while the file is written. The flag is true from the start of a write until the write is known to have
    /// succeeded.
    saving: Arc<tokio::sync::Mutex<bool>>,
    clock_offset: ClockOffset,
    path: PathBuf,
    env: Env,
}

impl Heartbeats {
    pub(crate) fn open(data_dir: &Path, admission: Admission, env: &Env, registry: &mut Registry) -> Self {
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
            saving: Arc::default(),
            clock_offset: ClockOffset::new(registry),
            path,
            env: env.clone(),
        }
    }

    /// Makes the next [`Self::save`] write the file if a peer's WAL position has advanced.
    pub(crate) fn include_progress(&self) {
        let state = &mut *self.state.lock();
        state.is_dirty |= std::mem::take(&mut state.has_advanced);
    }

    /// Writes the file if the state is marked as changed.
    pub(crate) async fn save(&self) -> std::io::Result<()> {
        let mut is_unconfirmed = Arc::clone(&self.saving).lock_owned().await;
        let (bytes, run) = {
            let mut state = self.state.lock();
            *is_unconfirmed |= std::mem::take(&mut state.is_dirty);
            if !*is_unconfirmed {
                return Ok(());
            }
            (serde_json::to_vec(&state.saved)?, state.saved.own.last_run())
        };
        let result = crate::member::replace_file("ring-lineage", (&self.path, is_unconfirmed), bytes, &self.env).await;
        let mut is_unconfirmed = result.inspect_err(|_| self.state.lock().is_dirty = true)?;
        (*is_unconfirmed, self.state.lock().saved_run) = (false, Some(run));
        Ok(())
    }
}

impl Membership {
    pub(crate) fn admission(&self) -> Admission {
        *self.heartbeats.admission.borrow()
    }

    /// Whether this process has had a heartbeat from every other member of the consensus ring. It can turn false again,
    /// as when a member joins.
    pub(crate) fn has_heard_all_members(&self) -> bool {
        let Some(document) = self.document() else { return false };
        let heard = &self.heartbeats.state.lock().heard_members;
        let mut others = document.present().filter(|member| Some(member.id) != self.id());
        others.all(|member| heard.contains(&member.id))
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
            capabilities: CAPABILITIES.map(str::to_owned).into(),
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
        state.heard_members.extend(peer.member);
        if state.heard.len().max(state.heard_members.len()) > PEERS_MAX {
            state.heard_members.clear();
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

    pub(crate) fn respond_to_heartbeat(&self, caller: &Heartbeat) -> Result<Option<Reply>, TooOld> {
        if !caller.capabilities.iter().any(|name| name == REPLICA_GROUPS) {
            return Err(TooOld);
        }
        if !self.is_same_ring(caller) {
            return Ok(None);
        }
        self.hear(caller);
        let listed = self.document().and_then(|document| {
            let member = document.present().find(|member| Some(member.id) == caller.member)?;
            Some((document.epoch, member.address.clone()))
        });
        let seen = self.heartbeats.state.lock().saved.seen.get(&caller.disk).cloned();
        Ok(Some(Reply {
            sender: self.heartbeat(),
            seen,
            listed,
            moved: self.group.iter().flat_map(|group| group.detours()).collect(),
            now: Some(self.env.clock.now()),
        }))
    }

    /// Sends a heartbeat to whichever process has `address`.
    pub(crate) async fn send_heartbeat(&self, client: &Client, address: &str) -> Result<Reply, Error> {
        let sent = self.monotonic();
        let reply = client.call(address, &self.heartbeat()).await?;
        let reply = reply.filter(|reply| self.is_same_ring(&reply.sender));
        let mut reply = reply.ok_or_else(|| Error::Unreachable("it belongs to another ring".to_owned()))?;
        self.hear(&reply.sender);
        let (now, is_peer) = (self.monotonic(), reply.sender.disk != self.gossip.id());
        if let Some(theirs) = reply.now.filter(|_| is_peer && now < sent + TIMEOUT) {
            let ahead_ms = self.env.clock.now().saturating_sub(theirs) - (now - sent).as_millis() as i64 / 2;
            self.heartbeats.clock_offset.compare(reply.sender.disk, ahead_ms, now);
        }
        self.add_leads(std::mem::take(&mut reply.moved), false);
        Ok(reply)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt as _, future::BoxFuture};
    use model::env::{Rng, Spawn, memory::MemoryFs, testing::TestClock};

    /// Keeps blocking work until the test runs it.
    #[derive(Default)]
    struct Queue(Mutex<Vec<Box<dyn FnOnce() + Send>>>);

    impl Rng for Queue {
        fn next_u64(&self) -> u64 {
            1
        }
    }

    impl Spawn for Queue {
        fn task(&self, _: &str, _: BoxFuture<'static, ()>) {}

        fn blocking(&self, _: &str, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
            self.0.lock().push(work);
            Box::pin(async {})
        }

        fn thread(&self, _: &str, _: Box<dyn FnOnce() + Send>) -> std::io::Result<()> {
            Err(ErrorKind::Unsupported.into())
        }
    }

    #[test]
    fn a_save_waits_for_the_write_of_a_cancelled_one_and_repeats_it() {
        let queue = Arc::new(Queue::default());
        let env = Env {
            clock: TestClock::new(0),
            rng: queue.clone(),
            fs: Arc::new(MemoryFs::new()),
            spawn: queue.clone(),
        };
        let dir = Path::new("/data");
        env.fs.create_dir(dir).unwrap();
        let heartbeats = Heartbeats::open(dir, Admission::Admitted, &env, &mut Registry::default());
        heartbeats.state.lock().is_dirty = true;
        assert!(heartbeats.save().now_or_never().is_none());
        let mut save = Box::pin(heartbeats.save());
        for _ in 0..2 {
            assert!(save.as_mut().now_or_never().is_none());
            let [write] = <[_; 1]>::try_from(std::mem::take(&mut *queue.0.lock())).ok().unwrap();
            write();
        }
        save.now_or_never().unwrap().unwrap();
        assert!(heartbeats.save().now_or_never().is_some());
    }
}
