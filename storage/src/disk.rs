//! The real file system implementation of [`model::env::Fs`].
//!
//! The binary passes [`Disk`] to every component that uses local files; simulations pass a fake. Syncs reach the
//! device.

mod file;
mod removal;
pub mod incremental_sync;
pub mod reserve;

use file::DiskFile;
use model::env::{Entry, File, Fs, Mapped};
use rustix::{fs::FlockOperation, io::Errno};
use std::{
    ffi::OsStr,
    fs::{self, OpenOptions},
    io::{self, Seek as _, SeekFrom},
    os::unix::fs::FileExt as _,
    path::Path,
};

/// Magic numbers of file systems on which `syncfs` can be trusted: ext4, XFS, Btrfs, F2FS, ZFS, overlayfs and tmpfs.
/// Others, such as FUSE, may only have passed the pages to another process or machine.
#[cfg(target_os = "linux")]
const SYNCFS_FILE_SYSTEMS: [u32; 7] = [
    0xef53,
    0x5846_5342,
    0x9123_683e,
    0xf2f5_2010,
    0x2fc1_2fc1,
    0x794c_7630,
    0x0102_1994,
];

/// Files up to this size are read instead of mapped. A process is limited to about 65,000 mappings, and thousands of
/// small tenants have kilobyte-sized blocks.
const MAPPED_MIN: u64 = 8 << 10;

/// The space that caches leave free, since the WAL may be on the same disk.
pub(crate) const FREE_BYTES_MIN: u64 = 256 << 20;

/// Returns how many bytes must be freed on the disk of `dir` before a cache may write `bytes` to it.
pub(crate) fn lacking_space(fs: &dyn Fs, dir: &Path, bytes: u64) -> u64 {
    let free = dir.ancestors().find_map(|dir| fs.free_space(dir).ok());
    (bytes.saturating_add(FREE_BYTES_MIN)).saturating_sub(free.unwrap_or(u64::MAX))
}

/// The local file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct Disk;

