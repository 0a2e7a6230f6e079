//! An in-memory file system with fault injection.
//!
//! Tests and simulations use [`MemoryFs`] in place of a disk. It tracks visible and durable state separately: contents
//! become durable when the file is synced, and names when their directory is synced. [`MemoryFs::power_loss`] drops
//! some or all of the unsynced state, depending on a seed. It can also run out of space and fail writes and syncs. As
//! on Linux, a failed sync drops the dirty pages, so a retry succeeds without making them durable.

mod surviving;

use super::{Entry, File, Fs, Mapped};
use std::{
    collections::HashSet,
    io::{self, ErrorKind},
    ops::Range,
    path::{Component, Path, PathBuf},
    sync::Arc,
};
use surviving::{Content, Directory, NameChange, SplitMix};
use tracing_mutex::parkinglot::Mutex;

/// An in-memory file system. Clones share the state and belong to the same simulated process.
#[derive(Clone)]
pub struct MemoryFs {
    state: Arc<Mutex<State>>,
    /// Identifies the simulated process that owns this handle. Handles from before a restart return errors.
    epoch: u64,
}

struct State {
    nodes: Vec<Node>,
    locks: HashSet<PathBuf>,
    epoch: u64,
    faults: Faults,
    /// Number of mutating operations so far.
    steps: u64,
    used: u64,
}

#[derive(Default)]
struct Faults {
    capacity: Option<u64>,
    /// Number of upcoming file syncs that will fail.
    failing_syncs: u32,
    /// Number of upcoming appends that will fail.
    failing_writes: u32,
    /// The number of the mutating operation at which power is lost. That operation and all later ones fail.
    last_step: Option<u64>,
    /// Whether `sync_all` is unsupported.
    sync_all_unsupported: bool,
}

enum Node {
    Directory(Directory),
    File(Content),
}

impl Default for MemoryFs {
    fn default() -> Self {
        Self::new()
    }
}

impl MemoryFs {
    /// An empty file system.
    pub fn new() -> Self {
        let state = State {
            nodes: vec![Node::Directory(Directory::default())],
            locks: HashSet::new(),
            epoch: 0,
            faults: Faults::default(),
            steps: 0,
            used: 0,
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            epoch: 0,
        }
    }

    /// Simulates a power loss and returns the handle of the restarted process. `seed` determines which unsynced changes
    /// survive. Earlier handles only return errors. All injected faults are cleared except the capacity.
    pub fn power_loss(&self, seed: u64) -> Self {
        let mut state = self.state.lock();
        let mut rng = SplitMix(seed);
        for node in &mut state.nodes {
            match node {
                Node::Directory(directory) => directory.power_loss(&mut rng),
                Node::File(content) => content.power_loss(&mut rng),
            }
        }
        state.restart();
        let epoch = state.epoch;
        drop(state);
        Self {
            state: Arc::clone(&self.state),
            epoch,
        }
    }

    /// Simulates a process kill and returns the handle of the restarted process. All writes stay visible, synced or
    /// not.
    pub fn kill(&self) -> Self {
        let mut state = self.state.lock();
        state.restart();
        let epoch = state.epoch;
        drop(state);
        Self {
            state: Arc::clone(&self.state),
            epoch,
        }
    }

