//! Replicates extended limits among the members of a consensus ring, and to the processes that follow it.
//!
//! Older members drop unknown fields of the ring document, so these limits travel beside it. Each tenant's entry has a
//! version, and the highest wins. The member that receives a change sends it to all others, and every process also
//! polls, which covers members that were down or are upgraded later. Older members refuse the requests.

use super::{ExtendedLimits, Spec};
use crate::peer;
use anyhow::{Context, ensure};
use bytes::Bytes;
use cluster::{document::Document, member::MemberId, peers::Peers};
use futures::future::join_all;
use model::{env::Env, tenant::Tenant};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::{
    collections::{BTreeMap, HashMap},
    io::ErrorKind,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

/// Prefix that identifies requests about extended limits among the other requests on the ring's gRPC method.
pub(crate) const PREFIX: &[u8] = b"limits:";

/// The key of the default entry; no tenant has this id.
pub(crate) const DEFAULT: &str = "";

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum total size of all entries as JSON, in bytes.
const BYTES_MAX: usize = 4 << 20;

/// The extended limits of one tenant. A cleared entry is kept with no keys, so that its version overrides older copies.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Entry {
    /// Orders changes to the entry: a time in milliseconds that rises with each change, then the id of the member that
    /// received the change.
    version: (i64, u64),
    /// The limits, kept as JSON so that keys added by newer releases are preserved.
    limits: Map<String, Value>,
}

type Entries = BTreeMap<String, Entry>;

/// The JSON form of a request, a response and the saved file.
#[derive(Default, Serialize, Deserialize)]
struct Message {
    founder: Option<MemberId>,
    /// A hash of the versions of all the sender's entries.
    digest: u64,
    /// The entries being sent. A response has none if the requester's digest equals the responder's.
    entries: Entries,
}

#[derive(Default)]
struct State {
    entries: Entries,
    digest: u64,
    compiled: HashMap<String, Arc<ExtendedLimits>>,
}

/// This process's copy of the ring's extended limits.
pub(crate) struct SharedLimits {
    state: RwLock<State>,
    /// The digest of the entries that were last saved to the file.
    saved: Mutex<u64>,
    /// The file in which the entries are saved. `None` in a process that only follows the ring.
    path: Option<PathBuf>,
    env: Env,
}

impl SharedLimits {
    pub(crate) fn open(path: Option<PathBuf>, env: &Env) -> Self {
        let shared = Self {
            state: RwLock::default(),
            saved: Mutex::new(0),
            path,
            env: env.clone(),
        };
        if let Some(path) = &shared.path {
            let read = || match env.fs.read(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => anyhow::Ok(Message::default()),
                bytes => Ok(serde_json::from_slice(&bytes?)?),
            };
            match read() {
                Ok(stored) => shared.merge(stored.entries),
                Err(error) => {
                    tracing::error!(%error, path = %path.display(), "cannot read the ring's limits; fetching them from other members")
                }
            }
        }
        *shared.saved.lock() = shared.state.read().digest;
        shared
    }

    /// Returns the tenant's own entry and the default entry, in that order.
    pub(crate) fn of(&self, tenant: &Tenant) -> [Option<Arc<ExtendedLimits>>; 2] {
        let state = self.state.read();
        [tenant.as_str(), DEFAULT].map(|key| state.compiled.get(key).cloned())
    }

    /// Adds the limits to the JSON form of a ring document.
    pub(crate) fn add_to(&self, document: &mut Value) {
        for (tenant, entry) in &self.state.read().entries {
            for (key, value) in &entry.limits {
                match tenant.as_str() {
                    DEFAULT => document["limits"][key] = value.clone(),
                    tenant => document["tenants"][tenant][key] = value.clone(),
                }
            }
        }
    }

    /// Fails if replacing the entry `key` with `spec` would exceed the total size limit. Clearing an entry is always
    /// allowed.
    pub(crate) fn check_room(&self, key: &str, spec: &Spec) -> anyhow::Result<()> {
        let state = self.state.read();
        let others = state.entries.iter().filter(|(other, _)| *other != key);
        let bytes = to_json(&others.collect::<Vec<_>>()).len() + to_json(spec).len();
        ensure!(
            bytes <= BYTES_MAX || *spec == Spec::default(),
            "the ring stores at most {BYTES_MAX} bytes of query and selector limits"
        );
        Ok(())
    }

    /// Replaces the entry `key` and sends it to `members`. Returns the addresses of those that did not store it.
    pub(crate) async fn set(
        &self,
        (key, spec): (&str, &Spec),
        author: MemberId,
        members: Members<'_>,
    ) -> anyhow::Result<Vec<String>> {
        let before = self.state.read().entries.get(key).map(|entry| entry.version.0);
        if before.is_none() && *spec == Spec::default() {
            return Ok(Vec::new());
        }
        let at = self.env.clock.now().max(before.unwrap_or(0).saturating_add(1));
        let entry = Entry {
            version: (at, author.get()),
            limits: spec.to_json(),
        };
        let entries = Entries::from([(key.to_owned(), entry)]);
        self.merge(entries.clone());
        let saved = self.save();
        let silent = self.exchange(members, entries).await;
        saved.map(|()| silent)
    }