impl Fs for Disk {
    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .open(path)
            .map_err(|error| with_context(error, "create", path))?;
        Ok(Box::new(DiskFile::new(file, 0)))
    }

    fn open_append(&self, path: &Path) -> io::Result<Box<dyn File>> {
        let mut file = OpenOptions::new()
            .write(true)
            .open(path)
            .map_err(|error| with_context(error, "open", path))?;
        let end = file.seek(SeekFrom::End(0))?;
        Ok(Box::new(DiskFile::new(file, end)))
    }

    #[expect(clippy::disallowed_methods, reason = "this is the implementation of the seam")]
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path).map_err(|error| with_context(error, "read", path))
    }

    #[expect(clippy::disallowed_methods, reason = "this is the implementation of the seam")]
    fn map(&self, path: &Path) -> io::Result<Mapped> {
        let file = fs::File::open(path).map_err(|error| with_context(error, "open", path))?;
        if file.metadata()?.len() <= MAPPED_MIN {
            return self.read(path).map(Mapped::new);
        }
        let mapping = removal::Mapping::new(&file, |len| map_part(&file, 0, len));
        mapping
            .map(Mapped::new)
            .map_err(|error| with_context(error, "map", path))
    }

    #[expect(clippy::disallowed_methods, reason = "this is the implementation of the seam")]
    fn salvage(&self, path: &Path) -> io::Result<Option<Mapped>> {
        let file = fs::File::open(path).map_err(|error| with_context(error, "open", path))?;
        let len = file.metadata()?.len();
        let mut pieces = (0..len).step_by(PIECE_BYTES as usize);
        if pieces.all(|begin| is_readable(&file, begin, PIECE_BYTES.min(len - begin))) {
            return Ok(None);
        }
        let copied = copy_readable_pages(len, |page, begin| file.read_exact_at(page, begin));
        Ok(copied.map(Mapped::new))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(dir).map_err(|error| with_context(error, "list", dir))? {
            let entry = entry?;
            // The file may have been removed since the directory was read.
            let metadata = match entry.metadata() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                metadata => metadata?,
            };
            // Narthex never creates names that are not UTF-8.
            let Ok(name) = entry.file_name().into_string() else {
                continue;
            };
            let is_dir = metadata.is_dir();
            entries.push(Entry {
                name,
                is_dir,
                size: if is_dir { 0 } else { metadata.len() },
            });
        }
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    fn size(&self, path: &Path) -> io::Result<u64> {
        Ok(fs::metadata(path)
            .map_err(|error| with_context(error, "stat", path))?
            .len())
    }

    #[expect(clippy::disallowed_methods, reason = "this is the implementation of the seam")]
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to).map_err(|error| with_context(error, "rename", from))
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::hard_link(from, to).map_err(|error| with_context(error, "link", from))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        removal::remove(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path).map_err(|error| with_context(error, "remove", path))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path).map_err(|error| with_context(error, "create", path))
    }

    #[expect(clippy::disallowed_methods, reason = "this is the implementation of the seam")]
    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let dir = if path.as_os_str().is_empty() {
            Path::new(OsStr::new("."))
        } else {
            path
        };
        fs::File::open(dir)
            .and_then(|dir| dir.sync_all())
            .map_err(|error| with_context(error, "sync", path))
    }

    #[cfg(target_os = "linux")]
    #[expect(clippy::disallowed_methods, reason = "this is the implementation of the seam")]
    fn sync_all(&self, path: &Path) -> io::Result<()> {
        // Since Linux 5.8, `syncfs` reports writeback errors.
        let synced = fs::File::open(path).and_then(|dir| match rustix::fs::fstatfs(&dir)?.f_type {
            kind if SYNCFS_FILE_SYSTEMS.contains(&(kind as u32)) => Ok(rustix::fs::syncfs(&dir)?),
            _ => Err(io::ErrorKind::Unsupported.into()),
        });
        synced.map_err(|error| with_context(error, "sync the file system of", path))
    }

    fn free_space(&self, path: &Path) -> io::Result<u64> {
        let space =
            rustix::fs::statvfs(path).map_err(|error| with_context(error.into(), "check free space at", path))?;
        // Excludes the blocks reserved for root.
        Ok(space.f_bavail.saturating_mul(space.f_frsize))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(path);
        let file = file.map_err(|error| with_context(error, "open", path))?;
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)
            .map_err(|error| with_context(error.into(), "lock", path))?;
        // The lock lives as long as the open file.
        Ok(Box::new(file))
    }
}

/// File systems allocate space in multiples of this size.
const PAGE_BYTES: u64 = 4096;

/// Size of the pieces in which a file is checked for read errors.
const PIECE_BYTES: u64 = 8 << 20;

/// Returns whether a byte range of the file can be read. Loads it into the page cache without keeping it in this
/// process's memory.
fn is_readable(file: &fs::File, begin: u64, len: u64) -> bool {
    #[cfg(target_os = "linux")]
    if let Ok(map) = map_part(file, begin, len)
        && map.advise(memmap2::Advice::PopulateRead).is_ok()
    {
        return true;
    }
    // The kernel may just lack `MADV_POPULATE_READ`, so try a plain read.
    let mut part = vec![0; len as usize];
    file.read_exact_at(&mut part, begin).is_ok()
}

/// Copies `len` bytes, zero-filling unreadable pages. Returns `None` if every page is readable.
fn copy_readable_pages(len: u64, read: impl Fn(&mut [u8], u64) -> io::Result<()>) -> Option<Vec<u8>> {
    let mut bytes = vec![0; len as usize];
    let mut is_whole = true;
    let offsets = (0..len).step_by(PAGE_BYTES as usize);
    for (page, begin) in bytes.chunks_mut(PAGE_BYTES as usize).zip(offsets) {
        if read(page, begin).is_err() {
            page.fill(0);
            is_whole = false;
        }
    }
    (!is_whole).then_some(bytes)
}

