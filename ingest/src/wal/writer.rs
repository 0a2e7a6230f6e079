//! The disk side of the WAL: writes encoded records to segments and makes them durable.
//!
//! Records stay in memory until they are settled: synced or, without a sync policy, written. A failed write or fsync is
//! never retried on the same file, because a kernel may drop the pages of a failed fsync and report success the next
//! time. All unsettled records go to a new segment instead, whose header records where the previous segment's valid
//! data ends.
//!
//! When every write is synced, zeros are written ahead of the records. Syncing a file that has grown waits for the file
//! system's journal; overwriting zeros does not, which halves the time and CPU of an fsync.

use super::{
    format::{FileKind, SEGMENT_HEADER_BYTES, SegmentHeader},
    log::Part,
};
use crate::settings::SyncPolicy;
use model::env::{File, Fs};
use std::{
    collections::VecDeque,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};
use storage::{disk::incremental_sync::Paced, file::if_exists};

/// The metadata of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentInfo {
    pub(crate) number: u64,
    pub(crate) first_sequence: u64,
    /// Whether its floats are encoded against values in the previous segment.
    pub(crate) continues: bool,
    pub(crate) bytes: u64,
}

/// The segment being written.
struct OpenSegment {
    file: Box<dyn File>,
    info: SegmentInfo,
    /// How many bytes at the start of the segment are synced (or, under `SyncPolicy::Never`, written). They are never
    /// written again to another segment.
    settled: u64,
    /// The end of the preallocated zeros, which start at `info.bytes`.
    ahead_until: u64,
    /// The size of the next preallocation.
    ahead: u64,
}

/// The size of a segment's first preallocation. Each further one doubles.
const AHEAD_BYTES_MIN: u64 = 64 << 10;

/// A buffer of encoded records that is not yet settled, meaning synced or, under `SyncPolicy::Never`, written.
struct Unsettled {
    part: Part,
    /// Whether the part was written to the file.
    written: bool,
}

/// Writes segments to one directory.
pub(crate) struct Writer {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    open: Option<OpenSegment>,
    /// The valid length of the segment before the open one. If none is open, that of the segment before the one to be
    /// created next.
    previous_end: u64,
    next_number: u64,
    policy: SyncPolicy,
    /// The maximum size of one preallocation.
    ahead_max: u64,
    unsettled: VecDeque<Unsettled>,
    /// Whether the records in `unsettled` must be written to a new segment, as after a failed write.
    failed: bool,
    /// The segments started or finished since the last [`Self::take_changed`], in order.
    changed: Vec<SegmentInfo>,
}

/// How far one call to `Writer::step` got in writing and syncing records.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The sequence number of the last record written to the kernel.
    pub(crate) written: Option<u64>,
    /// The sequence number of the last record that was synced or, under `SyncPolicy::Never`, written.
    pub(crate) settled: Option<u64>,
    /// Buffers that can be reused.
    pub(crate) buffers: Vec<Vec<u8>>,
    /// Bytes written.
    pub(crate) bytes: u64,
}

impl Writer {
    /// Returns a writer whose first segment is `next_number` and follows a segment that is valid up to `previous_end`.
    pub(crate) fn new(fs: Arc<dyn Fs>, dir: &Path, next_number: u64, previous_end: u64, policy: SyncPolicy) -> Self {
        Self {
            fs,
            dir: dir.to_owned(),
            open: None,
            previous_end,
            next_number,
            policy,
            ahead_max: 0,
            unsettled: VecDeque::new(),
            failed: false,
            changed: Vec::new(),
        }
    }

    /// Enables preallocation with zeros, at most `max` bytes at a time.
    pub(crate) fn write_ahead(&mut self, max: u64) {
        self.ahead_max = max;
    }

    /// Queues records that the last run may not have synced. The first step writes them to a new segment.
    pub(crate) fn begin_with(&mut self, tail: Part) {
        self.unsettled.push_back(Unsettled {
            part: tail,
            written: false,
        });
        self.failed = true;
    }

    /// Queues `parts` for writing. They are kept across write failures, so only a crash can lose them.
    pub(crate) fn add(&mut self, parts: Vec<Part>) {
        self.unsettled
            .extend(parts.into_iter().map(|part| Unsettled { part, written: false }));
    }

    /// Returns the size of the records that are kept in memory until they are synced or, under `SyncPolicy::Never`,
    /// written.
    pub(crate) fn unsettled_bytes(&self) -> usize {
        self.unsettled.iter().map(|unsettled| unsettled.part.bytes.len()).sum()
    }

    /// Returns whether any records still have to be written or, if the sync policy requires it, synced.
    pub(crate) fn is_dirty(&self) -> bool {
        !self.unsettled.is_empty()
    }

    /// Takes the segments started or finished since the last call. A finished one has its final size.
    pub(crate) fn take_changed(&mut self) -> Vec<SegmentInfo> {
        std::mem::take(&mut self.changed)
    }

