//! openraft's storage: the log, the vote, and the state machine that holds the ring document.
//!
//! openraft serialises its writes. Each write is durable before the call returns or its callback runs. Writes block, so
//! they run through `Spawn::blocking`; reads are small and run inline. The document is stored on every change, so
//! startup needs no replay. A snapshot is a document plus its log position.

use crate::{
    disk::{self, Disk, DiskError},
    document::{Command, DOCUMENT_BYTES_MAX, Document, DocumentError},
    member::MemberId,
    sections::{Proposal, Replicated, Sections},
};
use model::env::{Rng, Spawn};
use openraft::{
    BasicNode, CommittedLeaderId, Entry, EntryPayload, ErrorSubject, ErrorVerb, LogId, LogState, RaftLogReader,
    RaftSnapshotBuilder, Snapshot, SnapshotMeta, StorageError, StorageIOError, StoredMembership, Vote,
    storage::{LogFlushed, RaftLogStorage, RaftStateMachine},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    io::Cursor,
    ops::{Bound, RangeBounds},
    path::Path,
    sync::Arc,
};
use tokio::sync::watch;

openraft::declare_raft_types!(
    /// openraft's type configuration. Log entries are proposals, and applying one yields the resulting epoch or an
    /// error.
    pub(crate) RaftTypes:
        D = Proposal,
        R = Result<u64, DocumentError>,
        NodeId = MemberId,
        Node = BasicNode,
);

type Membership = StoredMembership<MemberId, BasicNode>;

/// Maximum size of one database value, in bytes. sled would store larger values in separate files.
const VALUE_BYTES_MAX: usize = 128 << 10;

/// The last log entry and membership applied to the document.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Applied {
    log_id: Option<LogId<MemberId>>,
    membership: Membership,
}

/// The database and the spawner for its blocking operations.
#[derive(Clone)]
struct Handle {
    disk: Arc<Disk>,
    spawn: Arc<dyn Spawn>,
}

/// Storage for the Raft log and vote.
#[derive(Clone)]
pub(crate) struct LogStore(Handle);

/// The Raft state machine: the document after all applied entries.
pub(crate) struct DocumentStore {
    handle: Handle,
    applied: Applied,
    published: watch::Sender<Arc<Document>>,
    sections: watch::Sender<Arc<Sections>>,
}

/// Builds a snapshot of the document as of the builder's creation.
pub(crate) struct SnapshotBuilder {
    handle: Handle,
    applied: Applied,
    state: Replicated,
}

/// The result of [`open`].
pub(crate) struct Opened {
    /// This member's id.
    pub(crate) id: MemberId,
    pub(crate) log: LogStore,
    pub(crate) documents: DocumentStore,
    /// A subscription to the applied document.
    pub(crate) published: watch::Receiver<Arc<Document>>,
}

/// Opens a member's store. Assigns a random id on first use.
pub(crate) async fn open(path: &Path, spawn: Arc<dyn Spawn>, rng: &dyn Rng) -> Result<Opened, DiskError> {
    let fresh = MemberId::from_random(rng.next_u64());
    let path = path.to_owned();
    let (disk, id, applied, state) = blocking(&*spawn, move || {
        let disk = Disk::open(&path)?;
        let id = disk.identity(fresh)?;
        let applied = disk.get("applied")?.unwrap_or_default();
        let state = disk.get_document("document")?.unwrap_or_default();
        Ok((disk, id, applied, state))
    })
    .await?;
    let handle = Handle {
        disk: Arc::new(disk),
        spawn,
    };
    let (sender, published) = watch::channel(state.document);
    let documents = DocumentStore {
        handle: handle.clone(),
        applied,
        published: sender,
        sections: watch::Sender::new(state.sections),
    };
    Ok(Opened {
        id,
        log: LogStore(handle),
        documents,
        published,
    })
}

