//! A file of the real disk that is being written.
//!
//! The page cache keeps whatever is written. Log and head image are up to four times as large as the head's samples and are read by a
//! start alone, so they would take the place of chunks that questions read, and free it all at once when an image replaces them. A virtual
//! machine reports that to its host, and its disk may stand still for a tenth of a second meanwhile. Kept out of the cache, they pass
//! through the same few megabytes again and again. The price is that a start reads them from the disk.

use super::PAGE_BYTES;
use model::env::File;
use std::{fs, io, num::NonZeroU64, os::unix::fs::FileExt as _};

/// Written at once when zeros are.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// The cache is left in steps of this size. Linux keeps files in pieces up to it, and drops none that reaches over the end of a step.
const DROP_BYTES: u64 = 2 << 20;

/// An open file.
pub(super) struct DiskFile {
    file: fs::File,
    /// Where the next append goes.
    end: u64,
    /// Up to here there are bytes: those that were appended, then zeros.
    filled: u64,
    /// Up to where it has left the page cache, if it is to.
    dropped_until: Option<u64>,
}

impl DiskFile {
    /// Writes on into a file of `len` bytes.
    pub(super) fn new(file: fs::File, len: u64) -> Self {
        Self {
            file,
            end: len,
            filled: len,
            dropped_until: None,
        }
    }

    /// Lets what is synced leave the cache. The newest step stays: for pages that were just written Linux would wait for all processors.
    fn drop_cached(&mut self) {
        let until = (self.end / DROP_BYTES).saturating_sub(1) * DROP_BYTES;
        if let Some(from) = self.dropped_until
            && let Some(len) = NonZeroU64::new(until.saturating_sub(from))
        {
            // Advice that is not taken costs memory and nothing else.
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
        // Real zeros: space that is only reserved costs a note in the journal at the first write, just as new space does.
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
    fn appends_go_over_the_zeros_ahead() {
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
