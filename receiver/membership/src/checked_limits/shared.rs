//! This process's copy of the limits that a consensus ring keeps in a section of its document.
//!
//! Each tenant's entry has a version, and the highest wins, whether it comes from the ring document's section or from
//! a peer. Peers are the source for processes outside the Raft group, and for members without a leader.

use super::CheckedLimits;
use anyhow::{Context, ensure};
use cluster::{
    document::Document,
    limits::Limits,
    member::MemberId,
    sections::{self, EDITS_BYTES_MAX, Edit, Sections, Version},
};
use futures::future::join_all;
use model::{env::Env, tenant::Tenant};
use proto::peer::{Client, Method, Topic};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::{
    collections::{BTreeMap, HashMap},
    io::ErrorKind,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};
use tracing_mutex::parkinglot::{Mutex, RwLock};

/// The name of the section in the ring document.
pub(crate) const SECTION: &str = "limits";

/// The key of the default entry; no tenant has this id.
pub(crate) const DEFAULT: &str = "";

pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum total size of all entries as JSON, in bytes.
const BYTES_MAX: usize = 4 << 20;

/// The limits of one tenant. A cleared entry is kept with no keys, so that its version overrides older copies.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Entry {
    version: Version,
    /// The limits, kept as JSON so that keys added by newer releases are preserved.
    limits: Map<String, Value>,
}

type Entries = BTreeMap<String, Entry>;

/// The JSON form of a request, a response and the saved file.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Message {
    founder: Option<MemberId>,
    /// A hash of the versions of all the sender's entries.
    digest: u64,
    /// The entries being sent. A response has none if the requester's digest equals the responder's.
    entries: Entries,
}

impl Topic for Message {
    const NAME: &'static str = "limits";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(POLL_INTERVAL).periodic();
    type Reply = Self;
}

#[derive(Default)]
struct State {
    entries: Entries,
    digest: u64,
    compiled: HashMap<String, Arc<CheckedLimits>>,
}