impl DocumentStore {
    /// Publishes the current and all later states on these channels, which outlive this store.
    pub(crate) fn publish_on(
        &mut self,
        document: watch::Sender<Arc<Document>>,
        sections: watch::Sender<Arc<Sections>>,
    ) {
        let state = self.state();
        (self.published, self.sections) = (document, sections);
        self.publish(state);
    }

    fn state(&self) -> Replicated {
        Replicated {
            document: Arc::clone(&self.published.borrow()),
            sections: Arc::clone(&self.sections.borrow()),
        }
    }

    fn publish(&self, Replicated { document, sections }: Replicated) {
        self.sections
            .send_if_modified(|published| std::mem::replace(published, sections) != *published);
        self.published
            .send_if_modified(|published| std::mem::replace(published, document) != *published);
    }
}

/// Whether the disk is too full for [`open`].
pub(crate) async fn is_full(path: &Path, spawn: &dyn Spawn) -> bool {
    let path = path.to_owned();
    blocking(spawn, move || Ok(disk::is_full(&path))).await.unwrap_or(false)
}

/// Reads the id and the document of a member without writing to its disk.
pub async fn peek(path: &Path, spawn: &dyn Spawn, rng: &dyn Rng) -> Result<(MemberId, Arc<Document>), DiskError> {
    let (path, name) = (path.to_owned(), format!("narthex-ring-{:016x}", rng.next_u64()));
    let read = |disk: &Disk| {
        let id = disk
            .get("id")?
            .ok_or_else(|| disk.malformed("no id", "this directory never belonged to a member"))?;
        Ok((id, disk.get_document("document")?.unwrap_or_default().document))
    };
    blocking(spawn, move || disk::read_copy(&path, &name, read)).await
}

/// Makes this member the only voter by editing its closed database, so that it can lead after the other voters are
/// lost. Its uncommitted entries become committed. Surviving members follow it and discard entries that it lacks.
pub(crate) async fn make_sole_voter(path: &Path, spawn: &dyn Spawn) -> Result<MemberId, DiskError> {
    let path = path.to_owned();
    blocking(spawn, move || {
        let disk = Disk::open(&path)?;
        let Some(id) = disk.get::<MemberId>("id")? else {
            return Err(disk.malformed("no id", "this directory never belonged to a member"));
        };
        let applied: Applied = disk.get("applied")?.unwrap_or_default();
        let last = disk.last_log_id()?.max(applied.log_id);
        let Some(last) = last else {
            return Err(disk.malformed("no log", "this node never belonged to a ring"));
        };
        let vote: Vote<MemberId> = disk.get("vote")?.unwrap_or_default();
        // Use a fresh term, higher than that of any entry committed without this member.
        let term = vote.leader_id().get_term().max(last.leader_id.get_term()) + TERMS_AHEAD;
        let nodes: BTreeMap<MemberId, BasicNode> = applied
            .membership
            .nodes()
            .map(|(id, node)| (*id, node.clone()))
            .collect();
        let nodes = if nodes.contains_key(&id) {
            nodes
        } else {
            BTreeMap::from([(id, BasicNode::default())])
        };
        let entry = Entry::<RaftTypes> {
            log_id: LogId::new(CommittedLeaderId::new(term, id), last.index + 1),
            payload: EntryPayload::Membership(openraft::Membership::new(vec![BTreeSet::from([id])], nodes)),
        };
        let value = serde_json::to_vec(&entry).map_err(|error| disk.malformed("a log entry", error))?;
        disk.log
            .insert(entry.log_id.index.to_be_bytes(), value)
            .map_err(|error| disk.error("write", error))?;
        disk.put("vote", &Vote::new(term, id))?;
        disk.sync()?;
        Ok(id)
    })
    .await
}

/// How far [`make_sole_voter`] advances the term, to pass any elections that the member missed.
const TERMS_AHEAD: u64 = 1_000_000;

/// Runs `work` on the blocking pool and returns its result.
async fn blocking<T: Send + 'static>(
    spawn: &dyn Spawn,
    work: impl FnOnce() -> Result<T, DiskError> + Send + 'static,
) -> Result<T, DiskError> {
    spawn.run_blocking("cluster-store", work).await.unwrap_or_else(|| {
        let error = std::io::Error::other("cancelled: the process is stopping");
        Err(DiskError::io("work on", "the ring database".as_ref(), error))
    })
}

