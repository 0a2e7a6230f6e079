//! Syncs large files piece by piece while they are written.
//!
//! A WAL sync waits behind earlier disk writes. Syncing a 100 MB block at once would delay acknowledgements by about
//! 100 ms; this way they wait for one piece at most.

use model::env::File;
use std::io;

/// Bytes written between syncs: under a millisecond of disk time. Compared with 1 MiB, a concurrent WAL can sync twice
/// as often, and the file takes a third longer to write.
const PIECE_BYTES: u64 = 256 << 10;

/// A file that syncs after every `PIECE_BYTES` written. The caller must call [`File::sync`] for the remainder.
pub struct Paced {
    file: Box<dyn File>,
    unsynced: u64,
}

impl Paced {
    /// Wraps `file`.
    pub fn new(file: Box<dyn File>) -> Self {
        Self { file, unsynced: 0 }
    }
}

impl File for Paced {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.append(bytes)?;
        self.unsynced += bytes.len() as u64;
        if self.unsynced >= PIECE_BYTES {
            self.sync()?;
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.unsynced = 0;
        self.file.sync()
    }

    fn truncate(&mut self, len: u64) -> io::Result<()> {
        self.file.truncate(len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Arc, Mutex};

    /// Records the bytes appended before each sync. The third sync fails.
    struct RecordingFile(Arc<Mutex<Vec<usize>>>, usize);

    impl File for RecordingFile {
        fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
            self.1 += bytes.len();
            Ok(())
        }

        fn sync(&mut self) -> io::Result<()> {
            let mut syncs = self.0.lock().unwrap();
            syncs.push(std::mem::take(&mut self.1));
            if syncs.len() == 3 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            Ok(())
        }

        fn truncate(&mut self, _len: u64) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn paced_file_syncs_after_each_piece_and_propagates_sync_errors() {
        let syncs = Arc::new(Mutex::new(Vec::new()));
        let mut file = Paced::new(Box::new(RecordingFile(Arc::clone(&syncs), 0)));
        let half = vec![0; PIECE_BYTES as usize / 2];
        (0..5).for_each(|_| file.append(&half).unwrap());
        assert_eq!(*syncs.lock().unwrap(), [2 * half.len(), 2 * half.len()]);
        assert_eq!(file.sync().unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(syncs.lock().unwrap()[2], half.len());
    }
}