    /// Returns the segment being written.
    pub(crate) fn current(&self) -> Option<SegmentInfo> {
        self.open.as_ref().map(|open| open.info)
    }

    /// Writes the pending records and, with `sync`, makes them durable. After an error, all records in `unsettled` are
    /// kept, and the next step writes them to a new segment.
    pub(crate) fn step(&mut self, sync: bool) -> (Progress, io::Result<()>) {
        let mut progress = Progress::default();
        let result = self.try_step(sync, &mut progress);
        if result.is_err() {
            self.abandon_segment();
        }
        (progress, result)
    }

    fn try_step(&mut self, sync: bool, progress: &mut Progress) -> io::Result<()> {
        if self.failed {
            self.begin_segment_after_failure(progress)?;
        }
        while let Some(next) = self.unsettled.iter().find(|unsettled| !unsettled.written) {
            if next.part.starts_segment || self.open.is_none() {
                let (first_sequence, starts_segment) = (next.part.first_sequence, next.part.starts_segment);
                self.sync_open()?;
                // Release the synced records now, so that they are not written again if creating the new segment fails.
                self.settle(progress);
                self.begin_segment(first_sequence, !starts_segment, &[])?;
            }
            let next = self.unsettled.iter_mut().find(|unsettled| !unsettled.written);
            let (Some(open), Some(next)) = (self.open.as_mut(), next) else {
                break;
            };
            open.file.append(&next.part.bytes)?;
            open.info.bytes += next.part.bytes.len() as u64;
            next.written = true;
            progress.bytes += next.part.bytes.len() as u64;
            progress.written = Some(next.part.last_sequence);
        }
        self.fill_ahead()?;
        // With `SyncPolicy::Never`, bytes need not be kept in memory once they are written.
        let never_syncs = self.policy == SyncPolicy::Never;
        if sync {
            self.sync_open()?;
        } else if never_syncs && let Some(open) = self.open.as_mut() {
            open.settled = open.info.bytes;
        }
        if sync || never_syncs {
            self.settle(progress);
        }
        Ok(())
    }

    /// Preallocates more zeros once the records have used up the previous ones. Starts small, since most segments of a
    /// quiet node stay small. The next sync makes them durable with the records.
    fn fill_ahead(&mut self) -> io::Result<()> {
        let Some(open) = self.open.as_mut().filter(|_| self.ahead_max > 0) else {
            return Ok(());
        };
        if open.info.bytes <= open.ahead_until {
            return Ok(());
        }
        let ahead = open.ahead.min(self.ahead_max);
        open.ahead = ahead.saturating_mul(2);
        open.ahead_until = open.info.bytes + ahead;
        match open.file.fill_ahead(ahead) {
            // The zeros did not fit on the disk, but there may still be room for records.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(()),
            filled => filled,
        }
    }

    fn sync_open(&mut self) -> io::Result<()> {
        let Some(open) = self.open.as_mut() else { return Ok(()) };
        if open.settled < open.info.bytes {
            open.file.sync()?;
            open.settled = open.info.bytes;
        }
        Ok(())
    }

    /// Releases the buffers of the written records. The caller has ensured that they are synced, if the sync policy
    /// requires it.
    fn settle(&mut self, progress: &mut Progress) {
        while self.unsettled.front().is_some_and(|first| first.written) {
            let Some(first) = self.unsettled.pop_front() else { break };
            progress.settled = Some(first.part.last_sequence);
            progress.buffers.push(first.part.bytes);
        }
    }

    /// Abandons the open segment after a failure. Only its first `settled` bytes count as valid.
    fn abandon_segment(&mut self) {
        self.failed = true;
        if let Some(mut open) = self.open.take() {
            self.previous_end = open.settled;
            // Keep records that were acknowledged without a sync: until a new segment exists, this file is their only
            // copy on disk.
            let kept = match self.policy {
                SyncPolicy::EveryWrite => open.settled,
                SyncPolicy::Interval(_) | SyncPolicy::Never => open.info.bytes,
            };
            // On a full disk, the new segment may need the space of the partial write. A failure is harmless, because
            // the new header records the valid length.
            let _ = open.file.truncate(kept);
            self.changed.push(SegmentInfo {
                bytes: kept,
                ..open.info
            });
        }
        for unsettled in &mut self.unsettled {
            unsettled.written = false;
        }
    }