impl Handle {
    /// Runs `work` on the blocking pool, then fsyncs the database.
    async fn write<T: Send + 'static>(
        &self,
        subject: ErrorSubject<MemberId>,
        work: impl FnOnce(&Disk) -> Result<T, DiskError> + Send + 'static,
    ) -> Result<T, StorageError<MemberId>> {
        let disk = Arc::clone(&self.disk);
        let work = move || {
            let result = work(&disk)?;
            disk.sync()?;
            Ok(result)
        };
        blocking(&*self.spawn, work)
            .await
            .map_err(|error| failed(subject, ErrorVerb::Write, &error))
    }
}

fn failed(subject: ErrorSubject<MemberId>, verb: ErrorVerb, error: &DiskError) -> StorageError<MemberId> {
    StorageIOError::new(subject, verb, openraft::AnyError::new(error)).into()
}

fn read_error(subject: ErrorSubject<MemberId>) -> impl Fn(DiskError) -> StorageError<MemberId> {
    move |error| failed(subject.clone(), ErrorVerb::Read, &error)
}

impl Disk {
    fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, DiskError> {
        let value = self.state.get(key).map_err(|error| self.error("read", error))?;
        value
            .map(|value| serde_json::from_slice(&value).map_err(|error| self.malformed(key, error)))
            .transpose()
    }

    fn put<T: Serialize>(&self, key: &str, value: &T) -> Result<(), DiskError> {
        let value = serde_json::to_vec(value).map_err(|error| self.malformed(key, error))?;
        self.state
            .insert(key, value)
            .map(drop)
            .map_err(|error| self.error("write", error))
    }

    fn identity(&self, fresh: MemberId) -> Result<MemberId, DiskError> {
        if let Some(id) = self.get::<u64>("id")? {
            return MemberId::new(id).ok_or_else(|| self.malformed("an id", id));
        }
        self.put("id", &fresh)?;
        self.sync()?;
        Ok(fresh)
    }

    /// Reads the document stored in chunks under `name`.
    fn get_document(&self, name: &str) -> Result<Option<Replicated>, DiskError> {
        let mut bytes = Vec::new();
        for chunk in self.state.scan_prefix(format!("{name}/")) {
            let (_, value) = chunk.map_err(|error| self.error("read", error))?;
            if bytes.len() + value.len() > DOCUMENT_BYTES_MAX {
                return Err(self.malformed(name, format!("more than {DOCUMENT_BYTES_MAX} bytes")));
            }
            bytes.extend_from_slice(&value);
        }
        if bytes.is_empty() {
            return Ok(None);
        }
        Replicated::from_json(&bytes)
            .map(Some)
            .map_err(|error| self.malformed(name, error))
    }

    /// Adds to `batch` the operations that replace the document stored under `name`.
    fn replace_document(&self, batch: &mut sled::Batch, name: &str, json: &[u8]) -> Result<(), DiskError> {
        for key in self.state.scan_prefix(format!("{name}/")).keys() {
            batch.remove(key.map_err(|error| self.error("read", error))?);
        }
        for (number, chunk) in json.chunks(VALUE_BYTES_MAX).enumerate() {
            batch.insert(format!("{name}/{number:06}").as_bytes(), chunk);
        }
        Ok(())
    }

    /// Writes several state values and documents in one atomic batch.
    fn write_state<T: Serialize>(&self, values: &[(&str, &T)], documents: &[(&str, &[u8])]) -> Result<(), DiskError> {
        let mut batch = sled::Batch::default();
        for (key, value) in values {
            batch.insert(
                *key,
                serde_json::to_vec(value).map_err(|error| self.malformed(*key, error))?,
            );
        }
        for (name, json) in documents {
            self.replace_document(&mut batch, name, json)?;
        }
        self.state
            .apply_batch(batch)
            .map_err(|error| self.error("write", error))
    }

