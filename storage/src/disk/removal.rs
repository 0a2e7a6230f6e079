//! Deletes large files gradually.
//!
//! A file system mounted with `discard` trims freed blocks during deletion and stalls all syncs meanwhile: removing a
//! 64 MiB WAL segment delays acknowledgements by 30 ms. Truncating the unlinked file in steps, with pauses, reduces
//! that to 3 ms. A file mapped by this process stays intact until its last mapping is dropped, because access past the
//! end raises SIGBUS. A reader that only holds it open sees it shrink.

use super::{Disk, with_context};
use memmap2::Mmap;
use model::env::Fs as _;
use std::{
    collections::{BTreeMap, VecDeque},
    fs::{self, OpenOptions},
    io,
    os::unix::fs::MetadataExt as _,
    path::Path,
    thread,
    time::Duration,
};
use tracing_mutex::parkinglot::Mutex;

/// Bytes freed by each truncation of an unlinked file. Files up to this size are removed at once.
const STEP_BYTES: u64 = 4 << 20;

/// Pause between two truncations of an unlinked file.
const PAUSE: Duration = Duration::from_millis(20);

/// A file's device and inode number.
type Inode = (u64, u64);

/// The live mappings of a file.
#[derive(Default)]
struct Readers {
    mappings: usize,
    /// The file's handle, if it was unlinked while mapped.
    removed: Option<fs::File>,
}

/// All files that are mapped.
static MAPPED: Mutex<BTreeMap<Inode, Readers>> = Mutex::new(BTreeMap::new());

/// The queue of unlinked files to truncate, and whether the worker thread is running.
static REMOVED: Mutex<(VecDeque<fs::File>, bool)> = Mutex::new((VecDeque::new(), false));

/// A mapped file, which [`remove`] does not truncate.
pub(super) struct Mapping {
    /// The memory map; `None` only during construction and drop.
    map: Option<Mmap>,
    inode: Inode,
}

impl Mapping {
    /// Registers `file` as mapped, then calls `map` with its length.
    pub(super) fn new(file: &fs::File, map: impl FnOnce(u64) -> io::Result<Mmap>) -> io::Result<Self> {
        let inode = inode(&file.metadata()?);
        MAPPED.lock().entry(inode).or_default().mappings += 1;
        let mut mapping = Self { map: None, inode };
        // Reject a file that has already been unlinked, because it may be being truncated. Check this only after
        // registering the mapping, which prevents any later truncation.
        let metadata = file.metadata()?;
        if metadata.nlink() == 0 {
            return Err(io::Error::new(io::ErrorKind::NotFound, "it was just removed"));
        }
        mapping.map = Some(map(metadata.len())?);
        Ok(mapping)
    }
}

impl AsRef<[u8]> for Mapping {
    fn as_ref(&self) -> &[u8] {
        self.map.as_deref().unwrap_or_default()
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        drop(self.map.take());
        let mut mapped = MAPPED.lock();
        let Some(readers) = mapped.get_mut(&self.inode) else {
            return;
        };
        readers.mappings -= 1;
        if readers.mappings == 0 {
            let removed = mapped.remove(&self.inode).and_then(|readers| readers.removed);
            drop(mapped);
            removed.into_iter().for_each(truncate_in_background);
        }
    }
}