    /// Writes the records in `unsettled` to a new segment after the previous one failed, atomically and durably.
    fn begin_segment_after_failure(&mut self, progress: &mut Progress) -> io::Result<()> {
        let Some(first) = self.unsettled.front() else {
            self.failed = false;
            return Ok(());
        };
        let (first_sequence, starts_segment) = (first.part.first_sequence, first.part.starts_segment);
        let len = 1 + self
            .unsettled
            .iter()
            .skip(1)
            .take_while(|unsettled| !unsettled.part.starts_segment)
            .count();
        let bytes: Vec<u8> = self
            .unsettled
            .iter()
            .take(len)
            .flat_map(|unsettled| &unsettled.part.bytes)
            .copied()
            .collect();
        self.begin_segment(first_sequence, !starts_segment, &bytes)?;
        self.failed = false;
        progress.bytes += bytes.len() as u64;
        for unsettled in self.unsettled.iter_mut().take(len) {
            unsettled.written = true;
            progress.written = Some(unsettled.part.last_sequence);
        }
        self.settle(progress);
        Ok(())
    }

    /// Durably creates a segment that starts with `bytes`.
    fn begin_segment(&mut self, first_sequence: u64, continues: bool, bytes: &[u8]) -> io::Result<()> {
        if let Some(mut open) = self.open.take() {
            self.previous_end = open.info.bytes;
            if open.ahead_until > open.info.bytes {
                // This only frees space: the next segment's header records where this one ends.
                let _ = open.file.truncate(open.info.bytes);
            }
            self.changed.push(open.info);
        }
        let number = self.next_number;
        let header = SegmentHeader {
            number,
            first_sequence,
            previous_end: self.previous_end,
            continues,
        };
        let file = create_segment(&*self.fs, &self.dir, FileKind::Segment, &header, bytes)?;
        self.next_number += 1;
        let len = (SEGMENT_HEADER_BYTES + bytes.len()) as u64;
        let info = SegmentInfo {
            number,
            first_sequence,
            continues,
            bytes: len,
        };
        self.changed.push(info);
        self.open = Some(OpenSegment {
            file,
            info,
            settled: len,
            ahead_until: len,
            ahead: AHEAD_BYTES_MIN,
        });
        Ok(())
    }
}

/// Creates or replaces a file atomically, by way of a synced temporary file that is removed on failure.
pub(crate) fn write_atomically<T>(
    fs: &dyn Fs,
    path: &Path,
    write: impl FnOnce(&mut dyn File) -> io::Result<T>,
) -> io::Result<T> {
    let temporary = &path.with_added_extension("tmp");
    let mut file = Paced::new(create_fresh(fs, temporary)?);
    let written = write(&mut file).and_then(|written| {
        file.sync()?;
        fs.rename(temporary, path)?;
        Ok(written)
    });
    if written.is_err() {
        // Remove the temporary file, because the WAL may need its space. If removal fails, the next start removes it.
        let _ = fs.remove_file(temporary);
    }
    let written = written?;
    path.parent().map_or(Ok(()), |dir| fs.sync_dir(dir))?;
    Ok(written)
}

/// Creates a file, replacing any left by an earlier attempt. It is kept out of the page cache, since only replay reads
/// it.
fn create_fresh(fs: &dyn Fs, path: &Path) -> io::Result<Box<dyn File>> {
    if_exists(fs.remove_file(path))?;
    let mut file = fs.create(path)?;
    file.keep_out_of_cache();
    Ok(file)
}

/// Creates a file of records that gets its final name once the header and `bytes` are durable. Returns it for
/// appending.
pub(crate) fn create_segment(
    fs: &dyn Fs,
    dir: &Path,
    kind: FileKind,
    header: &SegmentHeader,
    bytes: &[u8],
) -> io::Result<Box<dyn File>> {
    let temporary = dir.join(format!("{}.tmp", kind.file_name(header.number)));
    let mut file = create_fresh(fs, &temporary)?;
    file.append(&header.encode(kind))?;
    if !bytes.is_empty() {
        file.append(bytes)?;
    }
    file.sync()?;
    fs.rename(&temporary, &dir.join(kind.file_name(header.number)))?;
    fs.sync_dir(dir)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use storage::disk::Disk;

    /// Returns this thread's disk I/O counter `name`, if the kernel reports it.
    fn io_counter(name: &str) -> Option<usize> {
        let text = String::from_utf8(Disk.read(Path::new("/proc/thread-self/io")).ok()?).ok()?;
        text.lines().find_map(|line| line.strip_prefix(name))?.parse().ok()
    }

    #[test]
    #[ignore = "needs disk-statistics"]
    fn written_files_are_kept_out_of_the_page_cache() {
        let dir = tempfile::tempdir().unwrap();
        let (path, bytes) = (dir.path().join("image"), vec![7; 20 << 20]);
        let write = |file: &mut dyn File| bytes.chunks(300_000).try_for_each(|piece| file.append(piece));
        write_atomically(&Disk, &path, write).unwrap();
        assert!(
            io_counter("write_bytes: ") >= Some(bytes.len()),
            "the temporary directory is not on a disk"
        );
        let before = io_counter("read_bytes: ").unwrap();
        assert!(Disk.read(&path).unwrap() == bytes);
        let read = io_counter("read_bytes: ").unwrap() - before;
        assert!(read > bytes.len() / 2, "all but {read} bytes were in the page cache");
    }
}
