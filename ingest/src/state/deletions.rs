//! The deletions that this node has applied, with the undo blocks of those that can be cancelled.
//!
//! ```text
//! deletions/since            the time before which a deletion without a record does not count as missed
//! deletions/<id>.json        the record of one deletion, always replaced as a whole
//! deletions/<id>/<ULID>/     an undo block; it is valid only once the record lists it
//! ```

use crate::lock::Mutex;
use model::{
    env::Fs,
    label::Labels,
    time::{TimeRange, Timestamp},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};
use storage::{
    bucket::{Corrections, DeletionRequest, DeletionState},
    file,
    file::if_exists,
};
use ulid::Ulid;

const SINCE_FILE: &str = "since";

/// A node's stored record of one deletion: the request, its state and its undo blocks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DeletionRecord {
    /// The deletion request, without its list of blocks.
    pub request: DeletionRequest,
    /// The deletion's state as far as this node knows.
    pub state: DeletionState,
    /// Whether the samples are gone from the head and the local blocks.
    pub is_applied: bool,
    /// If this node applied the deletion late, the local blocks whose uploaded copies may not be covered by the
    /// deletion request in the bucket. `None` if the deletion was applied in time, or once those blocks have been
    /// checked.
    pub uncovered: Option<BTreeSet<Ulid>>,
    /// While a cancellation is in progress, the samples written since the deletion, which take precedence over restored
    /// ones.
    pub corrections: Corrections,
    /// For a purge, the replaced local blocks of which the bucket may have an interrupted upload.
    #[serde(default)]
    pub uploads: BTreeSet<Ulid>,
    /// For a purge, the blocks in the data directory that may hold the data and that only the operator may remove.
    #[serde(default)]
    pub(crate) left: Vec<PathBuf>,
    /// The sequence number assigned when this deletion was last applied. All deletions share one counter.
    pub(crate) sequence: u64,
    /// The time range and the visible external labels with which the deletion was last applied.
    pub(crate) range: (Timestamp, Timestamp),
    pub(crate) visible: Vec<(String, String)>,
    /// The id of each undo block, with the value that `sequence` had when the block's samples were deleted.
    pub(crate) undo: Vec<(Ulid, u64)>,
}

impl DeletionRecord {
    pub(crate) fn new(request: &DeletionRequest, state: DeletionState) -> Self {
        Self {
            request: request.without_blocks(),
            state,
            is_applied: false,
            uncovered: None,
            corrections: Corrections::default(),
            uploads: BTreeSet::new(),
            left: Vec::new(),
            sequence: 0,
            range: (0, -1),
            visible: Vec::new(),
            undo: Vec::new(),
        }
    }

    /// Whether this node holds a copy of deleted samples.
    pub fn has_undo(&self) -> bool {
        !self.undo.is_empty()
    }

    /// The blocks that a purge has left in the data directory `dir`, and that still exist.
    pub(crate) fn still_left(&self, fs: &dyn Fs, dir: &Path) -> Vec<PathBuf> {
        let left = self.left.iter().map(|block| dir.join(block));
        left.filter(|block| !matches!(if_exists(fs.list(block)), Ok(None)))
            .collect()
    }

    pub(crate) fn range(&self) -> TimeRange {
        TimeRange::new(self.range.0, self.range.1)
    }

    pub(crate) fn visible(&self) -> Labels {
        let pairs = self.visible.iter();
        pairs.fold(Labels::empty(), |labels, (name, value)| labels.with(name, value))
    }
}

/// The deletion records of a data directory. Only the holder of the maintenance lock changes them.
pub(crate) struct DeletionLog {
    fs: Arc<dyn Fs>,
    folder: PathBuf,
    records: Mutex<BTreeMap<Ulid, Arc<DeletionRecord>>>,
    since: Mutex<Option<Timestamp>>,
    /// The id, tenant and time range of each missed deletion or cancellation that cannot be applied.
    pub(crate) unapplied: Mutex<Vec<(Ulid, String, TimeRange)>>,
}

