//! Injected time, randomness, files and tasks: everything that differs between production, tests and simulation.

#[cfg(feature = "testing")]
pub mod memory;
#[cfg(feature = "testing")]
pub mod testing;

use crate::{memory::Budget, time::Timestamp};
use futures::{channel::oneshot, future::BoxFuture};
use std::{io, ops::Deref, path::Path, sync::Arc, time::Duration};

/// A component's access to the clock, randomness, the file system and background tasks.
#[derive(Clone)]
pub struct Env {
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// The random number generator. Seeding it makes a run reproducible.
    pub rng: Arc<dyn Rng>,
    /// The local file system.
    pub fs: Arc<dyn Fs>,
    /// The spawner of tasks and threads.
    pub spawn: Arc<dyn Spawn>,
}

impl Env {
    /// The memory budget of the process.
    pub fn memory(&self) -> &Arc<Budget> {
        self.spawn.memory()
    }

    /// Returns this environment with its memory budget replaced by `budget`.
    #[must_use]
    pub fn with_memory(self, budget: Arc<Budget>) -> Self {
        let spawn = Arc::new(Budgeted(self.spawn, budget));
        Self { spawn, ..self }
    }
}

/// A source of time.
pub trait Clock: Send + Sync {
    /// Wall clock, milliseconds since the Unix epoch. It may jump in both directions.
    fn now(&self) -> Timestamp;

    /// Returns the time since an arbitrary fixed instant. It never decreases.
    fn monotonic(&self) -> Duration;

    /// Completes after `duration`.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;
}

/// Returns the output of `work`, or `None` if it takes longer than `limit`. Work that is ready at once starts no timer.
pub async fn within<T>(clock: &dyn Clock, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        output = work => Some(output),
        () = async { clock.sleep(limit).await } => None,
    }
}

/// Returns the output of `work`, or `None` if `end` completes first.
pub async fn unless<T>(work: impl Future<Output = T>, end: impl Future) -> Option<T> {
    tokio::select! {
        biased;
        output = work => Some(output),
        _ = end => None,
    }
}

/// A source of random numbers.
pub trait Rng: Send + Sync {
    /// 64 random bits.
    fn next_u64(&self) -> u64;
}

/// Runs work in the background.
pub trait Spawn: Send + Sync {
    /// Spawns an asynchronous task. A panic ends only that task.
    fn task(&self, name: &str, task: BoxFuture<'static, ()>);

    /// Spawns a task that serves a query. Writes take priority over it when CPU is scarce.
    fn query_task(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.task(name, task);
    }

    /// Spawns a task that its component cannot work without, such as a loop that lives as long as the component. In
    /// production, a panic in it, or in blocking work that it awaits, stops the process. Returning is an orderly end.
    fn service(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.task(name, task);
    }

    /// Like [`Self::service`], at the priority of queries.
    fn query_service(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.query_task(name, task);
    }

    /// Runs blocking or CPU-heavy work on a thread reserved for such work. The future completes when the work is done.
    fn blocking(&self, name: &str, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()>;

    /// Like [`Self::blocking`], for long maintenance work such as cutting blocks. Requests take priority over it when
    /// CPU is scarce.
    fn background(&self, name: &str, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        self.blocking(name, work)
    }

    /// Starts a dedicated thread, supervised like a [`Self::service`]. The work must return when its owner is dropped.
    fn thread(&self, name: &str, work: Box<dyn FnOnce() + Send>) -> io::Result<()>;

    /// Returns the memory budget shared by all spawned work; unlimited by default. See [`Env::memory`].
    fn memory(&self) -> &Arc<Budget> {
        Budget::unlimited()
    }
}

impl dyn Spawn + '_ {
    /// Returns the output of `work`, run by [`Spawn::blocking`], or `None` if it panicked or the process is stopping.
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        self.blocking(name, Box::new(move || drop(sender.send(work())))).await;
        receiver.await.ok()
    }

    /// Like `run_blocking`, for [`Spawn::background`].
    pub async fn run_background<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        self.background(name, Box::new(move || drop(sender.send(work())))).await;
        receiver.await.ok()
    }
}

/// Adds a memory budget to a [`Spawn`].
struct Budgeted(Arc<dyn Spawn>, Arc<Budget>);

impl Spawn for Budgeted {
    fn task(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.0.task(name, task);
    }

    fn query_task(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.0.query_task(name, task);
    }

    fn service(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.0.service(name, task);
    }

    fn query_service(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.0.query_service(name, task);
    }

    fn blocking(&self, name: &str, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        self.0.blocking(name, work)
    }

    fn background(&self, name: &str, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        self.0.background(name, work)
    }

