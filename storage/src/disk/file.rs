//! A file on the real disk, open for appending.
//!
//! Files can opt out of the page cache. The WAL and the head checkpoint are up to four times the size of the head's
//! samples and are read only at startup. Cached, they would evict chunks that queries read, and would be freed all at
//! once when a checkpoint replaces them. A virtual machine reports freed pages to its host, which can stall its disk
//! for 100 ms. Uncached, they reuse the same few megabytes, at the cost that startup reads them from disk.

use super::PAGE_BYTES;
use model::env::File;
use std::{fs, io, num::NonZeroU64, os::unix::fs::FileExt as _};

/// The buffer written by `fill_ahead`.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Pages are dropped from the cache in steps of this size. Linux caches files in folios up to this size and does not
/// drop one that crosses the end of the range.
const DROP_BYTES: u64 = 2 << 20;

/// A file open for appending.
pub(super) struct DiskFile {
    file: fs::File,
    /// Offset of the next append.
    end: u64,
    /// The file's length: the appended bytes plus any preallocated zeros.
    filled: u64,
    /// Offset up to which pages were dropped from the cache; `None` if the file stays cached.
    dropped_until: Option<u64>,
}

impl DiskFile {
    /// Wraps a file of `len` bytes for appending.
    pub(super) fn new(file: fs::File, len: u64) -> Self {
        Self {
            file,
            end: len,
            filled: len,
            dropped_until: None,
        }
    }

    /// Drops synced pages from the page cache. The newest `DROP_BYTES` or more stay cached, because dropping
    /// just-written pages makes Linux wait for all CPUs.
    fn drop_cached(&mut self) {
        let until = (self.end / DROP_BYTES).saturating_sub(1) * DROP_BYTES;
        if let Some(from) = self.dropped_until
            && let Some(len) = NonZeroU64::new(until.saturating_sub(from))
        {
            // Ignore errors: if the advice fails, the pages merely stay cached.
            #[cfg(target_os = "linux")]
            let _ = rustix::fs::fadvise(&self.file, from, Some(len), rustix::fs::Advice::DontNeed);
            self.dropped_until = Some(from + len.get());
        }
    }
}

impl File for DiskFile {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.end)?;
        self.end += bytes.len() as u64;
        self.filled = self.filled.max(self.end);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()?;
        self.drop_cached();
        Ok(())
    }

    fn fill_ahead(&mut self, len: u64) -> io::Result<()> {
        // Write real zeros: the first write to space that is merely reserved needs a journal entry, just like growing
        // the file.
        let until = (self.end + len).next_multiple_of(PAGE_BYTES);
        while self.filled < until {
            let part = (until - self.filled).min(ZEROS.len() as u64);
            self.file.write_all_at(&ZEROS[..part as usize], self.filled)?;
            self.filled += part;
        }
        Ok(())
    }

    fn keep_out_of_cache(&mut self) {
        self.dropped_until = Some(0);
    }

    fn truncate(&mut self, len: u64) -> io::Result<()> {
        self.file.set_len(len)?;
        (self.end, self.filled) = (len, len);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Disk, *};
    use model::env::Fs as _;

    #[test]
    fn appends_overwrite_preallocated_zeros() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let mut file = Disk.create(&path).unwrap();
        file.append(b"one").unwrap();
        file.fill_ahead(100).unwrap();
        file.append(b"two").unwrap();
        file.sync().unwrap();
        assert_eq!(Disk.size(&path).unwrap(), PAGE_BYTES);
        let read = Disk.read(&path).unwrap();
        assert_eq!(&read[..6], b"onetwo");
        assert!(read[6..].iter().all(|byte| *byte == 0));
        let long = vec![b'x'; 5000];
        file.append(&long).unwrap();
        file.fill_ahead(0).unwrap();
        assert_eq!(Disk.size(&path).unwrap(), 2 * PAGE_BYTES);
        file.truncate(7).unwrap();
        file.append(b"y").unwrap();
        assert_eq!(Disk.read(&path).unwrap(), b"onetwoxy");
    }
}