    fn entry(&self, value: &[u8]) -> Result<Entry<RaftTypes>, DiskError> {
        serde_json::from_slice(value).map_err(|error| {
            let why = format!("{error} (upgrade this node to read entries of a newer version)");
            self.malformed("a log entry", why)
        })
    }

    /// Returns the id of the last log entry, or of the last purged entry if the log is empty.
    fn last_log_id(&self) -> Result<Option<LogId<MemberId>>, DiskError> {
        match self.log.last().map_err(|error| self.error("read", error))? {
            Some((_, value)) => Ok(Some(self.entry(&value)?.log_id)),
            None => self.get("purged"),
        }
    }

    /// Removes the log entries in a range.
    fn remove_entries(&self, range: impl RangeBounds<[u8; 8]>) -> Result<(), DiskError> {
        let mut batch = sled::Batch::default();
        for key in self.log.range(range).keys() {
            batch.remove(key.map_err(|error| self.error("read", error))?);
        }
        self.log.apply_batch(batch).map_err(|error| self.error("write", error))
    }
}

impl RaftLogReader<RaftTypes> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry<RaftTypes>>, StorageError<MemberId>> {
        let disk = &self.0.disk;
        let bound = |bound: Bound<&u64>| bound.map(|index| index.to_be_bytes());
        let mut entries = Vec::new();
        for item in disk
            .log
            .range::<[u8; 8], _>((bound(range.start_bound()), bound(range.end_bound())))
        {
            let entry = item
                .map_err(|error| disk.error("read", error))
                .and_then(|(_, value)| disk.entry(&value));
            entries.push(entry.map_err(read_error(ErrorSubject::Logs))?);
        }
        Ok(entries)
    }
}

impl RaftLogStorage<RaftTypes> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<RaftTypes>, StorageError<MemberId>> {
        let disk = &self.0.disk;
        let read = || -> Result<_, DiskError> {
            Ok(LogState {
                last_purged_log_id: disk.get("purged")?,
                last_log_id: disk.last_log_id()?,
            })
        };
        read().map_err(read_error(ErrorSubject::Logs))
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<MemberId>) -> Result<(), StorageError<MemberId>> {
        let vote = *vote;
        self.0
            .write(ErrorSubject::Vote, move |disk| disk.put("vote", &vote))
            .await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<MemberId>>, StorageError<MemberId>> {
        self.0.disk.get("vote").map_err(read_error(ErrorSubject::Vote))
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<RaftTypes>) -> Result<(), StorageError<MemberId>>
    where
        I: IntoIterator<Item = Entry<RaftTypes>> + Send,
    {
        let entries: Vec<Entry<RaftTypes>> = entries.into_iter().collect();
        let written = self.0.write(ErrorSubject::Logs, move |disk| {
            let mut batch = sled::Batch::default();
            for entry in entries {
                let value = serde_json::to_vec(&entry).map_err(|error| disk.malformed("a log entry", error))?;
                batch.insert(&entry.log_id.index.to_be_bytes(), value);
            }
            disk.log
                .apply_batch(batch)
                .map_err(|error| disk.error("append to the log in", error))
        });
        written.await?;
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId<MemberId>) -> Result<(), StorageError<MemberId>> {
        let first = log_id.index.to_be_bytes();
        self.0
            .write(ErrorSubject::Log(log_id), move |disk| disk.remove_entries(first..))
            .await
    }

    async fn purge(&mut self, log_id: LogId<MemberId>) -> Result<(), StorageError<MemberId>> {
        // Persist the purge marker before deleting entries, so that a crash never leaves an unexplained gap at the
        // start of the log.
        self.0
            .write(ErrorSubject::Log(log_id), move |disk| disk.put("purged", &log_id))
            .await?;
        let last = log_id.index.to_be_bytes();
        self.0
            .write(ErrorSubject::Log(log_id), move |disk| disk.remove_entries(..=last))
            .await
    }
}

