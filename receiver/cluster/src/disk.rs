//! The sled database that stores a member's Raft log, vote and ring document.
//!
//! sled does its own file I/O, so this is the only local state that bypasses `model::env::Fs` and its fault injection.
//! This module works around five behaviours of sled:
//!
//! - `flush` writes to the kernel but does not make the data durable, so each flush is followed by an `fdatasync`.
//! - A large page goes into a file of its own under `blobs`, which sled never syncs, so each flush syncs the new ones.
//! - A damaged snapshot file (`snap.*`, only an optimisation) prevents opening, so it is quarantined and the log
//!   replayed.
//! - sled flushes on a background timer, which is disabled.
//! - Its threads can hold the file lock for a moment after the database is closed, so opening waits for the lock.

use model::error::peer_text::Foreign;
use std::{
    collections::BTreeSet,
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::Duration,
};
use tracing_mutex::parkinglot::Mutex;

/// Size of the page cache. The whole database fits unless the ring document is very large.
const CACHE_BYTES: u64 = 16 << 20;

/// The free space below which a disk counts as full: one segment of the database's log.
const PROBE_BYTES: usize = 512 << 10;

/// How often opening retries a locked database, and the delay before each retry.
const LOCK_RETRIES: u32 = 100;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Version of the key and value encoding.
const FORMAT: &[u8] = b"1";

/// An error that makes the database unusable.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// A sled operation failed.
    #[error("{verb} {}: {error}", path.display())]
    Sled {
        /// The operation that failed.
        verb: &'static str,
        /// The database directory.
        path: PathBuf,
        /// The underlying error.
        error: sled::Error,
    },
    /// An operation on one of the database's files or directories failed.
    #[error("{verb} {}: {error}", path.display())]
    Io {
        /// The operation that failed.
        verb: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        error: io::Error,
    },
    /// A stored value cannot be decoded.
    #[error("{} holds {what} that cannot be read: {why}; start this node with an empty ring directory to join again", path.display())]
    Malformed {
        /// The database directory.
        path: PathBuf,
        /// Description of the value.
        what: String,
        /// The decoding error.
        why: String,
    },
}

impl DiskError {
    pub(crate) fn io(verb: &'static str, path: &Path, error: io::Error) -> Self {
        let path = path.to_owned();
        Self::Io { verb, path, error }
    }
}

/// An open database, locked against other processes.
#[derive(Debug)]
pub(crate) struct Disk {
    path: PathBuf,
    /// Raft log entries, keyed by big-endian index.
    pub(crate) log: sled::Tree,
    /// All other state, keyed by name.
    pub(crate) state: sled::Tree,
    /// A second handle to sled's data file, used for `fdatasync`.
    file: std::fs::File,
    /// The files of large pages that are durable. sled writes each once.
    synced_blobs: Mutex<BTreeSet<PathBuf>>,
    database: sled::Db,
}

impl Disk {
    /// Opens the database in `path`, creating the directory if needed.
    pub(crate) fn open(path: &Path) -> Result<Self, DiskError> {
        std::fs::create_dir_all(path).map_err(|error| DiskError::io("create", path, error))?;
        let database = match open_database(path) {
            Err(sled::Error::Corruption { .. }) if quarantine_snapshots(path)? > 0 => open_database(path),
            other => other,
        };
        let sled = |verb| {
            move |error| DiskError::Sled {
                verb,
                path: path.to_owned(),
                error,
            }
        };
        let database = database.map_err(sled("open"))?;
        let log = database.open_tree("log").map_err(sled("open the log in"))?;
        let state = database.open_tree("state").map_err(sled("open the state in"))?;
        let file_path = path.join("db");
        let file = open_file(&file_path).map_err(|error| DiskError::io("open", &file_path, error))?;
        let disk = Self {
            path: path.to_owned(),
            log,
            state,
            file,
            synced_blobs: Mutex::default(),
            database,
        };
        disk.check_format()?;
        // Fsync the directory so that the file entries are durable too.
        open_file(path)
            .and_then(|folder| folder.sync_all())
            .map_err(|error| DiskError::io("sync", path, error))?;
        Ok(disk)
    }