    fn thread(&self, name: &str, work: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        self.0.thread(name, work)
    }

    fn memory(&self) -> &Arc<Budget> {
        &self.1
    }
}

/// The local file system. Paths are absolute or relative to the working directory, as in `std::fs`.
///
/// Durability is explicit: file contents are durable after [`File::sync`], and directory changes (create, rename,
/// remove) after [`Fs::sync_dir`] on the directory. A simulated implementation may drop everything else on power loss.
pub trait Fs: Send + Sync {
    /// Creates a file for writing. Fails if it exists.
    fn create(&self, path: &Path) -> io::Result<Box<dyn File>>;

    /// Opens an existing file for appending.
    fn open_append(&self, path: &Path) -> io::Result<Box<dyn File>>;

    /// Reads a whole file.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// Memory-maps a file at its current length. The file must not shrink while it is mapped.
    fn map(&self, path: &Path) -> io::Result<Mapped>;

    /// Checks whether the whole file is readable. If it is not, returns a copy with the unreadable ranges zeroed. Such
    /// a file must not be passed to [`Self::map`], because accessing an unreadable page would kill the process. Returns
    /// `None` if the file is intact; implementations without read errors may always do so.
    fn salvage(&self, path: &Path) -> io::Result<Option<Mapped>> {
        let _ = path;
        Ok(None)
    }

    /// Maps a file, or returns the copy from [`Self::salvage`] if parts of it are unreadable.
    fn map_what_is_there(&self, path: &Path) -> io::Result<Mapped> {
        self.salvage(path)?.map_or_else(|| self.map(path), Ok)
    }

    /// Lists the entries of a directory, sorted by name.
    fn list(&self, dir: &Path) -> io::Result<Vec<Entry>>;

    /// Returns the size of a file in bytes, or `NotFound`.
    fn size(&self, path: &Path) -> io::Result<u64>;

    /// Atomically renames a file or directory, replacing `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Creates a hard link at `to`, which must not exist. Returns `Unsupported` if links are not available.
    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let _ = (from, to);
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Removes a file.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory recursively.
    fn remove_dir(&self, path: &Path) -> io::Result<()>;

    /// Creates a directory and its parents. Succeeds if it already exists.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    /// Makes the entries of a directory durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;

    /// Syncs all file contents and directories of the file system that contains `path`, which is faster than syncing
    /// many small files. Returns `Unsupported`, and makes nothing durable, if this is not available.
    fn sync_all(&self, path: &Path) -> io::Result<()> {
        let _ = path;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the free bytes of the file system that contains `path`.
    fn free_space(&self, path: &Path) -> io::Result<u64>;

    /// Takes an exclusive file lock, held until the guard is dropped or the process exits. Returns `WouldBlock` if the
    /// lock is already held.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>>;
}

/// A file open for appending.
pub trait File: Send {
    /// Appends all of `bytes`. After an error the file may contain a prefix of them.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Makes the contents and size durable (`fdatasync`). After an error the contents are undefined, even if a retry
    /// succeeds.
    fn sync(&mut self) -> io::Result<()>;

    /// Preallocates at least `len` bytes after the end by writing zeros, which later appends overwrite. Syncing such
    /// appends needs no block allocation or size update, which are most of the cost of a sync. Readers see the zeros as
    /// part of the file. Implementations may ignore the call.
    fn fill_ahead(&mut self, len: u64) -> io::Result<()> {
        let _ = len;
        Ok(())
    }

    /// Hints that the file will not be read, so synced pages can be dropped from the page cache. The file stays
    /// readable. Implementations may ignore the hint.
    fn keep_out_of_cache(&mut self) {}

    /// Truncates the file to `len` bytes, discarding preallocated zeros too. The next append starts at `len`.
    fn truncate(&mut self, len: u64) -> io::Result<()>;
}

/// A directory entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The file name, without the directory.
    pub name: String,
    /// Whether the entry is a directory.
    pub is_dir: bool,
    /// The size in bytes; 0 for a directory.
    pub size: u64,
}

/// The bytes of a memory-mapped file, shared between clones.
#[derive(Clone)]
pub struct Mapped(Arc<dyn AsRef<[u8]> + Send + Sync>);

impl Mapped {
    /// Wraps any value that owns bytes, such as a memory map or a `Vec`.
    pub fn new(bytes: impl AsRef<[u8]> + Send + Sync + 'static) -> Self {
        Self(Arc::new(bytes))
    }
}

impl Deref for Mapped {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        (*self.0).as_ref()
    }
}

impl AsRef<[u8]> for Mapped {
    fn as_ref(&self) -> &[u8] {
        self
    }
}