impl RaftStateMachine<RaftTypes> for DocumentStore {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId<MemberId>>, Membership), StorageError<MemberId>> {
        Ok((self.applied.log_id, self.applied.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Result<u64, DocumentError>>, StorageError<MemberId>>
    where
        I: IntoIterator<Item = Entry<RaftTypes>> + Send,
        I::IntoIter: Send,
    {
        let mut state = self.state();
        let mut applied = self.applied.clone();
        let mut results = Vec::new();
        for entry in entries {
            applied.log_id = Some(entry.log_id);
            results.push(match entry.payload {
                EntryPayload::Blank => Ok(state.document.epoch),
                EntryPayload::Membership(membership) => {
                    applied.membership = StoredMembership::new(Some(entry.log_id), membership);
                    Ok(state.document.epoch)
                }
                EntryPayload::Normal(proposal) => state.apply(proposal),
            });
        }
        let json = (state != self.state()).then(|| state.to_json());
        let stored = applied.clone();
        let write = self.handle.write(ErrorSubject::StateMachine, move |disk| {
            let documents = json.as_deref().map(|json| ("document", json));
            disk.write_state(&[("applied", &stored)], documents.as_slice())
        });
        write.await?;
        self.applied = applied;
        // Publish only after the write is durable, so that a document that was acted on survives a crash.
        self.publish(state);
        Ok(results)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            handle: self.handle.clone(),
            applied: self.applied.clone(),
            state: self.state(),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, StorageError<MemberId>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<MemberId, BasicNode>,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError<MemberId>> {
        let json = snapshot.into_inner();
        let state = Replicated::from_json(&json).map_err(|error| {
            let error = self.handle.disk.malformed("a snapshot from the leader", error);
            failed(ErrorSubject::Snapshot(Some(meta.signature())), ErrorVerb::Read, &error)
        })?;
        let applied = Applied {
            log_id: meta.last_log_id,
            membership: meta.last_membership.clone(),
        };
        let (stored, meta) = (applied.clone(), meta.clone());
        let write = self.handle.write(ErrorSubject::StateMachine, move |disk| {
            disk.write_state(&[("applied", &stored)], &[("document", &json)])?;
            disk.write_state(&[("snapshot", &meta)], &[("snapshot", &json)])
        });
        write.await?;
        self.applied = applied;
        self.publish(state);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<RaftTypes>>, StorageError<MemberId>> {
        let disk = &self.handle.disk;
        let read = || -> Result<_, DiskError> {
            let Some(meta) = disk.get("snapshot")? else {
                return Ok(None);
            };
            let Some(document) = disk.get_document("snapshot")? else {
                return Ok(None);
            };
            Ok(Some(Snapshot {
                meta,
                snapshot: Box::new(Cursor::new(document.to_json())),
            }))
        };
        read().map_err(read_error(ErrorSubject::Snapshot(None)))
    }
}

impl RaftSnapshotBuilder<RaftTypes> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<RaftTypes>, StorageError<MemberId>> {
        let position = self
            .applied
            .log_id
            .map_or_else(|| "start".into(), |log_id| log_id.to_string());
        let meta = SnapshotMeta {
            last_log_id: self.applied.log_id,
            last_membership: self.applied.membership.clone(),
            snapshot_id: format!("{}-{position}", self.state.document.epoch),
        };
        let json = self.state.to_json();
        let (stored, bytes) = (meta.clone(), json.clone());
        let write = self
            .handle
            .write(ErrorSubject::Snapshot(Some(meta.signature())), move |disk| {
                disk.write_state(&[("snapshot", &stored)], &[("snapshot", &bytes)])
            });
        write.await?;
        Ok(Snapshot {
            meta,
            snapshot: Box::new(Cursor::new(json)),
        })
    }
}

openraft::declare_raft_types!(
    #[doc(hidden)]
    pub TypeConfig: D = Command, R = Result<u64, DocumentError>, NodeId = MemberId, Node = BasicNode,
);

#[cfg(test)]
mod tests;