    fn check_format(&self) -> Result<(), DiskError> {
        let stored = self.state.get("format").map_err(|error| self.error("read", error))?;
        match stored.as_deref() {
            None => {
                self.state
                    .insert("format", FORMAT)
                    .map_err(|error| self.error("write", error))?;
                self.sync()
            }
            Some(FORMAT) => Ok(()),
            Some(other) => Err(self.malformed("a format", String::from_utf8_lossy(other).into_owned())),
        }
    }

    /// Makes everything written so far durable.
    pub(crate) fn sync(&self) -> Result<(), DiskError> {
        self.database.flush().map_err(|error| self.error("flush", error))?;
        let blobs = self.path.join("blobs");
        (self.sync_blobs(&blobs)).map_err(|error| DiskError::io("sync", &blobs, error))?;
        let failed = |error| DiskError::io("sync", &self.path.join("db"), error);
        self.file.sync_data().map_err(failed)
    }

    fn sync_blobs(&self, dir: &Path) -> io::Result<()> {
        let mut synced = self.synced_blobs.lock();
        let present = std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
        let present = present.collect::<io::Result<BTreeSet<_>>>()?;
        for path in present.difference(&synced) {
            match open_file(path) {
                // sled has replaced the page meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                file => file?.sync_data()?,
            }
        }
        if !present.is_subset(&synced) {
            open_file(dir)?.sync_all()?;
        }
        *synced = present;
        Ok(())
    }

    pub(crate) fn error(&self, verb: &'static str, error: sled::Error) -> DiskError {
        DiskError::Sled {
            verb,
            path: self.path.clone(),
            error,
        }
    }

    pub(crate) fn malformed(&self, what: impl Into<String>, why: impl ToString) -> DiskError {
        DiskError::Malformed {
            path: self.path.clone(),
            what: what.into(),
            why: why.to_string(),
        }
    }
}

/// Returns whether the disk is too full to open the database, which writes a snapshot and begins a log segment.
#[expect(
    clippy::disallowed_methods,
    reason = "the database's directory, which does not go through Fs"
)]
pub(crate) fn is_full(path: &Path) -> bool {
    let probe = path.join("space.tmp");
    let written = std::fs::write(&probe, vec![1; PROBE_BYTES]);
    let _ = std::fs::remove_file(&probe);
    written.is_err_and(|error| matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
}

/// Runs `read` on a temporary copy of a database that cannot be opened in place. `name` names the copy's directory and
/// must be unique across processes.
pub(crate) fn read_copy<T>(
    path: &Path,
    name: &str,
    read: impl Fn(&Disk) -> Result<T, DiskError>,
) -> Result<T, DiskError> {
    let read_in = |temporary: PathBuf| {
        let copy = temporary.join(name);
        let failed = |error| DiskError::io("copy the ring database to", &copy, error);
        std::fs::DirBuilder::new().mode(0o700).create(&copy).map_err(failed)?;
        let result = copy_tree(path, &copy)
            .map_err(failed)
            .and_then(|()| read(&Disk::open(&copy)?));
        let _ = std::fs::remove_dir_all(&copy);
        result
    };
    read_in("/dev/shm".into()).or_else(|_| read_in(std::env::temp_dir()))
}

fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            std::fs::create_dir(&target)?;
            copy_tree(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "sled's threads run in real time")]
fn open_database(path: &Path) -> Result<sled::Db, sled::Error> {
    let open = || {
        sled::Config::new()
            .path(path)
            .cache_capacity(CACHE_BYTES)
            .flush_every_ms(None)
            .open()
    };
    for _ in 0..LOCK_RETRIES {
        match open() {
            Err(sled::Error::Io(error)) if Foreign::Locked.is_in(&error.to_string()) => {
                std::thread::sleep(LOCK_RETRY_DELAY);
            }
            result => return result,
        }
    }
    open()
}