    /// Limits the total size of all files to `bytes`. A write that exceeds the limit is applied partially and then
    /// fails.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().faults.capacity = bytes;
    }

    /// Returns the total size of all files in bytes.
    pub fn used(&self) -> u64 {
        self.state.lock().used
    }

    /// Makes the next `count` file syncs fail.
    pub fn fail_syncs(&self, count: u32) {
        self.state.lock().faults.failing_syncs = count;
    }

    /// Makes the next `count` appends fail.
    pub fn fail_writes(&self, count: u32) {
        self.state.lock().faults.failing_writes = count;
    }

    /// Makes [`Fs::sync_all`] return `Unsupported`, as it does on some systems.
    pub fn refuse_sync_all(&self) {
        self.state.lock().faults.sync_all_unsupported = true;
    }

    /// Returns the number of mutating operations so far.
    pub fn steps(&self) -> u64 {
        self.state.lock().steps
    }

    /// Makes mutating operation number `step` and all later ones fail. Call [`Self::power_loss`] afterwards.
    pub fn stop_at(&self, step: u64) {
        self.state.lock().faults.last_step = Some(step);
    }

    /// Modifies a file directly, in both its visible and its durable state.
    pub fn tamper(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        let mut state = self.state.lock();
        let id = state.find(path)?;
        let content = state.content(id)?;
        let before = content.visible.len();
        change(&mut content.visible);
        content.durable = content.visible.clone();
        content.common = content.visible.len();
        let after = content.visible.len();
        state.used = state.used + after as u64 - before as u64;
        Ok(())
    }

    /// Makes a byte range of a file unreadable, so that the file can only be read with [`Fs::salvage`].
    pub fn lose(&self, path: &Path, bytes: Range<usize>) -> io::Result<()> {
        let mut state = self.state.lock();
        let id = state.find(path)?;
        state.content(id)?.unreadable = Some(bytes);
        Ok(())
    }

    fn with<T>(&self, work: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.state.lock();
        state.check_epoch(self.epoch)?;
        work(&mut state)
    }

    fn file(&self, id: usize) -> Box<dyn File> {
        let fs = self.clone();
        Box::new(MemoryFile {
            fs,
            id,
            preallocated: 0,
        })
    }

    /// Like [`Self::with`], but counts the call as a mutating operation, which fails after a simulated power loss.
    fn change<T>(&self, work: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        self.with(|state| {
            state.step()?;
            work(state)
        })
    }
}

impl State {
    fn restart(&mut self) {
        self.epoch += 1;
        self.locks.clear();
        self.faults = Faults {
            capacity: self.faults.capacity,
            ..Faults::default()
        };
        let used = |node: &Node| match node {
            Node::File(content) => content.visible.len() as u64,
            Node::Directory(_) => 0,
        };
        self.used = self.nodes.iter().map(used).sum();
    }

    fn check_epoch(&self, epoch: u64) -> io::Result<()> {
        if epoch == self.epoch {
            Ok(())
        } else {
            Err(io::Error::other("the power is off"))
        }
    }

    fn step(&mut self) -> io::Result<()> {
        self.steps += 1;
        match self.faults.last_step {
            Some(last) if self.steps >= last => Err(io::Error::other("the power is off")),
            _ => Ok(()),
        }
    }

    fn directory(&mut self, id: usize) -> io::Result<&mut Directory> {
        match &mut self.nodes[id] {
            Node::Directory(directory) => Ok(directory),
            Node::File(_) => Err(ErrorKind::NotADirectory.into()),
        }
    }

    fn content(&mut self, id: usize) -> io::Result<&mut Content> {
        match &mut self.nodes[id] {
            Node::File(content) => Ok(content),
            Node::Directory(_) => Err(ErrorKind::IsADirectory.into()),
        }
    }

    fn find(&mut self, path: &Path) -> io::Result<usize> {
        let mut id = 0;
        for name in names(path) {
            let directory = self.directory(id)?;
            id = *directory.names.get(name).ok_or_else(|| missing(path))?;
        }
        Ok(id)
    }

    /// Returns the id of the parent directory of `path`, and the file name.
    fn parent<'p>(&mut self, path: &'p Path) -> io::Result<(usize, &'p str)> {
        let name = names(path).last().ok_or(ErrorKind::InvalidInput)?;
        let parent = self.find(path.parent().unwrap_or(Path::new("")))?;
        self.directory(parent)?;
        Ok((parent, name))
    }

    fn add(&mut self, parent: usize, name: &str, node: Node) -> io::Result<usize> {
        let id = self.nodes.len();
        self.nodes.push(node);
        let directory = self.directory(parent)?;
        directory.names.insert(name.to_owned(), id);
        directory.pending.push(NameChange::Add(name.to_owned(), id));
        Ok(id)
    }

    fn remove(&mut self, path: &Path) -> io::Result<usize> {
        let (parent, name) = self.parent(path)?;
        let directory = self.directory(parent)?;
        let id = directory.names.remove(name).ok_or_else(|| missing(path))?;
        directory.pending.push(NameChange::Remove(name.to_owned()));
        Ok(id)
    }

    /// Returns how many of `len` bytes fit, or an injected write error.
    fn available(&mut self, len: usize) -> io::Result<usize> {
        if self.faults.failing_writes > 0 {
            self.faults.failing_writes -= 1;
            return Err(io::Error::other("the disk refuses to write"));
        }
        let capacity = self.faults.capacity.unwrap_or(u64::MAX);
        let available = capacity.saturating_sub(self.used);
        Ok(len.min(usize::try_from(available).unwrap_or(usize::MAX)))
    }

    /// Frees the space of an unlinked node, recursively.
    fn release(&mut self, id: usize) {
        match &mut self.nodes[id] {
            Node::File(content) => self.used -= content.visible.len() as u64,
            Node::Directory(directory) => {
                let children: Vec<usize> = directory.names.values().copied().collect();
                children.into_iter().for_each(|child| self.release(child));
            }
        }
    }
}