/// Maps a byte range of a file read-only. `begin` must be page-aligned.
#[expect(unsafe_code, reason = "the one island: memory maps cannot be had otherwise")]
fn map_part(file: &fs::File, begin: u64, len: u64) -> io::Result<memmap2::Mmap> {
    // SAFETY: this process holds the data directory lock, and mapped files are immutable: block files are renamed into
    // place when complete and afterwards only unlinked, and `removal` never truncates a mapped file. Truncation by
    // another process would cause SIGBUS, which the contract of `Fs::map` rules out.
    unsafe { memmap2::MmapOptions::new().offset(begin).len(len as usize).map(file) }
}

/// Adds the operation and path to an error. "Too many open files" becomes `OutOfMemory`, so that callers treat it as
/// resource exhaustion rather than a bad file.
fn with_context(error: io::Error, verb: &str, path: &Path) -> io::Error {
    let is_full = |code| [Errno::MFILE, Errno::NFILE].contains(&Errno::from_raw_os_error(code));
    let kind = match error.raw_os_error().is_some_and(is_full) {
        true => io::ErrorKind::OutOfMemory,
        false => error.kind(),
    };
    io::Error::new(kind, format!("{verb} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_files_can_be_written_truncated_listed_and_mapped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("b");
        let mut file = Disk.create(&path).unwrap();
        file.append(b"hello world").unwrap();
        file.truncate(5).unwrap();
        file.append(b"!").unwrap();
        file.sync().unwrap();
        assert_eq!(Disk.create(&path).err().unwrap().kind(), io::ErrorKind::AlreadyExists);
        Disk.open_append(&path).unwrap().append(b"?").unwrap();
        assert_eq!(Disk.read(&path).unwrap(), b"hello!?");
        let map = Disk.map(&path).unwrap();
        Disk.create_dir(&dir.path().join("a/x")).unwrap();
        Disk.sync_dir(dir.path()).unwrap();
        let names: Vec<_> = Disk
            .list(dir.path())
            .unwrap()
            .into_iter()
            .map(|e| (e.name, e.is_dir, e.size))
            .collect();
        assert_eq!(names, [("a".into(), true, 0), ("b".into(), false, 7)]);
        Disk.remove_file(&path).unwrap();
        assert_eq!(&*map, b"hello!?", "a mapping outlives the name");
        assert_eq!(Disk.size(&path).unwrap_err().kind(), io::ErrorKind::NotFound);
        Disk.remove_dir(&dir.path().join("a")).unwrap();
        assert!(Disk.free_space(dir.path()).unwrap() > 0);
    }

    #[test]
    fn salvage_zero_fills_only_unreadable_pages() {
        let dir = tempfile::tempdir().unwrap();
        for len in [0, 10, 4096, PIECE_BYTES as usize + 5000] {
            let path = dir.path().join(len.to_string());
            Disk.create(&path).unwrap().append(&vec![7; len]).unwrap();
            assert!(Disk.salvage(&path).unwrap().is_none(), "{len} bytes are fine");
        }
        let read = |wrong: u64| {
            move |page: &mut [u8], begin: u64| {
                page.fill(7);
                match begin == wrong {
                    true => Err(io::Error::other("the sector is gone")),
                    false => Ok(()),
                }
            }
        };
        assert_eq!(copy_readable_pages(9000, read(1)), None);
        let copied = copy_readable_pages(9000, read(4096)).unwrap();
        let expected = [vec![7; 4096], vec![0; 4096], vec![7; 9000 - 8192]].concat();
        assert!(copied == expected);
    }

    #[test]
    fn an_empty_file_can_be_mapped() {
        let dir = tempfile::tempdir().unwrap();
        Disk.create(&dir.path().join("empty")).unwrap();
        assert!(Disk.map(&dir.path().join("empty")).unwrap().is_empty());
    }

    #[test]
    fn a_lock_is_exclusive_until_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let held = Disk.lock(&path).unwrap();
        assert_eq!(Disk.lock(&path).err().unwrap().kind(), io::ErrorKind::WouldBlock);
        drop(held);
        Disk.lock(&path).unwrap();
    }
}