/// Unlinks a file immediately. The space of a large file is freed in the background.
#[expect(clippy::disallowed_methods, reason = "this is the implementation of the seam")]
pub(super) fn remove(path: &Path) -> io::Result<()> {
    let is_large = fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.len() > STEP_BYTES);
    let file = is_large
        .then(|| OpenOptions::new().write(true).open(path).ok())
        .flatten();
    fs::remove_file(path).map_err(|error| with_context(error, "remove", path))?;
    // Check the link count before truncating: the opened file may have another hard link, or the path may have been
    // replaced before the unlink.
    let unlinked = file.and_then(|file| Some((file.metadata().ok()?, file)));
    // Sync the unlink first, so that a power loss cannot bring back a truncated file.
    let is_gone =
        |metadata: &fs::Metadata| metadata.nlink() == 0 && path.parent().is_some_and(|dir| Disk.sync_dir(dir).is_ok());
    if let Some((metadata, file)) = unlinked.filter(|(metadata, _)| is_gone(metadata)) {
        let mut mapped = MAPPED.lock();
        match mapped.get_mut(&inode(&metadata)) {
            Some(readers) => readers.removed = Some(file),
            None => {
                drop(mapped);
                truncate_in_background(file);
            }
        }
    }
    Ok(())
}

fn inode(metadata: &fs::Metadata) -> Inode {
    (metadata.dev(), metadata.ino())
}

/// Queues an unlinked, unmapped file for truncation in the background.
fn truncate_in_background(file: fs::File) {
    let mut removed = REMOVED.lock();
    removed.0.push_back(file);
    if !removed.1 {
        let thread = thread::Builder::new().name("remove".into());
        removed.1 = thread.spawn(truncate_queued).is_ok();
    }
    if !removed.1 {
        // If the thread cannot start, close the files, which frees them at once.
        let files = std::mem::take(&mut removed.0);
        drop(removed);
        drop(files);
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "it is the disk of this machine that is given a rest"
)]
fn truncate_queued() {
    loop {
        let file = {
            let mut removed = REMOVED.lock();
            let Some(file) = removed.0.pop_front() else {
                removed.1 = false;
                return;
            };
            file
        };
        let mut len = file.metadata().map_or(0, |metadata| metadata.len());
        while len > STEP_BYTES {
            len -= STEP_BYTES;
            if file.set_len(len).is_err() {
                break;
            }
            thread::sleep(PAUSE);
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
#[expect(clippy::disallowed_methods, reason = "tests look at the real disk")]
mod tests {
    use super::super::Disk;
    use model::env::Fs as _;
    use std::{fs, path::Path, time::Duration};

    const LEN: usize = 9 << 20;

    /// Returns the sizes of this process's open, unlinked files that were under `dir`.
    fn unlinked(dir: &Path) -> Vec<u64> {
        let open = fs::read_dir("/proc/self/fd").unwrap().flatten();
        let ours = open.filter(|entry| {
            fs::read_link(entry.path())
                .is_ok_and(|to| to.starts_with(dir) && to.to_string_lossy().ends_with("(deleted)"))
        });
        ours.filter_map(|entry| Some(fs::metadata(entry.path()).ok()?.len()))
            .collect()
    }

    fn wait_until(what: &str, done: impl Fn() -> bool) {
        for _ in 0..1000 {
            if done() {
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        panic!("never came: {what}");
    }

    #[test]
    fn large_file_is_unlinked_at_once_and_freed_in_background() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        fs::write(&path, vec![1; LEN]).unwrap();
        Disk.remove_file(&path).unwrap();
        assert!(!path.exists());
        wait_until("its space", || unlinked(dir.path()).is_empty());
    }

    #[test]
    fn mapped_or_hard_linked_file_is_not_truncated() {
        let dir = tempfile::tempdir().unwrap();
        let (path, other) = (dir.path().join("block"), dir.path().join("other"));
        fs::write(&path, vec![7; LEN]).unwrap();
        Disk.link(&path, &other).unwrap();
        Disk.remove_file(&path).unwrap();
        let mapped = [Disk.map(&other).unwrap(), Disk.map(&other).unwrap()];
        Disk.remove_file(&other).unwrap();
        let [first, second] = mapped;
        drop(first);
        std::thread::sleep(Duration::from_millis(100));
        assert_eq!(unlinked(dir.path()), [LEN as u64]);
        assert!(second.iter().all(|byte| *byte == 7));
        drop(second);
        wait_until("its space", || unlinked(dir.path()).is_empty());
    }
}