fn names(path: &Path) -> impl Iterator<Item = &str> {
    path.components().filter_map(|component| match component {
        Component::Normal(name) => name.to_str(),
        _ => None,
    })
}

fn missing(path: &Path) -> io::Error {
    io::Error::new(ErrorKind::NotFound, format!("{} is not there", path.display()))
}

/// An open file.
struct MemoryFile {
    fs: MemoryFs,
    id: usize,
    /// Number of preallocated zero bytes at the end, which appends overwrite.
    preallocated: usize,
}

impl File for MemoryFile {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let (id, preallocated) = (self.id, &mut self.preallocated);
        self.fs.change(|state| {
            let over = bytes.len().min(*preallocated);
            let written = over + state.available(bytes.len() - over)?;
            state.used += (written - over) as u64;
            let content = state.content(id)?;
            content.write(*preallocated, &bytes[..written]);
            *preallocated -= over;
            if written < bytes.len() {
                Err(ErrorKind::StorageFull.into())
            } else {
                Ok(())
            }
        })
    }

    fn fill_ahead(&mut self, len: u64) -> io::Result<()> {
        let (id, preallocated) = (self.id, &mut self.preallocated);
        self.fs.change(|state| {
            let wanted = usize::try_from(len).unwrap_or(usize::MAX).saturating_sub(*preallocated);
            let written = state.available(wanted)?;
            state.used += written as u64;
            let content = state.content(id)?;
            content.visible.resize(content.visible.len() + written, 0);
            *preallocated += written;
            if written < wanted {
                Err(ErrorKind::StorageFull.into())
            } else {
                Ok(())
            }
        })
    }

    fn sync(&mut self) -> io::Result<()> {
        let id = self.id;
        self.fs.change(|state| {
            let fails = state.faults.failing_syncs > 0;
            state.faults.failing_syncs = state.faults.failing_syncs.saturating_sub(1);
            let content = state.content(id)?;
            if fails {
                content.lost.push((content.common, content.visible.len()));
                return Err(io::Error::other("the disk refuses to sync"));
            }
            content.sync();
            Ok(())
        })
    }

    fn truncate(&mut self, len: u64) -> io::Result<()> {
        let (id, preallocated) = (self.id, &mut self.preallocated);
        self.fs.change(|state| {
            *preallocated = 0;
            let content = state.content(id)?;
            let before = content.visible.len();
            content.truncate(usize::try_from(len).unwrap_or(usize::MAX));
            let freed = before - content.visible.len();
            state.used -= freed as u64;
            Ok(())
        })
    }
}

/// Releases a file lock when dropped.
struct MemoryLock {
    fs: MemoryFs,
    path: PathBuf,
}

impl Drop for MemoryLock {
    fn drop(&mut self) {
        let mut state = self.fs.state.lock();
        if state.epoch == self.fs.epoch {
            state.locks.remove(&self.path);
        }
    }
}