impl DeletionLog {
    /// Reads the deletion records in `folder`, and removes undo blocks that no record names, which a crash can leave
    /// behind.
    pub(crate) fn open(fs: Arc<dyn Fs>, folder: PathBuf) -> io::Result<Self> {
        let entries = if_exists(fs.list(&folder))?.unwrap_or_default();
        let since = fs.read(&folder.join(SINCE_FILE)).ok();
        let log = Self {
            since: Mutex::new(since.and_then(|bytes| String::from_utf8_lossy(&bytes).trim().parse().ok())),
            records: Mutex::default(),
            unapplied: Mutex::default(),
            fs,
            folder,
        };
        let ids = entries.iter().map(|entry| entry.name.trim_end_matches(".json"));
        for id in BTreeSet::from_iter(ids.filter_map(|id| Ulid::from_string(id).ok())) {
            let path = log.path(id);
            match log.fs.read(&path).map(|bytes| serde_json::from_slice(&bytes)) {
                Ok(Ok(record)) => drop(log.records.lock().insert(id, Arc::new(record))),
                Ok(Err(error)) => {
                    tracing::error!(path = %path.display(), %error, "cannot read a deletion record; it cannot be cancelled here");
                    continue;
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
            if let Err(error) = log.sweep(id) {
                tracing::warn!(deletion = %id, %error, "cannot remove unused undo blocks");
            }
        }
        Ok(log)
    }

    fn path(&self, id: Ulid) -> PathBuf {
        self.folder.join(format!("{id}.json"))
    }

    /// The directory of a deletion's undo blocks.
    pub(crate) fn undo_dir(&self, id: Ulid) -> PathBuf {
        self.folder.join(id.to_string())
    }

    /// Creates the directory of a deletion's undo blocks and syncs its parent.
    pub(crate) fn create_undo_dir(&self, id: Ulid) -> io::Result<PathBuf> {
        self.create_folder()?;
        self.fs.create_dir(&self.undo_dir(id))?;
        self.fs.sync_dir(&self.folder)?;
        Ok(self.undo_dir(id))
    }

    fn create_folder(&self) -> io::Result<()> {
        self.fs.create_dir(&self.folder)?;
        self.folder.parent().map_or(Ok(()), |dir| self.fs.sync_dir(dir))
    }

    pub(crate) fn get(&self, id: Ulid) -> Option<DeletionRecord> {
        self.records.lock().get(&id).map(|record| (**record).clone())
    }

    /// All records, oldest first.
    pub(crate) fn all(&self) -> Vec<Arc<DeletionRecord>> {
        self.records.lock().values().cloned().collect()
    }

    pub(crate) fn next_sequence(&self) -> u64 {
        let records = self.records.lock();
        records.values().map(|record| record.sequence).max().unwrap_or(0) + 1
    }

    /// Stores a record durably, and then removes the undo blocks that it does not name.
    pub(crate) fn save(&self, record: DeletionRecord) -> io::Result<()> {
        let id = record.request.id();
        self.create_folder()?;
        file::replace(&*self.fs, &self.path(id), &serde_json::to_vec(&record)?)?;
        self.records.lock().insert(id, Arc::new(record));
        self.sweep(id)
    }

    /// Removes from a deletion's undo directory the blocks that the deletion's record does not list.
    pub(crate) fn sweep(&self, id: Ulid) -> io::Result<()> {
        let dir = self.undo_dir(id);
        let entries = match self.fs.list(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        let undo = self.records.lock().get(&id).map(|record| record.undo.clone());
        let named = BTreeSet::from_iter(undo.into_iter().flatten().map(|(ulid, _)| ulid.to_string()));
        if named.is_empty() {
            self.fs.remove_dir(&dir)?;
            return self.fs.sync_dir(&self.folder);
        }
        for entry in entries.iter().filter(|entry| !named.contains(&entry.name)) {
            self.fs.remove_dir(&dir.join(&entry.name))?;
        }
        self.fs.sync_dir(&dir)
    }

    /// Removes the record of a deletion that has no undo block.
    pub(crate) fn remove(&self, id: Ulid) -> io::Result<()> {
        if_exists(self.fs.remove_file(&self.path(id)))?;
        self.records.lock().remove(&id);
        self.fs.sync_dir(&self.folder)
    }

    /// Returns the time since which this node tracks deletions. A deletion requested since then counts as missed if the
    /// node has no record of it.
    pub(crate) fn since(&self) -> Option<Timestamp> {
        *self.since.lock()
    }

    /// Raises [`Self::since`] to at least `at`. The value in memory is raised even if writing it to disk fails.
    pub(crate) fn raise_since(&self, at: Timestamp) -> io::Result<()> {
        let at = self.since().map_or(at, |since| since.max(at));
        *self.since.lock() = Some(at);
        self.create_folder()?;
        file::replace(&*self.fs, &self.folder.join(SINCE_FILE), format!("{at}\n").as_bytes())
    }
}