    /// Fetches the entries of `members`.
    pub(crate) async fn fetch(&self, members: Members<'_>) {
        self.exchange(members, Entries::new()).await;
    }

    /// Polls the members for their entries in round-robin order. Never returns.
    pub(crate) async fn follow(&self, peers: &dyn Peers, own: Option<MemberId>, document: impl Fn() -> Arc<Document>) {
        for round in 0_usize.. {
            let document = document();
            let mut members = Members::of(&document, own, Some(peers));
            if !members.addresses.is_empty() {
                members.addresses = vec![members.addresses.swap_remove(round % members.addresses.len())];
                self.fetch(members).await;
            }
            // Poll faster until the ring is known, which is normally just after startup.
            let pause = POLL_INTERVAL / if document.epoch == 0 { 10 } else { 1 };
            self.env.clock.sleep(pause).await;
        }
    }

    /// Handles a peer's request. The response is empty if the request is invalid or cannot be stored.
    pub(crate) fn respond(&self, request: &[u8], founder: Option<MemberId>) -> Bytes {
        let request = serde_json::from_slice::<Message>(request).ok();
        let Some(request) = request.filter(|request| request.founder == founder) else {
            return Bytes::new();
        };
        if !request.entries.is_empty() {
            self.merge(request.entries);
            if self.save().is_err() {
                return Bytes::new();
            }
        }
        to_json(&self.message(founder, Some(request.digest))).into()
    }

    /// Builds a message with all entries, or with none if the recipient's `digest` shows that it already has them.
    fn message(&self, founder: Option<MemberId>, digest: Option<u64>) -> Message {
        let state = self.state.read();
        let entries = (digest != Some(state.digest)).then(|| state.entries.clone());
        Message {
            founder,
            digest: state.digest,
            entries: entries.unwrap_or_default(),
        }
    }

    /// Sends `entries` to `members` and merges their responses. Returns the addresses that did not respond validly.
    async fn exchange(&self, members: Members<'_>, entries: Entries) -> Vec<String> {
        let Some(peers) = members.peers else {
            return members.addresses;
        };
        let (founder, digest) = (members.founder, self.state.read().digest);
        let message = Message {
            founder,
            digest,
            entries,
        };
        let request = Bytes::from([PREFIX, &to_json(&message)].concat());
        let addresses = members.addresses.iter();
        let requests = addresses.map(|address| peer::request(peers, address, request.clone(), TIMEOUT, &self.env));
        let responses = join_all(requests).await;
        let mut silent = Vec::new();
        for (address, response) in members.addresses.into_iter().zip(responses) {
            match response
                .ok()
                .and_then(|bytes| serde_json::from_slice::<Message>(&bytes).ok())
            {
                Some(response) if response.founder == founder => self.merge(response.entries),
                _ => silent.push(address),
            }
        }
        if let Err(error) = self.save() {
            tracing::debug!("{error:#}; retrying at the next poll");
        }
        silent
    }

    fn merge(&self, entries: Entries) {
        for (key, entry) in entries {
            let is_newer = |state: &State| state.entries.get(&key).is_none_or(|own| own.version < entry.version);
            if !is_newer(&self.state.read()) {
                continue;
            }
            let spec = serde_json::from_value(entry.limits.clone().into());
            let compiled = spec.map_err(anyhow::Error::from).and_then(ExtendedLimits::new);
            let mut state = self.state.write();
            if !is_newer(&state) {
                continue;
            }
            match compiled {
                Ok(limits) => drop(state.compiled.insert(key.clone(), Arc::new(limits))),
                Err(error) => tracing::error!(tenant = key, "cannot apply the ring's limits: {error:#}"),
            }
            let hash = |entry: &Entry| xxhash_rust::xxh3::xxh3_64(&to_json(&(&key, entry.version)));
            state.digest ^= hash(&entry) ^ state.entries.get(&key).map_or(0, hash);
            state.entries.insert(key, entry);
        }
    }

    /// Writes the file if the entries changed since the last save. That is rare, because only operators change limits.
    fn save(&self) -> anyhow::Result<()> {
        let Some(path) = &self.path else { return Ok(()) };
        let mut saved = self.saved.lock();
        let message = self.message(None, Some(*saved));
        if message.digest != *saved {
            storage::file::replace(&*self.env.fs, path, &to_json(&message))
                .with_context(|| format!("write {}", path.display()))?;
            *saved = message.digest;
        }
        Ok(())
    }
}

/// The members to contact.
pub(crate) struct Members<'a> {
    peers: Option<&'a dyn Peers>,
    founder: Option<MemberId>,
    addresses: Vec<String>,
}

impl<'a> Members<'a> {
    /// Returns all members of `document` that are not GONE, other than `except`.
    pub(crate) fn of(document: &Document, except: Option<MemberId>, peers: Option<&'a dyn Peers>) -> Self {
        let members = document.present().filter(|member| Some(member.id) != except);
        Self {
            peers,
            founder: document.founder,
            addresses: members.map(|member| member.address.clone()).collect(),
        }
    }
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("limits hold only plain values")
}