impl Fs for MemoryFs {
    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        let id = self.change(|state| {
            let (parent, name) = state.parent(path)?;
            if state.directory(parent)?.names.contains_key(name) {
                return Err(ErrorKind::AlreadyExists.into());
            }
            state.add(parent, name, Node::File(Content::default()))
        })?;
        Ok(self.file(id))
    }

    fn open_append(&self, path: &Path) -> io::Result<Box<dyn File>> {
        let id = self.with(|state| {
            let id = state.find(path)?;
            state.content(id).map(|_| id)
        })?;
        Ok(self.file(id))
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.with(|state| {
            let id = state.find(path)?;
            state.content(id)?.read()
        })
    }

    fn salvage(&self, path: &Path) -> io::Result<Option<Mapped>> {
        self.with(|state| {
            let id = state.find(path)?;
            Ok(state.content(id)?.salvage().map(Mapped::new))
        })
    }

    fn map(&self, path: &Path) -> io::Result<Mapped> {
        self.read(path).map(Mapped::new)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<Entry>> {
        self.with(|state| {
            let id = state.find(dir)?;
            let children: Vec<_> = state
                .directory(id)?
                .names
                .iter()
                .map(|(name, id)| (name.clone(), *id))
                .collect();
            let entry = |(name, id): (String, usize)| match &state.nodes[id] {
                Node::Directory(_) => Entry {
                    name,
                    is_dir: true,
                    size: 0,
                },
                Node::File(content) => Entry {
                    name,
                    is_dir: false,
                    size: content.visible.len() as u64,
                },
            };
            Ok(children.into_iter().map(entry).collect())
        })
    }

    fn size(&self, path: &Path) -> io::Result<u64> {
        self.with(|state| {
            let id = state.find(path)?;
            Ok(state.content(id)?.visible.len() as u64)
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.change(|state| {
            let ((from_dir, from_name), (to_dir, to_name)) = (state.parent(from)?, state.parent(to)?);
            let id = *state
                .directory(from_dir)?
                .names
                .get(from_name)
                .ok_or_else(|| missing(from))?;
            if let Some(&replaced) = state.directory(to_dir)?.names.get(to_name)
                && replaced != id
            {
                if matches!(&state.nodes[replaced], Node::Directory(directory) if !directory.names.is_empty()) {
                    return Err(ErrorKind::DirectoryNotEmpty.into());
                }
                state.release(replaced);
            }
            let (from_name, to_name) = (from_name.to_owned(), to_name.to_owned());
            if from_dir == to_dir {
                let directory = state.directory(from_dir)?;
                let change = NameChange::Rename(from_name, to_name, id);
                Directory::apply(&mut directory.names, &change);
                directory.pending.push(change);
                return Ok(());
            }
            for (dir, change) in [
                (to_dir, NameChange::Add(to_name, id)),
                (from_dir, NameChange::Remove(from_name)),
            ] {
                let directory = state.directory(dir)?;
                Directory::apply(&mut directory.names, &change);
                directory.pending.push(change);
            }
            Ok(())
        })
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.change(|state| {
            let id = state.find(from)?;
            // Count the file's size as used again for the new link, because removing any link subtracts the size.
            let size = state.content(id)?.visible.len() as u64;
            let (parent, name) = state.parent(to)?;
            let directory = state.directory(parent)?;
            if directory.names.contains_key(name) {
                return Err(ErrorKind::AlreadyExists.into());
            }
            directory.names.insert(name.to_owned(), id);
            directory.pending.push(NameChange::Add(name.to_owned(), id));
            state.used += size;
            Ok(())
        })
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.change(|state| {
            let id = state.find(path)?;
            state.content(id)?;
            state.remove(path)?;
            state.release(id);
            Ok(())
        })
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.change(|state| {
            let id = state.find(path)?;
            state.directory(id)?;
            state.remove(path)?;
            state.release(id);
            Ok(())
        })
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.change(|state| {
            let mut id = 0;
            for name in names(path) {
                id = match state.directory(id)?.names.get(name) {
                    Some(&child) => child,
                    None => state.add(id, name, Node::Directory(Directory::default()))?,
                };
                state.directory(id)?;
            }
            Ok(())
        })
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.change(|state| {
            let id = state.find(path)?;
            state.directory(id)?.sync();
            Ok(())
        })
    }

    fn sync_all(&self, path: &Path) -> io::Result<()> {
        self.change(|state| {
            state.find(path)?;
            if state.faults.sync_all_unsupported {
                return Err(ErrorKind::Unsupported.into());
            }
            if state.faults.failing_syncs > 0 {
                state.faults.failing_syncs -= 1;
                // Unlike a failed sync of one file, a failed `sync_all` discards no unsynced data in this simulation. A
                // real system would report such a loss again when each file is synced, so it could not go unnoticed.
                return Err(io::Error::other("the disk refuses to sync"));
            }
            for node in &mut state.nodes {
                match node {
                    Node::File(content) => content.sync(),
                    Node::Directory(directory) => directory.sync(),
                }
            }
            Ok(())
        })
    }

    fn free_space(&self, _: &Path) -> io::Result<u64> {
        self.with(|state| {
            Ok(state
                .faults
                .capacity
                .map_or(u64::MAX, |capacity| capacity.saturating_sub(state.used)))
        })
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.with(|state| {
            if !state.locks.insert(path.to_owned()) {
                return Err(ErrorKind::WouldBlock.into());
            }
            Ok(())
        })?;
        Ok(Box::new(MemoryLock {
            fs: self.clone(),
            path: path.to_owned(),
        }))
    }
}

#[cfg(test)]
mod tests;
