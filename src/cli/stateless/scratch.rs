//! A file system that keeps one directory in memory, and leaves the rest to the disk.

use model::{
    env::{Entry, Env, File, Fs, Mapped},
    memory::{Charge, Consumer},
};
use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::Arc,
};
use tracing_mutex::parkinglot::Mutex;

/// The maximum total size of the in-memory files. Beyond it, writes fail as on a full disk.
pub(super) const CAPACITY: usize = 256 << 20;

pub(super) struct Scratch {
    root: PathBuf,
    disk: Arc<dyn Fs>,
    /// The in-memory files by path. A `None` value is a directory.
    entries: Mutex<BTreeMap<PathBuf, Option<Arc<Content>>>>,
    used: Arc<Charge>,
}

struct Content {
    bytes: Mutex<Arc<Vec<u8>>>,
    used: Arc<Charge>,
}

impl Drop for Content {
    fn drop(&mut self) {
        self.used.shrink(self.bytes.lock().len());
    }
}

struct Open(Arc<Content>);

impl File for Open {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.0.used.bytes() + bytes.len() > CAPACITY {
            return Err(ErrorKind::StorageFull.into());
        }
        self.0.used.grow(bytes.len());
        Arc::make_mut(&mut self.0.bytes.lock()).extend(bytes);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn truncate(&mut self, len: u64) -> io::Result<()> {
        let mut bytes = self.0.bytes.lock();
        self.0.used.shrink(bytes.len().saturating_sub(len as usize));
        Arc::make_mut(&mut bytes).truncate(len as usize);
        Ok(())
    }
}

struct Shared(Arc<Vec<u8>>);

impl AsRef<[u8]> for Shared {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Scratch {
    pub(super) fn new(root: &Path, env: &Env) -> Self {
        Self {
            root: root.to_owned(),
            disk: env.fs.clone(),
            entries: Mutex::new([(root.to_owned(), None)].into()),
            // Charge this memory as series rather than as a cache, because the budget expects caches to shrink on
            // demand.
            used: Arc::new(env.memory().charge(Consumer::Series)),
        }
    }

    /// Runs `read` on the disk, so that real files below the root, such as mounted settings, stay visible. Any error
    /// below the root is reported as `NotFound`.
    fn on_disk<T>(&self, path: &Path, read: impl FnOnce(&dyn Fs, &Path) -> io::Result<T>) -> io::Result<T> {
        read(&*self.disk, path).map_err(|error| {
            if self.holds(path) {
                ErrorKind::NotFound.into()
            } else {
                error
            }
        })
    }

    fn content(&self, path: &Path) -> Option<Arc<Content>> {
        self.entries.lock().get(path).cloned().flatten()
    }

    fn holds(&self, path: &Path) -> bool {
        path.starts_with(&self.root)
    }
}

impl Fs for Scratch {
    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        if !self.holds(path) {
            return self.disk.create(path);
        }
        let mut entries = self.entries.lock();
        if entries.contains_key(path) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        let content = Arc::new(Content {
            bytes: Mutex::default(),
            used: self.used.clone(),
        });
        entries.insert(path.to_owned(), Some(content.clone()));
        Ok(Box::new(Open(content)))
    }

    fn open_append(&self, path: &Path) -> io::Result<Box<dyn File>> {
        match self.content(path) {
            Some(content) => Ok(Box::new(Open(content))),
            None => self.on_disk(path, |disk, path| disk.open_append(path)),
        }
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        (self.content(path)).map_or_else(
            || self.on_disk(path, |disk, path| disk.read(path)),
            |content| Ok(content.bytes.lock().to_vec()),
        )
    }

    fn map(&self, path: &Path) -> io::Result<Mapped> {
        match self.content(path) {
            Some(content) => Ok(Mapped::new(Shared(content.bytes.lock().clone()))),
            None => self.on_disk(path, |disk, path| disk.map(path)),
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<Entry>> {
        let entries = self.entries.lock();
        if !entries.contains_key(dir) {
            return self.on_disk(dir, |disk, dir| disk.list(dir));
        }
        let children = entries.iter().filter(|(path, _)| path.parent() == Some(dir));
        let entry = |(path, content): (&PathBuf, &Option<Arc<Content>>)| Entry {
            name: path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            is_dir: content.is_none(),
            size: content.as_ref().map_or(0, |content| content.bytes.lock().len() as u64),
        };
        Ok(children.map(entry).collect())
    }

    fn size(&self, path: &Path) -> io::Result<u64> {
        (self.content(path)).map_or_else(
            || self.on_disk(path, |disk, path| disk.size(path)),
            |content| Ok(content.bytes.lock().len() as u64),
        )
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if !self.holds(from) {
            return self.disk.rename(from, to);
        }
        let mut entries = self.entries.lock();
        let moved: Vec<_> = entries.extract_if(.., |path, _| path.starts_with(from)).collect();
        if moved.is_empty() {
            return Err(ErrorKind::NotFound.into());
        }
        for (path, content) in moved {
            let rest = path.components().skip(from.components().count());
            entries.insert(to.components().chain(rest).collect(), content);
        }
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        match self.holds(path) {
            true => self
                .entries
                .lock()
                .remove(path)
                .map(drop)
                .ok_or(ErrorKind::NotFound.into()),
            false => self.disk.remove_file(path),
        }
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        if !self.holds(path) {
            return self.disk.remove_dir(path);
        }
        self.entries.lock().retain(|other, _| !other.starts_with(path));
        Ok(())
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        if !self.holds(path) {
            return self.disk.create_dir(path);
        }
        let dirs = path.ancestors().take_while(|dir| self.holds(dir));
        self.entries.lock().extend(dirs.map(|dir| (dir.to_owned(), None)));
        Ok(())
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        // Skip the in-memory directory and its parents, which may not exist on disk.
        match self.holds(path) || self.root.starts_with(path) || path == Path::new(".") {
            true => Ok(()),
            false => self.disk.sync_dir(path),
        }
    }

    fn free_space(&self, path: &Path) -> io::Result<u64> {
        match self.holds(path) {
            true => Ok(CAPACITY.saturating_sub(self.used.bytes()) as u64),
            false => self.disk.free_space(path),
        }
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        match self.holds(path) {
            // No lock is needed, because other processes cannot see in-memory files.
            true => Ok(Box::new(())),
            false => self.disk.lock(path),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn files_stay_in_memory_and_are_charged_until_they_are_removed() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let root = dir.path().join("data");
        let fs = Scratch::new(&root, &crate::env::real(tokio::runtime::Handle::current()));
        fs.create_dir(&root.join("a/b"))?;
        for content in ["first", "second"] {
            storage::file::replace(&fs, &root.join("a/b/file"), content.as_bytes())?;
        }
        fs.rename(&root.join("a"), &root.join("c"))?;
        assert_eq!(
            (fs.read(&root.join("c/b/file"))?, fs.used.bytes()),
            (b"second".to_vec(), 6)
        );
        assert_eq!(
            Vec::from_iter(fs.list(&root)?.into_iter().map(|entry| entry.name)),
            ["c"]
        );
        fs.remove_dir(&root.join("c"))?;
        assert_eq!((fs.used.bytes(), root.exists()), (0, false));
        Ok(())
    }
}