/// Renames sled's snapshot files so that sled ignores them. Returns how many were renamed.
#[expect(
    clippy::disallowed_methods,
    reason = "files of the database, which does not go through Fs"
)]
fn quarantine_snapshots(path: &Path) -> Result<usize, DiskError> {
    let mut moved = 0;
    for entry in std::fs::read_dir(path).map_err(|error| DiskError::io("list", path, error))? {
        let entry = entry.map_err(|error| DiskError::io("list", path, error))?;
        let name = entry.file_name();
        let Some(name) = name.to_str().filter(|name| name.starts_with("snap.")) else {
            continue;
        };
        let from = entry.path();
        std::fs::rename(&from, path.join(format!("broken-{name}")))
            .map_err(|error| DiskError::io("quarantine", &from, error))?;
        tracing::warn!(file = %from.display(), "quarantined a damaged database snapshot; replaying the log");
        moved += 1;
    }
    Ok(moved)
}

#[expect(
    clippy::disallowed_methods,
    reason = "the database's own file, which does not go through Fs"
)]
fn open_file(path: &Path) -> io::Result<std::fs::File> {
    std::fs::File::open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshots(path: &Path) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
        entries
            .filter(|path| path.file_name().unwrap().to_str().unwrap().starts_with("snap."))
            .collect()
    }

    #[test]
    fn synced_data_survives_reopen() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::open(dir.path()).unwrap();
        disk.state.insert("a", "1").unwrap();
        disk.sync().unwrap();
        drop(disk);
        assert_eq!(Disk::open(dir.path()).unwrap().state.get("a").unwrap().unwrap(), "1");
    }

    #[test]
    fn second_open_of_locked_database_fails() {
        let dir = tempfile::tempdir().unwrap();
        let _disk = Disk::open(dir.path()).unwrap();
        let error = Disk::open(dir.path()).unwrap_err().to_string();
        assert!(
            error.contains("open") && error.contains(dir.path().to_str().unwrap()),
            "{error}"
        );
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "damages a file on purpose")]
    fn damaged_snapshot_is_quarantined_without_data_loss() {
        for kept_bytes in [0, 7, 40] {
            let dir = tempfile::tempdir().unwrap();
            let disk = Disk::open(dir.path()).unwrap();
            for key in 0..100_u64 {
                disk.log.insert(key.to_be_bytes(), vec![7; 300]).unwrap();
            }
            disk.sync().unwrap();
            drop(disk);
            // Reopen once to create a snapshot file: sled writes one after replaying its log.
            drop(Disk::open(dir.path()).unwrap());
            let snapshots = snapshots(dir.path());
            assert!(!snapshots.is_empty(), "the database left no snapshot to damage");
            for path in snapshots {
                let bytes = std::fs::read(&path).unwrap();
                std::fs::write(&path, &bytes[..kept_bytes.min(bytes.len() - 1)]).unwrap();
            }
            let disk = Disk::open(dir.path()).unwrap();
            assert!(
                std::fs::read_dir(dir.path())
                    .unwrap()
                    .any(|entry| { entry.unwrap().file_name().to_str().unwrap().starts_with("broken-snap.") })
            );
            assert_eq!(disk.log.len(), 100);
            assert_eq!(disk.log.get(99_u64.to_be_bytes()).unwrap().unwrap().len(), 300);
        }
    }

    #[test]
    fn unknown_format_version_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::open(dir.path()).unwrap();
        disk.state.insert("format", "2").unwrap();
        disk.sync().unwrap();
        drop(disk);
        assert!(
            Disk::open(dir.path())
                .unwrap_err()
                .to_string()
                .contains("a format that cannot be read: 2")
        );
    }

    #[test]
    fn sync_covers_the_files_of_large_pages() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::open(dir.path()).unwrap();
        disk.state.insert("large", vec![1; 1 << 20]).unwrap();
        disk.sync().unwrap();
        assert!(!disk.synced_blobs.lock().is_empty());
    }
}