/// This process's copy of the section.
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
        let mut shared = Self {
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
        *shared.saved.get_mut() = shared.state.get_mut().digest;
        shared
    }

    /// Returns the tenant's own entry and the default entry, in that order.
    pub(crate) fn of(&self, tenant: &Tenant) -> [Option<Arc<CheckedLimits>>; 2] {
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
    pub(crate) fn check_room(&self, key: &str, spec: &Limits) -> anyhow::Result<()> {
        let state = self.state.read();
        let others = state.entries.iter().filter(|(other, _)| *other != key);
        let bytes = to_json(&others.collect::<Vec<_>>()).len() + to_json(spec).len();
        ensure!(
            bytes <= BYTES_MAX || spec.is_empty(),
            "the ring stores at most {BYTES_MAX} bytes of query and selector limits"
        );
        Ok(())
    }

    /// Returns the version for a change of the entry `key`, which is higher than the known one.
    pub(crate) fn next_version(&self, key: &str, author: MemberId) -> Version {
        let after = self.version(key).map_or(0, |(at, _)| at.saturating_add(1));
        (self.env.clock.now().max(after), author.get())
    }

    /// Whether `spec` clears an entry that does not exist.
    pub(crate) fn stays_unset(&self, key: &str, spec: &Limits) -> bool {
        self.version(key).is_none() && spec.is_empty()
    }

    fn version(&self, key: &str) -> Option<Version> {
        self.state.read().entries.get(key).map(|entry| entry.version)
    }

    /// Replaces the entry `key` and sends it to `members`. Returns the addresses of those that did not store it.
    pub(crate) async fn set(
        &self,
        (key, spec): (&str, &Limits),
        author: MemberId,
        members: Members<'_>,
    ) -> anyhow::Result<Vec<String>> {
        let (version, limits) = (self.next_version(key, author), to_map(spec));
        self.merge([(key.to_owned(), Entry { version, limits })].into());
        let saved = self.save();
        let silent = self.send(key, members).await;
        saved.map(|()| silent)
    }

    /// Sends the entry `key` to `members`. Returns the addresses of those that did not store it.
    pub(crate) async fn send(&self, key: &str, members: Members<'_>) -> Vec<String> {
        let entry = self.state.read().entries.get(key).cloned();
        let entries = Entries::from_iter(entry.map(|entry| (key.to_owned(), entry)));
        self.exchange(members, entries).await
    }

    /// Applies the entries of the ring document, except oversized ones, of which the document holds only the version.
    pub(crate) fn adopt(&self, sections: &Sections) {
        for (key, &sections::Entry { version, ref value, .. }) in sections.entries(SECTION) {
            if self.version(key) < Some(version)
                && let Some(limits) = value.as_object().cloned()
            {
                self.merge([(key.clone(), Entry { version, limits })].into());
            }
        }
        self.save_or_log();
    }

    /// Returns edits for the entries that the ring document lacks, as many as fit in one proposal. If an entry is too
    /// large for a proposal, its edit holds only the version.
    pub(crate) fn missing_from(&self, sections: &Sections) -> Vec<Edit> {
        let (mut edits, mut bytes) = (Vec::new(), 0);
        for (key, entry) in &self.state.read().entries {
            if sections.version(SECTION, key) < Some(entry.version) {
                let import = |value| Edit::import(SECTION, key, entry.version, value);
                let whole = Some(import(entry.limits.clone().into())).filter(|edit| edit.bytes() <= EDITS_BYTES_MAX);
                let edit = whole.unwrap_or_else(|| import(Value::Null));
                bytes += edit.bytes();
                if bytes > EDITS_BYTES_MAX {
                    break;
                }
                edits.push(edit);
            }
        }
        edits
    }

    /// Fetches the entries of `members`.
    pub(crate) async fn fetch(&self, members: Members<'_>) {
        self.exchange(members, Entries::new()).await;
    }

    /// Handles a peer's request.
    pub(crate) fn respond(&self, request: Message, founder: Option<MemberId>) -> Result<Message, String> {
        if request.founder != founder {
            return Err("it belongs to another ring".to_owned());
        }
        if !request.entries.is_empty() {
            self.merge(request.entries);
            self.save().map_err(|error| format!("{error:#}"))?;
        }
        Ok(self.message(founder, Some(request.digest)))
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
        let (founder, digest) = (members.founder, self.state.read().digest);
        let message = Message {
            founder,
            digest,
            entries,
        };
        let addresses = members.addresses.iter();
        let requests = addresses.map(|address| members.client.call(address, &message));
        let responses = join_all(requests).await;
        let mut silent = Vec::new();
        for (address, response) in members.addresses.into_iter().zip(responses) {
            match response {
                Ok(response) if response.founder == founder => self.merge(response.entries),
                _ => silent.push(address),
            }
        }
        self.save_or_log();
        silent
    }

    fn save_or_log(&self) {
        if let Err(error) = self.save() {
            tracing::debug!("{error:#}; retrying in the next round");
        }
    }

    fn merge(&self, entries: Entries) {
        for (key, entry) in entries {
            let is_newer = |state: &State| state.entries.get(&key).is_none_or(|own| own.version < entry.version);
            if !is_newer(&self.state.read()) {
                continue;
            }
            let spec = serde_json::from_value(entry.limits.clone().into());
            let compiled = spec.map_err(anyhow::Error::from).and_then(CheckedLimits::new);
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
    client: &'a Client,
    founder: Option<MemberId>,
    addresses: Vec<String>,
}

impl<'a> Members<'a> {
    /// Returns all members of `document` that are not GONE, other than `except`.
    pub(crate) fn of(document: &Document, except: Option<MemberId>, client: &'a Client) -> Self {
        let members = document.present().filter(|member| Some(member.id) != except);
        Self {
            client,
            founder: document.founder,
            addresses: members.map(|member| member.address.clone()).collect(),
        }
    }

    /// Keeps only the member whose turn it is in this round of polling.
    pub(crate) fn in_round(mut self, round: usize) -> Self {
        let index = round.checked_rem(self.addresses.len());
        self.addresses = Vec::from_iter(index.map(|index| self.addresses.swap_remove(index)));
        self
    }
}

pub(crate) fn to_map(limits: &Limits) -> Map<String, Value> {
    match serde_json::to_value(limits) {
        Ok(Value::Object(keys)) => keys,
        _ => unreachable!("a struct of plain values is a JSON object"),
    }
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("limits hold only plain values")
}
